//go:build kernel

package bgp

import (
	"context"
	"fmt"
	"maps"
	"net"
	"net/netip"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"sync/atomic"
	"testing"
	"time"

	"github.com/vishvananda/netlink"
	"golang.org/x/sys/unix"
)

// hostLinks implements Links for the namespace of the test.
type hostLinks struct{}

func (hostLinks) HasCarrier(name string) bool {
	l, err := net.InterfaceByName(name)
	return err == nil && l.Flags&net.FlagRunning != 0
}

func (hostLinks) LinkTo(_ context.Context, router netip.Addr) (Link, error) {
	all, err := net.Interfaces()
	if err != nil {
		return Link{}, err
	}
	for _, l := range all {
		addrs, err := l.Addrs()
		if err != nil {
			return Link{}, err
		}
		link := Link{Name: l.Name}
		for _, a := range addrs {
			p := prefix(a.String())
			link.Addrs = append(link.Addrs, p)
			if p.Addr().Is6() && (!link.IPv6.IsValid() || link.IPv6.IsLinkLocalUnicast()) {
				link.IPv6 = p.Addr()
			}
		}
		if l.Name == router.Zone() || slices.ContainsFunc(link.Addrs, func(p netip.Prefix) bool { return p.Contains(router) }) {
			return link, nil
		}
	}
	return Link{}, nil
}

// many is the number of prefixes per family and direction. They do not fit into one UPDATE of 4096 bytes.
const many = 1200

// manyPrefixes returns IPv4 prefixes in FIRST.0.0.0/8, and IPv6 prefixes in fd00:FIRST::/32.
func manyPrefixes(first byte) (out []netip.Prefix) {
	for i := range many {
		out = append(out, prefix(fmt.Sprintf("%d.%d.%d.0/24", first, i>>8, i&255)), prefix(fmt.Sprintf("fd00:%d:%x::/48", first, i)))
	}
	return out
}

func manyBlocks() (out []Route) {
	for _, p := range manyPrefixes(10) {
		hop := netip.IPv6Unspecified()
		if p.Addr().Is4() {
			hop = netip.IPv4Unspecified()
		}
		out = append(out, Route{p, hop})
	}
	return out
}

// uplink is a router on its own link. It offers manyPrefixes(20) and one prefix that no other router has.
type uplink struct {
	*router
	link         string
	peer         string       // in BGP_PEERS
	only         netip.Prefix // offered by this router alone
	host4, host6 netip.Addr   // the next hops that the router should use
}

// The kinds of sessions.
const (
	byIPv4     = "IPv4"       // the link has a /31 and a /64
	unnumbered = "unnumbered" // the link has link-local addresses only, and the router is fe80::1 on every such link
	byIPv6     = "IPv6"       // the host has no IPv4 address on the link, and the router does not accept IPv6 next hops for IPv4
)

// uplinkCount keeps interface names unique when tests are repeated: package net caches the index of a zone for a minute.
var uplinkCount atomic.Int32

// newUplink starts a router with graceful restart. n makes its addresses unique among all tests.
func newUplink(t *testing.T, daemon, kind string, n int) *uplink {
	t.Helper()
	u := &uplink{router: newRouter(t, daemon), link: fmt.Sprint("up", uplinkCount.Add(1)), only: prefix(fmt.Sprintf("20.200.%d.0/24", n))}
	f := func(format string) string { return fmt.Sprintf(format, n) }
	var at, host string
	switch kind {
	case byIPv4:
		join(t, u.link, u.namespace, []string{f("10.82.%d.1/31"), f("fd82:%d::2/64")}, []string{f("10.82.%d.0/31"), f("fd82:%d::1/64")})
		at, host, u.host4, u.host6 = f("10.82.%d.0"), f("10.82.%d.1"), addr(f("10.82.%d.1")), addr(f("fd82:%d::2"))
		u.peer = at
	case byIPv6:
		// The router has its IPv4 address from the start. While BIRD installs many routes, its netlink socket overflows,
		// and BIRD then misses a new address for a minute.
		join(t, u.link, u.namespace, []string{f("fd82:%d::2/64")}, []string{f("10.82.%d.0/31"), f("fd82:%d::1/64")})
		at, host, u.host6 = f("fd82:%d::1"), f("fd82:%d::2"), addr(f("fd82:%d::2"))
		u.peer = at
	case unnumbered:
		join(t, u.link, u.namespace, nil, []string{"fe80::1/64"})
		own := linkLocal(t, u.link)
		at, host, u.host4, u.host6, u.peer = "fe80::1", own.String(), own, own, "fe80::1%"+u.link
	}
	u.peer += f(" as=650%02d")
	var four, six strings.Builder
	line := map[string]string{"FRR": "  network %s\n", "BIRD": "route %s blackhole;\n"}[daemon]
	for _, p := range append(manyPrefixes(20), u.only) {
		fmt.Fprintf(map[bool]*strings.Builder{true: &four, false: &six}[p.Addr().Is4()], line, p)
	}
	ifUnnumbered := func(text string) string { return map[bool]string{true: text}[kind == unnumbered] }
	if daemon == "FRR" {
		if kind == unnumbered {
			host = "host" // FRR 10.3 installs no routes from a neighbor that is configured by its link-local address
		}

		u.frrWith(t, f("router bgp 650%02[1]d\n bgp router-id 10.82.%[1]d.0\n")+fmt.Sprintf(` no bgp ebgp-requires-policy
 no bgp network import-check
 bgp graceful-restart
 neighbor %[1]s %[2]s remote-as 65100
 address-family ipv4 unicast
  neighbor %[1]s activate
%[3]s exit-address-family
 address-family ipv6 unicast
  neighbor %[1]s activate
%[4]s exit-address-family
`, host, ifUnnumbered("interface"), &four, &six))
	} else {
		conf := u.write(t, "bird.conf", f("router id 10.82.%[1]d.0;\ndefine own = 650%02[1]d;\n")+fmt.Sprintf(`log stderr all;
protocol device { }
protocol kernel { ipv4 { import none; export where source = RTS_BGP; }; }
protocol kernel { ipv6 { import none; export where source = RTS_BGP; }; }
protocol static { ipv4; %s }
protocol static { ipv6; %s }
protocol bgp host {
	local %s as own;
	neighbor %s as 65100;
	%s
	graceful restart on;
	error wait time 1, 3;
	ipv4 { import all; export where source = RTS_STATIC %s; %s };
	ipv6 { import all; export where source = RTS_STATIC; };
}
`, &four, &six, at, host, ifUnnumbered(`interface "host";`), map[bool]string{true: "&& false"}[kind == byIPv6], ifUnnumbered("extended next hop on;")))
		u.daemons = [][]string{{"/usr/sbin/bird", "-f", "-c", conf, "-s", filepath.Join(u.dir, "bird.ctl")}}
	}
	u.start(t)
	return u
}

// uplinksConfig returns the configuration of a host whose underlay address is on none of the uplinks.
func uplinksConfig(t *testing.T, hold string, uplinks ...*uplink) Config {
	t.Helper()
	var peers []string
	for _, u := range uplinks {
		peers = append(peers, u.peer)
	}
	return hostConfig(t, "192.0.2.1", "", func(s *Settings) {
		*s = Settings{AS: "65100", RouterID: s.RouterID, Peers: strings.Join(peers, ","), Hold: hold, Import: "20.0.0.0/8+,fd00:20::/32+", ImportMax: "5000"}
	})
}

// wantBlocks waits until the router's kernel has the given numbers of IPv4 and IPv6 routes to the host.
func (u *uplink) wantBlocks(t *testing.T, four, six int) {
	t.Helper()
	h, err := netlink.NewHandleAt(u.ns)
	if err != nil {
		t.Fatal(err)
	}
	defer h.Close()
	count := func(family int, via netip.Addr) (n int) {
		routes, _ := h.RouteList(nil, family) // an interrupted dump is repeated by the caller
		for _, r := range routes {
			if other, ok := r.Via.(*netlink.Via); ok {
				r.Gw = other.Addr
			}
			if hop, ok := netip.AddrFromSlice(r.Gw); ok && (hop.Unmap() == via || !via.IsValid()) {
				n++
			}
		}
		return n
	}
	eventually(t, fmt.Sprintf("%s on %s has %d routes via %v and %d via %v", u.name, u.link, four, u.host4, six, u.host6), func() bool {
		time.Sleep(100 * time.Millisecond) // a dump of thousands of routes is expensive
		return count(netlink.FAMILY_V4, u.host4) == four && count(netlink.FAMILY_V6, u.host6) == six
	})
}

// wantPaths waits until the best paths of every shared prefix are those via the given uplinks.
func (n *node) wantPaths(t *testing.T, uplinks ...*uplink) {
	t.Helper()
	want := map[string]int{}
	for _, u := range uplinks {
		want[u.link] = 2 * many
	}
	got := map[string]int{}
	t.Cleanup(func() {
		if !maps.Equal(got, want) {
			t.Logf("the best paths by interface were %v", got)
		}
	})
	eventually(t, fmt.Sprintf("the best paths by interface are %v", want), func() bool {
		clear(got)
		sets := n.imports()
		if len(sets) == 0 {
			return false
		}
		links := map[netip.Addr]string{}
		for _, r := range sets[len(sets)-1] {
			if _, known := links[r.NextHop]; !known {
				link, _ := hostLinks{}.LinkTo(t.Context(), r.NextHop) // a failure shows as a wrong count
				links[r.NextHop] = link.Name
			}
			if !prefix("20.200.0.0/16").Overlaps(r.Prefix) {
				got[links[r.NextHop]]++
			}
		}
		return maps.Equal(got, want)
	})
}

func (n *node) hasImport(p netip.Prefix) bool {
	return slices.ContainsFunc(n.Status().Imported, func(r Route) bool { return r.Prefix == p })
}

// signal sends a signal to the BGP daemon.
func (u *uplink) signal(t *testing.T, s unix.Signal) {
	t.Helper()
	if err := u.running[len(u.running)-1].Process.Signal(s); err != nil {
		t.Fatal(err)
	}
}

// TestCarrierLoss uses numbered and unnumbered uplinks: all routers get both families, and the paths of an interface are
// dropped when it loses carrier.
func TestCarrierLoss(t *testing.T) {
	t.Parallel()
	uplinks := []*uplink{newUplink(t, "FRR", byIPv4, 1), newUplink(t, "BIRD", unnumbered, 2), newUplink(t, "FRR", unnumbered, 3), newUplink(t, "BIRD", byIPv4, 4)}
	n := start(t, uplinksConfig(t, "600", uplinks...))
	announce(t, n, manyBlocks()...)
	for _, u := range uplinks {
		u.wantBlocks(t, many, many)
	}
	n.wantPaths(t, uplinks...)

	setLinks := func(set func(netlink.Link) error) {
		for _, u := range uplinks[:2] {
			u.in(t, func() error {
				l, err := netlink.LinkByName("host")
				if err != nil {
					return err
				}
				return set(l)
			})
		}
	}
	setLinks(netlink.LinkSetDown)
	n.wantPaths(t, uplinks[2:]...)

	for i, u := range uplinks {
		n.wantStatus(t, "the status shows the carrier of "+u.link, func(status Status) bool {
			s := status.Sessions[i]
			isLost := i < 2

			return s.NoCarrier == isLost && (s.State == Established) != isLost && strings.Contains(s.Problem, u.link+" has no carrier") == isLost
		})
	}
}

// TestConsecutiveRestarts restarts the speaker as soon as the router has sent its routes. The router keeps the host's
// routes only if the speaker refreshes them at once, without waiting for another router that does not answer.
func TestConsecutiveRestarts(t *testing.T) {
	t.Parallel()
	for i, daemon := range []string{"BIRD", "FRR"} {
		t.Run(daemon, func(t *testing.T) {
			t.Parallel()
			u := newUplink(t, daemon, unnumbered, 9+i)
			c := uplinksConfig(t, "90", u)
			c.Peers = append(c.Peers, Peer{Addr: addr("127.0.82.1"), AS: 65000, Port: defaultPort}) // never answers
			n, blocks := start(t, c), manyBlocks()
			announce(t, n, blocks...)
			u.wantBlocks(t, many, many)
			lost := u.watch(t)
			c.Restarting = true
			for i := range 2 {
				n.stop()
				n = start(t, c)
				blocks = append(blocks, Route{prefix(fmt.Sprintf("10.200.%d.0/24", i)), netip.IPv4Unspecified()})
				announce(t, n, blocks...)
				eventually(t, "the router has sent its routes", func() bool {
					some, _ := n.sessions.synced()
					return some
				})
			}
			u.wantBlocks(t, many+2, many)
			if gone := lost(); len(gone) > 0 {
				t.Errorf("the router lost %d routes", len(gone))
			}
		})
	}
}

// TestLateSessionAfterRestart restarts the speaker while the router is unreachable for longer than stuckTimeout. Only the
// host has an IPv4 address on the link, so the router also loses the routes if any update has an IPv4 next hop.
func TestLateSessionAfterRestart(t *testing.T) {
	t.Parallel()
	u := newUplink(t, "BIRD", unnumbered, 11)
	if err := address(u.link, []string{"10.82.11.1/24"}); err != nil {
		t.Fatal(err)
	}

	var extended []string
	c := uplinksConfig(t, "90", u)
	c.OnExtended = func(names []string) { extended = names }

	n := start(t, c)
	announce(t, n, manyBlocks()...)
	u.wantBlocks(t, many, many)

	lost := u.watch(t)
	n.stop()

	block := netlink.NewRule()
	block.Family = netlink.FAMILY_V6
	block.OifName = u.link
	block.Type = unix.FR_ACT_PROHIBIT
	if err := netlink.RuleAdd(block); err != nil {
		t.Fatal(err)
	}

	const stuck = 3 * time.Second
	c.Restarting = true
	c.Extended = extended
	restarted := time.Now()
	n = start(t, c, func(s *Speaker) { s.stuckTimeout = stuck })
	announce(t, n, append(manyBlocks(), Route{prefix("10.200.0.0/24"), netip.IPv4Unspecified()})...)

	eventually(t, "the session counts as stuck", func() (is bool) {
		n.sessions.each(func(x *session) { is = x.addedAt.Sub(restarted) > stuck })
		return is
	})
	if err := netlink.RuleDel(block); err != nil {
		t.Fatal(err)
	}

	u.wantBlocks(t, many+1, many)
	if gone := lost(); len(gone) > 0 {
		t.Errorf("the router lost %d routes", len(gone))
	}
}

// TestDeadRouter checks that graceful restart retains routes only for a router that closed its connection, and only
// for prefixes without a live path.
func TestDeadRouter(t *testing.T) {
	t.Parallel()
	uplinks := []*uplink{newUplink(t, "BIRD", byIPv4, 5), newUplink(t, "BIRD", byIPv4, 6), newUplink(t, "BIRD", unnumbered, 7)}
	restarting, silent, live := uplinks[0], uplinks[1], uplinks[2]
	n := start(t, uplinksConfig(t, "9", uplinks...))
	announce(t, n)
	n.wantPaths(t, uplinks...)

	began := time.Now()
	restarting.signal(t, unix.SIGKILL)
	silent.signal(t, unix.SIGSTOP)
	n.wantPaths(t, live)
	eventually(t, "the prefix of the silent router is dropped", func() bool { return !n.hasImport(silent.only) })
	if took := time.Since(began); took > time.Minute || !n.hasImport(restarting.only) { // the restart time is two minutes
		t.Errorf("after %v, the prefix of the restarting router is imported: %v", took, n.hasImport(restarting.only))
	}
	n.wantLog(t, "the hold timer expired")
}

// TestNoExtendedNextHop checks that IPv4 routes are neither sent nor listed without a next hop that the router accepts.
func TestNoExtendedNextHop(t *testing.T) {
	t.Parallel()
	u := newUplink(t, "BIRD", byIPv6, 8)
	c := uplinksConfig(t, "90", u)
	c.Address = u.host6
	n := start(t, c)
	announce(t, n, append(manyBlocks(), Route{prefix("10.200.0.0/24"), u.host6})...)
	u.wantBlocks(t, 0, many)

	n.wantStatus(t, "the status lists the IPv6 routes as announced, and the IPv4 routes as withheld", func(s Status) bool {
		got := s.Sessions[0]

		return got.Announced == many && got.WithheldIPv4 == many+1 && len(s.Announced) == many && len(s.Unannounced) == many+1
	})

	// When the host has an IPv4 address on the link, the same session carries IPv4.
	u.host4 = addr("10.82.8.1")
	if err := address(u.link, []string{"10.82.8.1/31"}); err != nil {
		t.Fatal(err)
	}
	u.wantBlocks(t, many, many)
	if log, err := os.ReadFile(filepath.Join(u.dir, "bird.log")); err != nil || strings.Contains(string(log), "NEXT_HOP") {
		t.Errorf("BIRD rejected a next hop: %v", err)
	}
}
