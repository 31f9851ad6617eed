//go:build kernel && machine

package linux_test

import (
	"context"
	"os"
	"testing"

	"github.com/isthmus-net/isthmus/driver/kernel"
)

// A stock kernel supports every kind of tunnel, which ensures that TestLinuxTunnels covers all of them there.
func TestMachineSupports(t *testing.T) {
	k := newSpace(t).open()
	for _, kind := range []kernel.Kind{kernel.IPIP, kernel.GRE} {
		for _, vtep := range []string{"192.0.2.1", "2001:db8::1"} {
			if supported, err := k.Supports(context.Background(), kind.Over(addr(vtep))); err != nil || !supported {
				t.Errorf("%s over %s: %t, %v", kind, vtep, supported, err)
			}
		}
	}
}

// TestMachineModule runs the remedy for a kernel that does not load modules automatically.
func TestMachineModule(t *testing.T) {
	s := newSpace(t)
	k := s.open()
	const loader = "/proc/sys/kernel/modprobe"
	was, err := os.ReadFile(loader)
	if err != nil {
		t.Fatal(err)
	}
	t.Cleanup(func() { os.WriteFile(loader, was, 0) })
	if err := os.WriteFile(loader, []byte("/bin/false"), 0); err != nil {
		t.Fatal(err)
	}
	s.sh("modprobe -r ipvlan")
	if supported, err := k.Supports(t.Context(), kernel.IPvlan); supported || err != nil {
		t.Fatalf("without its module: %t, %v", supported, err)
	}
	runRemedy(t, s, kernel.Unsupported(kernel.IPvlan), "modprobe")
	if supported, err := k.Supports(t.Context(), kernel.IPvlan); !supported || err != nil {
		t.Errorf("after that: %t, %v", supported, err)
	}
}
