package twin

import (
	"bytes"
	"encoding/binary"
	"errors"
	"fmt"
	"io"
	"maps"
	"math/rand/v2"
	"net"
	"net/netip"
	"slices"
	"sync"
	"time"
	"unsafe"

	"github.com/vishvananda/netlink"
	"golang.org/x/sys/unix"
)

// Port is the first of two consecutive ports on which the second container of a stream replies.
const Port = 6000

// A kind describes one type of test datagram. Each datagram starts with a letter for its kind, from A on, and the
// number of its sample.
type kind struct {
	name     string
	flow     int // separate flows, because the fast path carries a flow with a changing TOS only in a tunnel
	size     int // 0 for the largest size that fits the MTU
	ttl, tos int
	segments int // number of UDP GSO segments
}

var kinds = []kind{
	{"small", 0, 60, 64, 0, 1}, {"medium", 0, 500, 64, 0, 1}, {"full", 0, 0, 64, 0, 1}, {"fragments", 0, 3000, 64, 0, 1},
	{"two hops", 0, 60, 2, 0, 1}, {"three hops", 0, 60, 3, 0, 1}, {"segments", 0, 1000, 64, 0, 3},
	{"ECT(0)", 1, 60, 64, 2, 1}, {"ECT(1)", 1, 60, 64, 1, 1}, {"EF and CE", 1, 60, 64, 0xb8 | 3, 1},
}

// Stream is continuous traffic that runs while the hosts are changed. It consists of datagrams of each kind and one TCP
// connection, all with replies.
type Stream struct {
	pair    Pair
	full    int
	clients [2]*net.UDPConn
	servers [2]*net.UDPConn
	tcp     connection
	running sync.WaitGroup

	mu       sync.Mutex
	sample   uint32
	sent     int                   // datagrams of each kind in the current sample
	arrived  map[string]int        // by kind, direction and headers
	draining map[*net.UDPConn]bool // sockets whose latest datagram belongs to the current sample
	trips    int                   // completed TCP exchanges
}

const (
	pace      = 30 * time.Millisecond
	perSample = 25 // enough datagrams to outlast the fast path's cached decisions
)

// Start starts a stream between a pair of containers.
func Start(p Pair) (s *Stream, err error) {
	s = &Stream{pair: p, arrived: map[string]int{}, draining: map[*net.UDPConn]bool{}}

	mtu, err := p.mtu()
	if err != nil {
		return nil, err
	}
	s.full = mtu - 8 - map[bool]int{true: 20, false: 40}[p.A.IP.Is4()]

	if s.tcp, err = p.connect(0, Port); err != nil {
		return nil, err
	}
	for i := range s.clients {
		if s.clients[i], err = p.A.udp(0); err != nil {
			return nil, err
		}
		s.running.Go(func() { s.receive(s.clients[i], p.B.IP) })
	}
	s.running.Go(s.send)
	s.running.Go(s.exchangeTCP)
	return s, s.SetResponder(p.B)
}

// mtu returns the MTU of the interface that has the address of the first container.
func (p Pair) mtu() (mtu int, err error) {
	err = p.A.in(func() error {
		addrs, err := netlink.AddrList(nil, netlink.FAMILY_ALL)
		if err != nil {
			return err
		}

		i := slices.IndexFunc(addrs, func(a netlink.Addr) bool { return a.IP.Equal(p.A.IP.AsSlice()) })
		if i < 0 {
			return fmt.Errorf("no interface has the address %s", p.A.IP)
		}

		link, err := net.InterfaceByIndex(addrs[i].LinkIndex)
		if err != nil {
			return err
		}
		mtu = link.MTU
		return nil
	})
	return mtu, err
}

// SetResponder makes b reply to the datagrams. It must have the same address as the previous responder.
func (s *Stream) SetResponder(b End) error {
	for i, former := range s.servers {
		if former != nil {
			former.Close()
		}
		c, err := b.udp(Port + i)
		if err != nil {
			return err
		}
		s.servers[i] = c
		s.running.Go(func() { s.receive(c, s.pair.A.IP) })
	}
	return nil
}

// Stop stops the stream.
func (s *Stream) Stop() {
	s.tcp.abort()
	for _, c := range slices.Concat(s.clients[:], s.servers[:]) {
		c.Close()
	}
	s.running.Wait()
}

func (s *Stream) datagram(i int, sample uint32) []byte {
	size := kinds[i].size
	if size == 0 {
		size = s.full
	}
	b := bytes.Repeat([]byte{'A' + byte(i)}, size)
	binary.BigEndian.PutUint32(b[1:], sample)
	return b
}

// send sends datagrams at random intervals. If two streams passed one rate limit in lockstep, the later one would
// always find the limit exhausted.
func (s *Stream) send() {
	for {
		time.Sleep(pace/2 + rand.N(pace))
		s.mu.Lock()
		sample := s.sample
		if s.sent++; s.sent > perSample {
			sample = 0
		}
		s.mu.Unlock()
		for i, k := range kinds {
			if err := s.write(k, s.datagram(i, sample)); errors.Is(err, net.ErrClosed) {
				return
			}
		}
	}
}

// write sends a datagram once for each segment of its kind.
func (s *Stream) write(k kind, datagram []byte) (err error) {
	control := s.headers(k)
	writes := k.segments
	if k.segments > 1 && !s.pair.Simple {
		control = append(control, message(unix.SOL_UDP, unix.UDP_SEGMENT, uint16(k.size))...)
		datagram = bytes.Repeat(datagram, k.segments)
		writes = 1
	}

	for range writes {
		_, _, err = s.clients[k.flow].WriteMsgUDPAddrPort(datagram, control, s.pair.B.at(Port+k.flow))
	}
	return err
}

func (s *Stream) headers(k kind) []byte {
	const ect1 = 1
	if s.pair.Simple && k.tos == ect1 {
		k.tos = 0
	}

	if s.pair.A.IP.Is4() {
		return append(message(unix.SOL_IP, unix.IP_TTL, int32(k.ttl)), message(unix.SOL_IP, unix.IP_TOS, int32(k.tos))...)
	}
	return append(message(unix.SOL_IPV6, unix.IPV6_HOPLIMIT, int32(k.ttl)), message(unix.SOL_IPV6, unix.IPV6_TCLASS, int32(k.tos))...)
}

func message(level, name int32, value any) []byte {
	b := make([]byte, unix.CmsgSpace(binary.Size(value)))
	head := (*unix.Cmsghdr)(unsafe.Pointer(&b[0]))
	head.Level, head.Type = level, name
	head.SetLen(unix.CmsgLen(binary.Size(value)))
	_, _ = binary.Encode(b[unix.CmsgLen(0):], binary.NativeEndian, value)
	return b
}

// receive records arriving datagrams, and replies if they come from the first container.
func (s *Stream) receive(c *net.UDPConn, peer netip.Addr) {
	b, control := make([]byte, 1<<16), make([]byte, 128)
	for {
		n, controlLen, _, from, err := c.ReadMsgUDPAddrPort(b, control)
		if err != nil {
			return
		}
		i, sample := int(b[0]-'A')%len(kinds), binary.BigEndian.Uint32(b[1:])
		what := kinds[i].name + " reply"
		if peer == s.pair.A.IP {
			what = kinds[i].name + " request"
			_, _, _ = c.WriteMsgUDPAddrPort(b[:n], s.headers(kinds[i]), from)
		}
		headers, _ := unix.ParseSocketControlMessage(control[:controlLen])
		for _, h := range headers {
			what += fmt.Sprint(" ", h.Data[0])
		}
		if from.Addr() != peer {
			what += " translated"
		}
		if !bytes.Equal(b[:n], s.datagram(i, sample)) {
			what += " corrupted"
		}
		s.mu.Lock()
		if sample == s.sample {
			s.arrived[what] += 3 / kinds[i].segments
			s.draining[c] = true
		} else {
			delete(s.draining, c)
		}
		s.mu.Unlock()
	}
}

// exchangeTCP sends one message at a time, so that segment sizes do not depend on the load.
func (s *Stream) exchangeTCP() {
	b := make([]byte, 4000)
	if s.pair.Simple {
		b = b[:1000]
	}

	for range time.Tick(pace) {
		for _, size := range []int{100, 500, len(b)} {
			for _, way := range [][2]*net.TCPConn{{s.tcp.client, s.tcp.server}, {s.tcp.server, s.tcp.client}} {
				_, err := way[0].Write(b[:size])
				if err == nil {
					_, err = io.ReadFull(way[1], b[:size])
				}
				if err != nil {
					return
				}
			}
		}
		s.mu.Lock()
		s.trips++
		s.mu.Unlock()
	}
}

// Sample describes the traffic that arrived during one short interval.
type Sample struct {
	UDP map[string]int // percentage delivered, by kind, direction, TTL and TOS
	TCP bool           // whether the TCP connection made progress
}

// Sample observes the stream for a short interval.
func (s *Stream) Sample() Sample {
	s.mu.Lock()
	defer s.mu.Unlock()
	s.sample++
	s.sent, s.trips, s.arrived = 0, 0, map[string]int{}
	clear(s.draining)
	for s.sent < perSample+4 || (len(s.draining) > 0 && s.sent < 2*perSample) { // wait for the datagrams in transit
		s.mu.Unlock()
		time.Sleep(2 * pace)
		s.mu.Lock()
	}
	seen := Sample{UDP: map[string]int{}, TCP: s.trips > 0}
	for what, thirds := range s.arrived {
		seen.UDP[what] = 100 * thirds / (3 * perSample)
	}
	return seen
}

// DeliveryRate returns the percentage of all datagrams that arrived.
func (s Sample) DeliveryRate() (sum int) {
	for _, percent := range s.UDP {
		sum += percent
	}
	return sum / (2 * len(kinds))
}

// Differences returns the differences between two samples. A kind of datagram that arrived in only one sample is always
// a difference. Otherwise, the counts may differ by a few datagrams.
func (s Sample) Differences(other Sample) (out []string) {
	if s.TCP != other.TCP {
		out = append(out, fmt.Sprintf("TCP makes progress: %v and %v", s.TCP, other.TCP))
	}
	all := maps.Clone(s.UDP)
	maps.Copy(all, other.UDP)
	for _, what := range slices.Sorted(maps.Keys(all)) {
		if a, b := s.UDP[what], other.UDP[what]; max(a, b)-min(a, b) > 12 || a == 0 || b == 0 {
			out = append(out, fmt.Sprintf("%s: %d and %d %%", what, a, b))
		}
	}
	return out
}
