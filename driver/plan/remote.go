package plan

import (
	"cmp"
	"fmt"
	"net/netip"
	"slices"
	"sync"

	"github.com/isthmus-net/isthmus/driver/intent"
	"github.com/isthmus-net/isthmus/internal/cluster"
	"github.com/isthmus-net/isthmus/internal/problem"
)

// remote contains what planning needs of a cluster.Record that another host publishes for a network that this host also
// has. An address or the MAC is zero if another endpoint won the conflict over it.
type remote struct {
	Host cluster.HostID
	Vtep netip.Addr

	Endpoint       cluster.EndpointID
	IPv4, IPv6     netip.Addr
	Lease4, Lease6 uint64
	MAC            cluster.MAC
	Restricted     bool
	HasLists       bool
	NetworkNames   cluster.Names

	*remoteDetails // read-only
}

// remoteDetails contains the fields that are empty in most records of a large cluster, which has one record for each
// pair of host and network. Those records share noDetails.
type remoteDetails struct {
	Name            string
	Names, Services cluster.Names
	ServiceDigest   string
	DefaultLists    uint32
	PathMTU         uint16
	Gateway         cluster.GatewayRole
	VPN             cluster.VPNFault
	ServicesPending bool
}

var noDetails remoteDetails

func newRemote(r cluster.Record, host cluster.HostID, vtep netip.Addr) remote {
	out := remote{
		Host:          host,
		Vtep:          vtep,
		Endpoint:      r.Endpoint,
		IPv4:          r.IPv4,
		IPv6:          r.IPv6,
		Lease4:        r.Lease4,
		Lease6:        r.Lease6,
		MAC:           r.MAC,
		Restricted:    r.Restricted,
		HasLists:      r.HasLists,
		NetworkNames:  r.NetworkNames,
		remoteDetails: &noDetails,
	}

	details := remoteDetails{
		Name:            r.Name,
		Names:           r.Names,
		Services:        r.Services,
		ServiceDigest:   r.ServiceDigest,
		DefaultLists:    r.DefaultLists,
		PathMTU:         r.PathMTU,
		Gateway:         r.Gateway,
		VPN:             r.VPN,
		ServicesPending: r.ServicesPending,
	}
	if details != noDetails {
		out.remoteDetails = new(details)
	}

	return out
}

// namedRecord returns a record with the ID and the names of the endpoint.
func (p *remote) namedRecord() cluster.Record {
	return cluster.Record{Endpoint: p.Endpoint, Name: p.Name, Names: p.Names, Services: p.Services, ServicesPending: p.ServicesPending}
}

// IsHost reports whether the record describes the host itself instead of an endpoint. Such a record says that the host
// has the network.
func (p *remote) IsHost() bool { return p.Endpoint == cluster.EndpointID{} }

func (p *remote) addrs() []netip.Addr {
	out := make([]netip.Addr, 0, 2)
	for _, ip := range [2]netip.Addr{p.IPv4, p.IPv6} {
		if ip.IsValid() {
			out = append(out, ip)
		}
	}
	return out
}

func (p *remote) lease(ip netip.Addr) uint64 {
	if ip == p.IPv4 {
		return p.Lease4
	}
	return p.Lease6
}

// container returns the container's display name, or the endpoint ID if its host has not published a name.
func (p *remote) container() string { return cmp.Or(p.Name, cluster.ShortID(p.Endpoint.String())) }

// Remotes returns the records of other hosts by cluster network ID. It omits hosts that are not admitted and, for
// networks that need a tunnel, hosts that no tunnel can reach.
func (plan *Plan) Remotes(input Input, networks []intent.Merged) map[uint32][]remote {
	return plan.remotes(input, networks, allKeys)
}

// remotes is like Remotes, but considers only the records that selectKeys returns. For a host that may have a
// problem to report, it considers all records.
func (plan *Plan) remotes(input Input, networks []intent.Merged, selectKeys keySelector) map[uint32][]remote {
	out, tunnel := make(map[uint32][]remote, len(networks)), make(map[uint32]bool, len(networks))
	for _, n := range networks {
		out[n.Cluster], tunnel[n.Cluster] = nil, intent.UsesVXLAN(n.Def)
	}
	current := sync.OnceValue(func() map[netip.Addr]bool {
		admitted, _ := input.vteps()
		return admitted
	})
	for _, s := range input.Streams {
		if s.Owner == input.Host {
			continue
		}
		vtep := s.Info.VTEP.Unmap()
		reachable := vtep.IsValid() && intent.Family(vtep) == intent.Family(input.VTEP) && vtep != input.VTEP
		admitted := input.Admits(s.Owner)
		useful, wanted := false, false // whether the host shares a network with this one, and whether that needs a tunnel
		keys := selectKeys
		if !reachable || !admitted {
			keys = allKeys
		}
		for _, key := range keys(s) {
			list, ok := out[key.Network]
			if !ok {
				continue
			}
			useful, wanted = true, wanted || tunnel[key.Network]
			if (reachable || !tunnel[key.Network]) && admitted {
				out[key.Network] = append(list, newRemote(s.Records[key], s.Owner, vtep))
			}
		}
		switch {
		case useful && !admitted && (vtep == input.VTEP || current()[vtep]): // the machine has rejoined under a new host ID
		case useful && !admitted:
			plan.report(nil, input.notAdmitted(s.Owner, wanted))
		case wanted && !reachable:
			plan.report(nil, input.unreachable(s))
		}
	}
	return out
}

func (input Input) unreachable(s cluster.Stream) problem.Problem {
	hosts, vtep := input.ProblemHost(s.Owner), s.Info.VTEP.Unmap()
	switch {
	case !vtep.IsValid():
		return problem.New(problem.HostAddressless, problem.Facts{Hosts: hosts})
	case vtep == input.VTEP:
		return problem.New(problem.HostSameAddress, problem.Facts{Hosts: hosts, Address: vtep.String()})
	}
	return problem.New(problem.HostOtherFamily, problem.Facts{Hosts: hosts, Address: vtep.String(), Words: problem.Words{"own": input.VTEP}})
}

// Leases determines from the cluster state which host may use an address.
type Leases struct {
	index uint64 // Raft index of the cluster state
	all   cluster.Leases
}

// Leases returns the leases in the cluster state.
func (c Cluster) Leases() Leases {
	if c.ClusterState == nil {
		return Leases{}
	}
	return Leases{c.ClusterState.Index, c.ClusterState.Leases}
}

// dropUnleased removes from remotes the addresses that their hosts may not use, and reports those
// addresses as problems. As a result, an address that two hosts claim leads to at most one of them. A remote that loses
// all of its addresses only indicates that its host has the network.
func (plan *Plan) dropUnleased(s *Segment, c Cluster, leases Leases, remotes []remote) {
	if s.Options.Foreign || leases.index == 0 {
		return
	}
	for i := range remotes {
		p := &remotes[i]
		claimed := p.addrs()
		for _, ip := range claimed {
			pool, inside := s.PoolOf(ip)
			holder, ok := leases.mayUse(p.Host, pool, ip, p.lease(ip))
			if inside && ok {
				continue
			}
			plan.report(s.Pools, problem.New(problem.ContainerIgnored, problem.Facts{
				Hosts: c.ProblemHost(p.Host), Container: p.container(), Address: ip.String(), Words: problem.Words{"holder": cmp.Or(c.holderName(holder), "no host")},
			}))
			if ip == p.IPv4 {
				p.IPv4 = netip.Addr{}
			} else {
				p.IPv6 = netip.Addr{}
			}
		}
		if len(claimed) > 0 && len(p.addrs()) == 0 {
			p.Endpoint, p.MAC = cluster.EndpointID{}, cluster.MAC{}
		}
	}
}

// checkLocal reports local endpoints whose addresses are leased to other hosts, unless the endpoints are already
// fenced.
func (plan *Plan) checkLocal(s *Segment, input Input, leases Leases) {
	if s.Options.Foreign {
		return
	}
	for _, e := range s.Endpoints {
		if s.Fenced[e.ID] {
			continue
		}
		for a, pool := range s.PoolsOf(e) {
			if holder, ok := leases.mayUse(input.Host, pool, a, e.Lease(a)); !ok && holder != "" && e.Joined() {
				plan.report(s.Pools, input.fencedProblem(input.ContainerName(e), a, holder))
			}
		}
	}
}

// mayUse reports whether a host may use an address for which it claims the given lease. It also returns the address's
// current holder. A lease that is newer than the local copy of the cluster state is trusted. An address without a
// lease, which comes from another IPAM driver, may be used unless some host leases it.
func (h Leases) mayUse(host cluster.HostID, pool cluster.PoolKey, ip netip.Addr, lease uint64) (holder cluster.HostID, ok bool) {
	holder = h.Holder(pool, ip)
	isNewerLease := h.index < lease
	isUnleased := holder == "" && lease == 0

	return holder, holder == host || isNewerLease || isUnleased
}

// Holder returns the host that leases an address, or "" if there is none.
func (h Leases) Holder(pool cluster.PoolKey, ip netip.Addr) cluster.HostID {
	l, _ := h.all.Covering(pool, ip)
	return l.Holder
}

// resolveDuplicates decides which endpoint gets an address or MAC that several endpoints claim. A local endpoint always
// wins on its own host. Among remote endpoints, the newer lease wins, then the host that is alive, then the lower ID.
// In the result, the losing claims are zero.
func (plan *Plan) resolveDuplicates(s *Segment, input Input, remotes []remote) []remote {
	byIP, byMAC := make(map[netip.Addr]*remote, len(remotes)), make(map[cluster.MAC]*remote, len(remotes))
	for i := range remotes {
		p := &remotes[i]
		if p.IsHost() {
			continue
		}
		if first := byMAC[p.MAC]; !p.MAC.IsZero() && (first == nil || input.beats(p, first, max(p.Lease4, p.Lease6), max(first.Lease4, first.Lease6))) {
			byMAC[p.MAC] = p
		}
		for _, ip := range p.addrs() {
			if first := byIP[ip]; first == nil || input.beats(p, first, p.lease(ip), first.lease(ip)) {
				byIP[ip] = p
			}
		}
	}
	// loses reports whether p loses a claim, and reports the conflict as a problem.
	loses := func(p *remote, own *intent.Endpoint, winner *remote, what fmt.Stringer) bool {
		switch {
		case own != nil:
			here := newRemote(cluster.Record{
				Endpoint: cluster.EndpointIDOf(own.ID), Name: input.ContainerName(*own), IPv4: own.IPv4.Addr(), Lease4: own.Lease4, Lease6: own.Lease6,
			}, input.Host, input.VTEP)
			plan.report(s.Pools, input.duplicate(what, &here, p))
		case winner == p:
			return false
		case winner.Host != p.Host:
			plan.report(s.Pools, input.duplicate(what, winner, p))
		}
		return true
	}
	out := slices.Clone(remotes)
	for i := range remotes {
		p, o := &remotes[i], &out[i]
		if p.IsHost() {
			continue
		}
		if !p.MAC.IsZero() && s.Kind() != intent.Routed && loses(p, s.localMAC[p.MAC], byMAC[p.MAC], p.MAC) {
			o.MAC = cluster.MAC{}
		}
		for _, ip := range p.addrs() {
			switch {
			case !loses(p, s.LocalIP[ip], byIP[ip], ip):
				plan.Owners[Address{s.Cluster, ip}] = p.MAC
			case ip == p.IPv4:
				o.IPv4 = netip.Addr{}
			default:
				o.IPv6 = netip.Addr{}
			}
		}
	}
	for _, e := range s.Endpoints {
		for _, a := range e.Addrs() {
			if e.Joined() && !s.Fenced[e.ID] {
				plan.Owners[Address{s.Cluster, a.Addr()}] = e.MAC
			}
		}
	}
	return out
}

// beats reports whether the claim of p, with the lease mine, wins over the claim of q.
func (c Cluster) beats(p, q *remote, mine, theirs uint64) bool {
	if mine != theirs {
		return mine > theirs
	}

	isAlive := func(host cluster.HostID) bool { return host == c.Host || c.StateOf(host) == cluster.Alive }
	if isAlive(p.Host) != isAlive(q.Host) {
		return isAlive(p.Host)
	}

	return cmp.Or(cmp.Compare(p.Host, q.Host), slices.Compare(p.Endpoint[:], q.Endpoint[:])) < 0
}

// duplicate returns the problem for an address or MAC that two containers claim. All hosts in the network report it
// identically, and recommend restarting the container with the weaker claim.
func (c Cluster) duplicate(what fmt.Stringer, winner, loser *remote) problem.Problem {
	claim := func(p *remote) uint64 {
		if ip, ok := what.(netip.Addr); ok {
			return p.lease(ip)
		}
		return max(p.Lease4, p.Lease6)
	}
	if c.beats(loser, winner, claim(loser), claim(winner)) {
		winner, loser = loser, winner
	}
	p := problem.New(problem.ContainerTwice, problem.Facts{
		Hosts: c.ProblemHost(loser.Host), Container: loser.container(), Address: what.String(),
		Words: problem.Words{"host": c.HostName(loser.Host), "other": winner.container() + " on " + c.HostName(winner.Host)},
	})
	if loser.Host == c.Host {
		p.Hosts, p.On = c.ProblemHost(winner.Host), problem.Here
	}
	return p
}

// FindFenced returns the IDs of the network's endpoints that must be fenced, because they use an address without a
// lease or an address that the host reserves. It reports a problem for each unleased address that is in a container.
// The interfaces of fenced endpoints are set down and are not published, so that traffic reaches the current holder of
// the address. An endpoint is restored when this host leases the address again.
//
// The plan fences a veth by setting its host end down. A macvlan or ipvlan interface has no host end, so package
// reconcile fences it inside its sandbox, and marks it there because the mark survives a plugin restart. While the
// whole host is fenced (Input.FenceReason), all endpoints in LAN networks are fenced in this way, because these
// networks have no tunnel that could be taken down instead.
func (plan *Plan) FindFenced(input Input, n intent.Merged, leases Leases) map[string]bool {
	out := map[string]bool{}
	for _, e := range n.Endpoints {
		if _, taken := input.reservedConflict(n.Network, e); taken { // reported by reportOverlap
			out[e.ID] = true
		}
	}
	if n.Options.Foreign || len(input.Unleased) == 0 {
		return out
	}
	for _, e := range n.Endpoints {
		for a, pool := range n.PoolsOf(e) {
			name, unleased := input.Unleased[pool][a]
			if !unleased {
				continue
			}
			out[e.ID] = true
			if !e.Joined() {
				continue
			}
			plan.report(n.Pools, input.fencedProblem(cmp.Or(name, input.ContainerName(e)), a, leases.Holder(pool, a)))
		}
	}
	return out
}

// fencedProblem returns the problem for a local container whose address this host does not lease.
func (c Cluster) fencedProblem(container string, a netip.Addr, holder cluster.HostID) problem.Problem {
	if holder == c.Host {
		holder = "" // the local copy of the cluster state is out of date
	}
	return problem.New(problem.ContainerCut, problem.Facts{
		Container: container, Address: a.String(), Words: problem.Words{"holder": cmp.Or(c.holderName(holder), "no host")},
	})
}
