package dhcp

import (
	"bytes"
	"context"
	"errors"
	"fmt"
	"time"

	"github.com/isthmus-net/isthmus/internal/notify"
)

const (
	// confirmTimeout is how long a container with a valid lease waits for the server to confirm the lease.
	confirmTimeout = 4 * time.Second
	// responseTimeout is how long a container without a valid lease waits while no server replies to any client.
	responseTimeout = 7 * time.Second
	// skipWaitPeriod is how long restarting containers skip waiting for the server after one container has timed out.
	// Docker starts the containers of a network one at a time, and at boot it does not serve its API until all of them
	// have started.
	skipWaitPeriod = 15 * time.Second
	// maxDeclines is the number of addresses that are declined before Obtain fails. RFC 2131 section 3.1 recommends a
	// pause of 10 s after each, which is longer than a starting container can wait.
	maxDeclines = 3
)

// attempt is a running exchange for a new lease. It continues after Obtain has timed out, so that the next call can use
// the reply of a slow server.
type attempt struct {
	request Request
	cancel  context.CancelFunc
	done    chan struct{}
	key     Key // key of the stored lease; valid once done is closed
	err     error
}

// Obtain gets a lease, stores it, and keeps renewing it. A client that had a lease before requests the same address. If
// no server responds, the client keeps using its previous lease as long as that lease has not ended (RFC 2131 section
// 3.2).
func (k *Keeper) Obtain(ctx context.Context, group string, r Request) (Lease, error) {
	c := client{group, string(r.ClientID)}
	k.addWaiting(c, 1)
	defer k.addWaiting(c, -1)

	reclaimed := false
	for try := 1; ; try++ {
		h, err := k.negotiate(ctx, c, r)
		if _, taken := errors.AsType[*conflictError](err); taken && try < maxDeclines {
			k.reclaimEverywhere(ctx, group)
			continue
		}
		if err != nil {
			return Lease{}, err
		}

		key := Key{group, h.Prefix.Addr()}
		holder := k.cfg.Probe(ctx, r.Interface, key.Addr)
		if holder == "" {
			return h.Lease, k.save(key, trackedLease{Lease: h.Lease, confirmed: h.confirmed})
		}
		if holder == r.MAC.String() { // A DECLINE would end the lease of the other container.
			return Lease{}, fmt.Errorf("MAC address %s is already in use on the LAN, with address %s; stop the other container or device, or choose another --mac-address", r.MAC, key.Addr)
		}

		// A peer gets one chance to reclaim its addresses. Its plugin may be stopped.
		if !reclaimed && k.cfg.Peers != nil && k.cfg.Peers.Use(key) {
			if err := k.Release(ctx, key); err != nil {
				return Lease{}, err
			}

			k.reclaimEverywhere(ctx, group)
			reclaimed = true
			try--
			continue
		}

		err = fmt.Errorf("DHCP server %s assigned address %s, which is in use on the LAN by %s", h.Server, key.Addr, holder)
		if derr := k.Decline(ctx, key, "in use by "+holder); derr != nil {
			return Lease{}, fmt.Errorf("%w; %w", err, derr)
		}
		if try == maxDeclines {
			return Lease{}, err
		}
		k.cfg.Log.WithField("interface", r.Interface).WithError(err).Warn("declined an address from the DHCP server")
	}
}

// addWaiting adds n to the number of Obtain calls in progress for a client. Run does not maintain the leases of a
// client while a call is in progress.
func (k *Keeper) addWaiting(c client, n int) {
	k.mu.Lock()
	defer k.mu.Unlock()
	if k.waiting[c] += n; k.waiting[c] == 0 {
		delete(k.waiting, c)
		notify.Send(k.wake)
	}
}

// negotiate returns the lease that a client should use, which is either its previous lease (INIT-REBOOT) or a new lease
// (INIT).
func (k *Keeper) negotiate(ctx context.Context, c client, r Request) (trackedLease, error) {
	key, old, known := k.suspend(c)
	if known && r.Exact && r.Addr != key.Addr { // A server keeps only one address per client.
		if err := k.Release(ctx, key); err != nil {
			return trackedLease{}, err
		}
		known = false
	}
	if known {
		r.Addr = key.Addr
	}
	valid := known && !old.ended(time.Now())
	sameMAC := r.MAC.IsZero() || r.MAC == old.MAC
	resumed := trackedLease{Lease: old.Lease}
	if resumed.Request = r; r.MAC.IsZero() {
		resumed.MAC = old.MAC
	}
	skip := known && k.recentlyUnresponsive(r.Interface)

	if valid && sameMAC {
		if skip || old.unclaimed {
			resumed.confirmed = old.unclaimed && old.Hostname == r.Hostname
			return resumed, nil
		}
		within, cancel := context.WithTimeout(ctx, confirmTimeout)
		defer cancel()
		l, err := k.cfg.Client.Reboot(within, resumed.Lease)
		if err == nil {
			return trackedLease{Lease: l, confirmed: true}, nil
		}
		if errors.Is(err, ErrNoResponse) {
			return k.resume(resumed, err), nil
		}
		if _, refused := errors.AsType[*NAK](err); !refused {
			return trackedLease{}, err
		}
		valid = false
		k.markLost(key)
	}

	// Start with a DISCOVER. This includes a client whose MAC address has changed, because the new MAC address may have
	// a reservation.
	a := k.begin(c, r)
	err := k.await(ctx, a, skip)
	if err == nil {
		if h, ok := k.get(a.key); ok {
			h.Hostname, h.UserMAC, h.confirmed = r.Hostname, r.UserMAC, h.Hostname == r.Hostname
			return h, nil
		}
		err = fmt.Errorf("the DHCP lease of %s was released before it was used; start the container again", a.key.Addr)
	}
	if valid && errors.Is(err, ErrNoResponse) {
		a.cancel()
		<-a.done
		return k.resume(resumed, err), nil
	}
	return trackedLease{}, err
}

// suspend returns the most recent lease of a client and cancels its running maintenance.
func (k *Keeper) suspend(c client) (Key, trackedLease, bool) {
	k.writing.Lock()
	defer k.writing.Unlock()
	for _, s := range newestFirst(k.Status()) {
		if s.Key.Group == c.group && string(s.Lease.ClientID) == c.id {
			h, _ := k.get(s.Key)
			k.replace(s.Key, new(h))
			return s.Key, h, true
		}
	}
	return Key{}, trackedLease{}, false
}

// markLost records that a server refused a lease, so that later calls do not resume it.
func (k *Keeper) markLost(key Key) {
	k.writing.Lock()
	defer k.writing.Unlock()
	if h, ok := k.get(key); ok {
		h.lost = true
		k.replace(key, &h)
	}
}

// resume marks the interface as unresponsive and logs that a lease is being used without confirmation.
func (k *Keeper) resume(h trackedLease, cause error) trackedLease {
	k.markUnresponsive(h.Interface)
	k.cfg.Log.WithFields(map[string]any{"address": h.Prefix.Addr().String(), "interface": h.Interface}).WithError(cause).
		Warn("using an unexpired DHCP lease without confirmation from the server")
	return h
}

// markUnresponsive starts the skipWaitPeriod of an interface, unless the period is already running.
func (k *Keeper) markUnresponsive(ifname string) {
	if !k.recentlyUnresponsive(ifname) {
		k.mu.Lock()
		defer k.mu.Unlock()
		k.timedOutAt[ifname] = time.Now()
	}
}

// recentlyUnresponsive reports whether Obtain recently timed out on an interface and no server has replied since.
func (k *Keeper) recentlyUnresponsive(ifname string) bool {
	lastResponse := k.cfg.Client.LastResponse(ifname)
	k.mu.Lock()
	defer k.mu.Unlock()
	return time.Since(k.timedOutAt[ifname]) < skipWaitPeriod && lastResponse.Before(k.timedOutAt[ifname])
}

// begin starts an attempt, or returns the running attempt for the same request.
func (k *Keeper) begin(c client, r Request) *attempt {
	k.mu.Lock()
	defer k.mu.Unlock()
	if a := k.attempts[c]; a != nil {
		if a.request.Interface == r.Interface && a.request.MAC == r.MAC && a.request.Addr == r.Addr && a.request.Exact == r.Exact {
			return a
		}
		a.cancel()
	}
	ctx, cancel := context.WithCancel(k.ctx)
	a := &attempt{request: r, cancel: cancel, done: make(chan struct{}), err: ctx.Err()}
	if a.err != nil { // Run has returned.
		close(a.done)
		return a
	}
	k.attempts[c] = a
	k.exchanges.Go(func() {
		defer cancel()
		l, err := k.cfg.Client.Obtain(ctx, r)
		if a.key = (Key{c.group, l.Prefix.Addr()}); err == nil {
			now := time.Now()
			err = k.save(a.key, trackedLease{Lease: l, confirmed: true, releaseAt: now.Add(10 * k.cfg.Linger), idleSince: now, unclaimed: true})
		}
		if _, taken := errors.AsType[*conflictError](err); taken { // A DECLINE would block the address for its user.
			k.logUnsent(a.key, k.cfg.Client.Release(ctx, l))
		}

		k.mu.Lock()
		if k.attempts[c] == a {
			delete(k.attempts, c)
		}
		k.mu.Unlock()
		a.err = err
		close(a.done)
		notify.Send(k.wake)
	})
	return a
}

// await waits for an attempt to finish. It gives up once no server has replied to any client for responseTimeout. If
// skip is set, the initial wait is only 100 ms.
func (k *Keeper) await(ctx context.Context, a *attempt, skip bool) error {
	ifname, start := a.request.Interface, time.Now()
	wait := responseTimeout
	if skip {
		wait = 100 * time.Millisecond
	}
	for wait > 0 && ctx.Err() == nil {
		select {
		case <-a.done:
			return a.err
		case <-ctx.Done():
		case <-time.After(wait):
			wait = responseTimeout - time.Since(k.cfg.Client.LastResponse(ifname))
		}
	}
	if k.cfg.Client.LastResponse(ifname).After(start) {
		return fmt.Errorf("%w to this client on %s, although a server responds to other clients, so the server is busy or has no free address; start the container again", ErrNoResponse, ifname)
	}
	k.markUnresponsive(ifname)
	return fmt.Errorf("%w on %s; check the server and the cable, and start the container again", ErrNoResponse, ifname)
}

// save stores the lease of a starting container. It rejects an address that another client on this host uses; a server
// can offer such an address after it has lost its leases.
func (k *Keeper) save(key Key, h trackedLease) error {
	k.writing.Lock()
	defer k.writing.Unlock()
	if other, ok := k.get(key); ok && !other.idle() && !bytes.Equal(other.ClientID, h.ClientID) {
		return &conflictError{h.Lease}
	}
	if err := k.put(key, h); err != nil {
		return err
	}
	k.prune(key, h.ClientID)
	return nil
}

// conflictError reports that another container on this host uses the address of a new lease.
type conflictError struct{ Lease }

func (c *conflictError) Error() string {
	return fmt.Sprintf("DHCP server %s assigned address %s, which is already in use on this host; check the reservations on the server", c.Server, c.Prefix.Addr())
}
