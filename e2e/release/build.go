// Package release builds the plugin as it was at an earlier commit, from the
// history of this repository, to hold it against the present one.
package release

import (
	"bytes"
	"context"
	"fmt"
	"os"
	"os/exec"
	"path/filepath"
	"strings"
)

// Build makes the managed plugin of a commit inside dir, which is empty, and returns
// its directory, with config.json and rootfs. It works in any folder of the repository.
func Build(ctx context.Context, commit, dir string) (string, error) {
	fail := func(what string, err error, out []byte) (string, error) {
		return "", fmt.Errorf("build the plugin of commit %s: %s: %w: %s", commit, what, err, bytes.TrimSpace(out))
	}
	top, err := exec.CommandContext(ctx, "git", "rev-parse", "--show-toplevel").CombinedOutput()
	if err != nil {
		return fail("find the repository", err, top)
	}
	root := strings.TrimSpace(string(top))
	if out, err := exec.CommandContext(ctx, "git", "-C", root, "cat-file", "-e", commit+"^{commit}").CombinedOutput(); err != nil {
		return fail("the commit is missing from this clone (run git fetch --unshallow if the clone is shallow)", err, out)
	}
	source := filepath.Join(dir, "source.tar")
	if out, err := exec.CommandContext(ctx, "git", "-C", root, "archive", "-o", source, commit).CombinedOutput(); err != nil {
		return fail("read its files", err, out)
	}
	if out, err := exec.CommandContext(ctx, "tar", "-xf", source, "-C", dir).CombinedOutput(); err != nil {
		return fail("unpack its files", err, out)
	}
	build := exec.CommandContext(ctx, filepath.Join(dir, "scripts", "plugin"))
	build.Env = append(os.Environ(), "VERSION="+commit)
	if out, err := build.CombinedOutput(); err != nil {
		return fail("scripts/plugin", err, out)
	}
	return filepath.Join(dir, "build", "plugin"), nil
}
