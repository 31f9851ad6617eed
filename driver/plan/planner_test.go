package plan

import (
	"fmt"
	"maps"
	"net/netip"
	"reflect"
	"slices"
	"strings"
	"testing"

	"github.com/google/go-cmp/cmp"
	"pgregory.net/rapid"

	"github.com/isthmus-net/isthmus/driver/intent"
	"github.com/isthmus-net/isthmus/driver/kernel"
	"github.com/isthmus-net/isthmus/internal/cluster"
)

// changing simulates a host with three peers and networks of several kinds. Changes never modify data that an earlier
// Input refers to.
type changing struct {
	in *intent.Intent
	w  Input
}

var (
	otherHosts = []cluster.HostID{"a", "b", "c"}
	someKinds  = []intent.Network{
		{Def: cluster.Definition{Mode: intent.ModeVXLAN}},
		{Def: cluster.Definition{Mode: intent.ModeVXLAN, Encrypt: intent.EncryptWireGuard, ARP: "flood"}},
		{Def: cluster.Definition{Mode: intent.ModeVXLAN, Gateway: "host:a"}, Options: intent.Options{Attach: "bridge", Internal: true}},
		{Def: cluster.Definition{Mode: intent.ModeVXLAN, Gateway: "host"}, Options: intent.Options{Attach: "bridge"}},
		{Def: cluster.Definition{Mode: intent.ModeHostGW, Fallback: "vxlan"}},
		{Def: cluster.Definition{Mode: intent.ModeHostGW, Fallback: "none"}},
		{Def: cluster.Definition{Mode: intent.ModeRouted, Fallback: "ipip"}, Options: intent.Options{BGP: true}},
		{Def: cluster.Definition{Mode: intent.ModeRouted, Fallback: "none", Encrypt: intent.EncryptWireGuard}},
	}
)

func addressIn(network uint32, last int) netip.Addr {
	return netip.AddrFrom4([4]byte{10, byte(network), 0, byte(last)})
}

func poolOf(network uint32) cluster.PoolKey {
	return cluster.PoolKey{Prefix: netip.PrefixFrom(addressIn(network, 0), 24)}
}

func newChanging() *changing {
	c := &changing{in: &intent.Intent{Networks: map[string]intent.Network{}, Endpoints: map[string]intent.Endpoint{}}}
	c.w = Input{Host: "self", VTEP: netip.MustParseAddr("192.0.2.100"), Port: 8475, MTU: 1500}
	r := &cluster.State{Index: 100, Hosts: map[cluster.HostID]cluster.Host{}, Networks: map[uint32]cluster.Network{}}
	for i, n := range someKinds {
		n.Cluster = uint32(i + 1)
		n.ID, n.Pools, n.Def.VNI = fmt.Sprint(n.Cluster), []cluster.PoolKey{poolOf(n.Cluster)}, 4096+n.Cluster
		if intent.HostGateway(n.Def) {
			n.Gateways, n.HostAddrs = []netip.Addr{addressIn(n.Cluster, 254)}, []netip.Addr{addressIn(n.Cluster, 33)}
		}
		c.in.Networks[n.ID], r.Networks[n.Cluster] = n, cluster.Network{ID: n.Cluster, Pools: n.Pools, Def: n.Def, Holders: otherHosts}
		for h, host := range append(otherHosts, "self") {
			r.Leases = r.Leases.With(cluster.Lease{ID: uint64(10*i + h + 1), Pool: n.Pools[0], Holder: host, Block: netip.PrefixFrom(addressIn(n.Cluster, 8*h+8), 29)})
		}
	}
	for h, host := range otherHosts {
		info := cluster.HostInfo{Name: string(host), VTEP: netip.AddrFrom4([4]byte{192, 0, 2, byte(h + 1)}), MTU: 1500}
		s := cluster.Stream{Owner: host, Info: info, Records: map[cluster.RecordKey]cluster.Record{}}
		for id := range r.Networks {
			for _, record := range []cluster.Record{hostIn(id, h), endpointOf(id, h, 1)} {
				s.Records[record.Key()] = record
			}
		}
		r.Hosts[host] = cluster.Host{ID: host, Name: info.Name, VTEP: info.VTEP, Session: 1}
		c.w.Members, c.w.Streams = append(c.w.Members, cluster.Member{ID: host, State: cluster.Alive, Info: info}), append(c.w.Streams, s)
	}
	c.w.Members = append(c.w.Members, cluster.Member{ID: "self", State: cluster.Alive})
	c.w.ClusterState = r
	return c
}

func endpointOf(network uint32, host, number int) cluster.Record {
	return cluster.Record{
		Network: network, Endpoint: cluster.EndpointIDOf(fmt.Sprint(network, host, number)), MAC: cluster.MAC{2, byte(network), byte(host), byte(number)},
		IPv4: addressIn(network, 8*host+8+number), Lease4: uint64(10*(int(network)-1) + host + 1),
	}
}

// hostIn returns a host's own record, which has an address if the network is routed.
func hostIn(network uint32, host int) cluster.Record {
	r := cluster.Record{Network: network}
	if e := endpointOf(network, host, 7); intent.KindOf(someKinds[network-1].Def.Mode) == intent.Routed {
		r.IPv4, r.Lease4 = e.IPv4, e.Lease4
	}
	return r
}

func toggle[K comparable, V any](m map[K]V, key K, val V) map[K]V {
	out := map[K]V{}
	maps.Copy(out, m)
	if _, ok := m[key]; ok {
		delete(out, key)
	} else {
		out[key] = val
	}
	return out
}

// changes returns every kind of input change for a network and a host. Most changes undo themselves when applied a
// second time.
func (c *changing) changes(network uint32, h, number int) map[string]func() {
	input, host, id := &c.w, otherHosts[h], fmt.Sprint(network)
	r := *input.ClusterState
	input.ClusterState, input.Members, input.Streams = &r, slices.Clone(input.Members), slices.Clone(input.Streams)
	c.in = &intent.Intent{Networks: maps.Clone(c.in.Networks), Endpoints: c.in.Endpoints}
	r.Hosts, r.Networks = maps.Clone(r.Hosts), maps.Clone(r.Networks)
	s, m, registered, agreed, own := &cluster.Stream{}, &input.Members[h], r.Hosts[host], r.Networks[network], endpointOf(network, 3, 2+number)
	agreed.ID = network
	agreed.Pools = []cluster.PoolKey{poolOf(network)}
	if h < len(input.Streams) {
		s = &input.Streams[h]
	}
	record := func(change func(*cluster.Record)) func() {
		return func() {
			e := endpointOf(network, h, number)
			change(&e)
			s.Records = toggle(s.Records, e.Key(), e)
		}
	}
	return map[string]func(){
		"nothing":       func() {},
		"endpoint":      record(func(*cluster.Record) {}),
		"address twice": record(func(e *cluster.Record) { e.IPv4 = addressIn(network, 9) }),
		"lease to come": record(func(e *cluster.Record) { e.IPv4, e.Lease4 = addressIn(network, 200), r.Index+1 }),
		"narrow path":   record(func(e *cluster.Record) { *e = cluster.Record{Network: network, PathMTU: 1400} }),
		"tunnel": record(func(e *cluster.Record) {
			*e = cluster.Record{Tunnel: cluster.TunnelEnd{Key: cluster.WireGuardKey{byte(h + 1)}, Port: 1}}
		}),
		"block": record(func(e *cluster.Record) {
			*e = cluster.Record{Claim: cluster.Claim{Lease: e.Lease4, Pool: poolOf(network)}}
		}),
		"endpoint moves": func() { record(func(*cluster.Record) {})(); record(func(e *cluster.Record) { e.MAC[5]++ })() },
		"host moves":     func() { s.Info.VTEP = s.Info.VTEP.Next().Next().Next() },
		"stream ends":    func() { input.Streams = input.Streams[:max(2, len(input.Streams)-1)] },
		"host fails": func() {
			m.State = map[bool]cluster.MemberState{true: cluster.Failed, false: cluster.Alive}[m.State == cluster.Alive]
		},
		"probe": func() { input.Forwarding = toggle(input.Forwarding, HostCheck{Host: host}, number == 3) },
		"plugin restarts": func() {
			s.Info.Stopped = !s.Info.Stopped
			m.Info.Stopped = s.Info.Stopped
			registered.Session += 2
			r.Hosts[host] = registered
		},
		"member joins": func() {
			joined := cluster.Member{ID: cluster.HostID(fmt.Sprint("new", len(input.Members))), State: cluster.Alive}
			joined.Info.VTEP = netip.AddrFrom4([4]byte{198, 51, 100, byte(len(input.Members))})
			input.Members = append(input.Members, joined)
			input.Paths = toggle(input.Paths, Target{Host: joined.ID, V4: true}, Path{Via: joined.Info.VTEP})
		},
		"unregistered network": func() { delete(r.Networks, network) },
		"own MTU from gossip":  func() { input.MTU = 0 },
		"other route":          func() { input.OtherRoutes = []kernel.OtherRoute{{Dst: netip.PrefixFrom(addressIn(5, 99), 32)}} },
		"link of a host":       func() { m.Info.MTU = 1500 - 50*number },
		"session":              func() { registered.Session ^= 1; r.Hosts[host] = registered },
		"index":                func() { r.Index++ },
		"lease ends":           func() { r.Leases = r.Leases.Without(endpointOf(network, h, 0).Lease4) },
		"holders":              func() { agreed.Holders = otherHosts[:number]; r.Networks[network] = agreed },
		"route_to": func() {
			agreed.Def.RouteTo = []string{"", poolOf(3).Prefix.String()}[number%2]
			r.Networks[network] = agreed
		},
		"path": func() { input.PathMTU = toggle(input.PathMTU, host, 1300) },
		"direct path": func() {
			input.Paths = toggle(input.Paths, Target{Host: host, V4: true}, Path{Via: m.Info.VTEP, Dev: "eth0", Native: number > 1, OwnTable: number%2 > 0})
		},
		"claim": func() {
			claim := cluster.Claim{Pool: poolOf(network), Block: netip.PrefixFrom(addressIn(network, 32+8*number), 29)}
			input.Claims = append(slices.Clone(input.Claims[min(len(input.Claims), number%2):]), claim)
		},
		"subnet of another": func() {
			n := newChanging().in.Networks[id]
			n.Pools = []cluster.PoolKey{poolOf(uint32(number + 4))}
			c.in.Networks[id] = n
		},
		"dead gateway": func() { input.DeadGateways = toggle(input.DeadGateways, host, true) },
		"partial":      func() { input.GossipPending = !input.GossipPending },
		"cut off":      func() { input.FenceReason = strings.Repeat("why", number%2) },
		"revoked":      func() { input.Unleased = toggle(input.Unleased, poolOf(network), map[netip.Addr]string{own.IPv4: ""}) },
		"links": func() {
			input.Links = []kernel.Device{{Name: "eth0", Up: true, Addrs: []netip.Prefix{netip.PrefixFrom(input.VTEP, 24), netip.PrefixFrom(own.IPv4, 28)}[:1+number%2]}}
		},
		"container": func() {
			e := intent.Endpoint{ID: fmt.Sprint("own", id, number), Network: id, MAC: own.MAC, IPv4: netip.PrefixFrom(own.IPv4, 24), Sandbox: "/s", Lease4: own.Lease4}
			c.in.Endpoints = toggle(c.in.Endpoints, e.ID, e)
		},
		"container with a list": func() {
			e := intent.Endpoint{ID: fmt.Sprint("own", id, number), Network: id, MAC: own.MAC, IPv4: netip.PrefixFrom(own.IPv4, 24), Sandbox: "/s", Lease4: own.Lease4}
			e.Allow.From = "a"
			c.in.Endpoints = toggle(c.in.Endpoints, e.ID, e)
		},
		"orphan": func() {
			found := kernel.SandboxInterface{Sandbox: "/o", Kind: kernel.Macvlan, LowerLink: VXLANDevice(4096 + network), MAC: cluster.MAC{2, 99}}
			input.Orphans = []FoundInterface{{SandboxInterface: found}}
			delete(c.in.Networks, id)
		},
		"host without networks": func() {
			s.Records = nil
			for id, n := range r.Networks {
				n.Holders = slices.DeleteFunc(slices.Clone(n.Holders), func(other cluster.HostID) bool { return other == host })
				r.Networks[id] = n
			}
		},
		"network": func() { c.in.Networks = toggle(c.in.Networks, id, newChanging().in.Networks[id]) },
	}
}

// draw applies one of the named changes, or any change if there are no names.
func (c *changing) draw(t *rapid.T, names ...string) {
	network := rapid.Uint32Range(1, uint32(len(someKinds))).Draw(t, "network")
	h := rapid.IntRange(0, 2).Draw(t, "host")
	number := rapid.IntRange(0, 3).Draw(t, "number")

	all := c.changes(network, h, number)
	s := &c.w.Streams[h%len(c.w.Streams)]

	changeRecord := func(key cluster.RecordKey) {
		r, exists := s.Records[key]
		changeField(t, &r)

		if exists && r.Key() == key {
			s.Records = maps.Clone(s.Records)
			s.Records[key] = r
		}
	}

	all["endpoint field"] = func() { changeRecord(endpointOf(network, h, 1).Key()) }
	all["host record field"] = func() { changeRecord(hostIn(network, h).Key()) }
	all["stream field"] = func() { changeField(t, &s.Info) }
	all["member field"] = func() { changeField(t, &c.w.Members[number%len(c.w.Members)]) }
	all["registered field"] = func() {
		host := c.w.ClusterState.Hosts[otherHosts[h]]
		changeField(t, &host)
		c.w.ClusterState.Hosts[otherHosts[h]] = host
	}

	if len(names) == 0 {
		names = slices.Sorted(maps.Keys(all))
	}

	all[rapid.SampledFrom(names).Draw(t, "change")]()
}

// normalize sorts or clears the fields of a plan that are unordered, or unused after planning.
func normalize(p Plan) Plan {
	p.UnchangedLinks = nil

	text := func(r remote) string {
		return fmt.Sprint(r.Endpoint, r.IPv4, r.Lease4, r.Lease6, r.Restricted, r.NetworkNames, *r.remoteDetails)
	}

	for _, s := range p.Segments {
		s.earlier = nil
		slices.SortFunc(s.Remotes, func(a, b remote) int {
			if a.Host != b.Host {
				return strings.Compare(string(a.Host), string(b.Host))
			}

			return strings.Compare(text(a), text(b))
		})
	}

	return p
}

func requireEqual(t *rapid.T, want, got any) {
	if !reflect.DeepEqual(want, got) {
		t.Fatal(cmp.Diff(want, got, cmp.Exporter(func(reflect.Type) bool { return true })))
	}
}

// TestPlannerMatchesMake checks that, after any sequence of changes, a Planner's plan plus the entries that it omitted
// equals the plan from Make.
func TestPlannerMatchesMake(t *testing.T) {
	t.Run("all changes", func(t *testing.T) { checkPlanner(t) })

	t.Run("hosts", func(t *testing.T) {
		checkPlanner(t, "member field", "registered field", "stream field", "session", "holders", "host without networks",
			"unregistered network", "own MTU from gossip", "other route", "link of a host", "direct path", "member field")
	})

	t.Run("liveness", func(t *testing.T) {
		checkPlanner(t, "host fails", "probe", "path", "narrow path", "dead gateway", "plugin restarts", "member field")
	})
}

func checkPlanner(t *testing.T, changes ...string) {
	cached := 0
	rapid.Check(t, func(t *rapid.T) {
		c, p := newChanging(), Planner{}
		for h := range otherHosts { // a network with a problem is not cached
			c.changes(4, h, 3)["direct path"]()
		}
		var last Plan
		for range 25 {
			c.draw(t, changes...)
			got, want := p.Make(c.in, c.w), Make(c.in, c.w)
			for key := range got.State {
				if key.IsEntry() && got.UnchangedLinks[key.Dev] {
					t.Fatalf("the plan contains %s of a cached network", key)
				}
			}
			for key, o := range last.State {
				if key.IsEntry() && got.UnchangedLinks[key.Dev] {
					got.State[key] = o
					cached++
				}
			}
			for at, mac := range last.Owners {
				if slices.ContainsFunc(got.Segments, func(s *Segment) bool { return s.Cluster == at.Network && got.UnchangedLinks[s.Device] }) {
					got.Owners[at] = mac
				}
			}
			requireEqual(t, normalize(want), normalize(got))
			last = got
		}
	})
	if cached == 0 {
		t.Error("no network was cached")
	}
}

// TestChangesInvalidateTheirNetworks checks that each change causes only the affected networks to be planned again.
func TestChangesInvalidateTheirNetworks(t *testing.T) {
	for change, want := range map[string]string{
		"nothing": "", "index": "", "endpoint": "4 5", "holders": "4 5", "container": "4 5", "claim": "5", "direct path": "5 6 7 8",
		"host fails": "3", "probe": "3", "plugin restarts": "3", "member joins": "3", "link of a host": "1 2 3 4 5 6 7 8",
	} {
		c, p := newChanging(), Planner{}
		for h := range otherHosts { // a network with a problem is not cached
			c.changes(4, h, 3)["direct path"]()
		}
		p.Make(c.in, c.w)
		c.changes(4, 1, 2)[change]()
		c.changes(5, 2, 2)[change]()
		var awake []string
		plan := p.Make(c.in, c.w)
		for _, s := range plan.Segments {
			if !plan.UnchangedLinks[s.Device] {
				awake = append(awake, s.ID)
			}
		}
		if got := strings.Join(awake, " "); got != want {
			t.Errorf("%s: planned %s, want %s", change, got, want)
		}
		if p.Invalidate(map[string]bool{VXLANDevice(4097): true}); p.Make(c.in, c.w).UnchangedLinks[VXLANDevice(4097)] {
			t.Errorf("%s: a network is cached although its interface changed", change)
		}
	}
}

// TestPairSecret checks that two hosts derive the same preshared key, even if one runs an earlier release.
func TestPairSecret(t *testing.T) {
	const want = "QKqIdqFYq35w6EP+m4n+e0qOOt7bnnazkyUvcYLoBTI="
	for _, pair := range [][2]cluster.HostID{{"a", "b"}, {"b", "a"}} {
		if got := cluster.WireGuardKey(pairSecret(cluster.WireGuardKey{1}, pair[0], pair[1])).String(); got != want {
			t.Errorf("%v: %s, want %s", pair, got, want)
		}
	}
}

// TestNetworkWithoutHoldersIsReplanned checks that the cache distinguishes a network that the cluster state lacks from a
// network without holders. Their routes differ; see remoteBlocks.
func TestNetworkWithoutHoldersIsReplanned(t *testing.T) {
	c, p := newChanging(), Planner{}
	c.changes(8, 0, 0)["unregistered network"]()
	p.Make(c.in, c.w)

	c.changes(8, 0, 0)["holders"]()

	if plan := p.Make(c.in, c.w); plan.UnchangedLinks[plan.Segments[7].Device] {
		t.Error("the network is still cached")
	}
}
