//go:build e2e

package e2e

import (
	"cmp"
	"os"
	"testing"

	"github.com/isthmus-net/isthmus/e2e/lab"
)

// selectedEngine returns the engine that the parameter ENGINE of scripts/test selects, or else the test's usual engine.
// A test that calls it needs the mark "engine" in tests.txt.
func selectedEngine(usual string) string { return cmp.Or(os.Getenv("ISTHMUS_ENGINE"), usual) }

// installSelectedCompose installs the newest Compose if the newest engine is selected. Other engines keep Debian's Compose.
func installSelectedCompose(t *testing.T, l *lab.Lab) {
	t.Helper()

	if selectedEngine("") == "moby" {
		lab.Must(t)("", l.InstallCompose(t.Context()))
	}
}
