package plugin

import (
	"context"
	"errors"
	"io"
	"net/netip"
	"os"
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

// isNew waits until a host is in the cluster of another one, under a new identity.
func (h *host) isNew(was cluster.HostID, with *host) {
	h.t.Helper()
	h.await("it is a new host in the same cluster", func() bool {
		s := h.status()
		return s.Ready && s.Ledger.Fresh && s.Host != was && s.Cluster == with.status().Cluster
	})
}

// TestHostReturns: a host that was removed while it was off is told one thing, and does it.
// Then it is reset once more, and leaves nothing behind.
func TestHostReturns(t *testing.T) {
	t.Parallel()
	hosts := newHosts(t, 2, "a secret of the cluster")
	for i, h := range hosts {
		h.start()
		h.awaitUp()
		h.createNetwork(id64("0"+string(rune('1'+i))), "10.32.0.0/16")
	}
	founder, h := hosts[0], hosts[1]
	founder.awaitAlive(2)
	was := h.status().Host
	h.stop()
	founder.post("node/rm", report.RemoveRequest{What: "host2"}, &report.Removed{})
	h.start()
	h.awaitSocket()
	h.await("it is told that it was removed", func() bool { return h.status().Ledger.Refused == cluster.Forgotten })
	if p, _ := problem.Causes(h.status().Problems); len(p) != 1 || p[0].Code != problem.Removed || strings.Count(p[0].String(), "isthmus reset") != 1 {
		t.Errorf("problems of a removed host: %v", p)
	}
	for _, text := range []string{"after it was removed", "once more"} {
		if out, err := runCommand(t, "--socket", h.cfg.Socket, "reset"); err != nil || out != "Reset: this is a new host now.\n" {
			t.Errorf("reset %s: %v\n%s", text, err, out)
		}
		h.isNew(was, founder)
		for _, h := range hosts {
			h.await("all is well "+text, func() bool { return len(h.status().Problems) == 0 })
		}
		was = h.status().Host
	}
	if _, err := runCommand(t, "--socket", founder.cfg.Socket, "node", "rm", "nobody"); err == nil || !strings.HasSuffix(err.Error(), "there are host1, host2") {
		t.Errorf("remove nobody: %v", err)
	}
}

// TestFounderReturns: the host that may found a cluster by its settings leaves, and is asked for a network as soon as it
// is back.
func TestFounderReturns(t *testing.T) {
	t.Parallel()
	hosts := newHosts(t, 2, "a secret of the cluster")
	founder, network := hosts[0], id64("01")
	founder.start()
	founder.awaitUp()
	poolID, err := founder.create(network, "10.32.0.0/16", nil, nil)
	if err != nil {
		t.Fatal(err)
	}
	hosts[1].start()
	hosts[1].awaitUp()
	hosts[1].createNetwork(network, "10.32.0.0/16")
	was := founder.status().Host
	founder.call("NetworkDriver.DeleteNetwork", map[string]any{"NetworkID": network})
	founder.call("IpamDriver.ReleasePool", map[string]any{"PoolID": poolID})
	founder.await("the other one keeps the log, and it has left", func() bool {
		_, err := runCommand(t, "--socket", founder.cfg.Socket, "leave")
		return err == nil
	})
	founder.stop()
	founder.start()
	founder.awaitSocket()
	founder.createNetwork(network, "10.32.0.0/16")
	founder.isNew(was, hosts[1])
}

// TestMove: a host moves to another cluster while its former one lives, as its status says: JOIN first, then a reset.
func TestMove(t *testing.T) {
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
	moving.await("it is told to run a reset", func() bool { return has(moving.status().Problems, "isthmus reset") })
	moving.post("reset", report.ResetRequest{}, &report.Reset{})
	moving.isNew(was, target)
}

// TestAllReset: three hosts are reset at once, of which two have an empty JOIN. They agree on one cluster.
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
	var group errgroup.Group
	for _, h := range hosts {
		group.Go(func() error {
			_, err := runCommand(t, "--socket", h.cfg.Socket, "reset", "--force")
			return err
		})
	}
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

// TestNamesake: a host is given the name of another one by mistake. All hosts say so, and neither is removed for the other.
func TestNamesake(t *testing.T) {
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
		h.await("two hosts of one name are a problem", func() bool { return has(h.status().Problems, "host2", "set another NODE_NAME on") })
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
	var removed report.Removed
	hosts[0].post("node/rm", report.RemoveRequest{What: third.Short()}, &removed)
	if removed.Host != third {
		t.Errorf("removed %+v", removed)
	}
	hosts[1].await("the other one goes on", func() bool { s := hosts[1].status(); return s.Ledger.Refused == "" && s.Ledger.Reachable })
	hosts[2].await("the other one is told", func() bool { return hosts[2].status().Ledger.Refused == cluster.Forgotten })
}

func has(problems []problem.Problem, texts ...string) bool {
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

// TestPrepare: before this host is let in by a rebuilt registry its containers
// are cut off, and still are from the first moment of its next start.
func TestPrepare(t *testing.T) {
	t.Parallel()
	log := logrus.New()
	log.SetOutput(io.Discard)
	const want = "the registry of the cluster was rebuilt (generation 2)"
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
		n, err := openInstance(h.cfg, h.kernel, sockets{}, u, log)
		if err != nil {
			t.Fatal(err)
		}
		return n
	}
	n := open()
	ctx, stop := context.WithCancel(t.Context())
	done := make(chan error, 1)
	go func() { done <- n.driver.Run(ctx) }()
	// It has nothing to let go of.
	if err := n.fencer.prepare(ctx, 1); err != nil || n.driver.Status().CutOff != "" {
		t.Errorf("%v, cut off for %q", err, n.driver.Status().CutOff)
	}
	if err := n.ipam.Adopt(cluster.PoolKey{Prefix: netip.MustParsePrefix("10.9.0.0/24")}, netip.MustParseAddr("10.9.0.2"), "web"); err != nil {
		t.Fatal(err)
	}
	h.kernel.Fail(-1, "dump", errors.New("out of memory"))
	hasty, cancel := context.WithTimeout(ctx, time.Second)
	defer cancel()
	if err := n.fencer.prepare(hasty, 2); err == nil {
		t.Error("ready although its containers may not be cut off")
	}
	h.kernel.Heal()
	if err := n.fencer.prepare(ctx, 2); err != nil {
		t.Fatal(err)
	}
	if why := n.driver.Status().CutOff; !strings.HasPrefix(why, want) {
		t.Errorf("cut off for %q", why)
	}
	stop()
	if err := errors.Join(<-done, n.discard()); err != nil {
		t.Fatal(err)
	}
	n = open()
	if why := n.driver.Status().CutOff; !strings.HasPrefix(why, want) {
		t.Errorf("started again: cut off for %q", why)
	}
	if err := n.discard(); err != nil {
		t.Fatal(err)
	}
}

// forwarder is a host that forwards IPv6, or cannot say so.
type forwarder struct {
	kernel.Kernel
	near netip.Addr
	err  error
}

func (f *forwarder) ForwardingAddrs6(context.Context, string) (near, far netip.Addr, err error) {
	return f.near, netip.Addr{}, f.err
}

// TestIPv6IsSaidOn: a question to the kernel that fails is no reason for other hosts to
// lead IPv6 elsewhere.
func TestIPv6IsSaidOn(t *testing.T) {
	log := logrus.New()
	log.SetOutput(io.Discard)
	near := netip.MustParseAddr("fe80::1")
	k := &forwarder{near: near}
	n := &instance{kernel: k, log: log}
	for _, step := range []struct {
		answer netip.Addr
		err    error
		want   netip.Addr
	}{{near, nil, near}, {netip.Addr{}, errors.New("interrupted"), near}, {netip.Addr{}, nil, netip.Addr{}}} {
		k.near, k.err = step.answer, step.err
		if got := n.hostInfo(t.Context(), kernel.UnderlayLink{Name: "eth0"}).Near6; got != step.want {
			t.Errorf("the kernel says %v, %v: got %v, want %v", step.answer, step.err, got, step.want)
		}
	}
}
