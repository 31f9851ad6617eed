package traffic

import (
	"context"
	"crypto/ed25519"
	"errors"
	"net/netip"
	"strings"
	"sync"
	"testing"
	"time"

	"github.com/sirupsen/logrus/hooks/test"

	"github.com/isthmus-net/isthmus/driver"
	"github.com/isthmus-net/isthmus/internal/cluster"
	"github.com/isthmus-net/isthmus/internal/transport"
	"github.com/isthmus-net/isthmus/plugin/diagnosis/traffic/tap"
	"github.com/isthmus-net/isthmus/plugin/report"
)

// host is a Checker on loopback with one container in network 1.
type host struct {
	*Checker
	other *host

	mu   sync.Mutex
	ends []driver.TrafficEnd
}

func (h *host) TrafficEnds() []driver.TrafficEnd {
	h.mu.Lock()
	defer h.mu.Unlock()

	return h.ends
}

func (h *host) setEnds(ends ...driver.TrafficEnd) {
	h.mu.Lock()
	defer h.mu.Unlock()

	h.ends = ends
}

func (h *host) ConnectedNetworks() map[uint32][]uint32 { return nil }
func (h *host) NetworkText(uint32) string              { return "10.0.0.0/24" }
func (h *host) Members() []cluster.Member {
	return []cluster.Member{{ID: h.other.Self, State: cluster.Alive}}
}
func (h *host) Streams() []cluster.Stream { return nil }

// newHosts returns two hosts. Their transports start after configure has returned.
func newHosts(t *testing.T, configure func(a, b *host)) (a, b *host) {
	log, _ := test.NewNullLogger()

	a, b = &host{}, &host{}
	a.other, b.other = b, a

	for _, h := range []*host{a, b} {
		_, identity, _ := ed25519.GenerateKey(nil)

		wire, err := transport.Listen(transport.Config{Address: netip.MustParseAddrPort("127.0.0.1:0"), Identity: identity, Cluster: transport.OpenCluster("c"), Log: log})
		if err != nil {
			t.Fatal(err)
		}

		h.Checker = New(Config{
			Self: wire.Host(), Driver: h, Gossip: h, Transport: wire, OpenTap: OpenTap, Log: log,
			Address:  func(cluster.HostID) (netip.AddrPort, error) { return h.other.Transport.Addr(), nil },
			HostName: func(id cluster.HostID) string { return map[bool]string{true: "a", false: "b"}[id == a.Self] },
		})
	}

	a.setEnds(driver.TrafficEnd{Network: 1, Addr: addr("10.0.0.1")})
	b.setEnds(driver.TrafficEnd{Network: 1, Addr: addr("10.0.0.2")})
	configure(a, b)

	var running sync.WaitGroup
	t.Cleanup(running.Wait)

	for _, h := range []*host{a, b} {
		h.due()
		running.Go(func() { _ = h.Transport.Run(t.Context()) })
	}

	return a, b
}

func (h *host) test(ctx context.Context, req exchangeRequest) (Result, error) {
	path := Path{Peer: h.other.Self, Network: 1, PeerNetwork: 1, IPv6: h.TrafficEnds()[0].Addr.Is6()}

	results, err := h.exchange(ctx, path.Peer, []Test{{Path: path}}, req)
	if err != nil {
		return Result{}, err
	}

	return results[0], nil
}

// lossyTap is a container whose packets leave, and to which no packet arrives.
type lossyTap struct{ onSend func() }

func (l lossyTap) MTU() int                          { return 1500 }
func (l lossyTap) Send(tap.Test) error               { l.onSend(); return nil }
func (l lossyTap) Observe(time.Time) tap.Observation { return tap.Observation{Sent: tap.AllKinds} }
func (l lossyTap) Close()                            {}

func (h *host) loseAll(onSend func()) {
	h.OpenTap = func(driver.TrafficEnd) (Tap, error) { return lossyTap{onSend}, nil }
}

func TestExchange(t *testing.T) {
	const lost, untested = report.LostAll, report.Untested

	for name, c := range map[string]struct {
		configure func(a, b *host)
		out, in   report.Outcome
	}{
		"loss":                  {func(a, b *host) {}, lost, lost},
		"the caller sends late": {func(a, b *host) { a.loseAll(func() { time.Sleep(listenTime - minTravelTime) }) }, untested, lost},
		"a container stops":     {func(a, b *host) { b.loseAll(func() { b.setEnds() }) }, untested, untested},
		"no container":          {func(a, b *host) { b.setEnds() }, untested, untested},
		"no access to the container": {func(a, b *host) {
			a.OpenTap = func(driver.TrafficEnd) (Tap, error) { return nil, errors.New("denied") }
		}, untested, untested},
	} {
		t.Run(name, func(t *testing.T) {
			t.Parallel()

			a, _ := newHosts(t, func(a, b *host) {
				a.loseAll(func() {})
				b.loseAll(func() {})
				c.configure(a, b)
			})

			var r Result
			var err error

			for range 5 { // An overloaded machine makes any test inconclusive.
				if r, err = a.test(t.Context(), exchangeRequest{}); err == nil && r.Out.Outcome == c.out && r.In.Outcome == c.in {
					return
				}
			}

			t.Errorf("got %s and %s (%v), want %s and %s", r.Out.Outcome, r.In.Outcome, err, c.out, c.in)
		})
	}
}

// TestPeerLearnsOfLoss checks that the called host tests the same containers, so that both hosts report a loss.
func TestPeerLearnsOfLoss(t *testing.T) {
	a, b := newHosts(t, func(a, b *host) {
		a.loseAll(func() {})
		b.loseAll(func() {})
	})

	if _, err := a.test(t.Context(), exchangeRequest{IsLosing: true}); err != nil {
		t.Fatal(err)
	}

	jobs := b.due()
	if len(jobs) != 1 || jobs[0].isLosing || jobs[0].tests[0].Remote != addr("10.0.0.1") {
		t.Errorf("got %+v, want one test that does not claim a loss yet", jobs)
	}
}

func TestRefusedExchanges(t *testing.T) {
	for want, configure := range map[string]func(a, b *host){
		"TRAFFIC_CHECK=off": func(a, b *host) { b.IsOff = true },
		"busy": func(a, b *host) {
			for range maxServed {
				b.served <- struct{}{}
			}
		},
	} {
		a, _ := newHosts(t, configure)

		if _, err := a.test(t.Context(), exchangeRequest{}); err == nil || !strings.Contains(err.Error(), want) {
			t.Errorf("got %v, want %q", err, want)
		}
	}

	a, b := newHosts(t, func(a, b *host) {})
	if _, err := a.exchange(t.Context(), b.Self, make([]Test, maxTests+1), exchangeRequest{}); err == nil || !strings.Contains(err.Error(), "too many") {
		t.Errorf("got %v for too many tests", err)
	}
}

func TestOutcome(t *testing.T) {
	const all, small = tap.AllKinds, tap.SYN | tap.SmallUDP
	type seen = tap.Observation

	for _, c := range []struct {
		sender, receiver seen
		want             report.Outcome
	}{
		{seen{Sent: all}, seen{Arrived: all}, report.Arrived},
		{seen{Sent: all}, seen{}, report.LostAll},
		{seen{Sent: all}, seen{Arrived: small}, report.LostLarge},
		{seen{Sent: all}, seen{Arrived: tap.SYN}, report.LostUDP},
		{seen{Sent: all}, seen{Arrived: all &^ tap.SYN}, report.LostTCP},
		{seen{Unresolved: true}, seen{}, report.LostAll},
		{seen{Unresolved: true}, seen{Unreliable: true}, report.Untested},
		{seen{Sent: all}, seen{Unreliable: true}, report.Untested},
		{seen{}, seen{}, report.Untested},
		{seen{Sent: tap.SYN}, seen{Arrived: tap.SYN}, report.Arrived},
		{seen{Sent: all, TooBig: true}, seen{Arrived: small}, report.Arrived},
		{seen{Sent: all, TooBig: true}, seen{}, report.LostAll},
	} {
		if got := outcomeOf(c.sender, c.receiver); got != c.want {
			t.Errorf("%+v: got %s", c, got)
		}
	}
}
