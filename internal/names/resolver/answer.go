package resolver

import (
	"bytes"
	"encoding/binary"
	"errors"
	"math/rand/v2"
	"net"
	"net/netip"
	"os"
	"slices"
	"strconv"
	"strings"
	"sync"
	"syscall"
	"time"

	"github.com/miekg/dns"
)

const (
	// maxQuery is the size of the largest query that is read. One name and some
	// options fit well; it is also the size that every path carries in one piece.
	maxQuery = 1232
	// maxUDP is the largest payload of a UDP packet over IPv4.
	maxUDP = 65507
)

// answer answers a message of a client. If that is for Docker's resolver to do,
// pass is true. Neither reply nor pass: the message deserves no answer. The reply
// may lie in the memory of the message.
func answer(names Names, message []byte, tcp bool) (reply []byte, pass bool) {
	var query dns.Msg
	err := query.Unpack(message)
	switch {
	case len(message) < 12 || query.Response:
		return nil, false
	case query.Opcode != dns.OpcodeQuery && len(message) <= maxQuery:
		return nil, true
	case err != nil || len(message) > maxQuery || len(query.Question) != 1 || countOptions(&query) > 1:
		query.Question, query.Extra = nil, nil // they may be broken
		return pack(respond(&query, dns.RcodeFormatError), message), false
	}
	records, known := lookup(names, query.Question[0])
	if !known {
		return nil, true
	}
	opt := query.IsEdns0()
	if opt != nil && opt.Version() != 0 {
		return pack(respond(&query, dns.RcodeBadVers), message), false
	}
	size := dns.MinMsgSize
	switch {
	case tcp:
		size = dns.MaxMsgSize
	case opt != nil:
		size = min(int(opt.UDPSize()), maxUDP)
	}
	response := respond(&query, dns.RcodeSuccess)
	response.Answer = records
	response.Truncate(size)
	return pack(response, message), false
}

// serverFailure answers a query that could not be passed on.
func serverFailure(message []byte) []byte {
	var query dns.Msg
	if query.Unpack(message) != nil {
		return nil
	}
	return pack(respond(&query, dns.RcodeServerFailure), nil)
}

func respond(query *dns.Msg, rcode int) *dns.Msg {
	response := new(dns.Msg).SetReply(query)
	response.Rcode = rcode
	// glibc takes an empty answer without it for a referral, and asks the next server.
	response.RecursionAvailable = true
	if opt := query.IsEdns0(); opt != nil {
		response.SetEdns0(maxQuery, opt.Do())
	}
	return response
}

// pack writes a response, into memory if it fits.
func pack(response *dns.Msg, memory []byte) []byte {
	packed, err := response.PackBuffer(memory[:cap(memory)])
	if err != nil { // a container has a name that no message can hold
		response.Answer = nil
		response.Rcode = dns.RcodeServerFailure
		packed, _ = response.PackBuffer(nil)
	}
	return packed
}

func countOptions(m *dns.Msg) int {
	n := 0
	for _, record := range m.Extra {
		if record.Header().Rrtype == dns.TypeOPT {
			n++
		}
	}
	return n
}

// ttl is short, since a container may get another address at any time.
const ttl = 2

// lookup returns the records that answer a question, of the types of which Docker's resolver has answers of its own (moby,
// daemon/libnetwork/resolver.go, serveDNS). A known name may have none of them. The domain of that name may have all the
// other types elsewhere: who asks for a certificate looks for SOA and TXT, and a proxy bears the names of domains.
func lookup(names Names, q dns.Question) (records []dns.RR, known bool) {
	name := unescape(strings.TrimSuffix(q.Name, "."))
	if name == "" || q.Qclass != dns.ClassINET && q.Qclass != dns.ClassANY {
		return nil, false
	}
	switch q.Qtype {
	case dns.TypeA, dns.TypeAAAA:
		var addrs []netip.Addr
		addrs, known = names.Lookup(name, q.Qtype == dns.TypeAAAA)
		records = appendAddrs(records, q.Name, addrs)
		// Many clients take the first one: share the load.
		rand.Shuffle(len(records), func(i, j int) { records[i], records[j] = records[j], records[i] })
	case dns.TypeMX: // none: mail goes to the address
		_, known = names.Lookup(name, false)
	case dns.TypePTR:
		if addr, ok := parseReverse(strings.ToLower(name)); ok {
			if host := names.Reverse(addr); host != "" {
				return []dns.RR{&dns.PTR{Hdr: header(q.Name, dns.TypePTR), Ptr: dns.Fqdn(host)}}, true
			}
		}
	}
	return records, known
}

// unescape undoes the escapes of zone files (\X and \DDD), with which the library reads names.
func unescape(name string) string {
	if !strings.Contains(name, `\`) {
		return name
	}
	var out []byte
	for i := 0; i < len(name); i++ {
		if name[i] != '\\' || i+1 == len(name) {
			out = append(out, name[i])
			continue
		}
		if i+3 < len(name) {
			if code, err := strconv.ParseUint(name[i+1:i+4], 10, 8); err == nil {
				out = append(out, byte(code))
				i += 3
				continue
			}
		}
		i++
		out = append(out, name[i])
	}
	return string(out)
}

func appendAddrs(records []dns.RR, name string, addrs []netip.Addr) []dns.RR {
	records = slices.Grow(records, len(addrs))
	for _, addr := range addrs {
		if addr.Is4() {
			records = append(records, &dns.A{Hdr: header(name, dns.TypeA), A: addr.AsSlice()})
		} else {
			records = append(records, &dns.AAAA{Hdr: header(name, dns.TypeAAAA), AAAA: addr.AsSlice()})
		}
	}
	return records
}

func header(name string, rrtype uint16) dns.RR_Header {
	return dns.RR_Header{Name: name, Rrtype: rrtype, Class: dns.ClassINET, Ttl: ttl}
}

// parseReverse returns the address that a name in in-addr.arpa or ip6.arpa is for.
func parseReverse(name string) (netip.Addr, bool) {
	var text string
	if digits, ok := strings.CutSuffix(name, ".in-addr.arpa"); ok {
		labels := strings.Split(digits, ".")
		slices.Reverse(labels)
		text = strings.Join(labels, ".")
	} else if digits, ok := strings.CutSuffix(name, ".ip6.arpa"); ok && len(digits) == 63 {
		// The digits are at even places, the last one first.
		var b strings.Builder
		for i := 62; i >= 0; i -= 2 {
			b.WriteByte(digits[i])
			if i%8 == 0 && i > 0 {
				b.WriteByte(':')
			}
		}
		text = b.String()
	} else {
		return netip.Addr{}, false
	}
	addr, err := netip.ParseAddr(text)
	if err != nil {
		return netip.Addr{}, false
	}
	// There is one way to write it, so this finds what else is wrong.
	back, err := dns.ReverseAddr(addr.String())
	return addr, err == nil && back == name+"."
}

const (
	// dockerTimeout is how long an answer of Docker's resolver may take. That tries for 12 s.
	dockerTimeout = 16 * time.Second
	// maxWaiting is how many questions may wait in a sandbox. Docker's resolver takes 1024 at a time.
	maxWaiting = 1 << 14
	// lastAnswers is how long clients have to wait for theirs when the server ends.
	lastAnswers = time.Second
)

// ErrRefused ends a server: who asks gets an answer from Docker's resolver only without it.
var ErrRefused = errors.New("a firewall in the container keeps the plugin from Docker's resolver, so that answers alone")

var errBusy = errors.New("too many queries wait for Docker's resolver")

// Reach returns an ErrRefused if the container lets nothing pass to Docker's resolver.
func Reach(docker *net.UDPConn) error {
	const header = 12 // of a message without a question, which nobody answers
	if _, err := docker.Write(make([]byte, header)); errors.Is(err, syscall.EPERM) {
		return ErrRefused
	}
	return nil
}

// relay passes queries by UDP on to Docker's resolver, and its answers back to who asked. It has a goroutine only if somebody
// asked of late.
type relay struct {
	docker *net.UDPConn
	answer func(reply []byte, client netip.AddrPort)

	reading sync.WaitGroup

	mu      sync.Mutex
	waiting map[uint16]question // by the id that Docker's resolver got; nil without the goroutine
	swept   time.Time           // when late ones were forgotten
	until   time.Time           // how long the goroutine waits for an answer
	ended   bool                // nothing is passed on any more
}

type question struct {
	client netip.AddrPort
	query  []byte
	asked  time.Time
}

func (q question) id() uint16 { return binary.BigEndian.Uint16(q.query) }

// pass passes a query on. It keeps the id if no other client waits with that, so that Docker's resolver gets what it would
// have got without us; otherwise nobody can guess the new one.
func (r *relay) pass(query []byte, client netip.AddrPort) error {
	q := question{client, bytes.Clone(query), time.Now()}
	id, err := r.expect(q)
	if err != nil {
		return err
	}
	binary.BigEndian.PutUint16(query, id)
	defer binary.BigEndian.PutUint16(query, q.id())
	if _, err = r.docker.Write(query); errors.Is(err, syscall.ECONNREFUSED) { // so was the query before
		_, err = r.docker.Write(query)
	}
	if err != nil {
		r.mu.Lock()
		defer r.mu.Unlock()
		delete(r.waiting, id)
	}
	return err
}

// expect has the answer to a question awaited, and returns its id.
func (r *relay) expect(q question) (uint16, error) {
	r.mu.Lock()
	defer r.mu.Unlock()
	if q.asked.Sub(r.swept) > dockerTimeout {
		r.forget(q.asked)
	}
	if len(r.waiting) >= maxWaiting {
		return 0, errBusy
	}
	id := q.id()
	for {
		other, taken := r.waiting[id]
		if !taken || other.client == q.client && other.id() == q.id() { // it asks again
			break
		}
		id = uint16(rand.Uint32())
	}
	if r.waiting == nil {
		r.waiting = map[uint16]question{}
		r.reading.Go(r.read)
	}
	r.waiting[id] = q
	return id, nil
}

// forget gives up, under the lock, what waited too long.
func (r *relay) forget(now time.Time) {
	r.swept = now
	for id, q := range r.waiting {
		if now.Sub(q.asked) > dockerTimeout {
			delete(r.waiting, id)
		}
	}
}

// read passes answers back until nobody has asked for some time: a goroutine for each query would take much longer.
func (r *relay) read() {
	var err error
	for r.more(err) {
		err = r.receive()
	}
}

// more reports whether to read on, after the error of the last time.
func (r *relay) more(err error) bool {
	now := time.Now()
	r.mu.Lock()
	defer r.mu.Unlock()
	if errors.Is(err, os.ErrDeadlineExceeded) {
		r.forget(now)
	} else if err != nil { // Docker's resolver is gone, or we are
		for _, q := range r.waiting {
			r.answer(serverFailure(q.query), q.client)
		}
		clear(r.waiting)
	}
	if len(r.waiting) == 0 && (err != nil || r.ended) {
		r.waiting = nil
		return false
	}
	if r.until.Sub(now) < dockerTimeout/2 {
		r.until = now.Add(dockerTimeout)
		_ = r.docker.SetReadDeadline(r.until)
	}
	return true
}

func (r *relay) receive() error {
	if err := waitReadable(r.docker); err != nil {
		return err
	}
	buffer := buffers.Get().(*[maxUDP]byte)
	defer buffers.Put(buffer)
	n, err := r.docker.Read(buffer[:])
	if err != nil || n < 2 {
		return err
	}
	id := binary.BigEndian.Uint16(buffer[:])
	r.mu.Lock()
	q, ok := r.waiting[id]
	delete(r.waiting, id)
	r.mu.Unlock()
	if ok {
		binary.BigEndian.PutUint16(buffer[:], q.id())
		r.answer(buffer[:n], q.client)
	}
	return nil
}

// end waits for the last answers, for some time, when nothing is passed on any more.
func (r *relay) end() {
	late := time.AfterFunc(lastAnswers, func() { _ = r.docker.Close() })
	defer late.Stop()
	r.mu.Lock()
	r.ended = true
	if len(r.waiting) == 0 {
		_ = r.docker.SetReadDeadline(time.Now())
	}
	r.mu.Unlock()
	r.reading.Wait()
	_ = r.docker.Close()
}
