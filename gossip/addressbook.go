package gossip

import (
	"context"
	"encoding/binary"
	"encoding/json"
	"errors"
	"fmt"
	"maps"
	"net/netip"
	"slices"
	"time"

	"go.etcd.io/bbolt"

	"github.com/isthmus-net/isthmus/internal/cluster"
	"github.com/isthmus-net/isthmus/internal/notify"
)

// addressesKept is the number of addresses that are stored per host, because a host may return to a previous address.
const addressesKept = 4

// contact is an entry in the address book.
type contact struct {
	Name      string           `json:"name,omitempty"`
	Addresses []netip.AddrPort `json:"addresses,omitempty"` // newest first
	Seen      time.Time        `json:"seen"`                // when the host was last known to be alive
	// Ongoing is set while the host is alive. In that case, Seen is only the time of its last change. A clean shutdown
	// clears the flag, so it is found on disk only after a crash.
	Ongoing bool `json:"ongoing,omitempty"`
	Left    bool `json:"left,omitempty"` // the host left the cluster and is not dialed
	MTU     int  `json:"mtu,omitempty"`  // underlay MTU, stored so that networks keep their MTU across a restart
	// Stream is the encoded stream of a host that cannot send it again, because its plugin is stopped or does not respond.
	// The containers of such a host must stay reachable even if all other plugins restart.
	Stream []byte `json:"stream,omitempty"`

	alive   bool      // according to memberlist
	boot    uint64    // HostInfo.Boot according to memberlist
	since   time.Time // when the host entered its current state
	refused error     // why the host is not admitted; see state.updateAdmission
}

func (h *contact) isAt(a netip.AddrPort) bool { return len(h.Addresses) > 0 && h.Addresses[0] == a }

// setAddress makes a the host's current address.
func (h *contact) setAddress(a netip.AddrPort) {
	if h.isAt(a) {
		return
	}
	list := append([]netip.AddrPort{a}, slices.DeleteFunc(slices.Clone(h.Addresses), func(b netip.AddrPort) bool { return b == a })...)
	h.Addresses = list[:min(len(list), addressesKept)]
}

// addressBook contains all other hosts that this host has ever learned of.
type addressBook struct {
	hosts map[cluster.HostID]*contact
	dirty map[cluster.HostID]bool // entries that have not been written to disk
}

// edit returns the entry of a host, creating it if necessary, and marks the entry as dirty.
func (b *addressBook) edit(id cluster.HostID) *contact {
	h := b.hosts[id]
	if h == nil {
		h = &contact{since: time.Now()}
		b.hosts[id] = h
	}
	b.dirty[id] = true
	return h
}

// list returns the sorted IDs of the hosts that satisfy keep.
func (b *addressBook) list(keep func(*contact) bool) []cluster.HostID {
	var ids []cluster.HostID
	for _, id := range slices.Sorted(maps.Keys(b.hosts)) {
		if keep(b.hosts[id]) {
			ids = append(ids, id)
		}
	}
	return ids
}

// targets returns the addresses of a host in memberlist's id/address format, where id is the host that is expected at
// the address.
func (b *addressBook) targets(id cluster.HostID) (targets []string) {
	if h := b.hosts[id]; h != nil {
		for _, a := range h.Addresses {
			targets = append(targets, string(id)+"/"+a.String())
		}
	}
	return targets
}

var (
	bucketGossip = []byte("gossip")
	bucketHosts  = []byte("hosts") // nested in bucketGossip: host ID → contact as JSON
	keyEpoch     = []byte("epoch")
	keyCluster   = []byte("cluster") // ID of the cluster that the hosts belong to
)

// loadAddressBook reads the stored address book, and increments and returns the stored epoch.
func loadAddressBook(db *bbolt.DB) (b *addressBook, epoch uint32, err error) {
	b = &addressBook{hosts: map[cluster.HostID]*contact{}, dirty: map[cluster.HostID]bool{}}
	err = db.Update(func(tx *bbolt.Tx) error {
		root, err := tx.CreateBucketIfNotExists(bucketGossip)
		if err != nil {
			return err
		}
		if v := root.Get(keyEpoch); len(v) == 4 {
			epoch = binary.BigEndian.Uint32(v)
		}
		epoch++
		if err := putEpoch(root, epoch); err != nil {
			return err
		}
		hosts, err := root.CreateBucketIfNotExists(bucketHosts)
		if err != nil {
			return err
		}
		return hosts.ForEach(func(k, v []byte) error {
			h := &contact{}
			if err := json.Unmarshal(v, h); err != nil {
				return fmt.Errorf("read host %s: %w", k, err)
			}
			if h.Ongoing { // The time of the crash is unknown, and the host may have run until now.
				h.Seen, h.Ongoing, b.dirty[cluster.HostID(k)] = time.Now(), false, true
			}
			if h.since = h.Seen; h.since.IsZero() { // only learned of through other hosts
				h.since = time.Now()
			}
			b.hosts[cluster.HostID(k)] = h
			return nil
		})
	})
	if err != nil {
		return nil, 0, fmt.Errorf("read address book: %w", err)
	}
	return b, epoch, nil
}

func putEpoch(root *bbolt.Bucket, epoch uint32) error {
	return root.Put(keyEpoch, binary.BigEndian.AppendUint32(nil, epoch))
}

func storeEpoch(db *bbolt.DB, epoch uint32) error {
	err := db.Update(func(tx *bbolt.Tx) error { return putEpoch(tx.Bucket(bucketGossip), epoch) })
	if err != nil {
		return fmt.Errorf("write epoch: %w", err)
	}
	return nil
}

// swapCluster stores the ID of the cluster that the address book belongs to, and returns the previous ID.
func swapCluster(db *bbolt.DB, id cluster.ID) (previous cluster.ID, err error) {
	err = db.Update(func(tx *bbolt.Tx) error {
		root := tx.Bucket(bucketGossip)
		previous = cluster.ID(root.Get(keyCluster))
		return root.Put(keyCluster, []byte(id))
	})
	if err != nil {
		return "", fmt.Errorf("write cluster ID to address book: %w", err)
	}
	return previous, nil
}

func (b *addressBook) remove(id cluster.HostID) {
	delete(b.hosts, id)
	b.dirty[id] = true
}

// clear removes all hosts.
func (b *addressBook) clear() {
	for id := range b.hosts {
		b.remove(id)
	}
}

// takeDirty returns the encoded entries that have not been written to disk, with nil for removed entries, and marks
// them as clean.
func (b *addressBook) takeDirty() map[cluster.HostID][]byte {
	out := make(map[cluster.HostID][]byte, len(b.dirty))
	for id := range b.dirty {
		// Marshaling a struct of strings, times and addresses cannot fail.
		out[id] = nil
		if h := b.hosts[id]; h != nil {
			out[id], _ = json.Marshal(h)
		}
	}
	clear(b.dirty)
	return out
}

func storeHosts(db *bbolt.DB, hosts map[cluster.HostID][]byte) error {
	if len(hosts) == 0 {
		return nil
	}
	err := db.Update(func(tx *bbolt.Tx) error {
		bucket := tx.Bucket(bucketGossip).Bucket(bucketHosts)
		var errs []error
		for id, v := range hosts {
			if v == nil {
				errs = append(errs, bucket.Delete([]byte(id)))
			} else {
				errs = append(errs, bucket.Put([]byte(id), v))
			}
		}
		return errors.Join(errs...)
	})
	if err != nil {
		return fmt.Errorf("write address book: %w", err)
	}
	return nil
}

// runAddressBook writes the address book to disk whenever it changes. After a failed write the entries stay dirty, so
// the next write includes them.
func (c *Cluster) runAddressBook(ctx context.Context) error {
	c.storeAddressBook() // Store the changes made by loadAddressBook.
	for {
		select {
		case <-ctx.Done():
			c.mu.Lock()
			for _, id := range c.alivePeers() {
				h := c.book.edit(id)
				h.Seen, h.Ongoing = time.Now(), false
			}
			c.mu.Unlock()
			c.storeAddressBook()
			return ctx.Err()
		case <-c.saveBook:
		}
		c.storeAddressBook()
		notify.Wait(ctx, nil, time.Second) // Batch further changes into one write.
	}
}

func (c *Cluster) storeAddressBook() {
	c.mu.Lock()
	c.encodeOfflineStreams()
	changes := c.book.takeDirty()
	c.mu.Unlock()
	if err := storeHosts(c.cfg.DB, changes); err != nil {
		c.log.WithError(err).Error("cannot store the address book")
		c.mu.Lock()
		for id := range changes {
			c.book.dirty[id] = true
		}
		c.mu.Unlock()
	}
}

// isOffline reports whether the stream of a host belongs in the address book.
func (h *contact) isOffline(s *stream) bool {
	return s != nil && h.expected() && (!h.alive || s.view.Info.Stopped)
}

// encodeOfflineStreams updates the streams of the entries that are about to be written. The caller must hold s.mu.
func (s *state) encodeOfflineStreams() {
	for id := range s.book.dirty {
		h := s.book.hosts[id]
		if h == nil {
			continue
		}

		h.Stream = nil
		if stream := s.table.streams[id]; h.isOffline(stream) {
			h.Stream = appendUpdate(nil, update{head: stream.head, full: true, ops: stream.entries})
		}
	}
}

// loadOfflineStreams adds the stored streams to the table.
func (s *state) loadOfflineStreams() {
	for id, h := range s.book.hosts {
		d := decoder{b: h.Stream}

		u := d.update()
		if d.failed {
			continue
		}

		if _, err := s.table.merge(u); err != nil {
			s.log.WithError(err).WithField("host", s.nameOf(id)).Warn("ignoring the stored records of a host")
		}
	}
}
