//go:build e2e

package e2e

import (
	"encoding/json"
	"fmt"
	"net/netip"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"testing"
	"time"

	"github.com/isthmus-net/isthmus/e2e/lab"
	"github.com/isthmus-net/isthmus/internal/bgp"
	"github.com/isthmus-net/isthmus/internal/problem"
)

const (
	uplinkHold     = 9 * time.Second
	uplinkPrefixes = 300 // offered by each router per family
	uplinkNetworks = 50  // on host1, each with two blocks per family
)

// uplinkLab has two hosts, each with a cable to each of two routers. Router 1 (eth1 of the hosts) runs FRR, and router 2
// (eth2) runs BIRD, both with graceful restart. The links of host1 are numbered, and those of host2 are unnumbered. The
// underlay addresses are on the loopback interfaces, and the routers offer routes to them and to the hosts' IPv6
// addresses, so traffic between the hosts also crosses the routers.
//
// Each router answers for all of the external prefixes, and forwards packets without a route to the other router.
type uplinkLab struct {
	*site
	routers [2]*uplinkRouter
	boxes   []*box
}

type uplinkRouter struct {
	*lab.Station
	n   int // 1 or 2
	dir string
}

func (r *uplinkRouter) sh(t *testing.T, format string, args ...any) string {
	t.Helper()
	return lab.Must(t)(r.Exec(t.Context(), "sh", "-ec", fmt.Sprintf(format, args...), "sh", "", r.dir))
}

// TestTwoUplinks checks that hosts use both uplinks, and that traffic survives the loss of either of them.
func TestTwoUplinks(t *testing.T) {
	t.Parallel()
	u := newUplinkLab(t)
	for _, step := range []struct {
		name string
		run  func(*testing.T)
	}{
		{"both uplinks", u.bothUplinks},
		{"carrier loss", u.carrierLoss},
		{"silent router", u.silentRouter},
		{"consecutive restarts", u.consecutiveRestarts},
		{"no extended next hop", u.noExtendedNextHop},
	} {
		if !t.Run(step.name, step.run) {
			return
		}
	}
}

func newUplinkLab(t *testing.T) *uplinkLab {
	u := &uplinkLab{site: &site{Lab: lab.New(t, lab.Config{Hosts: 2})}}
	for _, h := range u.Hosts() {
		// The route over eth0 lets the hosts form a cluster. The imported routes have a lower metric.
		other := u.Host(3 - h.Index)
		lab.Must(t)(h.Exec(t.Context(), "sh", "-ec", fmt.Sprintf(`
			ip address add 10.98.0.%[1]d/32 dev lo
			ip route add 10.98.0.%[2]d via %[3]s metric 50000`, h.Index, other.Index, other.IP())))
	}
	for i := range u.routers {
		u.routers[i] = u.addRouter(t, i+1)
	}
	u.routers[0].startFRR(t)
	u.routers[1].writeBIRD(t, true)
	u.routers[1].sh(t, `/usr/sbin/bird -c "$2/bird.conf" -s "$2/bird.ctl" -P "$2/pid"`+logToFile)

	var err error
	if u.ref, err = u.StorePlugin(pluginDir(t)); err != nil {
		t.Fatal(err)
	}
	peers := map[int]string{1: "10.97.1.0 as=65101,10.97.2.0 as=65102", 2: "eth1 as=65101,eth2 as=65102"}
	each(t, u.Hosts(), func(h *lab.Host) error {
		return u.install(t.Context(), h, fmt.Sprint("ADVERTISE=10.98.0.", h.Index), "JOIN=10.98.0.1,10.98.0.2", "FORWARD=on", "BGP_AS=65001", "BGP_PEERS="+peers[h.Index],
			"BGP_HOLD="+uplinkHold.String(), "BGP_IMPORT=198.18.0.0/15+,2001:db8::/32+,10.98.0.0/24+,fd99::/64+")
	})
	u.awaitMembers(t, 2)
	options := func(n int) []string {
		return strings.Fields(fmt.Sprintf("--subnet 10.60.%[1]d.0/24 --ipv6 --subnet fd60:%[1]d::/64 -o mode=routed -o bgp=on -o nat=off", n))
	}
	u.createNetwork(t, "dc", options(0))
	u.boxes = u.oneOnEach(t, "dc")
	for n := 1; n < uplinkNetworks; n++ {
		u.createNetwork(t, fmt.Sprint("dc", n), options(n), u.Host(1))
	}
	return u
}

// addRouter connects a router to both hosts. Its interfaces are h1 and h2.
func (u *uplinkLab) addRouter(t *testing.T, n int) *uplinkRouter {
	station, err := u.Station(t.Context(), fmt.Sprint("router", n), netip.MustParsePrefix(fmt.Sprintf("10.99.0.20%d/24", n)), netip.MustParsePrefix(fmt.Sprintf("fd99::20%d/64", n)))
	if err != nil {
		t.Fatal(err)
	}
	r, dev := &uplinkRouter{Station: station, n: n, dir: t.TempDir()}, fmt.Sprint("eth", n)
	for _, h := range u.Hosts() {
		if err := u.Cable(t.Context(), h.Index, dev, station, fmt.Sprint("h", h.Index)); err != nil {
			t.Fatal(err)
		}
	}
	lab.Must(t)(u.Host(1).Exec(t.Context(), "sh", "-ec", fmt.Sprintf("ip link set %[1]s up; ip address add 10.97.%[2]d.1/31 dev %[1]s; ip address add fd97:%[2]d::2/64 dev %[1]s", dev, n)))
	lab.Must(t)(u.Host(2).Exec(t.Context(), "ip", "link", "set", dev, "address", fmt.Sprint("02:00:00:00:00:0", n), "up"))
	r.sh(t, noRedirects+`
		sysctl -qw net.ipv6.conf.h1.accept_dad=0 net.ipv6.conf.h2.accept_dad=0
		ip address add 10.97.%[1]d.0/31 dev h1
		ip route add local 198.18.0.0/15 dev lo; ip route add local 2001:db8::/32 dev lo
		ip route add 10.0.0.0/8 via 10.99.0.20%[2]d; ip route add fd00::/8 via fd99::20%[2]d`, n, 3-n)
	r.plugIn(t)
	return r
}

// host2 is the link-local address of host2 towards the router.
func (r *uplinkRouter) host2() string { return fmt.Sprint("fe80::ff:fe00:", r.n) }

// plugIn gives both hosts carrier, and routes their underlay addresses.
func (r *uplinkRouter) plugIn(t *testing.T) {
	r.sh(t, `ip link set h1 up; ip link set h2 up; ip address add fd97:%[1]d::1/64 dev h1 nodad
		ip route add 10.98.0.1 via 10.97.%[1]d.1; ip route add fd99::1 via fd97:%[1]d::2
		ip route add 10.98.0.2 via inet6 %[2]s dev h2; ip route add fd99::2 via %[2]s dev h2`, r.n, r.host2())
}

// offered formats the prefixes that both routers offer, one line each.
func offered(line string) (four, six string) {
	for i := range uplinkPrefixes {
		four += fmt.Sprintf(line, fmt.Sprintf("198.%d.%d.0/24", 18+i>>8, i&255))
		six += fmt.Sprintf(line, fmt.Sprintf("2001:db8:%d::/48", i))
	}
	for host := 1; host <= 2; host++ {
		four += fmt.Sprintf(line, fmt.Sprintf("10.98.0.%d/32", host))
		six += fmt.Sprintf(line, fmt.Sprintf("fd99::%d/128", host))
	}
	return four, six
}

func (r *uplinkRouter) write(t *testing.T, name, text string) {
	if err := os.WriteFile(filepath.Join(r.dir, name), []byte(text), 0o644); err != nil {
		t.Fatal(err)
	}
}

func (r *uplinkRouter) startFRR(t *testing.T) {
	four, six := offered("  network %s\n")
	r.write(t, "zebra.conf", "interface h2\n no ipv6 nd suppress-ra\n ipv6 nd ra-interval 3\n ipv6 nd ra-lifetime 0\n")
	r.write(t, "bgpd.conf", fmt.Sprintf(`router bgp 65101
 bgp router-id 10.99.0.201
 no bgp ebgp-requires-policy
 no bgp network import-check
 bgp graceful-restart
 neighbor 10.97.1.1 remote-as 65001
 neighbor %[1]s remote-as 65001
 neighbor %[1]s interface h2
 neighbor %[1]s capability extended-nexthop
 address-family ipv4 unicast
%[2]s exit-address-family
 address-family ipv6 unicast
  neighbor 10.97.1.1 activate
  neighbor %[1]s activate
%[3]s exit-address-family
`, r.host2(), four, six))
	r.sh(t, `chown frr "$2"; chmod 755 "$(dirname "$2")"
		for daemon in zebra bgpd; do
			/usr/lib/frr/$daemon -d -P 0 -z "$2/zserv.api" --vty_socket "$2" -f "$2/$daemon.conf" -i "$2/$daemon.pid"`+logToFile+`
		done`)
}

// writeBIRD configures BIRD. extended says whether it accepts IPv6 next hops for IPv4 routes from host2.
func (r *uplinkRouter) writeBIRD(t *testing.T, extended bool) {
	four, six := offered("route %s blackhole;\n")
	r.write(t, "bird.conf", fmt.Sprintf(`router id 10.99.0.202;
log %[5]q all;
protocol device { }
protocol kernel { ipv4 { import none; export where source = RTS_BGP; }; }
protocol kernel { ipv6 { import none; export where source = RTS_BGP; }; }
protocol static { ipv4; %[1]s }
protocol static { ipv6; %[2]s }
protocol radv { interface "h2" { max ra interval 4; default lifetime 0; }; }
template bgp host {
	local as 65102;
	graceful restart on;
	error wait time 1, 3;
	ipv4 { import all; export where source = RTS_STATIC; };
	ipv6 { import all; export where source = RTS_STATIC; };
}
protocol bgp host1 from host { neighbor 10.97.2.1 as 65001; }
protocol bgp host2 from host { neighbor %[3]s as 65001; interface "h2"; ipv4 { extended next hop %[4]s; }; }
`, four, six, r.host2(), map[bool]string{true: "on", false: "off"}[extended], filepath.Join(r.dir, "bird.log")))
}

// awaitImports waits until both hosts route all external prefixes over exactly these interfaces.
func (u *uplinkLab) awaitImports(t *testing.T, devs ...string) {
	t.Helper()
	for _, h := range u.Hosts() {
		eventually(t, time.Minute, func() error {
			out, err := h.Exec(t.Context(), "sh", "-c", "ip route show root 198.18.0.0/15; ip -6 route show root 2001:db8::/32")
			for _, dev := range []string{"eth1", "eth2"} {
				want := map[bool]int{true: 2 * uplinkPrefixes}[slices.Contains(devs, dev)]
				if got := strings.Count(out, " dev "+dev); err == nil && got != want {
					err = fmt.Errorf("%s has %d next hops on %s, want %d", h.Name, got, dev, want)
				}
			}
			return err
		})
	}
}

// awaitHealthy waits until all paths are in use in both directions, and no host reports a fault.
func (u *uplinkLab) awaitHealthy(t *testing.T) {
	t.Helper()
	u.awaitImports(t, "eth1", "eth2")
	for _, r := range u.routers {
		eventually(t, time.Minute, func() error {
			out := r.sh(t, "ip route show root 10.60.0.0/16; ip -6 route show root fd60::/16")
			if one, two := strings.Count(out, " dev h1"), strings.Count(out, " dev h2"); one != 4*uplinkNetworks || two != 4 {
				return fmt.Errorf("%s has %d routes to host1 and %d to host2, want %d and 4", r.Name, one, two, 4*uplinkNetworks)
			}
			return nil
		})
	}
	for _, h := range u.Hosts() {
		eventually(t, time.Minute, func() error {
			problems := uplinkStatus(t, h).Problems
			if i := slices.IndexFunc(problems, func(p problem.Problem) bool { return p.Level == problem.Fault }); i >= 0 {
				return fmt.Errorf("%s reports: %s", h.Name, problems[i])
			}
			return nil
		})
	}
	eventually(t, 30*time.Second, func() error { return u.reachAll(t) })
}

func uplinkStatus(t *testing.T, h *lab.Host) (s struct {
	BGP      bgp.Status
	Problems []problem.Problem
}) {
	t.Helper()
	if err := decode(lab.Must(t)(isthmus(t.Context(), h, "status", "--json")), &s); err != nil {
		t.Fatal(err)
	}
	return s
}

// targets lists the addresses that a container pings: the other container, and enough external addresses that the
// kernel's hash is all but certain to use both uplinks.
func (u *uplinkLab) targets(from int) string {
	list := []string{u.boxes[1-from].ip4, u.boxes[1-from].ip6}
	for i := range 5 {
		list = append(list, fmt.Sprintf("198.18.%d.1", 50*i), fmt.Sprintf("2001:db8:%d::1", 50*i))
	}
	return strings.Join(list, " ")
}

func (u *uplinkLab) reachAll(t *testing.T) error {
	for i, b := range u.boxes {
		if _, err := b.exec(t.Context(), "sh", "-c", "for to in "+u.targets(i)+"; do ping -c 1 -W 2 $to >/dev/null || { echo no reply from $to >&2; exit 1; }; done"); err != nil {
			return err
		}
	}
	return nil
}

// outage runs event while both containers send traffic, and fails if a flow is interrupted for longer than limit. The
// UDP stream between the containers takes the fast path, which ICMP does not.
func (u *uplinkLab) outage(t *testing.T, limit time.Duration, event func()) {
	t.Helper()
	const interval = 100 * time.Millisecond
	var senders []*session
	for i, b := range u.boxes {
		senders = append(senders, b.begin(t, "sh", "-c", fmt.Sprintf(`
			rm -rf /flows; mkdir /flows; cd /flows
			for to in %[1]s; do ping -q -i %[3]g $to >ping-$to & pids="$pids $!"; done
			box stream --over udp --interval 10ms %[2]s >stream & pids="$pids $!"
			until [ -s stream ]; do sleep 0.1; done; echo ready
			until [ -e stop ]; do sleep 0.1; done; kill -INT $pids; wait
			grep transmitted ping-*; tail -n 1 stream`, u.targets(i), u.boxes[1-i].ip4, interval.Seconds())))
	}
	event()
	eventually(t, 30*time.Second, func() error { return u.reachAll(t) })
	var longest time.Duration
	note := func(b *box, what string, lost time.Duration) {
		if longest = max(longest, lost); lost > limit+interval { // the last packet may still be in transit
			t.Errorf("%s: %s was interrupted for %v, want at most %v", b.host.Name, what, lost, limit)
		}
	}
	for i, b := range u.boxes {
		b.must(t, "touch", "/flows/stop")
		last, err := senders[i].wait(30 * time.Second)
		var f flow
		if err != nil || json.Unmarshal([]byte(last), &f) != nil || f.Received == 0 {
			t.Fatalf("stream of %s: %q: %v", b.host.Name, last, err)
		}
		note(b, "the UDP stream", time.Duration(f.Lost)*10*time.Millisecond)
		pings := senders[i].out[1 : len(senders[i].out)-1]
		if len(pings) != len(strings.Fields(u.targets(i))) {
			t.Fatalf("pings of %s: %q", b.host.Name, pings)
		}
		for _, line := range pings {
			var sent, received int
			cut := strings.LastIndex(line, ":")
			if _, err := fmt.Sscanf(line[cut+1:], "%d packets transmitted, %d packets received", &sent, &received); err != nil {
				t.Fatalf("%q: %v", line, err)
			}
			note(b, line[:cut], time.Duration(sent-received)*interval)
		}
	}
	t.Logf("the longest interruption was %v", longest)
}

func (u *uplinkLab) bothUplinks(t *testing.T) {
	u.awaitHealthy(t)
	for i, want := range []int{4 * uplinkNetworks, 4} {
		s := uplinkStatus(t, u.Host(i+1)).BGP
		if len(s.Announced) != want || s.Sessions[0].Announced != want || s.Sessions[1].Announced != want {
			t.Errorf("host%d lists %d routes as announced, want %d in each session: %+v", i+1, len(s.Announced), want, s.Sessions)
		}
	}
}

func (u *uplinkLab) carrierLoss(t *testing.T) {
	for _, r := range u.routers {
		u.outage(t, uplinkHold*2/3, func() { // The hold timer expires no earlier.
			r.sh(t, "ip link set h1 down; ip link set h2 down")
			u.awaitImports(t, fmt.Sprint("eth", 3-r.n))
		})
		for _, h := range u.Hosts() {
			awaitProblem(t, h, problem.BGPNoCarrier, fmt.Sprint("interface eth", r.n))
		}
		r.plugIn(t)
		u.awaitHealthy(t)
	}
}

// silentRouter makes a router drop all packets while its interfaces keep their carrier.
func (u *uplinkLab) silentRouter(t *testing.T) {
	for _, r := range u.routers {
		u.outage(t, 2*uplinkHold, func() {
			r.sh(t, `nft 'add table inet dead
				add chain inet dead in { type filter hook prerouting priority 0; policy drop; }
				add chain inet dead out { type filter hook output priority 0; policy drop; }'`)
			u.awaitImports(t, fmt.Sprint("eth", 3-r.n))
		})
		r.sh(t, "nft delete table inet dead")
		u.awaitHealthy(t)
	}
}

// consecutiveRestarts kills the plugins again as soon as they have a session.
func (u *uplinkLab) consecutiveRestarts(t *testing.T) {
	var monitors []*session
	for _, r := range u.routers {
		monitors = append(monitors, begin(t, r, "sh", "-c", "ip monitor route & while ip route add blackhole 192.0.2.1; do ip route del blackhole 192.0.2.1; sleep 1; done"))
	}
	u.outage(t, 0, func() {
		for _, h := range u.Hosts() {
			for range 2 {
				kill(t, h)
				eventually(t, time.Minute, func() error {
					if s := uplinkStatus(t, h).BGP.Sessions; s[0].State != bgp.Established && s[1].State != bgp.Established {
						return fmt.Errorf("%s has no session: %+v", h.Name, s)
					}
					return nil
				})
			}
		}
		u.awaitHealthy(t)
	})
	for i, m := range monitors {
		lines, err := m.lines()
		lost := slices.DeleteFunc(lines, func(l string) bool {
			return !strings.HasPrefix(l, "Deleted 10.60.") && !strings.HasPrefix(l, "Deleted fd60:")
		})
		if err != nil || len(lost) > 0 {
			t.Errorf("%s lost %d routes: %v", u.routers[i].Name, len(lost), err)
		}
	}
}

// noExtendedNextHop leaves host2 with one router, which accepts no IPv6 next hop for IPv4 routes.
func (u *uplinkLab) noExtendedNextHop(t *testing.T) {
	frr, bird, h := u.routers[0], u.routers[1], u.Host(2)
	frr.sh(t, "ip link set h2 down")
	bird.writeBIRD(t, false)
	bird.sh(t, `birdc -s "$2/bird.ctl" configure`)
	awaitProblem(t, h, problem.BGPNoCarrier)
	awaitProblem(t, h, problem.BlocksWithoutIPv4, "eth2")
	s := uplinkStatus(t, h).BGP
	if len(s.Announced) != 2 || len(s.Unannounced) != 2 || slices.ContainsFunc(s.Announced, func(r bgp.Route) bool { return r.Prefix.Addr().Is4() }) {
		t.Errorf("announced: %v; not announced: %v", s.Announced, s.Unannounced)
	}
	eventually(t, time.Minute, func() error {
		if out := bird.sh(t, "ip -6 route show root fd60::/16 dev h2"); strings.Count(out, " via ") != 2 {
			return fmt.Errorf("IPv6 routes to host2:\n%s", out)
		}
		return nil
	})
	if log := bird.sh(t, `sed -n '/<RMT>.*NEXT_HOP/p' "$2/bird.log"`); strings.TrimSpace(log) != "" {
		t.Errorf("BIRD received a next hop that it had not negotiated:\n%s", log)
	}
}
