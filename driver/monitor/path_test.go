package monitor

import (
	"io"
	"net/netip"
	"testing"

	"github.com/sirupsen/logrus"

	"github.com/isthmus-net/isthmus/driver/intent"
	"github.com/isthmus-net/isthmus/driver/kernel"
	"github.com/isthmus-net/isthmus/driver/kernel/kerneltest"
	"github.com/isthmus-net/isthmus/driver/plan"
	"github.com/isthmus-net/isthmus/internal/cluster"
)

func eth0(addrs ...string) kernel.Device {
	d := kernel.Device{Name: "eth0", Kind: "device", MTU: 1500, MAC: cluster.MAC{2, 0, 0, 0, 9, '0'}, Up: true, Carrier: true}
	for _, a := range addrs {
		d.Addrs = append(d.Addrs, netip.MustParsePrefix(a))
	}
	return d
}

// fixture is the environment of a monitor under test. host2 and host3 each lease one block per address family.
type fixture struct {
	*Paths
	kernel   *kerneltest.Fake
	intent   *intent.Intent
	registry *cluster.State
	orphans  bool
	members  []cluster.Member
	settled  bool
}

func (w *fixture) Members() []cluster.Member { return w.members }
func (w *fixture) Converged() bool           { return w.settled }
func (w *fixture) Intent() *intent.Intent    { return w.intent }
func (w *fixture) MayHaveOrphans() bool      { return w.orphans }
func (w *fixture) Changed()                  {}

func (w *fixture) PlanInput() plan.Input {
	return plan.Input{Host: "host1", Members: w.members, ClusterState: w.registry, VTEP: netip.MustParseAddr("192.0.2.1")}
}

// restarted returns a monitor in a newly started process that finds the given routes of the previous process. It has
// the cluster state but no gossip data yet.
func restarted(t *testing.T, previous ...kernel.Object) *fixture {
	t.Helper()
	w := &fixture{kernel: kerneltest.New(), intent: &intent.Intent{}, orphans: true}
	w.kernel.SetDevice(eth0("192.0.2.1/24"))
	w.kernel.Put(previous...)
	reg := &cluster.State{Index: 1, Hosts: map[cluster.HostID]cluster.Host{}}
	for i, l := range []struct{ holder, vtep, block string }{
		{"host2", "192.0.2.2", "10.1.0.8/29"}, {"host2", "192.0.2.2", "fd01::8/125"},
		{"host3", "192.0.2.3", "10.1.0.16/29"}, {"host3", "192.0.2.3", "fd01::10/125"},
	} {
		id := cluster.HostID(l.holder)
		reg.Hosts[id] = cluster.Host{ID: id, Name: l.holder, VTEP: netip.MustParseAddr(l.vtep), Session: 1}
		reg.Leases = reg.Leases.With(cluster.Lease{ID: uint64(i + 1), Holder: id, Block: netip.MustParsePrefix(l.block)})
	}
	log := logrus.New()
	log.SetOutput(io.Discard)
	w.registry = reg
	w.Paths = NewPaths(Config{Kernel: w.kernel, Members: w, Driver: w, Log: log})
	return w
}

func route(dst, via string) kernel.Route {
	return kernel.Route{Dst: netip.MustParsePrefix(dst), Via: netip.MustParseAddr(via), Dev: "eth0"}
}

// TestIPv6PathSurvivesRestart checks that the IPv6 route to a host with an IPv4 underlay address is kept after a
// restart until that host has announced its IPv6 next hop, which takes about a second.
func TestIPv6PathSurvivesRestart(t *testing.T) {
	w := restarted(t, route("fd01::8/125", "fe80::2"))
	check := func(when string) {
		t.Helper()
		w.Refresh(t.Context())
		if got := w.paths[plan.Target{Host: "host2"}]; !got.Native || got.Via != netip.MustParseAddr("fe80::2") || got.Dev != "eth0" || got.Routed {
			t.Errorf("%s: %+v", when, got)
		}
		if got := w.paths[plan.Target{Host: "host3"}]; got.Native || got.Via.IsValid() {
			t.Errorf("%s, a host without a route: %+v", when, got)
		}
	}
	check("not heard")
	check("not heard for long")
	w.members, w.settled = []cluster.Member{{ID: "host2", State: cluster.Alive, Info: cluster.HostInfo{
		Name: "host2", MTU: 1500, VTEP: netip.MustParseAddr("192.0.2.2"), LinkLocal6: netip.MustParseAddr("fe80::2"),
	}}}, true
	check("heard")
}

// TestRoutedHealthIsPerHostAndNetwork checks that a working route via a router to one host implies nothing about other
// hosts behind the router, or about the same host's blocks in another network.
func TestRoutedHealthIsPerHostAndNetwork(t *testing.T) {
	w := restarted(t, route("10.1.0.8/29", "192.0.2.254"), route("10.99.0.0/16", "192.0.2.254"))
	for _, vtep := range []string{"192.0.2.2", "192.0.2.3"} {
		w.kernel.SetNextHop(netip.MustParseAddr(vtep), kernel.NextHop{Dev: "eth0", Via: netip.MustParseAddr("192.0.2.254")})
	}
	w.Refresh(t.Context())
	w.intent = &intent.Intent{Networks: map[string]intent.Network{}}
	for id, subnet := range []string{"10.1.0.0/16", "10.2.0.0/16"} {
		w.intent.Networks[subnet] = intent.Network{
			ID: subnet, Cluster: uint32(id + 1), Options: intent.Options{BGP: true},
			Pools: []cluster.PoolKey{{Prefix: netip.MustParsePrefix(subnet)}},
		}
	}
	w.Refresh(t.Context())
	for to, native := range map[plan.Target]bool{
		{Host: "host2", V4: true}:             false, // this target is never pinged
		{Host: "host2", V4: true, Network: 1}: true,
		{Host: "host2", V4: true, Network: 2}: false,
		{Host: "host3", V4: true, Network: 1}: false,
	} {
		if path, ok := w.paths[to]; !ok || path.Native != native || !path.Routed {
			t.Errorf("%+v: %+v", to, path)
		}
	}
}

// TestAvoidedSurvivesRestart checks that an avoided path stays avoided after a restart. Otherwise replies from
// containers to that host would be lost until the pings failed again.
func TestAvoidedSurvivesRestart(t *testing.T) {
	own := route("10.1.0.8/32", "192.0.2.2")
	own.HostOnly = true
	w := restarted(t, own)
	w.Refresh(t.Context())
	if got := w.paths[plan.Target{Host: "host2", V4: true}]; got.Native || !got.OwnTable {
		t.Errorf("%+v", got)
	}
	if got := w.paths[plan.Target{Host: "host3", V4: true}]; got.OwnTable {
		t.Errorf("host3: %+v", got)
	}
}

// TestUnusedPathsAreDiscarded checks that results from before the last network was removed are not reused for a later
// network.
func TestUnusedPathsAreDiscarded(t *testing.T) {
	w := restarted(t, route("10.1.0.8/29", "192.0.2.2"))
	to := plan.Target{Host: "host2", V4: true}
	w.Refresh(t.Context())
	if !w.paths[to].Native {
		t.Fatalf("%+v", w.paths[to])
	}
	w.kernel.Delete(route("10.1.0.8/29", "192.0.2.2").Key())
	w.settled, w.orphans = true, false
	w.Refresh(t.Context())
	w.orphans = true // the paths are needed again
	w.Refresh(t.Context())
	if w.paths[to].Native {
		t.Errorf("%+v", w.paths[to])
	}
}
