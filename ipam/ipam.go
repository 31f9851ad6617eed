package ipam

import (
	"context"
	"errors"
	"fmt"
	"iter"
	"net/netip"
	"slices"
	"time"

	"github.com/sirupsen/logrus"
	"go.etcd.io/bbolt"

	"github.com/isthmus-net/isthmus/internal/cluster"
	"github.com/isthmus-net/isthmus/internal/notify"
	"github.com/isthmus-net/isthmus/internal/problem"
	"github.com/isthmus-net/isthmus/ipam/lease"
)

// AddressSpace is what GetDefaultAddressSpaces answers, for local and global
// networks alike: with one name for both, dockerd does not hold and re-request
// automatic pools (moby, ipams/remote RequestPool). The network driver
// recognises pools of this package by it.
const AddressSpace = "isthmus"

// Ledger is what the cluster agreed, as this package needs it.
type Ledger interface {
	// Propose blocks until the command is applied or refused, bounded by ctx
	// and 5 s. A refusal comes back as *cluster.Refusal; after any other error
	// the command may still be applied later.
	Propose(ctx context.Context, c cluster.Command) (cluster.Result, error)
	// Registry returns the newest local copy, never nil, never changed.
	Registry() *cluster.Registry
	// Fresh reports whether the copy includes this run's own Hello. Later copies
	// then do so as well.
	Fresh() bool
	// Boot says what this host may believe of its own disk since the start.
	Boot() cluster.Boot
	// Await blocks until the copy includes an index of the log, and fails when
	// ctx ends before.
	Await(ctx context.Context, index uint64) error
	// Subscribe returns a one-slot channel that is signalled on any change of
	// the above.
	Subscribe() <-chan struct{}
}

// Others are the other hosts of the cluster.
type Others interface {
	// Routes lists the destinations in use on the hosts of the cluster, without
	// default routes: pools that the cluster picks avoid them.
	Routes(ctx context.Context) ([]netip.Prefix, error)
	// Recall asks another host to give back one address of a pool, or, with the
	// zero address, what it does not use (its IPAM.Recalled). The error is a
	// *cluster.Refusal if it refuses, and another one if it does not answer.
	Recall(ctx context.Context, host cluster.HostID, pool cluster.PoolKey, addr netip.Addr) error
	// Claims yields the claims of all other admitted hosts, as gossip knows them.
	Claims() iter.Seq2[cluster.HostID, cluster.Claim]
	// StillClaims asks a host whether it claims an address of a block that this
	// host was granted (its IPAM.Keeps).
	StillClaims(ctx context.Context, host cluster.HostID, claim cluster.Claim) (bool, error)
}

// Driver is the network driver of this host.
type Driver interface {
	// Networked reports whether it has a network on the pool. Only addresses of such pools are swept.
	Networked(cluster.PoolKey) bool
	// Routed reports whether this host is the router of the pool's containers, which
	// have no neighbours: they get their addresses as /32 or /128.
	Routed(cluster.PoolKey) bool
	// Live reports whether an endpoint of this host holds the address, also one in a container
	// that only a look into its sandbox found.
	Live(cluster.PoolKey, netip.Addr) bool
	// HasEndpoint is Live for the endpoints that Docker made.
	HasEndpoint(cluster.PoolKey, netip.Addr) bool
	// WhoHolds names who uses an address anywhere in the cluster ("web on
	// host2"), or returns "".
	WhoHolds(cluster.PoolKey, netip.Addr) string
}

// LAN knows of the machines that share a subnet with containers.
type LAN interface {
	// Probe reports who on the LAN has an address, before an endpoint gets it. It
	// takes a second or so. A pool without a LAN has no such holders.
	Probe(ctx context.Context, pool cluster.PoolKey, addr netip.Addr) (holder string, taken bool)
	// Conflicts lists the addresses that Probe found taken and that are not free
	// again.
	Conflicts(pool cluster.PoolKey) []netip.Addr
}

// Config is what an IPAM needs: all but DHCP and Now. The parts are called
// without a lock held that another call may wait for, and must not call the Docker API.
type Config struct {
	DB     *bbolt.DB
	Host   cluster.HostID
	Ledger Ledger
	Others Others
	Driver Driver
	LAN    LAN
	DHCP   DHCP             // serves pools made with --ipam-opt dhcp=on; nil: that is refused
	Now    func() time.Time // time.Now when nil
	Log    logrus.FieldLogger
}

const (
	callTime     = 9 * time.Second  // of a whole call; dockerd is answered within 10 s
	dhcpCallTime = 24 * time.Second // of a call that may wait for a busy DHCP server
	proposeTime  = 5 * time.Second
	taskTime     = 3 * time.Second  // of a proposal that nobody waits for
	unusedTime   = lease.KeepTime   // that an unused pool is kept for the return of its network
	creationTime = 30 * time.Second // within which Docker asks for the auxiliary addresses of a new network
	startTime    = 10 * time.Second // from RequestAddress until the driver knows the endpoint
	alarmTime    = time.Hour        // that an alarm is shown
)

// IPAM answers the IpamDriver calls. Its methods are safe for concurrent use.
type IPAM struct {
	*holdings // Adopt, ByDHCP, Claims, Free, Holds, Keeps, LeaseOf, NameOf, Rebuilt, Subscribe, Suspect, Unleased, Used, WhyCutOff
	blocks    *blocks
	lan       *lan
	creation  creation
	idle      map[lease.Address]idleUse // by sweep, which Run calls
}

// Open reads the stored state. Addresses are handed out as soon as the ledger's
// Boot has settled.
func Open(cfg Config) (*IPAM, error) {
	if cfg.Now == nil {
		cfg.Now = time.Now
	}
	held, err := openHoldings(&cfg)
	if err != nil {
		return nil, fmt.Errorf("open address store: %w", err)
	}
	b := &blocks{cfg: &cfg, held: held}
	return &IPAM{holdings: held, blocks: b, lan: &lan{cfg: &cfg, held: held, blocks: b, taken: map[cluster.PoolKey]map[netip.Addr]string{}}}, nil
}

// refused returns the refusal that err carries, if it has one of the codes.
func refused(err error, codes ...cluster.Code) (*cluster.Refusal, bool) {
	var r *cluster.Refusal
	if errors.As(err, &r) && slices.Contains(codes, r.Code) {
		return r, true
	}
	return nil, false
}

func isRefusal(err error) bool {
	var r *cluster.Refusal
	return errors.As(err, &r)
}

const (
	period     = 5 * time.Second // of checks that no signal triggers
	retryFirst = 2 * time.Second // after the cluster was out of reach
	retryLast  = 30 * time.Second
)

// Run does in the background what no caller waits for: it applies what the
// cluster says about the blocks of this host, leases ahead of need, gives back
// what is not needed, and frees addresses that Docker forgot. It returns when ctx
// ends.
func (i *IPAM) Run(ctx context.Context) error {
	changed := i.cfg.Ledger.Subscribe()
	tick := time.NewTicker(period)
	defer tick.Stop()
	var seen *cluster.Registry
	var settled, wasFresh, byLedger bool
	var retry time.Time
	wait := retryFirst
	for {
		i.noteRebuild()
		i.blocks.updateTrust(ctx)
		r, fresh := i.blocks.registry()
		unaffected := byLedger && fresh && wasFresh && settled && retry.IsZero() && r.OnlyOtherPoolsChanged(seen, i.cfg.Host, i.has)
		wasFresh, byLedger = fresh, false
		if (r != seen || !settled) && fresh && !unaffected {
			if r != seen {
				seen, retry = r, time.Time{}
			}
			settled = i.blocks.reconcile(ctx, r)
		}
		i.blocks.news.Notify()
		i.lan.returnUnused(ctx)
		if now := i.cfg.Now(); !now.Before(retry) && !unaffected {
			if err := i.maintain(ctx); err == nil {
				retry, wait = time.Time{}, retryFirst
			} else if ctx.Err() == nil {
				if wait == retryFirst { // once, until it is reached again
					i.cfg.Log.WithError(err).Warn("cannot lease or release address blocks; retrying until the cluster responds")
				}
				retry = now.Add(wait)
				wait = min(2*wait, retryLast)
			}
		}
		select {
		case <-ctx.Done():
			return nil
		case <-i.wakeRun:
		case <-changed:
			byLedger = true
		case <-tick.C:
			i.sweep()
			i.lan.clearOldConflicts()
			i.blocks.checkClaims(ctx)
		}
	}
}

// noteRebuild stores that the registry was rebuilt, before it has admitted this
// host.
func (i *IPAM) noteRebuild() {
	r, fresh := i.blocks.registry()
	if fresh {
		return // Run reconciles with it
	}
	if err := i.Rebuilt(r.Cluster, r.Gen); err != nil {
		i.cfg.Log.WithError(err).Error("cannot record that the cluster state was rebuilt")
	}
}

// idleTime is how long an address must be without an endpoint before it is freed.
const idleTime = 60 * time.Second

// idleUse is a use of an address that has no endpoint.
type idleUse struct {
	seq   uint64
	since time.Time
}

// sweep frees addresses that had no endpoint for idleTime, in pools whose
// endpoints the driver knows. It does not touch gateway and auxiliary addresses.
func (i *IPAM) sweep() {
	now, idle := i.cfg.Now(), map[lease.Address]idleUse{}
	for _, p := range i.all() {
		uses := p.usesThat(func(lease.Use) bool { return true })
		if len(uses) == 0 || !i.knowsEndpoints(p) {
			continue
		}
		for a, u := range uses {
			if i.cfg.Driver.Live(p.key, a) {
				continue
			}
			at := lease.Address{Pool: p.key, Addr: a}
			since, ok := i.idle[at]
			if !ok || since.seq != u.Seq {
				since = idleUse{u.Seq, now}
			}
			if now.Sub(since.since) < idleTime {
				idle[at] = since
				continue
			}
			log := i.cfg.Log.WithFields(map[string]any{"pool": p.key.String(), "address": a.String(), "name": u.Name})
			if freed, err := p.freeIf(a, func(user lease.Use) bool { return user.Seq == u.Seq }); err != nil {
				idle[at] = since
				log.WithError(err).Error("cannot release orphaned address")
			} else if freed {
				log.Info("released an address that had no endpoint for a minute")
			}
		}
	}
	i.idle = idle
}

const trustTime = 1500 * time.Millisecond // that a call waits until the stored blocks are trusted

// awaitTrusted waits until the stored blocks may be used (rule H5): the others in
// reach were asked about this host's disk, or the cluster has confirmed this run.
// It waits for trustTime at most; the error says why they are not trusted.
func (b *blocks) awaitTrusted(ctx context.Context) error {
	if b.held.checkTrusted() == nil {
		return nil
	}
	ctx, cancel := context.WithTimeout(ctx, trustTime)
	defer cancel()
	for {
		news := b.news.Changed()
		b.updateTrust(ctx)
		err := b.held.checkTrusted()
		if err == nil {
			return nil
		}
		if !notify.Wait(ctx, news, trustTime/15) { // Run may wait for this call, and cannot signal then
			return problem.Temporary(err)
		}
	}
}

// updateTrust takes in what the ledger knows about the disk by now. While that is in doubt, it also reconciles: only that
// ends the doubt, and Run may be waiting for the caller.
func (b *blocks) updateTrust(ctx context.Context) {
	if !b.held.updateBoot() {
		return
	}
	if r, fresh := b.registry(); fresh {
		b.reconcile(ctx, r)
	}
}

// registry returns the copy of the registry, and whether it includes this run's
// Hello. Fresh is asked first, since the copy may become fresh in between.
func (b *blocks) registry() (*cluster.Registry, bool) {
	fresh := b.cfg.Ledger.Fresh()
	return b.cfg.Ledger.Registry(), fresh
}

// awaitCluster waits until this host belongs to a cluster, and returns its id.
func (b *blocks) awaitCluster(ctx context.Context) (cluster.ID, error) {
	ctx, cancel := context.WithTimeout(ctx, proposeTime)
	defer cancel()
	if b.cfg.Ledger.Registry().Cluster == "" { // any proposal founds one; detaching the discard prefix (RFC 6666) changes nothing else
		_, _ = b.propose(ctx, cluster.Command{DetachPool: &cluster.DetachPool{Pool: cluster.PoolKey{Prefix: netip.MustParsePrefix("100::/64")}}})
	}
	for {
		news := b.news.Changed()
		if id := b.cfg.Ledger.Registry().Cluster; id != "" {
			return id, nil
		}
		select {
		case <-ctx.Done():
			return "", errors.New("choose a subnet: this host does not belong to a cluster yet; see isthmus status, or specify --subnet")
		case <-news:
		}
	}
}

func (h *holdings) checkTrusted() error {
	h.mu.Lock()
	defer h.mu.Unlock()
	return h.keeper.CheckTrusted()
}

// updateBoot takes in what the ledger knows about the disk, until the cluster has confirmed this
// run. It reports whether the disk is in doubt.
func (h *holdings) updateBoot() bool {
	boot := h.cfg.Ledger.Boot()
	h.mu.Lock()
	defer h.mu.Unlock()
	if h.keeper.Confirmed {
		return false
	}
	h.keeper.Boot(boot)
	h.notifyTrust()
	return h.keeper.Doubt != ""
}

// Rebuilt stores that the registry of this host's cluster was rebuilt, with its
// new generation. From then on, over restarts, no block is trusted until Run has
// reconciled with that registry. It must return nil before this host says Hello
// to the new registry. A generation that has confirmed the blocks before changes
// nothing.
func (h *holdings) Rebuilt(id cluster.ID, gen uint64) error {
	h.mu.Lock()
	defer h.mu.Unlock()
	if err := h.commit(h.keeper.Rebuilt(id, gen)); err != nil {
		return fmt.Errorf("record that the cluster state was rebuilt: %w", err)
	}
	h.notifyTrust()
	return nil
}

// WhyCutOff says why a rebuilt registry must confirm the blocks of this host first,
// "" if none must. It needs only this host's disk, so it is known from the start.
func (h *holdings) WhyCutOff() string {
	h.mu.Lock()
	defer h.mu.Unlock()
	return h.keeper.WhyCutOff()
}

// notifyTrust logs a change of the keeper's Suspect, and tells the subscribers.
// The caller holds h.mu.
func (h *holdings) notifyTrust() {
	why := h.keeper.Suspect()
	if why == h.lastSuspect {
		return
	}
	log := h.cfg.Log
	if why != "" {
		log.WithField("reason", why).Warn("stored address blocks are suspended until the cluster confirms them")
	} else if h.lastSuspect != "" {
		log.Info("stored address blocks are trusted and can be used")
	}
	h.lastSuspect = why
	h.changed.Notify()
}

// Suspect says why the stored blocks are not used before the cluster confirms
// them, "" when they are trusted. It first takes in what the ledger knows by now; subscribers
// hear of a change.
func (h *holdings) Suspect() string {
	h.updateBoot()
	h.mu.Lock()
	defer h.mu.Unlock()
	return h.keeper.Suspect()
}
