//go:build e2e

package e2e

import (
	"cmp"
	"os"
)

// selectedEngine returns the engine that the parameter ENGINE of scripts/test selects, or else the test's usual engine.
// A test that calls it needs the mark "engine" in tests.txt.
func selectedEngine(usual string) string { return cmp.Or(os.Getenv("ISTHMUS_ENGINE"), usual) }
