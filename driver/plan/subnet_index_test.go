package plan

import (
	"fmt"
	"math/rand/v2"
	"net/netip"
	"slices"
	"testing"
)

// TestSubnetIndex compares the index with a linear search.
func TestSubnetIndex(t *testing.T) {
	matches := 0
	for seed := range uint64(2000) {
		r := rand.New(rand.NewPCG(seed, 0))
		prefix := func(hostBits int) netip.Prefix { // not masked
			a := netip.MustParseAddr(fmt.Sprintf([]string{"10.0.%d.%d", "fd00::%d:%d", "::ffff:10.0.%d.%d"}[r.IntN(3)], r.IntN(4), r.IntN(16)))
			return netip.PrefixFrom(a, a.BitLen()-hostBits)
		}
		var all []hostSubnet
		for i := range r.IntN(60) {
			all = append(all, hostSubnet{Prefix: prefix(max(0, r.IntN(40)-28)), link: fmt.Sprint(i)})
		}
		var prefixes []netip.Prefix
		for range r.IntN(4) {
			prefixes = append(prefixes, prefix(r.IntN(20)))
		}
		want := slices.DeleteFunc(slices.Clone(all), func(h hostSubnet) bool { return !slices.ContainsFunc(prefixes, h.Overlaps) })
		if got := indexSubnets(all).overlapping(prefixes); !slices.Equal(got, want) {
			t.Fatalf("seed %d: %v overlap %v, want %v", seed, prefixes, got, want)
		}
		matches += len(want)
	}
	if matches < 2000 {
		t.Errorf("only %d subnets overlapped", matches)
	}
}
