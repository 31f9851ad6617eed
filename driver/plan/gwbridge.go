package plan

import (
	"cmp"
	"net/netip"
	"slices"

	"github.com/isthmus-net/isthmus/driver/intent"
	"github.com/isthmus-net/isthmus/driver/kernel"
	"github.com/isthmus-net/isthmus/internal/problem"
)

// keepSubnetsFromDocker prevents Docker from giving the subnet of a network to docker_gwbridge, after which no container
// could start in the network. Docker skips a subnet that overlaps an on-link route (moby, daemon/libnetwork/netutils).
// Each route covers a single address, so the host still reaches external machines in that subnet.
func (plan *Plan) keepSubnetsFromDocker(input Input) {
	for _, s := range plan.Segments {
		if !(s.UsesDockerGateway() || s.Kind() == intent.Routed) || len(s.DockerIDs) == 0 {
			continue
		}

		for _, subnet := range s.Prefixes() {
			if subnet.Addr().Is4() {
				plan.keepSubnet(input, s, subnet)
			}
		}
	}
}

func (plan *Plan) keepSubnet(input Input, s *Segment, subnet netip.Prefix) {
	if taken, isTaken := input.gwbridgeSubnet(subnet.Overlaps); isTaken {
		plan.report(s.Pools, problem.New(problem.SubnetTaken, problem.Facts{Address: taken.String()}))
	}

	for _, a := range input.Daemon.Candidates(subnet) {
		route := kernel.Route{Dst: netip.PrefixFrom(a, a.BitLen()), Dev: cmp.Or(s.Announcer, s.Device)}
		pool, _ := s.PoolOf(a)
		mayBeRouted := s.Kind() == intent.Routed && a != subnet.Addr() && input.Leases().Holder(pool, a) != ""

		if !input.isOnLink(a) && !mayBeRouted && plan.State[route.Key()] == nil {
			plan.State.Put(route)
		}
	}
}

// gwbridgeSubnet returns the first subnet of docker_gwbridge that matches.
func (input Input) gwbridgeSubnet(matches func(netip.Prefix) bool) (netip.Prefix, bool) {
	for _, l := range input.Links {
		if l.Name != kernel.Gwbridge {
			continue
		}

		if i := slices.IndexFunc(l.Addrs, matches); i >= 0 {
			return l.Addrs[i].Masked(), true
		}
	}

	return netip.Prefix{}, false
}

// isOnLink reports whether an address lies in the subnet of an interface.
func (input Input) isOnLink(a netip.Addr) bool {
	contains := func(p netip.Prefix) bool { return p.Contains(a) }

	return slices.ContainsFunc(input.Links, func(l kernel.Device) bool { return slices.ContainsFunc(l.Addrs, contains) })
}
