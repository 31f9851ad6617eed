// Package release builds the plugin of an earlier commit from this repository's history, for comparison with the
// current plugin.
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

// Build builds the managed plugin of a commit in the empty directory dir, and returns the directory that contains
// config.json and rootfs. It can be called from any directory in the repository.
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
