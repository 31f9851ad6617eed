package peering

import (
	"net/netip"
	"slices"
	"testing"

	"github.com/isthmus-net/isthmus/plugin/stored/storedtest"
)

func TestRouterID(t *testing.T) {
	for vtep, want := range map[string]string{"192.0.2.1": "192.0.2.1", "::ffff:192.0.2.1": "192.0.2.1", "fd00::1": "171.205.18.255"} {
		got, err := routerID(netip.MustParseAddr(vtep), "abcd12ff000000000000000000000000")
		if err != nil || got != netip.MustParseAddr(want) {
			t.Errorf("%s: %v, %v; want %s", vtep, got, err, want)
		}
	}
}

// TestStoredCapabilities reads the routers that accepted IPv6 next hops for IPv4 routes under releases since 0.6.0.
func TestStoredCapabilities(t *testing.T) {
	for _, commit := range []string{"2c40db0", "aab5a6b", "0be2223"} {
		t.Run(commit, func(t *testing.T) {
			tx, err := storedtest.Open(t, "../../e2e/testdata/"+commit+"/host2.tar.gz").Begin(false)
			if err != nil {
				t.Fatal(err)
			}
			defer tx.Rollback()

			if got := extendedRouters(tx.Bucket(bgpBucket)); !slices.Equal(got, []string{"fd00:13::fe"}) {
				t.Errorf("the routers are %q", got)
			}
		})
	}
}
