package ipam

import (
	"bytes"
	"encoding/binary"
	"encoding/json"
	"errors"
	"fmt"
	"maps"
	"net/netip"
	"slices"
	"sync"
	"time"

	"go.etcd.io/bbolt"

	"github.com/isthmus-net/isthmus/internal/cluster"
	"github.com/isthmus-net/isthmus/internal/notify"
	"github.com/isthmus-net/isthmus/ipam/lease"
)

// The buckets, all below "ipam".
const (
	root        = "ipam"
	poolBucket  = "pools"  // PoolKey text → record
	blockBucket = "blocks" // lease, 8 bytes big endian → lease.Block
	usedBucket  = "used"   // PoolKey text, NUL, address bytes → lease.Use
	freedBucket = "freed"  // the same → lease.Freed
	hostBucket  = "host"   // generationKey → lease.Generation
)

var generationKey = []byte("standing")

// record is what is stored of a pool that this host is attached to.
type record struct {
	Pool        cluster.Pool   `json:"pool"`  // as of Index; the registry may be newer
	Index       uint64         `json:"index"` // of the newest own command on it
	Auto        bool           `json:"auto,omitempty"`
	Uses        map[string]int `json:"uses,omitempty"`  // PoolID → Docker networks that requested it
	UnusedSince time.Time      `json:"parked,omitzero"` // when Uses became empty; zero: long ago
}

func (r record) networks() int {
	n := 0
	for _, k := range r.Uses {
		n += k
	}
	return n
}

// withUses returns the record with more or fewer Docker networks under a PoolID.
func (r record) withUses(id poolID, n int) record {
	uses := map[string]int{}
	maps.Copy(uses, r.Uses)
	if uses[id.String()] += n; uses[id.String()] == 0 {
		delete(uses, id.String())
	}
	r.Uses = uses
	return r
}

// op is one change of the store: a value put, or with a nil value deleted.
type op struct {
	bucket string
	key    []byte
	value  []byte
}

func put(bucket string, key []byte, v any) op {
	b, err := json.Marshal(v)
	if err != nil {
		panic(fmt.Sprintf("encode %T: %v", v, err)) // cannot happen with plain data
	}
	return op{bucket, key, b}
}

func del(bucket string, key []byte) op { return op{bucket: bucket, key: key} }

func poolKey(k cluster.PoolKey) []byte { b, _ := k.MarshalText(); return b }

func addrKey(k cluster.PoolKey, a netip.Addr) []byte {
	return append(append(poolKey(k), 0), a.AsSlice()...)
}

func blockKey(lease uint64) []byte { return binary.BigEndian.AppendUint64(nil, lease) }

// store writes changes to disk in the order in which they were queued. Changes
// that queue up during one fsync share the next one.
type store struct {
	db     *bbolt.DB
	mu     sync.Mutex
	queue  []*write
	leader sync.Mutex // held by the writer that commits for all
}

type write struct {
	ops  []op
	done bool // guarded by leader
	err  error
}

// enqueue adds a write at the end of the queue.
func (s *store) enqueue(ops ...op) *write {
	w := &write{ops: ops}
	s.mu.Lock()
	s.queue = append(s.queue, w)
	s.mu.Unlock()
	return w
}

// wait returns when w is on disk, or failed.
func (s *store) wait(w *write) error {
	s.leader.Lock()
	defer s.leader.Unlock()
	if w.done {
		return w.err
	}
	s.mu.Lock()
	batch := s.queue
	s.queue = nil
	s.mu.Unlock()
	err := s.db.Update(func(tx *bbolt.Tx) error {
		top := tx.Bucket([]byte(root))
		for _, w := range batch {
			for _, o := range w.ops {
				b := top.Bucket([]byte(o.bucket))
				if o.value == nil {
					if err := b.Delete(o.key); err != nil {
						return err
					}
				} else if err := b.Put(o.key, o.value); err != nil {
					return err
				}
			}
		}
		return nil
	})
	if err != nil {
		err = fmt.Errorf("store addresses: %w", err)
	}
	for _, w := range batch {
		w.done, w.err = true, err
	}
	return w.err
}

func (s *store) commit(ops ...op) error { return s.wait(s.enqueue(ops...)) }

func opsOf(writes []lease.Write) []op {
	var ops []op
	for _, w := range writes {
		switch {
		case w.Generation != nil:
			ops = append(ops, put(hostBucket, generationKey, *w.Generation))
		case w.Lease != 0 && w.Block != nil:
			ops = append(ops, put(blockBucket, blockKey(w.Lease), *w.Block))
		case w.Lease != 0:
			ops = append(ops, del(blockBucket, blockKey(w.Lease)))
		default:
			key := addrKey(w.Pool, w.Addr)
			ops = append(ops, putOrDelete(usedBucket, key, w.Used), putOrDelete(freedBucket, key, w.Freed))
		}
	}
	return ops
}

func putOrDelete[V any](bucket string, key []byte, v *V) op {
	if v == nil {
		return del(bucket, key)
	}
	return put(bucket, key, *v)
}

// load creates the buckets and reads what is stored.
func (s *store) load() (records map[cluster.PoolKey]record, disk lease.Disk, err error) {
	records = map[cluster.PoolKey]record{}
	err = s.db.Update(func(tx *bbolt.Tx) error {
		top, err := tx.CreateBucketIfNotExists([]byte(root))
		if err != nil {
			return err
		}
		return errors.Join(
			read(top, poolBucket, func(k []byte, r record) error {
				var key cluster.PoolKey
				err := key.UnmarshalText(k)
				records[key] = r
				return err
			}),
			read(top, blockBucket, func(k []byte, b lease.Block) error {
				b.Lease = binary.BigEndian.Uint64(k)
				disk.Pool(b.Pool).Blocks[b.Lease] = b
				return nil
			}),
			read(top, usedBucket, func(k []byte, u lease.Use) error {
				p, a, err := splitKey(k)
				disk.Pool(p).Used[a] = u
				return err
			}),
			read(top, freedBucket, func(k []byte, f lease.Freed) error {
				p, a, err := splitKey(k)
				disk.Pool(p).Freed[a] = f
				return err
			}),
			read(top, hostBucket, func(_ []byte, s lease.Generation) error {
				disk.Generation = s
				return nil
			}),
		)
	})
	return records, disk, err
}

// read decodes all values of a bucket.
func read[V any](top *bbolt.Bucket, bucket string, each func(k []byte, v V) error) error {
	b, err := top.CreateBucketIfNotExists([]byte(bucket))
	if err != nil {
		return err
	}
	err = b.ForEach(func(k, v []byte) error {
		var value V
		if err := json.Unmarshal(v, &value); err != nil {
			return err
		}
		return each(k, value)
	})
	if err != nil {
		return fmt.Errorf("read bucket %s: %w", bucket, err)
	}
	return nil
}

func splitKey(k []byte) (key cluster.PoolKey, a netip.Addr, err error) {
	// Neither a space nor a prefix in text holds a NUL; an address may.
	text, addr, _ := bytes.Cut(k, []byte{0})
	if err := key.UnmarshalText(text); err != nil {
		return key, a, err
	}
	a, ok := netip.AddrFromSlice(addr)
	if !ok {
		return key, a, fmt.Errorf("key %q does not contain an address", k)
	}
	return key, a, nil
}

// holdings is what this host has of the cluster's pools, in memory as on disk. It waits
// for the disk, and never for another host.
type holdings struct {
	cfg     *Config
	store   *store
	changed notify.List
	wakeRun chan struct{} // one slot: wakes IPAM.Run

	mu          sync.Mutex    // never held while a part in Config is called, but Now, or the ledger is asked for more than its copy
	keeper      *lease.Keeper // blocks and addresses; changed by its steps only
	stepDone    *sync.Cond    // of mu: a step is done
	pools       map[cluster.PoolKey]*pool
	orphans     map[cluster.PoolKey]time.Time // since when the cluster lists this host for a pool that is unknown here
	lastSuspect string                        // as told to the subscribers
}

func openHoldings(cfg *Config) (*holdings, error) {
	h := &holdings{cfg: cfg, store: &store{db: cfg.DB}, wakeRun: make(chan struct{}, 1), pools: map[cluster.PoolKey]*pool{}}
	h.stepDone = sync.NewCond(&h.mu)
	records, disk, err := h.store.load()
	if err != nil {
		return nil, err
	}
	h.keeper = lease.Load(cfg.Host, disk)
	for key := range disk.Pools {
		h.pool(key)
	}
	for key, rec := range records {
		h.pool(key).rec = &rec
	}
	// That a copy of the registry is stored does not mean that it confirmed the
	// blocks.
	r := cfg.Ledger.Registry()
	if err := h.Rebuilt(r.Cluster, r.Gen); err != nil {
		return nil, err
	}
	h.keeper.Boot(cfg.Ledger.Boot())
	h.lastSuspect = h.keeper.Suspect()
	return h, nil
}

// pool returns a pool, a new one if need be. The caller holds h.mu.
func (h *holdings) pool(key cluster.PoolKey) *pool {
	p, ok := h.pools[key]
	if !ok {
		p = &pool{held: h, turn: make(chan struct{}, 1), poolState: poolState{
			key: key, Pool: h.keeper.Pool(key), unconfirmed: map[netip.Addr]bool{}, alarms: map[string]alarm{},
		}}
		h.pools[key] = p
	}
	return p
}

// get returns a pool, a new one if need be.
func (h *holdings) get(key cluster.PoolKey) *pool {
	h.mu.Lock()
	defer h.mu.Unlock()
	return h.pool(key)
}

// find returns a pool if the host is attached to it.
func (h *holdings) find(key cluster.PoolKey) (*pool, bool) {
	h.mu.Lock()
	defer h.mu.Unlock()
	p, ok := h.pools[key]
	return p, ok && p.rec != nil
}

// all lists the pools by key.
func (h *holdings) all() []*pool {
	h.mu.Lock()
	defer h.mu.Unlock()
	return h.sorted()
}

// has reports whether this host knows a pool.
func (h *holdings) has(key cluster.PoolKey) bool {
	h.mu.Lock()
	defer h.mu.Unlock()
	return h.pools[key] != nil
}

// sorted lists the pools by key. The caller holds h.mu.
func (h *holdings) sorted() []*pool {
	return slices.SortedFunc(maps.Values(h.pools), func(a, b *pool) int { return cluster.ComparePools(a.key, b.key) })
}

// poolOf returns the pool that contains an address. Docker may name it by another
// pool of the same network.
func (h *holdings) poolOf(key cluster.PoolKey, a netip.Addr) cluster.PoolKey {
	if key.Prefix.Contains(a) {
		return key
	}
	h.mu.Lock()
	defer h.mu.Unlock()
	for other := range h.pools {
		if other.Space == key.Space && other.Prefix.Contains(a) {
			return other
		}
	}
	return key
}

func (h *holdings) wake() { notify.Send(h.wakeRun) }

// commit stores the writes of a step, and more, and applies the step. The caller
// holds h.mu.
func (h *holdings) commit(s lease.Step, more ...op) error {
	ops := append(opsOf(s.Writes), more...)
	if len(ops) == 0 {
		h.keeper.Done(s, nil)
		return nil
	}
	err := h.store.commit(ops...)
	h.done(s, err)
	return err
}

// storeAndUnlock stores the writes of a step, and applies the step. The caller holds h.mu, which this
// releases, so that several steps share an fsync.
func (h *holdings) storeAndUnlock(s lease.Step) error {
	w := h.store.enqueue(opsOf(s.Writes)...)
	h.mu.Unlock()
	err := h.store.wait(w)
	h.mu.Lock()
	h.done(s, err)
	h.mu.Unlock()
	h.wake()
	return err
}

// done applies a step. The caller holds h.mu.
func (h *holdings) done(s lease.Step, err error) {
	h.keeper.Done(s, err)
	h.stepDone.Broadcast()
	if slices.ContainsFunc(s.Writes, h.isVisible) {
		h.changed.Notify()
	}
}

// isVisible reports whether a write may change Claims, LeaseOf or Unleased. The
// caller holds h.mu.
func (h *holdings) isVisible(w lease.Write) bool {
	switch {
	case w.Lease != 0:
		return true
	case w.Generation != nil:
		return false
	}
	b, ok := h.keeper.Pool(w.Pool).Covering(w.Addr)
	return !ok || b.Draining
}

// Subscribe returns a one-slot channel that is signalled when Claims, Unleased or
// Suspect have changed.
func (h *holdings) Subscribe() <-chan struct{} { return h.changed.Subscribe() }

// Claims lists the blocks that this host publishes as its own, by lease.
func (h *holdings) Claims() []cluster.Claim {
	h.mu.Lock()
	defer h.mu.Unlock()
	return h.keeper.Claims()
}

// Keeps reports whether this host claims an address that a claim of another host
// covers. It answers a host that was granted the block.
func (h *holdings) Keeps(claim cluster.Claim) bool {
	h.mu.Lock()
	defer h.mu.Unlock()
	return h.keeper.Keeps(claim)
}
