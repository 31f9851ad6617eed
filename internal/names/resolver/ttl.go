package resolver

import (
	"bytes"
	"encoding/binary"
	"net/netip"
	"strings"

	"github.com/miekg/dns"
)

const (
	// ttl is the TTL of the plugin's records, in seconds. It is short because a container's address can change at any
	// time.
	ttl = 2
	// dockerTTL is the TTL of all records that Docker's resolver answers itself (moby, daemon/libnetwork/resolver.go).
	dockerTTL = 600
)

var dockerTTLField = binary.BigEndian.AppendUint32(nil, dockerTTL)

// shortenTTLs lowers the TTL to ttl in Docker's own records for addresses in isthmus networks. Docker answers for the
// names of Swarm services, and for local containers that are not in the directory yet. A proxy would otherwise cache
// these addresses for ten minutes. The reply is modified in place, and only the TTL fields change.
func shortenTTLs(names Names, reply []byte) {
	const headerSize = 12
	if len(reply) < headerSize || !bytes.Contains(reply, dockerTTLField) {
		return
	}
	offset := headerSize
	for range binary.BigEndian.Uint16(reply[4:]) {
		_, end, err := dns.UnpackDomainName(reply, offset)
		if err != nil {
			return
		}
		offset = end + 4 // type and class
	}
	for offset < len(reply) {
		record, end, err := dns.UnpackRR(reply, offset)
		if err != nil || end <= offset {
			return
		}
		if h := record.Header(); h.Ttl == dockerTTL && names.Covers(addressOf(record)) {
			binary.BigEndian.PutUint32(reply[end-int(h.Rdlength)-6:], ttl) // The TTL and a length of two bytes precede the data.
		}
		offset = end
	}
}

// addressOf returns the address that an A, AAAA or PTR record is about. The result is invalid for other records.
func addressOf(record dns.RR) (addr netip.Addr) {
	switch r := record.(type) {
	case *dns.A:
		addr, _ = netip.AddrFromSlice(r.A.To4())
	case *dns.AAAA:
		addr, _ = netip.AddrFromSlice(r.AAAA)
	case *dns.PTR:
		addr, _ = parseReverse(strings.ToLower(strings.TrimSuffix(r.Hdr.Name, ".")))
	}
	return addr
}
