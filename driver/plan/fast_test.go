package plan

import (
	"maps"
	"math/rand/v2"
	"net/netip"
	"slices"
	"testing"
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
