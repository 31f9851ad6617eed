package probe

import (
	"context"
	"math/rand/v2"
	"net"
	"net/netip"
	"os"
	"slices"
	"syscall"
	"testing"
	"testing/synctest"
	"time"
)

// simulatedPath drops all packets above its MTU. It also loses and delays packets regardless of their size, as busy hosts do.
type simulatedPath struct {
	peer  *Prober
	mtu   int
	lost  func() bool
	delay func() time.Duration
}

var simulatedPeer = netip.MustParseAddrPort("192.0.2.2:7950")

func (p *simulatedPath) dial(context.Context, netip.AddrPort, func(string, string, syscall.RawConn) error) (net.Conn, error) {
	return &simulatedConn{path: p}, nil
}

// simulatedConn is a UDP socket on a simulatedPath, for use with virtual time.
type simulatedConn struct {
	net.Conn
	path     *simulatedPath
	deadline time.Time
	replies  []simulatedReply // by time of arrival
}

type simulatedReply struct {
	arrives time.Time
	data    []byte
}

func (c *simulatedConn) Write(b []byte) (int, error) {
	if p := c.path; len(b)+headers(simulatedPeer.Addr()) <= p.mtu && !p.lost() {
		c.replies = append(c.replies, simulatedReply{time.Now().Add(p.delay()), p.peer.AnswerProbe(b, simulatedPeer)})
		slices.SortStableFunc(c.replies, func(a, b simulatedReply) int { return a.arrives.Compare(b.arrives) })
	}
	return len(b), nil
}

func (c *simulatedConn) Read(b []byte) (int, error) {
	if len(c.replies) == 0 || c.replies[0].arrives.After(c.deadline) {
		time.Sleep(time.Until(c.deadline))
		return 0, os.ErrDeadlineExceeded
	}
	reply := c.replies[0]
	c.replies = c.replies[1:]
	time.Sleep(time.Until(reply.arrives))
	return copy(b, reply.data), nil
}

func (c *simulatedConn) SetReadDeadline(t time.Time) error { c.deadline = t; return nil }
func (c *simulatedConn) Close() error                      { return nil }

// disturbances set the loss and the delay of a path.
var disturbances = []struct {
	name     string
	detected int // minimum number of 100 measurements that must detect a low path MTU
	apply    func(p *simulatedPath, r *rand.Rand)
}{
	{"none", 100, func(*simulatedPath, *rand.Rand) {}},
	{"latency of 600 ms", 100, func(p *simulatedPath, _ *rand.Rand) {
		p.delay = func() time.Duration { return 600 * time.Millisecond }
	}},
	{"10 % loss", 90, func(p *simulatedPath, r *rand.Rand) { p.lost = func() bool { return r.IntN(10) == 0 } }},
	{"60 % loss", 5, func(p *simulatedPath, r *rand.Rand) { p.lost = func() bool { return r.IntN(10) < 6 } }},
	{"every second packet lost", 90, func(p *simulatedPath, _ *rand.Rand) {
		lost := false
		p.lost = func() bool { lost = !lost; return lost }
	}},
	{"delays of up to 1.5 s", 5, func(p *simulatedPath, r *rand.Rand) {
		p.delay = func() time.Duration { return time.Duration(r.Int64N(int64(1500 * time.Millisecond))) }
	}},
	{"the peer stalls for seconds", 0, func(p *simulatedPath, r *rand.Rand) {
		var resumes time.Time
		p.delay = func() time.Duration {
			if now := time.Now(); now.After(resumes) && r.IntN(3) == 0 {
				resumes = now.Add(time.Duration(r.Int64N(int64(4 * time.Second))))
			}
			return max(time.Millisecond, time.Until(resumes))
		}
	}},
	{"the peer stops after the first probe", 0, func(p *simulatedPath, _ *rand.Rand) {
		sent := 0
		p.lost = func() bool { sent++; return sent > 1 }
	}},
}

// TestMTUUnderLoad checks that loss and delay can make a measurement fail, but never make it report a wrong MTU.
func TestMTUUnderLoad(t *testing.T) {
	t.Parallel()
	a := start(t, keyA)
	for _, d := range disturbances {
		for _, mtu := range []int{1500, 1400} {
			synctest.Test(t, func(t *testing.T) {
				correct, wrong, refused := 0, []int{}, 0
				for seed := range uint64(100) {
					path := &simulatedPath{peer: a.Prober, mtu: mtu, lost: func() bool { return false }, delay: func() time.Duration { return time.Millisecond }}
					d.apply(path, rand.New(rand.NewPCG(seed, 0)))
					pr := &Prober{transport: a.Transport, dial: path.dial}
					if fits, err := pr.FindMTU(t.Context(), simulatedPeer, 576, 1500); err == nil && fits == mtu {
						correct++
					} else if err == nil {
						wrong = append(wrong, fits)
					}
					if pr.DropsSize(t.Context(), simulatedPeer, 1500) {
						refused++
					}
				}
				t.Logf("%s, MTU %d: of 100 measurements %d are correct, and Loses is true in %d", d.name, mtu, correct, refused)
				if len(wrong) > 0 || (mtu == 1500 && refused > 0) {
					t.Errorf("%s, MTU %d: FitMTU reported %v, and Loses was true %d times", d.name, mtu, wrong, refused)
				}
				if mtu < 1500 && min(correct, refused) < d.detected {
					t.Errorf("%s: FitMTU found the low MTU %d times and Loses %d times, want at least %d", d.name, correct, refused, d.detected)
				}
			})
		}
	}
}
