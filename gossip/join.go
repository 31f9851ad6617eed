package gossip

import (
	"cmp"
	"context"
	"encoding/binary"
	"encoding/json"
	"errors"
	"fmt"
	"maps"
	"net/netip"
	"slices"
	"strings"
	"sync"
	"sync/atomic"
	"time"

	"go.etcd.io/bbolt"

	"github.com/isthmus-net/isthmus/internal/cluster"
	"github.com/isthmus-net/isthmus/internal/notify"
	"github.com/isthmus-net/isthmus/internal/transport"
)

const (
	// A host dials one host that does not answer, and one entry of JOIN that is
	// no member, first after firstRedial, then every redialEvery.
	redialEvery = 5 * time.Second
	firstRedial = 500 * time.Millisecond
	// The first round dials parallelDials hosts at a time, and ends when
	// enoughAnswers of them answered.
	parallelDials = 3
	enoughAnswers = 3
	// resolveTimeout bounds a look-up of the names in JOIN.
	resolveTimeout = 3 * time.Second
)

// keepJoined joins the other hosts, and dials for ever those that do not answer.
// At first it tries again soon: hosts that start together are not ready together.
func (c *Cluster) keepJoined(m *membership) error {
	c.joinAll(m)
	wait := firstRedial
	for sleep(m.ctx, c.random.jitter(wait)) {
		wait = min(2*wait, redialEvery)
		c.mu.Lock()
		leaving := c.leaving
		c.mu.Unlock()
		if !leaving {
			c.redial(m)
		}
	}
	return m.ctx.Err()
}

// joinAll dials the entries of JOIN and of the address book.
func (c *Cluster) joinAll(m *membership) {
	c.noteRegistered()
	targets, err := c.joinTargets(m.ctx)
	c.mu.Lock()
	for _, id := range c.book.list((*host).expected) {
		targets = append(targets, c.book.targets(id)...)
	}
	c.mu.Unlock()
	c.random.shuffle(len(targets), func(i, j int) { targets[i], targets[j] = targets[j], targets[i] })

	var joined atomic.Int32
	errs := make([]error, len(targets))
	next := make(chan int)
	var wg sync.WaitGroup
	for range parallelDials {
		wg.Go(func() {
			for i := range next {
				if joined.Load() >= enoughAnswers {
					continue
				}
				if errs[i] = c.join(m, targets[i]); errs[i] == nil {
					joined.Add(1)
				}
			}
		})
	}
	for i := range targets {
		next <- i
	}
	close(next)
	wg.Wait()
	c.joinDone(m, errors.Join(err, cmp.Or(errs...)), true)
}

// redial tries one absent host and one entry of JOIN. It dials all addresses at
// once: any of them may be the right one by now, and both a dial that nobody
// answers and the look-up of a name take long.
func (c *Cluster) redial(m *membership) {
	c.noteRegistered()
	c.mu.Lock()
	absent, _ := pick(c.random, c.book.list(func(h *host) bool { return h.expected() && !h.alive && len(h.Addresses) > 0 }))
	targets := c.book.targets(absent)
	c.mu.Unlock()

	var entries []string
	var unresolved error
	errs := make([]error, len(targets)+1)
	var wg sync.WaitGroup
	for i, t := range targets {
		wg.Go(func() { errs[i] = c.join(m, t) })
	}
	wg.Go(func() {
		entries, unresolved = c.joinTargets(m.ctx)
		if t, ok := pick(c.random, entries); ok {
			errs[len(targets)] = c.join(m, t)
		}
	})
	wg.Wait()
	c.joinDone(m, errors.Join(unresolved, cmp.Or(errs...)), len(entries) == 0)
}

// noteRegistered puts hosts of the registry into the address book. A host may be
// in the cluster although JOIN leads it to nobody: one that was installed anew is
// found by its old address, and only the registry tells it of the others then.
func (c *Cluster) noteRegistered() {
	if c.cfg.Registered == nil {
		return
	}
	registered := c.cfg.Registered()
	c.mu.Lock()
	defer c.mu.Unlock()
	changed := false
	for id, r := range registered {
		h := c.book.hosts[id]
		if id == c.self || r.Tombstone || !r.Address.IsValid() || h != nil && (h.alive || h.Left || slices.Contains(h.Addresses, r.Address)) {
			continue
		}
		h = c.book.edit(id)
		h.Name = cmp.Or(h.Name, r.Name)
		h.setAddress(r.Address)
		changed = true
	}
	for id, h := range c.book.hosts {
		if _, ok := registered[id]; !ok && h.Seen.IsZero() && c.table.streams[id] == nil {
			c.book.remove(id) // it left, and nobody ever heard of it but by the registry
			changed = true
		}
	}
	if changed {
		notify.Send(c.saveBook)
		c.changed.Notify()
	}
}

// joinDone stores the result of a round of dials: the names that were not found,
// and why one of the hosts could not be joined, which says enough. complete says
// that there was nothing else to dial: if this host is alone then, it has settled.
func (c *Cluster) joinDone(m *membership, err error, complete bool) {
	if m.ctx.Err() != nil {
		return
	}
	c.mu.Lock()
	defer c.mu.Unlock()
	alone := len(c.alivePeers()) == 0
	c.joinError = nil
	if alone && err != nil {
		c.joinError = err
		if c.throttle.allow("no other host answers") {
			c.log.WithError(err).Warn("no other host answers; trying on")
		}
	}
	if alone && complete && err == nil && len(c.book.list((*host).expected)) == 0 && !c.settled {
		c.settled = true
		c.changed.Notify()
	}
}

// joinTargets are the addresses in JOIN that belong neither to this host nor to
// a member that is alive. The error lists names that cannot be looked up.
func (c *Cluster) joinTargets(ctx context.Context) ([]string, error) {
	ctx, cancel := context.WithTimeout(ctx, resolveTimeout)
	defer cancel()
	all, err := transport.Resolve(ctx, c.cfg.Join, c.cfg.Port)
	c.mu.Lock()
	defer c.mu.Unlock()
	present := map[netip.AddrPort]bool{c.addr: true}
	for _, h := range c.book.hosts {
		if h.alive && len(h.Addresses) > 0 {
			present[h.Addresses[0]] = true
		}
	}
	var out []string
	for _, a := range all {
		// A member may answer at more addresses than the one that it advertises.
		id := c.dialer.lastResult(a).peer
		h := c.book.hosts[id]
		if !present[a] && id != c.self && (h == nil || !h.alive && h.refused == nil) {
			out = append(out, a.String())
		}
	}
	return out, err
}

// join exchanges membership with the host at [id/]address; this host itself is no
// error. After that the other one need not be alive here yet: if it was declared
// dead, it must learn that first, and refute it.
func (c *Cluster) join(m *membership, target string) error {
	_, s, named := strings.Cut(target, "/")
	if !named {
		s = target
	}
	a, err := parseAddress(s)
	if err != nil {
		return err
	}
	_, err = m.list.Join([]string{target})
	last := c.dialer.lastResult(a)
	if err == nil || last.peer == c.self {
		return nil
	}
	if last.err != nil {
		return last.err // memberlist's error is longer and says less
	}
	return err
}

// addressesKept is how many addresses of a host are stored: a host whose address
// changed may change back.
const addressesKept = 4

// host is an entry of the address book.
type host struct {
	Name      string           `json:"name,omitempty"`
	Addresses []netip.AddrPort `json:"addresses,omitempty"` // newest first
	Seen      time.Time        `json:"seen"`                // when it was last known to be alive
	Left      bool             `json:"left,omitempty"`      // said good-bye: not dialed
	MTU       int              `json:"mtu,omitempty"`       // of its underlay link: a network keeps its MTU over a restart

	alive   bool      // as membership believes
	since   time.Time // of the present state
	refused error     // why it may not take part, see state.updateAdmission
}

func (h *host) state() cluster.MemberState {
	switch {
	case h.alive:
		return cluster.Alive
	case h.Left:
		return cluster.Left
	default:
		return cluster.Failed
	}
}

// expected reports whether the host should be there.
func (h *host) expected() bool { return !h.Left && h.refused == nil }

// active reports whether the host is alive and may take part.
func (h *host) active() bool { return h.alive && h.refused == nil }

func (h *host) isAt(a netip.AddrPort) bool { return len(h.Addresses) > 0 && h.Addresses[0] == a }

// setAddress makes an address the newest one.
func (h *host) setAddress(a netip.AddrPort) {
	if h.isAt(a) {
		return
	}
	list := append([]netip.AddrPort{a}, slices.DeleteFunc(slices.Clone(h.Addresses), func(b netip.AddrPort) bool { return b == a })...)
	h.Addresses = list[:min(len(list), addressesKept)]
}

// addressBook is all hosts ever met, except this one.
type addressBook struct {
	hosts map[cluster.HostID]*host
	dirty map[cluster.HostID]bool // not yet on disk
}

// edit returns the entry of a host for the caller to change, a new one if need
// be.
func (b *addressBook) edit(id cluster.HostID) *host {
	h := b.hosts[id]
	if h == nil {
		h = &host{since: time.Now()}
		b.hosts[id] = h
	}
	b.dirty[id] = true
	return h
}

// list returns the hosts for which keep holds, by id.
func (b *addressBook) list(keep func(*host) bool) []cluster.HostID {
	var ids []cluster.HostID
	for _, id := range slices.Sorted(maps.Keys(b.hosts)) {
		if keep(b.hosts[id]) {
			ids = append(ids, id)
		}
	}
	return ids
}

// targets lists the addresses of a host as memberlist wants them: with the id of
// the host that must answer there.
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
	bucketHosts  = []byte("hosts") // within bucketGossip: host id, host as JSON
	keyEpoch     = []byte("epoch")
	keyCluster   = []byte("cluster") // that the hosts belong to
)

// loadAddressBook reads what earlier runs stored, and begins the next epoch.
func loadAddressBook(db *bbolt.DB) (b *addressBook, epoch uint32, err error) {
	b = &addressBook{hosts: map[cluster.HostID]*host{}, dirty: map[cluster.HostID]bool{}}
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
			h := &host{}
			if err := json.Unmarshal(v, h); err != nil {
				return fmt.Errorf("read host %s: %w", k, err)
			}
			if h.since = h.Seen; h.since.IsZero() { // others told of it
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

// swapCluster stores which cluster the address book belongs to, and returns the
// previous one.
func swapCluster(db *bbolt.DB, id cluster.ID) (previous cluster.ID, err error) {
	err = db.Update(func(tx *bbolt.Tx) error {
		root := tx.Bucket(bucketGossip)
		previous = cluster.ID(root.Get(keyCluster))
		return root.Put(keyCluster, []byte(id))
	})
	if err != nil {
		return "", fmt.Errorf("write cluster of address book: %w", err)
	}
	return previous, nil
}

func (b *addressBook) remove(id cluster.HostID) {
	delete(b.hosts, id)
	b.dirty[id] = true
}

// clear drops all hosts.
func (b *addressBook) clear() {
	for id := range b.hosts {
		b.remove(id)
	}
}

// takeDirty returns the entries that are not on disk yet, encoded; nil for those
// that are gone. They count as stored then.
func (b *addressBook) takeDirty() map[cluster.HostID][]byte {
	out := make(map[cluster.HostID][]byte, len(b.dirty))
	for id := range b.dirty {
		// A struct of strings, times and addresses always marshals.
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

// keepAddressBook stores the address book when it changes. After a failed write
// the entries stay dirty, so the next write includes them.
func (c *Cluster) keepAddressBook(ctx context.Context) error {
	for {
		select {
		case <-ctx.Done():
			c.mu.Lock()
			for _, id := range c.alivePeers() {
				c.book.edit(id).Seen = time.Now()
			}
			c.mu.Unlock()
			c.storeAddressBook()
			return ctx.Err()
		case <-c.saveBook:
		}
		c.storeAddressBook()
		sleep(ctx, time.Second) // collects changes for one write
	}
}

func (c *Cluster) storeAddressBook() {
	c.mu.Lock()
	changes := c.book.takeDirty()
	c.mu.Unlock()
	if err := storeHosts(c.cfg.DB, changes); err != nil {
		c.log.WithError(err).Error("store address book")
		c.mu.Lock()
		for id := range changes {
			c.book.dirty[id] = true
		}
		c.mu.Unlock()
	}
}
