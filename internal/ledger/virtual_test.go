package ledger

import (
	"fmt"
	"net/netip"
	"strings"
	"sync/atomic"
	"testing"
	"testing/synctest"
	"time"

	"go.uber.org/goleak"

	"github.com/isthmus-net/isthmus/internal/transport/memnet"
)

// After a shutdown, Raft never completes some of its futures, and offers no way to cancel them.
func TestMain(m *testing.M) {
	goleak.VerifyTestMain(m, goleak.IgnoreAnyFunction("github.com/isthmus-net/isthmus/internal/ledger/replica.wait.func1"))
}

var (
	underlay  memnet.Network // connects the hosts of all tests
	portsUsed atomic.Uint32
)

// nextAddr returns an address on the underlay that no other test uses.
func nextAddr() netip.AddrPort {
	n := portsUsed.Add(1)
	return netip.AddrPortFrom(netip.AddrFrom4([4]byte{127, 1, byte(n / 50000), 1}), uint16(10000+n%50000))
}

// simulate runs a test in virtual time, in parallel with other tests.
func simulate(t *testing.T, test func(*testing.T)) {
	t.Parallel()
	simulateAlone(t, test)
}

// simulateAlone runs a test in virtual time, so that the load of the machine cannot cause a timeout. Raft, TLS and the
// databases are real.
//
// The virtual clock stops while a goroutine waits for a mutex, so a test must not sleep with a contended mutex held.
func simulateAlone(t *testing.T, test func(*testing.T)) {
	// synctest panics if any goroutine remains. TestMain makes the same check, with an exception for Raft's futures.
	defer func() {
		cause := recover()
		if cause != nil && !strings.Contains(fmt.Sprint(cause), "blocked goroutines remain") {
			panic(cause)
		}
	}()

	synctest.Test(t, func(t *testing.T) {
		t.Cleanup(func() { time.Sleep(time.Minute) }) // lets the goroutines of stopped hosts reach their timeouts
		test(t)
	})
}
