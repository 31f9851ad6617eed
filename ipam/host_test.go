package ipam

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"iter"
	"net/netip"
	"os"
	"path/filepath"
	"strings"
	"sync"
	"sync/atomic"
	"testing"
	"time"

	docker "github.com/docker/go-plugins-helpers/ipam"
	"github.com/sirupsen/logrus"
	"go.etcd.io/bbolt"

	"github.com/isthmus-net/isthmus/internal/cluster"
	"github.com/isthmus-net/isthmus/internal/ledger/ledgertest"
)

// lab is an in-memory cluster with one shared log. Its hosts can recall addresses from each other.
type lab struct {
	t     testing.TB
	log   *ledgertest.Cluster
	hosts []*host

	batches atomic.Int32 // number of calls of ProposeAll and RecallBatch

	mu  sync.Mutex
	now time.Time
}

// host is one host of a lab. It also simulates the parts of Docker and of the network driver that the IPAM interacts
// with.
type host struct {
	afterRecall      func() // runs after the host has handled a recall, if set
	beforeClaimCheck func() // runs before the host asks another host about a claim, if set

	vacate func(context.Context, cluster.PoolKey, netip.Addr) error // implements Driver.VacateHostAddr, if set

	*IPAM
	*ledgertest.Host
	lab  *lab
	name string
	path string
	db   *bbolt.DB
	down bool // the host has crashed

	unresponsive    bool   // the host does not respond to other hosts
	claimCheckFails bool   // the host's StillClaims calls fail
	id              string // pool ID, for tests that use a single network
	vpnGateway      atomic.Pointer[netip.Addr]

	mu          sync.Mutex
	live        map[string]bool
	orphans     bool // the live addresses were found only by scanning sandboxes
	networked   map[cluster.PoolKey]bool
	routes      []netip.Prefix
	holders     map[netip.Addr]string
	crashAt     func(cluster.Command) (before, after bool) // decides whether to crash before or after a proposal
	refuse      func(context.Context) error                // if set, returns the error of every proposal
	lag         func() bool                                // while it returns true, the local copy is not updated
	seen        *cluster.State                             // the lagging local copy
	boot        func() cluster.Boot                        // result of the startup check; if nil, the disk is trusted
	claims      map[netip.Prefix]remoteClaim               // claims of other hosts, as if received through gossip
	claimSource iter.Seq2[cluster.HostID, cluster.Claim]   // if set, replaces claims
}

func newLab(t testing.TB, names ...string) *lab {
	t.Helper()
	l := &lab{t: t, log: ledgertest.New(t), now: time.Unix(1.7e9, 0)}
	for _, name := range names {
		h := &host{
			Host: l.log.Host(name), lab: l, name: name, path: filepath.Join(t.TempDir(), name+".db"),
			live: map[string]bool{}, networked: map[cluster.PoolKey]bool{}, holders: map[netip.Addr]string{},
		}
		l.hosts = append(l.hosts, h)
		h.open()
		t.Cleanup(func() { h.db.Close() })
	}
	return l
}

func (l *lab) clock() time.Time {
	l.mu.Lock()
	defer l.mu.Unlock()
	return l.now
}

func (l *lab) advance(d time.Duration) {
	l.mu.Lock()
	defer l.mu.Unlock()
	l.now = l.now.Add(d)
}

var quiet = func() *logrus.Logger {
	log := logrus.New()
	log.SetLevel(logrus.PanicLevel)
	return log
}()

type noLAN struct{}

func (noLAN) Probe(context.Context, cluster.PoolKey, netip.Addr) (string, bool) { return "", false }
func (noLAN) Conflicts(cluster.PoolKey) []netip.Addr                            { return nil }

// fakeEnv implements Peers and Driver for the IPAM of one host.
type fakeEnv struct{ h *host }

func (a fakeEnv) Routes(context.Context) ([]netip.Prefix, error) { return a.h.routes, nil }

func (a fakeEnv) Recall(ctx context.Context, host cluster.HostID, key cluster.PoolKey, at netip.Addr) error {
	return a.h.lab.recall(ctx, host, key, at)
}

func (a fakeEnv) RecallBatch(ctx context.Context, host cluster.HostID, key cluster.PoolKey, addrs []netip.Addr) error {
	a.h.lab.batches.Add(1)
	return a.h.lab.recall(ctx, host, key, addrs...)
}

func (a fakeEnv) IsAlive(id cluster.HostID) bool {
	for _, h := range a.h.lab.hosts {
		if h.ID() == id {
			return !h.down
		}
	}

	return false
}

func (a fakeEnv) Streams() (streams []cluster.Stream) {
	if a.h.claimSource != nil {
		for host, claim := range a.h.claimSource {
			streams = append(streams, streamWithClaims(host, claim))
		}

		return streams
	}

	for _, f := range a.h.claims {
		streams = append(streams, streamWithClaims(f.host, f.claim))
	}

	return streams
}

func (a fakeEnv) StillClaims(ctx context.Context, host cluster.HostID, c cluster.Claim) (bool, error) {
	if hook := a.h.beforeClaimCheck; hook != nil {
		a.h.beforeClaimCheck = nil // The hook may check claims itself.
		hook()
		a.h.beforeClaimCheck = hook
	}
	if a.h.claimCheckFails {
		return false, errDown
	}
	return a.h.lab.stillClaims(ctx, host, c)
}

func (a fakeEnv) UsesPool(k cluster.PoolKey) bool {
	a.h.mu.Lock()
	defer a.h.mu.Unlock()
	return a.h.networked[k]
}

func (a fakeEnv) VPNGateway(cluster.PoolKey) netip.Addr {
	return *cmp.Or(a.h.vpnGateway.Load(), &netip.Addr{})
}

func (a fakeEnv) Routed(cluster.PoolKey) bool                        { return false }
func (a fakeEnv) AddressInUse(k cluster.PoolKey, at netip.Addr) bool { return a.h.isLive(k, at) }
func (a fakeEnv) HasEndpoint(k cluster.PoolKey, at netip.Addr) bool {
	return !a.h.orphans && a.h.isLive(k, at)
}
func (a fakeEnv) AddressOwner(_ cluster.PoolKey, at netip.Addr) string { return a.h.holders[at] }
func (a fakeEnv) IsRemoteHostAddr(cluster.PoolKey, netip.Addr) bool    { return a.h.vacate != nil }
func (a fakeEnv) VacateHostAddr(ctx context.Context, k cluster.PoolKey, at netip.Addr) error {
	if a.h.vacate == nil {
		return nil
	}

	return a.h.vacate(ctx, k, at)
}

func (h *host) open() {
	h.lab.t.Helper()
	db, err := bbolt.Open(h.path, 0o600, &bbolt.Options{NoSync: true, NoFreelistSync: true})
	if err != nil {
		h.lab.t.Fatal(err)
	}
	h.db = db
	h.IPAM, err = Open(Config{
		DB: db, Host: h.ID(), Ledger: faultyLedger{h.Host, h}, Log: quiet, Now: h.lab.clock, Peers: fakeEnv{h}, Driver: fakeEnv{h}, LAN: noLAN{},
	})
	if err != nil {
		h.lab.t.Fatal(err)
	}
	h.Host.SetClaims(h.IPAM.Claims)
	h.down = false
}

// snapshot copies the host's database. A later call of rollBack crashes the host and restores the copy.
func (h *host) snapshot() {
	h.lab.t.Helper()
	if err := h.db.View(func(tx *bbolt.Tx) error { return tx.CopyFile(h.path+".old", 0o600) }); err != nil {
		h.lab.t.Fatal(err)
	}
}

func (h *host) rollBack() {
	h.lab.t.Helper()
	h.crash()
	if err := os.Rename(h.path+".old", h.path); err != nil {
		h.lab.t.Fatal(err)
	}
}

// witness returns what an up-to-date peer would report about a host.
func (l *lab) witness(h *host) cluster.PeerReport {
	r := l.log.State()
	w := cluster.PeerReport{Cluster: r.Cluster, Gen: r.Gen, Index: r.Index, Host: r.Hosts[h.ID()]}
	for _, lease := range r.Leases.All() {
		if lease.Holder == h.ID() {
			w.Leases = append(w.Leases, lease)
		}
	}
	return w
}

// crash simulates a crash of the host's process. Committed data survives.
func (h *host) crash() {
	h.db.Close()
	h.Restart()
	h.down = true
}

// reboot crashes the host and reopens its database. The host proposes its Hello only if the log is reachable.
func (h *host) reboot() {
	h.lab.t.Helper()
	h.crash()
	h.open()
	_ = h.Hello() // If the log is unreachable, the local copy does not become fresh.
}

// remoteClaim is another host's claim, as received through gossip.
type remoteClaim struct {
	host  cluster.HostID
	claim cluster.Claim
}

var errDown = errors.New("connection refused")

func (l *lab) recall(ctx context.Context, id cluster.HostID, key cluster.PoolKey, addrs ...netip.Addr) error {
	for _, h := range l.hosts {
		switch {
		case h.ID() != id || h.down || !h.Host.Fresh():
		case h.unresponsive:
			<-ctx.Done()
			return ctx.Err()
		default:
			if h.afterRecall != nil {
				defer h.afterRecall()
			}

			if len(addrs) > 1 {
				return h.HandleRecallBatch(ctx, key, addrs)
			}

			return h.HandleRecall(ctx, key, addrs[0])
		}
	}
	return errDown
}

func (l *lab) stillClaims(_ context.Context, id cluster.HostID, claim cluster.Claim) (bool, error) {
	for _, h := range l.hosts {
		if h.ID() == id && !h.down && !h.unresponsive {
			return h.OverlapsClaim(claim), nil
		}
	}
	return false, errDown
}

var errCrash = errors.New("crashed")

// faultyLedger injects faults into a host's ledger, such as a crash before or after a proposal.
type faultyLedger struct {
	*ledgertest.Host
	h *host
}

func (c faultyLedger) Propose(ctx context.Context, cmd cluster.Command) (cluster.Result, error) {
	if c.h.refuse != nil {
		return cluster.Result{}, c.h.refuse(ctx)
	}
	if c.h.crashAt == nil {
		return c.Host.Propose(ctx, cmd)
	}
	before, after := c.h.crashAt(cmd)
	if before {
		c.h.crash()
		return cluster.Result{}, errCrash
	}
	res, err := c.Host.Propose(ctx, cmd)
	if after {
		c.h.crash()
		return cluster.Result{}, errCrash
	}
	return res, err
}

func (c faultyLedger) ProposeAll(ctx context.Context, cmds []cluster.Command) (accepted int, latest cluster.Result, err error) {
	c.h.lab.batches.Add(1)

	for n, cmd := range cmds {
		res, err := c.Propose(ctx, cmd)
		if err != nil {
			return n, latest, err
		}

		latest = res
	}

	return len(cmds), latest, nil
}

func (c faultyLedger) State() *cluster.State {
	newest := c.Host.State()
	if c.h.lag == nil {
		return newest
	}
	c.h.mu.Lock()
	defer c.h.mu.Unlock()
	if c.h.seen == nil || !c.h.lag() {
		c.h.seen = newest
	}
	return c.h.seen
}

// Await waits for the local copy that State returns, which may lag.
func (c faultyLedger) Await(ctx context.Context, index uint64) error {
	for c.State().Index < index {
		select {
		case <-ctx.Done():
			return ctx.Err()
		case <-time.After(time.Millisecond):
		}
	}
	return nil
}

func (c faultyLedger) Boot() cluster.Boot {
	if c.h.boot == nil {
		return cluster.Boot{Settled: true}
	}
	return c.h.boot()
}

func (c faultyLedger) Fresh() bool {
	id := c.h.ID()
	return c.Host.Fresh() && c.State().Hosts[id].Session == c.Host.State().Hosts[id].Session
}

// runBackground synchronously performs the background work of Run.
func (h *host) runBackground() {
	for range 3 {
		if h.cfg.Ledger.Fresh() {
			h.blocks.reconcile(h.lab.t.Context(), h.cfg.Ledger.State())
		}
		if h.maintain(h.lab.t.Context()) != nil {
			return
		}
	}
}

type options map[string]string

func (h *host) requestPool(subnet, ipRange string, o options) (string, netip.Prefix, error) {
	v6 := strings.Contains(subnet, ":") || o["v6"] != ""
	delete(o, "v6")
	res, err := h.RequestPool(h.lab.t.Context(), &docker.RequestPoolRequest{
		AddressSpace: AddressSpace, Pool: subnet, SubPool: ipRange, Options: o, V6: v6,
	})
	if err != nil {
		return "", netip.Prefix{}, err
	}
	return res.PoolID, prefix(res.Pool), nil
}

func (h *host) requestAddress(id, address string, o options) (netip.Addr, error) {
	res, err := h.RequestAddress(h.lab.t.Context(), &docker.RequestAddressRequest{PoolID: id, Address: address, Options: o})
	if err != nil {
		return netip.Addr{}, err
	}
	p := prefix(res.Address)
	if pid, _ := parsePoolID(id); p.Masked() != pid.key.Prefix {
		return p.Addr(), fmt.Errorf("answer %s is not in %s", res.Address, pid.key)
	}
	return p.Addr(), nil
}

var forGateway = options{requestType: gatewayType}

// network creates a network in the same sequence as Docker. It requests the pool, the gateway and the auxiliary
// addresses, and then calls Prepare like the network driver.
func (h *host) network(subnet, ipRange, gateway string, aux ...string) (string, error) {
	id, _, err := h.requestPool(subnet, ipRange, nil)
	if err != nil {
		return "", err
	}
	undo := func(err error) (string, error) {
		if !h.down {
			_ = h.release(id)
		}
		return "", err
	}
	if _, err := h.requestAddress(id, gateway, forGateway); err != nil {
		return undo(err)
	}
	for _, a := range aux {
		if _, err := h.requestAddress(id, a, nil); err != nil {
			return undo(err)
		}
	}
	key := keyOf(id)
	h.FinishRequests([]cluster.PoolKey{key})
	if err := h.Prepare(h.lab.t.Context(), []cluster.PoolKey{key}); err != nil {
		return undo(err)
	}
	h.setNetworked(key, true)
	return id, nil
}

func keyOf(id string) cluster.PoolKey {
	pid, err := parsePoolID(id)
	if err != nil {
		panic(err)
	}
	return pid.key
}

func (h *host) release(id string) error {
	return h.ReleasePool(h.lab.t.Context(), &docker.ReleasePoolRequest{PoolID: id})
}

// remove removes a network in the same sequence as Docker.
func (h *host) remove(id string) {
	h.lab.t.Helper()
	for _, s := range h.Status() {
		if s.Pool == keyOf(id) && s.Gateway.IsValid() {
			h.free(id, s.Gateway)
		}
	}
	if err := h.release(id); err != nil {
		h.lab.t.Fatalf("release pool %s: %v", id, err)
	}
	h.setNetworked(keyOf(id), false)
}

// start allocates an address and marks its endpoint as live.
func (h *host) start(id, address, name string) (netip.Addr, error) {
	var o options
	if name != "" {
		o = options{endpointName: name}
	}
	a, err := h.requestAddress(id, address, o)
	if err == nil {
		h.setLive(id, a, true)
	}
	return a, err
}

func (h *host) setNetworked(key cluster.PoolKey, networked bool) {
	h.mu.Lock()
	defer h.mu.Unlock()
	h.networked[key] = networked
}

func (h *host) isLive(k cluster.PoolKey, a netip.Addr) bool {
	h.mu.Lock()
	defer h.mu.Unlock()
	return h.live[k.String()+" "+a.String()]
}

func (h *host) setLive(id string, a netip.Addr, live bool) {
	h.mu.Lock()
	defer h.mu.Unlock()
	if k := keyOf(id).String() + " " + a.String(); live {
		h.live[k] = true
	} else {
		delete(h.live, k)
	}
}

func (h *host) stop(id string, a netip.Addr) {
	h.lab.t.Helper()
	h.setLive(id, a, false)
	h.free(id, a)
}

func (h *host) free(id string, a netip.Addr) {
	h.lab.t.Helper()
	if err := h.ReleaseAddress(h.lab.t.Context(), &docker.ReleaseAddressRequest{PoolID: id, Address: a.String()}); err != nil {
		h.lab.t.Fatalf("release %s of %s: %v", a, id, err)
	}
}

// must returns a function that fails the test if its error argument is not nil, and otherwise returns the value.
func must[V any](t testing.TB) func(V, error) V {
	return func(v V, err error) V {
		t.Helper()
		if err != nil {
			t.Fatal(err)
		}
		return v
	}
}

func wantErr(t testing.TB, err error, text string) {
	t.Helper()
	if err == nil || err.Error() != text {
		t.Errorf("error reads\n  %v\nwant\n  %s", err, text)
	}
}

func prefix(s string) netip.Prefix { return netip.MustParsePrefix(s) }
func addr(s string) netip.Addr     { return netip.MustParseAddr(s) }

// offset returns the nth address of a prefix.
func offset(p netip.Prefix, n int) netip.Addr {
	a := p.Masked().Addr()
	for range n {
		a = a.Next()
	}
	return a
}
