package gossip

import (
	"bytes"
	"cmp"
	"crypto/ed25519"
	"crypto/sha256"
	"encoding/binary"
	"errors"
	"slices"

	"github.com/isthmus-net/isthmus/internal/cluster"
)

var (
	// errGap means that an update is based on a version that this host does not have.
	errGap = errors.New("update is based on a version that this host does not have")
	// errDiverged means that applying an update does not produce the content that its owner signed. Either the update
	// was modified in transit, or the owner's disk was rolled back and the local version belongs to a different fork. A
	// full snapshot is needed.
	errDiverged = errors.New("updated content does not match the hash that its owner signed")
	// errForged means that an update does not carry a valid signature of its owner.
	errForged = errors.New("update is not signed by its owner")
)

// logSize is the maximum number of changes that are kept per stream for building deltas.
const logSize = 1024

// version orders the states of one stream. The content hash breaks the tie between two forks with the same epoch and
// seq, so that all hosts choose the same fork.
type version struct {
	epoch uint32
	seq   uint64
	hash  [32]byte
}

func (v version) compare(w version) int {
	return cmp.Or(cmp.Compare(v.epoch, w.epoch), cmp.Compare(v.seq, w.seq), bytes.Compare(v.hash[:], w.hash[:]))
}

// head is a version together with its owner's signature. The hash of the public key is the owner's host ID.
type head struct {
	version
	key ed25519.PublicKey
	sig []byte
}

func (h head) owner() cluster.HostID { return cluster.HostIDOf(h.key) }

// signedBytes returns the bytes that the owner signs.
func (v version) signedBytes() []byte {
	b := []byte("isthmus/1 stream")
	b = binary.BigEndian.AppendUint32(b, v.epoch)
	b = binary.BigEndian.AppendUint64(b, v.seq)
	return append(b, v.hash[:]...)
}

func (h head) verify() bool {
	return len(h.key) == ed25519.PublicKeySize && ed25519.Verify(h.key, h.signedBytes(), h.sig)
}

// entry is one key-value pair of a stream. In a list of changes, an empty value deletes the key.
type entry struct{ key, value string }

func byKey(a, b entry) int { return cmp.Compare(a.key, b.key) }

// update brings a stream to the version in its head. A full update is a snapshot and applies to any version. Otherwise
// the update is a delta, which applies to any version of the same epoch whose seq is at least from. Each change
// increments seq by one.
type update struct {
	head
	full bool
	from uint64
	ops  []entry
}

// summary identifies the version of one stream in a digest.
type summary struct {
	owner cluster.HostID
	epoch uint32
	seq   uint64
	hash  [8]byte // prefix of the content hash
}

func (s summary) compare(t summary) int {
	return cmp.Or(cmp.Compare(s.epoch, t.epoch), cmp.Compare(s.seq, t.seq), bytes.Compare(s.hash[:], t.hash[:]))
}

// stream contains one owner's entries at one version. It is immutable; a new version replaces the whole value.
type stream struct {
	head
	entries []entry // sorted by key
	log     []entry // most recent changes; log[i] produced seq floor+1+i
	floor   uint64
	view    cluster.Stream // decoded entries; not set for this host's own stream
}

// get returns the value of an entry, or "" if the key does not exist.
func (s *stream) get(key string) string {
	if i, ok := slices.BinarySearchFunc(s.entries, entry{key: key}, byKey); ok {
		return s.entries[i].value
	}
	return ""
}

func (s *stream) summary(owner cluster.HostID) summary {
	return summary{owner, s.epoch, s.seq, [8]byte(s.hash[:])}
}

// table holds the known streams of all hosts. It is a pure data structure that uses no clock, network or lock.
type table struct {
	self      cluster.HostID
	identity  ed25519.PrivateKey
	epoch     uint32 // epoch of this host's stream, which the first publish creates
	seenEpoch uint32 // highest epoch of this host's stream that other hosts have
	streams   map[cluster.HostID]*stream
	forked    map[cluster.HostID]bool // streams that need a full snapshot
	hash      [32]byte                // cached root hash; valid unless stale is set
	stale     bool
}

func newTable(identity ed25519.PrivateKey, epoch uint32) *table {
	return &table{
		self:     cluster.HostIDOf(identity.Public().(ed25519.PublicKey)),
		identity: identity,
		epoch:    epoch,
		streams:  map[cluster.HostID]*stream{},
		forked:   map[cluster.HostID]bool{},
		stale:    true,
	}
}

func (t *table) put(owner cluster.HostID, s *stream) {
	t.streams[owner] = s
	delete(t.forked, owner)
	t.stale = true
}

// drop removes a stream and reports whether it existed.
func (t *table) drop(owner cluster.HostID) bool {
	_, ok := t.streams[owner]
	delete(t.streams, owner)
	delete(t.forked, owner)
	t.stale = true

	return ok
}

// publish replaces the content of this host's stream with entries, which must be sorted by key. It reports whether the
// stream changed. The first version of an epoch has an empty change log.
func (t *table) publish(entries []entry) bool {
	own := t.streams[t.self]
	next := &stream{entries: entries, floor: 1}
	next.seq = 1

	if own != nil && own.epoch == t.epoch {
		ops := difference(own.entries, entries)
		if len(ops) == 0 {
			return false
		}
		next = own.withChanges(ops)
	}

	next.epoch = t.epoch
	next.hash = hashOf(next.entries)
	next.key = t.identity.Public().(ed25519.PublicKey)
	next.sig = ed25519.Sign(t.identity, next.signedBytes())
	t.put(t.self, next)

	return true
}

// difference returns the changes that transform one set of entries into another. Both sets must be sorted by key.
func difference(from, to []entry) (ops []entry) {
	for len(from) > 0 || len(to) > 0 {
		switch {
		case len(to) == 0, len(from) > 0 && from[0].key < to[0].key:
			ops = append(ops, entry{key: from[0].key})
			from = from[1:]
		case len(from) == 0 || to[0].key < from[0].key:
			ops = append(ops, to[0])
			to = to[1:]
		default:
			if from[0].value != to[0].value {
				ops = append(ops, to[0])
			}
			from = from[1:]
			to = to[1:]
		}
	}

	return ops
}

// withChanges returns a new stream with ops applied. The caller must fill in the head.
func (s *stream) withChanges(ops []entry) *stream {
	next := &stream{floor: s.floor, log: append(slices.Clip(s.log), ops...)}
	next.seq = s.seq + uint64(len(ops))

	next.entries = patch(s.entries, ops)

	// Trim the log, because a delta that is longer than a snapshot is useless.
	if extra := len(next.log) - min(logSize, max(64, len(next.entries))); extra > 0 {
		next.log = slices.Clone(next.log[extra:])
		next.floor += uint64(extra)
	}

	return next
}

// patch applies changes to entries that are sorted by key. If a key is changed several times, the last change wins.
func patch(entries, ops []entry) []entry {
	out := make([]entry, 0, len(entries)+len(ops))
	for _, o := range sorted(slices.Clone(ops)) {
		for len(entries) > 0 && entries[0].key < o.key {
			out = append(out, entries[0])
			entries = entries[1:]
		}

		if len(entries) > 0 && entries[0].key == o.key {
			entries = entries[1:]
		}
		if o.value != "" {
			out = append(out, o)
		}
	}

	return append(out, entries...)
}

func hashOf(entries []entry) [32]byte {
	h := sha256.New()
	b := make([]byte, 0, 8192)
	for _, e := range entries {
		b = appendText(appendText(b, e.key), e.value)
		if len(b) > 4096 {
			h.Write(b)
			b = b[:0]
		}
	}

	h.Write(b)

	return [32]byte(h.Sum(nil))
}

// merge applies an update and reports whether the table changed. An update that is not newer than the local version is
// ignored without an error. For an update of this host's own stream, only the epoch is recorded.
func (t *table) merge(u update) (bool, error) {
	owner := u.owner()
	have := t.streams[owner]
	if have != nil && u.version.compare(have.version) <= 0 {
		return false, nil
	}
	if !u.verify() {
		return false, errForged
	}

	if owner == t.self {
		if u.epoch >= t.epoch {
			t.seenEpoch = max(t.seenEpoch, u.epoch)
		}
		return false, nil
	}

	next := &stream{entries: u.ops, floor: u.seq}
	var previous cluster.Stream
	changes := u.ops

	if !u.full {
		continuesStream := have != nil && have.epoch == u.epoch && have.seq >= u.from
		isComplete := u.seq-u.from == uint64(len(u.ops))
		if !continuesStream || !isComplete {
			return false, errGap
		}

		previous = have.view
		changes = u.ops[have.seq-u.from:]
		next = have.withChanges(changes)
	} else if !slices.IsSortedFunc(u.ops, byKey) {
		return false, errDiverged
	}

	next.head = u.head

	if hashOf(next.entries) != u.hash {
		t.forked[owner] = true
		return false, errDiverged
	}

	next.view = viewOf(owner, next, previous, changes)
	t.put(owner, next)

	return true, nil
}

// needsNewEpoch reports whether other hosts have a version of this host's stream that the current run did not create.
func (t *table) needsNewEpoch() bool { return t.seenEpoch >= t.epoch }

// beginEpoch republishes the current content in a higher epoch.
func (t *table) beginEpoch(epoch uint32) {
	own := t.streams[t.self]
	t.epoch = epoch

	if own == nil {
		return
	}

	t.publish(own.entries)
}

// root returns a single hash over the versions of all streams.
func (t *table) root() [32]byte {
	if t.stale {
		t.hash = sha256.Sum256(appendSummaries(nil, t.summaries()))
		t.stale = false
	}

	return t.hash
}

// digest returns the summaries of all streams, sorted by owner, for a peer to compare. A stream that needs a snapshot
// is listed with a zero version.
func (t *table) digest() []summary {
	list := t.summaries()
	for i, s := range list {
		if t.forked[s.owner] {
			list[i] = summary{owner: s.owner}
		}
	}

	return list
}

func (t *table) summaries() []summary {
	list := make([]summary, 0, len(t.streams))
	for owner, s := range t.streams {
		list = append(list, s.summary(owner))
	}

	slices.SortFunc(list, func(a, b summary) int { return cmp.Compare(a.owner, b.owner) })

	return list
}

// compare compares the table with a peer's digest. It returns the streams to request from the peer (wants) and the
// streams to send to the peer (offers). In both lists, each summary contains the version of the side that is behind.
func (t *table) compare(remote []summary) (wants, offers []summary) {
	known := make(map[cluster.HostID]bool, len(remote))
	for _, peer := range remote {
		known[peer.owner] = true

		local := summary{owner: peer.owner}
		if s := t.streams[peer.owner]; s != nil {
			local = s.summary(peer.owner)
		} else if peer.owner == t.self && peer.epoch < t.epoch {
			continue // published by this host before it restarted
		}

		switch local.compare(peer) {
		case -1:
			if t.forked[peer.owner] {
				local = summary{owner: peer.owner}
			}
			wants = append(wants, local)
		case 1:
			offers = append(offers, peer)
		}
	}

	for owner := range t.streams {
		if !known[owner] {
			offers = append(offers, summary{owner: owner})
		}
	}

	return wants, offers
}

// updateSince returns the update from version have to the local version. It returns false if the local version is not
// newer.
func (t *table) updateSince(have summary) (update, bool) {
	s := t.streams[have.owner]
	if s == nil || s.summary(have.owner).compare(have) <= 0 {
		return update{}, false
	}
	if have.epoch == s.epoch && have.seq >= s.floor && have.seq < s.seq {
		return update{head: s.head, from: have.seq, ops: s.log[have.seq-s.floor:]}, true
	}

	return update{head: s.head, full: true, ops: s.entries}, true
}

// latestUpdate returns an update for a stream that is at most limit bytes long. The update is a snapshot if all entries
// fit, and otherwise contains as many of the latest changes as fit.
func (t *table) latestUpdate(owner cluster.HostID, limit int) (update, bool) {
	s := t.streams[owner]
	if s == nil {
		return update{}, false
	}

	const overhead = 32 + 5 + 10 + 32 + 64 + 1 + 10 + 5
	fits := func(list []entry) (n int) {
		for size := overhead; n < len(list); n++ {
			e := list[len(list)-1-n]
			size += 4 + len(e.key) + len(e.value)
			if size > limit {
				break
			}
		}

		return n
	}
	if fits(s.entries) == len(s.entries) {
		return update{head: s.head, full: true, ops: s.entries}, true
	}

	n := fits(s.log)

	return update{head: s.head, from: s.seq - uint64(n), ops: s.log[len(s.log)-n:]}, true
}
