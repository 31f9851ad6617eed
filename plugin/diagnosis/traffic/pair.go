package traffic

import (
	"math/rand/v2"
	"net/netip"
	"slices"
	"sync"
	"time"

	"github.com/isthmus-net/isthmus/driver"
	"github.com/isthmus-net/isthmus/internal/cluster"
	"github.com/isthmus-net/isthmus/plugin/diagnosis/traffic/tap"
)

// These values limit how many containers a test searches for the connections of applications.
const (
	routineSearch = 2
	fullSearch    = 16
)

// avoidFirewalls changes the tests of paths that lose packets to the containers that a firewall most probably admits:
// those that applications connect, or else those of the last test that has passed.
func (c *Checker) avoidFirewalls(tests []Test, searchLimit int) {
	ends := sync.OnceValue(c.localEnds)
	streams := sync.OnceValue(c.Gossip.Streams)

	for i, test := range tests {
		c.mu.Lock()
		h := *c.schedule.historyOf(time.Now(), test.Path)
		hasLosses := len(h.lost) > 0 || h.isDown
		c.mu.Unlock()

		isStep := h.last.isPending && h.last.passes
		if !hasLosses || isStep {
			continue
		}

		locals := ends().groups[group{test.Network, test.IPv6}]
		remotes := remotesOf(streamOf(streams(), test.Peer), test.Path)
		if len(locals) == 0 || len(remotes) == 0 || (locals[0].IsShielded && test.Network == test.PeerNetwork) {
			continue
		}

		isLocal := func(e driver.TrafficEnd) bool { return e.Addr == h.pair.Local }
		hasPair := slices.ContainsFunc(locals, isLocal) && slices.Contains(remotes, h.pair.Remote)

		var used Test
		if !hasPair || !h.last.isServed {
			used = connectedPair(test.Path, locals, remotes, searchLimit, c.SocketsOf)
		}

		switch {
		case used.Local.IsValid():
			tests[i] = used
		case hasPair:
			tests[i] = h.pair
		case !h.last.isPending && rand.N(2) == 0: // Half of the tests confirm the loss, and the others try other containers.
			tests[i] = Test{Path: test.Path, Remote: remotes[rand.N(len(remotes))]}
		}
	}
}

// remotesOf returns the addresses of the peer's containers on a path.
func remotesOf(peer cluster.Stream, path Path) (out []netip.Addr) {
	for _, r := range peer.Records {
		addr := r.IPv4
		if path.IPv6 {
			addr = r.IPv6
		}

		if r.Network == path.PeerNetwork && r.Endpoint != (cluster.EndpointID{}) && addr.IsValid() {
			out = append(out, addr)
		}
	}

	return out
}

// connectedPair returns two containers between which an application has a TCP connection, or else tries to open one. It
// searches at most limit local containers.
func connectedPair(path Path, locals []driver.TrafficEnd, remotes []netip.Addr, limit int, socketsOf func(sandbox string) tap.Sockets) (pair Test) {
	for _, i := range rand.Perm(len(locals))[:min(len(locals), limit)] {
		for _, s := range socketsOf(locals[i].Sandbox).TCP {
			if s.Local.Addr() != locals[i].Addr || !slices.Contains(remotes, s.Remote.Addr()) {
				continue
			}

			if pair = (Test{Path: path, Local: locals[i].Addr, Remote: s.Remote.Addr()}); !s.IsConnecting {
				return pair
			}
		}
	}

	return pair
}
