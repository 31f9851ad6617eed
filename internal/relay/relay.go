package relay

import (
	"bytes"
	"crypto/hmac"
	"crypto/sha256"
	"encoding/binary"
	"hash"
	"maps"
	"net/netip"
	"sync"
	"time"

	"golang.org/x/crypto/blake2s"

	"github.com/isthmus-net/isthmus/internal/cluster"
)

const (
	hostLife    = time.Minute                    // without a new registration
	sessionLife = 3*time.Minute + 10*time.Second // WireGuard sends nothing in a session of more than 3 minutes
	tidyEvery   = 10 * time.Second

	// Each two hosts shake hands every two minutes, so that the table has up to four indices of theirs: there may be 16,384 such
	// pairs.
	maxHosts    = 1024
	maxSessions = 1 << 16

	maxGuesses = 8
)

// Table knows the registered hosts, and which of them talk to each other. Its methods are safe for concurrent use.
type Table struct {
	mu       sync.Mutex
	hosts    map[cluster.WireGuardKey]*host
	at       map[netip.AddrPort]*host
	sessions map[session]receiver
	tidied   time.Time
}

type host struct {
	key   cluster.WireGuardKey
	mac1  hash.Hash
	at    []netip.AddrPort // always one, and never changed in place: Forward returns it
	count uint64
	heard time.Time
}

// session is what a data packet shows: who sends it, and the index that the receiver chose. Others may have chosen the same.
type session struct {
	sender cluster.WireGuardKey
	index  uint32
}

type receiver struct {
	key   cluster.WireGuardKey // no pointer, as the host may be forgotten and come again meanwhile
	since time.Time
}

// NewTable returns a table without hosts.
func NewTable() *Table {
	return &Table{hosts: map[cluster.WireGuardKey]*host{}, at: map[netip.AddrPort]*host{}, sessions: map[session]receiver{}}
}

// Register has a host be where its registration came from. It refuses a registration that is no newer than the last one,
// and further hosts when the table is full.
func (t *Table) Register(r Registration, from netip.AddrPort, now time.Time) bool {
	t.mu.Lock()
	defer t.mu.Unlock()
	t.tidy(now)
	h := t.hosts[r.Key]
	switch {
	case h == nil && len(t.hosts) == maxHosts, h != nil && r.Count <= h.count:
		return false
	case h == nil:
		h = &host{key: r.Key, mac1: newMAC1(r.Key)}
		t.hosts[r.Key] = h
	case t.at[h.at[0]] == h: // a router may have given the address to another host
		delete(t.at, h.at[0])
	}
	h.at, h.count, h.heard = []netip.AddrPort{from}, r.Count, now
	t.at[from] = h
	return true
}

// Knows reports whether a registered host speaks from there.
func (t *Table) Knows(from netip.AddrPort) bool {
	t.mu.Lock()
	defer t.mu.Unlock()
	return t.at[from] != nil
}

// Forward returns where a datagram of a registered host goes. The caller must not change the answer.
func (t *Table) Forward(b []byte, from netip.AddrPort, now time.Time) []netip.AddrPort {
	t.mu.Lock()
	defer t.mu.Unlock()
	t.tidy(now)
	sender := t.at[from]
	if sender == nil {
		return nil
	}
	switch kindOf(b) {
	case initiation, response:
		for _, h := range t.hosts {
			if h != sender && fits(h.mac1, b) {
				t.learn(session{h.key, index(b)}, receiver{sender.key, now})
				return h.at
			}
		}
	case cookieReply, data:
		to, known := t.sessions[session{sender.key, index(b)}]
		if !known {
			return t.guess(sender)
		}
		if h := t.hosts[to.key]; h != nil {
			return h.at
		}
	}
	return nil
}

// learn notes whom a host means by an index.
func (t *Table) learn(s session, to receiver) {
	if _, known := t.sessions[s]; known || len(t.sessions) < maxSessions {
		t.sessions[s] = to
	}
}

// guess returns all hosts that a packet of an unknown session may be for. If they are many, nobody gets it: WireGuard begins
// a new session after 15 s without an answer, but not if some packets get through.
func (t *Table) guess(sender *host) []netip.AddrPort {
	if len(t.hosts)-1 > maxGuesses {
		return nil
	}
	all := make([]netip.AddrPort, 0, maxGuesses)
	for _, h := range t.hosts {
		if h != sender {
			all = append(all, h.at[0])
		}
	}
	return all
}

// tidy forgets what is too old, now and then.
func (t *Table) tidy(now time.Time) {
	if now.Sub(t.tidied) < tidyEvery {
		return
	}
	t.tidied = now
	maps.DeleteFunc(t.hosts, func(_ cluster.WireGuardKey, h *host) bool { return now.Sub(h.heard) > hostLife })
	maps.DeleteFunc(t.at, func(_ netip.AddrPort, h *host) bool { return now.Sub(h.heard) > hostLife })
	maps.DeleteFunc(t.sessions, func(_ session, r receiver) bool { return now.Sub(r.since) > sessionLife })
}

// What WireGuard's messages show to everybody: https://www.wireguard.com/papers/wireguard.pdf, section 5.4.
//
//	initiation    type 4 | sender 4 | … | MAC1 16 | MAC2 16
//	response      type 4 | sender 4 | receiver 4 | … | MAC1 16 | MAC2 16
//	cookie reply  type 4 | receiver 4 | …
//	data          type 4 | receiver 4 | …
//
// Sender and receiver are indices: numbers by which a host finds its own sessions.
type kind uint32

const (
	foreign kind = iota // no message of WireGuard
	initiation
	response
	cookieReply
	data
)

// kindOf finds out what a datagram is by its type and length.
func kindOf(b []byte) kind {
	const keepalive = 32 // the shortest of all
	if len(b) < keepalive {
		return foreign
	}
	k := kind(binary.LittleEndian.Uint32(b))
	switch {
	case k == initiation && len(b) == 148, k == response && len(b) == 92, k == cookieReply && len(b) == 64, k == data:
		return k
	}
	return foreign
}

// index is the sender's in a handshake, and the receiver's in other messages.
func index(b []byte) uint32 { return binary.LittleEndian.Uint32(b[4:]) }

// newMAC1 is the hash by which a handshake names its receiver.
func newMAC1(receiver cluster.WireGuardKey) hash.Hash {
	key := blake2s.Sum256(append([]byte("mac1----"), receiver[:]...))
	mac, err := blake2s.New128(key[:])
	if err != nil {
		panic(err) // only for a key of another length
	}
	return mac
}

// fits reports whether a handshake is for the receiver that the hash is of.
func fits(mac hash.Hash, b []byte) bool {
	signed, rest := b[:len(b)-2*blake2s.Size128], b[len(b)-2*blake2s.Size128:]
	mac.Reset()
	mac.Write(signed)
	return bytes.Equal(mac.Sum(nil), rest[:blake2s.Size128])
}

// A registration is a datagram of
//
//	magic 4 | count 8 | key 32 | HMAC-SHA256 32
const (
	magic              = "\xf5isr"
	registrationLength = len(magic) + 8 + len(cluster.WireGuardKey{}) + sha256.Size
)

// Registration says from where a host's WireGuard device speaks: from where it comes.
type Registration struct {
	Key   cluster.WireGuardKey // public, of the device
	Count uint64               // grows, also when the host starts anew, so that an old one that is sent again changes nothing
}

// Encode returns the datagram.
func (r Registration) Encode(key []byte) []byte {
	b := make([]byte, 0, registrationLength)
	b = append(b, magic...)
	b = binary.BigEndian.AppendUint64(b, r.Count)
	b = append(b, r.Key[:]...)
	mac := hmac.New(sha256.New, key)
	mac.Write(b)
	return mac.Sum(b)
}

// ParseRegistration accepts only what Encode makes with one of these keys.
func ParseRegistration(keys [][]byte, b []byte) (Registration, bool) {
	if len(b) != registrationLength || string(b[:len(magic)]) != magic {
		return Registration{}, false
	}
	r := Registration{Count: binary.BigEndian.Uint64(b[len(magic):]), Key: cluster.WireGuardKey(b[len(magic)+8:])}
	for _, k := range keys {
		if hmac.Equal(r.Encode(k), b) {
			return r, true
		}
	}
	return Registration{}, false
}
