package driver

import (
	"maps"
	"net/netip"
	"slices"
	"strings"
	"testing"

	"github.com/isthmus-net/isthmus/driver/kernel"
	"github.com/isthmus-net/isthmus/internal/cluster"
	"github.com/isthmus-net/isthmus/internal/problem"
)

// TestBlocksAreAnnounced checks that this host's blocks in a network with bgp=on are announced with an unspecified next
// hop, and withdrawn when the network is removed.
func TestBlocksAreAnnounced(t *testing.T) {
	h := newHost(t, t.TempDir())
	h.start(fastIntervals)
	h.refused(h.create("gw", []string{"10.1.0.0/16"}, "mode=routed", "bgp=on"), "create network: option bgp=on requires a BGP peer, but none is configured; set the plugin's BGP_PEERS and BGP_AS on this host")
	h.routers = true
	h.restart(fastIntervals)
	defer func() { h.stop() }()
	h.ok(h.create("gw", []string{"10.1.0.0/16"}, "mode=routed", "bgp=on"))
	h.addresses.claim(cluster.Claim{Pool: pools("10.1.0.0/16")[0], Block: netip.MustParsePrefix("10.1.0.0/29"), Lease: 5})
	announced := func(want ...string) func() bool {
		return func() bool {
			nextHops := map[netip.Prefix]netip.Addr{}
			for _, p := range prefixes(want...) {
				nextHops[p] = netip.IPv4Unspecified()
			}
			got, known := h.Announced()
			return known && maps.Equal(got, nextHops)
		}
	}
	h.await("the block is announced", announced("10.1.0.0/29"))
	<-h.AnnouncedChanged()
	h.ok(h.delete("gw"))
	h.await("nothing is announced", announced())
	<-h.AnnouncedChanged()
}

// TestImportedRoutes checks that routes received via BGP are installed as long as their next hops are reachable.
func TestImportedRoutes(t *testing.T) {
	h := newHost(t, t.TempDir())
	h.routers = true
	h.start(fastIntervals)
	defer func() { h.stop() }()
	up := nic("eth0", func(d *kernel.Device) { d.Addrs = prefixes("192.168.202.1/24") })
	h.kernel.SetDevice(up)
	h.ok(h.create("gw", []string{"10.1.0.0/16", "fd01::/64"}, "mode=routed", "bgp=on"))
	h.Import(map[netip.Prefix][][]netip.Addr{
		netip.MustParsePrefix("203.0.113.0/24"):  {nextHops("192.168.202.254")},
		netip.MustParsePrefix("2001:db8:5::/48"): {nextHops("fe80::1%eth0")},
		netip.MustParsePrefix("2001:db8:6::/48"): {nextHops("fe80::1")},
		netip.MustParsePrefix("198.51.100.0/24"): {nextHops("10.9.9.9")},
		netip.MustParsePrefix("10.1.5.0/24"):     {nextHops("192.168.202.254")}, // inside a cluster subnet
	})
	const four, six = "fib 203.0.113.0/24 via 192.168.202.254 dev eth0", "fib 2001:db8:5::/48 via fe80::1 dev eth0"
	h.awaitHas(four)
	h.awaitHas(six)
	h.lacks("fib 2001:db8:6::/48")
	h.lacks("fib 198.51.100.0/24")
	h.lacks("fib 10.1.5.0/24")
	h.await("the one that is left out is said", func() bool {
		return slices.ContainsFunc(h.Status().Problems, func(p problem.Problem) bool {
			return p.Code == problem.NextHopUnfit && p.Address == "10.9.9.9" && strings.Contains(p.Seen, "find route to 10.9.9.9")
		})
	})

	// The interface disappears and returns without any BGP update.
	h.kernel.RemoveDevice("eth0")
	h.awaitNot(four)
	h.awaitNot(six)
	h.kernel.SetDevice(up)
	h.awaitHas(four)
	h.awaitHas(six)

	// After a restart, the routes stay until the routers have sent theirs.
	h.restart(fastIntervals)
	h.ok(h.create("other", []string{"10.2.0.0/16"}))
	if !h.has(four) || !h.has(six) {
		t.Errorf("routes are gone before any router was heard:\n%s", h.kernel)
	}
	h.Import(nil)
	h.awaitNot(four)
	h.awaitNot(six)
}

func nextHops(addrs ...string) (out []netip.Addr) {
	for _, a := range addrs {
		out = append(out, netip.MustParseAddr(a))
	}
	return out
}

// TestImportedRoutesFollowCarrier checks that routes switch to the best next hops whose interfaces have carrier,
// without any BGP update.
func TestImportedRoutesFollowCarrier(t *testing.T) {
	h := newHost(t, t.TempDir())
	h.routers = true
	h.start(fastIntervals)
	defer func() { h.stop() }()
	plug := func(name, addr string, carrier bool) {
		h.kernel.SetDevice(nic(name, func(d *kernel.Device) { d.Addrs, d.Carrier = prefixes(addr), carrier }))
	}
	plug("eth1", "198.51.100.1/31", true)
	plug("eth2", "fe80::2/64", true)
	h.ok(h.create("gw", []string{"10.1.0.0/16"}, "mode=routed", "bgp=on"))
	h.Import(map[netip.Prefix][][]netip.Addr{
		netip.MustParsePrefix("203.0.113.0/25"):   {nextHops("fe80::1%eth2", "198.51.100.0")},
		netip.MustParsePrefix("203.0.113.128/25"): {nextHops("10.9.9.9"), nextHops("198.51.100.0"), nextHops("fe80::1%eth2")},
	})
	const both = "fib 203.0.113.0/25 via 198.51.100.0 dev eth1 via fe80::1 dev eth2"
	h.awaitHas(both)
	h.awaitHas("fib 203.0.113.128/25 via 198.51.100.0 dev eth1")
	h.awaitHas("uplink dev eth2") // an interface without a global address is also an uplink
	if got := h.kernel.WatchedLinks(); !slices.Equal(got, []string{"eth1", "eth2"}) {
		t.Errorf("watched interfaces: %v", got)
	}
	if _, found := problem.Find(h.Status().Problems, problem.NextHopUnfit); found {
		t.Error("an unreachable next hop is reported although the prefix has a route")
	}

	plug("eth1", "198.51.100.1/31", false)
	h.awaitHas("fib 203.0.113.0/25 via fe80::1 dev eth2")
	h.awaitHas("fib 203.0.113.128/25 via fe80::1 dev eth2")
	plug("eth2", "fe80::2/64", false)
	h.awaitNot("fib 203.0.113.")
	plug("eth1", "198.51.100.1/31", true)
	plug("eth2", "fe80::2/64", true)
	h.awaitHas(both)
}

// TestBlocksBehindARouter checks that with bgp=on, the blocks of an ipvlan network are routed via a router when their
// host moves from the parent's subnet to behind that router.
func TestBlocksBehindARouter(t *testing.T) {
	h := newHost(t, t.TempDir())
	h.routers = true
	h.start(fastIntervals)
	defer func() { h.stop() }()
	h.gossip.announce("host2", cluster.Record{Network: 1})
	h.ok(h.create("n", []string{"10.9.0.0/16"}, "mode=ipvlan", "ipvlan_mode=l3", "parent=eth0", "bgp=on"))
	h.ledger.lease(50, cluster.Lease{ID: 9, Pool: pools("10.9.0.0/16")[0], Block: netip.MustParsePrefix("10.9.0.64/26"), Holder: "host2"})
	h.awaitHas("fib 10.9.0.64/26 via 192.168.202.2 dev eth0")
	h.kernel.SetNextHop(netip.MustParseAddr("192.168.202.2"), kernel.NextHop{Via: netip.MustParseAddr("192.168.202.254"), Dev: "eth0"})
	h.awaitHas("fib 10.9.0.64/26 via 192.168.202.254 dev eth0")
}
