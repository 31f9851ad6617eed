package plan_test

import (
	"fmt"
	"maps"
	"net/netip"
	"slices"
	"testing"

	"github.com/isthmus-net/isthmus/driver/intent"
	"github.com/isthmus-net/isthmus/driver/kernel"
	"github.com/isthmus-net/isthmus/driver/plan"
	"github.com/isthmus-net/isthmus/internal/cluster"
)

// BenchmarkPlanDiff measures one reconcile without the kernel, for one network with 10,000 remote endpoints. Their
// entries are either already installed (still) or all new (fresh).
func BenchmarkPlanDiff(b *testing.B) {
	in, v := large(1, 10_000)
	want := plan.Make(in, v).State
	for name, have := range map[string]kernel.State{"still": want, "fresh": {}} {
		b.Run(name, func(b *testing.B) {
			b.ReportAllocs()
			for b.Loop() {
				ops := kernel.Diff(have, plan.Make(in, v).State, kernel.Options{})
				if name == "still" && len(ops) > 0 {
					b.Fatalf("%d operations for nothing", len(ops))
				}
			}
		})
	}
}

// BenchmarkIncrementalPlan measures a reconcile without the kernel, for 100 networks with 100,000 remote endpoints. It
// compares a full resync with an update after one endpoint was added or removed.
func BenchmarkIncrementalPlan(b *testing.B) {
	for _, kind := range []string{"audit", "endpoint"} {
		b.Run(kind, func(b *testing.B) {
			in, v := large(100, 1000)
			var p plan.Planner
			records := [2]map[cluster.RecordKey]cluster.Record{v.Streams[0].Records, maps.Clone(v.Streams[0].Records)}
			delete(records[1], slices.Collect(maps.Keys(records[1]))[0])
			p.Make(in, v)
			for i := 1; b.Loop(); i++ {
				if v.Streams[0].Records = records[i%2]; kind == "audit" {
					p.InvalidateAll()
				}
				want := p.Make(in, v)
				v.FastFlows(nil, want.Segments...)
				kernel.Diff(want.State, want.State, kernel.Options{})
			}
		})
	}
}

// BenchmarkRemoteStart measures planning one network with 5,000 remote endpoints after one was added or removed.
func BenchmarkRemoteStart(b *testing.B) {
	in, v := large(1, 5000)
	records := [2]map[cluster.RecordKey]cluster.Record{v.Streams[0].Records, maps.Clone(v.Streams[0].Records)}
	delete(records[1], slices.Collect(maps.Keys(records[1]))[0])

	var p plan.Planner
	b.ReportAllocs()

	for i := 0; b.Loop(); i++ {
		v.Streams[0].Records = records[i%2]
		p.Make(in, v)
	}
}

// BenchmarkPlan100Networks measures planning 100 networks with 10,000 records in total.
func BenchmarkPlan100Networks(b *testing.B) {
	in, v := large(100, 100)
	b.ReportAllocs()
	for b.Loop() {
		plan.Make(in, v)
	}
}

// BenchmarkPlanRouted measures planning two host-gw networks with 1,000 hosts, each of which has a block in both. A
// host computes this plan every second to determine which hosts to ping.
func BenchmarkPlanRouted(b *testing.B) {
	in, v := routedOver(1000)
	b.ReportAllocs()
	for b.Loop() {
		if d := plan.Make(in, v); len(d.Segments[0].Paths) != 1000 {
			b.Fatalf("%d ways", len(d.Segments[0].Paths))
		}
	}
}

// large returns the input for the given number of networks. Each has remote endpoints on 20 hosts, and 10 local
// endpoints.
func large(networks, records int) (*intent.Intent, plan.Input) {
	in := &intent.Intent{Networks: map[string]intent.Network{}, Endpoints: map[string]intent.Endpoint{}}
	v := plan.Input{Host: "self", VTEP: netip.MustParseAddr("192.0.2.100"), Port: 8475, MTU: 1500}
	v.ClusterState = &cluster.State{Index: 1 << 32}
	for h := range 20 {
		s := cluster.Stream{Owner: cluster.HostID(fmt.Sprint("h", h)), Info: cluster.HostInfo{VTEP: netip.AddrFrom4([4]byte{192, 0, 2, byte(h)})}, Records: map[cluster.RecordKey]cluster.Record{}}
		v.Members = append(v.Members, cluster.Member{ID: s.Owner, State: cluster.Alive, Info: s.Info})
		v.Streams = append(v.Streams, s)
	}
	for n := range networks {
		id := fmt.Sprint("n", n)
		in.Networks[id] = intent.Network{ID: id, Cluster: uint32(n + 1), Def: cluster.Definition{Mode: "vxlan", VNI: uint32(4097 + n)}, Pools: []cluster.PoolKey{{Prefix: netip.PrefixFrom(netip.AddrFrom4([4]byte{10, byte(n), 0, 0}), 16)}}}
		for i := range 10 {
			e := intent.Endpoint{ID: fmt.Sprint("own", n, ".", i), Network: id, MAC: cluster.MAC{2, 1, byte(n), 5: byte(i)}, IPv4: netip.PrefixFrom(netip.AddrFrom4([4]byte{10, byte(n), 255, byte(i)}), 16), Sandbox: "/s"}
			in.Endpoints[e.ID] = e
		}
		for i := 0; i < records; i += 8 {
			block := netip.PrefixFrom(netip.AddrFrom4([4]byte{10, byte(n), byte(i >> 8), byte(i)}), 29)
			l := cluster.Lease{ID: uint64(n<<16 + i + 1), Pool: in.Networks[id].Pools[0], Block: block, Holder: cluster.HostID(fmt.Sprint("h", i/8%20))}
			v.ClusterState.Leases = v.ClusterState.Leases.With(l)
		}
		for i := range records {
			r := cluster.Record{Network: uint32(n + 1), Endpoint: cluster.EndpointIDOf(fmt.Sprint("remote", n, ".", i)), MAC: cluster.MAC{2, 2, byte(n), 4: byte(i >> 8), 5: byte(i)}, IPv4: netip.AddrFrom4([4]byte{10, byte(n), byte(i >> 8), byte(i)})}
			r.Lease4 = uint64(n<<16 + i&^7 + 1)
			v.Streams[i/8%20].Records[r.Key()] = r
		}
	}
	return in, v
}

func routedOver(hosts int) (*intent.Intent, plan.Input) {
	in := &intent.Intent{Networks: map[string]intent.Network{}}
	v := plan.Input{Host: "self", VTEP: netip.MustParseAddr("192.0.2.1"), MTU: 1500, Paths: map[plan.Target]plan.Path{}}
	v.ClusterState = &cluster.State{Index: 1, Hosts: map[cluster.HostID]cluster.Host{}}
	for h := range hosts {
		id, vtep := cluster.HostID(fmt.Sprintf("host%04d", h)), netip.AddrFrom4([4]byte{192, 1, byte(h >> 8), byte(h)})
		s := cluster.Stream{Owner: id, Info: cluster.HostInfo{Name: string(id), VTEP: vtep, MTU: 1500}, Records: map[cluster.RecordKey]cluster.Record{}}
		v.Members = append(v.Members, cluster.Member{ID: id, State: cluster.Alive, Info: s.Info})
		v.ClusterState.Hosts[id] = cluster.Host{ID: id, Name: string(id), VTEP: vtep, Session: 1}
		v.Paths[plan.Target{Host: id, V4: true}] = plan.Path{Via: vtep, Dev: "eth0", Native: true}
		for n := range 2 {
			l := cluster.Lease{ID: uint64(n*hosts + h + 1), Pool: cluster.PoolKey{Prefix: netip.PrefixFrom(netip.AddrFrom4([4]byte{10, byte(n), 0, 0}), 16)}, Holder: id}
			l.Block = netip.PrefixFrom(netip.AddrFrom4([4]byte{10, byte(n), byte(h >> 5), byte(h << 3)}), 29)
			v.ClusterState.Leases = v.ClusterState.Leases.With(l)
			r := cluster.Record{Network: uint32(n + 1), IPv4: l.Block.Addr().Next(), Lease4: l.ID}
			s.Records[r.Key()] = r
		}
		v.Streams = append(v.Streams, s)
	}
	for n := range 2 {
		id := fmt.Sprint("n", n)
		in.Networks[id] = intent.Network{ID: id, Cluster: uint32(n + 1), Def: cluster.Definition{Mode: intent.ModeHostGW, Fallback: "none"}, Pools: []cluster.PoolKey{{Prefix: netip.PrefixFrom(netip.AddrFrom4([4]byte{10, byte(n), 0, 0}), 16)}}}
	}
	return in, v
}
