//go:build e2e

package e2e

import (
	"context"
	"fmt"
	"slices"
	"strings"
	"testing"
	"time"

	"github.com/isthmus-net/isthmus/e2e/lab"
	"github.com/isthmus-net/isthmus/internal/problem"
)

// TestFastPath checks that container packets bypass the hosts' network stack unless a rule or setting needs them there.
func TestFastPath(t *testing.T) {
	t.Parallel()
	r := &routes{site: newSite(t, lab.Config{Hosts: 2}), boxes: map[string][]*box{}}
	before := snapshots(t, r.site)
	r.create(t, "gw", "--subnet 10.60.0.0/24 -o mode=host-gw --ipv6 --subnet fd60::/64")
	r.create(t, "rt", "--subnet 10.61.0.0/24 -o mode=routed --ipv6 --subnet fd61::/64")
	r.create(t, "vx", "--subnet 10.62.0.0/24 --ipv6 --subnet fd62::/64")
	r.create(t, "br", "--subnet 10.63.0.0/24 -o attach=bridge")
	r.create(t, "plain", "--subnet 10.64.0.0/24 -o mode=host-gw -o fast=off")
	runParts(t, []part{
		{"enabled", func(t *testing.T) {
			for _, network := range []string{"gw", "rt", "vx", "br"} {
				r.checkFastPath(t, network, true)
			}
			r.checkFastPath(t, "plain", false)
		}},
		{"kill-plugin", func(t *testing.T) { // the programs stay attached until the next process replaces them
			r.killed(t)
			r.checkFastPath(t, "rt", true)
		}},
		{"rules", func(t *testing.T) {
			const rule = "DOCKER-USER -s 10.60.0.0/24 -d 10.60.0.0/24 -m limit --limit 1/min -j RETURN"
			h := r.Host(1)
			lab.Must(t)(h.Exec(t.Context(), "sh", "-ec", "iptables -I "+rule))
			r.awaitFastPath(t, h, "gw", "a firewall rule in chain ip filter DOCKER-USER must see every packet")
			r.awaitFastPath(t, h, "rt", "on")
			lab.Must(t)(h.Exec(t.Context(), "sh", "-ec", "iptables -D "+rule))
			r.awaitFastPath(t, h, "gw", "on")
		}},
		{"ipsec", func(t *testing.T) { // The policy is optional, so the traffic continues without a security association.
			for _, h := range r.Hosts() {
				sh(t, h, "ip xfrm policy add dir in src 0.0.0.0/0 dst "+h.IP().String()+" proto udp dport 8475 tmpl proto esp level use")
			}
			for _, h := range r.Hosts() {
				r.awaitFastPath(t, h, "vx", "an IPsec policy must see every packet")
			}
			r.checkFastPath(t, "vx", false)
			r.awaitFastPath(t, r.Host(1), "rt", "on")
			for _, h := range r.Hosts() {
				sh(t, h, "ip xfrm policy flush")
			}
		}},
		{"off", func(t *testing.T) {
			h := r.Host(1)
			docker(t, h, "plugin", "disable", "-f", driverName)
			docker(t, h, "plugin", "set", driverName, "FAST=off")
			docker(t, h, "plugin", "enable", driverName)
			r.awaitFastPath(t, h, "rt", "FAST=off on this host")
			eventually(t, 20*time.Second, func() error {
				out, err := h.Exec(t.Context(), "box", "programs")
				if err == nil && strings.Contains(out, " is_") {
					err = fmt.Errorf("programs are left:\n%s", out)
				}
				return err
			})
			r.reach(t)
		}},
		{"nothing-left", func(t *testing.T) {
			r.remove(t)
			nothingLeft(t, r.site, before)
		}},
	})
}

// awaitFastPath waits until a host reports the wanted fast path state for a network.
func (r *routes) awaitFastPath(t *testing.T, h *lab.Host, network, want string) {
	t.Helper()
	subnet := strings.Join(strings.Split(r.boxes[network][0].ip4, ".")[:3], ".") + ".0/24"
	eventually(t, 30*time.Second, func() error {
		out, err := isthmus(t.Context(), h, "networks", "--json")
		if err != nil {
			return err
		}
		var networks []struct {
			Pools []string `json:"pools"`
			Fast  string   `json:"fast"`
		}
		if err := decode(out, &networks); err != nil {
			return err
		}
		for _, n := range networks {
			if slices.Contains(n.Pools, subnet) {
				if n.Fast != want {
					return fmt.Errorf("fast path of %s: %q, not %q", network, n.Fast, want)
				}
				return nil
			}
		}
		return fmt.Errorf("%s is not there:\n%s", subnet, out)
	})
}

// checkFastPath checks whether packets between the containers of a network take the fast path. Both hosts must agree
// with want.
func (r *routes) checkFastPath(t *testing.T, network string, want bool) {
	t.Helper()
	if want {
		for _, h := range r.Hosts() {
			r.awaitFastPath(t, h, network, "on")
		}
	}
	count := func(h *lab.Host) (n int) {
		t.Helper()
		var s struct{ Fast struct{ Out, In int } }
		out, err := isthmus(t.Context(), h, "status", "--json")
		if err == nil {
			err = decode(out, &s)
		}
		if err != nil {
			t.Fatal(err)
		}
		return s.Fast.Out
	}
	a, b := r.boxes[network][0], r.boxes[network][1]
	for _, to := range []string{b.ip4, b.ip6} {
		if to == "" {
			continue
		}
		had := []int{count(r.Host(1)), count(r.Host(2))}
		a.must(t, "box", "rr", "--for", "1s", to)
		for i, h := range r.Hosts() {
			if n := count(h) - had[i]; n > 100 != want {
				t.Errorf("%s, %s: %d packets to %s took the fast path", h.Name, network, n, to)
			}
		}
	}
}

// A vpn takes over the default route of a host with an interface vpn0 that does not reach the other hosts.
type vpn struct{ name, up, down string }

const (
	vpnAddress = "; ip addr add 10.8.0.2/24 dev vpn0; ip link set vpn0 mtu 1300 up; "
	vpnTunnel  = "ip tuntap add vpn0 mode tun" + vpnAddress
	vpnGone    = "ip link del vpn0; "
	lanRoute   = "ip route replace default via 10.99.0.254 dev eth0"
	lanSecond  = "ip route del default; " + lanRoute + " metric 100; "
	lanFirst   = lanRoute + "; ip route del default metric 100"
)

var vpns = []vpn{
	{"metric", vpnTunnel + lanSecond + "ip route add default dev vpn0 metric 50", vpnGone + lanFirst},
	{"replaced", vpnTunnel + "ip route replace default dev vpn0", vpnGone + lanRoute},
	{"halves", vpnTunnel + "ip route add 0.0.0.0/1 dev vpn0; ip route add 128.0.0.0/1 dev vpn0", vpnGone},
	{"rules", vpnTunnel + "ip route add default dev vpn0 table 51820; ip rule add not fwmark 51820 table 51820; ip rule add table main suppress_prefixlength 0",
		vpnGone + "ip rule del table 51820; ip rule del table main suppress_prefixlength 0"},
	{"phone", "ip link add vpn0 type veth peer name phone; ip link set phone up" + vpnAddress + lanSecond + "ip route add default via 10.8.0.1 metric 50", vpnGone + lanFirst},
}

// runOn runs a script on a host and stops at the first error.
func runOn(h *lab.Host, script string) error {
	_, err := h.Exec(uncanceled, "sh", "-ec", script)
	return err
}

// hasUnderlay checks that a host's status shows the given underlay interface and address.
func hasUnderlay(ctx context.Context, h *lab.Host, link, address string) error {
	out, err := isthmus(ctx, h, "status")
	if want := fmt.Sprintf("%s:7950 on %s, MTU 1500", address, link); err == nil && !strings.Contains(out, want) {
		err = fmt.Errorf("the underlay of %s is not %s:\n%s", h.Name, want, out)
	}
	return err
}

// TestUnderlay checks that a host keeps using the underlay address that reaches the other hosts.
func TestUnderlay(t *testing.T) {
	t.Parallel()
	s := newSite(t, lab.Config{Hosts: 2})
	h, own := s.Host(2), s.Host(2).IP().String()
	var pairs [][]*box
	for i, mode := range []string{"vxlan", "host-gw"} {
		s.createNetwork(t, mode, []string{"-o", "mode=" + mode, "--subnet", fmt.Sprintf("10.50.%d.0/24", i)})
		pairs = append(pairs, s.oneOnEach(t, mode, "--restart=always"))
	}
	must := func(t *testing.T, err error) {
		t.Helper()
		if err != nil {
			t.Fatal(err)
		}
	}
	worksBy := func(t *testing.T, link, address string) {
		t.Helper()
		must(t, retry(time.Minute, time.Second, func() error { return hasUnderlay(t.Context(), h, link, address) }))
		for _, p := range pairs {
			must(t, retry(time.Minute, time.Second, func() error {
				_, err := p[1].exec(t.Context(), "box", "tcp", "--size", "100000", p[0].ip4)
				return err
			}))
		}
	}
	// awaitEvent waits for an event and returns all events so far.
	awaitEvent := func(t *testing.T, event string) (all string) {
		t.Helper()
		watch := begin(t, h, "isthmus", "watch", "--json", "--since", "1h")
		eventually(t, 30*time.Second, func() error {
			lines, err := watch.lines()
			if all = strings.Join(lines, "\n"); err == nil && !strings.Contains(all, event) {
				err = fmt.Errorf("no event says %q:\n%s", event, all)
			}
			return err
		})
		return all
	}
	var parts []part
	for i, v := range vpns {
		parts = append(parts, part{v.name, func(t *testing.T) {
			must(t, runOn(h, v.up))
			// The MTU event proves that the plugin has examined the underlay since the VPN came up.
			must(t, h.SetMTU(t.Context(), 1490+i))
			awaitEvent(t, fmt.Sprintf("to eth0 with MTU %d", 1490+i))
			must(t, h.SetMTU(t.Context(), 1500))
			worksBy(t, "eth0", own)
			s.createNetwork(t, "new", nil, s.Host(1)) // gets a subnet to which no host has a route
			s.createNetwork(t, "new", []string{"--subnet", "10.50.9.0/24"}, h)
			s.removeNetwork(t, "new")
			must(t, runOn(h, v.down))
		}})
	}
	runParts(t, append(parts,
		part{"reboot", func(t *testing.T) {
			must(t, h.Boot(t.Context()))
			must(t, runOn(h, vpns[0].up))
			must(t, h.StartEngine(t.Context()))
			worksBy(t, "eth0", own)
			if all := awaitEvent(t, "the host went down"); strings.Contains(all, "address changed") {
				t.Errorf("it moved:\n%s", all)
			}
		}},
		part{"late-address", func(t *testing.T) {
			must(t, swapState(t.Context(), h, func() error { return runOn(h, "ip -4 addr flush dev eth0") }))
			awaitProblem(t, h, problem.AddressLost, own)
			must(t, runOn(h, "ip addr add "+own+"/24 dev eth0; "+lanRoute+" metric 100"))
			worksBy(t, "eth0", own)

			if all := awaitEvent(t, "the host went down"); strings.Contains(all, "address changed") {
				t.Errorf("it moved:\n%s", all)
			}
		}},
		part{"first-choice", func(t *testing.T) {
			// Without a stored address, the host chooses that of the phone.
			must(t, runOn(h, vpns[0].down+"; "+vpns[4].up))
			must(t, swapState(t.Context(), h, func() error { return runOn(h, "rm /var/lib/docker/plugins/*/propagated-mount/underlay") }))
			worksBy(t, "eth0", own)
			awaitEvent(t, "to "+own+" on eth0: other hosts answer only when it uses the new address")
			must(t, runOn(h, vpns[4].down))
		}},
		part{"second-uplink", func(t *testing.T) {
			must(t, s.AddLink(t.Context(), h.Index, "eth1"))
			// The first uplink keeps its address and default route, but its switch is dead.
			must(t, runOn(h, `nft add table netdev dead; nft add chain netdev dead in '{ type filter hook ingress device eth0 priority 0; policy drop; }'
				sysctl -qw net.ipv4.conf.eth1.arp_announce=2
				ip addr add 10.99.0.102/24 dev eth1; ip route prepend 10.99.0.0/24 dev eth1 src 10.99.0.102`))
			worksBy(t, "eth1", "10.99.0.102")
		}},
	))
}
