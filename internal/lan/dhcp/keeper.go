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

// Key names a lease: what it is for (a pool, as text), and its address.
type Key struct {
	Group string     `json:"group"`
	Addr  netip.Addr `json:"addr"`
}

// Exchanger exchanges messages with servers. Client implements it.
type Exchanger interface {
	Obtain(context.Context, Request) (Lease, error)
	Regain(context.Context, Lease) (Lease, error)
	Reboot(context.Context, Lease) (Lease, error)
	Renew(context.Context, Lease) (Lease, error)
	Rebind(context.Context, Lease) (Lease, error)
	Release(context.Context, Lease) error
	Decline(ctx context.Context, l Lease, why string) error
	LastHeard(ifname string) time.Time
}

// Config is what a Keeper needs. Store and Log are required.
type Config struct {
	Store Store
	Log   logrus.FieldLogger
	// Client exchanges messages with the servers. The default is a zero Client.
	Client Exchanger
	// Probe returns the MAC of the machine that answers ARP for an address, or "". The default finds no machine.
	Probe func(ctx context.Context, ifname string, addr netip.Addr) (holder string)
	// Linger is how long an unused lease is kept for the return of its container. The default is 30 s.
	Linger time.Duration
}

// maxRemembered is how many ended leases are kept for a group, so that their containers can request the same addresses.
const maxRemembered = 1000

// Keeper holds leases and renews them. Its methods are safe for concurrent use.
type Keeper struct {
	cfg     Config
	started time.Time
	kick    chan struct{} // wakes Run
	changed notify.List

	// Exchanges run in goroutines that end with Run.
	ctx       context.Context
	cancel    context.CancelFunc
	exchanges sync.WaitGroup

	// writing keeps the store and leases in the same order. It is taken before mu, and held across a disk write.
	writing sync.Mutex

	mu       sync.Mutex // never held across a call that can block
	leases   map[Key]*held
	attempts map[client]*attempt
	waiting  map[client]int       // calls of Obtain in progress
	silentAt map[string]time.Time // by interface: when Obtain last waited in vain
}

// client identifies a DHCP client.
type client struct{ group, id string }

// held is one lease. Lease never changes: a new value replaces the whole held. The other fields are guarded by Keeper.mu.
type held struct {
	Lease
	condition
	problem   string
	left      time.Time          // when its container stopped
	loaded    bool               // it comes from the store, and no container has started with it since
	unclaimed bool               // it was granted, and no call of Obtain has returned it yet
	cancel    context.CancelFunc // of the running maintenance, or nil
}

func (h *held) idle() bool               { return !h.leave.IsZero() }
func (h *held) ended(now time.Time) bool { return h.lost || h.Expired(now) }

// Status describes a lease.
type Status struct {
	Key        Key       `json:"key"`
	Lease      Lease     `json:"lease"`
	Idle       bool      `json:"idle,omitempty"`       // no container uses it, see Leave
	Left       time.Time `json:"left,omitzero"`        // when it became idle
	Lost       bool      `json:"lost,omitempty"`       // it has expired, or was refused or released
	MACRefused bool      `json:"macRefused,omitempty"` // the server refuses the address for Lease.UserMAC
	Problem    string    `json:"problem,omitempty"`    // why it was not renewed
}

// NewKeeper loads the stored leases. Run asks the servers to confirm them.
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
		cfg: cfg, started: time.Now(), kick: make(chan struct{}, 1),
		leases: map[Key]*held{}, attempts: map[client]*attempt{}, waiting: map[client]int{}, silentAt: map[string]time.Time{},
	}
	k.ctx, k.cancel = context.WithCancel(context.Background())
	for key, l := range stored {
		k.leases[key] = &held{Lease: l, loaded: true}
		if l.Released {
			k.leases[key].leave = k.started
		}
	}
	return k, nil
}

// put stores a lease in place of the one with its key. The caller holds writing.
func (k *Keeper) put(key Key, h held) error {
	if err := k.cfg.Store.Put(key, h.Lease); err != nil {
		return fmt.Errorf("store the DHCP lease of %s: %w", key.Addr, err)
	}
	k.replace(key, &h)
	return nil
}

// remove forgets a lease. The caller holds writing.
func (k *Keeper) remove(key Key) error {
	if err := k.cfg.Store.Delete(key); err != nil {
		return fmt.Errorf("delete the DHCP lease of %s: %w", key.Addr, err)
	}
	k.replace(key, nil)
	return nil
}

// replace changes a lease in memory, or removes it if h is nil. It cancels the maintenance of the former lease, whose
// result is then discarded. The caller holds writing.
func (k *Keeper) replace(key Key, h *held) {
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
	notify.Send(k.kick)
	if old == nil || h == nil || !sameTerms(old.Lease, h.Lease) || old.problem != h.problem {
		k.changed.Notify()
	}
}

// get returns a copy of a lease.
func (k *Keeper) get(key Key) (held, bool) {
	k.mu.Lock()
	defer k.mu.Unlock()
	if h, ok := k.leases[key]; ok {
		return *h, true
	}
	return held{}, false
}

// prune forgets the unused leases that the lease at key supersedes, and the oldest ended leases above maxRemembered. The
// caller holds writing.
func (k *Keeper) prune(key Key, id []byte) {
	remembered := 0
	for _, s := range newestFirst(k.Status()) {
		if s.Key.Group != key.Group || s.Key == key || !s.Idle {
			continue
		}
		if s.Lost {
			remembered++
		}
		if bytes.Equal(s.Lease.ClientID, id) || s.Lost && remembered > maxRemembered {
			if err := k.remove(s.Key); err != nil {
				k.cfg.Log.WithError(err).Warn("cannot delete an obsolete DHCP lease")
			}
		}
	}
}

// Leave reports that no container uses an address any more. Run releases the lease after Config.Linger, so that a
// container can restart while no server answers.
func (k *Keeper) Leave(key Key) {
	k.writing.Lock()
	defer k.writing.Unlock()
	h, ok := k.get(key)
	if !ok || h.idle() {
		return
	}
	h.left = time.Now()
	h.leave = h.left.Add(k.cfg.Linger)
	if h.loaded && time.Since(k.started) < 2*k.cfg.Linger {
		// The engine frees all addresses when it starts, and may need minutes to start all containers again.
		h.leave = h.left.Add(20 * k.cfg.Linger)
	}
	k.replace(key, &h)
}

// Release returns a lease to its server, and forgets it. It succeeds if there is no such lease.
func (k *Keeper) Release(ctx context.Context, key Key) error {
	return k.drop(key, func(l Lease) error { return k.cfg.Client.Release(ctx, l) })
}

// Decline returns a lease whose address cannot be used, so that the server offers another address next time.
func (k *Keeper) Decline(ctx context.Context, key Key, why string) error {
	return k.drop(key, func(l Lease) error { return k.cfg.Client.Decline(ctx, l, why) })
}

// drop forgets a lease before it sends the message, because the server may reassign the address from then on.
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

// SetMAC records the MAC of the container that uses a lease, and whether the user chose it. Run sends a MAC that is new
// to the server. If the server refuses a chosen MAC, the lease continues with the former one.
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

// update applies change to the lease at key, with own set, and to the unused leases of its group, which must not keep
// describing the same container.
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

// Status lists all leases by group and address, including the ended leases that are remembered.
func (k *Keeper) Status() []Status {
	k.mu.Lock()
	defer k.mu.Unlock()
	var out []Status
	now := time.Now()
	for key, h := range k.leases {
		s := Status{Key: key, Lease: h.Lease, Idle: h.idle(), Left: h.left, Lost: h.ended(now)}
		if !s.Idle {
			s.Problem, s.MACRefused = h.problem, h.macRefused
		}
		out = append(out, s)
	}
	slices.SortFunc(out, func(a, b Status) int {
		return cmp.Or(cmp.Compare(a.Key.Group, b.Key.Group), a.Key.Addr.Compare(b.Key.Addr))
	})
	return out
}

// newestFirst sorts leases: valid before ended, then by when their containers stopped, then by when they were granted.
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

// Subscribe returns a channel that receives a value after leases have changed in more than their times.
func (k *Keeper) Subscribe() <-chan struct{} { return k.changed.Subscribe() }
