package gossip

import (
	"encoding/binary"
	"encoding/hex"
	"encoding/json"
	"errors"
	"fmt"
	"io"
	"maps"
	"net/netip"
	"slices"

	"github.com/isthmus-net/isthmus/internal/cluster"
)

// errMalformed is returned for a message that cannot be decoded.
var errMalformed = errors.New("malformed message")

// decoder reads fields from the front of b. After the first failure, all its methods return zero values.
type decoder struct {
	b      []byte
	failed bool
}

func (d *decoder) bytes(n int) []byte {
	if d.failed || n < 0 || n > len(d.b) {
		d.failed = true
		return nil
	}
	out := d.b[:n]
	d.b = d.b[n:]
	return out
}

func (d *decoder) byte() byte {
	if b := d.bytes(1); b != nil {
		return b[0]
	}
	return 0
}

func (d *decoder) uvarint() uint64 {
	v, n := binary.Uvarint(d.b)
	if d.failed || n <= 0 {
		d.failed = true
		return 0
	}
	d.b = d.b[n:]
	return v
}

// text reads a length-prefixed string of at most limit bytes.
func (d *decoder) text(limit int) string {
	n := d.uvarint()
	if n > uint64(limit) {
		d.failed = true
		return ""
	}
	return string(d.bytes(int(n)))
}

func (d *decoder) addr() netip.Addr {
	n := int(d.byte())
	if n == 0 {
		return netip.Addr{}
	}
	a, ok := netip.AddrFromSlice(d.bytes(n))
	if !ok {
		d.failed = true
	}
	return a
}

// prefix reads an IP prefix, which must be in canonical form.
func (d *decoder) prefix() netip.Prefix {
	p := netip.PrefixFrom(d.addr(), int(d.byte()))
	if !p.IsValid() || p != p.Masked() {
		d.failed = true
	}
	return p
}

func (d *decoder) epoch() uint32 {
	v := d.uvarint()
	if v > 1<<32-1 {
		d.failed = true
	}
	return uint32(v)
}

func (d *decoder) host() cluster.HostID { return cluster.HostID(hex.EncodeToString(d.bytes(16))) }

func appendHost(b []byte, id cluster.HostID) []byte {
	raw, err := hex.DecodeString(string(id))
	if err != nil || len(raw) != 16 {
		raw = make([]byte, 16) // no host has the zero ID
	}
	return append(b, raw...)
}

func appendText(b []byte, s string) []byte {
	return append(binary.AppendUvarint(b, uint64(len(s))), s...)
}

func appendUpdate(b []byte, u update) []byte {
	b = append(b, u.key...)
	b = binary.AppendUvarint(b, uint64(u.epoch))
	b = binary.AppendUvarint(b, u.seq)
	b = append(b, u.hash[:]...)
	b = append(b, u.sig...)
	full := byte(0)
	if u.full {
		full = 1
	}
	b = append(b, full)
	b = binary.AppendUvarint(b, u.from)
	b = binary.AppendUvarint(b, uint64(len(u.ops)))
	for _, e := range u.ops {
		b = appendText(appendText(b, e.key), e.value)
	}
	return b
}

func (d *decoder) update() update {
	var u update
	u.key = append(u.key, d.bytes(32)...)
	u.epoch = d.epoch()
	u.seq = d.uvarint()
	copy(u.hash[:], d.bytes(32))
	u.sig = append(u.sig, d.bytes(64)...)
	u.full = d.byte() == 1
	u.from = d.uvarint()
	n := d.uvarint()
	if n > uint64(len(d.b))/2 { // each entry takes at least two bytes
		d.failed = true
	}
	if d.failed {
		return update{}
	}
	u.ops = make([]entry, 0, n)
	for range n {
		u.ops = append(u.ops, entry{d.text(maxKey), d.text(maxValue)})
	}
	return u
}

// appendSummaries encodes a list of summaries. It omits the count, because the summaries always extend to the end of
// the message.
func appendSummaries(b []byte, list []summary) []byte {
	for _, s := range list {
		b = appendHost(b, s.owner)
		b = binary.AppendUvarint(b, uint64(s.epoch))
		b = binary.AppendUvarint(b, s.seq)
		b = append(b, s.hash[:]...)
	}
	return b
}

func (d *decoder) summaries() []summary {
	var list []summary
	for !d.failed && len(d.b) > 0 {
		var s summary
		s.owner = d.host()
		s.epoch = d.epoch()
		s.seq = d.uvarint()
		copy(s.hash[:], d.bytes(len(s.hash)))
		list = append(list, s)
	}
	return list
}

// maxFrame is the size limit of one message in an exchange.
const maxFrame = 4 << 20

// writeFrame sends one message, which consists of the body length (4 bytes), the kind and the body.
func writeFrame(w io.Writer, kind byte, body []byte) error {
	if len(body) > maxFrame {
		return fmt.Errorf("send message: %d bytes exceed the limit of %d", len(body), maxFrame)
	}
	b := make([]byte, 0, 5+len(body))
	b = binary.BigEndian.AppendUint32(b, uint32(len(body)))
	b = append(b, kind)
	_, err := w.Write(append(b, body...))
	return err
}

// readFrame receives one message. It allocates memory as data arrives instead of trusting the length field.
func readFrame(r io.Reader) (kind byte, body []byte, err error) {
	var h [5]byte
	if _, err := io.ReadFull(r, h[:]); err != nil {
		return 0, nil, err
	}
	n := binary.BigEndian.Uint32(h[:4])
	if n > maxFrame {
		return 0, nil, fmt.Errorf("receive message: %d bytes exceed the limit of %d", n, maxFrame)
	}
	body, err = io.ReadAll(io.LimitReader(r, int64(n)))
	if err == nil && len(body) < int(n) {
		err = io.ErrUnexpectedEOF
	}
	return h[4], body, err
}

// The first byte of an entry's key is its kind. For forward compatibility, hosts relay unknown kinds and unknown
// trailing bytes of values unchanged.
const (
	addressKey = "a" // the host's address, for peers whose memberlist has never seen the host
	infoKey    = "i"
	leftKey    = "l" // the host left the cluster
	recordKind = 'r'
	namesKind  = 'n' // DNS names of an endpoint that do not fit into its record
	listKind   = 'd' // a part of cluster.Record.Listing
	claimKind  = 'c'
	ownedKind  = 'o' // a part of cluster.Record.NameClaims
	tunnelKey  = "w" // public key and port of the host's WireGuard interface
)

const (
	maxKey   = 64
	maxValue = 4096
	maxName  = 255
	// maxNames is the maximum number of bytes of DNS names in one entry. It is part of the protocol.
	maxNames = 3000
)

// entriesOf returns the sorted entries of a stream. If two records have the same key, the later one wins.
func entriesOf(info cluster.HostInfo, records []cluster.Record) []entry {
	entries := make([]entry, 0, len(records)+3)
	for _, r := range records {
		entries = append(entries, entry{keyOf(r.Key()), encodeRecord(r)})
		_, rest := r.Names.Cut(maxNames)
		for part := byte(0); rest != ""; part++ {
			var names cluster.Names
			names, rest = rest.Cut(maxNames)
			entries = append(entries, entry{partKey(namesKind, r.Key(), part), string(names)})
		}

		entries = appendParts(entries, listKind, r.Key(), string(r.Listing))
		entries = appendParts(entries, ownedKind, r.Key(), string(r.NameClaims))
	}
	// Marshaling a struct of strings, numbers and an address cannot fail.
	b, _ := json.Marshal(info)
	return sorted(append(entries, entry{infoKey, string(b)}))
}

// appendParts adds a long field of a record, in as many parts as it needs.
func appendParts(entries []entry, kind byte, k cluster.RecordKey, value string) []entry {
	for part, rest := byte(0), value; rest != ""; part++ {
		size := min(len(rest), maxValue)
		entries = append(entries, entry{partKey(kind, k, part), rest[:size]})
		rest = rest[size:]
	}

	return entries
}

// sorted sorts entries by key and keeps only the last entry for each key.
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

// partKey returns the key of an entry that continues a record. It is the record's key with another kind, followed by the part
// number.
func partKey(kind byte, k cluster.RecordKey, part byte) string {
	return string(append([]byte{kind}, keyOf(k)[1:]...)) + string([]byte{part})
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
	hasTrailer := r.ServiceDigest != "" || moreFlags(r) != 0
	if r.Names == "" && flags(r) == 0 && !hasTrailer {
		return string(b)
	}
	names, _ := r.Names.Cut(maxNames)
	b = appendText(b, string(names))
	b = append(b, flags(r))
	if r.PathMTU > 0 {
		b = binary.AppendUvarint(b, uint64(r.PathMTU))
	}
	if r.Services != "" {
		services, _ := r.Services.Cut(cluster.ServicesMax)
		b = appendText(b, string(services))
	}
	if r.DefaultLists != 0 {
		b = binary.AppendUvarint(b, uint64(r.DefaultLists))
	}
	if r.Gateway != cluster.GatewayUnknown {
		b = append(b, byte(r.Gateway))
	}
	if hasTrailer {
		b = appendText(b, r.ServiceDigest)
	}
	if moreFlags(r) != 0 {
		b = append(b, moreFlags(r))
	}
	if r.VPN.Kind != 0 {
		b = appendText(append(b, byte(r.VPN.Kind)), r.VPN.Tunnel)
	}
	if r.NetworkNames != "" {
		names, _ := r.NetworkNames.Cut(cluster.NetworkNamesMax)
		b = appendText(b, string(names))
	}
	return string(b)
}

// Flag bits of an encoded record. The optional fields follow the flags in this order. All bits are in use, so the service
// digest follows them without a flag. A record with a further field must include the digest even if it is empty.
const (
	flagWaiting = 1 << iota
	flagPathMTU
	flagRestricted
	flagServices
	flagServicesPending
	flagDefaultLists
	flagDraining
	flagGateway
)

// Bits in a second, optional byte of flags, which follows the service digest.
const (
	flagLocalData = 1 << iota
	flagVPN
	flagHasLists
	flagNetworkNames
)

func moreFlags(r cluster.Record) (set byte) {
	if r.LocalData {
		set |= flagLocalData
	}
	if r.VPN.Kind != 0 {
		set |= flagVPN
	}
	if r.HasLists {
		set |= flagHasLists
	}
	if r.NetworkNames != "" {
		set |= flagNetworkNames
	}
	return set
}

func flags(r cluster.Record) (set byte) {
	if r.Waiting {
		set |= flagWaiting
	}
	if r.Restricted {
		set |= flagRestricted
	}
	if r.PathMTU > 0 {
		set |= flagPathMTU
	}
	if r.Services != "" {
		set |= flagServices
	}
	if r.ServicesPending {
		set |= flagServicesPending
	}
	if r.DefaultLists != 0 {
		set |= flagDefaultLists
	}
	if r.Draining {
		set |= flagDraining
	}
	if r.Gateway != cluster.GatewayUnknown {
		set |= flagGateway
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

// recordKeyOf returns the key of the record that an entry belongs to, or false if the entry is not part of a record.
func recordKeyOf(key string) (k cluster.RecordKey, ok bool) {
	if key == tunnelKey || (len(key) == 2 && key[0] == ownedKind) {
		return k, true
	}
	if len(key) == 9 && key[0] == claimKind {
		k.Claim = binary.BigEndian.Uint64([]byte(key[1:]))
		return k, k.Claim != 0
	}

	isRecord := len(key) == 21 && key[0] == recordKind
	isPart := len(key) == 22 && (key[0] == namesKind || key[0] == listKind)
	if !isRecord && !isPart {
		return k, false
	}

	k.Network = binary.BigEndian.Uint32([]byte(key[1:5]))
	copy(k.Endpoint[:], key[5:21])
	return k, true
}

// decodeRecord decodes the value of a record entry. It returns false if the value is malformed.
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
	decodeExtensions(&r, d)
	return r, !d.failed
}

// decodeExtensions decodes the optional fields, which stored records may lack. A record is valid without them, because it
// still provides the location of the endpoint.
func decodeExtensions(r *cluster.Record, d decoder) {
	names := d.text(maxNames)
	flags := d.byte()
	if d.failed {
		return
	}

	r.Names = cluster.Names(names)
	r.Waiting = flags&flagWaiting != 0
	r.Draining = flags&flagDraining != 0
	r.Restricted = flags&flagRestricted != 0
	r.ServicesPending = flags&flagServicesPending != 0

	if flags&flagPathMTU != 0 {
		if mtu := d.uvarint(); mtu <= 65535 {
			r.PathMTU = uint16(mtu)
		}
	}
	if flags&flagServices != 0 {
		r.Services = cluster.Names(d.text(cluster.ServicesMax))
	}
	if flags&flagDefaultLists != 0 {
		r.DefaultLists = uint32(d.uvarint())
	}
	if flags&flagGateway != 0 {
		r.Gateway = cluster.GatewayRole(d.byte())
	}

	r.ServiceDigest = d.text(maxValue)

	flags = d.byte()
	r.LocalData = flags&flagLocalData != 0
	r.HasLists = flags&flagHasLists != 0

	if flags&flagVPN != 0 {
		r.VPN = cluster.VPNFault{Kind: cluster.VPNFaultKind(d.byte()), Tunnel: d.text(maxName)}
	}
	if flags&flagNetworkNames != 0 {
		r.NetworkNames = cluster.Names(d.text(cluster.NetworkNamesMax))
	}
}

// viewOf returns the decoded form of a stream, decoding only the entries that changed since the previous view. It omits
// records that cannot be decoded, because they are signed and only their owner can correct them.
func viewOf(owner cluster.HostID, now *stream, previous cluster.Stream, changes []entry) cluster.Stream {
	s := cluster.Stream{Owner: owner, Epoch: now.epoch, Seq: now.seq, Info: previous.Info, Records: maps.Clone(previous.Records)}
	if s.Records == nil {
		s.Records = make(map[cluster.RecordKey]cluster.Record, len(changes))
	}
	for _, e := range changes {
		if e.key == infoKey {
			// If parsing fails, Info keeps its zero value.
			s.Info = cluster.HostInfo{}
			_ = json.Unmarshal([]byte(now.get(infoKey)), &s.Info)
		} else if k, ok := recordKeyOf(e.key); ok {
			delete(s.Records, k)
			if r, ok := decodeRecord(k, now.get(keyOf(k))); ok {
				r.Names += cluster.Names(now.joinParts(namesKind, k, "\x00"))
				r.Listing = cluster.Listing(now.joinParts(listKind, k, ""))
				if k == (cluster.RecordKey{}) {
					r.NameClaims = cluster.NameClaims(now.joinParts(ownedKind, k, ""))
				}
				s.Records[k] = r
			}
		}
	}
	return s
}

// joinParts returns the entries of one kind that continue a record, each preceded by the separator.
func (s *stream) joinParts(kind byte, k cluster.RecordKey, separator string) (joined string) {
	for part := range 256 {
		value := s.get(partKey(kind, k, byte(part)))
		if value == "" {
			break
		}

		joined += separator + value
	}

	return joined
}
