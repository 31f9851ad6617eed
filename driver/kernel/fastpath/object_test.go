package fastpath

import (
	"crypto/sha256"
	"fmt"
	"os"
	"slices"
	"strings"
	"testing"
)

// The checked-in object file was compiled from the current sources.
func TestObjectMatchesSource(t *testing.T) {
	sums, err := os.ReadFile("bpf/sums")
	if err != nil {
		t.Fatal(err)
	}
	for _, file := range []string{"fastpath.c", "encrypted.h", "fastpath.o"} {
		b, err := os.ReadFile("bpf/" + file)
		if err != nil {
			t.Fatal(err)
		}
		if line := fmt.Sprintf("%x  %s\n", sha256.Sum256(b), file); !strings.Contains(string(sums), line) {
			t.Errorf("%s has changed since it was compiled; run scripts/bpf", file)
		}
	}
}

func TestMaxFlows(t *testing.T) {
	for memory, want := range map[uint64]uint32{0: 1 << 12, 512 << 20: 1 << 12, 4 << 30: 1 << 15, 24 << 30: 1 << 17, 1 << 40: 1 << 18} {
		if got := maxFlows(memory); got != want {
			t.Errorf("%d flows in %d MB, not %d", got, memory>>20, want)
		}
	}
}

// All programs use names that releases without the WireGuard programs recognize, so that those releases can detach
// them.
func TestProgramNames(t *testing.T) {
	known := []string{"is_veth_in", "is_veth_out", "is_wire_in", "is_wire_out", "is_vxlan_in", "is_vxlan_out"}
	for _, kind := range []Kind{Veth, Wire, VXLAN, Inner, WireGuard} {
		for _, h := range hooks {
			if name := nameOf(kind, h); !slices.Contains(known, name) {
				t.Errorf("a program of %s is called %s", kind, name)
			}
		}
	}
}
