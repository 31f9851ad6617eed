package ledger

import (
	"cmp"
	"context"
	"crypto/ed25519"
	"crypto/rand"
	"errors"
	"fmt"
	"io"
	"maps"
	mathrand "math/rand/v2"
	"net"
	"net/netip"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"sync"
	"sync/atomic"
	"testing"
	"time"

	"github.com/sirupsen/logrus"
	bolt "go.etcd.io/bbolt"
	"go.uber.org/goleak"
	"golang.org/x/sync/errgroup"

	"github.com/isthmus-net/isthmus/internal/cluster"
	"github.com/isthmus-net/isthmus/internal/ledger/rules"
	"github.com/isthmus-net/isthmus/internal/transport"
)

// A raft that is shut down leaves some of its futures without an answer for ever, and offers no way to give one up.
func TestMain(m *testing.M) {
	goleak.VerifyTestMain(m, goleak.IgnoreAnyFunction("github.com/isthmus-net/isthmus/internal/ledger/replica.wait.func1"))
}

// node is one host: its state on disk, and its process while it runs.
type node struct {
	*Ledger
	t      *testing.T
	name   string
	dir    string
	key    ed25519.PrivateKey
	addr   netip.AddrPort
	path   func(to netip.AddrPort) context.Context // see rpc.Client
	book   map[cluster.HostID]netip.AddrPort       // what its gossip remembers
	secret string                                  // the cluster's secret, if it has another one
	timing Timing                                  // in place of hasty
	stop   func() error
	ran    chan error // the end of Ledger.Run

	mu   sync.Mutex
	kept map[uint64]cluster.Claim // the blocks that it keeps, as its ipam would
}

func (n *node) claims() []cluster.Claim {
	n.mu.Lock()
	defer n.mu.Unlock()
	return slices.Collect(maps.Values(n.kept))
}

// block leases a block and keeps it.
func (n *node) block(prefix string) cluster.Lease {
	n.t.Helper()
	lease := n.must(grant(prefix)).Lease
	n.mu.Lock()
	defer n.mu.Unlock()
	n.kept[lease.ID] = lease.Claim()
	return lease
}

var (
	loopback = [4]byte{127, byte(1 + mathrand.IntN(250)), byte(mathrand.IntN(250)), 1}
	ports    atomic.Uint32
)

// nextAddr is an address that nobody else has: not another test of this run,
// nor another run on this machine, nor an outgoing connection.
func nextAddr() netip.AddrPort {
	return netip.AddrPortFrom(netip.AddrFrom4(loopback), uint16(10000+ports.Add(1)))
}

// newNode makes a host.
func newNode(t *testing.T, name string) *node {
	t.Helper()
	_, key, err := ed25519.GenerateKey(rand.Reader)
	if err != nil {
		t.Fatal(err)
	}
	n := &node{t: t, name: name, dir: t.TempDir(), key: key, addr: nextAddr(), kept: map[uint64]cluster.Claim{}}
	t.Cleanup(n.kill)
	return n
}

func (n *node) id() cluster.HostID { return cluster.HostIDOf(n.key.Public().(ed25519.PublicKey)) }

func (n *node) logger() logrus.FieldLogger {
	log := logrus.New()
	log.SetOutput(io.Discard)
	if testing.Verbose() {
		log.SetOutput(os.Stderr)
	}
	return log.WithField("host", n.name)
}

// nodesCluster is the cluster to which the ledger of a node belongs.
type nodesCluster struct {
	transport.OpenCluster
	node *node
}

func (c nodesCluster) ID() cluster.ID {
	if c.node.Ledger == nil {
		return ""
	}
	return c.node.ID()
}

// nodesRest is the rest of a host: the blocks that it keeps, and how it gets ready.
type nodesRest struct {
	ledgerOnly
	node  *node
	ready *readying // nil: at once
}

func (r nodesRest) Claims() []cluster.Claim { return r.node.claims() }

func (r nodesRest) Prepare(ctx context.Context, gen uint64) error {
	if r.ready == nil {
		return nil
	}
	return r.ready.prepare(ctx, gen)
}

func (n *node) listen() *transport.Transport {
	n.t.Helper()
	tr, err := transport.Listen(transport.Config{
		Address: n.addr, Secret: []byte(cmp.Or(n.secret, "secret")), Identity: n.key, Log: n.logger(),
		Cluster: nodesCluster{node: n},
	})
	if err != nil {
		n.t.Fatal(err)
	}
	return tr
}

// start runs the host with this JOIN.
func (n *node) start(join ...string) *node {
	n.t.Helper()
	return n.startWith(func(c *Config) { c.Join = join })
}

func (n *node) startWith(change func(*Config)) *node {
	n.t.Helper()
	if n.stop != nil {
		n.t.Fatal("it runs already")
	}
	n.Ledger = nil
	tr := n.listen()
	db, err := bolt.Open(filepath.Join(n.dir, "state.db"), 0o600, nil)
	if err != nil {
		n.t.Fatal(err)
	}
	cfg := Config{
		Transport: tr, DB: db, Dir: filepath.Join(n.dir, "raft"), Host: n.id(), Port: n.addr.Port(), Log: n.logger(),
		Local: nodesRest{node: n},
		Self:  cluster.Hello{PublicKey: n.key.Public().(ed25519.PublicKey), Name: n.name, VTEP: n.addr.Addr(), Address: n.addr},
	}
	change(&cfg)
	if n.Ledger, err = Open(cfg); err != nil {
		n.t.Fatal(err)
	}
	n.Ledger.peers.Client.Path = n.path
	n.Ledger.UpdateAddresses(n.book)
	ctx, cancel := context.WithCancel(context.Background())
	var g errgroup.Group
	g.Go(func() error { return tr.Run(ctx) })
	n.ran = make(chan error, 1)
	g.Go(func() error {
		err := n.Ledger.Run(ctx)
		n.ran <- err
		return err
	})
	n.stop = func() error {
		cancel()
		err := g.Wait()
		db.Close()
		return err
	}
	return n
}

// kill ends the process of the host; its state stays.
func (n *node) kill() {
	n.t.Helper()
	if n.stop == nil {
		return
	}
	if err := n.stop(); err != nil {
		n.t.Errorf("%s: %v", n.name, err)
	}
	n.stop = nil
}

// patience is how long a test waits for what takes a second on a machine that has nothing
// else to do.
const patience = 2 * time.Minute

// ended waits until the ledger's Run returns by itself, and returns why.
func (n *node) ended() error {
	n.t.Helper()
	select {
	case err := <-n.ran:
		if n.stop() == nil {
			n.t.Errorf("%s: it ended without a reason", n.name)
		}
		n.stop = nil
		return err
	case <-time.After(patience):
		n.t.Fatalf("%s: it does not end; %+v", n.name, n.Status())
		return nil
	}
}

// await waits until ok holds on this host.
func (n *node) await(what string, ok func() bool) {
	n.t.Helper()
	changed := n.cache.Subscribe()
	defer n.cache.Unsubscribe(changed)
	timeout := time.NewTimer(patience)
	defer timeout.Stop()
	tick := time.NewTicker(50 * time.Millisecond) // not all that is awaited is signalled
	defer tick.Stop()
	for !ok() {
		select {
		case <-changed:
		case <-tick.C:
		case <-timeout.C:
			n.t.Fatalf("%s: waited too long until %s; %+v", n.name, what, n.Status())
		}
	}
}

// fresh brings the host into a cluster, and waits until it has a session.
func (n *node) fresh() *node {
	n.t.Helper()
	ctx, cancel := context.WithTimeout(context.Background(), patience)
	defer cancel()
	if _, err := n.self.WantCluster(ctx); err != nil {
		n.t.Fatalf("%s: %v", n.name, err)
	}
	n.await("it is fresh", n.Fresh)
	return n
}

func (n *node) must(c cluster.Command) cluster.Result {
	n.t.Helper()
	var res cluster.Result
	var err error
	// On a starved machine voters take longer to agree on a leader than a call waits.
	before := n.Registry().Index
	n.await("a command is answered", func() bool {
		if err != nil && c.Grant != nil { // The try that timed out may have leased a block, and another try would lease a second one.
			if n.Sync(context.Background()) != nil {
				return false
			}
			for lease := range n.Registry().Leases.OfHost(n.id()) {
				if lease.ID > before && lease.Pool == c.Grant.Pool {
					res, err = cluster.Result{Index: lease.ID, Pool: n.Registry().Pools[lease.Pool], Lease: lease}, nil
					return true
				}
			}
		}
		res, err = n.Propose(context.Background(), c)
		return err == nil || errors.As(err, new(*cluster.Refusal))
	})
	if err != nil {
		n.t.Fatalf("%s: %v", n.name, err)
	}
	if got := n.Registry().Index; got < res.Index {
		n.t.Errorf("%s: the copy is at %d after a result at %d", n.name, got, res.Index)
	}
	if err := rules.Check(n.Registry()); err != nil {
		n.t.Error(err)
	}
	return res
}

func attach(prefix string) cluster.Command {
	return cluster.Command{AttachPool: &cluster.AttachPool{Prefix: netip.MustParsePrefix(prefix)}}
}

func grant(prefix string) cluster.Command {
	return cluster.Command{Grant: &cluster.Grant{Pool: cluster.PoolKey{Prefix: netip.MustParsePrefix(prefix)}, Want: 8}}
}

// hosts makes hosts host1, host2 ... that do not run yet.
func hosts(t *testing.T, n int) (nodes []*node, join []string) {
	t.Helper()
	for i := range n {
		nodes = append(nodes, newNode(t, fmt.Sprintf("host%d", i+1)))
		join = append(join, nodes[i].addr.String())
	}
	return nodes, join
}

// silence takes connections at an address, and says nothing.
func silence(t *testing.T, at netip.AddrPort) {
	t.Helper()
	l, err := net.ListenTCP("tcp", net.TCPAddrFromAddrPort(at))
	if err != nil {
		t.Fatal(err)
	}
	t.Cleanup(func() { l.Close() })
}

// readying is what a host does about a registry that was rebuilt.
type readying struct {
	mu    sync.Mutex
	asked []uint64
	not   error // why it is not ready
}

func (r *readying) prepare(_ context.Context, gen uint64) error {
	r.mu.Lock()
	defer r.mu.Unlock()
	r.asked = append(r.asked, gen)
	return r.not
}

func (r *readying) set(not error) {
	r.mu.Lock()
	defer r.mu.Unlock()
	r.not = not
}

func (r *readying) told() []uint64 {
	r.mu.Lock()
	defer r.mu.Unlock()
	return slices.Compact(slices.Clone(r.asked))
}

func (n *node) ready(r *readying, join ...string) *node {
	n.t.Helper()
	return n.startWith(func(c *Config) { c.Join, c.Local = join, nodesRest{node: n, ready: r} })
}

// A host is let in by a registry that was rebuilt once it has prepared for it.
func TestNoHelloBeforeTheHostIsPrepared(t *testing.T) {
	t.Parallel()
	nodes, join := hosts(t, 3)
	at := readying{not: errors.New("a container cannot be cut off")}
	nodes[0].start().fresh()
	host := nodes[1].ready(&at, join...).fresh()
	if asked := at.told(); len(asked) != 0 {
		t.Errorf("prepared for %v in a log that is whole", asked)
	}
	nodes[0].kill()
	host.await("the leader is missed", func() bool { return !host.Status().Reachable })
	if _, err := host.Recover(t.Context(), nil); err != nil {
		t.Fatal(err)
	}
	host.await("it is to prepare", func() bool { return len(at.told()) > 0 })
	host.await("it says why it is not let in", func() bool { return strings.Contains(host.Status().Error, "cannot be cut off") })
	if _, err := host.Propose(t.Context(), attach(pool)); err == nil || !strings.Contains(err.Error(), "cannot be cut off") {
		t.Errorf("propose: %v", err)
	}
	if h := host.Registry().Hosts[host.id()]; h.Session != 0 || host.Fresh() {
		t.Errorf("let in as %+v", h)
	}
	at.set(nil)
	host.gen(2)
	if asked := at.told(); !slices.Equal(asked, []uint64{2}) {
		t.Errorf("prepared for %v", asked)
	}

	// A stored copy is no proof, so each run prepares.
	host.kill()
	again := readying{}
	host.ready(&again, join...).gen(2)
	if asked := again.told(); !slices.Equal(asked, []uint64{2}) {
		t.Errorf("prepared for %v in the next run", asked)
	}

	// Who knows of no generation is told.
	other := readying{}
	nodes[2].ready(&other, join[1]).gen(2)
	if asked := other.told(); !slices.Equal(asked, []uint64{2}) {
		t.Errorf("a new host prepared for %v", asked)
	}
}

func TestAwait(t *testing.T) {
	t.Parallel()
	nodes, join := hosts(t, 2)
	founder, client := nodes[0].start().fresh(), nodes[1].start(join[0]).fresh()
	next := founder.Registry().Index + 5
	short, cancel := context.WithTimeout(t.Context(), 10*time.Millisecond)
	defer cancel()
	if err := client.Await(short, next); !errors.Is(err, context.DeadlineExceeded) {
		t.Errorf("%v", err)
	}
	done := make(chan error, 1)
	go func() { done <- client.Await(t.Context(), next) }()
	for founder.Registry().Index < next {
		founder.must(attach(pool))
	}
	if err := <-done; err != nil || client.Registry().Index < next {
		t.Errorf("%v at %d", err, client.Registry().Index)
	}
}
