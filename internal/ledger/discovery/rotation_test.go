package discovery

import (
	"fmt"
	"slices"
	"testing"
)

func TestRotation(t *testing.T) {
	for _, size := range []int{0, 3, 8, 9, 48} {
		var r rotation
		var join []string
		for i := range size {
			join = append(join, fmt.Sprint("host", i))
		}
		r.pin("host7", true)
		seen := map[string]bool{}
		for round := 0; !r.coveredAll() && round < 20; round++ {
			entries := r.next(join)
			lacksPinned := size > 7 && !slices.Contains(entries, "host7")
			if len(entries) > 9 || !slices.Equal(entries[:min(size, 5)], join[:min(size, 5)]) || lacksPinned {
				t.Errorf("round %d of %d entries has %v", round, size, entries)
			}
			for _, entry := range entries {
				seen[entry] = true
			}
		}
		if len(seen) != size || !r.coveredAll() {
			t.Errorf("%d of %d entries were selected", len(seen), size)
		}
	}
}
