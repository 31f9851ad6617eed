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

// Names provides the DNS data for the networks of a sandbox. It is implemented in package names. Its methods are called
// concurrently for every query. While a call for a UDP query blocks, all other UDP queries wait.
type Names interface {
	// Lookup returns the IPv4 or IPv6 addresses of a name, in any order. The server does not modify the slice. known is
	// true if the name exists, even without an address of that family. The name is passed as the client wrote it,
	// without the trailing dot.
	Lookup(name string, v6 bool) (addrs []netip.Addr, known bool)
	// Reverse returns the name for an address without the trailing dot, or "" if the address is unknown.
	Reverse(addr netip.Addr) string
	// Covers reports whether an address belongs to an isthmus network of the sandbox. It never waits.
	Covers(addr netip.Addr) bool
}

// Learner is optionally implemented by Names.
type Learner interface {
	// IsPending reports whether the right answer for a name is not known yet. The server then drops the query, so that the client
	// repeats it.
	IsPending(name string) bool
}

// Config configures a server. New takes ownership of the sockets.
type Config struct {
	UDP *net.UDPConn
	TCP *net.TCPListener
	// Source is the control message that sets the source address of UDP replies. If it is empty, replies come from the
	// socket's address.
	Source []byte
	// Docker is a UDP socket that is connected to Docker's resolver. DialDocker opens another connection to the same
	// resolver, in the network "tcp4" or "udp4".
	Docker     *net.UDPConn
	DialDocker func(ctx context.Context, network string) (net.Conn, error)
	Names      Names
	Queries    *Queries // query counters; may be nil
	Log        logrus.FieldLogger
	// Zone makes the server authoritative for Domain. Such a server forwards nothing, and needs neither Docker nor Names.
	Zone Zone
}

func (c Config) answer(message []byte, tcp bool) (reply []byte, forward bool) {
	if c.Zone != nil {
		return c.Zone.answer(message, tcp), false
	}

	return answer(c.Names, message, tcp)
}

// Server is the DNS server of one sandbox, or of the host.
type Server struct {
	cfg       Config
	forwarder forwarder
}

// Queries contains query counters, which several servers can share.
type Queries struct {
	Answered  atomic.Uint64 // answered by the plugin
	Forwarded atomic.Uint64 // forwarded to Docker's resolver
}

// count counts a query, given the results of answer.
func (q *Queries) count(reply []byte, forward bool) {
	switch {
	case q == nil:
	case forward:
		q.Forwarded.Add(1)
	case reply != nil:
		q.Answered.Add(1)
	}
}

// New returns a Server. Call Run to start it.
func New(cfg Config) *Server {
	s := &Server{cfg: cfg}
	s.forwarder = forwarder{docker: cfg.Docker, answer: func(reply []byte, client netip.AddrPort) {
		shortenTTLs(cfg.Names, reply)
		s.send(reply, client)
	}}
	return s
}

// shutdownGrace is how long a server keeps reading after it is told to stop. Queries that were already redirected to it
// would otherwise be lost.
const shutdownGrace = 50 * time.Millisecond

// Run serves queries until ctx is canceled or a socket is closed; neither is an error. After ctx is canceled, it still
// answers the queries that it has already received. Before returning, it closes all sockets and waits for all of its
// goroutines.
func (s *Server) Run(ctx context.Context) error {
	defer context.AfterFunc(ctx, func() {
		end := time.Now().Add(shutdownGrace)
		_, _ = s.cfg.UDP.SetReadDeadline(end), s.cfg.TCP.SetDeadline(end)
	})()
	var running sync.WaitGroup
	var tcpErr error
	running.Go(func() { tcpErr = s.runProtocol(s.serveTCP) })
	udpErr := s.runProtocol(s.serveUDP)
	if s.cfg.Zone == nil {
		s.forwarder.shutdown()
	}
	running.Wait()
	s.close()
	return errors.Join(udpErr, tcpErr)
}

// runProtocol runs the serve loop of one protocol. If the loop ends for any reason other than the shutdown deadline,
// the other protocol is stopped as well.
func (s *Server) runProtocol(serve func() error) error {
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

// send sends a UDP reply. Errors are ignored, because the client retries.
func (s *Server) send(reply []byte, client netip.AddrPort) {
	_, _, _ = s.cfg.UDP.WriteMsgUDPAddrPort(reply, s.cfg.Source, client)
}

// serveUDP answers queries sequentially. This is faster than starting a goroutine for each query, and limits the
// resources that a flood can consume.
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
	reply, forward := s.cfg.answer(buffer[:n], false)
	s.cfg.Queries.count(reply, forward)
	if forward {
		err := s.forwarder.forward(buffer[:n], client)
		if errors.Is(err, syscall.EPERM) {
			return ErrBlocked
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

// buffers is a pool of buffers that fit any UDP packet. A buffer is taken only when a packet is ready to be read.
var buffers = sync.Pool{New: func() any { return new([maxUDP]byte) }}

// waitReadable blocks until a packet or an error can be read, without holding a buffer.
func waitReadable(conn syscall.Conn) error {
	raw, err := conn.SyscallConn()
	if err != nil {
		return err
	}
	return raw.Read(func(fd uintptr) bool {
		// An error from poll is reported by the read that follows.
		n, err := unix.Poll([]unix.PollFd{{Fd: int32(fd), Events: unix.POLLIN}}, 0)
		hasFailed := err != nil && err != unix.EINTR

		return n != 0 || hasFailed
	})
}

const (
	// maxQuery is the size of the largest query that the server accepts. It is ample for one name and some options, and
	// is also the size that every path carries without fragmentation.
	maxQuery = 1232
	// maxUDP is the largest payload of a UDP packet over IPv4.
	maxUDP = 65507
)

// answer returns the reply to a client's message, or sets forward if Docker's resolver must answer it. If there is no
// reply and forward is false, the message should be dropped. The reply may reuse the memory of message.
func answer(names Names, message []byte, tcp bool) (reply []byte, forward bool) {
	var query dns.Msg
	err := query.Unpack(message)
	switch {
	case len(message) < 12 || query.Response:
		return nil, false
	case query.Opcode != dns.OpcodeQuery && len(message) <= maxQuery:
		return nil, true
	case err != nil || len(message) > maxQuery || len(query.Question) != 1 || countOptions(&query) > 1:
		query.Question, query.Extra = nil, nil // these sections may be malformed
		return pack(respond(&query, dns.RcodeFormatError), message), false
	}
	if l, ok := names.(Learner); ok && l.IsPending(unescape(strings.TrimSuffix(query.Question[0].Name, "."))) {
		return nil, false
	}
	records, known := lookup(names, query.Question[0])
	if !known {
		return nil, true
	}
	opt := query.IsEdns0()
	if opt != nil && opt.Version() != 0 {
		return pack(respond(&query, dns.RcodeBadVers), message), false
	}
	response := respond(&query, dns.RcodeSuccess)
	response.Answer = records
	response.Truncate(replySize(opt, tcp, maxUDP))
	return pack(response, message), false
}

// replySize returns the size of the largest reply that a client may get.
func replySize(opt *dns.OPT, tcp bool, udpLimit int) int {
	switch {
	case tcp:
		return dns.MaxMsgSize
	case opt != nil:
		return min(int(opt.UDPSize()), udpLimit)
	}

	return dns.MinMsgSize
}

// serverFailure returns a SERVFAIL reply for a query that could not be forwarded.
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
	// Without this flag, glibc treats an empty answer as a referral and queries the next server.
	response.RecursionAvailable = true
	if opt := query.IsEdns0(); opt != nil {
		response.SetEdns0(maxQuery, opt.Do())
	}
	return response
}

// pack encodes a response, using memory as the buffer if it is large enough.
func pack(response *dns.Msg, memory []byte) []byte {
	packed, err := response.PackBuffer(memory[:cap(memory)])
	if err != nil { // a container's name cannot be encoded in DNS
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

// lookup returns the records that answer a question. It handles only the record types that Docker's resolver also
// answers itself (moby, daemon/libnetwork/resolver.go, serveDNS). A known name may have no records of the requested
// type.
//
// Other types are forwarded even for a known name, because a real domain of that name may exist. For example, a proxy
// container may have domain names as aliases, while a client that requests a certificate looks up the SOA and TXT
// records of those domains.
func lookup(names Names, q dns.Question) (records []dns.RR, known bool) {
	name := unescape(strings.TrimSuffix(q.Name, "."))
	isInternetClass := q.Qclass == dns.ClassINET || q.Qclass == dns.ClassANY
	if name == "" || !isInternetClass {
		return nil, false
	}
	switch q.Qtype {
	case dns.TypeA, dns.TypeAAAA:
		var addrs []netip.Addr
		addrs, known = names.Lookup(name, q.Qtype == dns.TypeAAAA)
		records = appendAddrs(records, q.Name, addrs)
		// Many clients use only the first address, so shuffle to spread the load.
		rand.Shuffle(len(records), func(i, j int) { records[i], records[j] = records[j], records[i] })
	case dns.TypeMX: // an empty answer makes mailers use the address records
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

// unescape decodes the zone file escapes (\X and \DDD) that the dns library uses in names.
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

// parseReverse returns the address that a name in in-addr.arpa or ip6.arpa represents.
func parseReverse(name string) (netip.Addr, bool) {
	var text string
	if digits, ok := strings.CutSuffix(name, ".in-addr.arpa"); ok {
		labels := strings.Split(digits, ".")
		slices.Reverse(labels)
		text = strings.Join(labels, ".")
	} else if digits, ok := strings.CutSuffix(name, ".ip6.arpa"); ok && len(digits) == 63 {
		// The hex digits are at the even positions, in reverse order.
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
	// An address has exactly one reverse name, so a round trip detects any other malformation.
	back, err := dns.ReverseAddr(addr.String())
	return addr, err == nil && back == name+"."
}
