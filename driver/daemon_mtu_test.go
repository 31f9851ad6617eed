package driver

import (
	"fmt"
	"net/netip"
	"slices"
	"strings"
	"testing"

	"github.com/isthmus-net/isthmus/driver/plan"
)

// TestDaemonMTU checks that a lower MTU in daemon.json applies to the host-routed networks that have no MTU of their own.
func TestDaemonMTU(t *testing.T) {
	for _, c := range []struct {
		daemon           int
		subnets, options string
		mtu, clamp       int
	}{
		{1400, "10.1.0.0/16", "mode=routed", 1400, 0},
		{1400, "10.1.0.0/16", "mode=host-gw", 1400, 0},
		{9000, "10.1.0.0/16", "mode=routed", 1500, 0},
		{1400, "10.1.0.0/16", "mode=routed mtu=1450", 1450, 0},
		{1000, "10.1.0.0/16 fd01::/64", "mode=routed", 1280, 0},
		{1000, "10.1.0.0/16 fd01::/64", "mode=host-gw fallback=vxlan", 1330, 0},
		{1400, "10.1.0.0/16", "gateway=distributed", 1450, 1400},
		{100, "10.1.0.0/16", "gateway=distributed", 1450, 576},
		{1500, "10.1.0.0/16", "gateway=distributed", 1450, 0},
		{1400, "10.1.0.0/16", "gateway=distributed mtu=1420", 1420, 0},
		{1400, "10.1.0.0/16", "gateway=none", 1450, 0},
	} {
		t.Run(fmt.Sprint(c.daemon, " ", c.subnets, " ", c.options), func(t *testing.T) {
			h := hostWithDaemon(t, fmt.Sprintf(`{"mtu": %d}`, c.daemon))

			r := request("shop", strings.Fields(c.subnets), strings.Fields(c.options)...)
			for _, data := range slices.Concat(r.IPv4Data, r.IPv6Data) {
				pool := netip.MustParsePrefix(data.Pool)
				data.Gateway = netip.PrefixFrom(pool.Addr().Next(), pool.Bits()).String()
			}
			h.ok(h.CreateNetwork(anyContext, r))

			if mtu := plan.Make(h.store.Intent(), h.planInput()).Segments[0].MTU; mtu != c.mtu {
				t.Errorf("the MTU is %d, want %d", mtu, c.mtu)
			}

			if c.clamp == 0 {
				h.lacks("clamp-external")
			} else {
				h.contains(fmt.Sprintf("clamp-external %d is-b", c.clamp))
			}
		})
	}
}
