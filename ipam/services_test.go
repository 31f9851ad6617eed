package ipam

import (
	"net/netip"
	"slices"
	"strings"
	"testing"
	"testing/synctest"

	"github.com/isthmus-net/isthmus/internal/cluster"
)

func reserveServices(h *host, id string, addrs ...netip.Addr) error {
	pools := map[netip.Addr]cluster.PoolKey{}
	for _, a := range addrs {
		pools[a] = keyOf(id)
	}

	return h.ReserveServices(h.lab.t.Context(), pools)
}

func TestReserveServices(t *testing.T) {
	l := newLab(t, "h1", "h2")
	h1, h2 := l.hosts[0], l.hosts[1]

	id := must[string](t)(h1.network("10.0.0.0/24", "", "10.0.0.254"))
	must[string](t)(h2.network("10.0.0.0/24", "", ""))
	free := must[netip.Addr](t)(h1.start(id, "", "gone"))
	remote := must[netip.Addr](t)(h1.start(id, "", "db"))
	local := must[netip.Addr](t)(h2.start(id, "", "cache"))
	h1.stop(id, free)

	for a, want := range map[netip.Addr]string{
		remote:             "in use by db on h1",
		local:              "in use by cache on this host",
		addr("10.0.0.254"): "is the gateway",
		addr("10.0.0.255"): "broadcast address",
	} {
		if err := reserveServices(h2, id, free, a); err == nil || !strings.Contains(err.Error(), want) {
			t.Errorf("%s: got %v, want %q", a, err, want)
		}
	}

	if reserved := h2.cfg.Ledger.State().Pools[keyOf(id)].Reserved; len(reserved) > 0 {
		t.Errorf("the refusals have reserved %v", reserved)
	}

	services := []netip.Addr{remote.Next(), local.Next(), addr("10.0.0.200")}
	for _, hasQuorum := range []bool{true, false} {
		h2.SetReachable(hasQuorum)
		if err := reserveServices(h2, id, services...); err != nil {
			t.Fatalf("quorum %t: %v", hasQuorum, err)
		}
	}

	h2.SetReachable(true)
	for i := range 248 { // all remaining addresses
		if a := must[netip.Addr](t)(l.hosts[i%2].start(id, "", "")); slices.Contains(services, a) {
			t.Errorf("a container got the service address %s", a)
		}
	}
}

func TestReserveServicesTogether(t *testing.T) {
	l := newLab(t, "h1", "h2")
	h1, h2 := l.hosts[0], l.hosts[1]

	id := must[string](t)(h1.network("10.0.0.0/22", "", ""))
	must[string](t)(h2.network("10.0.0.0/22", "", ""))

	var services []netip.Addr
	for range 64 {
		services = append(services, must[netip.Addr](t)(h1.start(id, "", "")))
	}
	for _, a := range services {
		h1.stop(id, a)
	}

	if err := reserveServices(h2, id, services...); err != nil {
		t.Fatal(err)
	}
	if got := l.batches.Load(); got != 3 {
		t.Errorf("got %d batches, want one each for the recall, the releases and the reservations", got)
	}
	if got := l.log.State().Pools[keyOf(id)].Reserved; !slices.Equal(got, services) {
		t.Errorf("the reserved addresses are %v, want %v", got, services)
	}
}

// TestHolderLeasesAhead simulates a holder that leases the next block right after each recall.
func TestHolderLeasesAhead(t *testing.T) {
	l := newLab(t, "h1", "h2")
	h1, h2 := l.hosts[0], l.hosts[1]

	id := must[string](t)(h1.network("10.0.0.0/24", "", ""))
	must[string](t)(h2.network("10.0.0.0/24", "", ""))

	h1.afterRecall = func() {
		if err := h1.blocks.lease(t.Context(), h1.get(keyOf(id)), netip.Prefix{}, 8); err != nil {
			t.Error(err)
		}
	}

	var services []netip.Addr
	for a := addr("10.0.0.2"); len(services) < 64; a = a.Next() {
		services = append(services, a)
	}

	if err := reserveServices(h2, id, services...); err != nil {
		t.Fatal(err)
	}
}

func TestSlowHolderIsNotDeclaredDead(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		l := newLab(t, "h1", "h2")
		h1, h2 := l.hosts[0], l.hosts[1]

		id := must[string](t)(h1.network("10.0.0.0/24", "", ""))
		must[string](t)(h2.network("10.0.0.0/24", "", ""))
		h1.unresponsive = true

		_, startErr := h2.start(id, "10.0.0.5", "")
		for _, err := range []error{startErr, reserveServices(h2, id, addr("10.0.0.5"))} {
			if err == nil || !strings.Contains(err.Error(), "try again") || strings.Contains(err.Error(), "node rm") {
				t.Errorf("got %v, want only the advice to try again", err)
			}
		}
	})
}

// TestAuxiliaryAfterRestart restarts the plugin while Docker creates a network, as a key rotation can.
func TestAuxiliaryAfterRestart(t *testing.T) {
	h := newLab(t, "h1").hosts[0]

	id, _, err := h.requestPool("10.0.0.0/24", "", nil)
	if err != nil {
		t.Fatal(err)
	}

	h.reboot()
	auxiliary := must[netip.Addr](t)(h.requestAddress(id, "10.0.0.5", nil))

	if err := h.Prepare(t.Context(), []cluster.PoolKey{keyOf(id)}); err != nil {
		t.Fatal(err)
	}

	h.reboot()
	must[netip.Addr](t)(h.start(id, "10.0.0.6", ""))

	if got := h.cfg.Ledger.State().Pools[keyOf(id)].Reserved; !slices.Equal(got, []netip.Addr{auxiliary}) {
		t.Errorf("the reserved addresses are %v, want only %s", got, auxiliary)
	}
}
