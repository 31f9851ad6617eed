package dhcp

import (
	"bytes"
	"context"
	"crypto/sha256"
	"encoding/json"
	"errors"
	"fmt"
	"net/netip"
	"os"
	"reflect"
	"slices"
	"strings"
	"time"

	"go.etcd.io/bbolt"
	"golang.org/x/sys/unix"

	"github.com/isthmus-net/isthmus/internal/cluster"
)

// Request says for whom an address is wanted, and where.
type Request struct {
	Interface string      `json:"interface"`          // parent, in the host's namespace
	ClientID  []byte      `json:"client_id"`          // option 61 with its type octet; required, see Identity
	MAC       cluster.MAC `json:"mac,omitzero"`       // chaddr; zero: the parent's own
	Hostname  string      `json:"hostname,omitempty"` // for the server's name service; letters that DNS does not know are replaced
	Addr      netip.Addr  `json:"addr,omitzero"`      // wanted, or zero; the server may give another one
}

// Lease is what a server gave. It is plain data, to be stored and resumed.
type Lease struct {
	Request
	Prefix    netip.Prefix `json:"prefix"`          // Request.Addr and the subnet's length
	Router    netip.Addr   `json:"router,omitzero"` // default gateway; zero: none
	DNS       []netip.Addr `json:"dns,omitempty"`
	Domain    string       `json:"domain,omitempty"`
	MTU       int          `json:"mtu,omitempty"`    // 0: not said
	Server    netip.Addr   `json:"server"`           // its identifier, option 54
	ServerMAC cluster.MAC  `json:"server_mac"`       // of the server, or of the relay on the way to it
	Granted   time.Time    `json:"granted"`          // when the newest answer was asked for
	Renew     time.Time    `json:"renew,omitzero"`   // T1: from when on the server is asked
	Rebind    time.Time    `json:"rebind,omitzero"`  // T2: from when on any server is asked
	Expires   time.Time    `json:"expires,omitzero"` // zero: never, nor Renew and Rebind
}

// Expired reports whether the lease has ended.
func (l Lease) Expired(now time.Time) bool { return !l.Expires.IsZero() && reached(now, l.Expires) }

// again is the request that would bring the same lease.
func (l Lease) again() Request {
	r := l.Request
	r.Addr = l.Prefix.Addr()
	return r
}

// Identity makes a client identifier out of words that name a container: the
// same for the same words, different for all others.
func Identity(words ...string) []byte {
	sum := sha256.Sum256([]byte(strings.Join(words, "\x00")))
	return append([]byte{0}, sum[:16]...) // type 0: no hardware address (RFC 2132 section 9.14)
}

// MACIdentity is the client identifier that a machine with this MAC has by
// default, so that reservations by MAC apply to a container that was given one.
func MACIdentity(mac cluster.MAC) []byte { return append([]byte{1}, mac[:]...) }

// MACOf makes a locally administered MAC out of a client identifier, for
// containers that get the MAC of their lease.
func MACOf(clientID []byte) cluster.MAC {
	sum := sha256.Sum256(slices.Concat([]byte("mac"), clientID))
	mac := cluster.MAC(sum[:6])
	mac[0] = mac[0]&^1 | 2
	return mac
}

// hostname makes a DNS label of a container's name.
func hostname(name string) string {
	label := strings.Map(func(r rune) rune {
		switch {
		case r >= 'a' && r <= 'z', r >= 'A' && r <= 'Z', r >= '0' && r <= '9':
			return r
		}
		return '-'
	}, name)
	label = strings.Trim(label[:min(len(label), 63)], "-")
	return label
}

// action is what a lease needs.
type action int

const (
	wait     action = iota // nothing, until a time
	confirm                // it comes from an earlier run: INIT-REBOOT
	extend                 // RENEWING
	rebind                 // REBINDING
	regain                 // it ended, or was taken back
	giveBack               // nobody uses it
)

func (a action) String() string {
	return [...]string{"wait", "confirm", "extend", "rebind", "regain", "give back"}[a]
}

// retryTime is the shortest time between two tries (RFC 2131 section 4.4.5).
const retryTime = time.Minute

// condition is what is known of a lease besides what it says.
type condition struct {
	confirmed bool      // a server confirmed it in this run
	lost      bool      // a server refused it
	next      time.Time // no try before, after one that failed; zero: at once
	leave     time.Time // nobody uses it, and when to give it back; zero: somebody does
}

// due says what a lease needs now, or, with wait, when to look again: never at
// the zero time.
func due(l Lease, c condition, now time.Time) (action, time.Time) {
	ended := c.lost || l.Expired(now)
	switch {
	case c.leave.IsZero():
	case ended, c.confirmed && reached(now, c.leave):
		return giveBack, now
	case c.confirmed: // else the server is away, and so may be the container because of that
		return wait, c.leave
	}
	switch {
	case !c.next.IsZero() && !reached(now, c.next):
		return wait, c.next
	case ended:
		return regain, now
	case !c.confirmed:
		return confirm, now
	case l.Expires.IsZero():
		return wait, time.Time{}
	case reached(now, l.Rebind):
		return rebind, now
	case reached(now, l.Renew):
		return extend, now
	}
	return wait, l.Renew
}

// retry says when to try again what was not answered at now: after half of the
// time until the lease's next phase, but no sooner than retryTime, unless that
// phase comes first. What was lost, or not confirmed in this run, is asked for
// every retryTime.
func retry(l Lease, c condition, now time.Time) time.Time {
	if c.lost || !c.confirmed || l.Expires.IsZero() {
		return now.Add(retryTime)
	}
	for _, phase := range []time.Time{l.Renew, l.Rebind, l.Expires} {
		if rest := phase.Sub(now); rest > 0 {
			return now.Add(min(max(rest/2, retryTime), rest))
		}
	}
	return now.Add(retryTime)
}

// reached compares by the monotonic clock, which stands still while a machine
// is suspended, and by the wall clock, which may be set: whichever is ahead.
func reached(now, at time.Time) bool {
	return !now.Before(at) || !now.Round(0).Before(at.Round(0))
}

// clock says how the wall clock stood when a lease was stored. It may have been
// set since.
type clock struct {
	Boot    string    `json:"boot,omitempty"`   // names the run of the machine
	Started time.Time `json:"started,omitzero"` // when that began, by the wall clock
}

func readClock() clock {
	id, _ := os.ReadFile("/proc/sys/kernel/random/boot_id") // without one, the wall clock is taken as it is
	var up unix.Timespec
	if err := unix.ClockGettime(unix.CLOCK_BOOTTIME, &up); err != nil {
		return clock{}
	}
	return clock{string(bytes.TrimSpace(id)), time.Now().Add(-time.Duration(up.Nano()))}
}

// readAgain returns a stored lease with its times by the clocks of now. After a
// boot only the wall clock tells how long the machine was off. If it is behind the
// time of the grant it is wrong, so that the lease counts as ended.
func (l Lease) readAgain(then, today clock, now time.Time) Lease {
	if l.Expires.IsZero() {
		return l
	}
	var set time.Duration
	switch {
	case then.Boot != "" && then.Boot == today.Boot:
		set = today.Started.Sub(then.Started)
	case now.Before(l.Granted):
		l.Expires = now
	}
	for _, t := range []*time.Time{&l.Granted, &l.Renew, &l.Rebind, &l.Expires} {
		*t = now.Add(t.Sub(now) + set) // with a monotonic reading
	}
	return l
}

// bucket holds group, NUL, address in text → entry as JSON.
var bucket = []byte("dhcp")

type entry struct {
	Lease
	clock
}

// Bolt keeps leases in a bucket "dhcp" of a database.
type Bolt struct{ DB *bbolt.DB }

func (k Key) bytes() []byte { return append(append([]byte(k.Group), 0), k.Addr.String()...) }

// Load implements Store.
func (s Bolt) Load() (map[Key]Lease, error) {
	out := map[Key]Lease{}
	today, now := readClock(), time.Now()
	err := s.DB.View(func(tx *bbolt.Tx) error {
		b := tx.Bucket(bucket)
		if b == nil {
			return nil
		}
		return b.ForEach(func(name, value []byte) error {
			var e entry
			cut := bytes.LastIndexByte(name, 0)
			addr, err := netip.ParseAddr(string(name[cut+1:]))
			if err != nil || cut < 0 {
				return fmt.Errorf("key %q is not one of a lease", name)
			}
			if err := json.Unmarshal(value, &e); err != nil {
				return fmt.Errorf("key %q: %w", name, err)
			}
			out[Key{string(name[:cut]), addr}] = e.readAgain(e.clock, today, now)
			return nil
		})
	})
	if err != nil {
		return nil, fmt.Errorf("read bucket %s: %w", bucket, err)
	}
	return out, nil
}

// Put implements Store.
func (s Bolt) Put(k Key, l Lease) error {
	value, err := json.Marshal(entry{l, readClock()})
	if err != nil {
		return err
	}
	return s.DB.Update(func(tx *bbolt.Tx) error {
		b, err := tx.CreateBucketIfNotExists(bucket)
		if err != nil {
			return err
		}
		return b.Put(k.bytes(), value)
	})
}

// Delete implements Store.
func (s Bolt) Delete(k Key) error {
	return s.DB.Update(func(tx *bbolt.Tx) error {
		if b := tx.Bucket(bucket); b != nil {
			return b.Delete(k.bytes())
		}
		return nil
	})
}

// maintain does what a lease needs, unless another exchange about it is under way.
func (k *Keeper) maintain(ctx context.Context, key Key, h *held) {
	select {
	case h.turn <- struct{}{}:
		defer func() { <-h.turn }()
	default: // it is being given back, or asked for
		k.mu.Lock()
		h.next = time.Now().Add(time.Second)
		k.mu.Unlock()
		return
	}
	k.mu.Lock()
	old := h.Lease
	what, _ := due(old, h.condition, time.Now())
	newMAC, confirmed := h.newMAC, h.confirmed
	h.newMAC = cluster.MAC{}
	if h.gone {
		what, newMAC = wait, cluster.MAC{}
	}
	k.mu.Unlock()
	ctx, cancel := context.WithTimeout(ctx, renewTime)
	defer cancel()
	var fresh Lease
	var err error
	if !newMAC.IsZero() && what != regain && what != giveBack {
		changed := old
		changed.MAC = newMAC
		if fresh, err = k.cfg.Client.Reboot(ctx, changed); err == nil {
			if err = k.cfg.Store.Put(key, fresh); err == nil {
				k.settle(key, h, confirm, fresh, nil)
				return
			}
		}
		if !confirmed && errors.Is(err, ErrSilent) { // the next question has it, too
			k.mu.Lock()
			h.MAC, old = newMAC, changed
			k.mu.Unlock()
		} else {
			k.cfg.Log.WithField("address", key.Addr.String()).WithError(err).Info("DHCP server keeps an address under another MAC than its container has")
		}
	}
	switch what {
	case wait:
		return
	case confirm:
		fresh, err = k.cfg.Client.Reboot(ctx, old)
	case extend:
		fresh, err = k.cfg.Client.Renew(ctx, old)
	case rebind:
		fresh, err = k.cfg.Client.Rebind(ctx, old)
	case regain:
		fresh, err = k.cfg.Client.Regain(ctx, old)
	case giveBack:
		k.giveBack(ctx, key, h)
		return
	}
	if err == nil {
		err = k.cfg.Store.Put(key, fresh)
	}
	if errors.Is(err, context.Canceled) {
		return // the end of Run is nobody's fault
	}
	k.settle(key, h, what, fresh, err)
}

// giveBack ends a lease that nobody came back for. A container with the same
// --mac-address on another host has the lease now if it answers.
func (k *Keeper) giveBack(ctx context.Context, key Key, h *held) {
	tell := func(l Lease) error { return k.cfg.Client.Release(ctx, l) }
	if k.cfg.Probe(ctx, h.Interface, key.Addr) != "" {
		tell = func(Lease) error { return nil }
	}
	if err := k.forget(key, h, true, tell); err != nil {
		k.cfg.Log.WithError(err).Warn("DHCP lease is kept although nobody uses it")
		k.mu.Lock()
		h.leave = time.Now().Add(retryTime)
		k.mu.Unlock()
	}
}

// settle takes note of how an action ended.
func (k *Keeper) settle(key Key, h *held, what action, fresh Lease, err error) {
	log := k.cfg.Log.WithFields(map[string]any{"address": key.Addr.String(), "interface": h.Interface})
	k.mu.Lock()
	now := time.Now()
	before, changed := h.lost || what == regain, false
	if err == nil {
		changed = before || h.problem != "" || !sameTerms(h.Lease, fresh)
		h.Lease, h.condition, h.problem = fresh, condition{confirmed: true, leave: h.leave}, ""
	} else {
		if nak := (*NAK)(nil); errors.As(err, &nak) && what != regain {
			h.lost, h.next = true, time.Time{} // ask for it anew at once
		} else {
			h.next = retry(h.Lease, h.condition, now)
		}
		changed = h.problem != err.Error()
		h.problem = err.Error()
	}
	k.mu.Unlock()
	switch {
	case err != nil && what == regain && changed:
		log.WithError(err).Error("address of a container belongs to the DHCP server again")
	case err != nil && changed:
		log.WithError(err).Warn("DHCP lease is not renewed")
	case err == nil && before:
		log.Info("DHCP lease is back")
	}
	if changed {
		k.changed.Notify()
	}
}

// sameTerms reports whether two leases differ in their times only.
func sameTerms(a, b Lease) bool {
	a.Granted, a.Renew, a.Rebind, a.Expires = b.Granted, b.Renew, b.Rebind, b.Expires
	return reflect.DeepEqual(a, b)
}
