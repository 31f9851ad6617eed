package ipam

import (
	"context"
	"errors"
	"fmt"
	"net/netip"
	"slices"
	"sync"
	"time"

	"github.com/sirupsen/logrus"
	"go.etcd.io/bbolt"

	"github.com/isthmus-net/isthmus/internal/cluster"
	"github.com/isthmus-net/isthmus/internal/notify"
	"github.com/isthmus-net/isthmus/internal/problem"
	"github.com/isthmus-net/isthmus/ipam/lease"
)

// AddressSpace is the name that GetDefaultAddressSpaces returns for both local and global networks. If the two names
// are equal, dockerd does not hold automatic pools and request them again (moby, ipams/remote RequestPool). The network
// driver uses the name to recognize pools of this package.
const AddressSpace = "isthmus"

// Ledger provides access to the replicated cluster state.
type Ledger interface {
	// Propose blocks until the command is applied or rejected, for at most 5 s or until ctx is done. A rejection is
	// returned as a *cluster.Refusal. After any other error, the command may still be applied later.
	Propose(ctx context.Context, c cluster.Command) (cluster.Result, error)
	// ProposeAll proposes Reserve and Release commands together. It returns how many leading commands have succeeded, the
	// latest successful result, and the error of the next command. The remaining commands may also be applied.
	ProposeAll(ctx context.Context, cmds []cluster.Command) (accepted int, latest cluster.Result, err error)
	// State returns the latest local copy of the cluster state. The result is never nil and is never modified.
	State() *cluster.State
	// Fresh reports whether the local copy includes the Hello command that this host proposed in the current run. If it
	// does, so do all later copies.
	Fresh() bool
	// Boot returns the result of the startup check, which determines whether this host can trust its disk.
	Boot() cluster.Boot
	// Await blocks until the local copy includes the given Raft log index. It returns an error if ctx is done first.
	Await(ctx context.Context, index uint64) error
	// Subscribe returns a channel with a buffer of one that is signaled whenever the result of State, Fresh or Boot
	// changes.
	Subscribe() <-chan struct{}
}

// Peers provides access to the other hosts of the cluster.
type Peers interface {
	// Routes returns the route destinations that are in use on the hosts of the cluster, except default routes.
	// Automatically chosen pools avoid these prefixes.
	Routes(ctx context.Context) ([]netip.Prefix, error)
	// Recall asks another host to release one address of a pool or, if addr is zero, the addresses that it does not
	// use. The remote host handles the request in IPAM.HandleRecall. The error is a *cluster.Refusal if the host
	// rejects the request; any other error means that the host did not respond.
	Recall(ctx context.Context, host cluster.HostID, pool cluster.PoolKey, addr netip.Addr) error
	// RecallBatch is like Recall for several addresses. The remote host handles it in IPAM.HandleRecallBatch.
	RecallBatch(ctx context.Context, host cluster.HostID, pool cluster.PoolKey, addrs []netip.Addr) error
	// IsAlive reports whether gossip considers a host to be running.
	IsAlive(host cluster.HostID) bool
	// Streams returns the gossip records of all other admitted hosts, which include their block claims.
	Streams() []cluster.Stream
	// StillClaims asks a host whether it still claims any address of a block that was granted to this host. The remote
	// host replies with the result of IPAM.OverlapsClaim.
	StillClaims(ctx context.Context, host cluster.HostID, claim cluster.Claim) (bool, error)
}

// Driver is the network driver of this host.
type Driver interface {
	// UsesPool reports whether the driver has a network on the pool. Orphaned addresses are swept only in such pools.
	UsesPool(cluster.PoolKey) bool
	// Routed reports whether this host acts as the router for the pool's containers. Such containers have no on-link
	// neighbors, so their addresses are returned as /32 or /128.
	Routed(cluster.PoolKey) bool
	// VPNGateway returns the address in a pool that only a container with --ip may get, or the zero Addr.
	VPNGateway(cluster.PoolKey) netip.Addr
	// AddressInUse reports whether a local endpoint uses the address. This includes endpoints that the driver found only by
	// scanning sandboxes.
	AddressInUse(cluster.PoolKey, netip.Addr) bool
	// HasEndpoint is like Live, but considers only endpoints that Docker created.
	HasEndpoint(cluster.PoolKey, netip.Addr) bool
	// AddressOwner returns the name of the host that uses an address, for itself or for a container. It returns "" if no
	// such host is known.
	AddressOwner(cluster.PoolKey, netip.Addr) string
	// IsRemoteHostAddr reports whether another host uses an address for itself.
	IsRemoteHostAddr(cluster.PoolKey, netip.Addr) bool
	// VacateHostAddr gives the host another address in place of the given one, unless the host must keep that address.
	VacateHostAddr(context.Context, cluster.PoolKey, netip.Addr) error
}

// LAN detects external devices that share a subnet with containers.
type LAN interface {
	// Probe reports whether a device on the LAN uses an address, and which device. It is called before the address is
	// assigned to an endpoint, and takes about a second. It always reports false for a pool that is not on a LAN.
	Probe(ctx context.Context, pool cluster.PoolKey, addr netip.Addr) (holder string, taken bool)
	// Conflicts returns the addresses that Probe found in use and that have not become free since.
	Conflicts(pool cluster.PoolKey) []netip.Addr
}

// Config contains the dependencies of an IPAM. All fields except DHCP and Now are required. The IPAM calls the
// dependencies without holding any lock that another call may wait for. They must not call the Docker API.
type Config struct {
	DB     *bbolt.DB
	Host   cluster.HostID
	Ledger Ledger
	Peers  Peers
	Driver Driver
	LAN    LAN
	DHCP   DHCP             // for pools with --ipam-opt dhcp=on; if nil, the option is rejected
	Now    func() time.Time // defaults to time.Now
	Log    logrus.FieldLogger
}

const (
	callTimeout         = 9 * time.Second  // for a whole call, so that dockerd gets a reply within 10 s
	dhcpCallTimeout     = 24 * time.Second // for a call that may wait for a busy DHCP server
	proposeTimeout      = 5 * time.Second
	taskTimeout         = 3 * time.Second      // for a background proposal
	unusedPoolRetention = lease.ExactRetention // how long an unused pool is kept in case its network is re-created
	creationWindow      = 30 * time.Second     // time in which Docker requests the auxiliary addresses of a new network
	endpointGracePeriod = 10 * time.Second     // time from RequestAddress until the driver knows the endpoint
	alarmRetention      = time.Hour            // how long an alarm is shown
)

// IPAM handles Docker's IpamDriver calls. Its methods are safe for concurrent use.
type IPAM struct {
	*holdings // provides Adopt, Claims, Free, Holds and the other methods on local state
	blocks    *blockManager
	lan       *lan
	creation  creation
	hostMove  sync.Mutex                // keeps the host from returning to an address that it has just vacated
	idle      map[lease.Address]idleUse // used only by sweep, on the goroutine of Run
}

// Open loads the stored state and returns an IPAM. Addresses can be allocated once the startup check (Ledger.Boot) has
// completed.
func Open(cfg Config) (*IPAM, error) {
	if cfg.Now == nil {
		cfg.Now = time.Now
	}
	h, err := openHoldings(&cfg)
	if err != nil {
		return nil, fmt.Errorf("open address store: %w", err)
	}
	b := &blockManager{cfg: &cfg, holdings: h}
	return &IPAM{holdings: h, blocks: b, lan: &lan{cfg: &cfg, holdings: h, blocks: b, taken: map[cluster.PoolKey]map[netip.Addr]string{}}}, nil
}

// SetDriver sets Config.Driver, for a driver that can be opened only after the IPAM. It must be the first call after Open.
func (i *IPAM) SetDriver(d Driver) { i.cfg.Driver = d }

// asRefusal returns the *cluster.Refusal in err's chain if it has one of the given codes.
func asRefusal(err error, codes ...cluster.Code) (*cluster.Refusal, bool) {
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
	checkInterval = 5 * time.Second // for checks that no notification triggers
	minRetryDelay = 2 * time.Second // initial backoff while the cluster is unreachable
	maxRetryDelay = 30 * time.Second
)

// Run performs background work until ctx is done. It reconciles this host's blocks with the cluster state, leases
// blocks ahead of demand, releases surplus blocks, and releases addresses that Docker failed to release.
func (i *IPAM) Run(ctx context.Context) error {
	changed := i.cfg.Ledger.Subscribe()
	tick := time.NewTicker(checkInterval)
	defer tick.Stop()
	var seen *cluster.State
	var reconciled, wasFresh, wokenByLedger bool
	var retry time.Time
	wait := minRetryDelay
	for {
		i.recordRebuild()
		i.blocks.updateTrust(ctx)
		r, fresh := i.blocks.clusterState()
		unaffected := wokenByLedger && fresh && wasFresh && reconciled && retry.IsZero() && i.canIgnore(seen, r)
		wasFresh, wokenByLedger = fresh, false
		if (r != seen || !reconciled) && fresh && !unaffected {
			if r != seen {
				seen, retry = r, time.Time{}
			}
			reconciled = i.blocks.reconcile(ctx, r)
		}
		i.blocks.stateChanged.Notify()
		i.lan.releaseUnused(ctx)
		if now := i.cfg.Now(); !now.Before(retry) && !unaffected {
			if err := i.maintain(ctx); err == nil {
				retry, wait = time.Time{}, minRetryDelay
			} else if ctx.Err() == nil {
				if wait == minRetryDelay { // Log only once per outage.
					i.cfg.Log.WithError(err).Warn("cannot lease or release address blocks; retrying until the cluster responds")
				}
				retry = now.Add(wait)
				wait = min(2*wait, maxRetryDelay)
			}
		}
		select {
		case <-ctx.Done():
			return nil
		case <-i.wakeRun:
		case <-changed:
			wokenByLedger = true
		case <-tick.C:
			i.sweep()
			i.lan.clearOldConflicts()
			i.blocks.checkClaims(ctx)
		}
	}
}

// canIgnore reports whether a change of the cluster state cannot cause background work. Whether there is work depends on
// pools and leases, but not on networks.
func (i *IPAM) canIgnore(before, now *cluster.State) bool {
	if before == nil {
		return false
	}

	sameNetworks := *now
	sameNetworks.Networks = before.Networks
	sameNetworks.NextNet = before.NextNet
	sameNetworks.NextVNI = before.NextVNI

	return sameNetworks.OnlyOtherPoolsChanged(before, i.cfg.Host, i.has)
}

// recordRebuild records on disk that the cluster state was rebuilt, if the rebuilt cluster has not admitted this host
// yet.
func (i *IPAM) recordRebuild() {
	r, fresh := i.blocks.clusterState()
	if fresh {
		return // Run reconciles with a fresh state instead.
	}
	if err := i.MarkRebuilt(r.Cluster, r.Gen); err != nil {
		i.cfg.Log.WithError(err).Error("cannot record that the cluster state was rebuilt")
	}
}

// idleTimeout is how long an allocated address must be without an endpoint before sweep releases it.
const idleTimeout = 60 * time.Second

// idleUse records since when an allocation has had no endpoint.
type idleUse struct {
	seq   uint64
	since time.Time
}

// sweep releases addresses that have had no endpoint for idleTimeout. It considers only pools whose endpoints the
// network driver knows, and never releases gateway or auxiliary addresses.
func (i *IPAM) sweep() {
	now, idle := i.cfg.Now(), map[lease.Address]idleUse{}
	for _, p := range i.all() {
		uses := p.filterUses(func(lease.Use) bool { return true })
		if len(uses) == 0 || !i.knowsEndpoints(p) {
			continue
		}
		for a, u := range uses {
			if i.cfg.Driver.AddressInUse(p.key, a) {
				continue
			}
			at := lease.Address{Pool: p.key, Addr: a}
			since, ok := i.idle[at]
			if !ok || since.seq != u.Seq {
				since = idleUse{u.Seq, now}
			}
			if now.Sub(since.since) < idleTimeout {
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

const trustTimeout = 1500 * time.Millisecond // how long a call waits for the stored blocks to become trusted

// awaitTrusted waits until the stored blocks may be used (rule H5). This is the case once the reachable hosts have
// raised no doubt about this host's disk, or once the cluster has confirmed the blocks in this run. After trustTimeout,
// it returns an error that explains why the blocks are not trusted.
func (b *blockManager) awaitTrusted(ctx context.Context) error {
	if b.holdings.checkTrusted() == nil {
		return nil
	}
	ctx, cancel := context.WithTimeout(ctx, trustTimeout)
	defer cancel()
	for {
		changed := b.stateChanged.Changed()
		b.updateTrust(ctx)
		err := b.holdings.checkTrusted()
		if err == nil {
			return nil
		}
		if !notify.Wait(ctx, changed, trustTimeout/15) { // Poll, because Run cannot notify while it waits for this call.
			return problem.Temporary(err)
		}
	}
}

// updateTrust applies the latest result of the startup check. While the disk is not trusted, it also reconciles,
// because only a reconcile restores trust and Run may be blocked waiting for the caller.
func (b *blockManager) updateTrust(ctx context.Context) {
	if !b.holdings.updateBoot() {
		return
	}
	if r, fresh := b.clusterState(); fresh {
		b.reconcile(ctx, r)
	}
}

// clusterState returns the local copy of the cluster state and reports whether the copy includes this run's Hello. It
// calls Fresh first, because the copy may become fresh between the two calls.
func (b *blockManager) clusterState() (*cluster.State, bool) {
	fresh := b.cfg.Ledger.Fresh()
	return b.cfg.Ledger.State(), fresh
}

// awaitCluster waits until this host belongs to a cluster and returns the cluster ID.
func (b *blockManager) awaitCluster(ctx context.Context) (cluster.ID, error) {
	ctx, cancel := context.WithTimeout(ctx, proposeTimeout)
	defer cancel()
	if b.cfg.Ledger.State().Cluster == "" {
		// Any proposal bootstraps a cluster. Detaching the discard prefix (RFC 6666) has no other effect.
		_, _ = b.propose(ctx, cluster.Command{DetachPool: &cluster.DetachPool{Pool: cluster.PoolKey{Prefix: netip.MustParsePrefix("100::/64")}}})
	}
	for {
		changed := b.stateChanged.Changed()
		if id := b.cfg.Ledger.State().Cluster; id != "" {
			return id, nil
		}
		select {
		case <-ctx.Done():
			return "", errors.New("choose a subnet: this host does not belong to a cluster yet; see isthmus status, or specify --subnet")
		case <-changed:
		}
	}
}

func (h *holdings) checkTrusted() error {
	h.mu.Lock()
	defer h.mu.Unlock()
	return h.keeper.CheckTrusted()
}

// updateBoot applies the latest result of the startup check, unless the cluster has already confirmed the blocks in
// this run. It reports whether there is a reason to distrust the disk.
func (h *holdings) updateBoot() bool {
	boot := h.cfg.Ledger.Boot()
	h.mu.Lock()
	defer h.mu.Unlock()
	if h.keeper.Confirmed {
		return false
	}
	h.keeper.ApplyBoot(boot)
	h.notifyTrust()
	return h.keeper.DistrustReason != ""
}

// MarkRebuilt records on disk that the cluster state was rebuilt and now has generation gen. From then on, even across
// restarts, no block is trusted until Run has reconciled with the rebuilt state. The call must succeed before this host
// sends its Hello to the rebuilt cluster. It has no effect if that generation has already confirmed the blocks.
func (h *holdings) MarkRebuilt(id cluster.ID, gen uint64) error {
	h.mu.Lock()
	defer h.mu.Unlock()
	if err := h.commit(h.keeper.MarkRebuilt(id, gen)); err != nil {
		return fmt.Errorf("record that the cluster state was rebuilt: %w", err)
	}
	h.notifyTrust()
	return nil
}

// FenceReason returns the reason why this host must stay fenced until a rebuilt cluster state has confirmed its blocks,
// or "" if no confirmation is pending. The result depends only on the local disk, so it is available immediately after
// startup.
func (h *holdings) FenceReason() string {
	h.mu.Lock()
	defer h.mu.Unlock()
	return h.keeper.FenceReason()
}

// notifyTrust logs any change of the keeper's UntrustedReason and notifies the subscribers. The caller must hold
// h.mu.
func (h *holdings) notifyTrust() {
	why := h.keeper.UntrustedReason()
	if why == h.lastUntrustedReason {
		return
	}
	log := h.cfg.Log
	if why != "" {
		log.WithField("reason", why).Warn("stored address blocks are suspended until the cluster confirms them")
	} else if h.lastUntrustedReason != "" {
		log.Info("stored address blocks are trusted and can be used")
	}
	h.lastUntrustedReason = why
	h.changed.Notify()
}

// UntrustedReason returns the reason why the stored blocks cannot be used until the cluster confirms them, or "" if
// they are trusted. It first applies the latest result of the startup check, and notifies subscribers if the reason has
// changed.
func (h *holdings) UntrustedReason() string {
	h.updateBoot()
	h.mu.Lock()
	defer h.mu.Unlock()
	return h.keeper.UntrustedReason()
}
