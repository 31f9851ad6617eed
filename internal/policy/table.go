package policy

import (
	"net/netip"
	"slices"
)

// TablePrefix is the start of every result of TableName.
const TablePrefix = "isthmus_allow_"

// TableName returns the name of the nftables tables of an endpoint.
func TableName(endpoint string) string { return TablePrefix + endpoint[:min(len(endpoint), 12)] }

// Table contains everything that determines the rules for one endpoint.
type Table struct {
	Lists
	Addrs   []netip.Addr        // addresses of the endpoint
	Subnets []netip.Prefix      // subnets of the endpoint's network
	Members map[string][]Member // the result of Directory.Members for each name in the lists

	Interfaces []Interface    // the container's Ethernet interfaces that are up
	Hosts      []netip.Addr   // addresses that never count as neighbors
	Internal   []netip.Prefix // subnets of this host and of the cluster, which are not part of the internet

	Protected Protected
	LocalDNS  bool // the container's DNS queries must not leave the host
	Direct    DirectNames
}

func (t Table) hasNeighbors() bool {
	return slices.ContainsFunc(t.Interfaces, func(i Interface) bool { return len(i.Neighbors) > 0 })
}

// Interface is an interface of the container.
type Interface struct {
	Index     int
	Name      string
	Kind      string // as in ip link add
	MAC       [6]byte
	Addrs     []netip.Prefix
	Neighbors []netip.Prefix // subnets of another network of the container, to which the lists do not apply
}

// Connection describes a connection of the container by its first packet.
type Connection struct {
	Direction Direction
	Peer      netip.Addr
	Protocol  Protocol
	Port      uint16 // the server's port, for TCP and UDP
	Interface string // the container's interface toward the peer
}

// Verdict is the result of Table.Check.
type Verdict struct {
	Allowed  bool
	Entry    Entry // the entry that allows the connection, if any
	Neighbor bool  // the peer is in another network of the container
}

// Check decides whether the table allows a connection. The rules from Render make the same decision for each packet.
func (t Table) Check(c Connection) Verdict {
	list := t.Of(c.Direction)
	if list == "" {
		return Verdict{Allowed: true}
	}
	for _, e := range list.Entries() {
		for _, g := range e.grants(c.Direction) {
			if g.allows(c) && t.matches(g.Entry, c.Peer) {
				return Verdict{Allowed: true, Entry: e}
			}
		}
	}
	neighbor := !slices.Contains(t.Hosts, c.Peer) && slices.ContainsFunc(t.Interfaces, func(i Interface) bool {
		return i.Name == c.Interface && contains(i.Neighbors, c.Peer)
	})
	return Verdict{Allowed: neighbor, Neighbor: neighbor}
}

// CheckExternal decides whether the list allows at least one client that is not a container to connect to a port. internal
// lists the subnets that contain only containers.
func (l List) CheckExternal(port Ports, internal []netip.Prefix) Verdict {
	for _, e := range l.Entries() {
		onlyContainers := e.isName() || covers(internal, e.Prefix)
		if !onlyContainers && (grant{e}).allows(Connection{Protocol: port.Protocol, Port: port.First}) {
			return Verdict{Allowed: true, Entry: e}
		}
	}
	return Verdict{}
}

// AllowsNow reports whether the table would allow a connection that it has denied, as it does once the name of a new
// container is known.
func (t Table) AllowsNow(d Denial) bool {
	protocol := map[string]Protocol{TCP.String(): TCP, UDP.String(): UDP, Ping.String(): Ping}[d.Protocol]
	return t.Check(Connection{Direction: d.Direction, Peer: d.Peer, Protocol: protocol, Port: d.Port}).Allowed
}

// grant is one kind of traffic that an entry allows. Unlike an entry, it allows nothing implicitly.
type grant struct{ Entry }

// grants expands an entry. An entry with a port also allows ping, and a container that may reach the internet may query
// any DNS server, because that server is often in the LAN.
func (e Entry) grants(d Direction) []grant {
	out := []grant{{e}}
	if e.Ports != (Ports{}) {
		out = append(out, grant{Entry{e.Who, e.Prefix, Ports{Protocol: Ping}}})
	}
	if e.Who == Internet && d == To {
		const dns = 53
		out = append(out, grant{Entry{Who: Any, Ports: Ports{UDP, dns, dns}}}, grant{Entry{Who: Any, Ports: Ports{TCP, dns, dns}}})
	}
	return out
}

func (g grant) allows(c Connection) bool {
	p := g.Ports
	if p == (Ports{}) {
		return true
	}

	isInRange := p.First <= c.Port && c.Port <= p.Last

	return p.Protocol == c.Protocol && (p.Protocol == Ping || isInRange)
}

func (t Table) matches(e Entry, peer netip.Addr) bool {
	switch e.Who {
	case "":
		return e.Prefix.Contains(peer)
	case Any:
		return true
	case Internet:
		return !contains(t.notInternet(), peer)
	}
	return slices.ContainsFunc(t.Members[e.Who], func(m Member) bool { return m.Addr == peer })
}

func contains(prefixes []netip.Prefix, a netip.Addr) bool {
	return slices.ContainsFunc(prefixes, func(p netip.Prefix) bool { return p.Contains(a) })
}

// special lists the private, shared, loopback, link-local, multicast and reserved ranges (RFC 6890).
var special = func() (out []netip.Prefix) {
	for _, text := range []string{
		"0.0.0.0/8", "10.0.0.0/8", "100.64.0.0/10", "127.0.0.0/8", "169.254.0.0/16", "172.16.0.0/12", "192.168.0.0/16", "224.0.0.0/3",
		"::/64", "fc00::/7", "fe80::/9", "ff00::/8",
	} {
		out = append(out, netip.MustParsePrefix(text))
	}
	return out
}()

// IsSpecial reports whether a prefix is outside the internet on every host, so that Table.Internal need not list it.
func IsSpecial(p netip.Prefix) bool { return covers(special, p) }

// covers reports whether one of the prefixes contains all of p.
func covers(prefixes []netip.Prefix, p netip.Prefix) bool {
	return slices.ContainsFunc(prefixes, func(s netip.Prefix) bool { return s.Bits() <= p.Bits() && s.Contains(p.Addr()) })
}

// notInternet returns the sorted, disjoint prefixes that the keyword internet excludes. They include the subnets of the
// container's interfaces, because a LAN may have a public IPv6 prefix in which the host has no address.
func (t Table) notInternet() (out []netip.Prefix) {
	all := slices.Concat(special, t.Internal, t.Subnets)
	for _, i := range t.Interfaces {
		all = append(all, i.Addrs...)
	}
	for i := range all {
		all[i] = all[i].Masked()
	}
	slices.SortFunc(all, netip.Prefix.Compare) // a prefix sorts before the prefixes that it contains
	for _, p := range all {
		if len(out) == 0 || !out[len(out)-1].Overlaps(p) {
			out = append(out, p)
		}
	}
	return out
}
