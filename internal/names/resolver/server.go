package resolver

import (
	"context"
	"errors"
	"fmt"
	"math/rand/v2"
	"net"
	"net/netip"
	"os"
	"slices"
	"strconv"
	"strings"
	"sync"
	"sync/atomic"
	"syscall"
	"time"

	"github.com/miekg/dns"
	"github.com/sirupsen/logrus"
	"golang.org/x/sys/unix"
)

// Names answers for the containers on the networks of a sandbox: liveView in package names. Its methods are
// called at the same time, for each query. While one waits, so do all queries by UDP.
type Names interface {
	// Lookup returns the addresses of one family that a name has, in any order; they
	// are not changed. known is true also when it has none of that family. The name
	// is as the client wrote it, without the final dot.
	Lookup(name string, v6 bool) (addrs []netip.Addr, known bool)
	// Reverse returns the name of an address, without the final dot; empty: unknown.
	Reverse(addr netip.Addr) string
	// Covers reports whether an address belongs to an isthmus network of the sandbox. It never waits.
	Covers(addr netip.Addr) bool
}

// Config has what a server needs in its sandbox. The sockets belong to the server from New on.
type Config struct {
	UDP *net.UDPConn
	TCP *net.TCPListener
	// Source is the control message of answers by UDP, which says from where they leave. Empty: from the socket's address.
	Source []byte
	// Docker is connected to Docker's resolver by UDP, and DialDocker connects to it by TCP.
	Docker     *net.UDPConn
	DialDocker func(ctx context.Context) (net.Conn, error)
	Names      Names
	Queries    *Queries // counts them; may be nil
	Log        logrus.FieldLogger
}

// Server is the DNS server of one sandbox.
type Server struct {
	cfg       Config
	forwarder forwarder
}

// Queries counts those of many servers.
type Queries struct {
	Answered atomic.Uint64 // by us
	Passed   atomic.Uint64 // on to Docker's resolver
}

// count counts a query after answer.
func (q *Queries) count(reply []byte, pass bool) {
	switch {
	case q == nil:
	case pass:
		q.Passed.Add(1)
	case reply != nil:
		q.Answered.Add(1)
	}
}

// New returns a server that Run starts.
func New(cfg Config) *Server {
	s := &Server{cfg: cfg}
	s.forwarder = forwarder{docker: cfg.Docker, answer: func(reply []byte, client netip.AddrPort) {
		shortenTTLs(cfg.Names, reply)
		s.send(reply, client)
	}}
	return s
}

// arrived is how long queries may still come in when the server ends: they were sent before, and nobody else has them.
const arrived = 50 * time.Millisecond

// Run serves until ctx ends, and then who has asked already, or until somebody closes a socket. Neither is an error. It closes
// all sockets, and leaves no goroutine behind.
func (s *Server) Run(ctx context.Context) error {
	defer context.AfterFunc(ctx, func() {
		end := time.Now().Add(arrived)
		_, _ = s.cfg.UDP.SetReadDeadline(end), s.cfg.TCP.SetDeadline(end)
	})()
	var running sync.WaitGroup
	var tcpErr error
	running.Go(func() { tcpErr = s.until(s.serveTCP) })
	udpErr := s.until(s.serveUDP)
	s.forwarder.end()
	running.Wait()
	s.close()
	return errors.Join(udpErr, tcpErr)
}

// until serves by one protocol. If that ends before its time, so does the other.
func (s *Server) until(serve func() error) error {
	err := serve()
	if errors.Is(err, os.ErrDeadlineExceeded) {
		return nil
	}
	s.close()
	if errors.Is(err, net.ErrClosed) {
		return nil
	}
	return err
}

func (s *Server) close() {
	_, _ = s.cfg.UDP.Close(), s.cfg.TCP.Close()
}

// send sends an answer by UDP. If that fails, the client asks again.
func (s *Server) send(reply []byte, client netip.AddrPort) {
	_, _, _ = s.cfg.UDP.WriteMsgUDPAddrPort(reply, s.cfg.Source, client)
}

// serveUDP answers one query after the other: that takes less time than to start a
// goroutine, and bounds what a flood can use.
func (s *Server) serveUDP() error {
	for {
		if err := s.receive(); err != nil {
			return err
		}
	}
}

func (s *Server) receive() error {
	if err := waitReadable(s.cfg.UDP); err != nil {
		return err
	}
	buffer := buffers.Get().(*[maxUDP]byte)
	defer buffers.Put(buffer)
	n, client, err := s.cfg.UDP.ReadFromUDPAddrPort(buffer[:])
	if err != nil {
		return fmt.Errorf("read DNS query: %w", err)
	}
	reply, pass := answer(s.cfg.Names, buffer[:n], false)
	s.cfg.Queries.count(reply, pass)
	if pass {
		err := s.forwarder.pass(buffer[:n], client)
		if errors.Is(err, syscall.EPERM) {
			return ErrRefused
		}
		if err != nil {
			reply = serverFailure(buffer[:n])
		}
	}
	if reply != nil {
		s.send(reply, client)
	}
	return nil
}

// buffers hold packets of any size. Only who has a packet to read takes one.
var buffers = sync.Pool{New: func() any { return new([maxUDP]byte) }}

// waitReadable waits until a packet or an error can be read, which needs no buffer.
func waitReadable(conn syscall.Conn) error {
	raw, err := conn.SyscallConn()
	if err != nil {
		return err
	}
	return raw.Read(func(fd uintptr) bool {
		// Errors of poll show again when somebody reads.
		n, err := unix.Poll([]unix.PollFd{{Fd: int32(fd), Events: unix.POLLIN}}, 0)
		return n != 0 || err != nil && err != unix.EINTR
	})
}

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
