//go:build kernel

package lantest

import (
	"os/exec"
	"path/filepath"
	"testing"
)

// Program returns the path of a temporary copy of an installed server. Distributions attach AppArmor profiles to the paths
// of servers, and those profiles allow only the files of the system's own instance.
func Program(t testing.TB, name string) string {
	t.Helper()

	installed, err := exec.LookPath(name)
	if err != nil {
		t.Fatalf("%v (run scripts/install kernel)", err)
	}

	// If this process wrote the file, a concurrent fork could hold it open, and exec would fail with ETXTBSY.
	path := filepath.Join(t.TempDir(), filepath.Base(name))
	if out, err := exec.Command("cp", installed, path).CombinedOutput(); err != nil {
		t.Fatalf("copy %s: %v: %s", installed, err, out)
	}

	return path
}
