package traffic

import (
	"cmp"
	"maps"
	"math/rand/v2"
	"net/netip"
	"slices"

	"github.com/isthmus-net/isthmus/driver"
	"github.com/isthmus-net/isthmus/internal/cluster"
)

// Path identifies the traffic between the local containers of one network and the containers on another host.
type Path struct {
	Peer        cluster.HostID `json:"peer"`
	Network     uint32         `json:"network"`
	PeerNetwork uint32         `json:"peerNetwork"` // differs from Network if route_to connects the networks
	IPv6        bool           `json:"ipv6,omitempty"`
}

// Test is a path with the containers to use. A host chooses a container itself if its address is invalid or gone.
type Test struct {
	Path
	Local  netip.Addr `json:"local,omitzero"`
	Remote netip.Addr `json:"remote,omitzero"`
	Port   uint16     `json:"port,omitempty"` // the only TCP port of Remote to test, for a trace
}

func comparePaths(a, b Path) int {
	isIPv6 := func(p Path) int {
		if p.IPv6 {
			return 1
		}

		return 0
	}

	return cmp.Or(cmp.Compare(a.Peer, b.Peer), cmp.Compare(a.Network, b.Network), cmp.Compare(a.PeerNetwork, b.PeerNetwork), isIPv6(a)-isIPv6(b))
}

// group identifies the addresses of one family in a network.
type group struct {
	network uint32
	isIPv6  bool
}

// localEnds is a snapshot of the local containers.
type localEnds struct {
	groups    map[group][]driver.TrafficEnd
	connected map[uint32][]uint32
}

func newLocalEnds(ends []driver.TrafficEnd, connected map[uint32][]uint32) localEnds {
	out := localEnds{groups: map[group][]driver.TrafficEnd{}, connected: connected}
	for _, e := range ends {
		key := group{e.Network, e.Addr.Is6()}
		out.groups[key] = append(out.groups[key], e)
	}

	return out
}

// pathsTo returns the sorted paths to a host that have containers at both ends.
func (l localEnds) pathsTo(peer cluster.Stream) []Path {
	if len(l.groups) == 0 {
		return nil
	}

	paths := map[Path]bool{}
	add := func(network, peerNetwork uint32, addr netip.Addr) {
		if addr.IsValid() && len(l.groups[group{network, addr.Is6()}]) > 0 {
			paths[Path{peer.Owner, network, peerNetwork, addr.Is6()}] = true
		}
	}

	for _, r := range peer.Records {
		if r.Endpoint == (cluster.EndpointID{}) {
			continue
		}

		for _, addr := range [...]netip.Addr{r.IPv4, r.IPv6} {
			add(r.Network, r.Network, addr)

			for _, other := range l.connected[r.Network] {
				add(other, r.Network, addr)
			}
		}
	}

	return slices.SortedFunc(maps.Keys(paths), comparePaths)
}

// sender identifies a local address together with the network to which it sends.
type sender struct {
	end driver.TrafficEnd
	to  uint32
}

// choose returns the local container for a test. Unless the test names one, it chooses at random, so that all containers
// are tested in time. It avoids the containers that could not send before.
func (l localEnds) choose(test Test, isSilent map[sender]bool) (driver.TrafficEnd, bool) {
	all := l.groups[group{test.Network, test.IPv6}]
	isConnected := test.Network == test.PeerNetwork || slices.Contains(l.connected[test.Network], test.PeerNetwork)
	if len(all) == 0 || !isConnected {
		return driver.TrafficEnd{}, false
	}

	var able []driver.TrafficEnd
	for _, e := range all {
		if e.Addr == test.Local {
			return e, true
		}

		if !isSilent[sender{e, test.PeerNetwork}] {
			able = append(able, e)
		}
	}

	if len(able) == 0 {
		able = all
	}

	return able[rand.IntN(len(able))], true
}

// has reports whether a container still exists.
func (l localEnds) has(end driver.TrafficEnd) bool {
	return slices.Contains(l.groups[group{end.Network, end.Addr.Is6()}], end)
}
