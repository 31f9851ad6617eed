package driver

import (
	"context"
	"errors"
	"fmt"
	"net/netip"
	"strings"
	"sync/atomic"
	"testing"

	"github.com/isthmus-net/isthmus/internal/cluster"
)

// fakeServices never changes the cluster state, so each reservation appears to be lost.
type fakeServices struct {
	refuses  atomic.Bool
	prepared atomic.Int32
}

func (*fakeServices) FindOwners(context.Context, string, []netip.Addr) (map[netip.Addr]cluster.MAC, error) {
	return nil, nil
}

func (f *fakeServices) ReserveServices(context.Context, map[netip.Addr]cluster.PoolKey) error {
	if f.refuses.Load() {
		return errors.New("the address is in use")
	}

	return nil
}

func (f *fakeServices) PrepareClient(context.Context, string) { f.prepared.Add(1) }

func (f *fakeServices) AwaitResolver(context.Context, string, uint32) {}

func TestJoinPreparesOnlyClients(t *testing.T) {
	h := startHost(t)
	h.app("vip.web=10.1.0.200")
	h.ok(h.create("plain", []string{"10.2.0.0/16"}))

	h.run("other", "plain", "10.2.0.2/16")
	h.check(h.services.prepared.Load() == 0, "a network without services waits for the balancer")

	h.run("client", "app", "10.1.0.2/16")
	h.check(h.services.prepared.Load() == 1, "Join returns before the table is written")
}

func TestLostReservation(t *testing.T) {
	h := startHost(t)
	h.services.refuses.Store(true)
	h.refused(h.create("app", []string{"10.1.0.0/16", "fd01::/64"}, "vip.web=10.1.0.200"), "create network: the address is in use")
	h.check(!h.HasNetwork("app"), "the refused network is stored")

	h.services.refuses.Store(false)
	h.app("vip.web=10.1.0.200")

	for _, refuses := range []bool{true, false} {
		h.services.refuses.Store(refuses)
		h.registrar.wake()

		h.await("the status shows the result of the new reservation", func() bool {
			status, _ := h.Report()
			return strings.Contains(fmt.Sprint(status.Problems), "the address is in use") == refuses
		})
	}
}
