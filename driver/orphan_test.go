package driver

import (
	"context"
	"errors"
	"fmt"
	"net/netip"
	"os"
	"slices"
	"strings"
	"sync/atomic"
	"testing"
	"time"

	"github.com/docker/go-plugins-helpers/network"

	"github.com/isthmus-net/isthmus/driver/intent"
	"github.com/isthmus-net/isthmus/driver/kernel"
	"github.com/isthmus-net/isthmus/driver/kernel/kerneltest"
	"github.com/isthmus-net/isthmus/internal/cluster"
	"github.com/isthmus-net/isthmus/internal/problem"
)

// hostWithOrphan returns a host that runs a container in network "app" that is missing from its stored state. forget
// simulates the rollback of the state.
func hostWithOrphan(t *testing.T, attach string, forget func(h *host)) *host {
	t.Helper()
	h := startHost(t)
	if attach == "" {
		attach = "macvlan"
	}
	h.app("attach=" + attach)
	h.run("known", "app", "10.1.0.2/16")
	h.run("web", "app", "10.1.0.3/16 fd01::3/64")
	h.gossip.announce("host2", cluster.Record{Network: 1}, remote(1, "db", "10.1.0.9", "02:00:00:00:02:09"))
	h.awaitHas("neigh 10.1.0.9")
	h.stop()
	forget(h)
	h.kernel.ResetLog()
	h.start(fastIntervals)
	return h
}

// forgetEndpoint rolls the state back to before the container was created.
func forgetEndpoint(h *host) {
	h.edit(func(in *intent.Intent) { delete(in.Endpoints, "web") })
}

// forgetAll deletes the stored state.
func forgetAll(h *host) { h.ok(os.Remove(h.path)) }

// edit modifies the stored intent while the plugin is stopped.
func (h *host) edit(change func(in *intent.Intent)) {
	h.t.Helper()
	db := h.open()
	defer db.Close()
	s, err := openStore(db)
	h.ok(err)
	h.ok(s.Edit(func(in *intent.Intent) error { change(in); return nil }))
}

func (h *host) problem(code problem.Code, texts ...string) func() bool {
	return func() bool {
		return slices.ContainsFunc(h.Status().Problems, func(p problem.Problem) bool {
			return p.Code == code && !slices.ContainsFunc(texts, func(text string) bool { return !strings.Contains(p.String(), text) })
		})
	}
}

// TestOrphanInKnownNetwork checks that an orphan is served like any other endpoint and is removed with its sandbox.
func TestOrphanInKnownNetwork(t *testing.T) {
	for _, attach := range []string{"macvlan", "bridge"} {
		t.Run(attach, func(t *testing.T) {
			h := hostWithOrphan(t, attach, forgetEndpoint)
			h.await("it is published", func() bool { return strings.Contains(h.gossip.summary(), "10.1.0.3") })
			h.await("the problem is reported", h.problem(problem.ContainerUnknown, "eth0 (10.1.0.3, fd01::3)", "`docker restart web`"))
			if log := h.kernel.Log(); len(log) > 0 {
				t.Errorf("changed:\n%s", strings.Join(log, "\n"))
			}
			states := map[string]string{}
			for _, e := range h.Endpoints() {
				states[e.IPv4.String()] = e.State
			}
			if got := fmt.Sprint(states); got != "map[10.1.0.2:joined 10.1.0.3:found 10.1.0.9:alive]" {
				t.Errorf("endpoints %s", got)
			}
			if got := h.addresses.takeAdopted(); got != "10.1.0.0/16 10.1.0.2; 10.1.0.0/16 10.1.0.3; fd01::/64 fd01::3" {
				t.Errorf("taken as used: %s", got)
			}
			h.check(h.AddressInUse(pools("10.1.0.0/16")[0], netip.MustParseAddr("10.1.0.3")), "its address is free")
			h.check(!h.AddressInUse(pools("10.2.0.0/16")[0], netip.MustParseAddr("10.1.0.3")), "it is in another pool")
			// Docker stops the container. The calls succeed although the plugin does not know the endpoint.
			h.stopContainer("web")
			h.await("it is gone", func() bool { return h.gossip.summary() == "net 1, 10.1.0.2" && len(h.Status().Problems) == 0 })
			h.awaitNot("is-p776562")
			h.stopContainer("known")
			h.ok(h.delete("app"))
			if left := h.kernel.String(); left != "" {
				t.Fatalf("left in the kernel:\n%s", left)
			}
		})
	}
}

// TestOrphanInClusterNetwork checks the case in which all local state is lost but the cluster state still contains the
// network. The network must keep working and stay in the cluster state.
func TestOrphanInClusterNetwork(t *testing.T) {
	for _, attach := range []string{"macvlan", "bridge"} {
		t.Run(attach, func(t *testing.T) {
			h := hostWithOrphan(t, attach, forgetAll)
			h.await("both are published", func() bool {
				return h.gossip.summary() == "net 1, 10.1.0.2, 10.1.0.3" || h.gossip.summary() == "net 1, 10.1.0.3, 10.1.0.2"
			})
			h.ok(h.loop.Sync(context.Background(), 0))
			if log := h.kernel.Log(); len(log) > 0 {
				t.Errorf("changed:\n%s", strings.Join(log, "\n"))
			}
			h.gossip.announce("host2", cluster.Record{Network: 1}, remote(1, "new", "10.1.0.10", "02:00:00:00:02:10"))
			h.awaitHas("neigh 10.1.0.10")
			h.check(h.ledger.holds(), "the network was given back below a container")
			h.SetFenced("its blocks wait")
			h.await("the container is fenced", func() bool { return h.gossip.summary() == "net 1" })
			h.contains("down")
			h.SetFenced("")
			h.awaitHas("neigh 10.1.0.10")
			for _, id := range []string{"web", "known"} {
				if _, ok := h.kernel.Interface("/s/"+id, "eth0"); !ok {
					t.Errorf("%s lost its interface", id)
				}
				h.stopContainer(id)
			}
			h.await("all is gone", func() bool { return h.kernel.String() == "" && h.gossip.summary() == "" })
			h.await("the cluster was told", func() bool { return !h.ledger.holds() })
		})
	}
}

// TestOrphanInUnknownNetwork checks the case in which neither the intent nor the cluster state contains the network.
// Its interfaces must be kept until the container is gone, and must be down while the host is fenced.
func TestOrphanInUnknownNetwork(t *testing.T) {
	for _, attach := range []string{"macvlan", "bridge"} {
		t.Run(attach, func(t *testing.T) {
			h := hostWithOrphan(t, attach, func(h *host) {
				forgetAll(h)
				h.ledger = newFakeLedger("host1")
			})
			h.await("the problem is reported", h.problem(problem.NetworkUnknown, "container web "))
			h.ok(h.loop.Sync(context.Background(), 0))
			h.contains("neigh 10.1.0.9")
			h.contains("guard drop-strangers tunnel 192.168.202.1:8475")
			if log := h.kernel.Log(); len(log) > 0 {
				t.Errorf("changed:\n%s", strings.Join(log, "\n"))
			}
			if got := h.addresses.takeAdopted(); got != "10.1.0.0/16 10.1.0.2; 10.1.0.0/16 10.1.0.3; fd01::/64 fd01::3" {
				t.Errorf("taken as used: %s", got)
			}
			h.SetFenced("its blocks wait")
			h.ok(h.loop.Sync(context.Background(), 0))
			if s := h.kernel.String(); !strings.Contains(s, " down\n") {
				t.Errorf("still up:\n%s", s)
			}
			h.SetFenced("")
			h.ok(h.loop.Sync(context.Background(), 0))
			if s := h.kernel.String(); strings.Contains(s, " down\n") {
				t.Errorf("still down:\n%s", s)
			}
			h.stopContainer("known")
			h.await("one is gone", func() bool { return len(h.Status().Problems) == 1 })
			h.contains("link is-v4097")
			h.stopContainer("web")
			h.await("all is gone", func() bool { return h.kernel.String() == "" })
		})
	}
}

// TestNoCleanupBeforeSandboxScan checks that no device that a container might use is removed until the sandboxes have
// been scanned.
func TestNoCleanupBeforeSandboxScan(t *testing.T) {
	h := startHost(t)
	h.app()
	h.run("web", "app", "10.1.0.3/16")
	h.stop()
	forgetAll(h)
	h.ledger = newFakeLedger("host1")
	h.kernel.Fail(-1, "sandboxes", errors.New("out of memory"))
	h.start(fastIntervals)
	for range 5 {
		h.ok(h.loop.Sync(context.Background(), 0))
	}
	h.contains("link is-v4097")
	h.stopContainer("web")
	h.kernel.ClearFaults()
	h.await("all is gone", func() bool { return h.kernel.String() == "" })
}

// TestLateOrphan checks the case in which the state is rolled back while Docker is starting a container, whose
// interface arrives in its sandbox after the first scan. Its address must not be assigned to another container.
func TestLateOrphan(t *testing.T) {
	h := startHost(t)
	h.app()
	h.run("web", "app", "10.1.0.3/16")
	h.stop()
	forgetEndpoint(h)
	h.addresses.takeAdopted()
	h.kernel.Fail(1, "sandboxes", errors.New("it is not there yet"))
	rare := fastIntervals
	rare.Resync, rare.SandboxScan, rare.orphanScan = time.Hour, time.Hour, time.Hour
	h.start(rare)
	h.refused(h.endpoint("other", "app", "10.1.0.3/16"), "create endpoint: address 10.1.0.3 is in use by a local container that is unknown to the plugin because the plugin's state was lost or rolled back; start the container again to get a new address")
	if got := h.addresses.takeAdopted(); got != "10.1.0.0/16 10.1.0.3" {
		t.Errorf("taken as used: %q", got)
	}
	h.stopContainer("web")
	h.ok(h.endpoint("other", "app", "10.1.0.3/16"))
}

// unaddressed is a kernel in which interfaces are already in their sandboxes but get their addresses only after several
// scans.
type unaddressed struct {
	kernel.Kernel
	looks atomic.Int32
}

func (u *unaddressed) SandboxInterfaces(ctx context.Context, dirs ...string) ([]kernel.SandboxInterface, error) {
	all, err := u.Kernel.SandboxInterfaces(ctx, dirs...)
	if u.looks.Add(1) <= 4 {
		for i := range all {
			all[i].Addrs = nil
		}
	}
	return all, err
}

// TestOrphanWithoutAddress checks that an address that an orphan is about to get is not assigned to another container.
func TestOrphanWithoutAddress(t *testing.T) {
	h := startHost(t)
	h.app()
	h.run("web", "app", "10.1.0.3/16")
	h.stop()
	forgetEndpoint(h)
	h.driverKernel = &unaddressed{Kernel: h.kernel}
	rare := fastIntervals
	rare.Resync, rare.SandboxScan, rare.orphanScan = time.Hour, time.Hour, time.Hour
	h.start(rare)
	if err := h.endpoint("other", "app", "10.1.0.3/16"); err == nil || !strings.Contains(err.Error(), "is in use by a local container that is unknown") {
		t.Errorf("the address was given out again: %v", err)
	}
}

// TestResetRemovesOrphans checks that Reset also removes the kernel objects of orphans.
func TestResetRemovesOrphans(t *testing.T) {
	h := hostWithOrphan(t, "bridge", forgetEndpoint)
	h.await("the problem is reported", h.problem(problem.ContainerUnknown))
	h.ok(h.Reset(context.Background()))
	if left := h.kernel.String(); strings.Contains(left, "link is-") && !strings.HasPrefix(left, "sandbox ") {
		t.Fatalf("left in the kernel:\n%s", left)
	}
}

// TestMTUChanges checks that running containers follow MTU changes with both attach modes.
func TestMTUChanges(t *testing.T) {
	for _, attach := range []string{"macvlan", "bridge"} {
		t.Run(attach, func(t *testing.T) {
			h := startHost(t)
			h.app("attach=" + attach)
			h.run("web", "app", "10.1.0.3/16")
			inside := func(mtu int) func() bool {
				return func() bool { in, ok := h.kernel.Interface("/s/web", "eth0"); return ok && in.Link.MTU == mtu }
			}
			h.await("it has the MTU of the start", inside(1450))
			h.ok(h.SetUnderlay(netip.Addr{}, 1400))
			h.await("it has the smaller one", inside(1350))
			h.ok(h.SetUnderlay(netip.Addr{}, 1500))
			h.await("it has the larger one again", inside(1450))
		})
	}
}

// TestOrphanInRoutedNetwork checks that if all local state is lost, the routes that connect an orphan to other hosts
// and external networks are kept.
func TestOrphanInRoutedNetwork(t *testing.T) {
	h := startHost(t)
	h.kernel.SetDevice(nic("eth0", func(d *kernel.Device) { d.Addrs = prefixes("192.168.202.1/24") }))
	h.ok(h.create("rt", []string{"10.1.0.0/16"}, "mode=routed"))
	h.gossip.announce("host2", cluster.Record{Network: 1})
	h.ledger.lease(50, cluster.Lease{ID: 9, Pool: pools("10.1.0.0/16")[0], Block: netip.MustParsePrefix("10.1.0.8/29"), Holder: "host2"})
	h.run("web", "rt", "10.1.0.3/32")
	stays := []string{"fib 10.1.0.3/32", "fib 10.1.0.8/29 via 192.168.202.2 dev eth0", "uplink dev eth0"}
	for _, what := range stays {
		h.awaitHas(what)
	}
	h.stop()
	forgetAll(h)
	h.kernel.ResetLog()
	h.start(fastIntervals)
	h.await("the problem is reported", h.problem(problem.NetworkUnknown, "Interface eth0 (10.1.0.3) of container web is no longer managed"))
	h.ok(h.loop.Sync(context.Background(), 0))
	for _, what := range stays {
		h.contains(what)
		if log := strings.Join(h.kernel.Log(), "\n"); strings.Contains(log, "del "+what) {
			t.Errorf("%s was removed for a while:\n%s", what, log)
		}
	}
	h.check(!h.problem(problem.Unreached)(), "hosts that cannot be pinged are reported as unreachable")

	h.stop()
	h.addresses.takeAdopted()
	h.ledger = newFakeLedger("host1") // the cluster state is also unavailable, as at every startup
	h.start(fastIntervals)
	h.await("its address is taken as used, in the network's subnet", func() bool { return h.addresses.takeAdopted() == "10.1.0.0/16 10.1.0.3" })
	h.stopContainer("web")
	h.await("all is gone", func() bool { return h.kernel.String() == "" })
}

// lanModes covers both ways of identifying an interface in a sandbox: by its MAC address, and by its alias if it shares
// the parent's MAC address.
var lanModes = [][]string{{"mode=macvlan", "host_access=on"}, {"mode=macvlan", "parent=eth1.50"}, {"mode=ipvlan", "host_access=on"}, {"mode=macvlan", "macvlan_mode=passthru"}}

// inside returns the state of a container's interface, which must exist.
func (h *host) inside(id string) (down bool, routes int) {
	h.t.Helper()
	in, ok := h.kernel.Interface("/s/"+id, "eth0")
	h.check(ok, "the interface of "+id+" is gone")
	return in.Link.Down, len(in.Routes)
}

func (h *host) down(id string) bool { down, _ := h.inside(id); return down }

// TestFenceEndpointInLAN checks that a LAN endpoint is fenced inside its sandbox, that the fence survives a restart,
// and that the host has no route to the endpoint. Unfencing must restore everything, including the routes that the
// interface lost when it went down.
func TestFenceEndpointInLAN(t *testing.T) {
	for _, options := range lanModes {
		t.Run(caseName(options), func(t *testing.T) {
			h := startHost(t)
			h.lan(options...)
			h.run("web", "lan", "10.1.0.2/16 fd01::2/64")
			alone := strings.Contains(caseName(options), "passthru")
			if !alone {
				h.run("bystander", "lan", "10.1.0.5/16")
			}
			h.ok(h.loop.Sync(anyContext, 0))
			before := h.kernel.String()
			h.kernel.ResetLog()
			for _, restart := range []bool{false, true} {
				h.addresses.lose("10.1.0.0/16", "10.1.0.2", "web.1")
				h.await("the container is fenced", func() bool { return h.down("web") })
				h.ok(h.loop.Sync(anyContext, 0))
				h.lacks("fib 10.1.0.2/32")
				h.lacks("fib fd01::2/128")
				h.check(alone || !h.down("bystander"), "the bystander is cut off")
				h.check(!strings.Contains(h.gossip.summary(), "10.1.0.2"), "it is told of: "+h.gossip.summary())
				h.await("the problem is reported", h.problem(problem.ContainerCut, "Container web.1 ", "10.1.0.2"))
				h.check(slices.ContainsFunc(h.Endpoints(), func(e EndpointStatus) bool { return e.IPv4.String() == "10.1.0.2" && e.State == "cut off" }), "status does not say so")
				if restart {
					h.restart(fastIntervals)
					h.ok(h.loop.Sync(anyContext, 0))
					h.check(h.down("web"), "a restart lifted the fence")
				}
				h.addresses.lose("", "", "")
				h.await("the previous state is restored", func() bool { return h.kernel.String() == before })
				h.await("the endpoint is published again", func() bool { return strings.Contains(h.gossip.summary(), "10.1.0.2") })
				h.await("no problems remain", func() bool { return len(h.Status().Problems) == 0 })
			}
			for _, line := range h.kernel.Log() {
				h.check(!strings.HasPrefix(line, "restore") && !strings.HasPrefix(line, "make"), "recreated: "+line)
			}
			h.stopContainer("web")
			if !alone {
				h.stopContainer("bystander")
			}
			h.ok(h.delete("lan"))
			h.clean()
		})
	}
}

// TestFenceOrphanInLAN is like TestFenceEndpointInLAN for a container that is missing from the rolled-back state. Its
// marker must survive a restart.
func TestFenceOrphanInLAN(t *testing.T) {
	for _, options := range lanModes {
		t.Run(caseName(options), func(t *testing.T) {
			h := startHost(t)
			h.lan(options...)
			h.run("web", "lan", "10.1.0.2/16")
			h.stop()
			forgetEndpoint(h)
			h.start(fastIntervals)
			h.await("it is found", func() bool { return len(h.planInput().Orphans) == 1 })
			h.addresses.lose("10.1.0.0/16", "10.1.0.2", "")
			h.await("the container is fenced", func() bool { return h.down("web") })
			h.await("the problem is reported", h.problem(problem.ContainerCut, "Container web ", "10.1.0.2"))
			h.stop()
			h.addresses.lose("", "", "")
			h.start(fastIntervals)
			h.await("the container is unfenced", func() bool { down, routes := h.inside("web"); return !down && routes == 1 })
		})
	}
}

// TestFencedInterfaceIsNotRecreated checks that an interface that is deleted while fenced is recreated only when it is
// unfenced, and then immediately.
func TestFencedInterfaceIsNotRecreated(t *testing.T) {
	for _, options := range append([][]string{{"mode=vxlan"}, {"mode=vxlan", "attach=bridge"}}, lanModes...) {
		t.Run(caseName(options), func(t *testing.T) {
			h := startHost(t)
			slow := fastIntervals
			slow.SandboxScan, slow.orphanScan = time.Hour, time.Hour // disable periodic scans
			device := func() {
				h.kernel.RemoveDevice("eth1")
				h.kernel.SetDevice(nic("eth1"))
			}
			if options[0] == "mode=vxlan" {
				h.ok(h.create("lan", []string{"10.1.0.0/16", "fd01::/64"}, options...))
				device = func() { h.kernel.Delete(kernel.Link{Name: "is-v4097"}.Key(), kernel.Link{Name: "is-b4097"}.Key()) }
			} else {
				h.lan(options...)
			}
			h.run("web", "lan", "10.1.0.2/16")
			h.restart(slow)
			h.ok(h.loop.Sync(anyContext, 0))
			before := h.kernel.String()
			h.addresses.lose("10.1.0.0/16", "10.1.0.2", "web.1")
			h.await("the container is fenced", func() bool { return strings.Contains(h.kernel.String(), " down") })
			device()
			for range 3 {
				h.ok(h.loop.Sync(anyContext, 0))
			}
			if in, ok := h.kernel.Interface("/s/web", "eth0"); ok && caseName(options) != "mode=vxlan attach=bridge" {
				t.Fatalf("made while it has no address: %v", in)
			}
			h.addresses.lose("", "", "")
			h.await("the previous state is restored", func() bool { return h.kernel.String() == before })
			h.ok(h.Leave(anyContext, &network.LeaveRequest{EndpointID: "web"}))
		})
	}
}

// TestNoEndpointSurvivesReboot checks that endpoints are gone before any reconcile has examined their sandboxes.
func TestNoEndpointSurvivesReboot(t *testing.T) {
	h := newHost(t, t.TempDir())
	h.boot = "one"
	h.start(fastIntervals)
	h.app()
	h.run("web", "app", "10.1.0.2/16")
	h.await("its name is seen", func() bool { return h.Endpoints()[0].SandboxIfname != "" })
	defer h.stop()

	h.ok(h.loop.Lock(t.Context())) // The sandbox still exists, so a reconcile would find it.
	defer h.loop.Unlock()

	h.ok(h.store.noteBoot("two"))
	h.check(len(h.JoinedEndpoints()) == 0, "its container is gone")
}

// TestEndpointExpiresAfterReboot checks the case in which the machine reboots during a container start and runs no
// containers afterwards, for example because the host was removed from the cluster. The endpoint must expire even
// though no sandbox was ever visible.
func TestEndpointExpiresAfterReboot(t *testing.T) {
	h := newHost(t, t.TempDir())
	h.boot = "one"
	h.start(fastIntervals)
	defer func() { h.stop() }()
	h.app()
	h.ok(h.endpoint("web", "app", "10.1.0.2/16"))
	_, err := h.callJoin("web")
	h.ok(err)
	h.restart(fastIntervals)
	h.check(h.Endpoints()[0].State == "joined", "its container may run, and be out of sight")
	h.stop()
	h.kernel = kerneltest.NewAt(underlayAddr)
	h.driverKernel = h.kernel
	h.boot = "two"
	h.start(fastExpiry)
	h.SetFenced("this host was removed")
	h.await("it is forgotten", func() bool { return len(h.Endpoints()) == 0 })
}
