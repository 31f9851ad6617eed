package portmap_test

import (
	"net/netip"
	"slices"
	"syscall"
	"testing"
	"time"

	"github.com/isthmus-net/isthmus/driver/portmap"
	"github.com/isthmus-net/isthmus/internal/race"
)

func cpuTime(t *testing.T) time.Duration {
	t.Helper()
	var usage syscall.Rusage
	if err := syscall.Getrusage(syscall.RUSAGE_SELF, &usage); err != nil {
		t.Fatal(err)
	}
	return time.Duration(usage.Utime.Nano())
}

// TestLargePortRange publishes 10,000 ports, as a media server does, and repeats the request, as Docker 29 may. Every
// reconcile waits for the table's lock, so the cost must not be quadratic in the number of ports.
func TestLargePortRange(t *testing.T) {
	host, limit := netip.MustParseAddr("127.9.9.9"), time.Second
	if race.Enabled {
		limit *= 10
	}
	var wants []portmap.Request
	for port := uint16(20000); port < 30000; port++ {
		wants = append(wants, portmap.Request{Proto: "udp", Port: port, Host: host, First: port, Last: port})
	}
	var table portmap.Table
	start := cpuTime(t)
	first, _ := mustReserve(t, &table, "media", nil, wants...)
	second, _ := mustReserve(t, &table, "media", first, wants...)
	_, next := mustReserve(t, &table, "other", nil, request("udp", host, 29990, 65535))
	took := cpuTime(t) - start
	if t.Logf("CPU time: %v", took); took > limit {
		t.Errorf("publishing took %v of CPU time, want at most %v", took, limit)
	}
	if len(first) != len(wants) || !slices.Equal(first, second) {
		t.Errorf("got %d ports, then %d, want the same %d", len(first), len(second), len(wants))
	}
	if next < 30000 {
		t.Errorf("another container got port %d", next)
	}
	table.Release("media")
	mustReserve(t, &table, "third", nil, wants...)
}
