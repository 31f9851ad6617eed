// Package localquery builds DNS queries that Docker's resolver answers for the names of containers, but cannot forward. It is
// pure.
//
// Docker has no setting for that, and forwards from the host's network namespace, where no rule can tell containers apart. A
// local query therefore ends in a TSIG record (RFC 8945). The resolver ignores the record when it answers. To forward the
// query, its DNS library would have to sign it, which fails without a key before anything is sent (Conn.WriteMsg in
// github.com/miekg/dns). The resolver then answers SERVFAIL, as it does in an internal network.
//
// The question only points to its name, which follows the records. The TSIG record thus has a fixed offset, and an nftables
// rule can recognize a local query without having to trust its sender.
package localquery

import (
	"encoding/binary"
	"errors"
	"slices"

	"github.com/miekg/dns"
)

// Part is a part of a DNS message.
type Part struct {
	Offset uint32
	Bytes  []byte
}

// The offsets of the parts that differ between queries.
const (
	questionAt  = 14
	replySizeAt = 21
	nameAt      = 40
)

// Signature contains the parts that make a message a local query.
var Signature = []Part{
	{4, []byte{0, 1, 0, 0, 0, 0, 0, 2, 0xc0, nameAt}},                // one question, two additional records, and the pointer
	{18, []byte{0, 0, byte(dns.TypeOPT)}},                            // the OPT record, up to the size of the reply
	{23, []byte{0, 0, 0, 0, 0, 0}},                                   // the rest of the OPT record
	{29, []byte{0, 0, byte(dns.TypeTSIG), 0, 255, 0, 0, 0, 0, 0, 0}}, // the TSIG record, without data
}

// From returns a local query with the ID and the question of a client's query. overTCP lifts the limit on the size of the
// reply, although the local query itself must be sent over UDP.
func From(message []byte, overTCP bool) ([]byte, error) {
	var query dns.Msg
	if err := query.Unpack(message); err != nil {
		return nil, err
	}
	if query.Opcode != dns.OpcodeQuery || len(query.Question) != 1 {
		return nil, errors.New("the message is not a query with one question")
	}

	replySize := uint16(dns.MinMsgSize)
	if overTCP {
		replySize = 65507 // the largest payload of a datagram
	} else if opt := query.IsEdns0(); opt != nil {
		replySize = opt.UDPSize()
	}

	out := make([]byte, nameAt+256)
	copy(out, message[:4]) // the ID and the flags

	for _, part := range Signature {
		copy(out[part.Offset:], part.Bytes)
	}

	q := query.Question[0]
	binary.BigEndian.PutUint16(out[questionAt:], q.Qtype)
	binary.BigEndian.PutUint16(out[questionAt+2:], q.Qclass)
	binary.BigEndian.PutUint16(out[replySizeAt:], replySize)

	end, err := dns.PackDomainName(q.Name, out, nameAt, nil, false)
	if err != nil {
		return nil, err
	}

	return slices.Clip(out[:end]), nil
}
