package transport

import (
	"context"
	"net/netip"
	"sync"
	"sync/atomic"
	"testing"
	"time"

	"github.com/isthmus-net/isthmus/internal/cluster"
)

// TestUplinkQueueOverflows sends a relayed host ten times as many packets as its queue holds. Packets may be lost, but the
// sender must not block and the uplink must survive.
func TestUplinkQueueOverflows(t *testing.T) {
	t.Parallel()
	relay, far := start(t, keyA, "c1"), relayedNode(t, func(netip.Addr) RelayRoutes { return RelayRoutes{} })
	far.keepUplink(t, relay)
	for range 10 * uplinkQueue {
		if _, err := relay.WritePacket(make([]byte, 1400), far.Addr()); err != nil {
			t.Fatal(err)
		}
	}
	eventually(t, "a later packet arrives", func() bool {
		_, _ = relay.WritePacket([]byte("later"), far.Addr())
		for len(far.Packets()) > 0 {
			if p := <-far.Packets(); string(p.Data) == "later" {
				return true
			}
		}
		return false
	})
}

// TestManyCallsThroughOneUplink starts more calls at once than the relayed host accepts handshakes (128) and than yamux keeps
// unacknowledged streams (256). Calls may be refused, but all must return and the uplink must survive.
func TestManyCallsThroughOneUplink(t *testing.T) {
	relay, far := start(t, keyA, "c1"), relayedNode(t, func(netip.Addr) RelayRoutes { return RelayRoutes{} })
	far.keepUplink(t, relay)
	far.Transport.Handle("echo", func(_ context.Context, _ cluster.HostID, n int) (int, error) { return n, nil })
	call := func(n int) bool {
		got, err := relay.Transport.Call[int, int](t.Context(), far.Addr(), "echo", n)
		if err == nil && got != n {
			t.Errorf("call %d got the answer %d", n, got)
		}
		return err == nil
	}
	var calls sync.WaitGroup
	var answered atomic.Int32
	begun := time.Now()
	for n := range 4 * maxHandshakesPerAddr {
		calls.Go(func() {
			if call(n) {
				answered.Add(1)
			}
		})
	}
	calls.Wait()
	t.Logf("%d calls were answered in %v", answered.Load(), time.Since(begun))
	eventually(t, "a later call is answered", func() bool { return call(0) })
}
