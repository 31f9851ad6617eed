package plan_test

import (
	"fmt"
	"net/netip"
	"testing"

	"github.com/isthmus-net/isthmus/driver/intent"
	"github.com/isthmus-net/isthmus/driver/plan"
	"github.com/isthmus-net/isthmus/internal/cluster"
)

// An encrypted overlay has a fast path unless another network of the host has its addresses.
func TestFastLinksEncrypted(t *testing.T) {
	segment := func(space, subnet, encrypt string) *plan.Segment {
		pool := cluster.PoolKey{Space: space, Prefix: netip.MustParsePrefix(subnet)}
		n := intent.Network{Pools: []cluster.PoolKey{pool}, Def: cluster.Definition{Mode: intent.ModeVXLAN, Encrypt: encrypt}}
		return &plan.Segment{Merged: intent.Merged{Network: n}, Device: "is-v1"}
	}
	overlay := segment("", "10.1.0.0/16", intent.EncryptWireGuard)
	for _, c := range []struct {
		other *plan.Segment
		want  string
	}{
		{segment("", "10.2.0.0/16", intent.EncryptWireGuard), "[{is-v1 vxlan [10.1.0.0/16] } {is-w wireguard [] }] "},
		{segment("other", "10.1.9.0/24", intent.EncryptWireGuard), "[] another network here has its subnet"},
		{segment("other", "10.0.0.0/8", ""), "[] another network here has its subnet"},
	} {
		links, why := plan.World{}.FastLinks(overlay, []*plan.Segment{overlay, c.other})
		if got := fmt.Sprint(links, " ", why); got != c.want {
			t.Errorf("beside %v: %s, not %s", c.other.Pools, got, c.want)
		}
	}
}
