package transport

import (
	"context"
	"crypto/hmac"
	"crypto/rand"
	"crypto/sha256"
	"encoding/binary"
	"encoding/hex"
	"errors"
	"fmt"
	"net/netip"
	"os"
	"syscall"
	"time"

	"golang.org/x/sys/unix"

	"github.com/isthmus-net/isthmus/internal/cluster"
)

// A trial shows what the path to a host carries. It is a datagram of
//
//	magic 4 | kind 1 | length 2 | nonce 8 | HMAC-SHA256 32 | host 16 | zeros up to length
//
// and is answered with
//
//	magic 4 | kind 1 | length 2 | nonce 8 | records 8 | carries 2 | tunnels 3 × 2 | HMAC-SHA256 32
//
// which is no longer, so that a forged source gains nothing. The first release sends zeros for
// the host, and neither it nor the answer to it has records, carries and tunnels.
//
// Those of a series (see Count) have a number at the end of the nonce, and as answer
//
//	magic 4 | kind 1 | length 2 | nonce 8 | arrived 2 | HMAC-SHA256 32
//
// Releases before them do not answer these. What a series showed is told in the end, in the same form with
// sent 2 | arrived 2 | back 2 | microseconds of a round trip 4.
const (
	trialMagic  = ownMagic + "p"
	trialAsk    = 'p'
	trialAck    = 'a' // of or to the first release
	trialAnswer = 'A'
	trialTunnel = 't' // comes as a frame of an overlay, and is not answered
	trialCount  = 'c' // one of a series, which comes by either way, and is answered by the same
	trialListen = 'l' // long segments of TCP follow by the overlay that it came by, see SendSegments
	trialGot    = 'g' // answers both
	trialTold   = 'T' // what a series showed
	trialHead   = 4 + 1 + 2 + 8
	trialShort  = trialHead + sha256.Size // length of an acknowledgement
	trialNamed  = trialShort + 16         // length of a trial that says who asks

	trialTries = 3
	trialWait  = 300 * time.Millisecond
)

type trial struct {
	kind   byte
	length uint16 // of the asking datagram's UDP payload
	nonce  [8]byte
	host   [16]byte // that asks. No secret proves it: it only chooses of whom the answer tells
	answer Answer
	got    uint16 // trials of the series that arrived so far
	count  Count  // without From
}

// asks reports whether a kind has the length that it says, and names who asks.
func asks(kind byte) bool {
	return kind == trialAsk || kind == trialTunnel || kind == trialCount || kind == trialListen
}

// Answer is what a host tells another one that tries the path to it.
type Answer struct {
	Told    bool   // false: it is of the first release, which tells nothing
	Records uint64 // how new the asker's records are there, as the asker counts
	Carries int    // the largest packet that got from there to the asker; 0: that is not known
	// Tunnels has for each of the global Tunnels how long ago something of the asker came there by it. On the wire it has
	// milliseconds, up to a minute.
	Tunnels [len(Tunnels)]time.Duration
}

func isTrial(b []byte) bool { return len(b) >= 4 && string(b[:4]) == trialMagic }

func (p trial) encode(key []byte) []byte {
	b := make([]byte, 0, max(trialShort, int(p.length)))
	b = append(b, trialMagic...)
	b = append(b, p.kind)
	b = binary.BigEndian.AppendUint16(b, p.length)
	b = append(b, p.nonce[:]...)
	if p.kind == trialAnswer {
		b = binary.BigEndian.AppendUint64(b, p.answer.Records)
		b = binary.BigEndian.AppendUint16(b, uint16(p.answer.Carries))
		for _, ago := range p.answer.Tunnels {
			b = binary.BigEndian.AppendUint16(b, uint16(min(ago.Milliseconds(), 1<<16-1)))
		}
	}
	if p.kind == trialGot {
		b = binary.BigEndian.AppendUint16(b, p.got)
	}
	if p.kind == trialTold {
		for _, n := range []int{p.count.Sent, p.count.Arrived, p.count.Back} {
			b = binary.BigEndian.AppendUint16(b, uint16(n))
		}
		b = binary.BigEndian.AppendUint32(b, uint32(p.count.Trip.Microseconds()))
	}
	b = append(b, trialMAC(key, b)...)
	if asks(p.kind) {
		b = b[:p.length]
		copy(b[trialShort:], p.host[:])
	}
	return b
}

func trialMAC(key, head []byte) []byte {
	mac := hmac.New(sha256.New, key)
	mac.Write(head)
	return mac.Sum(nil)
}

// parseTrial accepts only what encode makes with the same key.
func parseTrial(key, b []byte) (trial, bool) {
	if len(b) < trialShort || !isTrial(b) {
		return trial{}, false
	}
	p, signed, fits := trial{kind: b[4], length: binary.BigEndian.Uint16(b[5:]), nonce: [8]byte(b[7:])}, trialHead, false
	switch p.kind {
	case trialAsk, trialTunnel, trialCount, trialListen:
		fits = len(b) > trialShort && len(b) == int(p.length)
		if len(b) >= trialNamed {
			p.host = [16]byte(b[trialShort:])
		}
	case trialAck:
		fits = len(b) == trialShort
	case trialGot:
		signed += 2
		fits = len(b) == signed+sha256.Size
		p.got = binary.BigEndian.Uint16(b[trialHead:])
	case trialTold:
		signed += 3*2 + 4
		if fits = len(b) == signed+sha256.Size; fits {
			for i, n := range []*int{&p.count.Sent, &p.count.Arrived, &p.count.Back} {
				*n = int(binary.BigEndian.Uint16(b[trialHead+2*i:]))
			}
			p.count.Trip = time.Duration(binary.BigEndian.Uint32(b[trialHead+6:])) * time.Microsecond
		}
	case trialAnswer:
		signed += 8 + 2 + 2*len(Tunnels)
		fits = len(b) == signed+sha256.Size
		p.answer = Answer{Told: true, Records: binary.BigEndian.Uint64(b[trialHead:]), Carries: int(binary.BigEndian.Uint16(b[trialHead+8:]))}
		for i := range p.answer.Tunnels {
			p.answer.Tunnels[i] = time.Duration(binary.BigEndian.Uint16(b[trialHead+10+2*i:])) * time.Millisecond
		}
	}
	if !fits || !hmac.Equal(trialMAC(key, b[:signed]), b[signed:signed+sha256.Size]) {
		return trial{}, false
	}
	return p, true
}

// answerTrial answers a trial from the address that it was sent to.
func (t *Transport) answerTrial(b, oob []byte, from netip.AddrPort) {
	p, key, ok := t.ring.parseTrial(b)
	asker := cluster.HostID(hex.EncodeToString(p.host[:]))
	switch {
	case ok && p.kind == trialGot:
		t.answers.tell(p, from.Addr())
		return
	case ok && p.kind == trialTold:
		t.told(p)
		return
	case ok && p.kind == trialCount:
		by := "direct"
		if from.Addr() == cluster.TunnelAddr(asker) {
			by = "wireguard"
		}
		p.kind, p.got = trialGot, t.arrivals.count(p.nonce, asker, by)
	case !ok || p.kind != trialAsk:
		return
	case p.host == [16]byte{}:
		p.kind = trialAck
	default:
		p.kind, p.answer = trialAnswer, t.tell(asker)
	}
	own, ifindex := t.udp.destination(oob)
	if !own.IsLinkLocalUnicast() {
		ifindex = 0 // the way back is the routes' choice
	}
	if err := t.udp.send(p.encode(key), own, ifindex, from); err != nil {
		t.log.WithField("peer", from).WithError(err).Debug("answer an MTU probe")
	}
}

// headers is what IP and UDP add to a payload.
func headers(a netip.Addr) int {
	if a.Unmap().Is4() {
		return 20 + 8
	}
	return 40 + 8
}

// TryMTU sends a datagram that is an IP packet of exactly size bytes, never
// fragmented, and waits for the
// peer to answer it: at most three tries within 0.9 s, or ctx. Without an error
// the path to the peer carries packets of that size. Of the way back only the
// answer tells.
func (t *Transport) TryMTU(ctx context.Context, to netip.AddrPort, size int) (Answer, error) {
	to = unmap(to)
	answer, err := t.tryMTU(ctx, to, size, neverFragment)
	if err != nil {
		return answer, fmt.Errorf("probe %s with a packet of %d bytes: %w", to, size, err)
	}
	return answer, nil
}

func (t *Transport) tryMTU(ctx context.Context, to netip.AddrPort, size int, how func(string, string, syscall.RawConn) error) (none Answer, _ error) {
	length := size - headers(to.Addr())
	if length <= trialShort || size > 65535 {
		return none, fmt.Errorf("size out of range (%d to 65535)", trialShort+headers(to.Addr())+1)
	}
	p := trial{kind: trialAsk, length: uint16(length)}
	rand.Read(p.nonce[:])
	hex.Decode(p.host[:], []byte(t.host))
	datagram := p.encode(t.keys.trial)

	conn, err := dial(ctx, "udp", t.addr.Addr(), to, how)
	if err != nil {
		return none, err
	}
	defer conn.Close()
	defer context.AfterFunc(ctx, func() { conn.Close() })()

	answer := make([]byte, trialNamed) // longer than any
	for try := range trialTries {
		if _, err := conn.Write(datagram); err != nil {
			return none, explainTrial(ctx, to, size, try == 0, err)
		}
		conn.SetReadDeadline(time.Now().Add(trialWait))
		for {
			n, err := conn.Read(answer)
			if errors.Is(err, os.ErrDeadlineExceeded) {
				break
			}
			if err != nil {
				return none, explainTrial(ctx, to, size, false, err)
			}
			if a, _, ok := t.ring.parseTrial(answer[:n]); ok && !asks(a.kind) && a.nonce == p.nonce && a.length == p.length {
				return a.answer, nil
			}
		}
	}
	return none, fmt.Errorf("no answer to %d of them (the path carries less, or a firewall drops UDP port %d)", trialTries, to.Port())
}

// explainTrial translates what the kernel says of a trial. Before anything was
// sent it can only speak of the own link or route, later of what routers reported.
func explainTrial(ctx context.Context, to netip.AddrPort, size int, first bool, err error) error {
	switch {
	case ctx.Err() != nil:
		return ctx.Err()
	case errors.Is(err, syscall.EMSGSIZE) && first:
		return fmt.Errorf("packet of %d bytes exceeds the MTU of the link or the route: %w", size, syscall.EMSGSIZE)
	case errors.Is(err, syscall.EMSGSIZE):
		return fmt.Errorf("packet of %d bytes exceeds the MTU of a link on the path: %w", size, syscall.EMSGSIZE)
	case errors.Is(err, syscall.ECONNREFUSED):
		return fmt.Errorf("nothing listens on UDP port %d there, or a firewall rejects it: %w", to.Port(), syscall.ECONNREFUSED)
	}
	return err
}

// neverFragment makes datagrams leave whole, with DF, or fail. The MTU that a
// route has, or that the kernel remembers, counts for IPv6 alone: there it drops
// the larger packets of tunnels (ip6_fragment in net/ipv6/ip6_output.c).
func neverFragment(network, _ string, c syscall.RawConn) error {
	return control(c, func(fd int) error {
		if network == "udp6" {
			return unix.SetsockoptInt(fd, unix.IPPROTO_IPV6, unix.IPV6_MTU_DISCOVER, unix.IPV6_PMTUDISC_DO)
		}
		return unix.SetsockoptInt(fd, unix.IPPROTO_IP, unix.IP_MTU_DISCOVER, unix.IP_PMTUDISC_PROBE)
	})
}

// likeTunnels lets datagrams of IPv4 be cut into fragments, here and by routers.
func likeTunnels(network, address string, c syscall.RawConn) error {
	if network == "udp6" {
		return neverFragment(network, address, c)
	}
	return control(c, func(fd int) error {
		return unix.SetsockoptInt(fd, unix.IPPROTO_IP, unix.IP_MTU_DISCOVER, unix.IP_PMTUDISC_DONT)
	})
}

// Loses reports whether a tunnel's packets of a size do not reach a peer, whole or in fragments, though small ones do before,
// between and after them. It takes about 2 s if so, and says no where that is not sure.
func (t *Transport) Loses(ctx context.Context, to netip.AddrPort, size int) bool {
	const small = 576
	for _, try := range []int{small, size, small, size, small} {
		if _, err := t.tryMTU(ctx, unmap(to), try, likeTunnels); (err == nil) != (try == small) {
			return false
		}
	}
	return size > small
}

// FitMTU finds the largest size from low to high that TryMTU lets through,
// by bisection. It fails when not even low passes, when that changes, or with ctx. A size that is
// lost takes 0.9 s, so from 576 to 1500 it needs at most 11 s.
func (t *Transport) FitMTU(ctx context.Context, to netip.AddrPort, low, high int) (int, error) {
	if _, err := t.TryMTU(ctx, to, low); err != nil {
		return 0, err
	}
	passes := func(size int) bool {
		_, err := t.TryMTU(ctx, to, size)
		return err == nil
	}
	if low >= high || passes(high) {
		return max(low, high), nil
	}
	for low+1 < high && ctx.Err() == nil {
		if middle := (low + high) / 2; passes(middle) {
			low = middle
		} else {
			high = middle
		}
	}
	if ctx.Err() != nil {
		return 0, fmt.Errorf("find the MTU of the path to %s: %w", to, ctx.Err())
	}
	if passes(high) {
		return 0, fmt.Errorf("find the MTU of the path to %s: it changes, or loses packets of any size", to)
	}
	return low, nil
}
