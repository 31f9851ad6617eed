package rules_test

import (
	"net/netip"
	"strings"

	"github.com/isthmus-net/isthmus/internal/cluster"
	"github.com/isthmus-net/isthmus/internal/ledger/rules"
)

// fixedLogs contain every command and every stored refusal. Each log starts with the hosts a, b and c. Never edit a log
// that was released, because its checksums come from that release. Add another log instead.
var fixedLogs = map[string]func(*log){
	"0.6.0/pools":     poolLog,
	"0.6.0/leases":    leaseLog,
	"0.6.0/networks":  networkLog,
	"0.6.0/shares":    shareLog,
	"0.6.0/hosts":     hostLog,
	"0.6.0/rebuild":   rebuildLog,
	"0.7.0/unreserve": unreserveLog,
	"0.7.0/update":    updateLog,
}

const (
	subnet1    = "10.1.0.0/24"
	subnet2    = "10.2.0.0/24"
	subnet6    = "fd00::/64"
	tinySubnet = "10.3.0.0/30"
)

func poolLog(l *log) {
	prefix := netip.MustParsePrefix

	l.must("a", cluster.Command{AttachPool: &cluster.AttachPool{Prefix: prefix(subnet1), Name: "web"}})
	l.refused("b", cluster.Command{AttachPool: &cluster.AttachPool{Prefix: prefix(subnet2), Name: "web"}}, cluster.Contradiction)
	l.refused("b", attach("10.1.0.0/16"), cluster.Overlap)
	l.must("b", attach(subnet1))
	l.refused("c", attach("10.1.0.0/16"), cluster.Overlap)

	automatic := cluster.Command{AttachPool: &cluster.AttachPool{Space: "x", From: []netip.Prefix{prefix(subnet2)}, Bits: 25, Avoid: []netip.Prefix{prefix("10.2.0.1/32")}}}
	l.must("a", automatic)
	l.refused("a", automatic, cluster.Full)

	l.must("a", gateway(subnet1, ""))
	l.refused("b", gateway(subnet1, "10.1.0.9"), cluster.Contradiction)
	l.refused("b", gateway(subnet2, ""), cluster.UnknownPool)

	l.must("a", reserve(subnet1, "10.1.0.2"))
	l.must("b", reserve(subnet1, "10.1.0.2"))
	l.refused("a", exact(subnet1, "10.1.0.1"), cluster.Held)
	l.refused("a", exact(subnet1, "10.1.0.2"), cluster.Held)
	l.refused("a", exact(subnet1, "10.1.0.255"), cluster.OutOfRange)
	l.refused("a", exact(subnet1, "10.9.0.1"), cluster.OutOfRange)

	l.must("a", attach(subnet6))
	l.refused("a", exact(subnet6, "fd00::"), cluster.OutOfRange)
	l.must("a", detach(subnet6))
}

func leaseLog(l *log) {
	for _, subnet := range []string{subnet1, subnet6} {
		l.must("a", attach(subnet))
		l.must("b", attach(subnet))
		l.must("b", grant(subnet, 64))

		lease := l.must("a", grant(subnet, 8)).Lease
		addr := lease.Block.Addr().Next().String()
		l.refused("b", exact(subnet, addr), cluster.Held)
		l.refused("b", release(lease.ID), cluster.NotHeld)
		l.refused("a", releaseAddr(lease.ID, "10.9.0.1"), cluster.OutOfRange)

		l.must("a", releaseAddr(lease.ID, addr))
		l.must("b", exact(subnet, addr))
		l.must("a", release(lease.ID))
	}

	inRange := func(prefix string) cluster.Command {
		return cluster.Command{Grant: &cluster.Grant{Pool: pool(tinySubnet), Range: netip.MustParsePrefix(prefix), Want: 1}}
	}
	l.must("a", attach(tinySubnet))
	l.refused("a", inRange(subnet2), cluster.OutOfRange)
	l.refused("a", inRange("10.3.0.0/32"), cluster.Full)
	l.must("a", inRange("10.3.0.2/31"))
	l.must("b", grant(tinySubnet, 1))
	l.refused("c", grant(tinySubnet, 1), cluster.Full)
}

func networkLog(l *log) {
	for _, subnet := range []string{subnet1, subnet2, subnet6} {
		l.must("a", attach(subnet))
	}

	l.must("a", network(cluster.Definition{}, subnet1, subnet6))
	l.must("b", network(cluster.Definition{}, subnet1, subnet6))
	l.refused("c", network(cluster.Definition{}, subnet1), cluster.Overlap)
	l.refused("c", network(cluster.Definition{Underlay: "ipv6"}, subnet1, subnet6), cluster.Contradiction)
	l.refused("c", network(cluster.Definition{VNI: rules.FirstVNI}, subnet2), cluster.Contradiction)

	// Each definition is compared with each other definition.
	definitions := []cluster.Definition{
		{Mode: "vxlan"},
		{Mode: "vxlan", VNI: 7, MTU: 1400, ARP: "flood", BUM: "none", Encrypt: "on", Gateway: "distributed"},
		{Mode: "macvlan", VLAN: "50"},
		{Mode: "macvlan", VLAN: "60"},
		{Mode: "ipvlan", Submode: "l2"},
		{Mode: "ipvlan", Submode: "l3", Flag: "vepa"},
		{Mode: "host-gw"},
		{Mode: "host-gw", Fallback: "gre", RouteTo: subnet1},
		{Mode: "routed"},
	}
	for _, first := range definitions {
		created := l.must("a", network(first, subnet2)).Network
		for _, second := range definitions {
			l.do("b", network(second, subnet2))
		}

		l.must("b", leaveNet(created.ID))
		l.must("a", leaveNet(created.ID))
	}
}

// createNetwork attaches host a to a new network, and returns the ID of the network.
func (l *log) createNetwork(subnet string, def cluster.Definition) uint32 {
	l.must("a", attach(subnet))
	return l.must("a", network(def, subnet)).Network.ID
}

func shareLog(l *log) {
	first := l.createNetwork(subnet1, cluster.Definition{})
	second := l.createNetwork(subnet2, cluster.Definition{})

	l.refused("b", share(first, "x1", "app", subnet1), cluster.UnknownNet)
	l.refused("a", share(first, "x1", "app", subnet2), cluster.Invalid)
	l.must("a", share(first, "x1", "app", subnet1))
	l.refused("a", share(second, "x2", "app", subnet2), cluster.NameTaken)
	l.must("b", unshare("x1"))

	l.refused("a", cluster.Command{Leave: &cluster.Leave{}}, cluster.InUse)
}

func hostLog(l *log) {
	dissolve := func(into cluster.ID) cluster.Command { return cluster.Command{Dissolve: &cluster.Dissolve{Into: into}} }

	lan := l.createNetwork(tinySubnet, cluster.Definition{Mode: "macvlan"})
	l.refused("a", dissolve("c1"), cluster.Invalid)
	l.refused("a", dissolve("c2"), cluster.InUse)

	l.must("b", grant(tinySubnet, 1))
	l.must("c", grant(tinySubnet, 1))
	l.refused("a", dissolve("c2"), cluster.InUse)

	l.refused("a", forget("a", false), cluster.Invalid)
	l.refused("a", forget("unknown", false), cluster.Invalid)
	l.must("a", forget("b", false))

	reinstalled := hello("c", 1)
	reinstalled.Host = id("new c")
	reinstalled.Hello.PublicKey = key("new c")
	l.apply(reinstalled)
	l.refused("a", grant(tinySubnet, 1), cluster.Full, "was removed", "former installation")

	l.apply(confirm("b"))
	l.must("a", forget("c", true))

	l.hello("d")
	l.must("a", leaveNet(lan))
	l.must("a", cluster.Command{Leave: &cluster.Leave{}})
	l.must("d", dissolve("c2"))
}

func rebuildLog(l *log) {
	l.createNetwork(subnet1, cluster.Definition{Mode: "macvlan"})
	l.must("c", exact(subnet1, "10.1.0.9"))

	backup := l.r
	lost := l.must("b", grant(subnet1, 8)).Lease
	l.lose(backup)

	l.hello("a")
	l.refused("a", exact(subnet1, "10.1.0.9"), cluster.Held, "not heard")
	l.refused("a", grant(subnet1, 8), cluster.AwaitingHello)

	l.claims("b", lost.Claim())
	l.refused("a", grant(subnet1, 8), cluster.AwaitingHello)

	l.must("a", forget("c", true))
	l.must("a", grant(subnet1, 8))
}

func unreserveLog(l *log) {
	const addr = "10.1.0.2"

	unreserve := func(mark uint64, cancel bool) cluster.Command {
		op := cluster.Unreserve{Pool: pool(subnet1), Addr: netip.MustParseAddr(addr), Mark: mark, Cancel: cancel}
		return cluster.Command{Version: cluster.UnreserveVersion, Unreserve: &op}
	}
	mark := func() uint64 { return l.must("a", unreserve(0, false)).Index }

	l.must("a", attach(subnet1))
	l.refused("a", unreserve(0, false), cluster.NotHeld)
	l.must("a", reserve(subnet1, addr))

	outdated := mark()
	l.must("b", reserve(subnet1, addr))
	l.refused("a", unreserve(outdated, false), cluster.Contradiction)

	l.must("a", unreserve(mark(), true))
	l.must("a", unreserve(mark(), false))
}

func updateLog(l *log) {
	shared := l.createNetwork(subnet1, cluster.Definition{Mode: "host-gw", Fallback: "none"})
	l.must("a", share(shared, "x1", "app", subnet1))

	service := reserve(subnet1, "10.1.0.2")
	set := func(option, value string) cluster.Command {
		return cluster.Command{Version: cluster.UpdateVersion, UpdateShared: &cluster.UpdateShared{
			Network:  shared,
			ID:       "x1",
			Options:  map[string]string{option: value},
			Def:      cluster.Definition{MTU: 1400, Encrypt: "on", Fallback: "vxlan", RouteTo: subnet2},
			Named:    []string{option},
			Services: []cluster.Reserve{*service.Reserve},
		}}
	}

	l.refused("b", set("mtu", "1400"), cluster.Contradiction)
	l.must("b", service)
	l.refused("b", set("space", "x"), cluster.Invalid)
	l.refused("b", set("allow_from", strings.Repeat("x", 64<<10)), cluster.Invalid)
	l.must("b", set("mtu", "1400"))
	l.refused("c", set("mtu", "1400"), cluster.Contradiction)
}
