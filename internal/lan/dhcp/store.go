package dhcp

import (
	"bytes"
	"encoding/json"
	"fmt"
	"net/netip"
	"os"
	"strings"
	"time"

	"go.etcd.io/bbolt"
	"golang.org/x/sys/unix"
)

// Store persists leases across restarts. Put and Delete return once the change is on disk.
type Store interface {
	Load() (map[Key]Lease, error)
	Put(Key, Lease) error
	Delete(Key) error
}

// clock records the setting of the wall clock when a lease was stored, so that a later adjustment of the clock can be
// detected.
type clock struct {
	Boot    string    `json:"boot,omitempty"`   // kernel boot ID
	Started time.Time `json:"started,omitzero"` // boot time according to the wall clock
}

func readClock() clock {
	id, _ := os.ReadFile("/proc/sys/kernel/random/boot_id") // Without a boot ID, the wall clock is trusted.
	var up unix.Timespec
	if err := unix.ClockGettime(unix.CLOCK_BOOTTIME, &up); err != nil {
		return clock{}
	}
	return clock{string(bytes.TrimSpace(id)), time.Now().Add(-time.Duration(up.Nano()))}
}

// adjustToClock returns a stored lease with its times converted to the current clocks. After a reboot, only the wall
// clock shows how long the machine was off. If the wall clock is earlier than the time of the grant, it must be wrong,
// so the lease is treated as expired.
func (l Lease) adjustToClock(stored, current clock, now time.Time) Lease {
	if l.Expires.IsZero() {
		return l
	}
	var offset time.Duration
	switch {
	case stored.Boot != "" && stored.Boot == current.Boot:
		offset = current.Started.Sub(stored.Started)
	case now.Before(l.Granted):
		l.Expires = now
	}
	for _, t := range []*time.Time{&l.Granted, &l.Renew, &l.Rebind, &l.Expires} {
		*t = now.Add(t.Sub(now) + offset) // adds a monotonic clock reading
	}
	return l
}

// bucket maps keys of the form group, NUL, textual address to an entry encoded as JSON.
var bucket = []byte("dhcp")

type entry struct {
	Lease
	clock
}

// Bolt is a Store that keeps leases in the "dhcp" bucket of a bbolt database.
type Bolt struct{ DB *bbolt.DB }

func (k Key) bytes() []byte { return append(append([]byte(k.Group), 0), k.Addr.String()...) }

// Load implements Store.
func (s Bolt) Load() (map[Key]Lease, error) {
	out := map[Key]Lease{}
	current, now := readClock(), time.Now()
	err := s.DB.View(func(tx *bbolt.Tx) error {
		b := tx.Bucket(bucket)
		if b == nil {
			return nil
		}
		return b.ForEach(func(name, value []byte) error {
			var e entry
			group, text, _ := strings.CutLast(string(name), "\x00")
			addr, err := netip.ParseAddr(text)
			if err != nil {
				return fmt.Errorf("invalid lease key %q", name)
			}
			if err := json.Unmarshal(value, &e); err != nil {
				return fmt.Errorf("key %q: %w", name, err)
			}
			out[Key{group, addr}] = e.adjustToClock(e.clock, current, now)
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
