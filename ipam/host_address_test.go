package ipam

import (
	"context"
	"net/netip"
	"sync"
	"testing"

	"github.com/isthmus-net/isthmus/internal/cluster"
)

// routeFor gives the host an address that it can vacate, as in a host-routed network. The result returns the current address.
func (h *host) routeFor(t *testing.T, id string) func() netip.Addr {
	own := must[netip.Addr](t)(h.HostAddress(t.Context(), keyOf(id)))
	h.setLive(id, own, true)

	h.vacate = func(ctx context.Context, key cluster.PoolKey, old netip.Addr) error {
		if old != own {
			return nil
		}

		next, err := h.HostAddress(ctx, key)
		if err != nil {
			return err
		}

		own = next
		h.setLive(id, next, true)
		h.setLive(id, old, false)

		return h.ReleaseHostAddress(ctx, key, old)
	}

	return func() netip.Addr { return own }
}

// TestHostsVacateTheirAddresses starts containers at the same time with the addresses of both hosts, and with the addresses to
// which the hosts would move.
func TestHostsVacateTheirAddresses(t *testing.T) {
	for _, name := range []string{"", "web"} {
		l := newLab(t, "h1", "h2")

		var id string
		var hostAddrs []func() netip.Addr

		for _, h := range l.hosts {
			id = must[string](t)(h.network("10.0.0.0/24", "", "10.0.0.1"))
			hostAddrs = append(hostAddrs, h.routeFor(t, id))
		}

		l.hosts[0].holders = map[netip.Addr]string{hostAddrs[1](): "h2"}

		wanted := []string{"10.0.0.254", "10.0.0.253", "10.0.0.252", "10.0.0.251"}

		var starts sync.WaitGroup
		for _, a := range wanted {
			starts.Go(func() {
				if _, err := l.hosts[0].start(id, a, name); err != nil {
					t.Errorf("%s: %v", a, err)
				}
			})
		}
		starts.Wait()

		first, second := hostAddrs[0](), hostAddrs[1]()
		if first == second || !first.Less(addr("10.0.0.251")) || !second.Less(addr("10.0.0.251")) {
			t.Errorf("the hosts have %s and %s", first, second)
		}
	}
}

func TestHostKeepsTheLastAddress(t *testing.T) {
	h := newLab(t, "h1").hosts[0]
	id := must[string](t)(h.network("10.0.0.0/30", "", "10.0.0.1"))
	own := h.routeFor(t, id)

	_, err := h.start(id, "10.0.0.2", "web")
	wantErr(t, err, "address 10.0.0.2 is the address of host h1, which cannot move to another one: "+
		"subnet 10.0.0.0/30 is full: all 1 addresses are allocated (per host: h1 1); release an address or create a larger network")

	if own() != addr("10.0.0.2") {
		t.Errorf("the host has %s", own())
	}
}
