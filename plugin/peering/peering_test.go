package peering

import (
	"net/netip"
	"testing"
)

func TestRouterID(t *testing.T) {
	for vtep, want := range map[string]string{"192.0.2.1": "192.0.2.1", "::ffff:192.0.2.1": "192.0.2.1", "fd00::1": "171.205.18.255"} {
		got, err := routerID(netip.MustParseAddr(vtep), "abcd12ff000000000000000000000000")
		if err != nil || got != netip.MustParseAddr(want) {
			t.Errorf("%s: %v, %v; want %s", vtep, got, err, want)
		}
	}
}
