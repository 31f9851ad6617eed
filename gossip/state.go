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

// state holds what this host knows about the cluster and what it publishes. It does not use the network itself; it
// signals the loops of Cluster to do so.
type state struct {
	self    cluster.HostID
	addr    netip.AddrPort // address at which other hosts reach this host
	ledger  Ledger
	log     logrus.FieldLogger
	started time.Time
	alive   atomic.Int32 // number of live hosts, including this host

	// Notification channels, each with a buffer of one.
	published chan struct{} // the local stream changed; read by sendUpdates
	syncSoon  chan struct{} // an exchange is due
	saveBook  chan struct{} // the address book changed

	changed notify.List // notified when Members, Streams or Converged changes

	mu    sync.Mutex // must not be held while calling memberlist
	table *table
	book  *addressBook

	// The inputs of this host's own stream.
	info         cluster.HostInfo
	records      []cluster.Record
	hasPublished bool // Publish was called
	leaving      bool // Leave was called
	stopping     bool // Stop was called
	lastRenewal  time.Time

	convergence
	outdated  map[cluster.HostID]missingVersion // streams that are known to have a newer version
	syncWith  map[cluster.HostID]bool           // preferred peers for the next exchange
	rejected  map[cluster.HostID]time.Time      // when each excluded host last opened a connection
	joinError error                             // error of the last round of dials, while no other host is alive
	member    *membership                       // the running memberlist, or nil
}

// convergeTimeout is how long after its first exchange a host assumes that gossip has converged. It applies when no
// peer has converged, because all hosts restarted at once, and some hosts are not responding.
const convergeTimeout = 30 * time.Second

// publishTimeout replaces convergeTimeout while a host responds but has not published its records, because its first
// reconcile is slow.
const publishTimeout = 5 * time.Minute

// convergence tracks this host's progress in catching up with the other hosts.
type convergence struct {
	converged     bool
	firstExchange time.Time // time of the first exchange that ran to completion
	peerConverged bool      // an exchange was with a host that had converged
}

// missingVersion is a version of a stream that is known to exist but has not been received yet.
type missingVersion struct {
	version
	at time.Time
}

func newState(cfg Config, addr netip.AddrPort, t *table, book *addressBook) *state {
	s := &state{
		self:      cfg.ID,
		addr:      addr,
		ledger:    cfg.Ledger,
		log:       cfg.Log,
		started:   time.Now(),
		published: make(chan struct{}, 1),
		syncSoon:  make(chan struct{}, 1),
		saveBook:  make(chan struct{}, 1),
		table:     t,
		book:      book,
		info:      cfg.Info,
		outdated:  map[cluster.HostID]missingVersion{},
		syncWith:  map[cluster.HostID]bool{},
		rejected:  map[cluster.HostID]time.Time{},
	}

	s.alive.Store(1)
	s.loadOfflineStreams()

	return s
}

// Publish replaces the records that this host publishes in addition to its HostInfo. The changes are sent to the other
// hosts immediately. Until the first call, they keep the records that this host published before it restarted. Call
// Publish as soon as the records are known, with nil if there are none.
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

// updateOwnStream publishes a new version of this host's stream. The caller must hold s.mu.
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

// Streams returns the streams of all other hosts, including failed hosts, sorted by owner. The returned streams are
// immutable.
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

// LocalStream returns the stream that this host publishes.
func (s *state) LocalStream() cluster.Stream {
	s.mu.Lock()
	defer s.mu.Unlock()

	out := cluster.Stream{Owner: s.self, Info: s.info, Records: make(map[cluster.RecordKey]cluster.Record, len(s.records))}
	for _, r := range s.records {
		out.Records[r.Key()] = r
	}

	return out
}

// Converged reports whether the result of Streams is complete, so that a missing record can be assumed not to exist.
// This is the case once this host has synchronized with the other hosts, or if there are no other hosts. It is false
// while other hosts are known but none of them responds.
func (s *state) Converged() bool {
	s.mu.Lock()
	defer s.mu.Unlock()

	return s.converged
}

// Diagnostics describes what prevents hosts from participating in gossip.
type Diagnostics struct {
	JoinError error            // why dialing fails, while other hosts are known or listed in Join but none is alive
	Refused   []cluster.HostID // hosts that Ledger.Admit rejects and that recently tried to connect
}

// Diagnostics returns the current problems, or the zero value if there are none.
func (s *state) Diagnostics() Diagnostics {
	s.mu.Lock()
	defer s.mu.Unlock()

	return Diagnostics{JoinError: s.joinError, Refused: s.rejections()}
}

// Subscribe returns a channel that receives a value when the result of Members, Streams or Converged changes.
// Notifications that have not been received yet are coalesced.
func (s *state) Subscribe() <-chan struct{} { return s.changed.Subscribe() }

// forgetOthers removes all other hosts and their streams. The caller must hold s.mu.
func (s *state) forgetOthers() {
	s.book.clear()

	for owner := range s.table.streams {
		if owner != s.self {
			s.table.drop(owner)
		}
	}

	clear(s.outdated)
	s.convergence = convergence{}
	s.countAlive()
	notify.Send(s.saveBook)
	s.changed.Notify()
}

// requestSync schedules an exchange with a host. The caller must hold s.mu.
func (s *state) requestSync(peer cluster.HostID) {
	s.syncWith[peer] = true
	notify.Send(s.syncSoon)
}

// checkConverged marks gossip as converged once this host can assume that any record it lacks does not exist. This is
// the case after an exchange with a host that had converged, or when this host has a stream from every known host.
// Neither may ever happen if the whole cluster restarts at once, so convergeTimeout is the fallback. The caller must
// hold s.mu.
func (s *state) checkConverged() {
	if s.converged || s.firstExchange.IsZero() {
		return
	}

	lacksStream := func(id cluster.HostID) bool { return s.table.streams[id] == nil }

	timeout := convergeTimeout
	if slices.ContainsFunc(s.alivePeers(), lacksStream) {
		timeout = publishTimeout
	}

	incomplete := slices.ContainsFunc(s.book.list((*contact).expected), lacksStream)
	if s.peerConverged || !incomplete || time.Since(s.firstExchange) > timeout {
		s.converged = true
		s.changed.Notify()
	}
}

// state implements replica by wrapping its table with the lock.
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

func (s *state) compare(remote []summary) (wants, offers []summary) {
	s.mu.Lock()
	defer s.mu.Unlock()

	wants, offers = s.table.compare(remote)
	return slices.DeleteFunc(wants, func(w summary) bool { return s.updateAdmission(w.owner) != nil }), offers
}

func (s *state) updateSince(have summary) (update, bool) {
	s.mu.Lock()
	defer s.mu.Unlock()

	return s.table.updateSince(have)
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

// mergeBroadcast merges an update that arrived as a broadcast and reports whether the update was new. If the update is
// based on a version that this host does not have, it schedules an exchange.
func (s *state) mergeBroadcast(u update) bool {
	changed, err := s.merge(u)
	if !errors.Is(err, errGap) && !errors.Is(err, errDiverged) {
		return changed
	}

	// The signature is valid, and the version is newer than the local one.
	s.mu.Lock()
	defer s.mu.Unlock()

	owner := u.owner()
	last, ok := s.outdated[owner]
	if ok && u.version.compare(last.version) <= 0 {
		return false
	}

	s.outdated[owner] = missingVersion{u.version, time.Now()}
	s.requestSync(owner)

	return true
}

// streamChanged handles a new version of another host's stream. The caller must hold s.mu.
func (s *state) streamChanged(owner cluster.HostID) {
	stream := s.table.streams[owner]
	if o, ok := s.outdated[owner]; ok && stream.compare(o.version) >= 0 {
		delete(s.outdated, owner)
	}

	s.recordAddress(owner, stream)
	s.changed.Notify()
}

// recordAddress copies the address in a stream to the address book, because memberlist may never have seen the owner or
// may have forgotten it. It also schedules the update of a stored stream. The caller must hold s.mu.
func (s *state) recordAddress(owner cluster.HostID, stream *stream) {
	left := stream.get(leftKey) != ""
	info := stream.view.Info
	addr, err := netip.ParseAddrPort(stream.get(addressKey))
	h := s.book.hosts[owner]

	keepsAddress := h != nil && (h.alive || h.isAt(addr))
	moved := err == nil && !keepsAddress
	isKnown := h != nil && h.Left == left && h.Name == info.Name && h.MTU == info.MTU
	isStored := h != nil && (h.Stream != nil || h.isOffline(stream))
	if isKnown && !moved && !isStored {
		return
	}

	h = s.book.edit(owner)
	h.Left = left
	h.Name = info.Name
	h.MTU = info.MTU

	if moved {
		h.setAddress(addr)
	}

	notify.Send(s.saveBook)
}

// rootMessage returns a datagram that contains this host's ID and root hash.
func (s *state) rootMessage() []byte {
	root := s.root()
	return append(appendHost([]byte{msgRoot}, s.self), root[:]...)
}
