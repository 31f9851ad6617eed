package plan

import (
	"maps"
	"math/rand/v2"
	"net/netip"
	"slices"
	"strings"
	"testing"

	"github.com/isthmus-net/isthmus/driver/kernel"
	"github.com/isthmus-net/isthmus/internal/cluster"
)

// TestAddrSet compares the set with a map.
func TestAddrSet(t *testing.T) {
	for seed := range uint64(500) {
		r := rand.New(rand.NewPCG(seed, 0))
		var set addrSet
		model := map[netip.Addr]bool{}
		for range 6 {
			some := map[netip.Addr]bool{}
			for range r.IntN(12) {
				last := byte(r.IntN(16))
				some[[]netip.Addr{netip.AddrFrom4([4]byte{10, 0, 0, last}), netip.AddrFrom16([16]byte{0: 0xfd, 15: last}), {}}[r.IntN(3)]] = true
			}
			other := slices.SortedFunc(maps.Keys(some), netip.Addr.Compare)
			want := slices.DeleteFunc(slices.Clone(other), func(a netip.Addr) bool { return model[a] })
			if got := set.add(other); !slices.Equal(got, want) {
				t.Fatalf("seed %d: added %v, want %v", seed, got, want)
			}
			maps.Copy(model, some)
		}
	}
}

// TestFastUplinks checks that only known layouts use the fast path.
func TestFastUplinks(t *testing.T) {
	underlay := netip.MustParsePrefix("192.0.2.1/24")
	ethernet := cluster.MAC{2}
	others := []kernel.Device{
		{Name: "eth0", Kind: kernel.Physical, MAC: ethernet, Up: true, Addrs: []netip.Prefix{netip.MustParsePrefix("198.51.100.1/24")}},
		{Name: "team0", Kind: "team", MAC: ethernet, Up: true, Addrs: []netip.Prefix{netip.MustParsePrefix("203.0.113.1/24")}},
	}

	for _, c := range []struct {
		link kernel.Device // has the underlay address
		want string        // the uplinks, or why there are none
	}{
		{kernel.Device{Kind: kernel.Bond, MAC: ethernet}, "eth0 under"},
		{kernel.Device{Kind: kernel.Bridge, MAC: ethernet}, "eth0 under"},
		{kernel.Device{Kind: kernel.VLAN, MAC: ethernet, Parent: "eth0"}, "eth0 under"},
		{kernel.Device{Kind: kernel.VLAN, MAC: ethernet, Parent: "eth0", Ours: true}, "eth0 under"},
		{kernel.Device{Kind: kernel.Physical, Loopback: true}, "eth0"},
		{kernel.Device{Kind: kernel.Dummy, MAC: ethernet}, "eth0"},
		{kernel.Device{Kind: kernel.VLAN, MAC: ethernet, Parent: "team0"}, "team0 has the unsupported interface type team"},
		{kernel.Device{Kind: kernel.IPvlan, MAC: ethernet, Parent: "eth0"}, "under has the unsupported interface type ipvlan"},
		{kernel.Device{Kind: kernel.Physical, MAC: ethernet, Master: "vrf0"}, "under is a port of vrf0"},
		{kernel.Device{Kind: kernel.WireGuard}, "under is not an Ethernet interface"},
	} {
		c.link.Name = "under"
		c.link.Up = true
		c.link.Addrs = []netip.Prefix{underlay}

		links, got := Input{VTEP: underlay.Addr(), Links: append(others, c.link)}.FastUplinks()
		for _, l := range links {
			got = strings.TrimSpace(got + " " + l.Dev)
		}
		if got != c.want {
			t.Errorf("%+v: got %q, want %q", c.link, got, c.want)
		}
	}
}
