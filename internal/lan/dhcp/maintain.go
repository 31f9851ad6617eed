package dhcp

import (
	"context"
	"errors"
	"time"

	"github.com/isthmus-net/isthmus/internal/notify"
)

const (
	// maxSleep is the longest time that Run sleeps. The limit is needed because timers do not advance while the machine
	// is suspended.
	maxSleep = time.Minute
	// retryInterval is the minimum time between two attempts (RFC 2131 section 4.4.5).
	retryInterval = time.Minute
	// maxRenewals limits the number of leases that are maintained concurrently, because each needs a packet socket.
	maxRenewals = 32
)

// action is the maintenance that a lease needs.
type action int

const (
	wait        action = iota // nothing to do yet
	confirm                   // INIT-REBOOT
	extend                    // RENEWING
	rebind                    // REBINDING
	reacquire                 // INIT for the same address, after the lease has ended
	changeMAC                 // INIT-REBOOT with the MAC that the user chose
	releaseIdle               // RELEASE
)

func (a action) String() string {
	return [...]string{"wait", "confirm", "extend", "rebind", "regain", "change MAC", "release"}[a]
}

// leaseState is the in-memory state of a lease, which is not stored.
type leaseState struct {
	confirmed  bool      // a server has confirmed the lease, with its current name and MAC, in this run
	lost       bool      // a server refused the lease
	forgotten  bool      // the server has probably lost the lease; see Reclaim
	macRefused bool      // a server refused the address for UserMAC
	next       time.Time // time of the next attempt after a failure; zero means immediately
	releaseAt  time.Time // when to release the unused lease; zero while it is in use
}

// nextAction returns the action that a lease needs now. For wait, it also returns when to check again, where the zero
// time means never.
func nextAction(l Lease, c leaseState, now time.Time) (action, time.Time) {
	ended := c.lost || l.Expired(now)
	switch {
	case c.releaseAt.IsZero():
	case ended:
		return wait, time.Time{}
	case !c.confirmed: // Do not release it: the server may be down, and the container may need the lease to start.
	case reached(now, c.releaseAt):
		return releaseIdle, now
	default:
		return wait, c.releaseAt
	}
	switch {
	case c.forgotten:
		return reacquire, now
	case !c.next.IsZero() && !reached(now, c.next):
		return wait, c.next
	case ended:
		return reacquire, now
	case !c.confirmed:
		return confirm, now
	case !l.Expires.IsZero() && reached(now, l.Rebind):
		return rebind, now
	case !l.Expires.IsZero() && reached(now, l.Renew):
		return extend, now
	case !l.UserMAC.IsZero() && l.UserMAC != l.MAC && !c.macRefused:
		return changeMAC, now
	}
	return wait, l.Renew
}

// nextRetry returns when to repeat an exchange that failed at now. The delay is half of the time until the lease's next
// phase and at least retryInterval, but does not extend past the start of that phase. A lease that is lost or
// unconfirmed is retried every retryInterval.
func nextRetry(l Lease, c leaseState, now time.Time) time.Time {
	if c.lost || !c.confirmed || l.Expires.IsZero() {
		return now.Add(retryInterval)
	}
	for _, phase := range []time.Time{l.Renew, l.Rebind, l.Expires} {
		if rest := phase.Sub(now); rest > 0 {
			return now.Add(min(max(rest/2, retryInterval), rest))
		}
	}
	return now.Add(retryInterval)
}

// Run maintains the leases until ctx is done. The leases remain in the store for the next run.
func (k *Keeper) Run(ctx context.Context) error {
	slots := make(chan struct{}, maxRenewals)
	for ctx.Err() == nil {
		notify.Wait(ctx, k.wake, k.startDue(slots))
	}
	k.mu.Lock()
	k.cancel()
	k.mu.Unlock()
	k.exchanges.Wait()
	return nil
}

// startDue starts the maintenance that is due, as long as slots are available, and returns how long Run may sleep. It
// never blocks.
func (k *Keeper) startDue(slots chan struct{}) time.Duration {
	k.mu.Lock()
	defer k.mu.Unlock()
	now, sleep := time.Now(), maxSleep
	for key, h := range k.leases {
		c := client{key.Group, string(h.ClientID)}
		what, at := nextAction(h.Lease, h.leaseState, now)
		switch {
		case h.cancel != nil || k.waiting[c] > 0 || k.attempts[c] != nil: // Run is woken when these operations finish.
		case what == wait && !at.IsZero():
			sleep = min(sleep, at.Sub(now))
		case what != wait && len(slots) < cap(slots): // Only this goroutine fills slots.
			slots <- struct{}{}
			ctx, cancel := context.WithCancel(k.ctx)
			h.cancel = cancel
			k.exchanges.Go(func() {
				defer notify.Send(k.wake)
				defer func() { <-slots }()
				defer cancel()
				if what == releaseIdle {
					k.releaseUnused(ctx, key, h.Lease)
				} else {
					k.maintain(ctx, key, h.Lease, what)
				}
			})
		}
	}
	return max(sleep, 0)
}

// maintain runs the exchange that a lease needs and records the result. The context is canceled if the lease is
// replaced.
func (k *Keeper) maintain(ctx context.Context, key Key, old Lease, what action) {
	fresh, lost, err := k.exchange(ctx, old, what)
	k.writing.Lock()
	defer k.writing.Unlock()
	if ctx.Err() != nil {
		return
	}
	h, _ := k.get(key)
	h.forgotten = false
	log := k.cfg.Log.WithFields(map[string]any{"address": key.Addr.String(), "interface": h.Interface})
	if err == nil {
		renewed := h
		renewed.Lease, renewed.problem = fresh, ""
		renewed.leaseState = leaseState{confirmed: true, macRefused: h.macRefused, releaseAt: h.releaseAt}
		if err = k.put(key, renewed); err == nil {
			if what == reacquire {
				log.Info("reacquired a DHCP lease")
			}
			return
		}
	}
	log = log.WithError(err)
	switch {
	case what == changeMAC && lost:
		h.macRefused = true
		log.Warn("the DHCP server refused to move a lease to the MAC address of its container")
	case what == changeMAC:
		h.next = time.Now().Add(retryInterval)
	default:
		h.lost = h.lost || lost
		h.next = nextRetry(h.Lease, h.leaseState, time.Now())
		if h.problem != err.Error() && h.ended(time.Now()) {
			log.Error("a DHCP lease has ended; the server may assign the address to another device")
		} else if h.problem != err.Error() {
			log.Warn("cannot renew a DHCP lease")
		}
		h.problem = err.Error()
	}
	k.replace(key, &h)
}

// exchange runs the DHCP exchange for an action and reports whether the server refused the lease.
func (k *Keeper) exchange(ctx context.Context, l Lease, what action) (fresh Lease, refused bool, err error) {
	switch what {
	case confirm:
		fresh, err = k.cfg.Client.Reboot(ctx, l)
	case extend:
		fresh, err = k.cfg.Client.Renew(ctx, l)
	case rebind:
		fresh, err = k.cfg.Client.Rebind(ctx, l)
	case reacquire:
		fresh, err = k.cfg.Client.Reacquire(ctx, l)
	case changeMAC:
		l.MAC = l.UserMAC
		fresh, err = k.cfg.Client.Reboot(ctx, l)
	}
	_, refused = errors.AsType[*NAK](err)
	if err == nil || what == reacquire || what == changeMAC || ctx.Err() != nil {
		return fresh, refused, err
	}
	// A server that has lost the lease sends a NAK or does not reply (RFC 2131 section 4.3.2), but it does reply to a
	// DISCOVER.
	fresh, again := k.cfg.Client.Reacquire(ctx, l)
	nak, isNAK := errors.AsType[*NAK](again)
	isNAKFromSameServer := isNAK && nak.Server == l.Server
	if again == nil || refused || isNAKFromSameServer {
		return fresh, again != nil, again
	}
	return Lease{}, false, err
}

// releaseUnused releases a lease whose container has not restarted. The record is kept so that the container can
// request the same address later.
func (k *Keeper) releaseUnused(ctx context.Context, key Key, l Lease) {
	// If the address responds to ARP, a container with the same --mac-address has taken over the lease on another host.
	moved := k.cfg.Probe(ctx, l.Interface, key.Addr) != ""
	k.writing.Lock()
	defer k.writing.Unlock()
	if ctx.Err() != nil {
		return
	}
	h, _ := k.get(key)
	released := h
	released.Released, released.Expires = true, time.Now()
	if err := k.put(key, released); err != nil {
		k.cfg.Log.WithError(err).Warn("cannot release an unused DHCP lease")
		h.releaseAt = time.Now().Add(retryInterval)
		k.replace(key, &h)
	} else if !moved {
		k.logUnsent(key, k.cfg.Client.Release(k.ctx, l))
	}
}
