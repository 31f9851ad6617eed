package plan

import (
	"cmp"
	"fmt"
	"net/netip"
	"slices"

	"github.com/isthmus-net/isthmus/driver/intent"
	"github.com/isthmus-net/isthmus/internal/cluster"
)

// remote is a record of another host in a network of this one. An address or a MAC is zero if
// another endpoint has it.
type remote struct {
	cluster.Record
	Host  cluster.HostID
	Vtep  netip.Addr
	alive bool
}

// IsHost reports a record of the host itself: it says that the host has the network.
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

func (p *remote) text(c Cluster) string { return endpointText(c.HostName(p.Host), p.Endpoint, p.Name) }

// Remotes lists the other hosts' records by cluster network. It leaves out hosts that are not
// admitted, and those that no tunnel of ours can reach if the network needs one.
func (w World) Remotes(networks []intent.Merged, plan *Plan) map[uint32][]remote {
	out, tunnel := make(map[uint32][]remote, len(networks)), make(map[uint32]bool, len(networks))
	for _, n := range networks {
		out[n.Cluster], tunnel[n.Cluster] = nil, intent.UsesVXLAN(n.Def)
	}
	current, _ := w.vteps()
	for _, s := range w.Streams {
		if s.Owner == w.Host {
			continue
		}
		vtep := s.Info.VTEP.Unmap()
		reachable := vtep.IsValid() && intent.Family(vtep) == intent.Family(w.VTEP) && vtep != w.VTEP
		alive := w.StateOf(s.Owner) == cluster.Alive
		admitted := w.Admits(s.Owner)
		useful, wanted := false, false // whether networks here have the records, and whether any of these needs a tunnel
		for _, r := range s.Records {
			list, ok := out[r.Network]
			if !ok {
				continue
			}
			useful, wanted = true, wanted || tunnel[r.Network]
			if (reachable || !tunnel[r.Network]) && admitted {
				out[r.Network] = append(list, remote{Record: r, Host: s.Owner, Vtep: vtep, alive: alive})
			}
		}
		switch {
		case useful && !admitted && (vtep == w.VTEP || current[vtep]): // the machine is a new host by now
		case useful && !admitted:
			plan.Problems = append(plan.Problems, w.notAdmitted(s.Owner, wanted))
		case wanted && !reachable:
			plan.Problems = append(plan.Problems, w.unreachable(s))
		}
	}
	return out
}

func (w World) unreachable(s cluster.Stream) Problem {
	name := w.HostName(s.Owner)
	switch {
	case !s.Info.VTEP.IsValid():
		return Problem{Cause: fmt.Sprintf("host %s does not say its underlay address", name), Remedy: "look at its status"}
	case s.Info.VTEP.Unmap() == w.VTEP:
		return Problem{Cause: fmt.Sprintf("host %s says that it has this host's underlay address %s", name, w.VTEP), Remedy: "set ADVERTISE on it to its own address"}
	}
	return Problem{
		Cause:  fmt.Sprintf("host %s has an %s underlay (%s), this host an %s one (%s)", name, intent.Family(s.Info.VTEP), s.Info.VTEP, intent.Family(w.VTEP), w.VTEP),
		Remedy: "set ADVERTISE to addresses of one family on all hosts",
	}
}

// Leases tells which host may use an address, by the registry.
type Leases struct {
	index uint64 // of the registry
	pools map[cluster.PoolKey]leaseTable
}

// leaseTable holds the leases of one pool. One may lie inside another, but then the outer one
// does not cover its addresses.
type leaseTable struct {
	lengths []int // of prefixes, the longest first
	leases  map[netip.Prefix]cluster.Lease
}

// Leases reads the leases of the networks' pools from the registry.
func (c Cluster) Leases(networks []intent.Merged) Leases {
	h := Leases{pools: map[cluster.PoolKey]leaseTable{}}
	if c.Registry == nil {
		return h
	}
	h.index = c.Registry.Index
	for _, n := range networks {
		for _, p := range n.Pools {
			h.pools[p] = leaseTable{leases: map[netip.Prefix]cluster.Lease{}}
		}
	}
	for _, l := range c.Registry.Leases {
		b, ok := h.pools[l.Pool]
		if !ok {
			continue
		}
		b.leases[l.Block] = l
		if !slices.Contains(b.lengths, l.Block.Bits()) {
			b.lengths = append(b.lengths, l.Block.Bits())
			slices.SortFunc(b.lengths, func(x, y int) int { return y - x })
			h.pools[l.Pool] = b
		}
	}
	return h
}

// dropUnleased returns the remotes without the addresses that their hosts may not use, and
// reports those. So two hosts that both claim an address are not both reached there. A remote
// without any address left only says that its host has the network.
func (h Leases) dropUnleased(s *Segment, remotes []remote, c Cluster, plan *Plan) []remote {
	if s.Options.Foreign || h.index == 0 {
		return remotes
	}
	out := slices.Clone(remotes)
	for i := range out {
		p := &out[i]
		for _, ip := range p.addrs() {
			pool, inside := s.PoolOf(ip)
			holder, ok := h.mayUse(p.Host, pool, ip, p.lease(ip))
			if inside && ok {
				continue
			}
			plan.Problems = append(plan.Problems, withoutLease(s, ip, remotes[i].text(c), c.holderName(holder)))
			if ip == p.IPv4 {
				p.IPv4 = netip.Addr{}
			} else {
				p.IPv6 = netip.Addr{}
			}
		}
		if had := &remotes[i]; len(had.addrs()) > 0 && len(p.addrs()) == 0 {
			p.Endpoint, p.MAC = cluster.EndpointID{}, cluster.MAC{}
		}
	}
	return out
}

// checkLocal reports endpoints here with addresses that other hosts lease, unless they are cut
// off for that.
func (h Leases) checkLocal(s *Segment, c Cluster, plan *Plan) {
	if s.Options.Foreign {
		return
	}
	for _, e := range s.Endpoints {
		if s.CutOff[e.ID] {
			continue
		}
		for a, pool := range s.PoolsOf(e) {
			if holder, ok := h.mayUse(c.Host, pool, a, e.Lease(a)); !ok && holder != "" && e.Joined() {
				plan.Problems = append(plan.Problems, withoutLease(s, a, endpointText(c.HostName(c.Host), cluster.EndpointIDOf(e.ID), ""), c.holderName(holder)))
			}
		}
	}
}

// mayUse reports whether a host may use an address that it says is of a lease, and else who
// holds it. A lease that is newer than the local copy of the registry counts. An address
// without a lease, from another IPAM driver, is free to use unless a host leases it.
func (h Leases) mayUse(host cluster.HostID, pool cluster.PoolKey, ip netip.Addr, lease uint64) (holder cluster.HostID, ok bool) {
	holder = h.Holder(pool, ip)
	return holder, holder == host || h.index < lease || holder == "" && lease == 0
}

// Holder returns the host that leases an address; empty if none does.
func (h Leases) Holder(pool cluster.PoolKey, ip netip.Addr) cluster.HostID {
	b := h.pools[pool]
	for _, bits := range b.lengths {
		p, err := ip.Prefix(bits)
		if err != nil {
			continue // of the other family
		}
		if l, ok := b.leases[p]; ok && l.Covers(ip) {
			return l.Holder
		}
	}
	return ""
}

// withoutLease is what all hosts of the network report of an address that is used without a
// lease.
func withoutLease(s *Segment, ip netip.Addr, by, holder string) Problem {
	lease := "which has no lease of it"
	if holder != "" {
		lease = "but leased to " + holder
	}
	return Problem{
		Network: intent.PoolText(s.Pools),
		Cause:   fmt.Sprintf("%s is used by %s, %s: others do not send to it there", ip, by, lease),
		Remedy:  "restart that container, so that it gets another address",
		Alarm:   true,
	}
}

// resolveDuplicates settles who has an address or a MAC that several endpoints claim. An own
// endpoint wins on its host; then the higher lease wins, then a host that is alive, then the
// lower id. The claims of the others are zero in the result.
func resolveDuplicates(s *Segment, remotes []remote, c Cluster, plan *Plan) []remote {
	byIP, byMAC := make(map[netip.Addr]*remote, len(remotes)), make(map[cluster.MAC]*remote, len(remotes))
	for i := range remotes {
		p := &remotes[i]
		if p.IsHost() {
			continue
		}
		if first := byMAC[p.MAC]; !p.MAC.IsZero() && (first == nil || p.beats(first, max(p.Lease4, p.Lease6), max(first.Lease4, first.Lease6))) {
			byMAC[p.MAC] = p
		}
		for _, ip := range p.addrs() {
			if first := byIP[ip]; first == nil || p.beats(first, p.lease(ip), first.lease(ip)) {
				byIP[ip] = p
			}
		}
	}
	// loses reports whether p loses a claim, and adds the problem.
	loses := func(p *remote, own *intent.Endpoint, winner *remote, what fmt.Stringer) bool {
		switch {
		case own != nil:
			plan.Problems = append(plan.Problems, duplicate(s, what, endpointText(c.HostName(c.Host), cluster.EndpointIDOf(own.ID), ""), p.text(c)))
		case winner == p:
			return false
		case winner.Host != p.Host:
			plan.Problems = append(plan.Problems, duplicate(s, what, winner.text(c), p.text(c)))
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
			if e.Joined() && !s.CutOff[e.ID] {
				plan.Owners[Address{s.Cluster, a.Addr()}] = e.MAC
			}
		}
	}
	return out
}

func (p *remote) beats(q *remote, mine, theirs uint64) bool {
	if mine != theirs {
		return mine > theirs
	}
	if p.alive != q.alive {
		return p.alive
	}
	return cmp.Or(cmp.Compare(p.Host, q.Host), slices.Compare(p.Endpoint[:], q.Endpoint[:])) < 0
}

// duplicate is what all hosts of the network report, in the same words.
func duplicate(s *Segment, what fmt.Stringer, a, b string) Problem {
	return Problem{
		Network: intent.PoolText(s.Pools),
		Cause:   fmt.Sprintf("%s is held twice: by %s and by %s", what, min(a, b), max(a, b)),
		Remedy:  "remove one of the two",
		Alarm:   true,
	}
}

// endpointText names an endpoint for people. The host comes first, for sorting.
func endpointText(host string, id cluster.EndpointID, name string) string {
	text := fmt.Sprintf("%s with endpoint %s", host, id.String()[:12])
	if name != "" {
		text += " (container " + name + ")"
	}
	return text
}

// CutOff lists the endpoints of a network that use an address without a lease, and reports
// those in containers. Endpoints whose address the host needs for itself are among them, too.
// Their interfaces are set down and other hosts do not hear of them, so that whoever leases the
// address now is reached. They come back when the address is leased to this host again.
//
// A veth is set down at its host end, by the plan. A macvlan or ipvlan interface has no end
// here: package reconcile disconnects it inside its sandbox, and marks it there, since the mark
// outlives the plugin. All endpoints in a LAN are cut off in that way while this host is
// cut off as a whole (World.HostCutOff); there, no tunnel can be taken down instead.
func (w World) CutOff(n intent.Merged, leases Leases, plan *Plan) map[string]bool {
	out := map[string]bool{}
	for _, e := range n.Endpoints {
		if _, taken := w.takenBy(n.Network, e); taken { // reportOverlap says so
			out[e.ID] = true
		}
	}
	if n.Options.Foreign || len(w.Revoked) == 0 {
		return out
	}
	for _, e := range n.Endpoints {
		for a, pool := range n.PoolsOf(e) {
			name, revoked := w.Revoked[pool][a]
			if !revoked {
				continue
			}
			out[e.ID] = true
			if !e.Joined() {
				continue
			}
			holder := leases.Holder(pool, a)
			text := "this host has no lease of it any more"
			if holder != "" && holder != w.Host {
				text = "it is leased to " + w.holderName(holder)
			}
			plan.Problems = append(plan.Problems, Problem{
				Network: intent.PoolText(n.Pools),
				Cause: fmt.Sprintf("address %s of container %s here (endpoint %s) is cut off: %s",
					a, cmp.Or(name, "in sandbox "+e.Sandbox), intent.ShortID(e.ID), text),
				Remedy: "restart that container, so that it gets another address",
				Alarm:  true,
			})
		}
	}
	return out
}
