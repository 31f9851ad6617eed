//go:build e2e

package e2e

import (
	"fmt"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"testing"
	"time"

	"github.com/isthmus-net/isthmus/e2e/lab"
)

// A feature is a mode, or an option that affects traffic or addresses. Features of the same group exclude each other.
type feature struct {
	name, group string
	args        string // of docker network create
}

var features = []feature{
	{"vxlan", "mode", ""},
	{"host-gw", "mode", "-o mode=host-gw"},
	{"routed", "mode", "-o mode=routed"},
	{"macvlan", "mode", "-o mode=macvlan -o parent=eth0"},
	{"ipvlan", "mode", "-o mode=ipvlan -o parent=eth0"},
	{"distributed", "gateway", "-o gateway=distributed"},
	{"one-gateway", "gateway", "-o gateway=host:host1"},
	{"no-gateway", "gateway", "-o gateway=none"},
	{"ipv6", "", "--ipv6 --subnet fd96::/64"},
	{"encrypt", "", "-o encrypt=on"},
	{"host-access", "", "-o host_access=on"},
	{"dhcp", "", "--ipam-opt dhcp=on"},
	{"policy", "", "-o allow_from=peer:7000,any:80 -o allow_to=peer,internet"},
	{"ports", "", ""},
	{"everywhere", "", "-o everywhere=on"},
	{"internal", "", "--internal"},
	{"second", "", ""},
	{"vip", "", ""},
}

// A combination is a network with several features. If it has a refusal, it contains only the features that conflict.
type combination struct{ features, refusal string }

var combinations = []combination{
	{"vxlan ipv6 encrypt policy ports everywhere second vip", ""},
	{"vxlan distributed ipv6 encrypt policy ports everywhere second vip", ""},
	{"vxlan one-gateway ipv6 encrypt policy ports everywhere second vip", ""},
	{"vxlan no-gateway ipv6 encrypt policy ports everywhere second vip", ""},
	{"host-gw ipv6 encrypt host-access policy ports everywhere second vip", ""},
	{"routed ipv6 encrypt host-access policy ports everywhere second vip", ""},
	{"macvlan ipv6 host-access dhcp policy ports everywhere second vip", ""},
	{"ipvlan ipv6 host-access dhcp policy ports everywhere second vip", ""},

	{"vxlan internal distributed ports second", ""},
	{"vxlan internal one-gateway ipv6 policy vip", ""},
	{"vxlan internal no-gateway", ""},
	{"host-gw internal ipv6 encrypt ports everywhere", ""},
	{"routed internal policy ports second vip", ""},
	{"macvlan internal host-access dhcp ports second", ""},
	{"ipvlan internal host-access dhcp", ""},

	{"vxlan dhcp", "cannot reach a DHCP server"},
	{"host-gw dhcp", "cannot reach a DHCP server"},
	{"routed dhcp", "cannot reach a DHCP server"},
	{"encrypt dhcp", "cannot reach a DHCP server"},
	{"distributed dhcp", "cannot reach a DHCP server"},
	{"one-gateway dhcp", "cannot reach a DHCP server"},
	{"no-gateway dhcp", "cannot reach a DHCP server"},
	{"vxlan host-access", "host_access"},
	{"distributed host-access", "host_access"},
	{"one-gateway host-access", "host_access"},
	{"no-gateway host-access", "host_access"},
	{"macvlan encrypt", "encrypt"},
	{"ipvlan encrypt", "encrypt"},
}

func init() {
	for _, mode := range []string{"host-gw", "routed", "macvlan", "ipvlan"} {
		for _, gateway := range []string{"distributed", "one-gateway", "no-gateway"} {
			combinations = append(combinations, combination{mode + " " + gateway, "option gateway"})
		}
	}
}

// has reports whether the combination has at least one of the features.
func (c combination) has(names ...string) bool {
	return slices.ContainsFunc(strings.Fields(c.features), func(name string) bool { return slices.Contains(names, name) })
}

// covers reports whether the combination tests a pair. Some features disable checks or need kernel support, so a network
// with such a feature covers only the pairs of that feature.
func (c combination) covers(a, b string) bool {
	isOther := func(name string) bool { return c.has(name) && name != a && name != b }
	return c.has(a) && c.has(b) && !slices.ContainsFunc([]string{"internal", "no-gateway", "ipvlan"}, isOther)
}

// TestPairs checks that each pair of features either works or is refused with the reason. TestBootPairs runs the
// working networks in mode ipvlan.
func TestPairs(t *testing.T) {
	t.Parallel()

	for i, a := range features {
		for _, b := range features[:i] {
			exclusive := a.group != "" && a.group == b.group
			if !exclusive && !slices.ContainsFunc(combinations, func(c combination) bool { return c.covers(a.name, b.name) }) {
				t.Errorf("no combination covers %s with %s", a.name, b.name)
			}
		}
	}

	testPairs(t, selectedEngine(policyEngine), false)
}

// The lab's switch and the LAN's router both have these addresses.
const internet4, internet6 = "203.0.113.1", "2001:db8::1"

const pairService4, pairService6 = "10.96.0.240", "fd96::240"

// testPairs runs either the combinations that need a kernel with ipvlan, or all others.
func testPairs(t *testing.T, engine string, withIPvlan bool) {
	l := newHomeLAN(t, 2, engine)
	l.resetServer(t, firstRange)

	lab.Must(t)(l.router.Exec(t.Context(), "ip", "addr", "add", "fd96::1/64", "dev", "eth0", "nodad"))
	for _, router := range []*lab.Station{l.Switch(), l.router} {
		for _, ip := range []string{internet4, internet6} {
			lab.Must(t)(router.Exec(t.Context(), "ip", "addr", "add", ip, "dev", "lo"))
		}
	}

	docker(t, l.Host(2), "network", "create", "local")
	run(t, l.Host(2), "neighbor", "local")
	eventually(t, time.Minute, func() error { // The address of the bridge must be in the snapshot.
		_, err := l.Host(2).Exec(t.Context(), "sh", "-c", "ip -6 route show table local | grep 'local fe80.* br-'")
		return err
	})

	before := snapshots(t, l.site)

	for _, c := range combinations {
		if needsIPvlan := c.has("ipvlan") && c.refusal == ""; needsIPvlan != withIPvlan {
			continue
		}

		t.Run(c.features, func(t *testing.T) {
			defer nothingLeft(t, l.site, before)
			defer l.awaitNoLeases(t)

			if c.refusal == "" {
				c.works(t, l.site)
			} else {
				c.isRefused(t, l.Host(1))
			}
		})
	}
}

func (l *homeLAN) awaitNoLeases(t *testing.T) {
	eventually(t, 20*time.Second, func() error {
		leases, err := os.ReadFile(filepath.Join(l.dir, "leases"))
		if len(leases) > 0 {
			return fmt.Errorf("the DHCP server still has leases:\n%s", leases)
		}

		return err
	})
}

func (c combination) arguments() []string {
	args := []string{"--subnet", homeSubnet}
	for _, f := range features {
		if c.has(f.name) {
			args = append(args, strings.Fields(f.args)...)
		}
	}

	switch {
	case c.has("vip") && c.has("ipv6"):
		args = append(args, "-o", "vip.peer="+pairService4+","+pairService6)
	case c.has("vip"):
		args = append(args, "-o", "vip.peer="+pairService4)
	}

	return args
}

func (c combination) isRefused(t *testing.T, h *lab.Host) {
	_, err := createNetwork(t.Context(), h, "pair", c.arguments()...)
	if err == nil {
		t.Fatalf("the network was accepted (removal: %v)", removeNetwork(h, "pair"))
	}

	if _, reason, _ := strings.Cut(err.Error(), "Error response"); !strings.Contains(reason, c.refusal) {
		t.Errorf("got %v, want a refusal with %q", err, c.refusal)
	}
}

func (c combination) works(t *testing.T, s *site) {
	creators := s.Hosts()
	if c.has("everywhere") {
		creators = creators[:1]
	}

	s.createNetwork(t, "pair", c.arguments(), creators...)
	defer s.awaitNowhere(t, "pair")
	defer s.removeNetwork(t, "pair", creators...)
	s.awaitEverywhere(t, "pair")

	t.Run("containers", func(t *testing.T) {
		boxes := []*box{c.start(t, s.Host(1), 0), c.start(t, s.Host(2), 1)}
		if c.has("second") {
			boxes = append(boxes, c.start(t, s.Host(2), 2, "--network", "local"))
		}

		checkAttempts(t, c.attempts(s, boxes)...)
		if c.has("vip") {
			awaitBackends(t, boxes[len(boxes)-1], "peer", boxes...)
		}

		for _, h := range s.Hosts() {
			docker(t, h, "plugin", "disable", "-f", driverName)
			docker(t, h, "plugin", "enable", driverName)
		}

		s.awaitHealthy(t)
		checkAttempts(t, c.attempts(s, boxes)...)
	})
}

func (c combination) start(t *testing.T, h *lab.Host, number int, args ...string) *box {
	if c.has("ports") {
		port := fmt.Sprintf("808%d:80", number)
		if c.has("vxlan") && !c.has("distributed", "one-gateway") {
			port = onlyIPv4 + port
		}

		args = append(args, "-p", port)
	}

	return restricted(t, h, fmt.Sprint("box", number), "pair", []string{"alias=peer"}, args...)
}

// attempts returns what the manual promises for the containers. The third container has the second network.
func (c combination) attempts(s *site, boxes []*box) (out []attempt) {
	isLAN := c.has("macvlan", "ipvlan")
	hasGateway := !c.has("internal", "no-gateway")

	for number, b := range boxes {
		peer := boxes[b.host.Index%2] // on the other host
		hasSecond := number == 2

		out = append(out,
			allowed(b, peer.name, "tcp:7000"),
			allowed(peer, b.ip4, "tcp:7000"),
			peer.tries(b.ip4, "udp", !c.has("policy")),
			b.tries(internet4, "ping", hasGateway || hasSecond))

		if c.has("ipv6") {
			out = append(out, allowed(peer, b.ip6, "tcp:7000"), peer.tries(b.ip6, "udp", !c.has("policy")))
		}
		if usesGwbridge := c.has("vxlan") && !c.has("distributed", "one-gateway"); c.has("ipv6") && !usesGwbridge {
			out = append(out, b.tries(internet6, "ping", hasGateway))
		}
		if c.has("vip") {
			out = append(out, allowed(b, pairService4, "tcp:7000"))
		}
		if c.has("vip") && c.has("ipv6") {
			out = append(out, allowed(b, pairService6, "tcp:7000"))
		}
		if c.has("host-access") {
			out = append(out, attempt{b.host.Exec, b.host.Name, b.ip4, "http:80", true})
		}
		if c.has("ports") {
			isPublished := (hasGateway && !isLAN) || (!hasGateway && hasSecond)
			out = append(out, attempt{s.Switch().Exec, "the switch", b.host.IP().String(), fmt.Sprint("http:808", number), isPublished})
		}
		if hasSecond {
			out = append(out, allowed(b, "neighbor", "udp"))
		}
	}

	return out
}
