// Package returnpath makes a container reply through its own host to the connections that this host has forwarded to it. In an
// overlay with gateway=host:NAME, the default route may lead to another host, which cannot reverse the translation of a
// published port.
//
// An nftables table marks the connections whose packets come from the MAC address of the local bridge. A routing rule
// sends their replies to the host's own address in the network. These objects are in the container's network namespace, so
// they work while the plugin is stopped.
//
// # Traps
//
//   - The gateway host needs the objects too, so that its connections continue after the gateway has moved.
//   - Every packet of a client marks the connection, because the first one may arrive before the table is up to date.
//   - The kernel deletes a route together with its interface, and when the interface goes down.
package returnpath

import (
	"errors"
	"fmt"
	"net/netip"
	"slices"

	"github.com/google/nftables"
	"github.com/google/nftables/expr"
	"github.com/vishvananda/netlink"
	"golang.org/x/sys/unix"

	"github.com/isthmus-net/isthmus/internal/cluster"
	"github.com/isthmus-net/isthmus/internal/nftconn/match"
	"github.com/isthmus-net/isthmus/internal/nftconn/ruleset"
	"github.com/isthmus-net/isthmus/internal/sandbox/routing"
)

// TableName is the name of the nftables table in a sandbox.
const TableName = "isthmus_return"

const (
	// The first byte of each mark is markPrefix, and the other bytes are the ID of the network.
	markPrefix, markPrefixMask = 0x69000000, 0xff000000

	protocol     = 0x6b // identifies the rules and routes
	rulePriority = 9    // before the rules of a VPN client
)

// Path leads from one address of a container to its host.
type Path struct {
	Network uint32      // cluster network ID
	Addr    netip.Addr  // of the container
	Via     netip.Addr  // the host's own address in the network
	MAC     cluster.MAC // of the host's bridge
}

// mark returns the mark of the connections, which is also the number of their routing table.
func (p Path) mark() uint32 { return markPrefix | p.Network }

// IsMarked matches the packets of the connections that this package has marked. Other tables must not replace that mark.
func IsMarked() match.Exprs {
	return match.Exprs{&expr.Ct{Key: expr.CtKeyMARK, Register: 1}, match.Mask(1, match.Native32(markPrefixMask)...), match.Equals(match.Native32(markPrefix)...)}
}

func render(paths []Path) ruleset.Ruleset {
	const priority = -151 // after connection tracking, and before the table of a VPN client

	arrivals := ruleset.BaseChain("arrivals", nftables.ChainTypeFilter, nftables.ChainHookPrerouting, priority)
	requests := ruleset.BaseChain("requests", nftables.ChainTypeFilter, nftables.ChainHookInput, priority)
	replies := ruleset.BaseChain("replies", nftables.ChainTypeRoute, nftables.ChainHookOutput, priority)

	for _, p := range slices.CompactFunc(slices.Clone(paths), func(a, b Path) bool { return a.Network == b.Network }) {
		markPacket := match.MarkPacket(p.mark())

		arrivals.Add(match.Reply(false), comesFrom(p.MAC), match.MarkConnection(p.mark()))
		arrivals.Add(match.Reply(true), markPacket)  // The container may forward the connection.
		requests.Add(match.Reply(false), markPacket) // A VPN client has no IPv6 route unless its socket inherits the mark.
		replies.Add(match.Reply(true), markPacket)
	}

	return ruleset.Ruleset{Chains: []ruleset.Chain{arrivals, requests, replies}}
}

func comesFrom(mac cluster.MAC) match.Exprs {
	const sourceOffset = 6

	return append(match.Meta(expr.MetaKeyIIFTYPE, match.Native16(unix.ARPHRD_ETHER)...), match.Bytes(expr.PayloadBaseLLHeader, sourceOffset, mac[:]...)...)
}

// setRouting writes the rules and routes of paths, and deletes all others. It reports whether all interfaces were ready.
func setRouting(h *netlink.Handle, paths []Path) (isComplete bool, err error) {
	isComplete = true
	rules := map[int][]netlink.Rule{}

	for _, p := range paths {
		isRouted, err := routing.SetGateway(h, p.Addr, netlink.Route{Gw: p.Via.AsSlice(), Table: int(p.mark()), Protocol: protocol})
		if err != nil {
			return false, err
		}

		isComplete = isComplete && isRouted

		r := *netlink.NewRule()
		r.Family, r.Protocol, r.Priority = routing.FamilyOf(p.Via), protocol, rulePriority
		r.Mark, r.Table = p.mark(), int(p.mark())

		if !usesTable(rules[r.Family], r.Table) { // Two Docker networks can be the same cluster network.
			rules[r.Family] = append(rules[r.Family], r)
		}
	}

	for _, family := range routing.Families() {
		if err := routing.SetRules(h, family, protocol, rules[family]); err != nil {
			return false, err
		}
		if err := deleteUnusedRoutes(h, family, rules[family]); err != nil {
			return false, err
		}
	}

	return isComplete, nil
}

func usesTable(rules []netlink.Rule, table int) bool {
	return slices.ContainsFunc(rules, func(r netlink.Rule) bool { return r.Table == table })
}

func deleteUnusedRoutes(h *netlink.Handle, family int, rules []netlink.Rule) error {
	routes, err := h.RouteListFiltered(family, &netlink.Route{Protocol: protocol}, netlink.RT_FILTER_TABLE|netlink.RT_FILTER_PROTOCOL)
	if err != nil && !errors.Is(err, netlink.ErrDumpInterrupted) {
		return fmt.Errorf("list routes: %w", err)
	}

	for _, r := range routes {
		if usesTable(rules, r.Table) {
			continue
		}

		if err := h.RouteDel(&netlink.Route{Gw: r.Gw, Table: r.Table, Protocol: protocol}); err != nil && !errors.Is(err, unix.ESRCH) {
			return fmt.Errorf("delete the route to %s: %w", r.Gw, err)
		}
	}

	return nil
}
