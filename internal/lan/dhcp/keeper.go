package dhcp

import (
	"bytes"
	"cmp"
	"context"
	"fmt"
	"net/netip"
	"slices"
	"sync"
	"time"

	"github.com/sirupsen/logrus"

	"github.com/isthmus-net/isthmus/internal/cluster"
	"github.com/isthmus-net/isthmus/internal/notify"
)

// Key identifies a lease by its group, which is the text form of a pool key, and its address.
type Key struct {
	Group string     `json:"group"`
	Addr  netip.Addr `json:"addr"`
}

// Exchanger exchanges messages with DHCP servers. Client implements it.
type Exchanger interface {
	Obtain(context.Context, Request) (Lease, error)
	Reacquire(context.Context, Lease) (Lease, error)
	Reboot(context.Context, Lease) (Lease, error)
	Renew(context.Context, Lease) (Lease, error)
	Rebind(context.Context, Lease) (Lease, error)
	Release(context.Context, Lease) error
	Decline(ctx context.Context, l Lease, why string) error
	LastResponse(ifname string) time.Time
}

// Config contains the settings and dependencies of a Keeper. Store and Log are required.
type Config struct {
	Store Store
	Log   logrus.FieldLogger
	// Client exchanges messages with the servers. The default is a zero Client.
	Client Exchanger
	// Probe returns the MAC address of the device that responds to ARP for an address, or "" if none does. The default
	// always returns "".
	Probe func(ctx context.Context, ifname string, addr netip.Addr) (holder string)
	// Peers are the other hosts that have leases from the same servers. It may be nil.
	Peers Peers
	// Linger is how long an unused lease is kept in case its container restarts. The default is 30 s.
	Linger time.Duration
}

// maxRemembered is the number of ended leases that are kept per group, so that their containers can request the same
// addresses again.
const maxRemembered = 1000

// Keeper stores DHCP leases and renews them. Its methods are safe for concurrent use.
type Keeper struct {
	cfg     Config
	started time.Time
	wake    chan struct{} // wakes Run
	changed notify.List

	// Exchanges run in goroutines that are stopped when Run returns.
	ctx       context.Context
	cancel    context.CancelFunc
	exchanges sync.WaitGroup

	// writing ensures that changes reach the store and the leases map in the same order. It is acquired before mu and
	// is held across disk writes.
	writing sync.Mutex

	mu         sync.Mutex // never held across a call that can block
	leases     map[Key]*trackedLease
	attempts   map[client]*attempt
	waiting    map[client]int       // number of Obtain calls in progress
	timedOutAt map[string]time.Time // when Obtain last got no response, by interface
}

// client identifies a DHCP client.
type client struct{ group, id string }

// trackedLease is a lease together with its in-memory state. Lease is immutable; a change replaces the whole
// trackedLease. The other fields are guarded by Keeper.mu.
type trackedLease struct {
	Lease
	leaseState
	problem   string
	idleSince time.Time          // when its container stopped
	loaded    bool               // loaded from the store and not yet used by a starting container
	unclaimed bool               // granted, but not yet returned by any call of Obtain
	cancel    context.CancelFunc // cancels the running maintenance; nil if there is none
}

func (h *trackedLease) idle() bool               { return !h.releaseAt.IsZero() }
func (h *trackedLease) ended(now time.Time) bool { return h.lost || h.Expired(now) }

// Status describes a lease.
type Status struct {
	Key        Key       `json:"key"`
	Lease      Lease     `json:"lease"`
	Idle       bool      `json:"idle,omitempty"`       // no container uses the lease; see MarkIdle
	Left       time.Time `json:"left,omitzero"`        // when the lease became idle
	Lost       bool      `json:"lost,omitempty"`       // the lease has expired, or was refused or released
	Refused    bool      `json:"-"`                    // the server refuses the address
	MACRefused bool      `json:"macRefused,omitempty"` // the server refuses the address for Lease.UserMAC
	Problem    string    `json:"problem,omitempty"`    // why the lease could not be renewed
}

// NewKeeper returns a Keeper with the stored leases loaded. Run then confirms them with the servers.
func NewKeeper(cfg Config) (*Keeper, error) {
	if cfg.Client == nil {
		cfg.Client = &Client{}
	}
	cfg.Linger = cmp.Or(cfg.Linger, 30*time.Second)
	if cfg.Probe == nil {
		cfg.Probe = func(context.Context, string, netip.Addr) string { return "" }
	}
	stored, err := cfg.Store.Load()
	if err != nil {
		return nil, fmt.Errorf("open DHCP leases: %w", err)
	}
	k := &Keeper{
		cfg: cfg, started: time.Now(), wake: make(chan struct{}, 1),
		leases: map[Key]*trackedLease{}, attempts: map[client]*attempt{}, waiting: map[client]int{}, timedOutAt: map[string]time.Time{},
	}
	k.ctx, k.cancel = context.WithCancel(context.Background())
	for key, l := range stored {
		k.leases[key] = &trackedLease{Lease: l, loaded: true}
		if l.Released {
			k.leases[key].releaseAt = k.started
		}
	}
	return k, nil
}

// put stores a lease, replacing any lease with the same key. The caller must hold k.writing.
func (k *Keeper) put(key Key, h trackedLease) error {
	if err := k.cfg.Store.Put(key, h.Lease); err != nil {
		return fmt.Errorf("store the DHCP lease of %s: %w", key.Addr, err)
	}
	k.replace(key, &h)
	return nil
}

// remove deletes a lease. The caller must hold k.writing.
func (k *Keeper) remove(key Key) error {
	if err := k.cfg.Store.Delete(key); err != nil {
		return fmt.Errorf("delete the DHCP lease of %s: %w", key.Addr, err)
	}
	k.replace(key, nil)
	return nil
}

// replace updates a lease in memory, or removes it if h is nil. It cancels any running maintenance of the previous
// lease, whose result is then discarded. The caller must hold k.writing.
func (k *Keeper) replace(key Key, h *trackedLease) {
	k.mu.Lock()
	old := k.leases[key]
	if old != nil && old.cancel != nil {
		old.cancel()
	}
	if h == nil {
		delete(k.leases, key)
	} else {
		h.cancel, k.leases[key] = nil, h
	}
	k.mu.Unlock()
	notify.Send(k.wake)
	if old == nil || h == nil || !sameTerms(old.Lease, h.Lease) || old.problem != h.problem || old.Expired(time.Now()) {
		k.changed.Notify()
	}
}

// get returns a copy of a lease.
func (k *Keeper) get(key Key) (trackedLease, bool) {
	k.mu.Lock()
	defer k.mu.Unlock()
	if h, ok := k.leases[key]; ok {
		return *h, true
	}
	return trackedLease{}, false
}

// prune deletes the unused leases that the lease at key supersedes, and the oldest ended leases in excess of
// maxRemembered. The caller must hold k.writing.
func (k *Keeper) prune(key Key, id []byte) {
	remembered := 0
	for _, s := range newestFirst(k.Status()) {
		if s.Key.Group != key.Group || s.Key == key || !s.Idle {
			continue
		}
		if s.Lost {
			remembered++
		}

		isSuperseded := bytes.Equal(s.Lease.ClientID, id)
		isExcess := s.Lost && remembered > maxRemembered
		if isSuperseded || isExcess {
			if err := k.remove(s.Key); err != nil {
				k.cfg.Log.WithError(err).Warn("cannot delete an obsolete DHCP lease")
			}
		}
	}
}

// MarkIdle records that no container uses an address any longer. Run releases the lease only after Config.Linger, so
// that the container can restart even while no server responds.
func (k *Keeper) MarkIdle(key Key) {
	k.writing.Lock()
	defer k.writing.Unlock()
	h, ok := k.get(key)
	if !ok || h.idle() {
		return
	}

	// This must come first, because Run may request the address as soon as the lease is marked.
	if k.deleteIfReplaced(key, h.ClientID) {
		return
	}

	h.idleSince = time.Now()
	h.releaseAt = h.idleSince.Add(k.cfg.Linger)
	if h.loaded && time.Since(k.started) < 2*k.cfg.Linger {
		// Docker releases all addresses when it starts, and may take minutes to restart all containers.
		h.releaseAt = h.idleSince.Add(20 * k.cfg.Linger)
	}
	k.replace(key, &h)
}

// deleteIfReplaced deletes the lease at key if its client uses another address, and reports whether it did. A server keeps
// one address per client, so a request for the old address would end the current lease. Such a request may have been sent
// after a restart, so the current lease is confirmed again. The caller must hold k.writing.
func (k *Keeper) deleteIfReplaced(key Key, id []byte) (isDeleted bool) {
	for _, s := range k.Status() {
		if s.Key == key || s.Key.Group != key.Group || s.Idle || !bytes.Equal(s.Lease.ClientID, id) {
			continue
		}

		if err := k.remove(key); err != nil {
			k.cfg.Log.WithError(err).Warn("cannot delete an obsolete DHCP lease")
		} else {
			isDeleted = true
		}

		current, _ := k.get(s.Key)
		current.confirmed = false
		current.next = time.Time{}
		k.replace(s.Key, &current)
	}

	return isDeleted
}

// Release returns a lease to its server and deletes it. Releasing an unknown lease is not an error.
func (k *Keeper) Release(ctx context.Context, key Key) error {
	return k.drop(key, func(l Lease) error { return k.cfg.Client.Release(ctx, l) })
}

// Decline rejects and deletes a lease whose address cannot be used, so that the server offers a different address next
// time.
func (k *Keeper) Decline(ctx context.Context, key Key, why string) error {
	return k.drop(key, func(l Lease) error { return k.cfg.Client.Decline(ctx, l, why) })
}

// drop deletes a lease and then calls send. The order matters because the server may reassign the address as soon as it
// receives the message.
func (k *Keeper) drop(key Key, send func(Lease) error) error {
	k.writing.Lock()
	defer k.writing.Unlock()
	h, ok := k.get(key)
	if !ok {
		return nil
	}
	if err := k.remove(key); err != nil {
		return err
	}
	if !h.ended(time.Now()) {
		k.logUnsent(key, send(h.Lease))
	}
	return nil
}

func (k *Keeper) logUnsent(key Key, err error) {
	if err != nil {
		k.cfg.Log.WithField("address", key.Addr.String()).WithError(err).Warn("cannot notify the DHCP server that an address is no longer used; the lease will expire")
	}
}

// SetName records the name of the container that uses a lease. Run sends the name to the server.
func (k *Keeper) SetName(key Key, name string) error {
	return k.update(key, func(l *Lease, own bool) {
		if own {
			l.Hostname = name
		} else if l.Hostname == name {
			l.Hostname = ""
		}
	})
}

// SetMAC records the MAC address of the container that uses a lease, and whether the user chose it. Run sends a changed
// MAC address to the server. If the server refuses a MAC address that the user chose, the lease continues with the
// previous one.
func (k *Keeper) SetMAC(key Key, mac cluster.MAC, chosen bool) error {
	return k.update(key, func(l *Lease, own bool) {
		switch {
		case own && chosen:
			l.UserMAC = mac
		case own:
			l.MAC, l.UserMAC = mac, cluster.MAC{}
		case l.UserMAC == mac:
			l.UserMAC = cluster.MAC{}
		}
	})
}

// update calls change for the lease at key, with own set to true. It also calls change for the unused leases of the
// same group, so that they stop identifying the same container.
func (k *Keeper) update(key Key, change func(l *Lease, own bool)) error {
	k.writing.Lock()
	defer k.writing.Unlock()
	for _, s := range k.Status() {
		if s.Key != key && (s.Key.Group != key.Group || !s.Idle) {
			continue
		}
		h, _ := k.get(s.Key)
		change(&h.Lease, s.Key == key)
		if sameTerms(h.Lease, s.Lease) {
			continue
		}
		if s.Key == key && (h.Hostname != s.Lease.Hostname || h.MAC != s.Lease.MAC) {
			h.confirmed, h.next = false, time.Time{}
		}
		if err := k.put(s.Key, h); err != nil {
			return err
		}
	}
	return nil
}

// Lease returns the lease of an address that is in use.
func (k *Keeper) Lease(key Key) (Lease, bool) {
	h, ok := k.get(key)
	return h.Lease, ok && !h.idle()
}

// Status returns all leases, including the ended leases that are still remembered, sorted by group and address.
func (k *Keeper) Status() []Status {
	k.mu.Lock()
	defer k.mu.Unlock()
	var out []Status
	now := time.Now()
	for key, h := range k.leases {
		s := Status{Key: key, Lease: h.Lease, Idle: h.idle(), Left: h.idleSince, Lost: h.ended(now)}
		if !s.Idle {
			s.Problem = h.problem
			s.Refused = h.lost
			s.MACRefused = h.macRefused
		}
		out = append(out, s)
	}
	slices.SortFunc(out, func(a, b Status) int {
		return cmp.Or(cmp.Compare(a.Key.Group, b.Key.Group), a.Key.Addr.Compare(b.Key.Addr))
	})
	return out
}

// newestFirst sorts valid leases before ended leases, and then by the time when their containers stopped and by the
// time when they were granted, most recent first.
func newestFirst(leases []Status) []Status {
	ended := func(s Status) int {
		if s.Lost {
			return 1
		}
		return 0
	}
	return slices.SortedStableFunc(slices.Values(leases), func(a, b Status) int {
		return cmp.Or(ended(a)-ended(b), b.Left.Compare(a.Left), b.Lease.Granted.Compare(a.Lease.Granted))
	})
}

// Subscribe returns a channel that receives a value when leases change. Changes that affect only their timestamps are
// not signaled, unless the lease had expired.
func (k *Keeper) Subscribe() <-chan struct{} { return k.changed.Subscribe() }
