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
	hostTTL        = time.Minute                    // a host expires unless it registers again
	sessionTTL     = 3*time.Minute + 10*time.Second // WireGuard does not send on a session older than 3 minutes
	expireInterval = 10 * time.Second

	// Each pair of hosts performs a handshake every two minutes, so the table holds up to four indexes per pair.
	// maxSessions therefore allows 16,384 pairs.
	maxHosts    = 1024
	maxSessions = 1 << 16

	maxFloodTargets = 8
)

// Table tracks the registered hosts and the WireGuard sessions between them. Its methods are safe for concurrent use.
type Table struct {
	mu         sync.Mutex
	hosts      map[cluster.WireGuardKey]*host
	byAddr     map[netip.AddrPort]*host
	sessions   map[session]receiver
	lastExpiry time.Time
}

type host struct {
	key      cluster.WireGuardKey
	mac1     hash.Hash
	addrs    []netip.AddrPort // always one element; never modified in place, because Forward returns it
	count    uint64
	lastSeen time.Time
}

// session identifies a session by what is visible in a data packet: the sender, and the index that the receiver chose.
// The index alone is not unique, because other hosts may have chosen the same one.
type session struct {
	sender cluster.WireGuardKey
	index  uint32
}

type receiver struct {
	key   cluster.WireGuardKey // not a pointer, because the host may expire and register again
	since time.Time
}

// NewTable returns an empty table.
func NewTable() *Table {
	return &Table{hosts: map[cluster.WireGuardKey]*host{}, byAddr: map[netip.AddrPort]*host{}, sessions: map[session]receiver{}}
}

// Register records that the host is reachable at the source address of its registration, and reports whether it
// accepted the registration. It rejects a registration that is not newer than the previous one, and rejects new hosts
// when the table is full.
func (t *Table) Register(r Registration, from netip.AddrPort, now time.Time) bool {
	t.mu.Lock()
	defer t.mu.Unlock()
	t.expire(now)
	h := t.hosts[r.Key]
	switch {
	case h == nil && len(t.hosts) == maxHosts, h != nil && r.Count <= h.count:
		return false
	case h == nil:
		h = &host{key: r.Key, mac1: newMAC1(r.Key)}
		t.hosts[r.Key] = h
	case t.byAddr[h.addrs[0]] == h: // the NAT may have reassigned the old address to another host
		delete(t.byAddr, h.addrs[0])
	}
	h.addrs, h.count, h.lastSeen = []netip.AddrPort{from}, r.Count, now
	t.byAddr[from] = h
	return true
}

// IsRegistered reports whether from is the address of a registered host.
func (t *Table) IsRegistered(from netip.AddrPort) bool {
	t.mu.Lock()
	defer t.mu.Unlock()
	return t.byAddr[from] != nil
}

// Forward returns the destinations for a datagram from a registered host. The caller must not modify the result.
func (t *Table) Forward(b []byte, from netip.AddrPort, now time.Time) []netip.AddrPort {
	t.mu.Lock()
	defer t.mu.Unlock()
	t.expire(now)
	sender := t.byAddr[from]
	if sender == nil {
		return nil
	}
	switch kindOf(b) {
	case initiation, response:
		for _, h := range t.hosts {
			if h != sender && matchesMAC1(h.mac1, b) {
				t.learn(session{h.key, index(b)}, receiver{sender.key, now})
				return h.addrs
			}
		}
	case cookieReply, data:
		to, known := t.sessions[session{sender.key, index(b)}]
		if !known {
			return t.floodTargets(sender)
		}
		if h := t.hosts[to.key]; h != nil {
			return h.addrs
		}
	}
	return nil
}

// learn records the receiver of a session, unless the table is full.
func (t *Table) learn(s session, to receiver) {
	if _, known := t.sessions[s]; known || len(t.sessions) < maxSessions {
		t.sessions[s] = to
	}
}

// floodTargets returns all hosts that could be the recipient of a packet from an unknown session. If there are too
// many, it returns none. WireGuard starts a new session after 15 s without a reply, but would not do so if some packets
// got through.
func (t *Table) floodTargets(sender *host) []netip.AddrPort {
	if len(t.hosts)-1 > maxFloodTargets {
		return nil
	}
	all := make([]netip.AddrPort, 0, maxFloodTargets)
	for _, h := range t.hosts {
		if h != sender {
			all = append(all, h.addrs[0])
		}
	}
	return all
}

// expire removes expired hosts and sessions, at most once per expireInterval.
func (t *Table) expire(now time.Time) {
	if now.Sub(t.lastExpiry) < expireInterval {
		return
	}
	t.lastExpiry = now
	maps.DeleteFunc(t.hosts, func(_ cluster.WireGuardKey, h *host) bool { return now.Sub(h.lastSeen) > hostTTL })
	maps.DeleteFunc(t.byAddr, func(_ netip.AddrPort, h *host) bool { return now.Sub(h.lastSeen) > hostTTL })
	maps.DeleteFunc(t.sessions, func(_ session, r receiver) bool { return now.Sub(r.since) > sessionTTL })
}

// kind is the type of a WireGuard message. These are the unencrypted fields of each type, with their sizes in bytes
// (https://www.wireguard.com/papers/wireguard.pdf, section 5.4):
//
//	initiation    type 4 | sender 4 | … | MAC1 16 | MAC2 16
//	response      type 4 | sender 4 | receiver 4 | … | MAC1 16 | MAC2 16
//	cookie reply  type 4 | receiver 4 | …
//	data          type 4 | receiver 4 | …
//
// Sender and receiver are indexes that a host chooses in order to look up its own sessions.
type kind uint32

const (
	notWireGuard kind = iota // not a WireGuard message
	initiation
	response
	cookieReply
	data
)

// kindOf classifies a datagram by its type field and length.
func kindOf(b []byte) kind {
	const keepalive = 32 // length of the shortest message
	if len(b) < keepalive {
		return notWireGuard
	}
	k := kind(binary.LittleEndian.Uint32(b))
	switch {
	case k == initiation && len(b) == 148, k == response && len(b) == 92, k == cookieReply && len(b) == 64, k == data:
		return k
	}
	return notWireGuard
}

// index returns the sender index of a handshake message, or the receiver index of any other message.
func index(b []byte) uint32 { return binary.LittleEndian.Uint32(b[4:]) }

// newMAC1 returns the keyed hash that computes the MAC1 field of handshake messages for the given receiver.
func newMAC1(receiver cluster.WireGuardKey) hash.Hash {
	key := blake2s.Sum256(append([]byte("mac1----"), receiver[:]...))
	mac, err := blake2s.New128(key[:])
	if err != nil {
		panic(err) // only fails for an invalid key length
	}
	return mac
}

// matchesMAC1 reports whether the handshake message b is addressed to the receiver for which mac was created.
func matchesMAC1(mac hash.Hash, b []byte) bool {
	signed, rest := b[:len(b)-2*blake2s.Size128], b[len(b)-2*blake2s.Size128:]
	mac.Reset()
	mac.Write(signed)
	return bytes.Equal(mac.Sum(nil), rest[:blake2s.Size128])
}

// A registration datagram has these fields, with their sizes in bytes:
//
//	magic 4 | count 8 | key 32 | HMAC-SHA256 32
const (
	magic              = "\xf5isr"
	registrationLength = len(magic) + 8 + len(cluster.WireGuardKey{}) + sha256.Size
)

// Registration announces a host's WireGuard device to a relay. The source address of the datagram is the external
// address of the device.
type Registration struct {
	Key   cluster.WireGuardKey // public key of the device
	Count uint64               // increases even across restarts, so that a replayed registration has no effect
}

// Encode returns the registration datagram, authenticated with key.
func (r Registration) Encode(key []byte) []byte {
	b := make([]byte, 0, registrationLength)
	b = append(b, magic...)
	b = binary.BigEndian.AppendUint64(b, r.Count)
	b = append(b, r.Key[:]...)
	mac := hmac.New(sha256.New, key)
	mac.Write(b)
	return mac.Sum(b)
}

// ParseRegistration decodes a registration datagram. It reports false unless Encode produced b with one of the keys.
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
