package plugin

import (
	"context"
	"errors"
	"io"
	"net/netip"
	"os"
	"slices"
	"strings"
	"testing"
	"time"

	"github.com/sirupsen/logrus"
	"golang.org/x/sync/errgroup"

	"github.com/isthmus-net/isthmus/driver/kernel"
	"github.com/isthmus-net/isthmus/internal/cluster"
	"github.com/isthmus-net/isthmus/internal/problem"
	"github.com/isthmus-net/isthmus/plugin/cli"
	"github.com/isthmus-net/isthmus/plugin/report"
	"github.com/isthmus-net/isthmus/plugin/stored"
)

func (h *host) post(name string, req, out any) {
	h.t.Helper()
	ctx := context.Background()
	c, err := cli.Connect(ctx, h.cfg.Socket)
	if err == nil {
		err = c.Post(ctx, name, req, out)
	}
	if err != nil {
		h.t.Fatalf("%s: %s: %v", h.cfg.Name, name, err)
	}
}

// awaitNewIdentity waits until the host has a new identity and is in the same cluster as the host with.
func (h *host) awaitNewIdentity(was cluster.HostID, with *host) {
	h.t.Helper()
	h.await("it is a new host in the same cluster", func() bool {
		s := h.status()
		return s.Ready && s.Ledger.Fresh && s.Host != was && s.Cluster == with.status().Cluster
	})
}

// TestRemovedHostRejoins checks that a host that was removed while offline reports a single problem, whose remedy
// works. A second reset must also leave no problems behind.
func TestRemovedHostRejoins(t *testing.T) {
	t.Parallel()
	hosts := newHosts(t, 2, "a secret of the cluster")
	for i, h := range hosts {
		h.start()
		h.awaitUp()
		h.createNetwork(id64("0"+string(rune('1'+i))), "10.32.0.0/16")
	}
	first, h := hosts[0], hosts[1]
	first.awaitAlive(2)
	was := h.status().Host
	h.stop()
	first.post("node/rm", report.RemoveRequest{What: "host2"}, &report.RemoveResult{})
	h.start()
	h.awaitSocket()
	h.await("it is told that it was removed", func() bool { return h.status().Ledger.Refused == cluster.Forgotten })
	if p, _ := problem.Causes(h.status().Problems); len(p) != 1 || p[0].Code != problem.Removed || strings.Count(p[0].String(), "isthmus reset") != 1 {
		t.Errorf("problems of a removed host: %v", p)
	}
	for _, text := range []string{"after it was removed", "once more"} {
		if out, err := runCommand(t, "--socket", h.cfg.Socket, "reset"); err != nil || out != "This host was reset and has a new identity.\n" {
			t.Errorf("reset %s: %v\n%s", text, err, out)
		}
		h.awaitNewIdentity(was, first)
		for _, h := range hosts {
			h.await("all is well "+text, func() bool { return len(h.status().Problems) == 0 })
		}
		was = h.status().Host
	}
	if _, err := runCommand(t, "--socket", first.cfg.Socket, "node", "rm", "nobody"); err == nil || !strings.HasSuffix(err.Error(), "these hosts: host1, host2") {
		t.Errorf("remove nobody: %v", err)
	}
}

// TestFirstHostRejoins checks that the host whose settings allow bootstrapping rejoins its cluster after leaving, even
// if a network is created as soon as it restarts.
func TestFirstHostRejoins(t *testing.T) {
	t.Parallel()
	hosts := newHosts(t, 2, "a secret of the cluster")
	first, network := hosts[0], id64("01")
	first.start()
	first.awaitUp()
	poolID, err := first.create(network, "10.32.0.0/16", nil, nil)
	if err != nil {
		t.Fatal(err)
	}
	hosts[1].start()
	hosts[1].awaitUp()
	hosts[1].createNetwork(network, "10.32.0.0/16")
	was := first.status().Host
	first.call("NetworkDriver.DeleteNetwork", map[string]any{"NetworkID": network})
	first.call("IpamDriver.ReleasePool", map[string]any{"PoolID": poolID})
	first.await("the other host becomes the voter, and leave succeeds", func() bool {
		_, err := runCommand(t, "--socket", first.cfg.Socket, "leave")
		return err == nil
	})
	first.stop()
	first.start()
	first.awaitSocket()
	first.createNetwork(network, "10.32.0.0/16")
	first.awaitNewIdentity(was, hosts[1])
}

// TestMoveToAnotherCluster moves a host to another cluster while its old cluster is still running. It follows the
// advice of status: change JOIN, then reset.
func TestMoveToAnotherCluster(t *testing.T) {
	t.Parallel()
	hosts := newHosts(t, 3, "a secret of the clusters")
	target, moving, former := hosts[0], hosts[1], hosts[2]
	join := moving.cfg.Join[:1]
	former.cfg.Join, moving.cfg.Join = nil, moving.cfg.Join[2:]
	for i, h := range []*host{target, former, moving} {
		h.start()
		h.awaitUp()
		if h != moving {
			h.createNetwork(id64("0"+string(rune('1'+i))), []string{"10.32.0.0/16", "10.33.0.0/16"}[i])
		}
	}
	moving.await("it is in its first cluster", func() bool { return moving.status().Cluster == former.status().Cluster })
	was := moving.status().Host
	moving.stop()
	moving.cfg.Join = join
	moving.start()
	moving.awaitSocket()
	moving.await("it is told to run a reset", func() bool { return containsProblem(moving.status().Problems, "isthmus reset") })
	moving.post("reset", report.ResetRequest{}, &report.ResetResult{})
	moving.awaitNewIdentity(was, target)
}

// TestAllReset resets three hosts at the same time, two of which have an empty JOIN. They must end up in the same
// cluster.
func TestAllReset(t *testing.T) {
	t.Parallel()
	hosts := newHosts(t, 3, "a secret of the cluster")
	for i, h := range hosts {
		h.start()
		h.awaitUp()
		network := id64("0" + string(rune('1'+i)))
		poolID, err := h.create(network, "10.32.0.0/16", nil, nil)
		if err != nil {
			t.Fatal(err)
		}
		h.call("NetworkDriver.DeleteNetwork", map[string]any{"NetworkID": network})
		h.call("IpamDriver.ReleasePool", map[string]any{"PoolID": poolID})
	}
	hosts[0].awaitAlive(3)
	hosts[1].stop()
	hosts[1].cfg.Join = nil
	hosts[1].start()
	hosts[1].awaitUp()

	// No host gets its new identity until all hosts have been removed from the cluster state.
	var group errgroup.Group
	release := make(chan struct{})

	for _, h := range slices.Backward(hosts) {
		b := &breakpoint{step: "giving up the identity of this host", reached: make(chan struct{}), release: release}
		h.breakpoint.Store(b)

		group.Go(func() error {
			_, err := runCommand(t, "--socket", h.cfg.Socket, "reset", "--force")
			return err
		})

		h.await("the host has left the cluster state", func() bool { return h.breakpoint.Load() == nil })
	}

	close(release)
	if err := group.Wait(); err != nil {
		t.Fatal(err)
	}

	for i, h := range hosts {
		h.await("a network can be made", func() bool {
			_, err := h.create(id64("1"+string(rune('1'+i))), "10.32.0.0/16", nil, nil)
			return err == nil
		})
	}
	for _, h := range hosts[1:] {
		if got, want := h.status().Cluster, hosts[0].status().Cluster; got != want {
			t.Errorf("%s is in cluster %s, host1 in %s", h.cfg.Name, got, want)
		}
	}
}

// TestDuplicateHostName gives a host the name of another host. All hosts must report this, and commands must not
// confuse the two.
func TestDuplicateHostName(t *testing.T) {
	t.Parallel()
	hosts := newHosts(t, 3, "a secret of the cluster")
	for i, h := range hosts {
		h.start()
		h.awaitUp()
		h.createNetwork(id64("0"+string(rune('1'+i))), "10.32.0.0/16")
	}
	second, third := hosts[1].status().Host, hosts[2].status().Host
	hosts[2].stop()
	hosts[2].cfg.Name = "host2"
	hosts[2].start()
	hosts[2].awaitSocket()
	for _, h := range hosts {
		h.await("two hosts of one name are a problem", func() bool { return containsProblem(h.status().Problems, "host2", "a unique NODE_NAME") })
	}
	_, err := runCommand(t, "--socket", hosts[0].cfg.Socket, "node", "rm", "host2")
	if err == nil || !strings.Contains(err.Error(), string(second)) || !strings.Contains(err.Error(), string(third)) {
		t.Errorf("node rm of a name that two hosts have: %v", err)
	}
	if _, err := hosts[0].create(id64("09"), "10.33.0.0/16", nil, map[string]string{"gateway": "host:host2"}); err == nil || !strings.Contains(err.Error(), string(third)) {
		t.Errorf("gateway=host: of a name that two hosts have: %v", err)
	}
	if _, err := hosts[1].create(id64("09"), "10.33.0.0/16", nil, map[string]string{"mode": "macvlan", "parent": "eth0", "parent.host2": "eth1"}); err == nil || !strings.Contains(err.Error(), string(third)) {
		t.Errorf("parent.NAME of a name that two hosts have: %v", err)
	}
	var removed report.RemoveResult
	hosts[0].post("node/rm", report.RemoveRequest{What: third.Short()}, &removed)
	if removed.Host != third {
		t.Errorf("removed %+v", removed)
	}
	hosts[1].await("the remaining host is unaffected", func() bool { s := hosts[1].status(); return s.Ledger.Refused == "" && s.Ledger.Reachable })
	hosts[2].await("the removed host learns of its removal", func() bool { return hosts[2].status().Ledger.Refused == cluster.Forgotten })
}

func containsProblem(problems []problem.Problem, texts ...string) bool {
	for _, p := range problems {
		all := true
		for _, text := range texts {
			all = all && strings.Contains(p.String(), text)
		}
		if all {
			return true
		}
	}
	return false
}

// TestFenceBeforeRejoin checks that a host fences its containers before it joins a rebuilt cluster, and that they are
// fenced from the very beginning of its next start.
func TestFenceBeforeRejoin(t *testing.T) {
	t.Parallel()
	log := logrus.New()
	log.SetOutput(io.Discard)
	const want = "the cluster state was rebuilt (generation 2)"
	h := newHosts(t, 1, "")[0]
	if err := os.MkdirAll(h.cfg.State, 0o700); err != nil {
		t.Fatal(err)
	}
	open := func() *instance {
		t.Helper()
		u, err := h.kernel.LinkTowards(t.Context(), netip.Addr{})
		if err != nil {
			t.Fatal(err)
		}
		n, err := newServer(h.cfg, nil, log).openInstance(h.cfg, h.kernel, u)
		if err != nil {
			t.Fatal(err)
		}
		return n
	}
	n := open()
	ctx, stop := context.WithCancel(t.Context())
	done := make(chan error, 1)
	go func() { done <- n.driver.Run(ctx) }()
	// A host that holds no addresses is not fenced.
	if err := n.fencer.Prepare(ctx, 1); err != nil || n.driver.Status().Fenced != "" {
		t.Errorf("%v, fence reason is %q", err, n.driver.Status().Fenced)
	}
	if err := n.ipam.Adopt(cluster.PoolKey{Prefix: netip.MustParsePrefix("10.9.0.0/24")}, netip.MustParseAddr("10.9.0.2"), "web"); err != nil {
		t.Fatal(err)
	}
	h.kernel.Fail(-1, "dump", errors.New("out of memory"))
	shortCtx, cancel := context.WithTimeout(ctx, time.Second)
	defer cancel()
	if err := n.fencer.Prepare(shortCtx, 2); err == nil {
		t.Error("ready although its containers may not be fenced")
	}
	h.kernel.ClearFaults()
	if err := n.fencer.Prepare(ctx, 2); err != nil {
		t.Fatal(err)
	}
	if why := n.driver.Status().Fenced; !strings.HasPrefix(why, want) {
		t.Errorf("fence reason is %q", why)
	}
	stop()
	if err := errors.Join(<-done, n.discard()); err != nil {
		t.Fatal(err)
	}
	n = open()
	if why := n.driver.Status().Fenced; !strings.HasPrefix(why, want) {
		t.Errorf("started again: fence reason is %q", why)
	}
	if err := n.discard(); err != nil {
		t.Fatal(err)
	}
}

// forwarder is a fake kernel that returns a fixed IPv6 forwarding address or an error.
type forwarder struct {
	kernel.Kernel
	near netip.Addr
	err  error
}

func (f *forwarder) ForwardingAddrs6(context.Context, string) (near, far netip.Addr, err error) {
	return f.near, netip.Addr{}, f.err
}

func (f *forwarder) HasIPv6() bool { return true }

// TestHostInfoKeepsIPv6Address checks that a failed kernel query does not change the IPv6 next hop that other hosts
// use.
func TestHostInfoKeepsIPv6Address(t *testing.T) {
	log := logrus.New()
	log.SetOutput(io.Discard)
	near := netip.MustParseAddr("fe80::1")
	k := &forwarder{near: near}

	db, err := stored.Open(t.TempDir(), "test")
	if err != nil {
		t.Fatal(err)
	}
	defer db.Close()

	n := &instance{kernel: k, db: db, log: log}
	for _, step := range []struct {
		answer netip.Addr
		err    error
		want   netip.Addr
	}{{near, nil, near}, {netip.Addr{}, errors.New("interrupted"), near}, {netip.Addr{}, nil, netip.Addr{}}} {
		k.near, k.err = step.answer, step.err
		if got := n.hostInfo(t.Context(), kernel.UnderlayLink{Name: "eth0"}).LinkLocal6; got != step.want {
			t.Errorf("the kernel says %v, %v: got %v, want %v", step.answer, step.err, got, step.want)
		}
	}
}

// TestReplacementAtAnotherAddress checks that a host is admitted as soon as the failed host of the same name is removed.
func TestReplacementAtAnotherAddress(t *testing.T) {
	t.Parallel()

	hosts := newHosts(t, 3, "a secret of the cluster")
	first, lost, replacement := hosts[0], hosts[1], hosts[2]

	for _, h := range hosts[:2] {
		h.start()
		h.awaitUp()
		h.createNetwork(id64("01"), "10.32.0.0/16")
	}

	first.awaitAlive(2)
	id := lost.status().Host
	lost.stop()

	replacement.cfg.Name = lost.cfg.Name
	replacement.start()
	replacement.awaitSocket()
	replacement.await("it is not admitted", func() bool {
		_, isReported := problem.Find(replacement.status().Problems, problem.NameTwice)
		return isReported
	})

	first.mustCommand("node rm " + lost.cfg.Name)
	replacement.awaitNewIdentity(id, first)
}
