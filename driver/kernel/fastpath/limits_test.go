//go:build kernel

package fastpath

import (
	"encoding/binary"
	"fmt"
	"net"
	"testing"
	"time"

	"github.com/isthmus-net/isthmus/internal/lan/lantest"
)

// awaitFastSend waits until the packets of a connection take the fast path on a host.
func awaitFastSend(t *testing.T, c net.Conn, h *host) {
	t.Helper()
	before, _ := h.programs.PacketCounts()
	lantest.Await(t, "the connection takes the fast path", func() error {
		for range 100 { // The programs sample one in 16 packets, and forget a flow whose samples are too far apart.
			if err := roundTripWithin(c, 100, 5*time.Second); err != nil {
				t.Fatal(err)
			}
		}

		if now, _ := h.programs.PacketCounts(); now == before {
			return fmt.Errorf("the count remains %d", now)
		}
		return nil
	})
}

// TestFlowTableOverflows overfills the flow table, as a port scan would. An existing connection and a new one must both
// take the fast path without losing a packet.
func TestFlowTableOverflows(t *testing.T) {
	t.Parallel()
	a, b := pair(t)
	echo(t, b.container, "10.0.2.2:53")
	running := dial(t, a.container, "udp", "10.0.2.2:53")
	awaitFastPath(t, running, a, b)
	table := a.programs.Maps["flows"]
	key, value := make([]byte, table.KeySize()), make([]byte, table.ValueSize())
	for n := range table.MaxEntries() * 5 / 4 {
		binary.BigEndian.PutUint32(key, n)
		if err := table.Put(key, value); err != nil {
			t.Fatal(err)
		}
	}
	awaitFastSend(t, running, a)
	awaitFastSend(t, dial(t, a.container, "udp", "10.0.2.2:53"), a)
}
