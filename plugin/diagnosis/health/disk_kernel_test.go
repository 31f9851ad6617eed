//go:build kernel

package health

import (
	"os/exec"
	"runtime"
	"testing"

	"golang.org/x/sys/unix"

	"github.com/isthmus-net/isthmus/internal/problem"
)

// TestDiskRefusesWrites damages an ext4 file system on a loop device. The mount exists only in the test's mount namespace.
func TestDiskRefusesWrites(t *testing.T) {
	for name, fault := range map[string]string{
		"aborted":   "mount -o remount,abort disk", // Recent kernels do not set the read-only flag of the mount.
		"read-only": "mount -o remount,ro disk",
		"immutable": "chattr +i disk/state",
	} {
		t.Run(name, func(t *testing.T) {
			dir := t.TempDir()
			runtime.LockOSThread() // The thread stays locked, so it ends with the test and takes the namespace with it.
			if err := unix.Unshare(unix.CLONE_NEWNS); err != nil {
				t.Fatal(err)
			}
			if err := unix.Mount("", "/", "", unix.MS_REC|unix.MS_PRIVATE, ""); err != nil {
				t.Fatal(err)
			}
			sh := func(script string) string {
				t.Helper()
				cmd := exec.Command("sh", "-ec", script)
				cmd.Dir = dir
				out, err := cmd.CombinedOutput()
				if err != nil {
					t.Fatalf("%s: %v\n%s", script, err, out)
				}
				return string(out)
			}
			sh("truncate -s 256M image; mkfs.ext4 -q image; mkdir disk; mount -o loop image disk")
			defer sh("umount disk")
			sh("mkdir -p disk/state/a-directory; echo state >disk/state/file")

			const modified = "stat -c '%y %z' disk/state disk/state/file"
			before := sh(modified)
			if got := CheckDisk(dir + "/disk/state").Problems(); len(got) > 0 {
				t.Errorf("a healthy disk has the problems %v", got)
			}
			if after := sh(modified); after != before {
				t.Errorf("the check wrote to a healthy disk: the times changed from\n%sto\n%s", before, after)
			}

			sh(fault)
			got := CheckDisk(dir + "/disk/state").Problems()
			if _, ok := problem.Find(got, problem.DiskReadOnly, problem.DiskFails); !ok {
				t.Errorf("got the problems %v; the mount is %s", got, sh("findmnt -no OPTIONS disk"))
			}
			t.Log(got)
		})
	}
}
