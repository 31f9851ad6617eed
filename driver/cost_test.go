package driver

import (
	"context"
	"fmt"
	"net/netip"
	"sync/atomic"
	"testing"
	"testing/synctest"
	"time"

	"github.com/docker/go-plugins-helpers/network"

	"github.com/isthmus-net/isthmus/driver/kernel"
	"github.com/isthmus-net/isthmus/driver/reconcile"
	"github.com/isthmus-net/isthmus/internal/cluster"
)

// The tests in this file use the production intervals in virtual time, so their counts do not depend on the machine.

// countingKernel counts the calls whose cost grows with the number of containers.
type countingKernel struct {
	kernel.Kernel
	linkDumps, scans, fastChecks atomic.Int64
}

func (k *countingKernel) Links(ctx context.Context) ([]kernel.Device, error) {
	k.linkDumps.Add(1)
	return k.Kernel.Links(ctx)
}

func (k *countingKernel) DumpExcept(ctx context.Context, links map[string]bool) (kernel.State, error) {
	k.linkDumps.Add(1)
	return k.Kernel.DumpExcept(ctx, links)
}

func (k *countingKernel) SandboxInterfaces(ctx context.Context, dirs ...string) ([]kernel.SandboxInterface, error) {
	k.scans.Add(1)
	return k.Kernel.SandboxInterfaces(ctx, dirs...)
}

func (k *countingKernel) SandboxTables(ctx context.Context, dirs ...string) ([]kernel.SandboxTable, error) {
	k.scans.Add(1)
	return k.Kernel.SandboxTables(ctx, dirs...)
}

func (k *countingKernel) SetFastLinks(ctx context.Context, links []kernel.FastLink) ([]kernel.FastLink, error) {
	for _, l := range links {
		if l.Kind == kernel.Veth && !l.Unchanged {
			k.fastChecks.Add(1)
		}
	}

	return k.Kernel.SetFastLinks(ctx, links)
}

// slowKernel takes as long for a dump as a slow host with thousands of entries.
type slowKernel struct{ kernel.Kernel }

func (k slowKernel) DumpExcept(ctx context.Context, links map[string]bool) (kernel.State, error) {
	time.Sleep(300 * time.Millisecond)
	return k.Kernel.DumpExcept(ctx, links)
}

type work struct{ reconciles, linkDumps, scans, fastChecks int64 }

const busyContainers = 20

// busyHost is a host with containers in the network app.
type busyHost struct {
	*host
	counter *countingKernel
}

func (h *host) appWithGateway(options ...string) {
	r := request("app", []string{"10.1.0.0/16"}, options...)
	r.IPv4Data[0].Gateway = "10.1.0.1/16"

	h.ok(h.CreateNetwork(anyContext, r))
}

// startBusyHost returns one second after a periodic reconcile.
func startBusyHost(t *testing.T, options ...string) busyHost {
	h := busyHost{host: newHost(t, t.TempDir())}
	h.counter = &countingKernel{Kernel: h.kernel}
	h.driverKernel = h.counter

	settled := time.After(3*defaultIntervals.Resync + time.Second)

	h.start(defaultIntervals)
	t.Cleanup(func() { h.stop() })

	h.appWithGateway(options...)
	for i := range busyContainers {
		h.run(fmt.Sprint("box", i), "app", fmt.Sprintf("10.1.1.%d/16", i))
	}

	<-settled

	return h
}

// workOf returns the work that do causes, including that of the next three seconds.
func (h busyHost) workOf(do func()) work {
	before := h.loop.Stats().Reconciles
	h.counter.linkDumps.Store(0)
	h.counter.scans.Store(0)
	h.counter.fastChecks.Store(0)

	do()
	time.Sleep(3 * time.Second)
	synctest.Wait()

	return work{int64(h.loop.Stats().Reconciles - before), h.counter.linkDumps.Load(), h.counter.scans.Load(), h.counter.fastChecks.Load()}
}

// startSlowly starts the container web. Docker moves its interface only after delay.
func (h busyHost) startSlowly(delay time.Duration) {
	h.ok(h.endpoint("web", "app", "10.1.2.1/16"))

	r, err := h.callJoin("web")
	h.ok(err)
	h.ok(h.ProgramExternalConnectivity(anyContext, &network.ProgramExternalConnectivityRequest{NetworkID: "app", EndpointID: "web"}))

	time.Sleep(delay)
	h.ok(h.kernel.MoveToSandbox(r.InterfaceName.SrcName, "/s/web", "eth0"))
}

func TestWorkPerStart(t *testing.T) {
	for _, tt := range []struct {
		mode  string
		delay time.Duration
		want  work
	}{
		{"vxlan", 200 * time.Millisecond, work{reconciles: 1, linkDumps: 2}},
		{"vxlan", 4 * time.Second, work{reconciles: 1, linkDumps: 2}},
		{"vxlan", 5500 * time.Millisecond, work{reconciles: 3, linkDumps: 6}},
		{"host-gw", 200 * time.Millisecond, work{reconciles: 1, linkDumps: 2, fastChecks: 1}},
		{"host-gw", 4 * time.Second, work{reconciles: 1, linkDumps: 2, fastChecks: 1}},
		{"routed", 4 * time.Second, work{reconciles: 4, linkDumps: 8, fastChecks: 3}},
	} {
		t.Run(fmt.Sprint(tt.mode, " ", tt.delay), func(t *testing.T) {
			synctest.Test(t, func(t *testing.T) {
				h := startBusyHost(t, "mode="+tt.mode)

				got := h.workOf(func() { h.startSlowly(tt.delay) })

				if got.reconciles > tt.want.reconciles || got.linkDumps > tt.want.linkDumps || got.scans > 0 || got.fastChecks > tt.want.fastChecks {
					t.Errorf("got %+v, want at most %+v", got, tt.want)
				}
				if name := h.store.Intent().Endpoints["web"].SandboxIfname; name != "eth0" {
					t.Errorf("stored interface name %q, want eth0", name)
				}
			})
		})
	}
}

func TestWorkPerRemoteStart(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		h := startBusyHost(t)
		holds := cluster.Record{Network: 1}
		h.workOf(func() { h.gossip.announce("host2", holds) })

		got := h.workOf(func() { h.gossip.announce("host2", holds, remote(1, "db", "10.1.0.3", "02:00:00:00:02:03")) })

		h.contains("neigh 10.1.0.3 ")
		if want := (work{reconciles: 1, linkDumps: 2}); got != want {
			t.Errorf("got %+v, want %+v", got, want)
		}
	})
}

// TestRepeatedRepairs checks that each repair is counted, although no reconcile confirms the previous repair.
func TestRepeatedRepairs(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		h := startBusyHost(t, "mode=host-gw")

		for range 2 {
			h.workOf(func() { h.kernel.Delete(kernel.Route{Dst: netip.MustParsePrefix("10.1.1.1/32")}.Key()) })
		}

		if got := h.loop.Stats().Repairs[reconcile.RepairKind{Object: "route", Cause: "deleted"}]; got != 2 {
			t.Errorf("counted %d repairs, want 2", got)
		}
	})
}

// TestIdleWork also checks that the fast path examines each container periodically, because the kernel reports neither
// tcx programs nor the MTU inside a container.
func TestIdleWork(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		h := startBusyHost(t, "mode=host-gw")

		got := h.workOf(func() { time.Sleep(10 * time.Minute) })

		if want := (work{reconciles: 60, linkDumps: 120, scans: 2, fastChecks: 60 * busyContainers}); got != want {
			t.Errorf("got %+v in ten minutes, want %+v", got, want)
		}
	})
}

// TestScanAfterEndOfPolicy checks that a table whose removal has failed does not wait for the search for orphans.
func TestScanAfterEndOfPolicy(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		h := startBusyHost(t, "allow_from=10.1.0.0/16")
		time.Sleep(time.Minute)

		if got := h.workOf(func() { time.Sleep(time.Minute) }); got.scans != 0 {
			t.Errorf("%d scans in an idle minute", got.scans)
		}
		if got := h.workOf(func() { h.stopContainer("box0") }); got.scans != 1 {
			t.Errorf("%d scans after a stop, want 1", got.scans)
		}
	})
}

// TestMTUChangesDuringStart checks that the reconcile after storing an interface's name is not omitted if it has work.
func TestMTUChangesDuringStart(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		h := startBusyHost(t, "attach=bridge")
		time.AfterFunc(time.Second, func() { h.SetUnderlay(netip.MustParseAddr("192.168.202.1"), 1400) })

		h.workOf(func() { h.startSlowly(2 * time.Second) })

		if in, _ := h.kernel.Interface("/s/web", "eth0"); in.Link.MTU != 1350 {
			t.Errorf("the container has MTU %d, want 1350", in.Link.MTU)
		}
	})
}

func TestFastPathFollowsFirewall(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		h := startBusyHost(t, "mode=host-gw")
		h.check(len(h.kernel.FastLinks()) > busyContainers, "the fast path is off")

		h.ok(h.Sync(anyContext, 0)) // Notifications wait longest directly after a reconcile.
		h.kernel.SetPerPacketRules(map[netip.Prefix]string{netip.MustParsePrefix("10.1.0.0/16"): "FORWARD"})
		time.Sleep(600 * time.Millisecond)

		if links := h.kernel.FastLinks(); len(links) > 0 {
			t.Errorf("the fast path is still enabled on %v", links)
		}
	})
}

// announceManyEndpoints gives another host 5,000 endpoints in the network app, from 10.1.1.0 to 10.1.20.135.
func (h *host) announceManyEndpoints() {
	records := []cluster.Record{{Network: 1}}
	for i := range 5000 {
		ip := fmt.Sprintf("10.1.%d.%d", 1+i/256, i%256)
		mac := fmt.Sprintf("02:00:00:01:%02x:%02x", i/256, i%256)
		records = append(records, remote(1, fmt.Sprint("db", i), ip, mac))
	}

	h.gossip.announce("host2", records...)
}

func TestSilentDeletionInLargeNetwork(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		h := newHost(t, t.TempDir())
		h.driverKernel = unwatched{slowKernel{h.kernel}} // Changes of iptables-legacy cause no notifications.
		h.start(defaultIntervals)
		defer func() { h.stop() }()

		h.announceManyEndpoints()
		h.app()
		h.contains("neigh 10.1.20.135 ")

		guard := kernel.Guard{Rule: kernel.DropInput, Dev: "is-v4097"}
		for range 3 {
			h.kernel.Delete(guard.Key())
			time.Sleep(15 * time.Second)
			h.check(h.has(guard.String()), "a deleted rule did not return within 15 s")
		}
	})
}
