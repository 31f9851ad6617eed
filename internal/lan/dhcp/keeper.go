package dhcp

import (
	"bytes"
	"cmp"
	"context"
	"errors"
	"fmt"
	"net/netip"
	"slices"
	"sync"
	"time"

	"github.com/sirupsen/logrus"
	"golang.org/x/sync/errgroup"

	"github.com/isthmus-net/isthmus/internal/cluster"
	"github.com/isthmus-net/isthmus/internal/notify"
)

// Key names a lease: what it is for (a pool, as text), and its address.
type Key struct {
	Group string     `json:"group"`
	Addr  netip.Addr `json:"addr"`
}

// Exchanger does the exchanges; Client is one.
type Exchanger interface {
	Obtain(context.Context, Request) (Lease, error)
	Regain(context.Context, Lease) (Lease, error)
	Reboot(context.Context, Lease) (Lease, error)
	Renew(context.Context, Lease) (Lease, error)
	Rebind(context.Context, Lease) (Lease, error)
	Release(context.Context, Lease) error
	Decline(ctx context.Context, l Lease, why string) error
}

// Store keeps leases over a restart. Put and Delete return when it is on disk.
type Store interface {
	Load() (map[Key]Lease, error)
	Put(Key, Lease) error
	Delete(Key) error
}

// Config is what a Keeper needs. Store and Log are required.
type Config struct {
	Store Store
	Log   logrus.FieldLogger
	// Client exchanges messages with the servers; nil: Client{}.
	Client Exchanger
	// Probe reports who else answers for an address that a server just gave,
	// or ""; nil: nobody is asked.
	Probe func(ctx context.Context, ifname string, addr netip.Addr) (holder string)
	// Linger is how long a lease that nobody uses is kept for the return of its
	// user, see Leave; 0: 30 s.
	Linger time.Duration
}

const (
	renewTime = 20 * time.Second // of one renewal
	checkTime = time.Minute      // at least that often the clock is looked at
	renewals  = 8                // renewals at the same time
	askTime   = 4 * time.Second  // for a lease where the old one will do; dnsmasq pings an address for three
	// declines is how many addresses are declined before an Obtain fails. RFC 2131 section
	// 3.1 wants ten seconds before each new try, which the start of a container does not have.
	declines = 3
)

// Keeper holds leases and renews them. Its methods are safe for concurrent use.
type Keeper struct {
	cfg  Config
	kick chan struct{} // one slot: wakes Run

	changed notify.List

	mu     sync.Mutex
	leases map[Key]*held
}

// held is one lease. Its fields are guarded by Keeper.mu.
type held struct {
	turn chan struct{} // one slot: taken during an exchange about it
	Lease
	condition
	problem string
	gone    bool        // given back
	newMAC  cluster.MAC // that the server is to be told of; zero: none
}

// Status describes a lease.
type Status struct {
	Key     Key    `json:"key"`
	Lease   Lease  `json:"lease"`
	Idle    bool   `json:"idle,omitempty"`    // nobody uses it, see Leave
	Lost    bool   `json:"lost,omitempty"`    // it expired or was taken back: the address belongs to the server again
	Problem string `json:"problem,omitempty"` // why it was not renewed
}

// NewKeeper takes up the leases that an earlier run stored. Run asks the
// servers whether they still hold.
func NewKeeper(cfg Config) (*Keeper, error) {
	if cfg.Client == nil {
		cfg.Client = Client{}
	}
	if cfg.Linger == 0 {
		cfg.Linger = 30 * time.Second
	}
	if cfg.Probe == nil {
		cfg.Probe = func(context.Context, string, netip.Addr) string { return "" }
	}
	stored, err := cfg.Store.Load()
	if err != nil {
		return nil, fmt.Errorf("open DHCP leases: %w", err)
	}
	k := &Keeper{cfg: cfg, kick: make(chan struct{}, 1), leases: map[Key]*held{}}
	for key, l := range stored {
		k.leases[key] = newHeld(l, false)
	}
	return k, nil
}

func newHeld(l Lease, confirmed bool) *held {
	return &held{turn: make(chan struct{}, 1), Lease: l, condition: condition{confirmed: confirmed}}
}

// Obtain gets a lease for a group and keeps it from then on. One that is kept
// for the same client identifier is given again, also where no server answers,
// until it ends (RFC 2131 section 3.2). It is stored before this returns.
func (k *Keeper) Obtain(ctx context.Context, group string, r Request) (Lease, error) {
	old, resumable := k.resume(ctx, group, r)
	if resumable && old.confirmed && old.leave.IsZero() {
		return old.Lease, nil
	}
	for try := 1; ; try++ {
		l, confirmed, err := k.ask(ctx, r, old, resumable)
		if err != nil {
			return Lease{}, err
		}
		key := Key{group, l.Prefix.Addr()}
		if err := k.save(key, l, confirmed); err != nil {
			return Lease{}, err
		}
		holder := k.cfg.Probe(ctx, r.Interface, key.Addr)
		if holder == "" {
			return l, nil
		}
		err = fmt.Errorf("DHCP server %s gives address %s, which %s on the LAN answers for", l.Server, key.Addr, holder)
		if derr := k.Decline(ctx, key, "in use by "+holder); derr != nil {
			return Lease{}, fmt.Errorf("%w; %w", err, derr)
		}
		if try == declines {
			return Lease{}, err
		}
		resumable = false
		k.cfg.Log.WithField("interface", r.Interface).WithError(err).Warn("address of the DHCP server declined")
	}
}

// ask gets a lease from a server, or else goes on with the old one.
func (k *Keeper) ask(ctx context.Context, r Request, old held, resumable bool) (l Lease, confirmed bool, err error) {
	if !resumable {
		l, err = k.cfg.Client.Obtain(ctx, r)
		return l, true, err
	}
	if !r.Addr.IsValid() {
		r.Addr = old.Prefix.Addr()
	}
	within, cancel := context.WithTimeout(ctx, askTime)
	defer cancel()
	l, err = k.cfg.Client.Obtain(within, r)
	if !errors.Is(err, ErrSilent) || old.Expired(time.Now()) {
		return l, true, err
	}
	k.cfg.Log.WithFields(map[string]any{"address": old.Prefix.Addr().String(), "interface": r.Interface}).WithError(err).Warn("address is used again without asking: its DHCP lease has not ended")
	if !r.MAC.IsZero() {
		old.MAC = r.MAC // that of the lease may be one that the last user chose
	}
	return old.Lease, false, nil
}

// resume finds the lease of a client identifier, which is in use from now on, and
// reports whether it is good.
func (k *Keeper) resume(ctx context.Context, group string, r Request) (held, bool) {
	k.mu.Lock()
	defer k.mu.Unlock()
	for key, h := range k.leases {
		if key.Group != group || !bytes.Equal(h.ClientID, r.ClientID) || h.Interface != r.Interface {
			continue
		}
		was := *h
		if h.gone || !h.leave.IsZero() && r.Addr.IsValid() && r.Addr != key.Addr {
			// A server has one address for a client, so this one must be back there first.
			k.mu.Unlock()
			_ = k.Release(ctx, key)
			k.mu.Lock()
			return was, false
		}
		h.leave = time.Time{}
		return was, !h.lost && !h.Expired(time.Now())
	}
	return held{}, false
}

// save stores a lease that is in use from now on, in place of one that was kept of
// the same address.
func (k *Keeper) save(key Key, l Lease, confirmed bool) error {
	if err := k.cfg.Store.Put(key, l); err != nil {
		return fmt.Errorf("store the DHCP lease of %s: %w", key.Addr, err)
	}
	k.mu.Lock()
	if old, ok := k.leases[key]; ok {
		old.gone = true
	}
	k.leases[key] = newHeld(l, confirmed)
	k.mu.Unlock()
	k.wake()
	return nil
}

// Leave says that nobody uses an address any more. Its lease is kept for a while,
// so that a container can restart while no server answers, and then given back
// under Run.
func (k *Keeper) Leave(key Key) {
	k.mu.Lock()
	defer k.mu.Unlock()
	if h, ok := k.leases[key]; ok && h.leave.IsZero() {
		h.leave = time.Now().Add(k.cfg.Linger)
		notify.Send(k.kick)
	}
}

// Release gives a lease back to its server, which sends no answer, and forgets it. It succeeds if there is no such lease.
func (k *Keeper) Release(ctx context.Context, key Key) error {
	return k.drop(ctx, key, func(l Lease) error { return k.cfg.Client.Release(ctx, l) })
}

// Decline gives a lease back that cannot be used, so that the server gives
// another address next.
func (k *Keeper) Decline(ctx context.Context, key Key, why string) error {
	return k.drop(ctx, key, func(l Lease) error { return k.cfg.Client.Decline(ctx, l, why) })
}

func (k *Keeper) drop(ctx context.Context, key Key, tell func(Lease) error) error {
	k.mu.Lock()
	h, ok := k.leases[key]
	k.mu.Unlock()
	if !ok {
		return nil
	}
	select {
	case h.turn <- struct{}{}:
		defer func() { <-h.turn }()
	case <-ctx.Done():
		return fmt.Errorf("give back the DHCP lease of %s: %w", key.Addr, ctx.Err())
	}
	return k.forget(key, h, false, tell)
}

// forget drops a lease, or only one that nobody uses, and tells the server unless
// it has ended: last, since the address may be given out anew from then on. The
// caller has the lease's turn.
func (k *Keeper) forget(key Key, h *held, idle bool, tell func(Lease) error) error {
	k.mu.Lock()
	l, ended := h.Lease, h.lost || h.Expired(time.Now())
	skip := h.gone || idle && h.leave.IsZero()
	h.gone = h.gone || !skip
	k.mu.Unlock()
	if skip {
		return nil
	}
	err := k.cfg.Store.Delete(key)
	k.mu.Lock()
	if h.gone = err == nil; h.gone && k.leases[key] == h {
		delete(k.leases, key)
	}
	k.mu.Unlock()
	if err != nil {
		return fmt.Errorf("forget the DHCP lease of %s: %w", key.Addr, err)
	}
	if !ended {
		if err := tell(l); err != nil { // the lease ends by itself
			k.cfg.Log.WithField("address", key.Addr.String()).WithError(err).Warn("DHCP server cannot be told that an address is free")
		}
	}
	k.changed.Notify()
	return nil
}

// UseMAC tells the server, under Run, with which MAC an address is in use: another
// one than it was asked for. A server that does not take it keeps the lease as it
// is.
func (k *Keeper) UseMAC(key Key, mac cluster.MAC) {
	k.mu.Lock()
	h, ok := k.leases[key]
	if ok = ok && h.MAC != mac; ok {
		h.newMAC = mac
	}
	k.mu.Unlock()
	if ok {
		notify.Send(k.kick)
	}
}

// Lease returns what is kept of an address.
func (k *Keeper) Lease(key Key) (Lease, bool) {
	k.mu.Lock()
	defer k.mu.Unlock()
	if h, ok := k.leases[key]; ok {
		return h.Lease, true
	}
	return Lease{}, false
}

// Status lists all leases, by group and address.
func (k *Keeper) Status() []Status {
	k.mu.Lock()
	defer k.mu.Unlock()
	var out []Status
	now := time.Now()
	for key, h := range k.leases {
		s := Status{Key: key, Lease: h.Lease, Idle: !h.leave.IsZero()}
		if !s.Idle {
			s.Lost, s.Problem = h.lost || h.Expired(now), h.problem
		}
		out = append(out, s)
	}
	slices.SortFunc(out, func(a, b Status) int {
		return cmp.Or(cmp.Compare(a.Key.Group, b.Key.Group), a.Key.Addr.Compare(b.Key.Addr))
	})
	return out
}

// Subscribe returns a channel that receives a value after leases changed.
func (k *Keeper) Subscribe() <-chan struct{} {
	return k.changed.Subscribe()
}

func (k *Keeper) wake() {
	notify.Send(k.kick)
	k.changed.Notify()
}

// Run renews the leases. It returns when ctx ends; leases stay, for the next
// run.
func (k *Keeper) Run(ctx context.Context) error {
	for {
		next := k.round(ctx)
		timer := time.NewTimer(next)
		select {
		case <-ctx.Done():
			timer.Stop()
			return nil
		case <-k.kick:
		case <-timer.C:
		}
		timer.Stop()
	}
}

// round does what is due, and says how long nothing will be.
func (k *Keeper) round(ctx context.Context) time.Duration {
	var work errgroup.Group
	work.SetLimit(renewals)
	k.mu.Lock()
	now := time.Now()
	for key, h := range k.leases {
		if what, _ := due(h.Lease, h.condition, now); what != wait || !h.newMAC.IsZero() {
			work.Go(func() error { k.maintain(ctx, key, h); return nil })
		}
	}
	k.mu.Unlock()
	_ = work.Wait()

	k.mu.Lock()
	defer k.mu.Unlock()
	now = time.Now()
	next := checkTime
	for _, h := range k.leases {
		if !h.newMAC.IsZero() { // set meanwhile, or another exchange is under way
			next = min(next, time.Second)
		}
		if _, at := due(h.Lease, h.condition, now); !at.IsZero() {
			next = min(next, at.Sub(now))
		}
	}
	return max(next, 0)
}
