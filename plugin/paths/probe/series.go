package probe

import (
	"context"
	"crypto/rand"
	"encoding/binary"
	"encoding/hex"
	"errors"
	"fmt"
	"net"
	"net/netip"
	"os"
	"slices"
	"sync"
	"time"

	"golang.org/x/sys/unix"

	"github.com/isthmus-net/isthmus/internal/cluster"
	"github.com/isthmus-net/isthmus/internal/notify"
)

const (
	seriesGap  = 100 * time.Millisecond // between two groups: all at once would only show how long the queues are
	seriesOf   = 10                     // packets at once, as TCP begins (RFC 6928): to wake up for each costs hosts more than the packet
	seriesWait = time.Second            // for the last answers, since busy hosts are slow
	seriesLife = 10 * time.Second       // for which the other host remembers one
)

// Way is how small packets get to another host.
type Way struct {
	To  netip.AddrPort // the VTEP with the port of VXLAN, or else the host's own port, which may be one inside of WireGuard
	VNI uint32         // of an overlay that both hosts have; 0: by no VXLAN
}

// Count is what became of a series of small packets, and of the answer to each.
type Count struct {
	Sent    int // up to the newest of which an answer tells: nobody knows on which way the ones after it were lost
	Arrived int // there
	Back    int
	Trip    time.Duration // round trip of those that waited for no other
	From    netip.Addr    // who answered, if no VXLAN did
}

// CountLost sends n small packets, ten at a time, which the other host answers by the same way, and tells it what came of them, so that
// one of both needs to look. An error says that no answer came: all are lost, or that host runs a release that does not know them.
func (pr *Prober) CountLost(ctx context.Context, by Way, n int) (Count, error) {
	count, err := pr.countLost(ctx, by, n)
	if err == nil && count.Back == 0 {
		err = errors.New("no answer")
	}
	if err != nil {
		return count, fmt.Errorf("send a series of probes to %s: %w", by.To, err)
	}
	return count, nil
}

func (pr *Prober) countLost(ctx context.Context, by Way, n int) (Count, error) {
	send := func(p probe) error {
		b := p.encode(pr.key())
		if by.VNI != 0 {
			b = frame(by.VNI, pr.host(), b)
		}
		return pr.wire.WriteProbe(b, by.To)
	}
	var mu sync.Mutex
	var count Count
	var trips []time.Duration
	p, sent, all := pr.newProbe(probeCount), make([]time.Time, n), make(chan struct{})
	defer pr.answers.listen(p.nonce, func(a probe, from netip.Addr) {
		mu.Lock()
		defer mu.Unlock()
		i := int(binary.BigEndian.Uint16(a.nonce[6:]))
		if i >= n || sent[i].IsZero() { // or the network doubled it
			return
		}
		trips, sent[i] = append(trips, time.Since(sent[i])), time.Time{}
		count.Sent, count.Arrived, count.From = max(count.Sent, i+1), max(count.Arrived, int(a.got)), from
		if len(trips) == n {
			close(all)
		}
	})()
	for i := range n {
		binary.BigEndian.PutUint16(p.nonce[6:], uint16(i))
		mu.Lock()
		sent[i] = time.Now()
		mu.Unlock()
		if err := send(p); err != nil {
			return Count{}, err
		}
		wait := seriesGap
		if i == n-1 {
			wait = seriesWait
		} else if (i+1)%seriesOf > 0 {
			continue
		}
		select {
		case <-ctx.Done():
			return Count{}, ctx.Err()
		case <-all:
		case <-time.After(wait):
		}
	}
	mu.Lock()
	defer mu.Unlock()
	if count.Back = len(trips); count.Back > 0 {
		slices.Sort(trips)
		count.Trip = trips[len(trips)/seriesOf]
	}
	count.Arrived = min(max(count.Arrived, count.Back), count.Sent)
	if p.kind, p.count = probeTold, count; count.Back > 0 {
		_ = send(p) // who does not hear of it looks itself
	}
	return count, nil
}

// newProbe has a nonce that others of a series may continue.
func (pr *Prober) newProbe(kind byte) probe {
	p := probe{kind: kind, length: probeNamed}
	rand.Read(p.nonce[:6])
	hex.Decode(p.host[:], []byte(pr.host()))
	return p
}

// listeners wait for the answers to their series.
type listeners struct {
	mu  sync.Mutex
	all map[[6]byte]func(probe, netip.Addr)
}

// listen calls f for each answer, until the function that it returns is called.
func (l *listeners) listen(nonce [8]byte, f func(answer probe, from netip.Addr)) (end func()) {
	id := [6]byte(nonce[:6])
	l.mu.Lock()
	defer l.mu.Unlock()
	if l.all == nil {
		l.all = map[[6]byte]func(probe, netip.Addr){}
	}
	l.all[id] = f
	return func() {
		l.mu.Lock()
		defer l.mu.Unlock()
		delete(l.all, id)
	}
}

func (l *listeners) tell(p probe, from netip.Addr) {
	l.mu.Lock()
	f := l.all[[6]byte(p.nonce[:6])]
	l.mu.Unlock()
	if f != nil {
		f(p, from)
	}
}

// arrivals counts what comes here of the series of other hosts.
type arrivals struct {
	mu     sync.Mutex
	series map[[6]byte]*arrived
	swept  time.Time
}

type arrived struct {
	from cluster.HostID
	by   string
	n    uint16
	last time.Time
}

func (a *arrivals) count(nonce [8]byte, from cluster.HostID, by string) uint16 {
	id, now := [6]byte(nonce[:6]), time.Now()
	a.mu.Lock()
	defer a.mu.Unlock()
	if now.Sub(a.swept) > seriesLife {
		fresh := map[[6]byte]*arrived{}
		for id, s := range a.series {
			if now.Sub(s.last) <= seriesLife {
				fresh[id] = s
			}
		}
		a.series, a.swept = fresh, now
	}
	s := a.series[id]
	if s == nil {
		s = &arrived{from: from, by: by}
		a.series[id] = s
	}
	s.n, s.last = s.n+1, now
	return s.n
}

// end forgets a series: what it showed is heard once.
func (a *arrivals) end(nonce [8]byte) *arrived {
	a.mu.Lock()
	defer a.mu.Unlock()
	id := [6]byte(nonce[:6])
	s := a.series[id]
	delete(a.series, id)
	return s
}

func (pr *Prober) told(p probe) {
	if s := pr.arrivals.end(p.nonce); s != nil {
		pr.watch.Counted(s.from, s.by, p.count)
	}
}

// Tunnels are the kinds of tunnels between hosts.
var Tunnels = [...]string{"vxlan", "ipip", "gre"}

// A firewall may let the hosts' own port pass and drop tunnels. So hosts also send each other packets by the way that those
// of containers take. They get no answer. The other host tells when the newest came (Answer.Tunnels).
//
// By VXLAN that is a probe in a frame of an overlay that both have. Two choices keep these frames from everybody else. Their
// EtherType is for private use (IEEE 802, local experimental 1), so the socket that waits for them costs other packets
// nothing. Their destination is that of LLDP, which the device itself receives, below a bridge too: bridges forward nothing
// to it (br_handle_frame in Linux).
const tunnelType = unix.ETH_P_802_EX1

var tunnelTo = cluster.MAC{0x01, 0x80, 0xc2, 0, 0, 0x0e}

// By IPIP and GRE it is an empty IPv4 packet. A device there has one sender, so that its counter tells of it. The host then
// drops the packet without a word, since it is in no group for experiments (224.0.0.254, protocol 254: RFC 4727).
var (
	emptyPacket = []byte{0x45, 0, 0, 20, 0, 0, 0, 0, 1, 254, 0xd7, 0xee, 0, 0, 0, 0, 224, 0, 0, 254}
	emptyByGRE  = append([]byte{0, 0, 8, 0}, emptyPacket...) // no options, IPv4 follows: RFC 2784
)

// listenTunnel opens the socket for these frames; nil without CAP_NET_RAW, which only tests lack.
func listenTunnel() (*os.File, error) {
	fd, err := unix.Socket(unix.AF_PACKET, unix.SOCK_DGRAM|unix.SOCK_CLOEXEC|unix.SOCK_NONBLOCK, int(networkOrder(tunnelType)))
	switch {
	case errors.Is(err, unix.EPERM):
		return nil, nil
	case err != nil:
		return nil, fmt.Errorf("listen for tunnel probes: %w", err)
	}
	return os.NewFile(uintptr(fd), "tunnel probes"), nil
}

// TryTunnel sends a small packet to a VTEP by one of Tunnels, as those of containers are sent. Port and VNI are for VXLAN.
// An error says that it did not leave.
func (pr *Prober) TryTunnel(ctx context.Context, kind string, vtep netip.AddrPort, vni uint32) error {
	var conn net.Conn
	var err error
	var b []byte
	own, to := &net.IPAddr{IP: pr.wire.Addr().Addr().AsSlice()}, &net.IPAddr{IP: vtep.Addr().AsSlice()}
	switch kind {
	case "ipip":
		b = emptyPacket
		conn, err = net.DialIP("ip:4", own, to)
	case "gre":
		b = emptyByGRE
		conn, err = net.DialIP("ip:47", own, to)
	default:
		p := pr.newProbe(probeTunnel)
		b = frame(vni, pr.host(), p.encode(pr.key()))
		conn, err = pr.wire.DialUDP(ctx, vtep, nil)
	}
	if err == nil {
		defer conn.Close()
		_, err = conn.Write(b)
	}
	if err != nil {
		return fmt.Errorf("probe the tunnel to %s via %s: %w", vtep.Addr(), kind, err)
	}
	return nil
}

// frame puts a probe of a host into an overlay.
func frame(vni uint32, from cluster.HostID, payload []byte) []byte {
	b := binary.BigEndian.AppendUint32(nil, 1<<27) // a VNI follows: RFC 7348, section 5
	b = binary.BigEndian.AppendUint32(b, vni<<8)
	b = append(append(b, tunnelTo[:]...), tunnelFrom(from)...)
	b = binary.BigEndian.AppendUint16(b, tunnelType)
	return append(b, payload...)
}

// tunnelFrom is any local MAC.
func tunnelFrom(host cluster.HostID) []byte {
	id, _ := hex.DecodeString(string(host)[:10])
	return append([]byte{2}, id...)
}

// receiveTunnel takes these frames until ctx ends.
func (pr *Prober) receiveTunnel(ctx context.Context) {
	b := make([]byte, 2048)
	for pr.tunnel != nil {
		n, link, err := readFrom(pr.tunnel, b)
		if err != nil {
			if ctx.Err() != nil {
				return
			}
			pr.log.WithError(err).Warn("cannot receive tunnel probes")
			notify.Wait(ctx, nil, 100*time.Millisecond)
			continue
		}
		p, key, ok := pr.parse(b[:n])
		switch asker := cluster.HostID(hex.EncodeToString(p.host[:])); {
		case !ok:
		case p.kind == probeGot:
			pr.answers.tell(p, netip.Addr{})
		case p.kind == probeTold:
			pr.told(p)
		case p.kind != probeAsk && asks(p.kind):
			pr.watch.Tunnelled(asker)
			if back := pr.watch.AnswerBy(asker); back.VNI != 0 {
				pr.answerTunnel(back, p, key, link)
			}
		}
	}
}

// answerTunnel answers a probe that came by the overlay of a link.
func (pr *Prober) answerTunnel(by Way, p probe, key []byte, link int) {
	answer := func(got uint16) {
		b := frame(by.VNI, pr.host(), probe{kind: probeGot, length: p.length, nonce: p.nonce, got: got}.encode(key))
		if err := pr.wire.WriteProbe(b, by.To); err != nil {
			pr.log.WithField("peer", by.To).WithError(err).Debug("cannot answer a tunnel probe")
		}
	}
	switch p.kind {
	case probeCount:
		answer(pr.arrivals.count(p.nonce, cluster.HostID(hex.EncodeToString(p.host[:])), "vxlan"))
	case probeListen:
		if err := pr.awaitSegments(link, p.nonce, answer); err != nil {
			pr.log.WithField("peer", by.To).WithError(err).Debug("cannot listen for an offload probe")
		}
	}
}

// readFrom reads a packet, and by which link it came.
func readFrom(f *os.File, b []byte) (n, link int, err error) {
	c, err := f.SyscallConn()
	if err != nil {
		return 0, 0, err
	}
	var failed error
	err = c.Read(func(fd uintptr) bool {
		var from unix.Sockaddr
		n, from, failed = unix.Recvfrom(int(fd), b, 0)
		if l, ok := from.(*unix.SockaddrLinklayer); ok {
			link = l.Ifindex
		}
		return !errors.Is(failed, unix.EAGAIN) && !errors.Is(failed, unix.EINTR)
	})
	return max(n, 0), link, errors.Join(err, failed)
}
