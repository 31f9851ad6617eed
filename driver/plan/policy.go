package plan

import (
	"net/netip"
	"slices"

	"github.com/isthmus-net/isthmus/driver/intent"
	"github.com/isthmus-net/isthmus/internal/cluster"
	"github.com/isthmus-net/isthmus/internal/policy"
)

// Policies returns the endpoints that have a list, by ID. local contains the records of this
// host's containers with their names.
func (input Input) Policies(segments []*Segment, local map[cluster.RecordKey]cluster.Record) map[string]policy.Endpoint {
	out := map[string]policy.Endpoint{}
	var internal []netip.Prefix
	for _, s := range segments {
		var directory *policy.Directory
		for _, e := range s.Endpoints {
			if e.Allow.IsZero() || e.Gone {
				continue
			}
			if directory == nil && len(e.Allow.Names()) > 0 {
				directory = input.directory(s, local)
			}
			if internal == nil && e.Allow.UsesInternet() {
				internal = input.publicSubnets()
			}
			out[e.ID] = policy.Endpoint{Lists: e.Allow, Sandbox: e.Sandbox, Addrs: e.IPs(), Subnets: s.Prefixes(), Directory: directory, Internal: internal}
		}
	}
	if len(out) > 0 {
		addOtherNetworks(out, segments)
	}
	return out
}

// directory returns the containers that may use their addresses in a network, including those on failed hosts.
func (input Input) directory(s *Segment, local map[cluster.RecordKey]cluster.Record) *policy.Directory {
	d := &policy.Directory{Complete: !input.GossipPending && input.FenceReason == ""}
	add := func(r cluster.Record, addrs []netip.Addr) {
		// Docker gives every container at least its name and its short ID. A single name comes from a plugin request.
		names, id := r.Names.List(), intent.ShortID(r.Endpoint.String())
		for _, a := range addrs {
			d.Add(policy.Member{Addr: a, Endpoint: id}, names, len(names) > 1)
		}
	}
	for _, r := range s.Remotes {
		add(r.Record, r.addrs())
	}
	for _, e := range s.Endpoints {
		r := e.Record(s.Cluster)
		if e.Joined() && !s.Fenced[e.ID] {
			r.Names = local[r.Key()].Names
		} else {
			r.Endpoint = cluster.EndpointID{} // the address belongs to no container that could keep a name
		}
		add(r, e.IPs())
	}
	return d
}

// publicSubnets returns the sorted subnets and host addresses of the cluster that would otherwise count as the internet.
func (input Input) publicSubnets() []netip.Prefix {
	out := []netip.Prefix{}
	add := func(p netip.Prefix) {
		if p.IsValid() && !policy.IsSpecial(p) {
			out = append(out, p)
		}
	}
	for _, host := range append(input.OtherHosts(), input.Host) {
		info := input.Member(host).Info
		for _, a := range []netip.Addr{input.VtepOf(host), info.Global6, info.Router} {
			add(netip.PrefixFrom(a, a.BitLen()))
		}
	}
	if input.ClusterState != nil {
		for pool := range input.ClusterState.Pools {
			add(pool.Prefix)
		}
	}
	slices.SortFunc(out, netip.Prefix.Compare)
	return slices.Compact(out)
}

// addOtherNetworks adds the other isthmus networks of each endpoint's container.
func addOtherNetworks(endpoints map[string]policy.Endpoint, segments []*Segment) {
	bySandbox := map[string][]string{}
	for id, e := range endpoints {
		if e.Sandbox != "" {
			bySandbox[e.Sandbox] = append(bySandbox[e.Sandbox], id)
		}
	}
	for _, s := range segments {
		var hosts []netip.Addr
		for _, other := range s.Endpoints {
			for _, id := range bySandbox[other.Sandbox] {
				if id == other.ID {
					continue
				}
				e := endpoints[id]
				if e.Others == nil {
					e.Others = map[netip.Addr][]netip.Prefix{}
				}
				for _, a := range other.IPs() {
					e.Others[a] = s.Prefixes()
				}
				if hosts == nil {
					hosts = s.addrsOfHosts()
				}
				e.Hosts = slices.Concat(e.Hosts, hosts)
				endpoints[id] = e
			}
		}
	}
}

// addrsOfHosts returns the sorted addresses that the cluster's hosts have in the network.
func (s *Segment) addrsOfHosts() []netip.Addr {
	out := append([]netip.Addr{}, s.HostAddrs...)
	if intent.HostGateway(s.Def) {
		out = append(out, s.Gateways...)
	}
	for _, r := range s.Remotes {
		if r.IsHost() {
			out = append(out, r.addrs()...)
		}
	}
	slices.SortFunc(out, netip.Addr.Compare)
	return out
}
