//go:build kernel

package sandbox

import (
	"errors"
	"fmt"
	"os"
	"os/exec"
	"path/filepath"
	"slices"
	"strings"
	"syscall"
	"testing"
)

// TestProcesses starts real processes in new network namespaces. The host's proc is a directory with links to them, in which the
// test can choose the cgroup and the command line.
func TestProcesses(t *testing.T) {
	p := Processes{Host: t.TempDir()}

	start := func(id string, args ...string) (sandbox string) {
		process := exec.CommandContext(t.Context(), "sleep", "infinity")
		process.SysProcAttr = &syscall.SysProcAttr{Cloneflags: syscall.CLONE_NEWNET}
		if err := process.Start(); err != nil {
			t.Fatal(err)
		}
		t.Cleanup(func() { _ = process.Wait() })

		actual := fmt.Sprint("/proc/", process.Process.Pid)
		dir := filepath.Join(p.Host, actual)

		err := errors.Join(os.MkdirAll(dir, 0o755), os.Symlink(actual+"/net", dir+"/net"),
			os.WriteFile(dir+"/cgroup", []byte("0::/../docker-"+id+".scope\n"), 0o644),
			os.WriteFile(dir+"/cmdline", []byte(strings.Join(args, "\x00")), 0o644))
		if err != nil {
			t.Fatal(err)
		}

		return actual + "/ns/net"
	}

	a, b, c := strings.Repeat("a", 64), strings.Repeat("b", 64), strings.Repeat("c", 64)
	sandboxes := map[string]string{
		a: start(a, "runc", "init"),
		b: start(b, "runsc-sandbox", "--root=/run/runsc", "boot"),
		c: start(c, "runsc-sandbox", "--network=host", "boot"),
	}

	for id, path := range sandboxes {
		if ids, err := p.ContainersIn(path); err != nil || !slices.Equal(ids, []string{id}) {
			t.Errorf("the sandbox of %.1s contains %q: %v", id, ids, err)
		}
		if found, err := p.HasGVisor(path); err != nil || found != (id == b) {
			t.Errorf("the sandbox of %.1s has gVisor's stack: %t, %v", id, found, err)
		}
	}

	if _, err := p.ContainersIn("/missing"); !errors.Is(err, ErrNone) {
		t.Errorf("got %v for a missing sandbox", err)
	}
}
