package resolver

import (
	"math/rand/v2"
	"net/netip"
	"slices"
	"strings"

	"github.com/miekg/dns"
)

// Domain is the zone in which programs outside containers find containers.
const Domain = "isthmus.internal."

// Zone returns the addresses of a lowercase name, which is given without Domain. A name can exist without addresses. An
// error means that the answer is not known yet.
type Zone func(name string) (addrs []netip.Addr, exists bool, err error)

// answer returns the reply to a message, or nil if the message should be dropped.
func (z Zone) answer(message []byte, tcp bool) []byte {
	var query dns.Msg
	err := query.Unpack(message)
	if len(message) < 12 || query.Response {
		return nil
	}

	isMalformed := err != nil || len(message) > maxQuery || len(query.Question) != 1 || countOptions(&query) > 1
	if isMalformed {
		query.Question = nil
		query.Extra = nil
	}

	response := respond(&query, dns.RcodeSuccess)
	response.RecursionAvailable = false
	opt := query.IsEdns0()

	switch {
	case query.Opcode != dns.OpcodeQuery:
		response.Rcode = dns.RcodeNotImplemented
	case isMalformed:
		response.Rcode = dns.RcodeFormatError
	case opt != nil && opt.Version() != 0:
		response.Rcode = dns.RcodeBadVers
	default:
		z.resolve(query.Question[0], response)
	}

	response.Truncate(replySize(opt, tcp, maxQuery))

	return pack(response, message)
}

func (z Zone) resolve(q dns.Question, response *dns.Msg) {
	isTransfer := q.Qtype == dns.TypeAXFR || q.Qtype == dns.TypeIXFR
	if !dns.IsSubDomain(Domain, q.Name) || q.Qclass != dns.ClassINET || isTransfer {
		response.Rcode = dns.RcodeRefused
		return
	}

	name, isBelowApex := strings.CutSuffix(strings.ToLower(q.Name), "."+Domain)
	addrs, exists, err := z(unescape(name))
	if err != nil {
		response.Rcode = dns.RcodeServerFailure
		return
	}

	soa := &dns.SOA{Hdr: header(Domain, dns.TypeSOA), Ns: Domain, Mbox: "nobody.invalid.", Serial: 1, Minttl: ttl}

	var records []dns.RR
	switch {
	case !isBelowApex:
		records = []dns.RR{soa}
	case exists:
		records = appendAddrs(nil, q.Name, addrs)
	default:
		response.Rcode = dns.RcodeNameError
	}

	records = slices.DeleteFunc(records, func(r dns.RR) bool { return q.Qtype != r.Header().Rrtype && q.Qtype != dns.TypeANY })
	rand.Shuffle(len(records), func(i, j int) { records[i], records[j] = records[j], records[i] })

	response.Authoritative = true
	response.Answer = records
	if len(records) == 0 {
		response.Ns = []dns.RR{soa} // limits the time for which the negative answer is cached (RFC 2308)
	}
}
