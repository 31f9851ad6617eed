package driver

import (
	"context"
	"errors"
	"fmt"
	"io"
	"net/netip"
	"os"
	"path/filepath"
	"regexp"
	"slices"
	"strings"
	"testing"
	"testing/synctest"
	"time"

	"github.com/sirupsen/logrus"
	"go.etcd.io/bbolt"

	"github.com/isthmus-net/isthmus/driver/intent"
	"github.com/isthmus-net/isthmus/driver/kernel"
	"github.com/isthmus-net/isthmus/driver/reconcile"
	"github.com/isthmus-net/isthmus/internal/cluster"
	"github.com/isthmus-net/isthmus/internal/problem"
)

// TestSubnetOverlapsHost checks which subnets are rejected. A network for which the host has routes must not overlap
// the host's own subnets or third-party routes. An overlay must not hide these from its containers. Other networks may
// overlap them.
func TestSubnetOverlapsHost(t *testing.T) {
	route := func(dst, via, dev string) kernel.OtherRoute {
		r := kernel.OtherRoute{Dst: netip.MustParsePrefix(dst), Dev: dev, Protocol: "static"}
		r.Via, _ = netip.ParseAddr(via)
		return r
	}
	const (
		lan    = "overlaps 192.168.202.0/24 on eth0, which this host could no longer reach; choose another --subnet"
		bridge = "overlaps 172.17.0.0/16 on docker0, which this host could no longer reach; choose another --subnet"
		member = "overlaps 172.30.100.9, the underlay address of host9, which this host could no longer reach; choose another --subnet"
		vpn    = "overlaps a route of this host (10.64.0.0/12 dev tun0 proto static); choose another --subnet, or add -o overlap=on if containers may use these addresses"
		office = "overlaps a route of this host (10.9.3.0/24 via 192.168.202.254 dev eth0 proto static); choose another --subnet, or add -o overlap=on if containers may use these addresses"
	)
	const hidden = ", which the network's containers could not reach; choose another --subnet, or add -o overlap=on if they do not need to reach it"
	for _, c := range []struct {
		subnet, options, refusal string
	}{
		{"192.168.202.0/24", "mode=host-gw", lan},
		{"192.168.202.128/25", "mode=routed", lan},
		{"192.168.0.0/16", "gateway=distributed", lan},
		{"192.168.202.0/24", "mode=ipvlan parent=eth1 ipvlan_mode=l3", "overlaps 192.168.202.0/24 on eth0; choose another --subnet, or add -o overlap=on and an --ip-range that only containers use"},
		{"192.168.202.0/24", "mode=ipvlan parent=eth1 ipvlan_mode=l3 overlap=on", ""},
		{"192.168.202.0/24", "mode=host-gw overlap=on", lan},
		{"192.168.202.0/24", "", "overlaps 192.168.202.0/24 on eth0" + hidden},
		{"192.168.202.128/25", "attach=bridge", "overlaps 192.168.202.0/24 on eth0" + hidden},
		{"192.168.202.0/24", "overlap=on", ""},
		{"192.168.202.0/24", "gateway=none", ""},
		{"192.168.202.0/24", "--internal", ""},
		{"192.168.202.0/24", "mode=macvlan parent=eth1", ""},
		{"192.168.202.0/24", "mode=ipvlan parent=eth1 host_access=on", ""},
		{"172.17.0.0/16", "mode=host-gw", bridge},
		{"172.30.100.0/24", "mode=host-gw", member},
		{"172.30.100.0/24", "", "overlaps 172.30.100.9, the underlay address of host9" + hidden},
		{"172.17.0.0/16", "gateway=docker", ""},
		{"172.17.0.0/16", "", "overlaps 172.17.0.0/16 on docker0; choose another --subnet, or add -o overlap=on to use docker_gwbridge"},
		{"10.65.0.0/16", "", ""},
		{"10.64.0.0/12", "", "overlaps a route of this host (10.64.0.0/12 dev tun0 proto static)" + hidden},
		{"10.9.0.0/16", "", "overlaps a route of this host (10.9.3.0/24 via 192.168.202.254 dev eth0 proto static)" + hidden},
		{"10.9.0.0/16", "overlap=on", ""},
		{"10.65.0.0/16", "mode=host-gw", vpn},
		{"10.65.0.0/16", "mode=host-gw overlap=on", ""},
		{"10.9.0.0/16", "mode=routed", office},
		{"10.9.0.0/16", "mode=routed overlap=on", ""},
		{"10.10.0.0/16", "mode=routed", ""},
		{"169.254.0.0/16", "", "overlaps the link-local range 169.254.0.0/16; choose another --subnet"},
		{"fe80::/64", "mode=macvlan parent=eth1", "overlaps the link-local range fe80::/10; choose another --subnet"},
		{"127.1.0.0/16", "", "overlaps the loopback range 127.0.0.0/8; choose another --subnet"},
		{"239.1.0.0/16", "mode=macvlan parent=eth1", "overlaps the multicast range 224.0.0.0/4; choose another --subnet"},
		{"ff05::/64", "", "overlaps the multicast range ff00::/8; choose another --subnet"},
		{"10.1.0.0/31", "", "has no address left for a container after reserving addresses for the gateway; choose a --subnet of /30 or larger"},
		{"10.1.0.0/30", "", ""},
		{"10.1.0.0/30", "mode=routed", "has no address left for a container after reserving addresses for the gateway and this host; choose a --subnet of /29 or larger"},
		{"fd01::/127", "", "has no address left for a container after reserving addresses for the gateway; choose a --subnet of /126 or larger"},
	} {
		t.Run(c.subnet+" "+c.options, func(t *testing.T) {
			h := newHost(t, t.TempDir())
			h.kernel.SetDevice(nic("eth0", func(d *kernel.Device) { d.Addrs = prefixes("192.168.202.1/24") }))
			h.kernel.SetDevice(nic("eth1"))
			h.kernel.SetDevice(nic("docker0", func(d *kernel.Device) { d.Kind, d.Addrs = kernel.Bridge, prefixes("172.17.0.1/16") }))
			h.kernel.SetOtherRoutes(route("192.168.202.0/24", "", "eth0"), route("10.9.3.0/24", "192.168.202.254", "eth0"), route("10.64.0.0/12", "", "tun0"),
				route("0.0.0.0/1", "10.64.0.1", "tun0"), route("128.0.0.0/1", "10.64.0.1", "tun0"))
			h.ledger.register(cluster.Host{ID: "host9", Name: "host9", VTEP: netip.MustParseAddr("172.30.100.9"), Session: 1})
			h.start(fastIntervals)
			t.Cleanup(func() { h.stop() })
			want := ""
			if c.refusal != "" {
				want = "create network: subnet " + c.subnet + " " + c.refusal
			}
			r := request("n", []string{c.subnet}, strings.Fields(c.options)...)
			gateway := netip.MustParsePrefix(c.subnet).Addr().Next().String()
			for _, data := range append(r.IPv4Data, r.IPv6Data...) {
				data.Gateway = gateway + "/24"
			}
			h.refused(h.CreateNetwork(anyContext, r), want)
		})
	}
}

// TestHiddenLAN checks that an overlay that already exists in the cluster is accepted even if it overlaps a host's LAN,
// both when a host joins it and when it is recreated. The status reports which subnet the containers cannot reach.
func TestHiddenLAN(t *testing.T) {
	h := newHost(t, t.TempDir())
	h.kernel.SetDevice(nic("eth0", func(d *kernel.Device) { d.Addrs = prefixes("192.168.202.1/24") }))
	h.start(fastIntervals)
	t.Cleanup(func() { h.stop() })
	h.createOnHost2(cluster.Definition{Mode: "vxlan"}, "192.168.202.0/24")
	said := h.problem(problem.SubnetHidden, "Network 192.168.202.0/24: Containers on this network cannot reach 192.168.202.0/24 on eth0")
	for _, name := range []string{"joined", "again"} {
		h.ok(h.create(name, []string{"192.168.202.0/24"}))
		h.await("the problem is reported", said)
		h.ok(h.delete(name))
	}
	h.ok(h.create("wanted", []string{"192.168.202.0/24"}, "overlap=on"))
	h.await("it is none", func() bool { return !said() })
}

// TestHostGetsAddress checks that a host that gets an address in a network's subnet, for example through DHCP, stays
// connected to its LAN. The network recovers when the address is removed.
func TestHostGetsAddress(t *testing.T) {
	h := newHost(t, t.TempDir())
	h.kernel.SetDevice(nic("eth0", func(d *kernel.Device) { d.Addrs = prefixes("192.168.202.1/24") }))
	h.kernel.SetDevice(nic("eth1"))
	h.start(fastIntervals)
	t.Cleanup(func() { h.stop() })
	h.addresses.claim(cluster.Claim{Lease: 7, Pool: pools("10.1.0.0/16")[0], Block: netip.MustParsePrefix("10.1.0.0/29")})
	h.ok(h.create("rt", []string{"10.1.0.0/16"}, "mode=routed"))
	h.run("web", "rt", "10.1.0.2/16")
	h.awaitHas("fib 10.1.0.2/32 dev")
	h.awaitHas("fib 10.1.0.0/29 unreachable")
	h.kernel.SetDevice(nic("eth1", func(d *kernel.Device) { d.Addrs = prefixes("10.1.0.200/24") }))
	h.awaitNot("fib 10.1.0.")
	h.await("the problem is reported", h.problem(problem.SubnetNeeded, "10.1.0.0/24 on eth1"))
	h.refused(h.endpoint("late", "rt", "10.1.0.3/16"), "create endpoint: the endpoint's address is in 10.1.0.0/24 on eth1, which this host needs to reach; remove the network on all hosts and create it with another --subnet")
	h.ok(h.endpoint("other", "rt", "10.1.1.3/16"))
	h.kernel.SetDevice(nic("eth1"))
	h.awaitHas("fib 10.1.0.2/32 dev")
	h.ok(h.endpoint("late", "rt", "10.1.0.3/16"))
}

// TestUnknownGatewayHost checks that the gateway host must be a cluster member, unless the network already exists on
// other hosts or gossip has not converged.
func TestUnknownGatewayHost(t *testing.T) {
	h := startHost(t)
	create := func(name string) error {
		r := request(name, []string{"10.1.0.0/16"}, "gateway=host:"+name)
		r.IPv4Data[0].Gateway = "10.1.0.1/16"
		return h.CreateNetwork(anyContext, r)
	}
	h.refused(create("host2"), "create network: option gateway=host:host2 does not name a member of the cluster; the members are host1")
	h.gossip.announce("host3")
	h.refused(create("host2"), "create network: option gateway=host:host2 does not name a member of the cluster; the members are host1, host3")
	h.ledger.register(cluster.Host{ID: "host2", Name: "host2", Session: 1}) // host2 is offline
	h.ok(create("host2"))
	h.ok(h.delete("host2"))
	h.await("the cluster state is updated", func() bool { return !h.ledger.holds() })
	h.gossip.change(func() { h.gossip.converged = false })
	h.ok(create("host4"))
}

// dhcpHook runs a function after a network has been validated and before it is registered in the cluster state.
type dhcpHook struct {
	absent
	do func()
}

func (m *dhcpHook) Serves(cluster.PoolKey) bool {
	do := m.do
	m.do = func() {}
	do()
	return false
}

// TestConcurrentOverlappingNetworks checks that overlapping routed networks are rejected even if Docker creates them
// concurrently, because they would share one routing table.
func TestConcurrentOverlappingNetworks(t *testing.T) {
	h := newHost(t, t.TempDir())
	h.dhcp = &dhcpHook{do: func() { h.ok(h.create("one", []string{"10.1.0.0/16"}, "mode=routed")) }}
	h.addresses.spaces = []string{"other"}
	h.start(fastIntervals)
	t.Cleanup(func() { h.stop() })
	err := h.create("two", []string{"10.1.0.0/16"}, "mode=routed", "space=other")
	h.check(strings.Contains(errorText(err), "overlaps 10.1.0.0/16 of another network on this host"), "created: "+errorText(err))
}

// refusingLedger rejects every command but still advances the Raft index.
type refusingLedger struct{ *fakeLedger }

func (l refusingLedger) Propose(context.Context, cluster.Command) (cluster.Result, error) {
	l.update(func(reg *cluster.State) { reg.Index++ })
	l.mu.Lock()
	defer l.mu.Unlock()
	l.proposals++
	return cluster.Result{}, cluster.Refuse(cluster.Forgotten, "host1 was removed from the cluster")
}

// noOrphans returns an inventory that has scanned all sandboxes and found no orphans.
func noOrphans(s *store, l Ledger) *inventory { return &inventory{store: s, ledger: l, scanned: true} }

// TestRemovedHostBacksOff checks that a host that was removed from the cluster while it was offline does not flood the
// cluster with proposals about its networks.
func TestRemovedHostBacksOff(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		l := refusingLedger{newFakeLedger("host1")}
		key := cluster.PoolKey{Prefix: netip.MustParsePrefix("10.1.0.0/16")}
		l.update(func(reg *cluster.State) {
			reg.Networks[1] = cluster.Network{ID: 1, Pools: []cluster.PoolKey{key}, Holders: []cluster.HostID{"host1"}}
		})
		s := &store{}
		s.current.Store(&intent.Intent{})
		log := logrus.New()
		log.SetOutput(io.Discard)
		r := &registrar{
			host: "host1", ledger: l, store: s, log: log, retry: defaultIntervals.Retry, kick: make(chan struct{}, 1),
			driver: &Driver{updates: &Updates{store: s}}, inventory: noOrphans(s, l),
			creating: map[cluster.PoolKey]int{}, refusals: map[uint32]string{},
		}
		ctx, cancel := context.WithCancel(t.Context())
		done := make(chan error)
		go func() { done <- r.run(ctx) }()
		for range 600 { // other hosts keep changing the cluster state
			time.Sleep(time.Second)
			l.update(func(reg *cluster.State) { reg.Index++ })
		}
		if n := l.count(); n == 0 || n > 30 {
			t.Errorf("%d proposals in ten minutes", n)
		}
		cancel()
		if err := <-done; err != nil {
			t.Error(err)
		}
	})
}

// TestRegistrarSyncIsLinear checks that the cost per in-sync network of a cluster state change does not depend on the
// number of networks.
func TestRegistrarSyncIsLinear(t *testing.T) {
	few, many := testing.AllocsPerRun(5, syncFunc(t, 50)), testing.AllocsPerRun(5, syncFunc(t, 1000))
	if many > 2*few*1000/50 {
		t.Errorf("%.0f allocations with 50 networks, %.0f with 1000", few, many)
	}
}

func BenchmarkRegistrarSync(b *testing.B) {
	for _, n := range []int{50, 200, 1000} {
		b.Run(fmt.Sprint(n), func(b *testing.B) {
			step := syncFunc(b, n)
			for b.Loop() {
				step()
			}
			b.ReportMetric(float64(b.Elapsed().Nanoseconds())/float64(b.N*n), "ns/network")
		})
	}
}

// syncFunc returns a function that runs one registrar sync on a host with the given number of networks, all of which
// are in sync.
func syncFunc(t testing.TB, networks int) func() {
	db, err := bbolt.Open(filepath.Join(t.TempDir(), "db"), 0o600, nil)
	if err != nil {
		t.Fatal(err)
	}
	t.Cleanup(func() { db.Close() })
	s, err := openStore(db)
	if err != nil {
		t.Fatal(err)
	}
	l := newFakeLedger("host1")
	in := *s.Intent()
	l.update(func(reg *cluster.State) {
		for i := range networks {
			id, pools := uint32(i+1), []cluster.PoolKey{{Prefix: netip.PrefixFrom(netip.AddrFrom4([4]byte{10, byte(i >> 8), byte(i), 0}), 24)}}
			def := cluster.Definition{VNI: 4097 + id}
			reg.Networks[id] = cluster.Network{ID: id, Pools: pools, Def: def, Holders: []cluster.HostID{"host1"}}
			docker := fmt.Sprint("docker", id)
			in.Networks[docker] = intent.Network{ID: docker, Cluster: id, Pools: pools, Def: def}
		}
	})
	s.current.Store(&in)
	r := &registrar{
		host: "host1", ledger: l, store: s, driver: &Driver{updates: &Updates{store: s}}, inventory: noOrphans(s, l),
		creating: map[cluster.PoolKey]int{}, refusals: map[uint32]string{},
	}
	return func() {
		if err := r.sync(t.Context()); err != nil || l.count() > 0 {
			t.Fatalf("%d proposals, %v", l.count(), err)
		}
	}
}

type fakeSharing struct {
	why     error
	removed []string
	has     func(network string) bool
	missed  bool // a network was deleted before NetworkRemoved was called
}

func (f *fakeSharing) Check() error { return f.why }

func (f *fakeSharing) SharedID(network string) string { return network }

func (f *fakeSharing) NetworkRemoved(_ context.Context, network string) error {
	f.removed = append(f.removed, network)
	f.missed = f.missed || !f.has(network)
	return nil
}

// TestEverywhere checks that everywhere=on is rejected if it cannot be used, and that the removal of such a network is
// reported before the network is deleted.
func TestEverywhere(t *testing.T) {
	h := newHost(t, t.TempDir())
	f := &fakeSharing{why: errors.New("no Docker socket"), has: func(id string) bool { return h.HasNetwork(id) }}
	h.everywhere = f
	h.start(fastIntervals)
	defer func() { h.stop() }()
	create := func(id, pool string, options ...string) error {
		return h.CreateNetwork(anyContext, request(id, []string{pool}, options...))
	}
	h.refused(create("n", "10.1.0.0/16", "everywhere=true"), "create network: option everywhere=on: no Docker socket")
	f.why = nil
	h.ok(create("n", "10.1.0.0/16", "everywhere=on"))
	h.ok(create("m", "10.2.0.0/16"))
	h.ok(h.delete("n"))
	h.ok(h.delete("m"))
	if !slices.Equal(f.removed, []string{"n"}) || f.missed || h.HasNetwork("n") {
		t.Errorf("told of %v; late: %v", f.removed, f.missed)
	}
}

// TestDocsNameOptions checks that the tables in docs/settings.md list the same options and values as the code.
func TestDocsNameOptions(t *testing.T) {
	text, err := os.ReadFile("../docs/settings.md")
	if err != nil {
		t.Fatal(err)
	}
	_, section, ok := strings.Cut(string(text), "\n## Network options\n")
	if !ok {
		t.Fatal("docs/settings.md has no section Network options")
	}
	section, _, _ = strings.Cut(section, "\n## ")
	// Option tables have three columns: the option, its values, and a description.
	documented := map[string]string{}
	for _, row := range regexp.MustCompile("(?m)^\\| (`.*?) \\| (.*?) \\| .+ \\|$").FindAllStringSubmatch(section, -1) {
		for _, key := range regexp.MustCompile("`([a-z_]+)(?:\\.NAME)?`").FindAllStringSubmatch(row[1], -1) {
			documented[key[1]] = row[2]
		}
	}
	for _, o := range intent.OptionKeys {
		text, ok := documented[o.Key]
		if !ok {
			t.Errorf("no documentation names the option %s", o.Key)
		}
		for _, v := range o.Values {
			if !strings.Contains(text, "`"+v+"`") {
				t.Errorf("the documentation does not name %s=%s", o.Key, v)
			}
		}
		delete(documented, o.Key)
	}
	for key := range documented {
		t.Errorf("the documentation names the option %s, which the code does not know or refuses", key)
	}
}

// TestVTEPsFollowTheirNames checks that changed DNS records are picked up, and that the previous addresses are kept
// while DNS fails.
func TestVTEPsFollowTheirNames(t *testing.T) {
	h := startHost(t)
	h.app()
	var found []netip.Addr
	var err error
	idle := reconcile.New(reconcile.Config{}) // never started
	v := &vtepResolver{store: h.store, loop: idle, log: h.log, resolve: func(context.Context, []string) ([]netip.Addr, error) { return found, err }}
	if e := v.store.Edit(func(in *intent.Intent) error {
		n := in.Networks["app"]
		n.Options.VTEPs = "switch1.example"
		in.Networks["app"] = n
		return nil
	}); e != nil {
		t.Fatal(e)
	}
	a, b := netip.MustParseAddr("192.168.202.8"), netip.MustParseAddr("192.168.202.9")
	for _, c := range []struct {
		found    []netip.Addr
		err      error
		want     string
		problems int
	}{
		{[]netip.Addr{a}, nil, "[192.168.202.8]", 0},
		{nil, errors.New("no DNS server answers"), "[192.168.202.8]", 1},
		{[]netip.Addr{b}, nil, "[192.168.202.9]", 0},
	} {
		found, err = c.found, c.err
		v.refresh(t.Context())
		if got := fmt.Sprint(v.store.Intent().Networks["app"].VTEPs); got != c.want || len(v.problems()) != c.problems {
			t.Errorf("after %v, %v: %s, problems %v", c.found, c.err, got, v.problems())
		}
	}
}

// TestRouteInOtherTable checks that a route outside the main table is reported only while the kernel prefers it.
func TestRouteInOtherTable(t *testing.T) {
	h := startHost(t)
	h.ok(h.create("shop", []string{"10.1.0.0/16"}, "mode=routed"))

	vpn := kernel.OtherRoute{Dst: netip.MustParsePrefix("10.0.0.0/8"), Dev: "tailscale0", Table: 52, Protocol: "boot"}
	h.kernel.SetOtherRoutes(vpn)
	h.refusedWith(h.create("other", []string{"10.2.0.0/16"}, "mode=routed"), "10.0.0.0/8 dev tailscale0 table 52")

	h.kernel.SetUsedRoutes(map[netip.Addr]kernel.UsedRoute{netip.MustParseAddr("10.1.0.0"): {OtherRoute: vpn}})
	h.await("the route is reported", h.problem(problem.RouteForeign, "table 52"))

	h.kernel.SetUsedRoutes(nil)
	h.await("the report ends", func() bool { return !h.problem(problem.RouteForeign)() })
}
