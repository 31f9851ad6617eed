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

// Bucket names. All other buckets are nested in the root bucket.
const (
	root        = "ipam"
	poolBucket  = "pools"  // PoolKey text → record
	blockBucket = "blocks" // lease, 8 bytes big endian → lease.Block
	usedBucket  = "used"   // PoolKey text, NUL, address bytes → lease.Use
	freedBucket = "freed"  // same key as usedBucket → lease.Freed
	hostBucket  = "host"   // generationKey → lease.Generation
)

var generationKey = []byte("standing")

// record is the stored state of a pool that this host is attached to.
type record struct {
	Pool        cluster.Pool   `json:"pool"`  // definition as of Index; the cluster state may be newer
	Index       uint64         `json:"index"` // Raft index of this host's latest command on the pool
	Auto        bool           `json:"auto,omitempty"`
	Uses        map[string]int `json:"uses,omitempty"`  // number of Docker networks by PoolID
	UnusedSince time.Time      `json:"parked,omitzero"` // when Uses became empty; zero means long ago
	// Requested is when Docker began to create a network that is not complete yet. It lets a plugin that has restarted
	// recognize the requests for auxiliary addresses.
	Requested time.Time `json:"requested,omitzero"`
	// Auxiliary contains the time at which Docker last requested each auxiliary address. See PrepareUnreserve.
	Auxiliary map[netip.Addr]time.Time `json:"auxiliary,omitempty"`
}

func (r record) networks() int {
	n := 0
	for _, k := range r.Uses {
		n += k
	}
	return n
}

// withUses returns a copy of the record with n added to the network count of a PoolID.
func (r record) withUses(id poolID, n int) record {
	uses := map[string]int{}
	maps.Copy(uses, r.Uses)
	if uses[id.String()] += n; uses[id.String()] == 0 {
		delete(uses, id.String())
	}
	r.Uses = uses
	return r
}

// op is one change to the store. It puts a value, or deletes the key if value is nil.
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

// store writes changes to disk in the order in which they were queued. Changes that are queued during one fsync are
// committed together in the next transaction.
type store struct {
	db     *bbolt.DB
	mu     sync.Mutex
	queue  []*write
	leader sync.Mutex // held by the goroutine that commits the current batch
}

type write struct {
	ops  []op
	done bool // guarded by leader
	err  error
}

// enqueue appends a write to the queue.
func (s *store) enqueue(ops ...op) *write {
	w := &write{ops: ops}
	s.mu.Lock()
	s.queue = append(s.queue, w)
	s.mu.Unlock()
	return w
}

// wait blocks until w has been committed or has failed.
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

// load creates any missing buckets and reads the stored state.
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

// read decodes every value in a bucket and passes it to each.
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
	// The text form of a pool key never contains a NUL byte, but the address bytes may.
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

// holdings contains this host's pools, blocks and addresses, and keeps the state in memory consistent with the state on
// disk. Its methods may wait for the disk, but never for another host.
type holdings struct {
	cfg     *Config
	store   *store
	changed notify.List
	wakeRun chan struct{} // wakes IPAM.Run; has a buffer of one

	// mu guards the fields below. While it is held, the only calls to the dependencies in Config are
	// Config.Now and reading the local copy of the cluster state.
	mu                  sync.Mutex
	keeper              *lease.Keeper // blocks and addresses; modified only through its steps
	stepDone            *sync.Cond    // signaled when a step completes; uses mu
	pools               map[cluster.PoolKey]*pool
	orphans             map[cluster.PoolKey]time.Time // when each locally unknown pool of this host was first seen in the cluster state
	lastUntrustedReason string                        // the UntrustedReason that subscribers were last notified of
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
		p := h.pool(key)
		p.rec = &rec

		if !p.unused() && cfg.Now().Sub(rec.Requested).Abs() < creationWindow {
			p.creations = 1
			p.lastCreation = rec.Requested
		}
	}
	// A stored copy of the cluster state does not prove that its generation has confirmed the blocks.
	r := cfg.Ledger.State()
	if err := h.MarkRebuilt(r.Cluster, r.Gen); err != nil {
		return nil, err
	}
	h.keeper.ApplyBoot(cfg.Ledger.Boot())
	h.lastUntrustedReason = h.keeper.UntrustedReason()
	return h, nil
}

// pool returns the pool with the given key, creating it if necessary. The caller must hold h.mu.
func (h *holdings) pool(key cluster.PoolKey) *pool {
	p, ok := h.pools[key]
	if !ok {
		p = &pool{holdings: h, proposalLock: make(chan struct{}, 1), releaseLock: make(chan struct{}, 1), poolState: poolState{
			key: key, Pool: h.keeper.Pool(key), unconfirmed: map[netip.Addr]bool{}, alarms: map[string]alarm{},
		}}
		h.pools[key] = p
	}
	return p
}

// get is like pool, but acquires h.mu itself.
func (h *holdings) get(key cluster.PoolKey) *pool {
	h.mu.Lock()
	defer h.mu.Unlock()
	return h.pool(key)
}

// find returns the pool with the given key and reports whether the host is attached to it.
func (h *holdings) find(key cluster.PoolKey) (*pool, bool) {
	h.mu.Lock()
	defer h.mu.Unlock()
	p, ok := h.pools[key]
	return p, ok && p.rec != nil
}

// all returns all pools, sorted by key.
func (h *holdings) all() []*pool {
	h.mu.Lock()
	defer h.mu.Unlock()
	return h.sorted()
}

// has reports whether this host has any state for a pool.
func (h *holdings) has(key cluster.PoolKey) bool {
	h.mu.Lock()
	defer h.mu.Unlock()
	return h.pools[key] != nil
}

// sorted returns all pools, sorted by key. The caller must hold h.mu.
func (h *holdings) sorted() []*pool {
	return slices.SortedFunc(maps.Values(h.pools), func(a, b *pool) int { return cluster.ComparePools(a.key, b.key) })
}

// poolOf returns the key of the pool that contains an address. Docker may refer to the address by the key of another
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

// commit stores the writes of a step together with any additional operations, and then applies the step. The caller
// must hold h.mu.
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

// storeAndUnlock stores the writes of a step and then applies the step. The caller must hold h.mu. The lock is
// released before the write, so that concurrent steps can share an fsync.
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

// done applies a step, or discards it if err is not nil. The caller must hold h.mu.
func (h *holdings) done(s lease.Step, err error) {
	h.keeper.Done(s, err)
	h.stepDone.Broadcast()
	if slices.ContainsFunc(s.Writes, h.isVisible) {
		h.changed.Notify()
	}
}

// isVisible reports whether a write may change the result of Claims, LeaseOf or Unleased. The caller must hold h.mu.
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

// Subscribe returns a channel with a buffer of one that is signaled when the result of Claims, Unleased or
// UntrustedReason changes.
func (h *holdings) Subscribe() <-chan struct{} { return h.changed.Subscribe() }

// Claims returns the blocks that this host publishes as its own, sorted by lease ID.
func (h *holdings) Claims() []cluster.Claim {
	h.mu.Lock()
	defer h.mu.Unlock()
	return h.keeper.Claims()
}

// OverlapsClaim reports whether this host claims any address that another host's claim covers. It provides the reply to
// a host that was just granted that block.
func (h *holdings) OverlapsClaim(claim cluster.Claim) bool {
	h.mu.Lock()
	defer h.mu.Unlock()
	return h.keeper.OverlapsClaim(claim)
}
