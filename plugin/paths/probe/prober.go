// Package probe has the packets by which hosts measure the paths between them. They go by the port of the transport, or by the
// tunnels that containers use, and are signed with the cluster's key.
//
//	probe.go     what they look like
//	mtu.go       how large a packet gets through
//	compare.go   whether packets are lost because of their size
//	series.go    how many are lost, and whether tunnels are open
//	segments.go  whether a NIC damages long segments of TCP
package probe

import (
	"context"
	"encoding/hex"
	"net"
	"net/netip"
	"os"
	"sync"

	"github.com/sirupsen/logrus"

	"github.com/isthmus-net/isthmus/internal/cluster"
	"github.com/isthmus-net/isthmus/internal/transport"
)

// Watch knows the paths of this host, and is told what the probes of others show. Its methods must not block.
type Watch interface {
	// Tell says what a host that probes the path to this one shall know.
	Tell(asker cluster.HostID) Answer
	// Tunnelled is called when a probe of a host came by a tunnel.
	Tunnelled(from cluster.HostID)
	// AnswerBy is the overlay by which a host gets answers to what came by one; without a VNI it gets none.
	AnswerBy(cluster.HostID) Way
	// Counted is called with what a series of another host showed, see CountLost. That came by vxlan, wireguard or neither ("direct").
	Counted(from cluster.HostID, by string, count Count)
}

// Prober sends the probes of one host, and answers those of others.
type Prober struct {
	wire  *transport.Transport
	dial  func(context.Context, netip.AddrPort, socketOptions) (net.Conn, error) // opens the sockets of MTU probes
	watch Watch
	log   logrus.FieldLogger

	answers   listeners
	arrivals  arrivals
	tunnel    *os.File   // nil: see listenTunnel
	pieces    *os.File   // the same: see listenSegments
	listening sync.Mutex // held while pieces is in use
}

// Open opens the sockets for what comes by tunnels.
func Open(wire *transport.Transport, log logrus.FieldLogger) (_ *Prober, err error) {
	pr := &Prober{wire: wire, dial: wire.DialUDP, log: log}
	if pr.tunnel, err = listenTunnel(); err == nil {
		pr.pieces, err = listenSegments()
	}
	if err != nil {
		pr.Close()
		return nil, err
	}
	return pr, nil
}

// AnswerFor has the probes of other hosts answered with what a Watch knows. It comes before Run.
func (pr *Prober) AnswerFor(w Watch) {
	pr.watch = w
	pr.wire.AnswerProbes(pr)
}

// Run takes what comes by tunnels until ctx ends, and closes the sockets.
func (pr *Prober) Run(ctx context.Context) error {
	context.AfterFunc(ctx, pr.Close)
	pr.receiveTunnel(ctx)
	return nil
}

// Close closes the sockets, unless Run did.
func (pr *Prober) Close() {
	pr.tunnel.Close() // a nil one says so
	pr.pieces.Close()
}

func (pr *Prober) host() cluster.HostID { return pr.wire.Host() }

// key is the one that this host signs with.
func (pr *Prober) key() []byte { return pr.wire.DatagramKeys()[0] }

// parse finds the key that a probe was signed with.
func (pr *Prober) parse(b []byte) (probe, []byte, bool) {
	for _, key := range pr.wire.DatagramKeys() {
		if p, ok := parseProbe(key, b); ok {
			return p, key, true
		}
	}
	return probe{}, nil, false
}

// AnswerProbe takes a probe that came to the port of the transport, and returns the answer, if it gets one.
func (pr *Prober) AnswerProbe(b []byte, from netip.AddrPort) []byte {
	p, key, ok := pr.parse(b)
	asker := cluster.HostID(hex.EncodeToString(p.host[:]))
	switch {
	case ok && p.kind == probeGot:
		pr.answers.tell(p, from.Addr())
		return nil
	case ok && p.kind == probeTold:
		pr.told(p)
		return nil
	case ok && p.kind == probeCount:
		by := "direct"
		if from.Addr() == cluster.WireGuardAddr(asker) {
			by = "wireguard"
		}
		p.kind, p.got = probeGot, pr.arrivals.count(p.nonce, asker, by)
	case !ok || p.kind != probeAsk:
		return nil
	case p.host == [16]byte{}:
		p.kind = probeAck
	default:
		p.kind, p.answer = probeAnswer, pr.watch.Tell(asker)
	}
	return p.encode(key)
}
