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
	seriesGap  = 100 * time.Millisecond // delay between bursts; one large burst would only measure queue lengths
	burstSize  = 10                     // packets per burst, like TCP's initial window (RFC 6928); a wakeup costs more than a packet
	seriesWait = time.Second            // how long to wait for the last replies, since busy hosts are slow
	seriesTTL  = 10 * time.Second       // how long the receiver remembers a series
)

// Route specifies how to send probes to another host.
type Route struct {
	To  netip.AddrPort // the VTEP and VXLAN port, or the host's transport address, which may be inside WireGuard
	VNI uint32         // VNI of an overlay that both hosts have; 0 to send without VXLAN
}

// Count is the result of a series of small probes, each of which gets a reply.
type Count struct {
	Sent     int // probes up to the last answered one; later probes may have been lost in either direction
	Arrived  int // probes that reached the other host
	Returned int
	RTT      time.Duration // RTT of the probes that were not queued behind others
	From     netip.Addr    // source address of the replies, unless they came through VXLAN
}

// MeasureLoss sends a series of n small probes in bursts of ten, which the other host answers over the same route. It
// then reports the result to that host, so that only one of the two needs to measure. If no reply arrives, it returns
// an error.
func (pr *Prober) MeasureLoss(ctx context.Context, by Route, n int) (Count, error) {
	count, err := pr.measureLoss(ctx, by, n)
	if err == nil && count.Returned == 0 {
		err = errors.New("no answer")
	}
	if err != nil {
		return count, fmt.Errorf("send a series of probes to %s: %w", by.To, err)
	}
	return count, nil
}

func (pr *Prober) measureLoss(ctx context.Context, by Route, n int) (Count, error) {
	send := func(p probe) error {
		b := p.encode(pr.key())
		if by.VNI != 0 {
			b = frame(by.VNI, pr.host(), b)
		}
		return pr.transport.WriteProbe(b, by.To)
	}
	var mu sync.Mutex
	var count Count
	var trips []time.Duration
	p, sent, all := pr.newProbe(probeCount), make([]time.Time, n), make(chan struct{})
	defer pr.answers.listen(p.nonce, func(a probe, from netip.Addr) {
		mu.Lock()
		defer mu.Unlock()
		i := int(binary.BigEndian.Uint16(a.nonce[6:]))
		if i >= n || sent[i].IsZero() { // out of range, or a duplicate reply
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
		} else if (i+1)%burstSize > 0 {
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
	if count.Returned = len(trips); count.Returned > 0 {
		slices.Sort(trips)
		count.RTT = trips[len(trips)/burstSize]
	}
	count.Arrived = min(max(count.Arrived, count.Returned), count.Sent)
	if p.kind, p.count = probeReport, count; count.Returned > 0 {
		_ = send(p) // if the report is lost, the other host measures by itself
	}
	return count, nil
}

// newProbe returns a probe with a random nonce whose last two bytes are left for a sequence number.
func (pr *Prober) newProbe(kind byte) probe {
	p := probe{kind: kind, length: probeNamed}
	rand.Read(p.nonce[:6])
	hex.Decode(p.host[:], []byte(pr.host()))
	return p
}

// listeners dispatches replies to the series that are waiting for them.
type listeners struct {
	mu  sync.Mutex
	all map[[6]byte]func(probe, netip.Addr)
}

// listen calls f for each reply with the given nonce, until the returned function is called.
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

func (l *listeners) dispatch(p probe, from netip.Addr) {
	l.mu.Lock()
	f := l.all[[6]byte(p.nonce[:6])]
	l.mu.Unlock()
	if f != nil {
		f(p, from)
	}
}

// arrivals counts the probes that have arrived from each series of another host.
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
	if now.Sub(a.swept) > seriesTTL {
		fresh := map[[6]byte]*arrived{}
		for id, s := range a.series {
			if now.Sub(s.last) <= seriesTTL {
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

// end removes and returns a series, so that its result is accepted only once.
func (a *arrivals) end(nonce [8]byte) *arrived {
	a.mu.Lock()
	defer a.mu.Unlock()
	id := [6]byte(nonce[:6])
	s := a.series[id]
	delete(a.series, id)
	return s
}

func (pr *Prober) handleReport(p probe) {
	if s := pr.arrivals.end(p.nonce); s != nil {
		pr.monitor.SeriesReported(s.from, s.by, p.count)
	}
}

// Tunnels are the kinds of tunnels between hosts.
var Tunnels = [...]string{"vxlan", "ipip", "gre"}

// A firewall may allow the transport's port but drop tunnel traffic. Hosts therefore also send each other probes
// through the tunnels that containers use. These probes get no direct reply. Instead, the other host reports when the
// last one arrived (Answer.Tunnels).
//
// For VXLAN, the probe is sent in a frame of an overlay that both hosts have. Two choices keep these frames from
// affecting anything else. Their EtherType is for private use (IEEE 802 Local Experimental 1), so the listening socket
// adds no cost to other packets. Their destination is the LLDP multicast address, which the VXLAN device receives
// itself even as a bridge port, because bridges do not forward frames to that address (br_handle_frame in Linux).
const tunnelType = unix.ETH_P_802_EX1

var tunnelTo = cluster.MAC{0x01, 0x80, 0xc2, 0, 0, 0x0e}

// For IPIP and GRE, the probe is an empty IPv4 packet. Each such device has only one sender, so its receive counter
// shows that the probe arrived. The host then silently drops the packet, because it has not joined the experimental
// multicast group (224.0.0.254, protocol 254; RFC 4727).
var (
	emptyPacket = []byte{0x45, 0, 0, 20, 0, 0, 0, 0, 1, 254, 0xd7, 0xee, 0, 0, 0, 0, 224, 0, 0, 254}
	emptyByGRE  = append([]byte{0, 0, 8, 0}, emptyPacket...) // GRE header without options, for an IPv4 payload (RFC 2784)
)

// listenTunnel opens the socket for probes that arrive through VXLAN. It returns nil without CAP_NET_RAW, which happens
// only in tests.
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

// ProbeTunnel sends a small probe to a VTEP, encapsulated like a container packet. kind is one of Tunnels. The port and
// the VNI are used only for VXLAN. An error means that the probe could not be sent.
func (pr *Prober) ProbeTunnel(ctx context.Context, kind string, vtep netip.AddrPort, vni uint32) error {
	var conn net.Conn
	var err error
	var b []byte
	own, to := &net.IPAddr{IP: pr.transport.Addr().Addr().AsSlice()}, &net.IPAddr{IP: vtep.Addr().AsSlice()}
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
		conn, err = pr.transport.DialUDP(ctx, vtep, nil)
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

// frame encapsulates a probe in an Ethernet frame and a VXLAN header.
func frame(vni uint32, from cluster.HostID, payload []byte) []byte {
	b := binary.BigEndian.AppendUint32(nil, 1<<27) // the I flag, which marks the VNI as valid (RFC 7348, section 5)
	b = binary.BigEndian.AppendUint32(b, vni<<8)
	b = append(append(b, tunnelTo[:]...), tunnelFrom(from)...)
	b = binary.BigEndian.AppendUint16(b, tunnelType)
	return append(b, payload...)
}

// tunnelFrom returns an arbitrary locally administered MAC to use as the source of a host's probes.
func tunnelFrom(host cluster.HostID) []byte {
	id, _ := hex.DecodeString(string(host)[:10])
	return append([]byte{2}, id...)
}

// receiveTunnel handles the probes that arrive through VXLAN until ctx is canceled.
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
		case p.kind == probeReceipt:
			pr.answers.dispatch(p, netip.Addr{})
		case p.kind == probeReport:
			pr.handleReport(p)
		case p.kind != probeRequest && isRequest(p.kind):
			pr.monitor.TunnelProbeReceived(asker)
			if back := pr.monitor.ReplyRoute(asker); back.VNI != 0 {
				pr.answerTunnel(back, p, key, link)
			}
		}
	}
}

// answerTunnel answers a probe that arrived on the VXLAN device with the interface index link.
func (pr *Prober) answerTunnel(by Route, p probe, key []byte, link int) {
	answer := func(got uint16) {
		b := frame(by.VNI, pr.host(), probe{kind: probeReceipt, length: p.length, nonce: p.nonce, got: got}.encode(key))
		if err := pr.transport.WriteProbe(b, by.To); err != nil {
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

// readFrom reads a packet, and returns the index of the interface on which it arrived.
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
