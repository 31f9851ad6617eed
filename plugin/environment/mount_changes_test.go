//go:build kernel

package environment

import (
	"runtime"
	"testing"

	"golang.org/x/sys/unix"
)

func TestMountChanges(t *testing.T) {
	must := func(err error) {
		t.Helper()
		if err != nil {
			t.Fatal(err)
		}
	}

	runtime.LockOSThread() // never unlocked, so that the thread and its mounts end with the test
	must(unix.Unshare(unix.CLONE_NEWNS))
	must(unix.Mount("", "/", "", unix.MS_PRIVATE|unix.MS_REC, ""))

	dir := t.TempDir()
	m := mountChanges{path: "/proc/thread-self/mountinfo"}

	for _, step := range []struct {
		name   string
		change func() error
	}{
		{"the start", func() error { return nil }},
		{"a mount", func() error { return unix.Mount("tmpfs", dir, "tmpfs", 0, "") }},
		{"a remount", func() error { return unix.Mount("", dir, "", unix.MS_REMOUNT|unix.MS_NOEXEC, "") }},
		{"a change of a bind mount", func() error { return unix.Mount("", dir, "", unix.MS_REMOUNT|unix.MS_BIND, "") }},
		{"an unmount", func() error { return unix.Unmount(dir, 0) }},
	} {
		must(step.change())

		if !m.take() {
			t.Errorf("no change after %s", step.name)
		}

		// The table also changes when another process removes a mount point.
		for calls := 0; m.take(); calls++ {
			if calls == 100 {
				t.Fatalf("each call reports a change after %s", step.name)
			}
		}
	}

	must(unix.Close(m.fd))
}
