//go:build kernel

package linux_test

import (
	"net/netip"
	"reflect"
	"slices"
	"testing"

	"github.com/isthmus-net/isthmus/driver/kernel"
)

// TestLinksWithAddr checks that LinksWithAddr agrees with Links.
func TestLinksWithAddr(t *testing.T) {
	t.Parallel()

	s := newSpace(t)
	s.sh(`ip link add u1 type veth peer name u2; ip link set u2 mtu 1400 up
		ip addr add 192.0.2.1/24 dev u1; ip addr add 192.0.2.1/24 dev u2
		ip addr add fd00::1/64 dev u2; ip addr add 192.0.2.2/32 dev lo`)
	k := s.open()

	all, err := k.Links(t.Context())
	if err != nil {
		t.Fatal(err)
	}

	for _, text := range []string{"192.0.2.1", "192.0.2.2", "192.0.2.3", "fd00::1"} {
		addr := netip.MustParseAddr(text)

		var want []kernel.Device
		for _, l := range all {
			if slices.ContainsFunc(l.Addrs, func(p netip.Prefix) bool { return p.Addr() == addr }) {
				want = append(want, kernel.Device{Name: l.Name, MTU: l.MTU, MAC: l.MAC, Up: l.Up, Loopback: l.Loopback})
			}
		}

		if got, err := k.LinksWithAddr(t.Context(), addr); err != nil || !reflect.DeepEqual(got, want) {
			t.Errorf("%s: got %+v, %v; want %+v", addr, got, err, want)
		}
	}
}
