package driver

import (
	"context"
	"errors"
	"fmt"
	"maps"
	"net/netip"
	"slices"
	"strings"
	"sync"
	"testing"
	"time"

	"github.com/docker/go-plugins-helpers/network"

	"github.com/isthmus-net/isthmus/driver/kernel"
	"github.com/isthmus-net/isthmus/driver/kernel/kerneltest"
	"github.com/isthmus-net/isthmus/internal/cluster"
	"github.com/isthmus-net/isthmus/internal/problem"
)

func link(name string) kernel.Key { return kernel.Link{Name: name}.Key() }

func TestRemoteEndpointsComeAndGo(t *testing.T) {
	h := startHost(t)
	h.app()
	h.gossip.announce("host2", cluster.Record{Network: 1}, remote(1, "db", "10.1.0.3", "02:00:00:00:02:03"))
	h.awaitHas("fdb 02:00:00:00:02:03 dev is-v4097 dst 192.168.202.2")
	h.awaitHas("neigh 10.1.0.3 dev is-v4097 lladdr 02:00:00:00:02:03")
	h.contains("neigh fe80::ff:fe00:203 dev is-v4097 lladdr 02:00:00:00:02:03")
	h.contains("fdb 00:00:00:00:00:00 dev is-v4097 dst 192.168.202.2")
	h.gossip.announce("host2", cluster.Record{Network: 1})
	h.awaitNot("02:00:00:00:02:03")
	h.contains("fdb 00:00:00:00:00:00 dev is-v4097 dst 192.168.202.2")
}

// TestRemoteEntriesSurviveUntilConvergence checks that a restarted plugin keeps the kernel's entries for remote
// endpoints until gossip has converged. Entries that are wrong regardless of gossip are removed immediately.
func TestRemoteEntriesSurviveUntilConvergence(t *testing.T) {
	h := startHost(t)
	h.app()
	h.gossip.announce("host2", remote(1, "db", "10.1.0.3", "02:00:00:00:02:03"), remote(1, "db4", "10.1.0.4", "02:00:00:00:02:04"))
	h.awaitHas("neigh 10.1.0.4")
	h.stop()
	h.gossip.change(func() { h.gossip.converged, h.gossip.streams = false, map[cluster.HostID]cluster.Stream{} })
	h.kernel.Put(kernel.Guard{Dev: "is-v9", Rule: kernel.DropInput}) // stale, and unrelated to remote hosts
	h.start(fastIntervals)
	h.ok(h.endpoint("web", "app", "10.1.0.4/16"))
	_, err := h.callJoin("web")
	h.ok(err)
	h.lacks("neigh 10.1.0.4")
	h.lacks("is-v9")
	h.contains("neigh 10.1.0.3")
	h.contains("fdb 02:00:00:00:02:03")
	// New updates are applied in the meantime.
	h.gossip.announce("host3", remote(1, "new", "10.1.0.5", "02:00:00:00:03:05"))
	h.awaitHas("neigh 10.1.0.5")
	h.contains("neigh 10.1.0.3")
	h.gossip.change(func() { h.gossip.converged = true })
	h.awaitNot("02:00:00:00:02:03")
	h.contains("neigh 10.1.0.5")
}

// TestConvergenceDuringReconcile checks that input that was gathered before gossip converged removes nothing, even if
// gossip converges before the plan is applied.
func TestConvergenceDuringReconcile(t *testing.T) {
	h := startHost(t)
	h.app()
	h.gossip.announce("host2", remote(1, "db", "10.1.0.3", "02:00:00:00:02:03"))
	h.awaitHas("neigh 10.1.0.3")
	h.stop()
	streams := h.gossip.streams
	h.gossip.change(func() { h.gossip.converged, h.gossip.streams = false, map[cluster.HostID]cluster.Stream{} })
	h.addresses.onClaims = func() { h.gossip.change(func() { h.gossip.converged, h.gossip.streams = true, streams }) }
	h.kernel.ResetLog()
	h.start(fastIntervals)
	h.run("web", "app", "10.1.0.2/16")
	h.await("it settled", h.gossip.Converged)
	if log := h.kernel.Log(); slices.ContainsFunc(log, func(s string) bool { return strings.HasPrefix(s, "del ") }) {
		t.Errorf("removed something:\n%s", strings.Join(log, "\n"))
	}
}

// TestDeleteBeforeConvergence checks that a network that Docker removes is cleaned up without waiting for gossip.
func TestDeleteBeforeConvergence(t *testing.T) {
	h := startHost(t)
	h.app()
	h.gossip.announce("host2", remote(1, "db", "10.1.0.3", "02:00:00:00:02:03"))
	h.awaitHas("neigh 10.1.0.3")
	h.gossip.change(func() { h.gossip.converged = false })
	h.ok(h.delete("app"))
	if left := h.kernel.String(); left != "" {
		t.Fatalf("left in the kernel:\n%s", left)
	}
}

func TestManualDeletionsAreRepaired(t *testing.T) {
	for _, attach := range []string{"macvlan", "bridge"} {
		t.Run(attach, func(t *testing.T) {
			h := startHost(t)
			h.app("attach=" + attach)
			h.gossip.announce("host2", cluster.Record{Network: 1}, remote(1, "db", "10.1.0.3", "02:00:00:00:02:03"))
			h.run("web", "app", "10.1.0.2/16 fd01::2/64")
			h.run("api", "app", "10.1.0.5/16")
			h.awaitHas("neigh 10.1.0.3")
			before := h.kernel.String()
			state, err := h.kernel.Dump(context.Background())
			h.ok(err)
			for key := range state {
				h.kernel.Delete(key)
				h.await("all is as before "+key.String()+" was deleted", func() bool { return h.kernel.String() == before })
			}
			h.kernel.SetDown("is-v4097")
			h.await("all is as before the device went down", func() bool { return h.kernel.String() == before })
		})
	}
}

// TestFailedRepairIsNotReported checks that a repair is reported only if the kernel accepted it.
func TestFailedRepairIsNotReported(t *testing.T) {
	var texts sync.Map
	h := newHost(t, t.TempDir())
	h.onReconcile = func(repairs []Repair) {
		for _, r := range repairs {
			texts.Store(r.Text, true)
		}
	}
	h.start(fastIntervals)
	defer h.stop()
	h.app()
	h.gossip.announce("host2", cluster.Record{Network: 1}, remote(1, "db", "10.1.0.3", "02:00:00:00:02:03"))
	h.awaitHas("neigh 10.1.0.3")
	state, err := h.kernel.Dump(t.Context())
	h.ok(err)
	// reported deletes the objects with the given prefix and reports whether a repair that mentions addr follows.
	reported := func(prefix, addr string) (found bool) {
		h.ok(h.Sync(t.Context(), 1)) // only an object that matched the previous plan can be repaired
		for key, o := range state {
			if strings.HasPrefix(o.String(), prefix) {
				h.kernel.Delete(key)
			}
		}
		h.await("the object is restored or has failed", func() bool {
			_, err := h.loop.Last()
			return err != nil || strings.Contains(h.kernel.String(), prefix)
		})
		for range 2 { // OnReconcile is called after Sync returns, but before the next reconcile
			h.ok(h.Sync(t.Context(), 1))
		}
		for text := range texts.Range {
			found = found || strings.Contains(text.(string), addr)
		}
		return found
	}
	if !reported("fdb 02:00:00:00:02:03", "02:00:00:00:02:03") {
		t.Error("the repair of the forwarding entry was not reported")
	}
	h.kernel.Fail(-1, "neigh 10.1.0.3", errors.New("no memory"))
	if reported("neigh 10.1.0.3", "10.1.0.3") {
		t.Error("a repair of the neighbor entry was reported, but the entry is still missing")
	}
}

// TestRestoreIsRetried checks that recreating a container's interface is retried after failures.
func TestRestoreIsRetried(t *testing.T) {
	h := startHost(t)
	h.app()
	h.run("web", "app", "10.1.0.2/16")
	h.kernel.Fail(3, "restore", errors.New("try again"))
	h.kernel.Delete(link("is-v4097"))
	h.await("the interface is back", func() bool { _, ok := h.kernel.Interface("/s/web", "eth0"); return ok })
	h.kernel.Fail(-1, "restore", errors.New("no memory"))
	h.kernel.Delete(link("is-v4097"))
	h.await("the problem is reported", h.problem(problem.InterfaceLost, "eth0", "no memory", "`docker restart web`"))
	h.kernel.ClearFaults()
	h.await("the interface is back", func() bool { _, ok := h.kernel.Interface("/s/web", "eth0"); return ok })
	h.await("no problem is left", func() bool { return len(h.Status().Problems) == 0 })
}

// TestDeviceDeletedWhileStopped checks that the plugin repairs at startup a device that was deleted while it was
// stopped.
func TestDeviceDeletedWhileStopped(t *testing.T) {
	h := startHost(t)
	h.app()
	h.run("web", "app", "10.1.0.2/16")
	h.stop()
	h.kernel.Delete(link("is-v4097"))
	h.start(fastIntervals)
	h.await("the interface is back", func() bool { _, ok := h.kernel.Interface("/s/web", "eth0"); return ok })
}

// TestRestartChangesNothing checks that a restarted plugin adopts the existing kernel objects.
func TestRestartChangesNothing(t *testing.T) {
	for _, attach := range []string{"macvlan", "bridge"} {
		t.Run(attach, func(t *testing.T) {
			h := startHost(t)
			h.app("attach=" + attach)
			h.gossip.announce("host2", remote(1, "db", "10.1.0.3", "02:00:00:00:02:03"))
			h.run("web", "app", "10.1.0.2/16")
			h.awaitHas("neigh 10.1.0.3")
			h.stop()
			h.kernel.ResetLog()
			h.gossip.published, h.gossip.ever = nil, false
			h.start(fastIntervals)
			h.ok(h.loop.Sync(context.Background(), 0))
			if log := h.kernel.Log(); len(log) > 0 {
				t.Fatalf("changed:\n%s", strings.Join(log, "\n"))
			}
			if published := h.gossip.summary(); published != "net 1, 10.1.0.2" {
				t.Fatalf("published %s", published)
			}
		})
	}
}

// TestReboot simulates a reboot, after which the kernel is empty and the sandboxes are gone. The old endpoints must not
// be published, and they must expire unless Docker mentions them again. Their addresses stay in use until then.
func TestReboot(t *testing.T) {
	h := startHost(t)
	h.app()
	h.run("web", "app", "10.1.0.2/16")
	h.run("db", "app", "10.1.0.3/16")
	h.stop()
	state, _ := h.kernel.Dump(context.Background())
	for key := range state {
		h.kernel.Delete(key)
	}
	h.kernel.RemoveSandbox("/s/web")
	h.kernel.RemoveSandbox("/s/db")
	h.start(fastIntervals)
	h.ok(h.loop.Sync(context.Background(), 0))
	if published := h.gossip.summary(); published != "net 1" {
		t.Fatalf("published %s", published)
	}
	h.contains("link is-v4097")
	if !h.AddressInUse(pools("10.1.0.0/16")[0], netip.MustParseAddr("10.1.0.2")) {
		t.Fatal("an address was given up at once")
	}
	// Docker cleans up one of the containers and starts it again.
	h.stopContainer("web")
	h.run("web2", "app", "10.1.0.2/16")
	h.restart(fastExpiry)
	h.await("the other one is forgotten", func() bool { return !h.AddressInUse(pools("10.1.0.0/16")[0], netip.MustParseAddr("10.1.0.3")) })
	if published := h.gossip.summary(); published != "net 1, 10.1.0.2" {
		t.Fatalf("published %s", published)
	}
}

// TestJoinBeforeSandboxExists covers Docker Engine 27 and earlier, which call Join before the sandbox exists.
func TestJoinBeforeSandboxExists(t *testing.T) {
	h := startHost(t)
	h.app()
	h.ok(h.endpoint("web", "app", "10.1.0.2/16"))
	r, err := h.callJoin("web")
	h.ok(err)
	for range 5 {
		h.ok(h.loop.Sync(context.Background(), 0))
	}
	if published := h.gossip.summary(); published != "net 1, 10.1.0.2" {
		t.Fatalf("published %s", published)
	}
	h.ok(h.kernel.MoveToSandbox(r.InterfaceName.SrcName, "/s/web", "eth3"))
	h.await("its name is seen", func() bool { return h.Endpoints()[0].SandboxIfname == "eth3" })
}

// TestInvisibleSandbox checks the case in which the engine mounts sandboxes where the plugin cannot see them. The
// status must show a remedy, and the container must not be treated as gone.
func TestInvisibleSandbox(t *testing.T) {
	for _, c := range []struct {
		sandbox string
		first   bool // no other sandbox has been visible before
		why     error
		remedy  string // empty if the container may be gone
	}{
		{"/var/run/docker/netns/web", false, kernel.ErrUnmounted, "mount --make-shared /run;"},
		{"/var/run/docker/netns/web", true, kernel.ErrNoSandbox, "mount --make-shared /run;"},
		{"/var/lib/exec/netns/web", true, kernel.ErrNoSandbox, "sandboxes.source=/var/lib/exec;"},
		{"/run/snap.docker/netns/web", false, kernel.ErrNoSandbox, ""},
	} {
		t.Run(fmt.Sprint(c.sandbox, c.first, c.why), func(t *testing.T) {
			h := startHost(t)
			h.app()
			if !c.first {
				h.run("db", "app", "10.1.0.3/16")
			}
			h.kernel.Fail(-1, "observe "+c.sandbox, c.why)
			take := func(id, ip, sandbox string) {
				h.ok(h.endpoint(id, "app", ip))
				r, err := h.Join(context.Background(), &network.JoinRequest{EndpointID: id, SandboxKey: sandbox})
				h.ok(err)
				h.ok(h.kernel.MoveToSandbox(r.InterfaceName.SrcName, sandbox, "eth0"))
			}
			take("web", "10.1.0.2/16", c.sandbox)
			if !c.first {
				take("gone", "10.1.0.4/16", "/s/gone")
				h.kernel.RemoveSandbox("/s/gone")
			}
			says := func() bool {
				return slices.ContainsFunc(h.Status().Problems, func(p problem.Problem) bool { return c.remedy != "" && strings.Contains(p.Remedy, c.remedy) })
			}
			if c.remedy != "" {
				h.await("the problem is reported", says)
			}
			h.restart(fastExpiry)
			stored := func(id string) bool { _, ok := h.store.Intent().Endpoints[id]; return ok }
			if !c.first {
				h.await("what is gone is forgotten", func() bool { return !stored("gone") && (c.remedy != "" || !stored("web")) })
			}
			h.check(stored("web") == (c.remedy != ""), "the container is taken for one that is gone")
			h.kernel.ClearFaults()
			h.await("it is no problem any more", func() bool { return !says() })
		})
	}
}

// TestInterfaceReturnedWhileStopped checks the case in which Docker moves an interface out of its container while the
// plugin is stopped and never repeats the Leave call.
func TestInterfaceReturnedWhileStopped(t *testing.T) {
	h := startHost(t)
	h.app()
	h.run("web", "app", "10.1.0.2/16")
	h.stop()
	h.ok(h.kernel.MoveToHost("/s/web", "eth0"))
	h.start(fastExpiry)
	h.await("it is not published", func() bool { return h.gossip.summary() == "net 1" })
	h.awaitNot("is-e")
	h.await("it is forgotten", func() bool { return len(h.Endpoints()) == 0 })
}

// TestForgottenEndpoint checks that an endpoint expires if no call follows CreateEndpoint.
func TestForgottenEndpoint(t *testing.T) {
	h := startHost(t)
	h.app()
	h.ok(h.endpoint("web", "app", "10.1.0.2/16"))
	h.restart(fastExpiry)
	h.await("it is forgotten", func() bool { return len(h.Endpoints()) == 0 })
	h.refused(func() error { _, err := h.callJoin("web"); return err }(), "join: endpoint web is unknown to the plugin; start the container again")
}

// TestContainersExitWhileStopped checks the case in which all containers exit while the plugin is stopped, including
// one whose interface the plugin had not yet observed in its sandbox.
func TestContainersExitWhileStopped(t *testing.T) {
	h := startHost(t)
	h.app()
	h.run("web", "app", "10.1.0.2/16")
	h.ok(h.endpoint("late", "app", "10.1.0.3/16"))
	r, err := h.callJoin("late")
	h.ok(err)
	h.stop()
	h.ok(h.kernel.MoveToSandbox(r.InterfaceName.SrcName, "/s/late", "eth0"))
	h.kernel.RemoveSandbox("/s/late")
	h.kernel.RemoveSandbox("/s/web")
	h.start(fastExpiry)
	h.await("the late one is forgotten", func() bool { _, ok := h.store.Intent().Endpoints["late"]; return !ok })
}

func TestAnnouncements(t *testing.T) {
	for attach, speaker := range map[string]string{"macvlan": "is-a4097", "bridge": "is-b4097"} {
		t.Run(attach, func(t *testing.T) {
			h := startHost(t)
			h.app("attach=" + attach)
			h.gossip.announce("host2", remote(1, "db", "10.1.0.9", "02:00:00:00:02:09"))
			h.awaitHas("fdb 02:00:00:00:02:09")
			// announced returns a condition that is true if exactly the given announcements were sent for ip, each the
			// expected number of times.
			announced := func(ip string, lines ...string) func() bool {
				return func() bool {
					n := map[string]int{}
					for _, a := range h.kernel.Announced() {
						if a.IP.String() == ip {
							n[fmt.Sprintf("%s to %s: %s", a.Dev, a.To, a.MAC)]++
						}
					}
					for _, line := range lines {
						if n[speaker+" to "+line] != len(fastIntervals.Announce) {
							return false
						}
					}
					return len(n) == len(lines)
				}
			}
			h.run("web", "app", "10.1.0.2/16 fd01::2/64")
			h.ok(h.loop.Sync(context.Background(), 0))
			if a := h.kernel.Announced(); len(a) != 0 {
				t.Fatalf("the first container was told of itself or of what did not change: %v", a)
			}
			web := h.mac("web")
			h.run("api", "app", "10.1.0.3/16")
			api := h.mac("api")
			h.await("web is told of api", announced("10.1.0.3", web+": "+api))

			h.kernel.ResetLog()
			h.gossip.announce("host2", remote(1, "db2", "10.1.0.9", "02:00:00:00:02:10"))
			h.await("both are told of a new MAC", announced("10.1.0.9", web+": 02:00:00:00:02:10", api+": 02:00:00:00:02:10"))

			// The address disappears and reappears on another host with a different MAC address.
			h.kernel.ResetLog()
			h.gossip.announce("host2")
			h.awaitNot("10.1.0.9")
			h.gossip.announce("host3", remote(1, "db3", "10.1.0.9", "02:00:00:00:03:09"))
			h.await("both are told where it is now", announced("10.1.0.9", web+": 02:00:00:00:03:09", api+": 02:00:00:00:03:09"))

			// A local address moves to another host.
			h.stopContainer("api")
			h.kernel.ResetLog()
			h.gossip.announce("host3", remote(1, "db3", "10.1.0.9", "02:00:00:00:03:09"), remote(1, "api", "10.1.0.3", "02:00:00:00:03:03"))
			h.await("web is told that api moved", announced("10.1.0.3", web+": 02:00:00:00:03:03"))

			// A change during a restart is detected from the kernel's neighbor entries.
			h.stop()
			h.kernel.ResetLog()
			h.gossip.announce("host3", remote(1, "db3", "10.1.0.9", "02:00:00:00:03:77"))
			h.start(fastIntervals)
			h.await("web is told after the restart", announced("10.1.0.9", web+": 02:00:00:00:03:77"))
		})
	}
}

// TestAnnouncementsAfterRestart checks that a new process announces exactly the addresses that a container has cached with
// another MAC address, although the host has no entry for them.
func TestAnnouncementsAfterRestart(t *testing.T) {
	for _, arp := range []string{"suppress", "flood"} {
		t.Run(arp, func(t *testing.T) {
			h := startHost(t)
			h.app("arp=" + arp)
			h.run("web", "app", "10.1.0.2/16")
			h.run("api", "app", "10.1.0.3/16")
			h.stop()

			unchanged := remote(1, "unchanged", "10.1.0.7", "02:00:00:00:02:07")
			disputed := remote(1, "disputed", "10.1.0.8", "02:00:00:00:02:08")
			moved := remote(1, "moved", "10.1.0.9", "02:00:00:00:02:09")
			unknown := remote(1, "unknown", "10.1.0.10", "02:00:00:00:02:10")
			old := kerneltest.MAC(1)

			h.kernel.SetCachedNeighbors("/s/web", "eth0", map[netip.Addr]cluster.MAC{unchanged.IPv4: unchanged.MAC, disputed.IPv4: old, moved.IPv4: old})
			h.kernel.SetCachedNeighbors("/s/api", "eth0", map[netip.Addr]cluster.MAC{disputed.IPv4: disputed.MAC})
			h.kernel.ResetLog()

			h.start(fastIntervals)
			h.ok(h.Sync(t.Context(), 0))
			h.gossip.announce("host2", unchanged, disputed, moved, unknown)

			const containers = 2
			want := containers * len(fastIntervals.Announce)

			h.await("two addresses are announced", func() bool {
				counts := map[cluster.MAC]int{}
				for _, a := range h.kernel.Announced() {
					counts[a.MAC]++
				}

				return maps.Equal(counts, map[cluster.MAC]int{disputed.MAC: want, moved.MAC: want})
			})
		})
	}
}

// TestStaleRecordBeforeJoin checks the case in which another host still announces an address that now belongs to a
// local endpoint. The neighbor entry must be removed before Join returns.
func TestStaleRecordBeforeJoin(t *testing.T) {
	h := startHost(t)
	h.app()
	h.gossip.announce("host2", remote(1, "old", "10.1.0.2", "02:00:00:00:02:02"))
	h.awaitHas("neigh 10.1.0.2")
	h.ok(h.endpoint("web", "app", "10.1.0.2/16"))
	_, err := h.callJoin("web")
	h.ok(err)
	h.lacks("neigh 10.1.0.2 ")
	if !h.problem(problem.ContainerTwice, "10.1.0.2", "web on host1", "6f6c64000000 on host2")() {
		t.Fatalf("problems: %s", h.Status().Problems)
	}
}

func TestUnderlayChanges(t *testing.T) {
	h := startHost(t)
	h.app()
	h.run("web", "app", "10.1.0.2/16")
	h.kernel.ResetLog()
	h.ok(h.SetUnderlay(netip.MustParseAddr("192.168.202.99"), 1400))
	h.awaitHas("link is-v4097 type vxlan id 4097 local 192.168.202.99 dstport 8475 proxy address 6a:be:97:2a:42:9a mtu 1350")
	h.contains("guard notrack tunnel 192.168.202.99:8475")
	h.awaitNot("guard notrack tunnel 192.168.202.1:8475")
	for _, op := range h.kernel.Log() {
		if strings.Contains(op, " link ") && !strings.HasPrefix(op, "set ") {
			t.Fatalf("recreated: %s", op)
		}
	}
	h.refused(h.SetUnderlay(netip.MustParseAddr("fd00::1"), 1400), "change underlay address: 192.168.202.99 is ipv4, but fd00::1 is ipv6; restart the plugin to change the address family")
}

func TestPathMTU(t *testing.T) {
	h := startHost(t)
	h.kernel.SetDevice(nic("eth0", func(d *kernel.Device) { d.Addrs = prefixes("192.168.202.1/24") }))
	h.app()
	h.createOnHost2(cluster.Definition{Mode: "vxlan"}, "10.1.0.0/16", "fd01::/64")
	h.gossip.announce("host2", cluster.Record{Network: 1})
	h.SetPathMTU("host2", 1400)
	want := "[Large packets to host2 are dropped: the path MTU is 1400, but the interfaces have an MTU of 1500. Run `ip link set eth0 mtu 1400` on this host, and again at every boot. Networks adjust their MTU within seconds.]"
	if got := fmt.Sprint(h.Status().Problems); got != want {
		t.Fatalf("problems %s, want %s", got, want)
	}
	h.awaitHas("fdb 00:00:00:00:00:00 dev is-v4097 dst 192.168.202.2")
	h.awaitHas("mtu 1350")
	h.restart(fastIntervals)
	h.ok(h.Sync(anyContext, 1))
	h.contains("mtu 1350")
	h.ok(h.SetUnderlay(netip.Addr{}, 1400))
	h.check(len(h.Status().Problems) == 0, "the remedy does not end it")
	h.ok(h.SetUnderlay(netip.Addr{}, 1500))
	h.SetPathMTU("host2", 0)
	h.awaitHas("mtu 1450")
	if got := h.Status().Problems; len(got) != 0 {
		t.Fatalf("problems %v", got)
	}
}

func TestStatus(t *testing.T) {
	h := startHost(t)
	h.app()
	h.run("web", "app", "10.1.0.2/16 fd01::2/64")
	h.gossip.announce("host2", cluster.Record{Network: 1}, remote(1, "db", "10.1.0.3", "02:00:00:00:02:03"))
	h.awaitHas("neigh 10.1.0.3")
	s := h.Status()
	if s.VTEP.String() != "192.168.202.1" || s.Port != 8475 || s.MTU != 1500 || !s.Converged || s.Networks != 1 || s.Endpoints != 1 || s.Error != "" || len(s.Problems) != 0 {
		t.Fatalf("status %+v", s)
	}
	n := h.Networks()
	want := NetworkStatus{
		ID: 1, Docker: []string{"app"}, Pools: pools("10.1.0.0/16", "fd01::/64"), Mode: "vxlan", VNI: 4097, Device: "is-v4097", Attach: "macvlan", MTU: 1450,
		Encrypt: "off", ARP: "suppress", BUM: "replicate", Gateway: "docker", Hosts: []string{"host1", "host2"}, Local: 1, Remote: 1, Fast: "on",
	}
	if len(n) != 1 || fmt.Sprintf("%+v", n[0]) != fmt.Sprintf("%+v", want) {
		t.Fatalf("networks %+v", n)
	}
	e := h.Endpoints()
	if len(e) != 2 || e[0].State != "joined" || e[0].SandboxIfname != "eth0" || e[1].Host != "host2" || e[1].State != "alive" || e[1].VTEP.String() != "192.168.202.2" {
		t.Fatalf("endpoints %+v", e)
	}
	pool, v6 := pools("10.1.0.0/16")[0], pools("fd01::/64")[0]
	for addr, host := range map[string]string{"10.1.0.2": "host1", "10.1.0.3": "host2", "10.1.0.4": ""} {
		if got := h.AddressOwner(pool, netip.MustParseAddr(addr)); got != host {
			t.Errorf("%s is held by %q, want %q", addr, got, host)
		}
	}
	if !h.AddressInUse(v6, netip.MustParseAddr("fd01::2")) || h.AddressInUse(pool, netip.MustParseAddr("10.1.0.3")) || !h.UsesPool(v6) || h.UsesPool(pools("10.9.0.0/16")[0]) {
		t.Error("Live or Networked is wrong")
	}
	info, _ := h.EndpointOperInfo(context.Background(), &network.InfoRequest{EndpointID: "web"})
	if info.Value["mac"] != h.mac("web") || info.Value["vni"] != "4097" {
		t.Errorf("info %v", info.Value)
	}
}

func TestForget(t *testing.T) {
	h := startHost(t)
	h.app()
	h.ok(h.create("second", []string{"10.2.0.0/16"}))
	h.run("web", "app", "10.1.0.2/16")
	forget := func(what string) (string, error) {
		p, err := h.Forget(context.Background(), what)
		return fmt.Sprint(p), err
	}
	for what, refusal := range map[string]string{
		"nothing":     "forget network nothing: no such network on this host; specify a Docker network ID, a VNI or a subnet as listed by isthmus networks",
		"10.1.0.0/16": "forget network 10.1.0.0/16: a container is still connected (endpoint web); stop it first",
		"4097":        "forget network 4097: a container is still connected (endpoint web); stop it first",
	} {
		_, err := forget(what)
		h.refused(err, refusal)
	}
	if got, err := forget("4098"); err != nil || got != "[10.2.0.0/16]" {
		t.Fatalf("forgot %s, %v", got, err)
	}
	h.lacks("4098")
	h.stopContainer("web")
	if got, err := forget("fd01::/64"); err != nil || got != "[10.1.0.0/16 fd01::/64]" {
		t.Fatalf("forgot %s, %v", got, err)
	}
	if left := h.kernel.String(); left != "" {
		t.Fatalf("left in the kernel:\n%s", left)
	}
	h.await("the cluster state is updated", func() bool { return !h.ledger.holds() })
}

// TestReset checks that Reset removes everything, including objects that are not in the intent.
func TestReset(t *testing.T) {
	h := startHost(t)
	h.app()
	h.ok(h.create("second", []string{"10.2.0.0/16"}, "attach=bridge"))
	h.run("web", "app", "10.1.0.2/16")
	h.run("db", "second", "10.2.0.2/16")
	h.ok(h.endpoint("new", "second", "10.2.0.3/16"))
	_, err := h.callJoin("new")
	h.ok(err)
	h.kernel.Put(kernel.Link{Name: "is-v999", Kind: kernel.VXLAN, VNI: 999, Port: 8475, Local: netip.MustParseAddr("192.168.202.1")},
		kernel.FDB{Dev: "is-v999", MAC: cluster.MAC{2}, Dst: netip.MustParseAddr("192.168.202.2")}, kernel.Guard{Dev: "is-v999", Rule: kernel.DropInput})
	h.ok(h.Reset(context.Background()))
	if left := h.kernel.String(); strings.Contains(left, "is-") {
		t.Fatalf("left in the kernel:\n%s", left)
	}
	h.await("the cluster state is updated", func() bool { return !h.ledger.holds() })
	if published := h.gossip.summary(); published != "" {
		t.Fatalf("published %s", published)
	}
	h.kernel.Put(kernel.Link{Name: "is-v999", Kind: kernel.VXLAN, VNI: 999})
	h.kernel.Fail(-1, "del link", errors.New("busy"))
	h.refused(h.Reset(context.Background()), "reset: del link is-v999: busy")
}

// TestCallsTimeOut checks that a call fails in time if the kernel does not respond.
func TestCallsTimeOut(t *testing.T) {
	h := startHost(t)
	h.ok(h.loop.Lock(context.Background())) // simulates a reconcile that never finishes
	ctx, cancel := context.WithTimeout(context.Background(), 20*time.Millisecond)
	defer cancel()
	err := h.CreateNetwork(ctx, request("app", []string{"10.1.0.0/16"}))
	h.refused(err, "create network: apply network: timed out waiting for the kernel to be updated: context deadline exceeded")
	h.loop.Unlock()
	h.await("nothing is left", func() bool { return h.kernel.String() == "" && !h.ledger.holds() })
}

// TestRoutesOfRemovedNetworks checks that routes to other hosts are kept until gossip has converged, except for the
// routes of a network that was removed locally.
func TestRoutesOfRemovedNetworks(t *testing.T) {
	h := startHost(t)
	h.kernel.SetDevice(nic("eth0", func(d *kernel.Device) { d.Addrs = prefixes("192.168.202.1/24") }))
	h.ok(h.create("rt", []string{"10.1.0.0/16"}, "mode=routed"))
	h.ok(h.create("rt2", []string{"10.2.0.0/16"}, "mode=routed"))
	h.gossip.change(func() { h.gossip.converged = false })
	for _, block := range prefixes("10.1.0.8/29", "10.2.0.8/29") {
		h.kernel.Put(kernel.Route{Dst: block, Via: netip.MustParseAddr("192.168.202.2"), Dev: "eth0"})
	}
	h.ok(h.loop.Sync(context.Background(), 0))
	h.contains("fib 10.1.0.8/29 via 192.168.202.2")
	h.ok(h.delete("rt"))
	h.awaitNot("fib 10.1.0.8/29")
	h.contains("fib 10.2.0.8/29 via 192.168.202.2")
}

// TestPathTooSmall checks that the remedy never suggests an MTU that is too low for IPv6.
func TestPathTooSmall(t *testing.T) {
	h := startHost(t)
	h.kernel.SetDevice(nic("eth0", func(d *kernel.Device) { d.Addrs = prefixes("192.168.202.1/24") }))
	for _, subnet := range []string{"10.1.0.0/16", "10.2.0.0/16"} {
		h.ok(h.create(subnet, []string{subnet}))
		h.createOnHost2(cluster.Definition{Mode: "vxlan"}, subnet)
	}
	h.gossip.announce("host2", cluster.Record{Network: 1})
	h.SetPathMTU("host2", 1200)
	if got := h.Status().Problems; len(got) != 1 || got[0].Code != problem.PathSmall || got[0].Run != "" || !got[0].About("host2") {
		t.Errorf("problems %+v", got)
	}
}

// TestKernelRefuses checks that multiple kernel errors are reported as one problem, and that only the affected network
// fails.
func TestKernelRefuses(t *testing.T) {
	h := startHost(t)
	h.app()
	h.ok(h.create("other", []string{"10.2.0.0/16"}))
	h.kernel.Fail(-1, "add link is-v4097", errors.New("no memory"))
	h.kernel.Delete(link("is-v4097"))
	h.await("the problem is reported", h.problem(problem.KernelRefuses, "is-v4097", "no memory"))
	if got := h.CachedStatus().Problems; len(got) != 1 || got[0].Code != problem.KernelRefuses {
		t.Errorf("problems %v", got)
	}
	h.ok(h.loop.Sync(anyContext, 2))
	if failed, ok := errors.AsType[*kernel.ObjectError](h.loop.Sync(anyContext, 1)); !ok || !failed.Explains(link("is-v4097")) {
		t.Errorf("the network is told %v", failed)
	}
	h.kernel.ClearFaults()
	h.await("no problem is left", func() bool { return len(h.Status().Problems) == 0 })
}
