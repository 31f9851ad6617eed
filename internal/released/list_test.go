package released

import (
	"os"
	"path/filepath"
	"strings"
	"testing"
)

// recorder is a test whose errors do not fail the real test.
type recorder struct {
	testing.TB
	failed bool
}

func (r *recorder) Errorf(string, ...any) { r.failed = true }

func TestCheck(t *testing.T) {
	const before = "a\nc\n"

	for _, c := range []struct {
		name, current string
		update, fails bool
		after         string
	}{
		{name: "unchanged", current: "c a", after: before},
		{name: "added", current: "a b c", fails: true, after: before},
		{name: "added with -update", current: "c b b a", update: true, after: "a\nb\nc\n"},
		{name: "removed with -update", current: "a", update: true, fails: true, after: before},
		{name: "renamed with -update", current: "a d", update: true, fails: true, after: before},
	} {
		t.Run(c.name, func(t *testing.T) {
			file := filepath.Join(t.TempDir(), "list")
			if err := os.WriteFile(file, []byte(before), 0o644); err != nil {
				t.Fatal(err)
			}

			result := &recorder{TB: t}
			Check(result, file, strings.Fields(c.current), c.update)
			if result.failed != c.fails {
				t.Errorf("failed: %v, want %v", result.failed, c.fails)
			}

			after, err := os.ReadFile(file)
			if err != nil || string(after) != c.after {
				t.Errorf("the file contains %q (%v), want %q", after, err, c.after)
			}
		})
	}
}
