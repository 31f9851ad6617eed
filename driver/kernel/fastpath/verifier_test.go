//go:build kernel

package fastpath

import (
	"bytes"
	"errors"
	"runtime"
	"strings"
	"testing"

	"github.com/cilium/ebpf"
	"golang.org/x/sys/unix"
)

// TestProgramsInitializeTheirStack loads the programs without the privilege to read uninitialized stack memory. With that
// privilege, the verifier accepts a hash over such memory, which then matches only on some kernel builds.
func TestProgramsInitializeTheirStack(t *testing.T) {
	spec, err := ebpf.LoadCollectionSpecFromReader(bytes.NewReader(object))
	if err != nil {
		t.Fatal(err)
	}
	if err := spec.Variables["decap_gso"].Set(true); err != nil {
		t.Fatal(err)
	}

	// The library caches the results of its feature probes, so they must run with all privileges.
	privileged, err := ebpf.NewCollection(spec)
	if err != nil {
		t.Fatal(err)
	}
	privileged.Close()

	dropPerfmon(t)

	for name, program := range spec.Programs {
		single := spec.Copy()
		single.Programs = map[string]*ebpf.ProgramSpec{name: program}

		collection, err := ebpf.NewCollection(single)
		_, isRejected := errors.AsType[*ebpf.VerifierError](err)

		switch {
		case err == nil:
			collection.Close()
		case isRejected && !strings.Contains(err.Error(), "read from stack"): // Linux 6.1 also restricts the use of pointers.
			t.Logf("%s is only partly checked, because this kernel needs the privilege for another instruction: %v", name, err)
		default:
			t.Error(err)
		}
	}
}

// dropPerfmon removes CAP_PERFMON, and CAP_SYS_ADMIN, which implies it, from the test's thread until the test ends.
func dropPerfmon(t *testing.T) {
	runtime.LockOSThread()

	header := unix.CapUserHeader{Version: unix.LINUX_CAPABILITY_VERSION_3}
	var sets [2]unix.CapUserData
	if err := unix.Capget(&header, &sets[0]); err != nil {
		t.Fatal(err)
	}

	original := sets
	t.Cleanup(func() {
		if err := unix.Capset(&header, &original[0]); err != nil {
			t.Fatal(err)
		}

		runtime.UnlockOSThread()
	})

	for _, capability := range []int{unix.CAP_PERFMON, unix.CAP_SYS_ADMIN} {
		sets[capability/32].Effective &^= 1 << (capability % 32)
	}

	if err := unix.Capset(&header, &sets[0]); err != nil {
		t.Fatal(err)
	}
}
