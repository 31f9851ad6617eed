// Package release builds the plugin of an earlier commit from this repository's history, for comparison with the
// current plugin.
package release

import (
	"bytes"
	"context"
	"fmt"
	"os/exec"
	"path/filepath"
	"runtime"

	"github.com/isthmus-net/isthmus/e2e/lab/tree"
)

// buildScript builds the plugin of the commit $1 in the new directory $2. Like any source archive, the files determine
// the version of the build.
const buildScript = `
	mkdir -p "$2/source"
	git -C "$(git rev-parse --show-toplevel)" archive -o "$2/source/files.tar" "$1"
	cd "$2"
	tar -xf source/files.tar -C source
	VERSION= source/scripts/plugin
	mv source/build/plugin .
	rm -r source`

// Build returns the directory that contains config.json and rootfs of the managed plugin of a commit. The directory is
// cached, and must not be changed. Build can be called from any directory in the repository.
func Build(ctx context.Context, commit string) (string, error) {
	id, err := exec.CommandContext(ctx, "git", "rev-parse", "--verify", commit+"^{commit}").Output()
	if err != nil {
		return "", fmt.Errorf("find commit %s: %w; if the clone is shallow, run git fetch --unshallow", commit, err)
	}

	dir, err := tree.Cached(fmt.Sprintf("isthmus-%.12s-%s", id, runtime.Version()), func(dir string) error {
		if out, err := exec.CommandContext(ctx, "sh", "-ec", buildScript, "sh", commit, dir).CombinedOutput(); err != nil {
			return fmt.Errorf("build the plugin of commit %s: %w: %s", commit, err, bytes.TrimSpace(out))
		}

		return nil
	})

	return filepath.Join(dir, "plugin"), err
}
