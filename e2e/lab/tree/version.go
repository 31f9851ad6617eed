package tree

import (
	"fmt"
	"os"
	"path/filepath"
	"regexp"
)

// unstableEngine is the major version of Docker Engine that the tests expect in Debian unstable.
const unstableEngine = "28"

// engineVersion matches the major version of the package docker.io in the status file of dpkg.
var engineVersion = regexp.MustCompile(`(?m)^Package: docker\.io\n(?:.+\n)*?Version: (?:\d+:)?(\d+)`)

// checkEngine reports that Debian unstable has moved to another major version of Docker Engine. Tests would otherwise
// fail for reasons that have nothing to do with the commit, or stop covering the expected version without notice.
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
	if major := string(found[1]); major != unstableEngine {
		return fmt.Errorf("check the engine of Debian sid: found Docker Engine %s, but the tests expect %s; "+
			"delete %s if it is outdated, or change unstableEngine in e2e/lab/tree and run the tiers core and engines", major, unstableEngine, root)
	}

	return nil
}
