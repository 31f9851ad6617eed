// Package echo sends ICMP echo requests from a network namespace.
package echo

import (
	"errors"
	"math/rand/v2"
	"net"
	"net/netip"
	"os"
	"time"

	"golang.org/x/net/icmp"
	"golang.org/x/net/ipv4"
	"golang.org/x/net/ipv6"
	"golang.org/x/sys/unix"

	"github.com/isthmus-net/isthmus/internal/ipconv"
	"github.com/isthmus-net/isthmus/internal/sandbox"
)

// Request is one echo request.
type Request struct {
	Src  netip.Addr // zero lets the kernel choose
	Dst  netip.Addr
	Data []byte
}

// Padding returns the data with which a request to an address has the given IP packet size.
func Padding(to netip.Addr, size int) []byte {
	headers := ipv6.HeaderLen + 8
	if to.Is4() {
		headers = ipv4.HeaderLen + 8
	}

	return make([]byte, max(0, size-headers))
}

// Session sends requests of one address family, with fragmentation disabled. The sequence number of a request is its index.
type Session struct {
	// Took has the time from Open to the reply for each request, or 0 if no reply has arrived.
	Took []time.Duration

	conn     *net.IPConn
	requests []Request
	is4      bool
	id       int
	opened   time.Time
}

// Open opens a socket for at least one request, in the network namespace with the file descriptor ns.
func Open(ns int, requests []Request) (*Session, error) {
	s := &Session{Took: make([]time.Duration, len(requests)), requests: requests, is4: requests[0].Dst.Is4(), id: rand.IntN(1 << 16)}

	network := "ip6:ipv6-icmp"
	if s.is4 {
		network = "ip4:icmp"
	}

	err := sandbox.Enter(ns, func() (err error) {
		s.conn, err = net.ListenIP(network, nil)
		return err
	})
	if err != nil {
		return nil, err
	}

	if err := errors.Join(s.acceptOnlyReplies(), s.setOptions()); err != nil {
		return nil, errors.Join(err, s.Close())
	}

	s.opened = time.Now()

	return s, nil
}

func (s *Session) acceptOnlyReplies() error {
	if s.is4 {
		var only ipv4.ICMPFilter
		only.SetAll(true)
		only.Accept(ipv4.ICMPTypeEchoReply)

		return ipv4.NewPacketConn(s.conn).SetICMPFilter(&only)
	}

	var only ipv6.ICMPFilter
	only.SetAll(true)
	only.Accept(ipv6.ICMPTypeEchoReply)

	return ipv6.NewPacketConn(s.conn).SetICMPFilter(&only)
}

// setOptions disables fragmentation, and makes room for the replies that arrive while requests are still being sent. The
// kernel charges up to one page per reply. If the host itself runs in a container, net.core.rmem_max limits the buffer.
func (s *Session) setOptions() error {
	raw, err := s.conn.SyscallConn()
	if err != nil {
		return err
	}

	var failed error
	err = raw.Control(func(fd uintptr) {
		size := max(len(s.requests), 64) * 4096
		if unix.SetsockoptInt(int(fd), unix.SOL_SOCKET, unix.SO_RCVBUFFORCE, size) != nil {
			_ = unix.SetsockoptInt(int(fd), unix.SOL_SOCKET, unix.SO_RCVBUF, size)
		}

		if s.is4 {
			failed = unix.SetsockoptInt(int(fd), unix.IPPROTO_IP, unix.IP_MTU_DISCOVER, unix.IP_PMTUDISC_PROBE)
		} else {
			failed = unix.SetsockoptInt(int(fd), unix.IPPROTO_IPV6, unix.IPV6_MTU_DISCOVER, unix.IPV6_PMTUDISC_PROBE)
		}
	})

	return errors.Join(err, failed)
}

// Close closes the socket, and ends a concurrent Exchange.
func (s *Session) Close() error { return s.conn.Close() }

// Exchange sends the unanswered requests with indexes from first to before end. It then receives replies until all requests
// before end are answered, or for the duration wait. It returns how many of those are unanswered.
func (s *Session) Exchange(first, end int, wait time.Duration) (unanswered int) {
	for i, took := range s.Took[:end] {
		if took != 0 {
			continue
		}

		unanswered++
		if i >= first {
			s.send(i)
		}
	}

	unanswered = s.receive(unanswered, end, wait)

	// Replies count even if this process was too busy to read them in time. Otherwise, an overloaded host would consider
	// healthy hosts failed.
	for late := 0; late < maxLateReads && unanswered > 0 && s.hasUnread(); late++ {
		unanswered = s.receive(unanswered, end, lateReadTime)
	}

	return unanswered
}

// These limits end an exchange even while the replies for another program keep arriving.
const (
	maxLateReads = 20
	lateReadTime = 5 * time.Millisecond
)

// receive reads replies to the requests before end for the duration wait, and returns how many remain unanswered.
func (s *Session) receive(unanswered, end int, wait time.Duration) int {
	buffer := make([]byte, 1<<16)
	_ = s.conn.SetReadDeadline(time.Now().Add(wait)) // fails only on a closed socket

	for unanswered > 0 {
		n, from, err := s.conn.ReadFromIP(buffer)
		if errors.Is(err, os.ErrDeadlineExceeded) || errors.Is(err, net.ErrClosed) {
			break
		}

		// Other errors concern a single request.
		if err == nil && s.record(buffer[:n], ipconv.Addr(from.IP), end) {
			unanswered--
		}
	}

	return unanswered
}

// hasUnread reports whether the socket's queue contains a packet.
func (s *Session) hasUnread() bool {
	raw, err := s.conn.SyscallConn()
	if err != nil {
		return false
	}

	var size int
	_ = raw.Control(func(fd uintptr) { size, _ = unix.IoctlGetInt(int(fd), unix.SIOCINQ) }) // After an error, size is 0.

	return size > 0
}

// send ignores errors, so a request that cannot be sent counts as lost.
func (s *Session) send(i int) {
	r := s.requests[i]

	m := icmp.Message{Type: ipv6.ICMPTypeEchoRequest, Body: &icmp.Echo{ID: s.id, Seq: i, Data: r.Data}}
	control := (&ipv6.ControlMessage{Src: r.Src.AsSlice()}).Marshal()
	if s.is4 {
		m.Type = ipv4.ICMPTypeEcho
		control = (&ipv4.ControlMessage{Src: r.Src.AsSlice()}).Marshal()
	}

	if b, err := m.Marshal(nil); err == nil { // The kernel computes the ICMPv6 checksum.
		_, _, _ = s.conn.WriteMsgIP(b, control, &net.IPAddr{IP: r.Dst.AsSlice()})
	}
}

// record reports whether a message is the first reply to a request before end.
func (s *Session) record(message []byte, from netip.Addr, end int) bool {
	var reply icmp.Type = ipv6.ICMPTypeEchoReply
	if s.is4 {
		reply = ipv4.ICMPTypeEchoReply
	}

	m, err := icmp.ParseMessage(reply.Protocol(), message)
	if err != nil || m.Type != reply {
		return false
	}

	e, isEcho := m.Body.(*icmp.Echo)
	isOurs := isEcho && e.ID == s.id && e.Seq < end && s.requests[e.Seq].Dst == from
	if !isOurs || s.Took[e.Seq] != 0 {
		return false
	}

	s.Took[e.Seq] = max(1, time.Since(s.opened))

	return true
}
