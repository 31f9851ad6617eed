package gossip

import (
	"encoding/binary"
	"encoding/json"
	"maps"
	"net/netip"
	"slices"

	"github.com/isthmus-net/isthmus/internal/cluster"
)

// The key of an entry begins with its kind. Hosts pass on kinds, and trailing
// bytes of values, that only a newer version knows.
const (
	addressKey = "a" // of the host, for hosts that memberlist never met
	infoKey    = "i"
	leftKey    = "l" // the host left the cluster
	recordKind = 'r'
	namesKind  = 'n' // names of an endpoint that its record has no place for
	claimKind  = 'c'
	tunnelKey  = "w" // of the host's WireGuard device
)

const (
	maxKey   = 64
	maxValue = 4096
	maxName  = 255
	// maxNames is how many bytes of names a record has, as the first releases take them.
	maxNames = 3000
)

// entriesOf makes the sorted entries of a stream. Of two records with one key the
// later one counts.
func entriesOf(info cluster.HostInfo, records []cluster.Record) []entry {
	entries := make([]entry, 0, len(records)+3)
	for _, r := range records {
		entries = append(entries, entry{keyOf(r.Key()), encodeRecord(r)})
		_, rest := r.Names.Cut(maxNames)
		for part := byte(0); rest != ""; part++ {
			var names cluster.Names
			names, rest = rest.Cut(maxNames)
			entries = append(entries, entry{namesKey(r.Key(), part), string(names)})
		}
	}
	// A struct of strings, numbers and an address always marshals.
	b, _ := json.Marshal(info)
	return sorted(append(entries, entry{infoKey, string(b)}))
}

// sorted sorts entries by key and keeps the last one of each key.
func sorted(entries []entry) []entry {
	slices.Reverse(entries)
	slices.SortStableFunc(entries, byKey)
	return slices.CompactFunc(entries, func(a, b entry) bool { return a.key == b.key })
}

func keyOf(k cluster.RecordKey) string {
	if k == (cluster.RecordKey{}) {
		return tunnelKey
	}
	b := make([]byte, 0, 21)
	if k.Claim != 0 {
		return string(binary.BigEndian.AppendUint64(append(b, claimKind), k.Claim))
	}
	b = append(b, recordKind)
	b = binary.BigEndian.AppendUint32(b, k.Network)
	return string(append(b, k.Endpoint[:]...))
}

// namesKey is that of a record with another kind, and the number of the part.
func namesKey(k cluster.RecordKey, part byte) string {
	return string(append([]byte{namesKind}, keyOf(k)[1:]...)) + string([]byte{part})
}

func encodeRecord(r cluster.Record) string {
	b := make([]byte, 0, 64)
	if r.Key() == (cluster.RecordKey{}) {
		return string(binary.AppendUvarint(append(b, r.Tunnel.Key[:]...), uint64(r.Tunnel.Port)))
	}
	if r.Claim.Lease != 0 {
		b = appendText(b, r.Claim.Pool.Space)
		b = appendPrefix(appendPrefix(b, r.Claim.Pool.Prefix), r.Claim.Block)
		return string(binary.AppendUvarint(b, r.Claim.Without))
	}
	b = append(b, r.MAC[:]...)
	b = appendAddr(b, r.IPv4)
	b = appendAddr(b, r.IPv6)
	b = binary.AppendUvarint(b, r.Lease4)
	b = binary.AppendUvarint(b, r.Lease6)
	name := r.Name[:min(len(r.Name), maxName)]
	b = appendText(b, name)
	if r.Names == "" && flags(r) == 0 {
		return string(b)
	}
	names, _ := r.Names.Cut(maxNames)
	b = appendText(b, string(names))
	b = append(b, flags(r))
	if r.PathMTU > 0 {
		b = binary.AppendUvarint(b, uint64(r.PathMTU))
	}
	return string(b)
}

// The flags of a record.
const (
	waiting = 1 << iota
	narrow  // PathMTU follows
)

func flags(r cluster.Record) (set byte) {
	if r.Waiting {
		set |= waiting
	}
	if r.PathMTU > 0 {
		set |= narrow
	}
	return set
}

func appendAddr(b []byte, a netip.Addr) []byte {
	s := a.AsSlice()
	return append(append(b, byte(len(s))), s...)
}

func appendPrefix(b []byte, p netip.Prefix) []byte {
	return append(appendAddr(b, p.Addr()), byte(p.Bits()))
}

// recordKeyOf returns the key of the record that an entry belongs to, and false if there is none.
func recordKeyOf(key string) (k cluster.RecordKey, ok bool) {
	if key == tunnelKey {
		return k, true
	}
	if len(key) == 9 && key[0] == claimKind {
		k.Claim = binary.BigEndian.Uint64([]byte(key[1:]))
		return k, k.Claim != 0
	}
	if (len(key) != 21 || key[0] != recordKind) && (len(key) != 22 || key[0] != namesKind) {
		return k, false
	}
	k.Network = binary.BigEndian.Uint32([]byte(key[1:5]))
	copy(k.Endpoint[:], key[5:21])
	return k, true
}

// decodeRecord reports false for a value that is none.
func decodeRecord(k cluster.RecordKey, value string) (cluster.Record, bool) {
	r := cluster.Record{Network: k.Network, Endpoint: k.Endpoint}
	d := decoder{b: []byte(value)}
	if k == (cluster.RecordKey{}) {
		copy(r.Tunnel.Key[:], d.bytes(len(r.Tunnel.Key)))
		port := d.uvarint()
		r.Tunnel.Port = uint16(port)
		return r, !d.failed && port <= 65535
	}
	if k.Claim != 0 {
		r.Claim = cluster.Claim{Lease: k.Claim, Pool: cluster.PoolKey{Space: d.text(maxName), Prefix: d.prefix()}, Block: d.prefix(), Without: d.uvarint()}
		return r, !d.failed
	}
	copy(r.MAC[:], d.bytes(6))
	r.IPv4 = d.addr()
	r.IPv6 = d.addr()
	r.Lease4 = d.uvarint()
	r.Lease6 = d.uvarint()
	r.Name = d.text(maxName)
	// Hosts of the first release do not tell names. A record whose names cannot be read still says where the endpoint is.
	more := d
	if names, flags := more.text(maxNames), more.byte(); !more.failed {
		r.Names, r.Waiting = cluster.Names(names), flags&waiting != 0
		if mtu := more.uvarint(); flags&narrow != 0 && !more.failed && mtu <= 65535 {
			r.PathMTU = uint16(mtu)
		}
	}
	return r, !d.failed
}

// viewOf decodes what changed of a stream since the previous view. It leaves out records
// that cannot be decoded: only their owner, who signed them, could repair them.
func viewOf(owner cluster.HostID, now *stream, previous cluster.Stream, changes []entry) cluster.Stream {
	s := cluster.Stream{Owner: owner, Epoch: now.epoch, Seq: now.seq, Info: previous.Info, Records: maps.Clone(previous.Records)}
	if s.Records == nil {
		s.Records = make(map[cluster.RecordKey]cluster.Record, len(changes))
	}
	for _, e := range changes {
		if e.key == infoKey {
			// What does not parse leaves the zero value.
			s.Info = cluster.HostInfo{}
			_ = json.Unmarshal([]byte(now.get(infoKey)), &s.Info)
		} else if k, ok := recordKeyOf(e.key); ok {
			delete(s.Records, k)
			if r, ok := decodeRecord(k, now.get(keyOf(k))); ok {
				r.Names += now.moreNames(k)
				s.Records[k] = r
			}
		}
	}
	return s
}

// moreNames returns those that a record has no place for.
func (s *stream) moreNames(k cluster.RecordKey) (names cluster.Names) {
	for part := range 256 {
		rest := s.get(namesKey(k, byte(part)))
		if rest == "" {
			break
		}
		names += cluster.Names("\x00" + rest)
	}
	return names
}
