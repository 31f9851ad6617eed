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

	"golang.org/x/sys/unix"
)

// Port is the first of the two at which the second container of a stream answers.
const Port = 6000

// A kind of datagrams. They begin with a letter that says which, from A on, and the number of their look.
type kind struct {
	name     string
	flow     int // the fast path carries none whose TOS keeps changing, but in a tunnel
	size     int // 0: as the MTU allows
	ttl, tos int
	segments int // that the sender leaves to the link to cut
}

var kinds = []kind{
	{"small", 0, 60, 64, 0, 1}, {"medium", 0, 500, 64, 0, 1}, {"full", 0, 0, 64, 0, 1}, {"fragments", 0, 3000, 64, 0, 1},
	{"two hops", 0, 60, 2, 0, 1}, {"three hops", 0, 60, 3, 0, 1}, {"segments", 0, 1000, 64, 0, 3},
	{"ECT(0)", 1, 60, 64, 2, 1}, {"ECT(1)", 1, 60, 64, 1, 1}, {"EF and CE", 1, 60, 64, 0xb8 | 3, 1},
}

// Stream is traffic that goes on while hosts change: datagrams of each kind and a connection of TCP, all answered.
type Stream struct {
	pair    Pair
	full    int
	asking  [2]*net.UDPConn
	answers [2]*net.UDPConn
	tcp     connection
	running sync.WaitGroup

	mu      sync.Mutex
	look    uint32
	sent    int                   // of each kind, for this look
	arrived map[string]int        // by kind, direction and headers
	behind  map[*net.UDPConn]bool // the last that a socket got was of this look
	trips   int                   // by TCP
}

const (
	pace    = 30 * time.Millisecond
	perLook = 25 // which take longer than the fast path trusts what it has learnt
)

// Start begins a stream.
func Start(p Pair) (s *Stream, err error) {
	s = &Stream{pair: p, arrived: map[string]int{}, behind: map[*net.UDPConn]bool{}}
	if err := p.A.in(func() error {
		link, err := net.InterfaceByName("eth0")
		if err == nil {
			s.full = link.MTU - 8 - map[bool]int{true: 20, false: 40}[p.A.IP.Is4()]
		}
		return err
	}); err != nil {
		return nil, err
	}
	if s.tcp, err = p.connect(0, Port); err != nil {
		return nil, err
	}
	for i := range s.asking {
		if s.asking[i], err = p.A.udp(0); err != nil {
			return nil, err
		}
		s.running.Go(func() { s.receive(s.asking[i], p.B.IP) })
	}
	s.running.Go(s.send)
	s.running.Go(s.talk)
	return s, s.Answer(p.B)
}

// Answer has another container with the same address answer the datagrams.
func (s *Stream) Answer(b End) error {
	for i, former := range s.answers {
		if former != nil {
			former.Close()
		}
		c, err := b.udp(Port + i)
		if err != nil {
			return err
		}
		s.answers[i] = c
		s.running.Go(func() { s.receive(c, s.pair.A.IP) })
	}
	return nil
}

// Stop ends it.
func (s *Stream) Stop() {
	s.tcp.abort()
	for _, c := range slices.Concat(s.asking[:], s.answers[:]) {
		c.Close()
	}
	s.running.Wait()
}

func (s *Stream) datagram(i int, look uint32) []byte {
	size := kinds[i].size
	if size == 0 {
		size = s.full
	}
	b := bytes.Repeat([]byte{'A' + byte(i)}, size)
	binary.BigEndian.PutUint32(b[1:], look)
	return b
}

// send keeps no beat: of two streams that pass one limit in step, the later one would always find that used up.
func (s *Stream) send() {
	for {
		time.Sleep(pace/2 + rand.N(pace))
		s.mu.Lock()
		look := s.look
		if s.sent++; s.sent > perLook {
			look = 0
		}
		s.mu.Unlock()
		for i, k := range kinds {
			control := s.headers(k)
			if k.segments > 1 {
				control = append(control, message(unix.SOL_UDP, unix.UDP_SEGMENT, uint16(k.size))...)
			}
			_, _, err := s.asking[k.flow].WriteMsgUDPAddrPort(bytes.Repeat(s.datagram(i, look), k.segments), control, s.pair.B.at(Port+k.flow))
			if errors.Is(err, net.ErrClosed) {
				return
			}
		}
	}
}

func (s *Stream) headers(k kind) []byte {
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

// receive notes what arrives, and answers the first container.
func (s *Stream) receive(c *net.UDPConn, peer netip.Addr) {
	b, control := make([]byte, 1<<16), make([]byte, 128)
	for {
		n, told, _, from, err := c.ReadMsgUDPAddrPort(b, control)
		if err != nil {
			return
		}
		i, look := int(b[0]-'A')%len(kinds), binary.BigEndian.Uint32(b[1:])
		what := kinds[i].name + " reply"
		if peer == s.pair.A.IP {
			what = kinds[i].name + " request"
			_, _, _ = c.WriteMsgUDPAddrPort(b[:n], s.headers(kinds[i]), from)
		}
		headers, _ := unix.ParseSocketControlMessage(control[:told])
		for _, h := range headers {
			what += fmt.Sprint(" ", h.Data[0])
		}
		if from.Addr() != peer {
			what += " translated"
		}
		if !bytes.Equal(b[:n], s.datagram(i, look)) {
			what += " corrupted"
		}
		s.mu.Lock()
		if look == s.look {
			s.arrived[what] += 3 / kinds[i].segments
			s.behind[c] = true
		} else {
			delete(s.behind, c)
		}
		s.mu.Unlock()
	}
}

// talk sends one message at a time, so that segments have the same sizes whatever the load.
func (s *Stream) talk() {
	b := make([]byte, 4000)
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

// Seen is what arrived in a moment.
type Seen struct {
	UDP map[string]int // percent, by kind, direction, TTL and TOS
	TCP bool           // it goes on
}

// Look watches the stream for a moment.
func (s *Stream) Look() Seen {
	s.mu.Lock()
	defer s.mu.Unlock()
	s.look++
	s.sent, s.trips, s.arrived = 0, 0, map[string]int{}
	clear(s.behind)
	for s.sent < perLook+4 || len(s.behind) > 0 && s.sent < 2*perLook { // the last ones are on their way
		s.mu.Unlock()
		time.Sleep(2 * pace)
		s.mu.Lock()
	}
	seen := Seen{UDP: map[string]int{}, TCP: s.trips > 0}
	for what, thirds := range s.arrived {
		seen.UDP[what] = 100 * thirds / (3 * perLook)
	}
	return seen
}

// Share is the percentage of all datagrams that arrived.
func (s Seen) Share() (sum int) {
	for _, percent := range s.UDP {
		sum += percent
	}
	return sum / (2 * len(kinds))
}

// Differences lists them. What arrives at one only is a difference, however rare; shares may differ by a few datagrams.
func (s Seen) Differences(other Seen) (out []string) {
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
