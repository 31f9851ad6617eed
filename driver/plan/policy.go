package plan

import (
	"cmp"
	"hash/crc32"
	"net/netip"
	"slices"
	"strings"

	"github.com/isthmus-net/isthmus/driver/intent"
	"github.com/isthmus-net/isthmus/internal/cluster"
	"github.com/isthmus-net/isthmus/internal/container"
	"github.com/isthmus-net/isthmus/internal/policy"
	"github.com/isthmus-net/isthmus/internal/problem"
)

// Policies returns the endpoints that need tables or may still have them, by ID. local contains the records of this
// host's containers with their names. protected has an entry for each guarded network.
func (input Input) Policies(segments []*Segment, local map[cluster.RecordKey]cluster.Record, protected map[uint32]policy.Protected) map[string]policy.Endpoint {
	out := map[string]policy.Endpoint{}
	var internal []netip.Prefix
	for _, s := range segments {
		var directory *policy.Directory
		addrs, isGuarded := protected[s.Cluster]
		for _, e := range s.Endpoints {
			hasGuard := (isGuarded || s.IsGuarded) && !e.Discovered
			mayHaveTables := hasGuard || e.MayHaveTables()
			if !mayHaveTables || e.Gone {
				continue
			}
			if e.Allow.IsZero() {
				out[e.ID] = policy.Endpoint{Sandbox: e.Sandbox, Addrs: e.IPs(), Protected: addrs}
				continue
			}
			if directory == nil && len(e.Allow.Names()) > 0 {
				directory = input.directory(s, local)
			}
			if internal == nil && e.Allow.UsesInternet() {
				internal = input.publicSubnets()
			}
			out[e.ID] = policy.Endpoint{
				Lists:        e.Allow,
				Sandbox:      e.Sandbox,
				Addrs:        e.IPs(),
				Subnets:      s.Prefixes(),
				Directory:    directory,
				Internal:     internal,
				HostsPending: !input.HasAllRecords(),
				Protected:    policy.Protected{Sources: addrs.Sources, Inside: s.unlessLAN(s.Prefixes())},
				LocalDNS:     e.UsesHostDNS && e.Allow.To.ReachesOnly(s.unlessLAN(addrs.Sources)),
			}
		}
	}
	if len(out) > 0 {
		addOtherNetworks(out, segments)
	}
	return out
}

// unlessLAN returns subnets that contain only containers and their hosts, or nil if the network also contains other machines.
func (s *Segment) unlessLAN(subnets []netip.Prefix) []netip.Prefix {
	if s.Kind() == intent.LAN {
		return nil
	}

	return subnets
}

// HasAllRecords reports whether a record that this host lacks can be assumed not to exist.
func (input Input) HasAllRecords() bool { return !input.GossipPending && input.FenceReason == "" }

// directory returns the containers that may use their addresses in a network, including those on failed hosts.
func (input Input) directory(s *Segment, local map[cluster.RecordKey]cluster.Record) *policy.Directory {
	d := &policy.Directory{Complete: input.HasAllRecords(), Domains: s.usedDomains(), Local: map[netip.Addr]bool{}}
	services := s.Services.Services()

	add := func(r cluster.Record, addrs []netip.Addr) {
		hasAllNames := r.HasAllNames()
		names := container.PolicyNames(r, services)
		id := cluster.ShortID(r.Endpoint.String())
		for _, a := range addrs {
			d.Add(policy.Member{Addr: a, Endpoint: id}, names, hasAllNames)
		}
	}
	for _, r := range s.Remotes {
		add(r.namedRecord(), r.addrs())
	}
	for _, e := range s.Endpoints {
		r := e.Record(s.Cluster)
		if e.Joined() && !s.Fenced[e.ID] {
			named := local[r.Key()]
			r.Name = named.Name
			r.Names = named.Names
			r.Services = named.Services
			r.ServicesPending = named.ServicesPending

			for _, a := range e.IPs() {
				d.Local[a] = true
			}
		} else {
			r.Endpoint = cluster.EndpointID{} // the address belongs to no container that could keep a name
		}
		add(r, e.IPs())
	}
	return d
}

// usedDomains returns the names of the network that local lists use in entries of the form NAME.NETWORK.
func (s *Segment) usedDomains() (out []string) {
	for _, e := range s.Endpoints {
		domain := strings.ToLower(cmp.Or(e.NetworkName, s.Name))
		isUsed := domain != "" && strings.Contains(string(e.Allow.From+e.Allow.To), "."+domain)

		if isUsed && !slices.Contains(out, domain) {
			out = append(out, domain)
		}
	}

	return out
}

// HasLists reports whether a local endpoint has a list.
func (s *Segment) HasLists() bool {
	return slices.ContainsFunc(s.Endpoints, func(e intent.Endpoint) bool { return !e.Allow.IsZero() })
}

// EndpointsByAddr returns the local and remote endpoints of the network.
func (s *Segment) EndpointsByAddr() map[netip.Addr]cluster.EndpointID {
	out := map[netip.Addr]cluster.EndpointID{}

	for _, r := range s.Remotes {
		for _, a := range r.addrs() {
			if !r.IsHost() {
				out[a] = r.Endpoint
			}
		}
	}

	for _, e := range s.Endpoints {
		for _, a := range e.IPs() {
			out[a] = cluster.EndpointIDOf(e.ID)
		}
	}

	return out
}

// checksSources reports whether a list on some host depends on the source addresses of the network's containers.
func (s *Segment) checksSources() bool {
	return s.HasLists() || slices.ContainsFunc(s.Remotes, func(r remote) bool { return r.Restricted })
}

// defaultsDigest returns the value of cluster.Record.DefaultLists for this host.
func (s *Segment) defaultsDigest() uint32 {
	if s.Options.Allow.IsZero() && s.restrictionsText() == "" && len(s.hostsWithOtherDefaults()) == 0 {
		return 0
	}

	return s.protectionDigest()
}

// protectionDigest equals the digest of the default lists unless the network has restrictions. Hosts compare their
// digests, so future releases must compute the same number.
func (s *Segment) protectionDigest() uint32 {
	return max(1, crc32.Update(s.Options.Allow.Digest(), crc32.IEEETable, []byte(s.restrictionsText())))
}

func (s *Segment) hostsWithOtherDefaults() (out []cluster.HostID) {
	if len(s.DockerIDs) == 0 { // The options of an orphaned network are unknown.
		return nil
	}

	own := s.protectionDigest()
	for _, r := range s.Remotes {
		if r.DefaultLists != 0 && r.DefaultLists != own {
			out = append(out, r.Host)
		}
	}
	slices.Sort(out)

	return out
}

// reportOtherDefaults reports the hosts on which the network has other default lists.
func (plan *Plan) reportOtherDefaults(s *Segment, input Input) {
	var hosts []problem.Host
	for _, host := range s.hostsWithOtherDefaults() {
		hosts = append(hosts, input.ProblemHost(host)...)
	}

	if len(hosts) > 0 {
		plan.report(s.Pools, problem.New(problem.PolicyDiffers, problem.Facts{Hosts: hosts, Seen: s.Options.Allow.Text() + s.restrictionsText()}))
	}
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
		if e.Sandbox != "" && !e.IsZero() {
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
				e.LocalDNS = e.LocalDNS && s.Kind() != intent.LAN
				endpoints[id] = e
			}
		}
	}
}

// addrsOfHosts returns the sorted addresses that the cluster's hosts have in the network.
func (s *Segment) addrsOfHosts() []netip.Addr {
	out := append([]netip.Addr{}, s.HostAddrs...)
	if s.IsHostRouted() {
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
