package trace

import (
	"context"
	"fmt"
	"net/netip"
	"os"
	"slices"
	"strings"

	"github.com/isthmus-net/isthmus/driver"
	"github.com/isthmus-net/isthmus/internal/policy"
	"github.com/isthmus-net/isthmus/internal/problem"
	"github.com/isthmus-net/isthmus/internal/sandbox/nsprobe"
	"github.com/isthmus-net/isthmus/plugin/report"
)

// This file checks a traced connection against the network policies of both ends. The check precedes the rest of the
// trace, so that a ping that a policy would deny is never sent and mistaken for a network fault.

type (
	policyRequest struct {
		Own       driver.TraceEnd  `json:"own"`
		Peer      driver.TraceEnd  `json:"peer"`
		PeerName  string           `json:"peerName,omitempty"` // the peer's name in an entry, if it has one
		Direction policy.Direction `json:"direction"`
		Protocol  policy.Protocol  `json:"protocol"`
		Port      uint16           `json:"port,omitempty"`
	}
	policyReply struct {
		Hops       []driver.TraceHop `json:"hops"`
		Source     netip.Addr        `json:"source,omitzero"` // the address from which Own sends to Peer
		Client     portClient        `json:"client,omitzero"` // set if Peer is a host
		Via        netip.Addr        `json:"via,omitzero"`    // the gateway through which Own sends to Peer
		NoPingTo   bool              `json:"noPingTo,omitempty"`
		NoPingFrom bool              `json:"noPingFrom,omitempty"`
	}
)

// cutPort removes the port from the destination of a request. Without a port, the trace follows a ping.
func cutPort(req *report.TraceRequest) (policy.Ports, error) {
	to, text, found := policy.SplitPorts(req.To)
	if req.To = to; !found {
		return policy.Ports{Protocol: policy.Ping}, nil
	}
	port, err := policy.ParsePorts(text)
	if err != nil || port.First != port.Last || to == "" {
		return port, fmt.Errorf("invalid destination %q; specify one port, as in db:5432, db:53/udp or [fd00::1]:80", to+":"+text)
	}
	return port, nil
}

// traceEnd is an end of a trace, and the name by which an entry can refer to it.
type traceEnd struct {
	driver.TraceEnd
	name string
}

// entryName returns the name that a new entry should use for an end. It prefers the name that the user typed, which is
// usually the name of the service.
func entryName(end driver.TraceEnd, typed string, known []candidate) string {
	for _, c := range known {
		if c.TraceEnd != end {
			continue
		}
		for _, name := range []string{typed, c.Name} {
			list, err := policy.Parse(name)
			if err == nil && len(policy.Lists{From: list}.Names()) == 1 && slices.ContainsFunc(c.names, func(n string) bool { return strings.EqualFold(n, name) }) {
				return string(list)
			}
		}
	}
	return ""
}

// policyResult is the combined result of the checks at both ends.
type policyResult struct {
	source, destination   []driver.TraceHop
	noPing, noReversePing bool
}

// checkPolicies queries the host of the source and then the host of the destination. It ignores errors, because the
// rest of the trace reports a host that does not respond.
func (t *Tracer) checkPolicies(ctx context.Context, ends [2]traceEnd, port policy.Ports) policyResult {
	ask := func(own, peer traceEnd, d policy.Direction) (reply policyReply) {
		if own.Host != "" {
			reply, _ = call(ctx, t, own.Host, policyMethod, policyRequest{own.TraceEnd, peer.TraceEnd, peer.name, d, port.Protocol, port.First}, t.localPolicy)
		}
		return reply
	}
	from, to := ends[0], ends[1]
	source := ask(from, to, policy.To)

	// A host uses its own address in the destination's network, and a container may use an address without a name.
	if source.Source.IsValid() && source.Source != from.Addr && (from.Network == 0 || from.Network == to.Network) {
		from.Addr = source.Source
		from.name = ""
	}

	known := t.candidates()
	gateway := slices.IndexFunc(known, func(c candidate) bool { return c.Network == from.Network && c.Addr == source.Via })

	var destination policyReply
	switch {
	case to.Network != 0:
		destination = ask(to, from, policy.From)
	case gateway >= 0: // A container, such as a VPN gateway, forwards the connection.
		destination = ask(traceEnd{TraceEnd: known[gateway].TraceEnd}, from, policy.From)
		destination.Hops = slices.DeleteFunc(destination.Hops, func(h driver.TraceHop) bool { return h.Kind != "policy" })
	case to.Host != "" && port.Protocol != policy.Ping:
		destination.Hops = t.publishedHops(ctx, to.Host, port, source.Client)
	}

	return policyResult{source.Hops, destination.Hops, source.NoPingTo || destination.NoPingFrom, destination.NoPingTo || source.NoPingFrom}
}

// localPolicy checks a connection against all lists of a local container. For a connection to a port, it also checks
// that a program listens.
func (t *Tracer) localPolicy(_ context.Context, req policyRequest) (out policyReply, err error) {
	ns, err := t.namespaceOf(req.Own)
	if err != nil {
		return out, err
	}
	defer ns.Close()

	out.Source, _ = nsprobe.Source(ns, req.Peer.Addr) // The rest of the trace reports a missing route.
	if req.Peer.Network == 0 && req.Peer.Host != "" {
		out.Client = t.clientOf(req.Own, out.Source, req.Peer)
	}
	if req.Own.Network == 0 {
		return out, nil
	}

	route, _ := nsprobe.Inspect(ns, netip.Addr{}, req.Peer.Addr)
	out.Via = route.Via

	c := policy.Connection{Direction: req.Direction, Peer: req.Peer.Addr, Protocol: req.Protocol, Port: req.Port, Interface: route.Dev}
	tables := t.Driver.PolicyTables(t.Driver.TraceSandbox(req.Own))
	if req.Own.Addr == req.Peer.Addr { // the packets stay on the loopback interface
		tables = nil
	}
	for _, table := range tables {
		if table.Of(c.Direction) == "" {
			continue
		}
		entry := policy.Entry{Prefix: netip.PrefixFrom(c.Peer, c.Peer.BitLen())}
		if req.PeerName != "" && req.Peer.Network == table.Network {
			entry = policy.Entry{Who: req.PeerName}
		}
		if c.Protocol != policy.Ping {
			entry.Ports = policy.Ports{Protocol: c.Protocol, First: c.Port, Last: c.Port}
		}
		out.Hops = append(out.Hops, t.policyHop(table, req.Own.String(), c.Direction, table.Check(c), entry))
	}
	out.NoPingTo, out.NoPingFrom = !allowsPing(tables, policy.To, c), !allowsPing(tables, policy.From, c)
	if c.Direction == policy.From && c.Protocol != policy.Ping {
		out.Hops = append(out.Hops, t.listener(ns, nil, req.Own.String(), c.Protocol.String(), c.Port))
	}
	return out, nil
}

// policyHop describes the verdict of one list. entry is the entry that would allow a denied connection.
func (t *Tracer) policyHop(table driver.PolicyTable, container string, d policy.Direction, v policy.Verdict, entry policy.Entry) driver.TraceHop {
	list := fmt.Sprintf("%s of %s in %s", d, container, table.Pools)
	hop := driver.TraceHop{Host: t.Name, Kind: "policy"}
	switch {
	case v.Neighbor:
		hop.Text = list + " does not apply to the container's other networks"
	case v.Allowed:
		hop.Text = fmt.Sprintf("%s has the entry %s", list, v.Entry)
	default:
		hop.Text = fmt.Sprintf("%s is %q", list, table.Of(d))
		change := changeText(table, d, entry)
		hop = hop.WithProblem(problem.New(problem.TraceDenied, problem.Facts{Container: container, Subject: string(d), Words: problem.Words{"change": change}}))
	}
	return hop
}

// changeText describes how to change a list so that it also has an entry.
func changeText(table driver.PolicyTable, d policy.Direction, entry policy.Entry) string {
	text := "`" + entry.String() + "`"
	if entry.Ports == (policy.Ports{}) {
		text += " (all ports)"
	}

	switch inherited := table.Own.Of(d) == ""; {
	case inherited && table.Of(d) == policy.None:
		return "set " + text + " as"
	case inherited: // A container's own list replaces the default.
		return fmt.Sprintf("set `%s %s`, which includes the network's default, as", table.Of(d), entry)
	case table.Of(d) == policy.None:
		return "replace none with " + text + " in"
	}

	return "add the entry " + text + " to"
}

// interfaceToward returns the name of the interface through which a namespace reaches an address, or "" if it is
// unknown.
func interfaceToward(ns *os.File, to netip.Addr) string {
	view, _ := nsprobe.Inspect(ns, netip.Addr{}, to)
	return view.Dev
}

// allowsPing reports whether all tables allow a ping in the given direction between the container and the peer of c.
func allowsPing(tables []driver.PolicyTable, d policy.Direction, c policy.Connection) bool {
	c.Direction, c.Protocol = d, policy.Ping
	return !slices.ContainsFunc(tables, func(t driver.PolicyTable) bool { return !t.Check(c).Allowed })
}

// mayPing reports whether the lists of a local end allow it to ping an address, which may be that of a router.
func (t *Tracer) mayPing(ns *os.File, own driver.TraceEnd, to netip.Addr) bool {
	tables := t.Driver.PolicyTables(t.Driver.TraceSandbox(own))
	return len(tables) == 0 || allowsPing(tables, policy.To, policy.Connection{Peer: to, Interface: interfaceToward(ns, to)})
}
