package ledgertest

import (
	"context"
	"crypto/ed25519"
	"crypto/sha256"
	"encoding/json"
	"errors"
	"fmt"
	"net/netip"
	"sync"

	"github.com/isthmus-net/isthmus/internal/cluster"
	"github.com/isthmus-net/isthmus/internal/ledger/rules"
	"github.com/isthmus-net/isthmus/internal/notify"
)

// ErrUnreachable is returned by Propose while the host is partitioned.
var ErrUnreachable = errors.New("reach the voter: partitioned; new networks and address blocks must wait until it returns")

// ErrLost is returned by Propose if the command was applied but its response was dropped.
var ErrLost = errors.New("reach the voter: the response was lost; new networks and address blocks must wait until it returns")

// TB is the subset of testing.TB and rapid.T that this package uses.
type TB interface {
	Helper()
	Fatalf(format string, args ...any)
}

// Cluster is the log that the fake hosts share. It is safe for concurrent use.
type Cluster struct {
	t     TB
	mu    sync.Mutex
	r     *cluster.State
	index uint64 // index of the last log entry; Rebuild starts a new log
	hosts []*Host
}

// New bootstraps a cluster without hosts.
func New(t TB) *Cluster {
	c := &Cluster{t: t, r: rules.New()}
	c.mu.Lock()
	defer c.mu.Unlock()
	c.apply(cluster.Command{Bootstrap: &cluster.Bootstrap{Cluster: "00000000c0ffee00"}})
	return c
}

// State returns the latest cluster state.
func (c *Cluster) State() *cluster.State {
	c.mu.Lock()
	defer c.mu.Unlock()
	return c.r
}

// Host adds a host and sends its Hello. The host's identity is derived from its name. The first host has the VTEP
// address 192.0.2.1, the second 192.0.2.2, and so on.
func (c *Cluster) Host(name string) *Host {
	c.t.Helper()
	h := c.NewHost(name)
	if err := h.Hello(); err != nil {
		c.t.Fatalf("send Hello for %s: %v", name, err)
	}
	return h
}

// NewHost adds a host without sending its Hello. Until Hello is called, the host cannot propose commands and is not
// Fresh.
func (c *Cluster) NewHost(name string) *Host {
	seed := sha256.Sum256([]byte(name))
	key := ed25519.NewKeyFromSeed(seed[:])
	c.mu.Lock()
	defer c.mu.Unlock()
	return c.add(key, name, cluster.Machine{ID: name})
}

// add registers a host with a unique address. The caller must hold c.mu.
func (c *Cluster) add(key ed25519.PrivateKey, name string, m cluster.Machine) *Host {
	vtep := netip.AddrFrom4([4]byte{192, 0, 2, byte(len(c.hosts) + 1)})
	h := &Host{
		c: c, key: key, copy: c.r, reachable: true, changes: &notify.List{}, boot: cluster.Boot{Settled: true},
		id: cluster.HostIDOf(key.Public().(ed25519.PublicKey)),
		self: cluster.Hello{
			PublicKey: key.Public().(ed25519.PublicKey), Name: name, VTEP: vtep,
			Address: netip.AddrPortFrom(vtep, 7950), Machine: m,
		},
	}
	c.hosts = append(c.hosts, h)
	return h
}

// Rebuild rebuilds the cluster state from a copy and the hosts' claims, as Recover does, and returns the rejected
// claims. All sessions end, so each host must call Hello again.
func (c *Cluster) Rebuild(base *cluster.State, claims ...rules.HostClaims) []rules.RejectedClaim {
	c.t.Helper()
	c.mu.Lock()
	defer c.mu.Unlock()
	next, rejected := rules.Renew(base, c.r.Gen+1, claims)
	c.r, c.index = rules.New(), 0
	if res := c.apply(cluster.Command{Rebuild: &cluster.Rebuild{State: next}}); res.Refused != nil {
		c.t.Fatalf("rebuild the cluster state: %v", res.Refused)
	}
	return rejected
}

// apply commits a command and updates all reachable hosts. The caller must hold c.mu.
func (c *Cluster) apply(cmd cluster.Command) cluster.Result {
	c.t.Helper()
	b, err := json.Marshal(cmd)
	if err != nil {
		c.t.Fatalf("encode command: %v", err)
	}
	var sent cluster.Command
	if err := json.Unmarshal(b, &sent); err != nil {
		c.t.Fatalf("decode command %s: %v", b, err)
	}
	c.index++
	next, res := rules.Apply(c.r, sent, c.index)
	if err := rules.Check(next); err != nil {
		c.t.Fatalf("after command %s: %v", b, err)
	}
	c.r = next
	for _, h := range c.hosts {
		h.catchUp()
	}
	return res
}

// Host is the fake ledger of one host. It is safe for concurrent use.
type Host struct {
	c    *Cluster
	id   cluster.HostID
	key  ed25519.PrivateKey
	self cluster.Hello

	// The following fields are guarded by c.mu.
	copy      *cluster.State
	session   uint64
	request   uint64
	nonce     uint64
	reachable bool
	lose      int
	boot      cluster.Boot
	claims    func() []cluster.Claim
	prepare   func(gen uint64) error
	prepared  uint64
	changes   *notify.List
}

// ID returns the host's ID.
func (h *Host) ID() cluster.HostID { return h.id }

// Key returns the host's private key.
func (h *Host) Key() ed25519.PrivateKey { return h.key }

// Propose sets the command's Host, Session and Request fields and applies it. Like the real ledger, it returns a
// *cluster.Refusal if the command is rejected.
func (h *Host) Propose(ctx context.Context, cmd cluster.Command) (cluster.Result, error) {
	if err := ctx.Err(); err != nil {
		return cluster.Result{}, fmt.Errorf("reach the voter: %w", err)
	}
	h.c.mu.Lock()
	defer h.c.mu.Unlock()
	cmd.Host, cmd.Session = h.id, h.session
	h.request++
	cmd.Request = h.request
	if why := rules.Validate(cmd); why != nil {
		return cluster.Result{}, why
	}
	if !h.reachable {
		return cluster.Result{}, ErrUnreachable
	}
	res := h.c.apply(cmd)
	if h.lose > 0 {
		h.lose--
		return cluster.Result{}, ErrLost
	}
	if res.Refused != nil {
		return res, res.Refused
	}
	return res, nil
}

// State returns the host's copy of the cluster state. While the host is partitioned, this is the last state that it
// received.
func (h *Host) State() *cluster.State {
	h.c.mu.Lock()
	defer h.c.mu.Unlock()
	return h.copy
}

// Fresh reports whether the host's copy includes the Hello of this run. It becomes false when the state is rebuilt or
// the host is removed.
func (h *Host) Fresh() bool {
	h.c.mu.Lock()
	defer h.c.mu.Unlock()
	return h.session != 0 && h.copy.Hosts[h.id].Session == h.session
}

// Boot returns the value set by SetBoot. By default, it reports that the stored state can be trusted.
func (h *Host) Boot() cluster.Boot {
	h.c.mu.Lock()
	defer h.c.mu.Unlock()
	return h.boot
}

// SetBoot sets the result of Boot and notifies the subscribers.
func (h *Host) SetBoot(b cluster.Boot) {
	h.c.mu.Lock()
	defer h.c.mu.Unlock()
	h.boot = b
	h.changes.Notify()
}

// SetClaims sets the function that supplies the claims for each Hello.
func (h *Host) SetClaims(claims func() []cluster.Claim) {
	h.c.mu.Lock()
	defer h.c.mu.Unlock()
	h.claims = claims
}

// SetPrepare sets the function that prepares the host for a rebuilt cluster state before a Hello.
func (h *Host) SetPrepare(prepare func(gen uint64) error) {
	h.c.mu.Lock()
	defer h.c.mu.Unlock()
	h.prepare = prepare
}

// prepareIfNeeded prepares the host for the current generation, once per run. Like currentClaims, it must be called
// without c.mu held.
func (h *Host) prepareIfNeeded() error {
	h.c.mu.Lock()
	gen, prepare := h.c.r.Gen, h.prepare
	need := gen > max(1, h.prepared)
	h.c.mu.Unlock()
	if need && prepare != nil {
		if err := prepare(gen); err != nil {
			return fmt.Errorf("prepare for generation %d: %w", gen, err)
		}
	}
	h.c.mu.Lock()
	defer h.c.mu.Unlock()
	h.prepared = max(h.prepared, gen)
	return nil
}

// Await waits until the host's copy includes the given index, like the real ledger.
func (h *Host) Await(ctx context.Context, index uint64) error {
	changed := h.Subscribe()
	for h.State().Index < index {
		select {
		case <-ctx.Done():
			return fmt.Errorf("wait for index %d of the cluster state: %w", index, ctx.Err())
		case <-changed:
		}
	}
	return nil
}

// Clone adds a host with the same identity on a different machine. The clone has not sent Hello.
func (h *Host) Clone() *Host {
	h.c.mu.Lock()
	defer h.c.mu.Unlock()
	return h.c.add(h.key, h.self.Name, cluster.Machine{ID: "clone of " + h.self.Machine.ID})
}

// HostClaims returns the host's input to a rebuild of the cluster state.
func (h *Host) HostClaims() rules.HostClaims {
	claims := h.currentClaims()
	h.c.mu.Lock()
	defer h.c.mu.Unlock()
	return rules.HostClaims{Host: h.copy.Hosts[h.id], Claims: claims}
}

// currentClaims calls the function set by SetClaims. It must be called without c.mu held, because that function may
// call State.
func (h *Host) currentClaims() []cluster.Claim {
	h.c.mu.Lock()
	claims := h.claims
	h.c.mu.Unlock()
	if claims == nil {
		return nil
	}
	return claims()
}

// Subscribe returns a channel that is signaled whenever the host's copy changes.
func (h *Host) Subscribe() <-chan struct{} {
	h.c.mu.Lock()
	defer h.c.mu.Unlock()
	return h.changes.Subscribe()
}

// Hello opens a new session, as the real ledger does at each start.
func (h *Host) Hello() error {
	h.c.mu.Lock()
	reachable := h.reachable
	h.c.mu.Unlock()
	if !reachable {
		return ErrUnreachable
	}
	if err := h.prepareIfNeeded(); err != nil {
		return err
	}
	claims := h.currentClaims()
	h.c.mu.Lock()
	defer h.c.mu.Unlock()
	if !h.reachable {
		return ErrUnreachable
	}
	h.nonce++
	hello := h.self
	hello.Nonce, hello.Gen, hello.Claims = h.nonce, h.prepared, claims
	res := h.c.apply(cluster.Command{Host: h.id, Hello: &hello})
	if res.Refused != nil {
		return res.Refused
	}
	h.session = res.Index
	h.changes.Notify()
	return nil
}

// Restart simulates a restart of the process by ending the session. The host keeps its copy, and is not Fresh until
// Hello is called.
func (h *Host) Restart() {
	h.c.mu.Lock()
	defer h.c.mu.Unlock()
	h.session, h.prepared = 0, 0
	h.changes = &notify.List{}
}

// SetReachable partitions the host from the cluster or reconnects it. The copy of a partitioned host does not change.
func (h *Host) SetReachable(ok bool) {
	h.c.mu.Lock()
	defer h.c.mu.Unlock()
	h.reachable = ok
	h.catchUp()
}

// LoseAnswers drops the responses to the next n commands. The commands are still applied.
func (h *Host) LoseAnswers(n int) {
	h.c.mu.Lock()
	defer h.c.mu.Unlock()
	h.lose = n
}

// catchUp updates the copy of a reachable host. The caller must hold c.mu.
func (h *Host) catchUp() {
	if h.reachable && h.copy != h.c.r {
		h.copy = h.c.r
		h.changes.Notify()
	}
}
