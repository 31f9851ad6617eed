package driver

import (
	"context"
	"errors"
	"net/netip"
	"slices"
	"strings"
	"testing"
	"time"

	"github.com/docker/go-plugins-helpers/network"

	"github.com/isthmus-net/isthmus/driver/intent"
	"github.com/isthmus-net/isthmus/driver/kernel"
	"github.com/isthmus-net/isthmus/driver/plan"
	"github.com/isthmus-net/isthmus/internal/cluster"
	"github.com/isthmus-net/isthmus/internal/problem"
)

func registered(n byte, session uint64, tombstone bool) cluster.Host {
	name := "host" + string('0'+n)
	return cluster.Host{ID: cluster.HostID(name), Name: name, VTEP: netip.AddrFrom4([4]byte{192, 168, 202, n}), Session: session, Tombstone: tombstone}
}

// TestRemovedHostLosesAccess checks that the entries and firewall rules for a host that was removed from the cluster
// are deleted immediately, even before gossip has converged, and are restored when the host rejoins.
func TestRemovedHostLosesAccess(t *testing.T) {
	h := startHost(t)
	h.app()
	h.ledger.register(registered(2, 5, false))
	h.gossip.announce("host2", cluster.Record{Network: 1}, remote(1, "db", "10.1.0.3", "02:00:00:00:02:03"))
	h.gossip.announce("host3", cluster.Record{Network: 1}, remote(1, "new", "10.1.0.4", "02:00:00:00:03:04"))
	h.awaitHas("neigh 10.1.0.3")
	h.awaitHas("neigh 10.1.0.4")
	h.contains("guard admit peer 192.168.202.2")
	h.contains("guard admit peer 192.168.202.3")
	h.contains("guard drop-strangers tunnel 192.168.202.1:8475")

	// Restart the plugin with no gossip data.
	h.stop()
	h.gossip.change(func() { h.gossip.converged, h.gossip.streams = false, map[cluster.HostID]cluster.Stream{} })
	h.kernel.Put(kernel.Guard{Rule: kernel.AllowVTEP, Peer: netip.MustParseAddr("192.168.202.77")})
	h.start(fastIntervals)
	h.ok(h.loop.Sync(context.Background(), 0))
	h.contains("neigh 10.1.0.3")
	h.contains("guard admit peer 192.168.202.77")
	for _, gone := range []cluster.Host{registered(2, 5, true), registered(2, 0, false)} {
		h.ledger.register(gone)
		h.awaitNot("192.168.202.2\n")
		h.lacks("neigh 10.1.0.3")
		h.lacks("neigh fe80::ff:fe00:203")
		h.contains("neigh 10.1.0.4")
		h.contains("guard admit peer 192.168.202.3")
		h.contains("guard admit peer 192.168.202.77")
		h.gossip.announce("host2", cluster.Record{Network: 1}, remote(1, "db", "10.1.0.3", "02:00:00:00:02:03"))
		h.ok(h.loop.Sync(context.Background(), 0))
		h.lacks("192.168.202.2\n")
		h.ledger.register(registered(2, 9, false))
		h.awaitHas("neigh 10.1.0.3")
		h.contains("guard admit peer 192.168.202.2")
	}
	h.gossip.change(func() { h.gossip.converged = true })
	h.awaitNot("192.168.202.77")
	h.ok(h.delete("app"))
	if left := h.kernel.String(); left != "" {
		t.Fatalf("left in the kernel:\n%s", left)
	}
}

// TestDuplicateAddressIsReported checks the case in which two hosts with a third-party IPAM driver assign the same
// address. Both hosts must report the same problem once, for as long as the conflict lasts.
func TestDuplicateAddressIsReported(t *testing.T) {
	h := startHost(t)
	h.ok(h.create("app", []string{"other|10.1.0.0/16"}, "ipam=foreign"))
	h.run("0123456789abcdef0123456789abcdef", "app", "10.1.0.2/16")
	h.gossip.announce("host2", remote(1, "fedcba9876543210fedcba9876543210", "10.1.0.2", "02:00:00:00:02:02"))
	const want = "Network 10.1.0.0/16: Containers 0123456789ab on host1 and fedcba987654 on host2 have the same address 10.1.0.2, so only one of them is reachable. " +
		"Run `docker restart fedcba987654` on host2 to give that container a new address."
	is := h.problem(problem.ContainerTwice, want)
	h.await("the problem is reported", is)
	for range 5 {
		h.ok(h.loop.Sync(context.Background(), 0))
	}
	if n := h.networkProblems(); n != 1 {
		t.Errorf("%d problems of the network", n)
	}
	h.lacks("neigh 10.1.0.2")
	// Compute the other host's plan from the same two records.
	in, v := h.store.Intent(), h.planInput()
	local := plan.Make(in, v).Records
	v.Host, v.VTEP = "host2", netip.MustParseAddr("192.168.202.2")
	v.Streams = []cluster.Stream{{Owner: "host1", Info: cluster.HostInfo{VTEP: netip.MustParseAddr("192.168.202.1")}, Records: map[cluster.RecordKey]cluster.Record{}}}
	for _, r := range local {
		v.Streams[0].Records[r.Key()] = r
	}
	theirs := &intent.Intent{Networks: in.Networks, Endpoints: map[string]intent.Endpoint{"e": {
		ID: "fedcba9876543210fedcba9876543210", Network: "app", MAC: cluster.MAC{2, 0, 0, 0, 2, 2}, IPv4: netip.MustParsePrefix("10.1.0.2/16"), Sandbox: "/s/e",
	}}}
	if p := plan.Make(theirs, v).Problems; len(p) != 1 || p[0].String() != want || p[0].On != problem.Here || !p[0].About("host1") {
		t.Errorf("the other host says %v", p)
	}
	h.gossip.announce("host2")
	h.await("it is none any more", func() bool { return !is() })
	h.ok(h.loop.Sync(context.Background(), 0))
	h.gossip.announce("host2", remote(1, "fedcba9876543210fedcba9876543210", "10.1.0.2", "02:00:00:00:02:02"))
	h.await("it is one again", is)
}

func (h *host) networkProblems() (n int) {
	for _, s := range h.Networks() {
		n += len(s.Problems)
	}
	return n
}

// TestUnleasedRecord checks that a remote record is ignored as soon as the cluster state shows that another host leases
// its address.
func TestUnleasedRecord(t *testing.T) {
	h := startHost(t)
	h.app()
	pool := pools("10.1.0.0/16")[0]
	r := remote(1, "db", "10.1.0.3", "02:00:00:00:02:03")
	r.Lease4 = 50
	h.gossip.announce("host2", cluster.Record{Network: 1}, r)
	h.awaitHas("neigh 10.1.0.3") // the lease is newer than the local cluster state
	lease := cluster.Lease{ID: 50, Pool: pool, Block: netip.MustParsePrefix("10.1.0.0/29"), Holder: "host2"}
	h.ledger.lease(60, lease)
	h.ok(h.loop.Sync(context.Background(), 0))
	h.contains("neigh 10.1.0.3")
	lease.ID, lease.Holder = 70, "host3"
	h.ledger.lease(70, lease)
	h.awaitNot("02:00:00:00:02:03")
	h.await("the problem is reported", h.problem(problem.ContainerIgnored, "646200000000 on host2: host3 holds the lease for its address 10.1.0.3"))
}

// TestFenceEndpoint checks what happens when the lease for an endpoint's address is lost: the endpoint is fenced and
// withdrawn from gossip, the new owner of the address becomes reachable, and the user is shown a remedy. Everything is
// reverted when the lease returns.
func TestFenceEndpoint(t *testing.T) {
	for _, attach := range []string{"macvlan", "bridge"} {
		t.Run(attach, func(t *testing.T) {
			h := startHost(t)
			h.app("attach=" + attach)
			h.run("web", "app", "10.1.0.2/16 fd01::2/64")
			h.run("bystander", "app", "10.1.0.9/16")
			h.gossip.announce("host2", cluster.Record{Network: 1}, remote(1, "db", "10.1.0.2", "02:00:00:00:02:02"))
			h.ok(h.loop.Sync(context.Background(), 0))
			h.lacks("neigh 10.1.0.2")
			cut := func() bool {
				state, err := h.kernel.Dump(context.Background())
				h.ok(err)
				down := false
				for _, o := range state {
					l, ok := o.(kernel.Link)
					down = down || (ok && l.Kind == kernel.Veth && l.Down)
				}
				web, ok := h.kernel.Interface("/s/web", "eth0")
				bystander, exists := h.kernel.Interface("/s/bystander", "eth0")
				if !ok || !exists || bystander.Link.Down {
					t.Fatalf("interfaces: %v %v, the bystander %+v", ok, exists, bystander)
				}
				return web.Link.Down || down
			}
			before := h.kernel.String()
			for round, restart := range []bool{false, true} {
				h.kernel.ResetLog()
				h.addresses.lose("10.1.0.0/16", "10.1.0.2", "web.1")
				h.await("the container is fenced", cut)
				h.awaitHas("neigh 10.1.0.2 dev is-v4097 lladdr 02:00:00:00:02:02")
				h.await("the endpoint is withdrawn", func() bool { return h.gossip.summary() == "net 1, 10.1.0.9" })
				const want = "Network 10.1.0.0/16 + fd01::/64: Container web.1 is fenced and has no connectivity: no host currently holds the lease for its address 10.1.0.2. Run `docker restart web.1` to give the container a new address."
				problems := h.Status().Problems
				if len(problems) != 1 || problems[0].String() != want {
					t.Errorf("problems %v", problems)
				}
				if i := slices.IndexFunc(h.Endpoints(), func(e EndpointStatus) bool { return e.IPv4.String() == "10.1.0.2" && e.State == "cut off" }); i < 0 {
					t.Errorf("endpoints %+v", h.Endpoints())
				}
				h.refused(h.endpoint("late", "app", "10.1.0.2/16"), "create endpoint: address 10.1.0.2 is no longer leased to this host; start the container again to get a new address")
				_, err := h.callJoin("web")
				h.refused(err, "join: address 10.1.0.2 is no longer leased to this host; start the container again to get a new address")
				if restart { // the fence must survive a restart
					h.stop()
					h.start(fastIntervals)
					h.ok(h.loop.Sync(context.Background(), 0))
					if !cut() {
						t.Error("a restart lifted the fence")
					}
				}
				h.addresses.lose("", "", "")
				h.await("the container is unfenced", func() bool { return !cut() })
				h.await("the endpoint is published again", func() bool {
					return h.gossip.summary() == "net 1, 10.1.0.2, 10.1.0.9" || h.gossip.summary() == "net 1, 10.1.0.9, 10.1.0.2"
				})
				h.await("the previous state is restored", func() bool { return h.kernel.String() == before })
				for _, line := range h.kernel.Log() {
					if strings.HasPrefix(line, "restore") || strings.HasPrefix(line, "add link") {
						t.Errorf("round %d: recreated: %s", round, line)
					}
				}
			}
		})
	}
}

// TestFenceOrphan checks that a container that is missing from the rolled-back state is also fenced. Its marker must
// survive a restart, so that it is unfenced once the address is leased again.
func TestFenceOrphan(t *testing.T) {
	h := startHost(t)
	h.app()
	h.run("web", "app", "10.1.0.2/16")
	h.stop()
	h.start(fastIntervals)
	h.ok(h.store.Edit(func(in *intent.Intent) error { delete(in.Endpoints, "web"); return nil }))
	h.await("it is found", func() bool { return len(h.planInput().Orphans) == 1 })
	down := func() bool { in, _ := h.kernel.Interface("/s/web", "eth0"); return in.Link.Down }
	h.addresses.lose("10.1.0.0/16", "10.1.0.2", "")
	h.await("the container is fenced", down)
	if !h.problem(problem.ContainerCut, "Container web ", "10.1.0.2")() {
		t.Errorf("problems %v", h.Status().Problems)
	}
	h.stop()
	h.addresses.lose("", "", "")
	h.start(fastIntervals)
	h.await("the container is unfenced", func() bool { return !down() })
}

// TestFenceFailureIsRetried checks that a failure to fence a container is reported and retried.
func TestFenceFailureIsRetried(t *testing.T) {
	h := startHost(t)
	h.app()
	h.run("web", "app", "10.1.0.2/16")
	h.kernel.Fail(-1, "cut-off ", errors.New("operation not permitted"))
	h.addresses.lose("10.1.0.0/16", "10.1.0.2", "web.1")
	h.await("the problem is reported", h.problem(problem.ContainerUncut, "operation not permitted", "`docker restart web`"))
	h.check(!h.problem(problem.KernelRefuses)(), "it is told twice")
	h.kernel.ClearFaults()
	h.await("the container is fenced", func() bool { in, _ := h.kernel.Interface("/s/web", "eth0"); return in.Link.Down })
	h.ok(h.Leave(context.Background(), &network.LeaveRequest{EndpointID: "web"}))
	h.ok(h.kernel.MoveToHost("/s/web", "eth0"))
	h.ok(h.DeleteEndpoint(context.Background(), &network.DeleteEndpointRequest{EndpointID: "web"}))
	h.lacks("is-e")
}

// TestHostFence checks that fencing and unfencing the host does not recreate any interfaces.
func TestHostFence(t *testing.T) {
	for _, attach := range []string{"macvlan", "bridge"} {
		t.Run(attach, func(t *testing.T) {
			h := startHost(t)
			h.app("attach=" + attach)
			h.gossip.announce("host2", cluster.Record{Network: 1}, remote(1, "db", "10.1.0.3", "02:00:00:00:02:03"))
			h.run("web", "app", "10.1.0.2/16")
			h.awaitHas("neigh 10.1.0.3")
			block := cluster.Claim{Lease: 7, Pool: pools("10.1.0.0/16")[0], Block: pools("10.1.0.0/29")[0].Prefix}
			h.addresses.claim(block)
			h.await("the claim is published", func() bool { return h.gossip.claims() == "10.1.0.0/29" })
			before := h.kernel.String()
			h.kernel.ResetLog()

			h.SetFenced("its blocks wait for the cluster: see isthmus status")
			h.ok(h.loop.Sync(context.Background(), 0))
			h.lacks("fdb ")
			h.lacks("neigh ")
			h.contains("is-v4097 type vxlan id 4097")
			h.await("nothing but the network is published", func() bool { return h.gossip.summary() == "net 1" && h.gossip.claims() == "" })
			s := h.Status()
			if s.Fenced != "its blocks wait for the cluster: see isthmus status" || !strings.Contains(s.Problems[0].String(), "Local containers are fenced off from other hosts: its blocks wait") {
				t.Errorf("status %+v", s)
			}
			state, err := h.kernel.Dump(context.Background())
			h.ok(err)
			if l := state[link("is-v4097")].(kernel.Link); !l.Down {
				t.Errorf("still up: %s", l)
			}
			// No container can start, and calls fail quickly.
			const no = "local containers are fenced off from other hosts: its blocks wait for the cluster: see isthmus status"
			h.refused(h.endpoint("late", "app", "10.1.0.9/16"), "create endpoint: "+no)
			_, err = h.callJoin("web")
			h.refused(err, "join: "+no)
			// Networks can still be created and removed.
			h.ok(h.create("other", []string{"10.2.0.0/16"}))
			h.ok(h.delete("other"))

			h.SetFenced("")
			h.await("the previous state is restored", func() bool { return h.kernel.String() == before })
			h.await("all is published again", func() bool { return h.gossip.summary() == "net 1, 10.1.0.2" && h.gossip.claims() == "10.1.0.0/29" })
			for _, line := range h.kernel.Log() {
				replacesDevice := strings.Contains(line, "link is-v4097") && !strings.HasPrefix(line, "set ")
				if replacesDevice || strings.HasPrefix(line, "restore") {
					t.Errorf("recreated: %s", line)
				}
			}
			if s := h.Status(); s.Fenced != "" || len(s.Problems) > 0 {
				t.Errorf("status %+v", s)
			}
		})
	}
}

// TestCallsWaitForBriefFence checks that a call made while the host is briefly fenced at startup waits for the fence to
// be lifted.
func TestCallsWaitForBriefFence(t *testing.T) {
	h := startHost(t)
	h.app()
	patient := fastIntervals
	patient.unfenceWait = time.Minute
	h.restart(patient)
	h.SetFenced("its blocks wait for the cluster")
	done := make(chan error, 1)
	go func() { done <- h.endpoint("web", "app", "10.1.0.2/16") }()
	h.ok(h.loop.Sync(context.Background(), 0)) // gives the call time to start
	h.SetFenced("")
	h.ok(<-done)
	_, err := h.callJoin("web")
	h.ok(err)
}

// TestHostFencedAtStartup checks that a plugin that starts fenced brings its devices down but removes nothing that its
// containers depend on.
func TestHostFencedAtStartup(t *testing.T) {
	h := startHost(t)
	h.app()
	h.gossip.announce("host2", remote(1, "db", "10.1.0.3", "02:00:00:00:02:03"))
	h.run("web", "app", "10.1.0.2/16")
	h.awaitHas("neigh 10.1.0.3")
	h.gossip.change(func() { h.gossip.converged = false })
	h.restart(fastIntervals)
	h.SetFenced("not confirmed yet")
	h.ok(h.loop.Sync(context.Background(), 0))
	h.lacks("neigh ")
	if _, ok := h.kernel.Interface("/s/web", "eth0"); !ok {
		t.Fatal("the container lost its interface")
	}
	h.SetFenced("")
	h.awaitHas("neigh 10.1.0.3")
}

// TestHostFenceInLAN checks that a fenced host and its containers are also taken off the LAN, because their addresses
// may have been reassigned. They must recover without a restart. Networks that are local to the host are unaffected.
func TestHostFenceInLAN(t *testing.T) {
	for _, options := range append(lanModes, []string{"mode=macvlan", "macvlan_mode=source", "source=02:00:00:00:00:fe"}, []string{"mode=ipvlan", "ipvlan_mode=l3"}) {
		t.Run(caseName(options), func(t *testing.T) {
			h := startHost(t)
			h.lan(options...)
			h.ok(h.create("alone", []string{"10.9.0.0/16"}, "mode=macvlan", "--internal"))
			h.run("web", "lan", "10.1.0.2/16")
			h.run("hermit", "alone", "10.9.0.2/16")
			h.gossip.announce("host2", remote(1, "db", "10.1.0.3", "02:00:00:00:02:03"))
			h.await("the remote endpoint is known", func() bool { return h.Networks()[0].Remote == 1 })
			h.ok(h.loop.Sync(anyContext, 0))
			before := h.kernel.String()
			h.SetFenced("this host was removed: run isthmus reset")
			h.ok(h.loop.Sync(anyContext, 0)) // from now on, its addresses may be reassigned
			h.check(h.down("web"), "it is in the LAN")
			h.check(!h.down("hermit"), "a host-local network is fenced")
			h.lacks("addr ")
			h.lacks("fib ")
			h.check(h.gossip.summary() == "net 1, net 2", "told: "+h.gossip.summary())
			h.await("the problem is reported", h.problem(problem.HostCut, "this host was removed: run isthmus reset"))
			h.stop()
			h.start(fastIntervals)
			h.SetFenced("this host was removed: run isthmus reset")
			h.ok(h.loop.Sync(anyContext, 0))
			h.check(h.down("web"), "a restart lifted the fence")
			h.SetFenced("")
			h.await("the previous state is restored", func() bool { return h.kernel.String() == before })
		})
	}
}

// unfencingLedger is a Ledger that unfences the host right after the cluster state has been read.
type unfencingLedger struct {
	Ledger
	host *host
}

func (c unfencingLedger) State() *cluster.State {
	defer c.host.SetFenced("")
	return c.Ledger.State()
}

// TestUnfencedInputHasNewClusterState checks that a host never plans as unfenced with the cluster state from before it
// was unfenced.
func TestUnfencedInputHasNewClusterState(t *testing.T) {
	h := newHost(t, t.TempDir())
	h.start(fastIntervals)
	h.stop()
	h.SetFenced("not confirmed yet")
	h.cfg.Ledger = unfencingLedger{h.ledger, h}
	h.check(h.planInput().FenceReason != "", "the host is unfenced with an old cluster state")
}

// TestAttachedContainers checks that a container that Docker removed without notifying the driver is no longer counted.
func TestAttachedContainers(t *testing.T) {
	h := startHost(t)
	h.app()
	h.run("web", "app", "10.1.0.2/16")
	h.run("db", "app", "10.1.0.3/16")
	h.ok(h.endpoint("starting", "app", "10.1.0.4/16"))
	h.await("both interfaces are seen", func() bool {
		return !slices.ContainsFunc(h.Endpoints(), func(e EndpointStatus) bool { return e.Sandbox != "" && e.SandboxIfname == "" })
	})
	if n := h.AttachedContainers(context.Background()); n != 2 {
		t.Errorf("%d containers are attached, want 2", n)
	}
	h.kernel.RemoveSandbox("/s/web")
	if n := h.AttachedContainers(context.Background()); n != 1 {
		t.Errorf("%d containers are attached, want 1", n)
	}
}
