package labels

import (
	"fmt"
	"testing"
)

// TestDigestLimit checks that a container with too many labels may have any label, so that no constraint misses it.
func TestDigestLimit(t *testing.T) {
	all := map[string]string{}
	for i := range maxDigestEntries {
		all[fmt.Sprint("key", i)] = "value"
	}

	if hasKey, _ := digestOf(all, nil).MayContain("zone", "internal"); hasKey {
		t.Error("a full digest contains a label that the container lacks")
	}

	all["one more"] = "value"

	d := digestOf(all, nil)
	if _, hasValue := d.MayContain("zone", "internal"); !hasValue || len(d) != digestEntrySize {
		t.Errorf("the digest of too many labels is %x", d)
	}
}
