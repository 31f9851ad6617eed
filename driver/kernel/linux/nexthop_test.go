//go:build kernel

package linux_test

import (
	"context"
	"fmt"
	"maps"
	"net/netip"
	"os"
	"slices"
	"strings"
	"testing"
	"time"

	"github.com/vishvananda/netlink"
	"golang.org/x/sys/unix"

	"github.com/isthmus-net/isthmus/driver/kernel"
	"github.com/isthmus-net/isthmus/driver/kernel/linux"
	"github.com/isthmus-net/isthmus/internal/sandbox/echo"
)

// peer is a routing host that has its own address inside its address block.
type peer struct {
	*space
	k    *linux.Kernel
	vtep netip.Addr
	own  []netip.Addr // 10.40.N.1 and fd40:N::1
	want kernel.State
}

// newPeers creates two directly connected hosts, each with a bridge that holds its addresses.
func newPeers(t *testing.T, vteps [2]string) (a, b *peer) {
	t.Helper()
	hosts := make([]*peer, 2)
	for i := range hosts {
		p := &peer{space: newSpace(t), vtep: addr(vteps[i])}
		p.k = p.open()
		p.own = []netip.Addr{addr(fmt.Sprintf("10.40.%d.1", i+1)), addr(fmt.Sprintf("fd40:%d::1", i+1))}
		p.want = stateOf(kernel.Link{Name: "is-g1", Kind: kernel.Bridge, MTU: 1500})
		for _, own := range p.own {
			p.want.Put(kernel.Addr{Dev: "is-g1", Prefix: netip.PrefixFrom(own, own.BitLen())})
		}
		hosts[i] = p
	}
	a, b = hosts[0], hosts[1]
	bits := "/24"
	if a.vtep.Is6() {
		bits = "/64"
	}
	join(a.space, b.space, vteps[0]+bits, vteps[1]+bits)
	apply(t, a.k, a.want)
	apply(t, b.k, b.want)
	return a, b
}

// block returns the peer's IPv4 or IPv6 address block.
func (p *peer) block(v4 bool) netip.Prefix {
	if v4 {
		return netip.PrefixFrom(p.own[0], 24).Masked()
	}
	return netip.PrefixFrom(p.own[1], 64).Masked()
}

// routeTo adds desired routes to b's blocks, using route as a template. families selects IPv4 (true) and IPv6 (false).
func (p *peer) routeTo(b *peer, way kernel.Route, families ...bool) {
	for i, v4 := range []bool{true, false} {
		if slices.Contains(families, v4) {
			way.Dst, way.Src = b.block(v4), p.own[i]
			p.want.Put(way)
		}
	}
}

// echoes reports which of b's addresses answer pings from a's addresses.
func echoes(t *testing.T, a, b *peer, within time.Duration) []bool {
	t.Helper()
	ctx, cancel := context.WithTimeout(context.Background(), within)
	defer cancel()
	got, err := a.k.Ping(ctx, []kernel.Echo{{Src: a.own[0], Dst: b.own[0]}, {Src: a.own[1], Dst: b.own[1]}})
	if err != nil {
		t.Fatal(err)
	}
	return got
}

func mustEcho(t *testing.T, a, b *peer, want ...bool) {
	t.Helper()
	await(t, "echo", func() error {
		if got := echoes(t, a, b, 500*time.Millisecond); !slices.Equal(got, want) {
			return fmt.Errorf("answered %v, want %v", got, want)
		}
		return nil
	})
}

// Directly connected hosts reach each other's blocks once routes exist. Unreachable routes are installed as well.
func TestLinuxHop(t *testing.T) {
	t.Parallel()
	a, b := newPeers(t, [2]string{"192.0.2.1", "192.0.2.2"})
	mustEcho(t, a, b, false, false)
	for _, p := range []struct{ from, to *peer }{{a, b}, {b, a}} {
		hop, err := p.from.k.NextHop(context.Background(), p.to.vtep)
		if err != nil || hop != (kernel.NextHop{Dev: "u0"}) {
			t.Fatalf("hop %+v, %v", hop, err)
		}
		p.from.routeTo(p.to, kernel.Route{Via: p.to.vtep, Dev: "u0"}, true)
		p.from.want.Put(kernel.Route{Dst: prefix("10.40.99.0/24")}, kernel.Route{Dst: prefix("fd40:99::/64")})
		apply(t, p.from.k, p.from.want)
	}
	mustEcho(t, a, b, true, false)
	// Permanent neighbor entries on our interfaces are installed and updated.
	for _, who := range []byte{7, 8} {
		a.want.Put(kernel.Neighbor{Dev: "is-g1", IP: addr("10.40.1.9"), MAC: mac(who)}, kernel.Neighbor{Dev: "is-g1", IP: addr("fd40:1::9"), MAC: mac(who)})
		apply(t, a.k, a.want)
		contains(t, a.sh("ip neigh show dev is-g1"), fmt.Sprintf("10.40.1.9 lladdr %s PERMANENT", mac(who)), fmt.Sprintf("fd40:1::9 lladdr %s PERMANENT", mac(who)))
	}
	contains(t, a.sh("ip route; ip -6 route"), "unreachable 10.40.99.0/24 proto 105", "unreachable fd40:99::/64", "10.40.2.0/24 via 192.0.2.2 dev u0 proto 105 src 10.40.1.1")
	if _, err := a.k.NextHop(context.Background(), a.vtep); err == nil || !strings.Contains(err.Error(), "not the address of another host") {
		t.Errorf("next hop to a local address: %v", err)
	}
	if _, err := a.k.NextHop(context.Background(), addr("198.51.100.9")); err == nil {
		t.Error("found a next hop although there is no route")
	}
	a.sh("ip route add 198.51.100.9/32 via 192.0.2.2")
	if hop, err := a.k.NextHop(context.Background(), addr("198.51.100.9")); err != nil || hop.Via != b.vtep {
		t.Errorf("hop by a router %+v, %v", hop, err)
	}
	foreign, err := a.k.OtherRoutes(context.Background())
	if err != nil || len(foreign) != 2 || foreign[0].String() != "192.0.2.0/24 dev u0 proto kernel" || foreign[1].String() != "198.51.100.9/32 via 192.0.2.2 dev u0 proto boot" {
		t.Errorf("routes of others %v, %v", foreign, err)
	}
	// A third-party route to the same destination is unaffected by changes to ours.
	a.sh("ip route add 10.40.2.0/24 via 192.0.2.9; ip -6 route add fd40:2::/64 via fe80::9 dev u0")
	a.want.Put(kernel.Route{Dst: b.block(false), Via: addr("fe80::2"), Dev: "u0"})
	apply(t, a.k, a.want)
	for _, v4 := range []bool{true, false} {
		delete(a.want, kernel.Route{Dst: b.block(v4)}.Key())
	}
	apply(t, a.k, a.want)
	contains(t, a.sh("ip route show 10.40.2.0/24; ip -6 route show fd40:2::/64"), "10.40.2.0/24 via 192.0.2.9", "fd40:2::/64 via fe80::9")
}

// No reply is lost when many arrive at once.
func TestLinuxPingMany(t *testing.T) {
	t.Parallel()
	a, b := newPeers(t, [2]string{"192.0.2.1", "192.0.2.2"})
	b.sh("ip address add 10.9.0.1/16 dev u0")
	b.sh("for i in $(seq 0 3); do for j in $(seq 1 250); do echo address add 10.9.$i.$j/32 dev lo; done; done | ip -batch -")
	a.sh("ip route add 10.9.0.0/16 dev u0 via 192.0.2.2")
	var echoes []kernel.Echo
	for i := range 4 {
		for j := range 250 {
			echoes = append(echoes, kernel.Echo{Src: a.vtep, Dst: netip.AddrFrom4([4]byte{10, 9, byte(i), byte(j + 1)})})
		}
	}
	mustEcho(t, a, b, false, false) // resolves the neighbor
	ctx, cancel := context.WithTimeout(context.Background(), 10*time.Second)
	defer cancel()
	answers, err := a.k.Ping(ctx, echoes)
	if lost := slices.Index(answers, false); err != nil || lost >= 0 {
		t.Errorf("no answer of %v, %v", echoes[max(lost, 0)].Dst, err)
	}
}

// TestLinuxPingWhileStalled uses an expired deadline, as a process does that had no CPU time.
func TestLinuxPingWhileStalled(t *testing.T) {
	t.Parallel()

	a := newSpace(t)
	a.sh("ip link set lo up")
	k := a.open()

	ns, err := os.Open(a.path())
	if err != nil {
		t.Fatal(err)
	}
	defer ns.Close()

	// The kernel answers requests to its own addresses before the call that sends them returns.
	for _, own := range []netip.Addr{addr("127.0.0.1"), addr("::1")} {
		session, err := echo.Open(int(ns.Fd()), []echo.Request{{Dst: own}})
		if err != nil {
			t.Fatal(err)
		}
		defer session.Close()

		if session.Exchange(0, 1, -time.Second) != 0 {
			t.Errorf("the unread reply from %s counts as lost", own)
		}

		ctx, cancel := context.WithDeadline(t.Context(), time.Time{})
		defer cancel()

		if answers, err := k.Ping(ctx, []kernel.Echo{{Dst: own}}); err != nil || !answers[0] {
			t.Errorf("a late request to %s counts as lost (error: %v)", own, err)
		}
	}
}

// Hosts route both address families regardless of the underlay's family. IPv4 uses an IPv6 next hop, and IPv6 uses the
// link-local address that a host reports once it forwards IPv6.
func TestLinuxOtherFamily(t *testing.T) {
	t.Parallel()
	ctx := context.Background()
	t.Run("IPv6 over IPv4", func(t *testing.T) {
		t.Parallel()
		a, b := newPeers(t, [2]string{"192.0.2.1", "192.0.2.2"})
		for _, p := range []*peer{a, b} {
			p.sh("echo 0 >/proc/sys/net/ipv6/conf/all/forwarding")
			p.sh("ip address add fd99::2/64 dev u0 nodad; ip address add fd99::1/64 dev u0 nodad")
			if linkLocal, far, err := p.k.ForwardingAddrs6(ctx, "u0"); err != nil || linkLocal.IsValid() || far.IsValid() {
				t.Errorf("a host that forwards no IPv6 says %s and %s, %v", linkLocal, far, err)
			}
			p.sh("echo 1 >/proc/sys/net/ipv6/conf/all/forwarding")
		}
		for _, p := range []struct{ from, to *peer }{{a, b}, {b, a}} {
			await(t, "a link-local address", func() error {
				linkLocal, far, err := p.to.k.ForwardingAddrs6(ctx, "u0")
				if err == nil && (!linkLocal.IsLinkLocalUnicast() || far != addr("fd99::1")) {
					err = fmt.Errorf("next hops %s and %s", linkLocal, far)
				}
				p.from.routeTo(p.to, kernel.Route{Via: linkLocal, Dev: "u0"}, false)
				return err
			})
			apply(t, p.from.k, p.from.want)
		}
		mustEcho(t, a, b, false, true)
	})
	t.Run("IPv4 over IPv6", func(t *testing.T) {
		t.Parallel()
		a, b := newPeers(t, [2]string{"fd99::1", "fd99::2"})
		for _, p := range []struct{ from, to *peer }{{a, b}, {b, a}} {
			p.from.routeTo(p.to, kernel.Route{Via: p.to.vtep, Dev: "u0"}, true, false)
			apply(t, p.from.k, p.from.want)
		}
		mustEcho(t, a, b, true, true)
		contains(t, a.sh("ip route"), "10.40.2.0/24 via inet6 fd99::2 dev u0 proto 105 src 10.40.1.1")
	})
}

// watchRemovedRoutes returns a function that lists the destinations of the routes removed since this call.
func (p *peer) watchRemovedRoutes() func() []string {
	p.t.Helper()
	updates, done := make(chan netlink.RouteUpdate, 64), make(chan struct{})
	if err := p.in(func() error {
		return netlink.RouteSubscribeWithOptions(updates, done, netlink.RouteSubscribeOptions{ErrorCallback: func(error) {}}) // closing done causes an error
	}); err != nil {
		p.t.Fatal(err)
	}
	return func() (gone []string) {
		defer close(done)
		p.sh("ip route add blackhole 203.0.113.1; ip route del blackhole 203.0.113.1") // marks the end of the notifications
		for u := range updates {
			if u.Type != unix.RTM_DELROUTE || u.Dst == nil {
				continue
			}
			if u.Dst.String() == "203.0.113.1/32" {
				return gone
			}
			gone = append(gone, u.Dst.String())
		}
		return append(gone, "an end of the subscription")
	}
}

// In both address families, locally generated packets can use different routes than forwarded packets.
func TestLinuxHostRule(t *testing.T) {
	t.Parallel()
	a, b := newPeers(t, [2]string{"192.0.2.1", "192.0.2.2"})
	b.routeTo(a, kernel.Route{Via: a.vtep, Dev: "u0"}, true)
	apply(t, b.k, b.want)
	before := a.sh("ip rule; ip -6 rule")
	to := netip.PrefixFrom(b.own[0], 32)
	a.want.Put(
		kernel.Route{Dst: b.block(true)}, // forwarded packets are dropped
		kernel.Route{Dst: to, Via: b.vtep, Dev: "u0", Src: a.own[0], HostOnly: true}, kernel.HostRule{IPv4: true},
		kernel.Route{Dst: netip.PrefixFrom(b.own[1], 128), Via: addr("fe80::2"), Dev: "u0", HostOnly: true}, kernel.HostRule{},
	)
	apply(t, a.k, a.want)
	mustEcho(t, a, b, true, false)
	w := watch(t, a.space, a.k)
	for _, command := range []string{"ip rule flush pref 26995", "ip route flush table 26995", "ip -6 rule del pref 26995"} {
		w.expectSignal(command)
		if ops := apply(t, a.k, a.want); len(ops) != 1 {
			t.Errorf("after %s:\n%s", command, text(ops))
		}
	}
	contains(t, a.sh("ip route get %s", b.own[0]), "via 192.0.2.2 dev u0 table 26995")
	a.sh("echo 1 >/proc/sys/net/ipv4/conf/is-g1/forwarding")
	if out, err := a.try(fmt.Sprintf("ip route get %s from 10.40.1.9 iif is-g1", b.own[0])); err == nil {
		t.Errorf("what is forwarded takes it, too: %s", out)
	}
	apply(t, a.k, stateOf())
	if after := a.sh("ip rule; ip -6 rule; ip route show table 26995 2>/dev/null || true"); after != before {
		t.Errorf("was\n%s\nis\n%s", before, after)
	}
}

// HostOnly routes keep probing an unresponsive next hop. With per-interface IPv6 forwarding (force_forwarding), the
// kernel skips a route whose next hop does not respond. It would use the less specific tunnel route instead, and never
// notice that the next hop is back.
func TestLinuxHostRuleWithUnresponsiveHop(t *testing.T) {
	t.Parallel()
	a, b := newPeers(t, [2]string{"192.0.2.1", "192.0.2.2"})
	a.sh("echo 0 >/proc/sys/net/ipv6/conf/all/forwarding; ip address add fe80::1/64 dev u0 nodad")
	a.want.Put(
		kernel.Route{Dst: b.block(false), Dev: "is-g1"}, // represents a tunnel
		kernel.Route{Dst: netip.PrefixFrom(b.own[1], 128), Via: addr("fe80::9"), Dev: "u0", Src: a.own[1]},
	)
	apply(t, a.k, a.want)
	const asked = "ip -6 route get fd40:2::1 from fd40:1::1"
	await(t, "the next hop to be given up", func() error {
		echoes(t, a, b, 100*time.Millisecond)
		if neighbors := a.sh("ip -6 neigh show dev u0"); !strings.Contains(neighbors, "fe80::9 FAILED") {
			return fmt.Errorf("neighbors %s", neighbors)
		}
		return nil
	})
	contains(t, a.sh(asked), "dev is-g1") // this is the fallback that HostOnly routes prevent
	a.want.Put(kernel.Route{Dst: netip.PrefixFrom(b.own[1], 128), Via: addr("fe80::9"), Dev: "u0", Src: a.own[1], HostOnly: true}, kernel.HostRule{})
	delete(a.want, kernel.Route{Dst: netip.PrefixFrom(b.own[1], 128)}.Key())
	apply(t, a.k, a.want)
	contains(t, a.sh(asked), "via fe80::9 dev u0 table 26995")
	b.routeTo(a, kernel.Route{Via: addr("fe80::1"), Dev: "u0"}, false)
	apply(t, b.k, b.want)
	b.sh("ip address add fe80::9/64 dev u0 nodad")
	mustEcho(t, a, b, false, true)
}

// Routes can be switched between the underlay and a tunnel by replacing them. The test covers VXLAN, and IPIP and GRE
// if the kernel supports them. Packets up to the route's MTU pass, and larger ones are rejected.
func TestLinuxTunnels(t *testing.T) {
	t.Parallel()
	for _, vteps := range [][2]string{{"192.0.2.1", "192.0.2.2"}, {"2001:db8::1", "2001:db8::2"}} {
		for kind, overhead := range map[kernel.Kind][2]int{kernel.VXLAN: {50, 70}, kernel.IPIP: {20, 40}, kernel.GRE: {24, 52}} {
			t.Run(fmt.Sprintf("%s over %s", kind, vteps[0]), func(t *testing.T) {
				a, b := newPeers(t, vteps)
				v6, families := a.vtep.Is6(), []bool{true, false}
				mtu := 1500 - overhead[0]
				if v6 {
					mtu = 1500 - overhead[1]
				} else if kind == kernel.IPIP {
					families = []bool{true} // IPIP over IPv4 does not carry IPv6
				}
				if supported, err := a.k.Supports(context.Background(), kind.Over(a.vtep)); err != nil {
					t.Fatal(err)
				} else if !supported {
					err := a.k.Do(context.Background(), []kernel.Op{{Action: kernel.Add, Object: kernel.Link{Name: "is-t1", Kind: kind, MTU: mtu, Local: a.vtep, Remote: b.vtep}}})
					if err == nil || !strings.Contains(err.Error(), "kernel does not support "+string(kind.Over(a.vtep))) {
						t.Errorf("made one on a kernel that lacks it, or said %v", err)
					}
					return
				}
				a.sh("nft 'add table inet theirs; add chain inet theirs in { type filter hook input priority 0; }; add rule inet theirs in ct state new'")
				untracked := kernel.Guard{Rule: kernel.NoTrack, Kind: kind, Tunnel: netip.AddrPortFrom(a.vtep, 0)}
				if kind == kernel.VXLAN {
					untracked = kernel.Guard{Rule: kernel.NoTrack, Tunnel: netip.AddrPortFrom(a.vtep, 8475)}
				}
				a.want.Put(untracked, kernel.Guard{Rule: kernel.AllowVTEP, Peer: b.vtep})
				for n, p := range []struct{ from, to *peer }{{a, b}, {b, a}} {
					way := kernel.Route{Dev: "is-t1", MTU: mtu}
					if kind == kernel.VXLAN {
						p.from.want.Put(
							kernel.Link{Name: "is-t1", Kind: kind, VNI: 9, Port: 8475, MTU: mtu, Local: p.from.vtep, MAC: mac(byte(n))},
							kernel.FDB{Dev: "is-t1", MAC: mac(byte(1 - n)), Dst: p.to.vtep},
						)
						for i, via := range []netip.Addr{p.to.own[0], addr("fe80::9")} {
							p.from.want.Put(kernel.Neighbor{Dev: "is-t1", IP: via, MAC: mac(byte(1 - n))})
							way.Via, way.Onlink = via, i == 0
							p.from.routeTo(p.to, way, i == 0)
						}
					} else {
						p.from.want.Put(kernel.Link{Name: "is-t1", Kind: kind, MTU: mtu, Local: p.from.vtep, Remote: p.to.vtep})
						p.from.routeTo(p.to, way, families...)
					}
					apply(t, p.from.k, p.from.want)
				}
				mustEcho(t, a, b, true, len(families) == 2)
				ping := func(size int, more string) error {
					_, err := a.try(fmt.Sprintf("ping -c 1 -W 2 -M do -s %d %s -I %s %s", size-28, more, a.own[0], b.own[0]))
					return err
				}
				if err := ping(mtu, ""); err != nil {
					t.Errorf("a packet of %d bytes does not pass: %v", mtu, err)
				}
				if ping(mtu+1, "") == nil {
					t.Errorf("a packet of %d bytes passes", mtu+1)
				}
				tracked := func() bool { // looks for the addresses of the tunnel endpoints
					for line := range strings.Lines(a.sh("cat /proc/net/nf_conntrack")) {
						if strings.Contains(line, " src="+a.vtep.StringExpanded()+" dst="+b.vtep.StringExpanded()+" ") && !strings.Contains(line, "icmp") {
							return true
						}
					}
					return false
				}
				if tracked() {
					t.Errorf("tracked:\n%s", a.sh("cat /proc/net/nf_conntrack"))
				}
				delete(a.want, untracked.Key())
				apply(t, a.k, a.want)
				if err := ping(mtu, ""); err != nil {
					t.Error(err)
				}
				if !tracked() {
					t.Error("not tracked without the guard: the test proves nothing")
				}
				a.sh("ip link del is-t1")
				apply(t, a.k, a.want)
				mustEcho(t, a, b, true, len(families) == 2)
				// Switching back to the underlay never leaves a gap without a route, and cleanup leaves nothing behind.
				a.routeTo(b, kernel.Route{Via: b.vtep, Dev: "u0"}, true, !v6)
				lost := a.watchRemovedRoutes()
				apply(t, a.k, a.want)
				if gone := lost(); len(gone) > 0 {
					t.Errorf("for a moment there were no routes to %v", gone)
				}
				mustEcho(t, a, b, true, len(families) == 2)
				apply(t, a.k, stateOf())
				if left := a.sh("ip -o link show group 26995; ip route show proto 105; ip -6 route show proto 105"); left != "" {
					t.Errorf("left: %s", left)
				}
			})
		}
	}
}

// LinkState reports why an interface cannot carry packets.
func TestLinkState(t *testing.T) {
	s := newSpace(t)
	k := s.open()
	for _, step := range []struct {
		commands string
		want     kernel.LinkState
	}{
		{"ip link add near type veth peer name far", kernel.SetDown},
		{"ip link set near up", kernel.NoCarrier},
		{"ip link set far up", kernel.Running},
		{"ip link delete near", kernel.Gone},
	} {
		s.sh("%s", step.commands)
		await(t, step.commands, func() error {
			got, err := k.LinkState("near")
			if err == nil && got != step.want {
				err = fmt.Errorf("state %d, want %d", got, step.want)
			}
			return err
		})
	}
}

// Solicit immediately reports a neighbor that has disappeared, although the kernel's entry is still fresh.
func TestSolicit(t *testing.T) {
	for _, family := range []struct{ net, bits string }{{"192.0.2.", "/24"}, {"fd00::", "/64"}} {
		a, b := newSpace(t), newSpace(t)
		join(a, b, family.net+"1"+family.bits, family.net+"2"+family.bits)
		k := a.open()
		nearby := func(last string) kernel.NeighborAddr {
			return kernel.NeighborAddr{Dev: "u0", IP: addr(family.net + last)}
		}
		present, nobody, fixed := nearby("2"), nearby("3"), nearby("4")
		a.sh("ip neigh add %s dev u0 lladdr 02:00:00:00:00:04", fixed.IP)
		solicit := func(want map[kernel.NeighborAddr]bool) error {
			ctx, cancel := context.WithTimeout(t.Context(), 700*time.Millisecond)
			defer cancel()
			got, err := k.Solicit(ctx, []kernel.NeighborAddr{present, nobody, fixed})
			if err == nil && !maps.Equal(got, want) {
				err = fmt.Errorf("answers %v, want %v", got, want)
			}
			return err
		}
		for _, entry := range []string{"new", "known"} {
			await(t, "the neighbor answers, "+entry, func() error { return solicit(map[kernel.NeighborAddr]bool{present: true, nobody: false}) })
		}
		b.sh("ip address flush dev u0")
		if err := solicit(map[kernel.NeighborAddr]bool{present: false, nobody: false}); err != nil {
			t.Error(err)
		}
		contains(t, a.sh("ip neigh show %s", fixed.IP), "PERMANENT")

		if router, err := k.DefaultRouter(t.Context(), "u0", present.IP); err != nil || router.IsValid() {
			t.Errorf("without a default route: %v, %v", router, err)
		}
		a.sh("ip route add default via %s", present.IP)
		if router, err := k.DefaultRouter(t.Context(), "u0", present.IP); err != nil || router != present.IP {
			t.Errorf("the router is %v, %v", router, err)
		}
	}
}
