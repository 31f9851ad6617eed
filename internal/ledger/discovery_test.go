package ledger

import (
	"context"
	"io"
	"net"
	"net/netip"
	"os"
	"strings"
	"sync"
	"sync/atomic"
	"testing"
	"time"

	"github.com/isthmus-net/isthmus/internal/notify"
)

// proxy forwards TCP connections to a host after a delay, and counts the connections.
func proxy(t *testing.T, to netip.AddrPort, delay time.Duration) (address string, connections *atomic.Int64) {
	t.Helper()
	l, err := underlay.Listen(nextAddr())
	if err != nil {
		t.Fatal(err)
	}
	connections = new(atomic.Int64)
	var tasks sync.WaitGroup
	t.Cleanup(func() { l.Close(); tasks.Wait() })
	forward := func(in net.Conn) {
		defer in.Close()
		notify.Wait(t.Context(), nil, delay)
		out, err := underlay.Dial(t.Context(), to.Addr(), to)
		if err != nil {
			return
		}
		tasks.Go(func() { _, _ = io.Copy(out, in); out.Close() })
		_, _ = io.Copy(in, out)
	}
	tasks.Go(func() {
		for {
			in, err := l.Accept()
			if err != nil {
				return
			}
			connections.Add(1)
			tasks.Go(func() { forward(in) })
		}
	})
	return l.Addr().String(), connections
}

// TestIdleHostBacksOff waits until a host without a cluster has backed off. The host in its JOIN then bootstraps a
// cluster, and must notify the idle host long before the idle host's next query.
func TestIdleHostBacksOff(t *testing.T) {
	simulate(t, func(t *testing.T) {
		nodes, _ := hosts(t, 2)
		first := nodes[0].start()
		address, connections := proxy(t, first.addr, 0)
		idle := nodes[1].start(address)
		var count int64
		last := time.Now()
		idle.await("it connects after a pause of five seconds", func() bool {
			now, pause := connections.Load(), time.Since(last)
			if now == count {
				return false
			}
			count, last = now, time.Now()
			return pause > 5*time.Second && count > 1
		})
		if count > 10 {
			t.Errorf("it opened %d connections before it paused", count)
		}
		first.fresh()
		began := time.Now()
		idle.await("it has joined", idle.Fresh)
		if took := time.Since(began); took > 4*time.Second {
			t.Errorf("it joined %v after the cluster was bootstrapped", took)
		}
	})
}

// TestManyHostsAtOnce starts hosts that all list each other in JOIN and all need a cluster. In real time, their TLS
// handshakes must finish within rpc.Timeout, so the test is not parallel.
func TestManyHostsAtOnce(t *testing.T) {
	simulateAlone(t, func(t *testing.T) {
		count := 12
		if os.Getenv("ISTHMUS_NIGHTLY") != "" {
			count = 48
		}
		nodes, join := hosts(t, count)
		for _, n := range nodes {
			n.start(join...)
		}
		ctx, cancel := context.WithTimeout(t.Context(), waitTimeout)
		defer cancel()
		began := time.Now()
		var wg sync.WaitGroup
		for _, n := range nodes {
			wg.Go(func() {
				for {
					if _, err := n.Propose(ctx, attach(pool)); err == nil || ctx.Err() != nil {
						return
					}
				}
			})
		}
		wg.Wait()
		if ctx.Err() != nil {
			t.Fatal("the proposal of at least one host did not succeed in time")
		}

		var sent uint64
		for _, n := range nodes {
			n.await("it is fresh", n.Fresh) // Propose waits only briefly for the local copy.
			if n.ID() != nodes[0].ID() {
				t.Fatalf("%s is in cluster %q, host1 in %q: %s", n.name, n.ID(), nodes[0].ID(), n.Status().Error)
			}

			sent += n.cfg.Transport.Traffic().Sent
		}
		t.Logf("%d hosts joined after %v, and sent %d MB", count, time.Since(began), sent>>20)
	})
}

// A host whose JOIN leads to two clusters joins neither, even if one responds much later or then goes down. After JOIN
// is corrected, dead entries do not prevent the host from joining.
func TestJoinNamesTwoClusters(t *testing.T) {
	simulate(t, func(t *testing.T) {
		nodes, join := hosts(t, 3)
		fast, slow, n := nodes[0].start().fresh(), nodes[1].start().fresh(), nodes[2]
		fast.must(attach("10.1.0.0/16"))
		slow.must(attach("10.2.0.0/16"))
		delayed, _ := proxy(t, slow.addr, 200*time.Millisecond)
		refuses := func() bool {
			s := n.Status()
			if s.Cluster != "" {
				t.Fatalf("it joined cluster %s", s.Cluster)
			}
			return s.Condition == NotJoined && strings.Contains(s.Error, string(fast.ID())) && strings.Contains(s.Error, string(slow.ID()))
		}
		n.start(join[0], delayed).await("it refuses", refuses)
		slow.kill()
		n.await("it misses the second cluster", func() bool { return n.Status().Waiting[1].Error != "" })
		short, cancel := context.WithTimeout(t.Context(), time.Second)
		defer cancel()
		if _, err := n.Propose(short, attach(pool)); err == nil || !strings.Contains(err.Error(), "two clusters") || !refuses() {
			t.Errorf("propose: %v; %+v", err, n.Status())
		}
		if hosts := fast.State().Hosts; len(hosts) != 1 {
			t.Errorf("the first cluster has the hosts %v", hosts)
		}
		n.kill()
		silent := nextAddr()
		silence(t, silent)
		n.start(silent.String(), nextAddr().String(), "no.such.name.invalid..", join[0]).await("it has joined", n.Fresh)
	})
}
