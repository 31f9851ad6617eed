package driver

import (
	"context"
	"fmt"
	"net/netip"
	"slices"
	"strings"
	"sync/atomic"
	"testing"

	"github.com/docker/go-plugins-helpers/network"

	"github.com/isthmus-net/isthmus/driver/kernel"
	"github.com/isthmus-net/isthmus/driver/kernel/kerneltest"
	"github.com/isthmus-net/isthmus/driver/plan"
	"github.com/isthmus-net/isthmus/internal/cluster"
	"github.com/isthmus-net/isthmus/internal/problem"
)

// TestParentGoesAndReturns checks that no state is lost while the parent interface is missing, and that running
// containers recover when it returns.
func TestParentGoesAndReturns(t *testing.T) {
	for _, options := range [][]string{{"mode=macvlan"}, {"mode=ipvlan"}, {"mode=macvlan", "parent=eth1.50.7"}, {"mode=macvlan", "macvlan_mode=passthru"}, {"mode=macvlan", "host_access=on"}} {
		t.Run(caseName(options), func(t *testing.T) {
			h := startHost(t)
			h.lan(options...)
			h.run("web", "lan", "10.1.0.2/16")
			h.await("no problems remain", func() bool { return len(h.Status().Problems) == 0 })
			before := h.kernel.String()
			h.kernel.RemoveDevice("eth1")
			h.await("the problem is reported", h.problem(problem.ParentMissing))
			if _, ok := h.kernel.Interface("/s/web", "eth0"); ok {
				t.Fatal("the interface outlived its parent")
			}
			if !strings.Contains(caseName(options), "passthru") {
				err := h.endpoint("late", "lan", "10.1.0.3/16")
				h.check(problem.IsTemporary(err) && strings.HasPrefix(err.Error(), "create endpoint: parent eth1") && strings.Contains(err.Error(), "does not exist on this host"), fmt.Sprint(err))
			}
			h.ok(h.loop.Sync(anyContext, 0)) // Only a reconcile that was running when the parent disappeared may fail.
			h.restart(fastIntervals)
			h.await("it still is a problem", h.problem(problem.ParentMissing))
			h.kernel.SetDevice(nic("eth1"))
			h.await("the previous state is restored", func() bool { return h.kernel.String() == before && len(h.Status().Problems) == 0 })
			in, _ := h.kernel.Interface("/s/web", "eth0")
			if !strings.Contains(fmt.Sprint(in.Routes), "10.1.0.1") {
				t.Fatalf("routes %v", in.Routes)
			}
			h.stopContainer("web")
			h.ok(h.delete("lan"))
			h.clean()
		})
	}
}

// TestParentIsRecreated checks that containers recover if the parent is deleted and recreated between two reconciles,
// as a network manager might do.
func TestParentIsRecreated(t *testing.T) {
	h := startHost(t)
	h.lan("mode=macvlan")
	h.run("web", "lan", "10.1.0.2/16")
	h.ok(h.loop.Lock(anyContext))
	h.kernel.RemoveDevice("eth1")
	h.kernel.SetDevice(nic("eth1"))
	h.loop.Unlock()
	h.await("it is there again", func() bool { _, ok := h.kernel.Interface("/s/web", "eth0"); return ok })
}

// TestParentGoesDown checks that a parent that is down is reported but not brought up, because that is up to the user.
func TestParentGoesDown(t *testing.T) {
	h := startHost(t)
	h.lan("mode=macvlan", "parent=eth1.50", "host_access=on")
	h.run("web", "lan", "10.1.0.2/16")
	before := h.kernel.String()
	h.kernel.SetDevice(nic("eth1", func(d *kernel.Device) { d.Up, d.Carrier = false, false }))
	h.await("the problem is reported", h.problem(problem.ParentDown, "`ip link set eth1 up`"))
	h.ok(h.loop.Sync(anyContext, 0))
	h.contains("eth1.50 type vlan link eth1 protocol 802.1Q id 50 mtu 1500 down")
	h.kernel.SetDevice(nic("eth1"))
	h.await("the previous state is restored", func() bool { return h.kernel.String() == before && len(h.Status().Problems) == 0 })
	h.kernel.SetDevice(nic("eth1", func(d *kernel.Device) { d.Carrier = false }))
	h.await("no carrier is a problem", h.problem(problem.ParentUnplugged, "eth1"))
}

func TestVLANs(t *testing.T) {
	h := startHost(t)
	h.kernel.SetDevice(nic("eth1"))
	h.kernel.SetDevice(nic("eth1.60", func(d *kernel.Device) { d.Kind, d.Parent, d.VID, d.Proto = kernel.VLAN, "eth1", 60, "802.1q" }))
	h.ok(h.create("a", []string{"10.1.0.0/16"}, "mode=macvlan", "parent=eth1.50"))
	h.ok(h.create("b", []string{"10.2.0.0/16"}, "mode=ipvlan", "parent=eth1.50.7"))
	h.ok(h.create("c", []string{"10.3.0.0/16"}, "mode=macvlan", "parent=eth1.60"))
	h.ok(h.create("d", []string{"10.4.0.0/16"}, "mode=macvlan", "parent=eth1.50"))
	h.contains("link eth1.50 type vlan link eth1 protocol 802.1Q id 50 mtu 1500")
	h.contains("link eth1.50.7 type vlan link eth1.50 protocol 802.1Q id 7 mtu 1500")
	h.lacks("eth1.60")
	if n := h.Networks(); n[0].VLAN != "50" || n[1].VLAN != "50.7" || n[2].VLAN != "60" || n[1].Parent != "eth1.50.7" || n[1].Attach != "l2" {
		t.Fatalf("networks %+v", n)
	}
	h.run("web", "a", "10.1.0.2/16")
	h.run("mail", "c", "10.3.0.2/16")
	h.run("db", "b", "10.2.0.2/16")
	before := h.kernel.String()
	h.kernel.Delete(kernel.Link{Name: "eth1.50"}.Key()) // this also deletes the inner VLAN
	h.await("the previous state is restored", func() bool { return h.kernel.String() == before })
	// The containers follow when the parent's MTU is lowered and raised.
	for _, mtu := range []int{1400, 9000, 1500} {
		h.kernel.SetDevice(nic("eth1", func(d *kernel.Device) { d.MTU = mtu }))
		h.await("the MTU follows", func() bool {
			web, _ := h.kernel.Interface("/s/web", "eth0")
			db, _ := h.kernel.Interface("/s/db", "eth0")
			return web.Link.MTU == mtu && db.Link.MTU == mtu && h.has(fmt.Sprint("id 7 mtu ", mtu)) && h.has(fmt.Sprint("id 50 mtu ", mtu))
		})
	}
	h.stopContainer("db")
	h.ok(h.delete("b"))
	h.lacks("eth1.50.7")
	h.stopContainer("web")
	h.ok(h.delete("a"))
	h.contains("link eth1.50 ") // network d still uses it
	h.ok(h.delete("d"))
	h.stopContainer("mail")
	h.ok(h.delete("c"))
	h.clean()
	links, err := h.kernel.Links(anyContext)
	h.ok(err)
	h.check(slices.ContainsFunc(links, func(d kernel.Device) bool { return d.Name == "eth1.60" }), "the user's VLAN device is gone")
}

// TestLowMTU checks that a parent whose MTU drops below the network's MTU is reported, and that the containers get the
// lower MTU.
func TestLowMTU(t *testing.T) {
	h := startHost(t)
	h.lan("mode=macvlan", "mtu=1400")
	h.run("web", "lan", "10.1.0.2/16")
	mtu := func(n int) func() bool {
		return func() bool { in, _ := h.kernel.Interface("/s/web", "eth0"); return in.Link.MTU == n }
	}
	h.kernel.SetDevice(nic("eth1", func(d *kernel.Device) { d.MTU = 1300 }))
	h.await("the problem is reported", h.problem(problem.ParentNarrow, "has an MTU of 1300", "`ip link set eth1 mtu 1400`"))
	h.await("lowered", mtu(1300))
	h.kernel.SetDevice(nic("eth1", func(d *kernel.Device) { d.MTU = 9000 }))
	h.await("as agreed again", mtu(1400))
}

// TestParentRenamed checks that running containers, their VLAN devices and the host's routes to them survive a rename
// of the parent. New containers cannot start until the original name is restored.
func TestParentRenamed(t *testing.T) {
	for _, options := range [][]string{{"mode=macvlan"}, {"mode=macvlan", "host_access=on"}, {"mode=macvlan", "parent=eth1.50", "host_access=on"}, {"mode=ipvlan", "parent=eth1.50.7"}} {
		t.Run(caseName(options), func(t *testing.T) {
			h := startHost(t)
			h.lan(options...)
			h.run("web", "lan", "10.1.0.2/16")
			h.ok(h.loop.Sync(anyContext, 0))
			before := h.kernel.String()
			h.ok(h.endpoint("db", "lan", "10.1.0.3/16"))
			h.kernel.RenameDevice("eth1", "lan0")
			h.await("the problem is reported", h.problem(problem.ParentMissing))
			_, err := h.callJoin("db")
			h.check(err != nil && strings.HasPrefix(err.Error(), "join: parent eth1") && strings.Contains(err.Error(), "lan0"), fmt.Sprint(err))
			for range 2 {
				h.restart(fastIntervals)
				h.ok(h.loop.Sync(anyContext, 0))
			}
			if now, want := h.kernel.String(), strings.ReplaceAll(before, " eth1 ", " lan0 "); now != want {
				t.Fatalf("changed:\n%s\nfrom:\n%s", now, want)
			}
			h.kernel.RenameDevice("lan0", "eth1")
			h.await("no problems remain", func() bool { return len(h.Status().Problems) == 0 && h.kernel.String() == before })
			_, err = h.callJoin("db")
			h.ok(err)
			h.kernel.RenameDevice("eth1", "lan0")
			h.await("it is a problem again", h.problem(problem.ParentMissing))
			h.ok(h.DeleteEndpoint(anyContext, &network.DeleteEndpointRequest{EndpointID: "db"}))
			h.stopContainer("web")
			h.ok(h.delete("lan"))
			h.clean()
		})
	}
}

// renamingKernel renames eth1 once, after a reconcile has computed its plan and before it reads the kernel state.
type renamingKernel struct {
	*kerneltest.Fake
	armed atomic.Bool
}

func (k *renamingKernel) DumpExcept(ctx context.Context, links map[string]bool) (kernel.State, error) {
	if k.armed.CompareAndSwap(true, false) {
		k.RenameDevice("eth1", "lan0")
	}
	return k.Fake.DumpExcept(ctx, links)
}

// TestParentRenamedDuringReconcile checks that a plan with the parent's old name does not replace the interfaces on
// that parent.
func TestParentRenamedDuringReconcile(t *testing.T) {
	for _, options := range [][]string{{"mode=macvlan", "host_access=on"}, {"mode=macvlan", "parent=eth1.50", "host_access=on"}, {"mode=ipvlan", "parent=eth1.50.7"}} {
		t.Run(caseName(options), func(t *testing.T) {
			h := newHost(t, t.TempDir())
			k := &renamingKernel{Fake: h.kernel}
			h.driverKernel = k
			h.start(fastIntervals)
			defer func() { h.stop() }()
			h.lan(options...)
			h.run("web", "lan", "10.1.0.2/16")
			h.ok(h.loop.Sync(anyContext, 0))
			want := strings.ReplaceAll(h.kernel.String(), " eth1 ", " lan0 ")
			k.armed.Store(true)
			h.await("the parent is missing", h.problem(problem.ParentMissing))
			h.ok(h.loop.Sync(anyContext, 0))
			if now := h.kernel.String(); now != want {
				t.Errorf("the kernel has:\n%s\nwant:\n%s", now, want)
			}
		})
	}
}

// TestConflictLater checks that a conflicting use of the parent after the network was created is reported and harms
// neither user of the parent.
func TestConflictLater(t *testing.T) {
	h := startHost(t)
	h.lan("mode=ipvlan")
	h.ok(h.endpoint("web", "lan", "10.1.0.2/16"))
	h.kernel.SetDevice(nic("eth1", func(d *kernel.Device) {
		d.Children = []kernel.Child{{Name: "mv0", Kind: kernel.Macvlan, Mode: "bridge"}}
	}))
	h.await("the problem is reported", h.problem(problem.ParentUnfit, "parent eth1 is in use for macvlan by interface mv0 on this host, and cannot also be used for ipvlan"))
	h.check(problem.IsTemporary(h.endpoint("db", "lan", "10.1.0.3/16")), "a new endpoint is not refused")
	_, err := h.callJoin("web")
	h.refused(err, "join: parent eth1 is in use for macvlan by interface mv0 on this host, and cannot also be used for ipvlan; use another parent, or a VLAN on this one, such as -o parent=eth1.50")
	h.check(h.Status().Error == "", h.Status().Error)
	h.kernel.SetDevice(nic("eth1"))
	h.await("no problems remain", func() bool { return len(h.Status().Problems) == 0 })
	_, err = h.callJoin("web")
	h.ok(err)
}

func TestNoParent(t *testing.T) {
	for _, lacks := range []bool{false, true} {
		for _, mode := range []string{"macvlan", "ipvlan"} {
			t.Run(fmt.Sprint(mode, lacks), func(t *testing.T) {
				h := startHost(t)
				if lacks {
					h.kernel.SetUnsupported(kernel.Dummy)
				}
				h.ok(h.create("n", []string{"10.1.0.0/16"}, "mode="+mode, "--internal"))
				h.run("web", "n", "10.1.0.2/16")
				name, end := plan.IsolatedDevice(pools("10.1.0.0/16"))
				h.contains("type " + mode + " link " + name)
				h.check(h.has("guard drop-input dev "+end) == lacks && h.has("link "+name+" type dummy") == !lacks, h.kernel.String())
				if p := h.Status().Problems; len(p) > 0 {
					t.Fatalf("problems %v", p)
				}
				h.kernel.Delete(kernel.Link{Name: name}.Key())
				h.await("the interface is recreated", func() bool { _, ok := h.kernel.Interface("/s/web", "eth0"); return ok })
				h.stopContainer("web")
				h.ok(h.delete("n"))
				h.clean()
			})
		}
	}
}

// TestOrphanInLAN checks that containers in a LAN keep running after the state was rolled back.
func TestOrphanInLAN(t *testing.T) {
	for _, options := range [][]string{{"mode=macvlan", "parent=eth1.50"}, {"mode=ipvlan", "parent=eth1.50"}} {
		for name, forget := range map[string]func(h *host){"endpoint": forgetEndpoint, "all": forgetAll} {
			t.Run(caseName(options)+" "+name, func(t *testing.T) {
				h := startHost(t)
				h.lan(options...)
				h.run("web", "lan", "10.1.0.3/16")
				h.stop()
				forget(h)
				before := h.kernel.String()
				h.start(fastIntervals)
				h.await("it is published", func() bool { return h.gossip.summary() == "net 1, 10.1.0.3" })
				code := map[string]problem.Code{"endpoint": problem.ContainerUnknown, "all": problem.NetworkUnknown}[name]
				h.await("the problem is reported", h.problem(code, "container web "))
				h.ok(h.loop.Sync(anyContext, 0))
				if now := h.kernel.String(); now != before {
					t.Fatalf("changed:\n%s\nfrom:\n%s", now, before)
				}
				h.check(h.AddressInUse(pools("10.1.0.0/16")[0], netip.MustParseAddr("10.1.0.3")), "its address is free")
				h.check(h.ledger.holds(), "the network was given back")
				h.kernel.RemoveSandbox("/s/web")
				h.await("it is gone", func() bool { return !strings.Contains(h.gossip.summary(), "10.1.0.3") })
				if name == "endpoint" {
					h.ok(h.delete("lan"))
				}
				h.await("all is gone", func() bool { return h.kernel.String() == "" && !h.ledger.holds() })
			})
		}
	}
}

// TestOrphanInUnknownLAN checks that the VLAN device under a container is kept even if neither the intent nor the
// cluster state contains the container's network.
func TestOrphanInUnknownLAN(t *testing.T) {
	h := startHost(t)
	h.lan("mode=macvlan", "parent=eth1.50")
	h.run("web", "lan", "10.1.0.3/16")
	h.stop()
	forgetAll(h)
	h.ledger.update(func(reg *cluster.State) { reg.Networks = map[uint32]cluster.Network{} })
	before := h.kernel.String()
	h.start(fastIntervals)
	h.await("the problem is reported", h.problem(problem.NetworkUnknown))
	for range 2 {
		h.ok(h.loop.Sync(anyContext, 0))
	}
	if now := h.kernel.String(); now != before {
		t.Fatalf("changed:\n%s\nfrom:\n%s", now, before)
	}
	h.kernel.RemoveSandbox("/s/web")
	h.await("all is gone", func() bool { return h.kernel.String() == "" })
}

// TestLANOf checks which interface is used to probe the addresses of a pool.
func TestLANOf(t *testing.T) {
	h := startHost(t)
	h.lan("mode=macvlan", "parent=eth1.50")
	h.ok(h.create("l3", []string{"10.2.0.0/16"}, "mode=ipvlan", "ipvlan_mode=l3", "parent=eth0"))
	h.ok(h.create("alone", []string{"10.3.0.0/16"}, "mode=macvlan", "--internal"))
	h.ok(h.create("tunnel", []string{"10.4.0.0/16"}))
	h.await("the VLAN is seen", func() bool { at, _ := h.LAN(pools("10.1.0.0/16")[0]); return at.Up })
	for pool, want := range map[string]string{"10.1.0.0/16": "eth1.50", "fd01::/64": "eth1.50", "10.2.0.0/16": "", "10.3.0.0/16": "", "10.4.0.0/16": "", "10.5.0.0/16": ""} {
		if got, ok := h.LAN(pools(pool)[0]); got.Link != want || ok != (want != "") {
			t.Errorf("LAN of %s is %+v, want %q", pool, got, want)
		}
	}
	h.kernel.RemoveDevice("eth1")
	h.await("it is away", func() bool { at, _ := h.LAN(pools("10.1.0.0/16")[0]); return at.Missing })
}

// TestBlocksOfARenamedParent checks that the routes to remote containers also survive a rename of the parent.
func TestBlocksOfARenamedParent(t *testing.T) {
	h := startHost(t)
	h.gossip.announce("host2", cluster.Record{Network: 1})
	h.ok(h.create("n", []string{"10.9.0.0/16"}, "mode=ipvlan", "ipvlan_mode=l3", "parent=eth0"))
	h.ledger.lease(50, cluster.Lease{ID: 9, Pool: pools("10.9.0.0/16")[0], Block: netip.MustParsePrefix("10.9.0.64/26"), Holder: "host2"})
	h.awaitHas("fib 10.9.0.64/26 via 192.168.202.2 dev eth0")
	h.kernel.ResetLog()
	h.kernel.RenameDevice("eth0", "lan0")
	h.await("the problem is reported", h.problem(problem.ParentMissing, "eth0"))
	h.ok(h.loop.Sync(anyContext, 0))
	h.contains("fib 10.9.0.64/26 via 192.168.202.2 dev lan0")
	// A reconcile that planned just before the rename may still try the old name.
	changed := slices.DeleteFunc(h.kernel.Log(), func(op string) bool { return strings.HasSuffix(op, " # no such link eth0") })
	h.check(len(changed) == 0, strings.Join(changed, "\n"))
	h.kernel.SetDevice(nic("lan0", func(d *kernel.Device) { d.Up = false }))
	h.ok(h.loop.Sync(anyContext, 0))
	h.check(h.Status().Error == "", h.Status().Error)
}

// fakeDHCP serves the listed pools and returns the same options for every lease.
type fakeDHCP struct {
	absent
	pools   map[string]bool
	terms   DHCPOptions
	userMAC cluster.MAC
}

func (f *fakeDHCP) Serves(p cluster.PoolKey) bool { return f.pools[p.Prefix.String()] }

func (f *fakeDHCP) Attach(_ context.Context, _ cluster.PoolKey, _ netip.Addr, mac cluster.MAC, chosen bool) (DHCPOptions, error) {
	if chosen {
		f.userMAC = mac
	}
	return f.terms, nil
}

// TestDHCPAndMACAddress checks that a MAC address that the user specified is passed to the DHCP server.
func TestDHCPAndMACAddress(t *testing.T) {
	h := newHost(t, t.TempDir())
	f := &fakeDHCP{pools: map[string]bool{"10.1.0.0/16": true}, terms: DHCPOptions{MAC: cluster.MAC{2, 1}}}
	h.dhcp = f
	h.start(fastIntervals)
	defer func() { h.stop() }()
	h.kernel.SetDevice(nic("eth1"))
	h.ok(h.create("lan", []string{"10.1.0.0/16"}, "mode=macvlan", "parent=eth1"))
	_, err := h.CreateEndpoint(anyContext, &network.CreateEndpointRequest{
		NetworkID: "lan", EndpointID: "web", Interface: &network.EndpointInterface{Address: "10.1.0.5/16", MacAddress: "02:00:00:00:00:77"},
		Options: map[string]any{macKey: "AgAAAAB3"},
	})
	h.ok(err)
	h.check(f.userMAC == cluster.MAC{2, 0, 0, 0, 0, 0x77} && h.mac("web") == "02:00:00:00:00:77", "the server was told of "+f.userMAC.String())
}

// expiringDHCP is a DHCP client whose lease for the host's address can end.
type expiringDHCP struct {
	absent
	ended   atomic.Bool
	changed chan struct{}
}

func (f *expiringDHCP) Subscribe() <-chan struct{} { return f.changed }

func (f *expiringDHCP) EndedHostLeases() map[cluster.PoolKey]netip.Addr {
	if !f.ended.Load() {
		return nil
	}

	return map[cluster.PoolKey]netip.Addr{pools("10.1.0.0/16")[0]: netip.MustParseAddr("10.1.0.9")}
}

// TestEndedHostLease checks that the host does not start to use an address without a DHCP lease, and that a restart of
// the plugin does not remove an address that is in use.
func TestEndedHostLease(t *testing.T) {
	const address = "addr 10.1.0.9/32"

	f := &expiringDHCP{changed: make(chan struct{}, 1)}
	f.ended.Store(true)

	h := newHost(t, t.TempDir())
	h.dhcp = f
	h.start(fastIntervals)
	defer func() { h.stop() }()

	h.lan("mode=macvlan", "host_access=on")
	h.contains("addr fd01::9/128")
	h.lacks(address)

	f.ended.Store(false)
	f.changed <- struct{}{}
	h.awaitHas(address)

	h.stop()
	f.ended.Store(true)
	h.start(fastIntervals)
	h.ok(h.loop.Sync(anyContext, 0))
	h.contains(address)
}

// TestDHCPIsRefused checks that networks that cannot reach a DHCP server are rejected at creation, with a suggested
// alternative.
func TestDHCPIsRefused(t *testing.T) {
	h := newHost(t, t.TempDir())
	h.dhcp = &fakeDHCP{pools: map[string]bool{"10.1.0.0/16": true, "fd01::/64": true}}
	h.start(fastIntervals)
	defer func() { h.stop() }()
	h.kernel.SetDevice(nic("eth1"))
	for _, c := range []struct {
		pools   []string
		options []string
		want    string
	}{
		{[]string{"10.1.0.0/16"}, nil, "--ipam-opt dhcp=on does not work with mode vxlan, which cannot reach a DHCP server in a LAN; use -o mode=macvlan or -o mode=ipvlan together with -o parent=, or omit the option"},
		{[]string{"10.1.0.0/16"}, []string{"mode=ipvlan", "ipvlan_mode=l3s", "parent=eth1"}, "--ipam-opt dhcp=on does not work with ipvlan_mode=l3s, in which containers are routed by this host instead of being attached to the LAN; use ipvlan_mode=l2, or omit the option"},
		{[]string{"10.1.0.0/16"}, []string{"mode=macvlan", "--internal"}, "--ipam-opt dhcp=on requires a LAN with a DHCP server; add -o parent=, or omit the option"},
		{[]string{"fd01::/64"}, []string{"mode=macvlan", "parent=eth1"}, "--ipam-opt dhcp=on supports only IPv4, but the network is IPv6-only; omit the option so that isthmus allocates the addresses"},
	} {
		h.refused(h.create("lan", c.pools, c.options...), "create network: "+c.want)
	}
	h.clean()
	h.ok(h.create("lan", []string{"10.1.0.0/16", "fd01::/64"}, "mode=ipvlan", "parent=eth1"))
	h.check(h.Networks()[0].Gateway == "dhcp", "the gateway is "+h.Networks()[0].Gateway)
}

// TestDHCPOptions checks that the options of a lease are applied to the endpoint: the router unless the user specified
// a gateway, the MTU if it is lower, and the MAC address.
func TestDHCPOptions(t *testing.T) {
	for _, c := range []struct {
		name             string
		options          []string
		given            string // --gateway, as Docker passes it
		terms            DHCPOptions
		gateway, mac, is string
	}{
		{"as the server says", nil, "10.1.0.0/16", DHCPOptions{Router: netip.MustParseAddr("10.1.0.254"), MTU: 1400, MAC: cluster.MAC{2, 1}}, "10.1.0.254", "02:01:00:00:00:00", "mtu 1400"},
		{"--gateway goes before", nil, "10.1.0.1/16", DHCPOptions{Router: netip.MustParseAddr("10.1.0.254")}, "10.1.0.1", "", "mtu 1500"},
		{"no router", nil, "10.1.0.0/16", DHCPOptions{MTU: 9000}, "", "", "mtu 1500"},
		{"a router out of reach", nil, "10.1.0.0/16", DHCPOptions{Router: netip.MustParseAddr("10.2.0.1")}, "", "", "mtu 1500"},
		{"--internal", []string{"--internal"}, "10.1.0.0/16", DHCPOptions{Router: netip.MustParseAddr("10.1.0.254")}, "", "", "mtu 1500"},
		{"ipvlan has no MAC of its own", []string{"mode=ipvlan"}, "10.1.0.0/16", DHCPOptions{Router: netip.MustParseAddr("10.1.0.254"), MAC: cluster.MAC{2, 1}}, "10.1.0.254", "00:00:00:00:00:00", "mtu 1500"},
	} {
		t.Run(c.name, func(t *testing.T) {
			h := newHost(t, t.TempDir())
			h.dhcp = &fakeDHCP{pools: map[string]bool{"10.1.0.0/16": true}, terms: c.terms}
			h.start(fastIntervals)
			defer func() { h.stop() }()
			h.kernel.SetDevice(nic("eth1"))
			r := request("lan", []string{"10.1.0.0/16"}, append([]string{"mode=macvlan", "parent=eth1"}, c.options...)...)
			r.IPv4Data[0].Gateway = c.given
			h.ok(h.CreateNetwork(anyContext, r))
			h.ok(h.endpoint("web", "lan", "10.1.0.5/16"))
			var joined *JoinResponse
			joined, err := h.callJoin("web")
			h.ok(err)
			h.check(joined.Gateway == c.gateway, "the gateway is "+joined.Gateway)
			h.check(joined.DisableGatewayService, "the container may get docker_gwbridge")
			h.contains(c.is)
			h.check(c.mac == "" || h.mac("web") == c.mac, "the MAC is "+h.mac("web"))
			// A restart does not contact the server.
			h.dhcp = absent{}
			h.restart(fastIntervals)
			joined, err = h.callJoin("web")
			h.ok(err)
			h.check(joined.Gateway == c.gateway, "the gateway is "+joined.Gateway+" after a restart")
			h.contains(c.is)
		})
	}
}

// TestParentChangeIsAnnounced checks that the LAN learns where the containers are after their parent has changed.
func TestParentChangeIsAnnounced(t *testing.T) {
	h := startHost(t)
	h.lan("mode=ipvlan")
	h.run("web", "lan", "10.1.0.2/16 fd01::2/64")

	announced := func(times int) func() bool {
		return func() bool { return len(h.kernel.Announced()) == times*2*len(fastIntervals.Announce) }
	}
	h.await("the start is announced", announced(1))

	newMAC := func(d *kernel.Device) { d.MAC[5]++ }
	h.kernel.SetDevice(nic("eth1", newMAC))
	h.await("the new MAC address is announced", announced(2))

	h.kernel.SetDevice(nic("eth1", newMAC, func(d *kernel.Device) { d.Carrier = false }))
	h.ok(h.loop.Sync(anyContext, 0))
	h.kernel.SetDevice(nic("eth1", newMAC))
	h.await("the new connection is announced", announced(3))
}

// TestConflictOnVLAN checks that the error suggests an unused VLAN instead of a second tag.
func TestConflictOnVLAN(t *testing.T) {
	h := startHost(t)
	h.kernel.SetDevice(nic("eth1"))
	h.ok(h.create("a", []string{"10.1.0.0/16"}, "mode=macvlan", "parent=eth1.50"))
	h.ok(h.create("b", []string{"10.2.0.0/16"}, "mode=macvlan", "parent=eth1.54"))

	err := h.create("c", []string{"10.3.0.0/16"}, "mode=ipvlan", "parent=eth1.54")
	if err == nil || !strings.HasSuffix(err.Error(), "or another VLAN, such as -o parent=eth1.51") {
		t.Errorf("got %v", err)
	}
}

// TestFilteredVLAN checks that a bridge that drops the outer VLAN of a parent is reported.
func TestFilteredVLAN(t *testing.T) {
	vlan := func(filtered kernel.VLANFilter) kernel.Device {
		dev := nic("vmbr0.50")
		dev.Kind = kernel.VLAN
		dev.Parent = "vmbr0"
		dev.VID = 50
		dev.Filtered = filtered
		return dev
	}

	h := startHost(t)
	h.kernel.SetDevice(nic("vmbr0", func(d *kernel.Device) { d.Kind = kernel.Bridge }))
	h.kernel.SetDevice(vlan(kernel.FilteredByBridge))
	h.lan("mode=macvlan", "parent=vmbr0.50.7")
	h.ok(h.loop.Sync(anyContext, 0))
	h.await("the bridge is reported", h.problem(problem.BridgeVLANMissing, "`bridge vlan add dev vmbr0 vid 50 self`"))

	h.kernel.SetDevice(vlan(kernel.FilteredByPorts))
	h.await("the ports are reported", h.problem(problem.PortVLANMissing, "vmbr0"))

	h.kernel.SetDevice(vlan(kernel.NotFiltered))
	h.await("nothing is reported", func() bool { return len(h.Status().Problems) == 0 })
}
