package traffic

import (
	"cmp"
	"net/netip"
	"slices"

	"github.com/isthmus-net/isthmus/driver"
	"github.com/isthmus-net/isthmus/internal/policy"
	"github.com/isthmus-net/isthmus/plugin/diagnosis/traffic/tap"
)

// firstClientPort starts Linux's default range for the sockets of clients.
const firstClientPort = 32768

// A target tells the other host which test packets a container can take.
type target struct {
	Ports      []uint16 `json:"ports,omitempty"` // listening TCP ports, starting with those that a firewall probably admits
	Used       []uint16 `json:"used,omitempty"`  // those to which the other container has connections
	HasUDP     bool     `json:"udp,omitempty"`
	HasAllowTo bool     `json:"allowTo,omitempty"`
	IsClosed   bool     `json:"closed,omitempty"`   // the container's own firewall refuses packets to tap.Port
	IsShielded bool     `json:"shielded,omitempty"` // see driver.TrafficEnd
}

// newTarget describes the sockets of a container to the container with the address peer, which may be unknown.
func newTarget(own, peer netip.Addr, sockets tap.Sockets, isAllowed func(port uint16) bool) (t target) {
	// An IPv6 socket without an address usually also accepts IPv4.
	isOwn := func(a netip.Addr) bool {
		return a == own || a == netip.IPv6Unspecified() || (a.IsUnspecified() && own.Is4())
	}

	hasClients := map[uint16]bool{}
	hasPeer := map[uint16]bool{}

	for _, s := range sockets.TCP {
		port := s.Local.Port()

		switch {
		case !isOwn(s.Local.Addr()):
		case !s.IsListening():
			hasClients[port] = true
			hasPeer[port] = hasPeer[port] || s.Remote.Addr() == peer
		case port != tap.Port && !slices.Contains(t.Ports, port) && isAllowed(port):
			t.Ports = append(t.Ports, port)
		}
	}

	rank := func(port uint16) int {
		return slices.Index([]bool{hasPeer[port], hasClients[port], port == 80 || port == 443, true}, true)
	}

	slices.SortFunc(t.Ports, func(a, b uint16) int { return cmp.Or(rank(a)-rank(b), cmp.Compare(a, b)) })
	t.Ports = t.Ports[:min(len(t.Ports), maxAnnounced)]
	t.Used = slices.DeleteFunc(slices.Clone(t.Ports), func(port uint16) bool { return !hasPeer[port] })

	for _, s := range sockets.UDP {
		t.HasUDP = t.HasUDP || (s.IsListening() && isOwn(s.Local.Addr()) && s.Local.Port() < firstClientPort)
	}

	return t
}

// maxAnnounced is higher than maxPorts, because only the client may know which port it uses.
const maxAnnounced = 32

// seenBy returns the target as a client sees it: with the client's own connections, and with at most maxPorts ports that
// it may use. preferred is a port that has worked before.
func (t target) seenBy(client tap.Sockets, server netip.Addr, preferred uint16, isAllowed func(port uint16) bool) target {
	for _, s := range client.TCP {
		if s.Remote.Addr() == server && !slices.Contains(t.Used, s.Remote.Port()) {
			t.Used = append(t.Used, s.Remote.Port())
		}
	}

	var ports []uint16
	for _, port := range slices.Concat([]uint16{preferred}, t.Used, t.Ports) {
		if len(ports) < maxPorts && slices.Contains(t.Ports, port) && !slices.Contains(ports, port) && isAllowed(port) {
			ports = append(ports, port)
		}
	}

	t.Ports = ports
	t.Used = slices.DeleteFunc(slices.Clone(t.Used), func(port uint16) bool { return !slices.Contains(ports, port) })

	return t
}

// allowedPorts returns a function that reports whether the allow lists of a container admit a TCP connection with a
// peer. A denied handshake would be recorded like the denied connection of an application.
func (c *Checker) allowedPorts(end driver.TrafficEnd, d policy.Direction, peer netip.Addr) func(port uint16) bool {
	var tables []driver.PolicyTable
	if end.HasAllowTo || end.HasAllowFrom {
		tables = c.Driver.PolicyTables(end.Sandbox)
	}

	return func(port uint16) bool {
		if !peer.IsValid() {
			return !end.HasAllowFrom
		}

		connection := policy.Connection{Direction: d, Peer: peer, Protocol: policy.TCP, Port: port, Interface: end.Interface}

		return !slices.ContainsFunc(tables, func(t driver.PolicyTable) bool { return !t.Check(connection).Allowed })
	}
}
