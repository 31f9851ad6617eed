package gossip

import (
	"cmp"
	"errors"
	"net/netip"
	"slices"
	"sync"
	"sync/atomic"
	"time"

	"github.com/sirupsen/logrus"

	"github.com/isthmus-net/isthmus/internal/cluster"
	"github.com/isthmus-net/isthmus/internal/notify"
)

// state is what this host knows of the cluster and publishes there. It sends
// nothing: it signals the loops of Cluster.
type state struct {
	self    cluster.HostID
	addr    netip.AddrPort // where others reach this host
	ledger  Ledger
	log     logrus.FieldLogger
	started time.Time
	alive   atomic.Int32 // hosts, with this one

	// One-slot signals.
	published chan struct{} // the own stream changed: for sendUpdates
	syncSoon  chan struct{} // an exchange is due
	saveBook  chan struct{} // the address book changed

	changed notify.List // Members, Streams or Settled changed

	mu    sync.Mutex // no method of memberlist is called with it held
	table *table
	book  *addressBook

	// The own stream.
	info         cluster.HostInfo
	records      []cluster.Record
	hasPublished bool // Publish was called
	leaving      bool // Leave was called
	stopping     bool // Stop was called
	lastRenewal  time.Time

	settling
	outdated  map[cluster.HostID]sighting  // streams of which a newer version exists
	syncWith  map[cluster.HostID]bool      // partners of the next exchanges
	rejected  map[cluster.HostID]time.Time // when a refused host last opened a stream
	joinError error                        // of the last round of dials, while this host is alone
	member    *membership                  // the present one; nil while there is none
}

// settleAfter is when a host counts as settled although no other host has (all
// restarted at once) and some do not answer.
const settleAfter = 30 * time.Second

// settling is how far this host came in learning what the others know.
type settling struct {
	settled       bool
	firstExchange time.Time // that was not cut short
	peerSettled   bool      // one exchange was with a host that had settled
}

// sighting is a version of a stream that exists, but is not here yet.
type sighting struct {
	version
	at time.Time
}

func newState(cfg Config, addr netip.AddrPort, t *table, book *addressBook) *state {
	s := &state{
		self: cfg.ID, addr: addr, ledger: cfg.Ledger, log: cfg.Log, started: time.Now(),
		published: make(chan struct{}, 1),
		syncSoon:  make(chan struct{}, 1),
		saveBook:  make(chan struct{}, 1),
		table:     t,
		book:      book,
		info:      cfg.Info,
		outdated:  map[cluster.HostID]sighting{},
		syncWith:  map[cluster.HostID]bool{},
		rejected:  map[cluster.HostID]time.Time{},
	}
	s.alive.Store(1)
	return s
}

// Publish replaces the records that this host publishes beside its HostInfo.
// Other hosts learn the difference at once. Before the first call they keep what
// this host published before it restarted. So call it as soon as the records are
// known, with nil if there are none.
func (s *state) Publish(records []cluster.Record) {
	s.mu.Lock()
	defer s.mu.Unlock()
	s.records = slices.Clone(records)
	s.hasPublished = true
	s.updateOwnStream()
}

// SetInfo changes the HostInfo that this host publishes.
func (s *state) SetInfo(info cluster.HostInfo) {
	s.mu.Lock()
	defer s.mu.Unlock()
	if s.info == info {
		return
	}
	s.info = info
	if s.hasPublished {
		s.updateOwnStream()
	}
	s.changed.Notify()
}

func (s *state) currentInfo() cluster.HostInfo {
	s.mu.Lock()
	defer s.mu.Unlock()
	return s.info
}

// updateOwnStream makes a new version of the own stream; call with mu held.
func (s *state) updateOwnStream() {
	info := s.info
	info.Stopped = s.stopping
	entries := entriesOf(info, s.records)
	if s.leaving {
		entries = append(entriesOf(s.info, nil), entry{leftKey, "1"})
	}
	entries = append(entries, entry{addressKey, s.addr.String()})
	if s.table.publish(sorted(entries)) {
		notify.Send(s.published)
	}
}

// Streams returns what the other hosts publish, by owner, also that of hosts
// that failed. The streams are never changed again.
func (s *state) Streams() []cluster.Stream {
	s.mu.Lock()
	defer s.mu.Unlock()
	out := make([]cluster.Stream, 0, len(s.table.streams))
	for owner, stream := range s.table.streams {
		if owner != s.self && s.updateAdmission(owner) == nil {
			out = append(out, stream.view)
		}
	}
	slices.SortFunc(out, func(a, b cluster.Stream) int { return cmp.Compare(a.Owner, b.Owner) })
	return out
}

// Own returns what this host publishes.
func (s *state) Own() cluster.Stream {
	s.mu.Lock()
	defer s.mu.Unlock()
	out := cluster.Stream{Owner: s.self, Info: s.info, Records: make(map[cluster.RecordKey]cluster.Record, len(s.records))}
	for _, r := range s.records {
		out.Records[r.Key()] = r
	}
	return out
}

// Settled reports whether Streams is complete, so that what it lacks is gone:
// this host has compared its streams with the others', or there are no others.
// While hosts are known and none answers, it is false.
func (s *state) Settled() bool {
	s.mu.Lock()
	defer s.mu.Unlock()
	return s.settled
}

// Trouble is what keeps hosts out of gossip.
type Trouble struct {
	Alone   error            // why no dial succeeds, while this host is alone although others are known or named in Join
	Refused []cluster.HostID // by Ledger.Admit, and they lately tried to take part
}

// Trouble is zero while all is well.
func (s *state) Trouble() Trouble {
	s.mu.Lock()
	defer s.mu.Unlock()
	return Trouble{Alone: s.joinError, Refused: s.rejections()}
}

// Subscribe returns a channel that receives a value after Members, Streams or
// Settled changed. Changes that are not received yet count as one.
func (s *state) Subscribe() <-chan struct{} { return s.changed.Subscribe() }

// forgetOthers drops all other hosts and their streams; call with mu held.
func (s *state) forgetOthers() {
	s.book.clear()
	for owner := range s.table.streams {
		if owner != s.self {
			s.table.drop(owner)
		}
	}
	clear(s.outdated)
	s.settling = settling{}
	s.countAlive()
	notify.Send(s.saveBook)
	s.changed.Notify()
}

// requestSync asks for an exchange with a host soon; call with mu held.
func (s *state) requestSync(peer cluster.HostID) {
	s.syncWith[peer] = true
	notify.Send(s.syncSoon)
}

// settle decides whether this host knows enough to believe that what it does not
// know does not exist; call with mu held. It does after an exchange with a host
// that had settled, or when it has a stream of every known host. When the whole
// cluster restarts at once neither may ever be true, so then time decides.
func (s *state) settle() {
	if s.settled || s.firstExchange.IsZero() {
		return
	}
	incomplete := slices.ContainsFunc(s.book.list((*contact).expected), func(id cluster.HostID) bool { return s.table.streams[id] == nil })
	if s.peerSettled || !incomplete || time.Since(s.firstExchange) > settleAfter {
		s.settled = true
		s.changed.Notify()
	}
}

// The state is the replica of an exchange: its table, behind the lock.
var _ replica = (*state)(nil)

func (s *state) root() [32]byte {
	s.mu.Lock()
	defer s.mu.Unlock()
	return s.table.root()
}

func (s *state) digest() []summary {
	s.mu.Lock()
	defer s.mu.Unlock()
	return s.table.digest()
}

func (s *state) compare(theirs []summary) (wants, gives []summary) {
	s.mu.Lock()
	defer s.mu.Unlock()
	wants, gives = s.table.compare(theirs)
	return slices.DeleteFunc(wants, func(w summary) bool { return s.updateAdmission(w.owner) != nil }), gives
}

func (s *state) since(have summary) (update, bool) {
	s.mu.Lock()
	defer s.mu.Unlock()
	return s.table.since(have)
}

func (s *state) merge(u update) (bool, error) {
	owner := u.owner()
	s.mu.Lock()
	defer s.mu.Unlock()
	if s.updateAdmission(owner) != nil {
		return false, nil
	}
	changed, err := s.table.merge(u)
	if s.table.needsNewEpoch() {
		notify.Send(s.syncSoon)
	}
	if changed {
		s.streamChanged(owner)
	}
	return changed, err
}

// mergeBroadcast merges an update that came as a broadcast, and reports whether
// it was new. If it builds on a version that is not here, an exchange follows.
func (s *state) mergeBroadcast(u update) bool {
	changed, err := s.merge(u)
	if !errors.Is(err, errGap) && !errors.Is(err, errDiverged) {
		return changed
	}
	// The signature was checked, and the version is newer than the one here.
	s.mu.Lock()
	defer s.mu.Unlock()
	owner := u.owner()
	last, ok := s.outdated[owner]
	if ok && u.version.compare(last.version) <= 0 {
		return false
	}
	s.outdated[owner] = sighting{u.version, time.Now()}
	s.requestSync(owner)
	return true
}

// streamChanged follows up a new version of another host's stream; call with mu
// held.
func (s *state) streamChanged(owner cluster.HostID) {
	stream := s.table.streams[owner]
	if o, ok := s.outdated[owner]; ok && stream.compare(o.version) >= 0 {
		delete(s.outdated, owner)
	}
	s.noteAddress(owner, stream)
	s.changed.Notify()
}

// noteAddress puts the address that a stream contains into the address book:
// memberlist may never have met its owner, or have forgotten it. Call with mu
// held.
func (s *state) noteAddress(owner cluster.HostID, stream *stream) {
	left, info := stream.get(leftKey) != "", stream.view.Info
	addr, err := netip.ParseAddrPort(stream.get(addressKey))
	h := s.book.hosts[owner]
	moved := err == nil && (h == nil || !h.alive && !h.isAt(addr))
	if h != nil && h.Left == left && h.Name == info.Name && h.MTU == info.MTU && !moved {
		return
	}
	h = s.book.edit(owner)
	h.Left, h.Name, h.MTU = left, info.Name, info.MTU
	if moved {
		h.setAddress(addr)
	}
	notify.Send(s.saveBook)
}

// rootMessage is a datagram that says who this host is and which state it has.
func (s *state) rootMessage() []byte {
	root := s.root()
	return append(appendHost([]byte{msgRoot}, s.self), root[:]...)
}
