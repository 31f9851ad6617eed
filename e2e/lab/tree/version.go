package tree

import (
	"context"
	"fmt"
	"os"
	"os/exec"
	"path/filepath"
	"regexp"
	"strconv"
	"strings"
)

// OldEngine selects Docker Engine 20.10 for [Engine], for tests of what newer engines do differently. The engine of this
// machine needs no download, so it is preferred if it has that version.
func OldEngine(ctx context.Context) string {
	out, err := exec.CommandContext(ctx, "/usr/sbin/dockerd", "--version").Output()
	if err == nil && strings.HasPrefix(string(out), "Docker version 20.10.") {
		return ""
	}

	return "bookworm"
}

// unstableEngine is the lowest major version of Docker Engine that the tests need in Debian unstable. Later versions
// are accepted, so that an upload to Debian cannot by itself block a release.
const unstableEngine = 28

// engineVersion matches the major version of the package docker.io in the status file of dpkg.
var engineVersion = regexp.MustCompile(`(?m)^Package: docker\.io\n(?:.+\n)*?Version: (?:\d+:)?(\d+)`)

// checkEngine reports a cached copy of Debian unstable whose engine is too old. Tests would otherwise fail for reasons
// that have nothing to do with the commit.
func checkEngine(release, root string) error {
	if release != "sid" {
		return nil
	}

	status, err := os.ReadFile(filepath.Join(root, "var/lib/dpkg/status"))
	if err != nil {
		return fmt.Errorf("check the engine of Debian sid: %w", err)
	}

	found := engineVersion.FindSubmatch(status)
	if found == nil {
		return fmt.Errorf("check the engine of Debian sid: docker.io is not installed; delete %s to fetch it again", root)
	}

	if major, _ := strconv.Atoi(string(found[1])); major < unstableEngine {
		return fmt.Errorf("check the engine of Debian sid: found Docker Engine %d, but the tests need %d or later; "+
			"delete %s to fetch it again", major, unstableEngine, root)
	}

	return nil
}
