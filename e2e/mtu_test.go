//go:build e2e

package e2e

import (
	"fmt"
	"regexp"
	"slices"
	"strings"
	"testing"
	"time"

	"github.com/isthmus-net/isthmus/e2e/lab"
	"github.com/isthmus-net/isthmus/internal/problem"
)

// An mtuNetwork is a network configuration in which large transfers are tested.
type mtuNetwork struct {
	name, options string
	minIPv6MTU    int  // smallest MTU of an IPv4 underlay that allows IPv6 in the network
	tunnel, lan   bool // tunnel: an IPv6 underlay needs 20 bytes more; lan: paths are not probed
}

func (n mtuNetwork) overlay() bool { return !strings.Contains(n.options, "mode=") }

var (
	unencryptedNetworks = []mtuNetwork{
		{name: "vxlan", minIPv6MTU: 1330, tunnel: true},
		{name: "bridged", options: "-o attach=bridge", minIPv6MTU: 1330, tunnel: true},
		{name: "host-gw", options: "-o mode=host-gw", minIPv6MTU: 1330, tunnel: true},
		{name: "routed", options: "-o mode=routed", minIPv6MTU: 1280},
		{name: "macvlan", options: "-o mode=macvlan -o parent=eth0", minIPv6MTU: 1280, lan: true},
		{name: "macvlan-small", options: "-o mode=macvlan -o parent=eth0 -o mtu=1280", minIPv6MTU: 1280},
	}
	encryptedNetworks = []mtuNetwork{
		{name: "vxlan-wg", options: "-o encrypt=wireguard", minIPv6MTU: 1410, tunnel: true},
		{name: "host-gw-wg", options: "-o encrypt=wireguard -o mode=host-gw", minIPv6MTU: 1340, tunnel: true},
		{name: "routed-wg", options: "-o encrypt=wireguard -o mode=routed", minIPv6MTU: 1340, tunnel: true},
	}
)

// An mtuSetup describes the MTUs between two hosts, in bytes.
type mtuSetup struct {
	link   int
	other  int // interface MTU of the second host, if it is lower
	route  int // MTU of the routes between the hosts
	silent int // the switch silently drops larger packets
}

func (w mtuSetup) String() string {
	text := fmt.Sprintf("link-%d-other-%d-route-%d-silent-%d", w.link, w.other, w.route, w.silent)
	return strings.NewReplacer("-other-0", "", "-route-0", "", "-silent-0", "").Replace(text)
}

func (w mtuSetup) least() int {
	return slices.Min(slices.DeleteFunc([]int{w.link, w.other, w.route, w.silent}, func(n int) bool { return n == 0 }))
}

// usualMTUSetups has two rounds: MTUs that are too low for IPv6 in the networks, and MTUs that allow it.
var usualMTUSetups = [][]mtuSetup{
	{{link: 1280}, {link: 1340}, {link: 1500, silent: 1280}},
	{{link: 1500, silent: 1430}, {link: 1450}, {link: 1460}, {link: 1492}, {link: 9001}, {link: 1500, other: 1450}, {link: 1500, route: 1400}},
}

// transfers is a site with two hosts, each with a container in every mtuNetwork.
type transfers struct {
	*site
	networks []mtuNetwork
	boxes    map[string][]*box
	made     int // number of networks created so far
}

// TestMTU checks that 3 MB transfers succeed in both directions in every kind of network, for various interface and
// path MTUs that are set before or after the network is created.
func TestMTU(t *testing.T) {
	t.Parallel()
	all := slices.Concat(usualMTUSetups[0], usualMTUSetups[1], []mtuSetup{{link: 1500}, {link: 1500, silent: 1400}, {link: 9001, silent: 1500}, {link: 1500, route: 1400, silent: 1400}})
	long := [][]mtuSetup{append([]mtuSetup{{link: 1500}}, all...)}
	for _, w := range all {
		long = append(long, []mtuSetup{w})
	}
	transfer(t, lab.Config{Hosts: 2}, slices.Concat(unencryptedNetworks, encryptedNetworks), shortOrLong(usualMTUSetups, long))
}

// TestMTUOverIPv6 repeats TestMTU on an IPv6-only underlay.
func TestMTUOverIPv6(t *testing.T) {
	t.Parallel()
	transfer(t, lab.Config{Hosts: 2, IPv6Underlay: true}, slices.Concat(unencryptedNetworks[:1], encryptedNetworks[:2]),
		[][]mtuSetup{{{link: 1280}, {link: 1492}, {link: 1500, route: 1400}, {link: 1500, silent: 1380}}})
}

// transfer creates the networks with the first setup of each round, and keeps them for the remaining setups of that
// round.
func transfer(t *testing.T, c lab.Config, networks []mtuNetwork, rounds [][]mtuSetup) {
	x := &transfers{site: newSite(t, c), networks: networks, boxes: map[string][]*box{}}
	var parts []part
	for _, round := range rounds {
		for i, w := range round {
			parts = append(parts, part{map[bool]string{true: "created-at-", false: "then-"}[i == 0] + w.String(), func(t *testing.T) {
				x.apply(t, w)
				if i == 0 {
					x.recreateNetworks(t, w)
				}
				x.checkTransfers(t, w)
			}})
		}
	}
	runParts(t, parts)
}

// apply sets the interface and path MTUs, and waits until the hosts have noticed the new interface MTU.
func (x *transfers) apply(t *testing.T, w mtuSetup) {
	t.Helper()
	if err := x.Heal(); err != nil {
		t.Fatal(err)
	}
	each(t, x.Hosts(), func(h *lab.Host) error {
		link := w.link
		if h.Index == 2 && w.other > 0 {
			link = w.other
		}
		// Make the interfaces segment GSO packets as a real NIC does, so that every packet has its wire size.
		_, err := h.Exec(t.Context(), "sh", "-ec", fmt.Sprintf("ip link set eth0 gso_max_segs 1; ip route replace %s dev eth0 mtu %d", x.Host(3-h.Index).IP(), w.route))
		if err != nil {
			return err
		}
		if err := h.SetMTU(t.Context(), link); err != nil {
			return err
		}
		return retry(time.Minute, 200*time.Millisecond, func() error {
			out, err := isthmus(t.Context(), h, "status")
			if err == nil && !strings.Contains(out, fmt.Sprint("MTU ", link)) {
				err = fmt.Errorf("want MTU %d: %s", link, out)
			}
			return err
		})
	})
	if drops := max(w.silent, w.other); drops > 0 { // a veth accepts four bytes more than its MTU
		if err := x.PathMTU(1, 2, drops); err != nil {
			t.Fatal(err)
		}
	}
}

func (x *transfers) ipv6MTU(n mtuNetwork) int {
	if n.tunnel && x.Host(1).IP().Is6() {
		return n.minIPv6MTU + 20
	}
	return n.minIPv6MTU
}

// recreateNetworks recreates the networks. They include IPv6 unless the MTU is too low, in which case it checks the
// error.
func (x *transfers) recreateNetworks(t *testing.T, w mtuSetup) {
	t.Helper()
	for _, n := range x.networks {
		if old := x.boxes[n.name]; old != nil {
			removeBoxes(t, old...)
			x.removeNetwork(t, n.name)
		}
	}
	for _, n := range x.networks {
		x.made++
		four := fmt.Sprintf("--subnet 10.48.%d.0/24 %s", x.made, n.options)
		args := strings.Fields(fmt.Sprintf("%s --ipv6 --subnet fd48:%d::/64", four, x.made))
		if needs := x.ipv6MTU(n); w.link < needs {
			eventually(t, time.Minute, func() error { // the first network waits for the cluster
				_, err := createNetwork(t.Context(), x.Host(1), n.name, args...)
				if err != nil && strings.Contains(err.Error(), "IPv6") && strings.Contains(err.Error(), fmt.Sprint("needs ", needs)) {
					return nil
				}
				return fmt.Errorf("%s is not refused for IPv6, which needs %d: %v", n.name, needs, err)
			})
			args = strings.Fields(four)
		} else if w.silent > 0 && w.silent < needs && w.route == 0 && (n.overlay() || strings.Contains(n.options, "encrypt")) {
			x.refusedForPath(t, fmt.Sprintf("--subnet 10.49.%[1]d.0/24 --ipv6 --subnet fd49:%[1]d::/64 %s", x.made, n.options), "which IPv6 needs")
			args = strings.Fields(four)
		}
		for _, h := range x.Hosts() {
			eventually(t, 2*time.Minute, func() error { // an emulated machine may exceed the timeout of a call
				_, err := createNetwork(t.Context(), h, n.name, args...)
				return err
			})
		}
		x.boxes[n.name] = x.oneOnEach(t, n.name)
	}
	for _, pair := range x.boxes {
		for _, a := range strings.Fields(pair[1].ip4 + " " + pair[1].ip6) {
			eventually(t, time.Minute, func() error {
				_, err := pair[0].exec(t.Context(), "box", "tcp", a)
				return err
			})
		}
	}
}

// refusedForPath creates a network on the first host, and checks that the second host rejects it because of the path
// MTU.
func (s *site) refusedForPath(t *testing.T, options, why string) {
	t.Helper()
	s.createNetwork(t, "wide", strings.Fields(options), s.Host(1))
	defer s.removeNetwork(t, "wide", s.Host(1))
	eventually(t, 30*time.Second, func() error { // the second host may not know of the first host's network yet
		_, err := createNetwork(t.Context(), s.Host(2), "wide", strings.Fields(options)...)
		if err == nil {
			s.removeNetwork(t, "wide", s.Host(2))
		} else if strings.Contains(err.Error(), "the path to host1 drops") && strings.Contains(err.Error(), why) {
			return nil
		}
		return fmt.Errorf("%s is not refused for the path: %v", options, err)
	})
}

// checkTransfers sends 3 MB in both directions in each network. If the MTU is too low for IPv6 in a network, status
// must report it.
func (x *transfers) checkTransfers(t *testing.T, w mtuSetup) {
	t.Helper()
	if x.Host(1).IP().Is4() {
		w.route = 0 // IPv4 fragments larger packets
	}
	x.awaitMeasuredMTU(t, w.least())
	for _, n := range x.networks {
		from, to := x.boxes[n.name][0], x.boxes[n.name][1]
		if n.lan && w.silent > 0 {
			continue // the LAN itself is broken for every device that uses the interface MTU
		}
		addrs := strings.Fields(to.ip4 + " " + to.ip6)
		if to.ip6 != "" && w.least() < x.ipv6MTU(n) && (n.overlay() || strings.Contains(n.options, "encrypt")) {
			eventually(t, time.Minute, func() error {
				out, err := isthmus(t.Context(), from.host, "status")
				if err == nil && !regexp.MustCompile(strings.TrimRight(to.ip4, "0123456789")+`0/24.*IPv6 (needs|requires)`).MatchString(out) {
					err = fmt.Errorf("status reports no IPv6 problem for %s: %s", n.name, out)
				}
				return err
			})
			if addrs = addrs[:1]; n.overlay() {
				continue // an overlay has one MTU for both families
			}
		}
		for _, a := range addrs {
			if _, err := from.exec(t.Context(), "box", "tcp", "--size", "3000000", "--timeout", timeoutFor(20*time.Second).String(), a); err != nil {
				out, _ := isthmus(t.Context(), from.host, "status")
				t.Fatalf("%v\n%s", err, out)
			}
		}
	}
}

// awaitMeasuredMTU waits until both hosts have measured the path MTU, so that neither uses a lower value from the
// previous setup.
func (x *transfers) awaitMeasuredMTU(t *testing.T, carries int) {
	t.Helper()
	for _, h := range x.Hosts() {
		eventually(t, 90*time.Second, func() error {
			paths, err := pathsOf(t.Context(), h)
			p := paths[x.Host(3-h.Index).Name]
			isInboundTooLow := p.MTUIn > 0 && p.MTUIn < carries
			if err == nil && (p.MTUOut != carries || isInboundTooLow) {
				err = fmt.Errorf("%s does not know that the path carries %d: %+v", h.Name, carries, p)
			}
			return err
		})
	}
}

// TestMTUOfThirdHost checks that all hosts of an overlay adopt a low path MTU between two of them, whose bridges would
// otherwise drop frames from the other hosts. The lower MTU also applies to new containers, and lasts until the path
// recovers. A network that cannot use the lower MTU is rejected.
func TestMTUOfThirdHost(t *testing.T) {
	t.Parallel()
	s := newSite(t, lab.Config{Hosts: 3})
	s.createNetwork(t, "app", strings.Fields("--subnet 10.48.0.0/24 -o attach=bridge"), s.Host(1), s.Host(2))
	s.createNetwork(t, "app", strings.Fields("--subnet 10.48.0.0/24 -o attach=macvlan"), s.Host(3))
	boxes := s.oneOnEach(t, "app")
	have := func(mtu string) {
		t.Helper()
		for _, b := range boxes {
			err := retry(time.Minute, time.Second, func() error {
				if got := strings.TrimSpace(b.must(t, "cat", "/sys/class/net/eth0/mtu")); got != mtu {
					return fmt.Errorf("the MTU of %s is %s, want %s", b.name, got, mtu)
				}
				_, err := b.exec(t.Context(), "box", "udp", "--size", "4000", boxes[0].ip4)
				return err
			})
			if err != nil {
				t.Fatal(err)
			}
		}
	}
	if err := s.PathMTU(1, 2, 1400); err != nil {
		t.Fatal(err)
	}
	have("1350")
	boxes = append(boxes, run(t, s.Host(3), "late", "app"))
	have("1350")
	s.refusedForPath(t, "--subnet 10.49.0.0/24 -o mtu=1351", "which mtu=1351 needs")
	s.refusedForPath(t, "--subnet 10.49.1.0/24 --ipv6 --subnet fd49::/64 -o encrypt=wireguard", "which IPv6 needs")
	for _, h := range s.Hosts() {
		s.createNetwork(t, "narrow", strings.Fields("--subnet 10.49.2.0/24 -o mtu=1350"), h)
	}
	if err := s.Heal(); err != nil {
		t.Fatal(err)
	}
	have("1450")
}

// TestMTURemedy checks that the remedy for a low path MTU clears the problem on both hosts without changes to any
// container.
func TestMTURemedy(t *testing.T) {
	t.Parallel()
	s := newSite(t, lab.Config{Hosts: 2})
	s.createNetwork(t, "app", []string{"--subnet", "10.48.0.0/24"})
	boxes := s.oneOnEach(t, "app")
	each(t, s.Hosts(), func(h *lab.Host) error { // see transfers.apply
		_, err := h.Exec(t.Context(), "ip", "link", "set", "eth0", "gso_max_segs", "1")
		return err
	})
	if err := s.PathMTU(1, 2, 1400); err != nil {
		t.Fatal(err)
	}
	awaitProblem(t, s.Host(2), problem.PathNarrow, "host1")
	if err := runRemedy(t.Context(), awaitProblem(t, s.Host(1), problem.PathNarrow, "host2").Remedy, "ip link set", s.Host(1)); err != nil {
		t.Fatal(err)
	}
	for _, h := range s.Hosts() {
		awaitStatusText(t, h, true, []string{"All is well."})
	}
	boxes[0].must(t, "box", "tcp", "--size", "3000000", "--timeout", timeoutFor(20*time.Second).String(), boxes[1].ip4)
}
