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
	"net/netip"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"sync"
	"testing"
	"time"

	"github.com/sirupsen/logrus"
	bolt "go.etcd.io/bbolt"
	"golang.org/x/sync/errgroup"

	"github.com/isthmus-net/isthmus/internal/cluster"
	"github.com/isthmus-net/isthmus/internal/ledger/rules"
	"github.com/isthmus-net/isthmus/internal/transport"
)

// node is a test host. It has a state directory, and a Ledger while it is running.
type node struct {
	*Ledger
	t      *testing.T
	name   string
	dir    string
	key    ed25519.PrivateKey
	addr   netip.AddrPort
	path   func(to netip.AddrPort) context.Context // see rpc.Client
	book   map[cluster.HostID]netip.AddrPort       // addresses that its gossip layer reports
	secret string                                  // overrides the default cluster key
	timing Timing                                  // overrides fastTiming
	stalls *stalls                                 // nil if the host never pauses
	onLog  func(*logrus.Entry)                     // if set, receives each log message in the goroutine that writes it
	stop   func() error
	ran    chan error // receives the result of Ledger.Run

	mu   sync.Mutex
	kept map[uint64]cluster.Claim // blocks in use, as ipam would report them
}

func (n *node) claims() []cluster.Claim {
	n.mu.Lock()
	defer n.mu.Unlock()
	return slices.Collect(maps.Values(n.kept))
}

// block leases a block and records it as a claim.
func (n *node) block(prefix string) cluster.Lease {
	n.t.Helper()
	lease := n.must(grant(prefix)).Lease
	n.mu.Lock()
	defer n.mu.Unlock()
	n.kept[lease.ID] = lease.Claim()
	return lease
}

// newNode returns a host that is not running yet.
func newNode(t *testing.T, name string) *node {
	t.Helper()
	_, key, err := ed25519.GenerateKey(rand.Reader)
	if err != nil {
		t.Fatal(err)
	}
	n := &node{t: t, name: name, dir: t.TempDir(), key: key, addr: nextAddr(), kept: map[uint64]cluster.Claim{}}
	n.stalls = stallsOf(t)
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
	if n.stalls != nil {
		addHook(log, n.stalls.logHook(n.name))
	}
	if n.onLog != nil {
		addHook(log, n.onLog)
	}
	return log.WithField("host", n.name)
}

// nodeCluster reports a node's cluster ID to the transport.
type nodeCluster struct {
	transport.OpenCluster
	node *node
}

func (c nodeCluster) ID() cluster.ID {
	if c.node.Ledger == nil {
		return ""
	}
	return c.node.ID()
}

// nodeLocal implements Local for a node.
type nodeLocal struct {
	ledgerOnly
	node  *node
	ready *preparer // if nil, Prepare succeeds immediately
}

func (r nodeLocal) Claims() []cluster.Claim { return r.node.claims() }

func (r nodeLocal) Prepare(ctx context.Context, gen uint64) error {
	if r.ready == nil {
		return nil
	}
	return r.ready.prepare(ctx, gen)
}

func (n *node) listen() *transport.Transport {
	n.t.Helper()
	tr, err := transport.Listen(transport.Config{
		Address: n.addr, Secret: []byte(cmp.Or(n.secret, "secret")), Identity: n.key, Log: n.logger(),
		Cluster: nodeCluster{node: n}, Network: n.stalls.network(n.name),
	})
	if err != nil {
		n.t.Fatal(err)
	}
	return tr
}

// start starts the host with the given JOIN entries.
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
		Local: nodeLocal{node: n},
		Self:  cluster.Hello{PublicKey: n.key.Public().(ed25519.PublicKey), Name: n.name, VTEP: n.addr.Addr(), Address: n.addr},
	}
	change(&cfg)
	if n.Ledger, err = Open(cfg); err != nil {
		n.t.Fatal(err)
	}
	n.Ledger.peers.Client.Path = n.path
	n.stalls.attach(n.name, n.Ledger)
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

// kill stops the host and keeps its stored state.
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

// waitTimeout is how long a test waits for something that takes a second on an idle machine.
const waitTimeout = 2 * time.Minute

// callTimeout is the time after which the plugin fails a call from Docker. A proposal must give its reason earlier.
const callTimeout = 10 * time.Second

// ended waits until Ledger.Run returns without being canceled, and returns its error.
func (n *node) ended() error {
	n.t.Helper()
	select {
	case err := <-n.ran:
		if n.stop() == nil {
			n.t.Errorf("%s: it ended without a reason", n.name)
		}
		n.stop = nil
		return err
	case <-time.After(waitTimeout):
		n.t.Fatalf("%s: it does not end; %+v", n.name, n.Status())
		return nil
	}
}

// await waits until ok returns true.
func (n *node) await(what string, ok func() bool) {
	n.t.Helper()
	changed := n.cache.Subscribe()
	defer n.cache.Unsubscribe(changed)
	timeout := time.NewTimer(waitTimeout)
	defer timeout.Stop()
	tick := time.NewTicker(50 * time.Millisecond) // some conditions change without a notification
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

// currentState returns the host's copy of the state once it includes every committed command. State alone can lag, even
// if the host's status shows a leader and healthy voters.
func (n *node) currentState() *cluster.State {
	n.t.Helper()
	n.await("it has the newest state", func() bool { return n.Sync(n.t.Context()) == nil }) // An election may have to finish first.

	return n.State()
}

// fresh makes the host join or bootstrap a cluster, and waits until it has a session.
func (n *node) fresh() *node {
	n.t.Helper()
	ctx, cancel := context.WithTimeout(context.Background(), waitTimeout)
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
	// Retry, because on an overloaded machine an election can take longer than the timeout of a call.
	before := n.State().Index
	began := time.Now()
	n.await("a command is answered", func() bool {
		if err != nil && c.Grant != nil { // The attempt that timed out may have leased a block, and a retry would lease a second one.
			if n.Sync(context.Background()) != nil {
				return false
			}
			for lease := range n.State().Leases.OfHost(n.id()) {
				if lease.ID > before && lease.Pool == c.Grant.Pool {
					res, err = cluster.Result{Index: lease.ID, Pool: n.State().Pools[lease.Pool], Lease: lease}, nil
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
	// Propose waits for the copy, but gives up if a change of leader delays it.
	if got := n.State().Index; got < res.Index && time.Since(began) < 200*time.Millisecond {
		n.t.Errorf("%s: the copy is at %d after a result at %d", n.name, got, res.Index)
	}
	n.await("the copy includes the result", func() bool { return n.State().Index >= res.Index })
	if err := rules.Check(n.State()); err != nil {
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

// hosts returns n stopped hosts named host1, host2 and so on, and their addresses for JOIN.
func hosts(t *testing.T, n int) (nodes []*node, join []string) {
	t.Helper()
	for i := range n {
		nodes = append(nodes, newNode(t, fmt.Sprintf("host%d", i+1)))
		join = append(join, nodes[i].addr.String())
	}
	return nodes, join
}

// silence listens at an address but never responds.
func silence(t *testing.T, at netip.AddrPort) {
	t.Helper()
	l, err := underlay.Listen(at)
	if err != nil {
		t.Fatal(err)
	}
	t.Cleanup(func() { l.Close() })
}

// preparer is a fake of Local.Prepare that records its calls.
type preparer struct {
	mu    sync.Mutex
	asked []uint64
	err   error // error to return
}

func (r *preparer) prepare(_ context.Context, gen uint64) error {
	r.mu.Lock()
	defer r.mu.Unlock()
	r.asked = append(r.asked, gen)
	return r.err
}

func (r *preparer) set(err error) {
	r.mu.Lock()
	defer r.mu.Unlock()
	r.err = err
}

func (r *preparer) generations() []uint64 {
	r.mu.Lock()
	defer r.mu.Unlock()
	return slices.Compact(slices.Clone(r.asked))
}

func (n *node) startWithPreparer(r *preparer, join ...string) *node {
	n.t.Helper()
	return n.startWith(func(c *Config) { c.Join, c.Local = join, nodeLocal{node: n, ready: r} })
}

// A rebuilt cluster state admits a host only after the host has prepared for it.
func TestNoHelloBeforeTheHostIsPrepared(t *testing.T) {
	simulate(t, func(t *testing.T) {
		nodes, join := hosts(t, 3)
		at := preparer{err: errors.New("a container cannot be fenced")}
		nodes[0].start().fresh()
		host := nodes[1].startWithPreparer(&at, join...).fresh()
		if asked := at.generations(); len(asked) != 0 {
			t.Errorf("prepared for %v although the log was never rebuilt", asked)
		}
		nodes[0].kill()
		host.await("the leader is missed", func() bool { return !host.Status().Reachable })
		if _, err := host.Recover(t.Context(), nil); err != nil {
			t.Fatal(err)
		}
		host.await("it is to prepare", func() bool { return len(at.generations()) > 0 })
		host.await("it says why it is not let in", func() bool { return strings.Contains(host.Status().Error, "cannot be fenced") })
		if _, err := host.Propose(t.Context(), attach(pool)); err == nil || !strings.Contains(err.Error(), "cannot be fenced") {
			t.Errorf("propose: %v", err)
		}
		if h := host.State().Hosts[host.id()]; h.Session != 0 || host.Fresh() {
			t.Errorf("let in as %+v", h)
		}
		at.set(nil)
		host.gen(2)
		if asked := at.generations(); !slices.Equal(asked, []uint64{2}) {
			t.Errorf("prepared for %v", asked)
		}

		// Each run prepares again, because a stored copy does not prove that the host is prepared.
		host.kill()
		again := preparer{}
		host.startWithPreparer(&again, join...).gen(2)
		if asked := again.generations(); !slices.Equal(asked, []uint64{2}) {
			t.Errorf("prepared for %v in the next run", asked)
		}

		// A new host learns the current generation from the refusal.
		other := preparer{}
		nodes[2].startWithPreparer(&other, join[1]).gen(2)
		if asked := other.generations(); !slices.Equal(asked, []uint64{2}) {
			t.Errorf("a new host prepared for %v", asked)
		}
	})
}

func TestAwait(t *testing.T) {
	simulate(t, func(t *testing.T) {
		nodes, join := hosts(t, 2)
		firstHost, client := nodes[0].start().fresh(), nodes[1].start(join[0]).fresh()
		next := firstHost.State().Index + 5
		short, cancel := context.WithTimeout(t.Context(), 10*time.Millisecond)
		defer cancel()
		if err := client.Await(short, next); !errors.Is(err, context.DeadlineExceeded) {
			t.Errorf("%v", err)
		}
		done := make(chan error, 1)
		go func() { done <- client.Await(t.Context(), next) }()
		for firstHost.State().Index < next {
			firstHost.must(attach(pool))
		}
		if err := <-done; err != nil || client.State().Index < next {
			t.Errorf("%v at %d", err, client.State().Index)
		}
	})
}
