package plan

import (
	"fmt"

	"github.com/isthmus-net/isthmus/driver/intent"
	"github.com/isthmus-net/isthmus/internal/cluster"
)

// CheckChange returns an error if this host's measurements show that new options would cut traffic that the current
// options carry. s is the network as it is now. Each host knows only its own paths, so all hosts must check.
func (input Input) CheckChange(s *Segment, next intent.Network) error {
	var hosts []cluster.HostID

	for _, host := range input.ClusterState.Networks[s.Cluster].Holders {
		if host != input.Host && input.StateOf(host) == cluster.Alive {
			hosts = append(hosts, host)
		}
	}

	if err := input.checkLargerPackets(s, next, hosts); err != nil {
		return err
	}

	return input.checkTunnelRemoval(s, next, hosts)
}

func (input Input) checkLargerPackets(s *Segment, next intent.Network, hosts []cluster.HostID) error {
	before, _ := input.RequiredPathMTU(s.Network, cluster.Network{})
	after, _ := input.RequiredPathMTU(next, cluster.Network{})

	for _, host := range hosts {
		if carried := input.pathMTU(host); before <= carried && carried < after {
			return fmt.Errorf("the path to %s carries packets of up to %d bytes, but the new options need %d; raise the path MTU, or choose an mtu of at most %d",
				input.HostName(host), carried, after, input.maxPacket(next.Def, carried, input.UnderlayMTU()))
		}
	}

	return nil
}

// OnlyTunnelError reports that a change would remove the tunnel to a host that has no working direct route.
type OnlyTunnelError struct{ Path PathStatus }

func (e OnlyTunnelError) Error() string {
	return fmt.Sprintf("the %s tunnel is the only path to %s, because %s; make the direct route work first", e.Path.By, e.Path.Host, e.Path.Why)
}

func (input Input) checkTunnelRemoval(s *Segment, next intent.Network, hosts []cluster.HostID) error {
	isRemoved := s.fallback() != "none" && next.Def.Fallback == "none" && !intent.Encrypted(next.Def)
	if !isRemoved {
		return nil
	}

	isAlive := map[string]bool{}
	for _, host := range hosts {
		isAlive[input.HostName(host)] = true
	}

	for _, path := range s.Paths {
		if path.By == s.fallback() && isAlive[path.Host] {
			return OnlyTunnelError{path}
		}
	}

	return nil
}

// NewPort returns the UDP port of the underlay that all traffic of a network needs after a change, and did not need before.
// It is zero if there is none.
func (input Input) NewPort(current, next intent.Network) uint16 {
	switch {
	case intent.Encrypted(current.Def) == intent.Encrypted(next.Def):
		return 0
	case intent.Encrypted(next.Def):
		return WireGuardPort(input.Port)
	case next.Kind() == intent.Overlay:
		return input.Port
	}

	return 0
}
