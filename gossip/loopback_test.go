package gossip

import (
	"context"
	"crypto/ed25519"
	"crypto/rand"
	"io"
	"net/netip"
	"path/filepath"
	"testing"
	"time"

	"github.com/sirupsen/logrus"
	"go.etcd.io/bbolt"
	"go.uber.org/goleak"
	"golang.org/x/sync/errgroup"

	"github.com/isthmus-net/isthmus/internal/cluster"
	"github.com/isthmus-net/isthmus/internal/transport"
)

// loopHost is a host that uses a real transport on the loopback interface.
type loopHost struct {
	*Cluster
	transport *transport.Transport
	stop      func()
}

func startLoop(t *testing.T, addr netip.AddrPort, key ed25519.PrivateKey, secret string, id cluster.ID, db string, join ...string) *loopHost {
	t.Helper()
	log := logrus.New()
	log.SetOutput(io.Discard)
	tr, err := transport.Listen(transport.Config{
		Address: addr, Secret: []byte(secret), Identity: key, Log: log,
		Cluster: transport.OpenCluster(id),
	})
	if err != nil {
		t.Fatal(err)
	}
	store, err := bbolt.Open(db, 0o600, nil)
	if err != nil {
		t.Fatal(err)
	}
	c, err := Open(Config{
		ID: tr.Host(), Transport: tr, Identity: key, DB: store, Log: log, Join: join,
		Info:   cluster.HostInfo{Name: tr.Addr().String()},
		Ledger: &fakeLedger{id: func() cluster.ID { return id }},
	})
	if err != nil {
		t.Fatal(err)
	}
	ctx, cancel := context.WithCancel(context.Background())
	g, ctx := errgroup.WithContext(ctx)
	g.Go(func() error { return tr.Run(ctx) })
	g.Go(func() error { return c.Run(ctx) })
	stopped := false
	stop := func() {
		if stopped {
			return
		}
		stopped = true
		cancel()
		if err := g.Wait(); err != nil {
			t.Errorf("stop: %v", err)
		}
		if err := store.Close(); err != nil {
			t.Error(err)
		}
	}
	t.Cleanup(stop)
	return &loopHost{Cluster: c, transport: tr, stop: stop}
}

func newKey(t *testing.T) ed25519.PrivateKey {
	t.Helper()
	_, key, err := ed25519.GenerateKey(rand.Reader)
	if err != nil {
		t.Fatal(err)
	}
	return key
}

// await waits until cond is true, and rechecks it whenever the host reports a change.
func (h *loopHost) await(t *testing.T, limit time.Duration, what string, cond func() bool) {
	t.Helper()
	sub := h.Subscribe()
	deadline := time.After(limit)
	for !cond() {
		select {
		case <-sub:
		case <-deadline:
			t.Fatalf("%s: not within %v; members %+v, streams %+v", what, limit, h.Members(), h.Streams())
		}
	}
}

func (h *loopHost) hasRecord(peer *loopHost, r cluster.Record) func() bool {
	return func() bool {
		for _, s := range h.Streams() {
			if s.Owner == peer.cfg.ID {
				return s.Records[r.Key()] == r
			}
		}
		return false
	}
}

func (h *loopHost) hasMember(peer *loopHost, state cluster.MemberState) func() bool {
	return func() bool {
		for _, m := range h.Members() {
			if m.ID == peer.cfg.ID {
				return m.State == state && m.Address == peer.transport.Addr()
			}
		}
		return false
	}
}

func TestThreeHostsOnLoopback(t *testing.T) {
	leaks := goleak.IgnoreCurrent()
	dir := t.TempDir()
	any4 := netip.MustParseAddrPort("127.0.0.1:0")
	const id = "00000000000000c1"
	const limit = 30 * time.Second // generous, because the machine may be busy

	keys := []ed25519.PrivateKey{newKey(t), newKey(t), newKey(t)}
	a := startLoop(t, any4, keys[0], "secret", id, filepath.Join(dir, "a"))
	seed := a.transport.Addr().String()
	b := startLoop(t, any4, keys[1], "secret", id, filepath.Join(dir, "b"), seed)
	c := startLoop(t, any4, keys[2], "secret", id, filepath.Join(dir, "c"), seed)
	hosts := []*loopHost{a, b, c}
	for n, h := range hosts {
		h.Publish(recordsOf(1, n, n+1))
	}
	for _, h := range hosts {
		for m, peer := range hosts {
			if h != peer {
				h.await(t, limit, "member", h.hasMember(peer, cluster.Alive))
				h.await(t, limit, "record", h.hasRecord(peer, record(1, m)))
			}
		}
		h.await(t, limit, "settled", h.Converged)
	}

	// This many records do not fit into a datagram, so they require an exchange.
	many := recordsOf(2, 0, 3000)
	b.Publish(many)
	c.await(t, limit, "many records", c.hasRecord(b, many[2999]))
	c.Publish(many[:1])
	start := time.Now()
	a.await(t, limit, "one record", a.hasRecord(c, many[0]))
	t.Logf("one record after %v", time.Since(start))

	// Neither a host with another key nor a host of another cluster is admitted, and both ends of the transport report
	// the reason.
	x := startLoop(t, any4, newKey(t), "other", id, filepath.Join(dir, "x"), seed)
	y := startLoop(t, any4, newKey(t), "secret", "00000000000000c2", filepath.Join(dir, "y"), seed)
	x.Publish(nil)
	y.Publish(nil)
	reported := func() bool {
		return len(x.transport.Refusals()) > 0 && len(y.transport.Refusals()) > 0 && len(a.transport.Refusals()) >= 2 &&
			x.Diagnostics().JoinError != nil && y.Diagnostics().JoinError != nil
	}
	for deadline := time.Now().Add(limit); !reported(); time.Sleep(20 * time.Millisecond) {
		if time.Now().After(deadline) {
			t.Fatalf("refusals: %v, %v, %v; strangers are alone because of: %v, %v", x.transport.Refusals(), y.transport.Refusals(), a.transport.Refusals(), x.Diagnostics(), y.Diagnostics())
		}
	}
	if n := len(a.Members()); n != 3 || x.Converged() || y.Converged() {
		t.Errorf("%d members; strangers settled: %v, %v", n, x.Converged(), y.Converged())
	}

	t.Logf("strangers are alone because of: %v; %v", x.Diagnostics(), y.Diagnostics())

	// A host fails, and then restarts with its previous state and address.
	addr := c.transport.Addr()
	c.stop()
	a.await(t, limit, "failure", a.hasMember(c, cluster.Failed))
	if !a.hasRecord(c, many[0])() {
		t.Error("records of the failed host were dropped")
	}
	c = startLoop(t, addr, keys[2], "secret", id, filepath.Join(dir, "c"))
	a.await(t, limit, "return", a.hasMember(c, cluster.Alive))
	c.Publish(many[1:2])
	a.await(t, limit, "new record", a.hasRecord(c, many[1]))
	if a.hasRecord(c, many[0])() {
		t.Error("a record of the earlier run is still there")
	}

	for _, h := range []*loopHost{a, b, c, x, y} {
		h.stop()
	}
	// memberlist's goroutines exit only when their running probes have finished.
	for deadline := time.Now().Add(limit); ; time.Sleep(100 * time.Millisecond) {
		if err := goleak.Find(leaks); err == nil {
			break
		} else if time.Now().After(deadline) {
			t.Fatal(err)
		}
	}
}

func TestIPv6Underlay(t *testing.T) {
	dir := t.TempDir()
	any6 := netip.MustParseAddrPort("[::1]:0")
	const id = "00000000000000c1"
	a := startLoop(t, any6, newKey(t), "secret", id, filepath.Join(dir, "a"))
	b := startLoop(t, any6, newKey(t), "secret", id, filepath.Join(dir, "b"), a.transport.Addr().String())
	a.Publish(recordsOf(1, 0, 1))
	b.Publish(recordsOf(1, 1, 2))
	const limit = 30 * time.Second
	a.await(t, limit, "member", a.hasMember(b, cluster.Alive))
	b.await(t, limit, "member", b.hasMember(a, cluster.Alive))
	a.await(t, limit, "record", a.hasRecord(b, record(1, 1)))
	b.await(t, limit, "record", b.hasRecord(a, record(1, 0)))
}
