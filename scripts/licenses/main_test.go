package main

import (
	"os"
	"strings"
	"testing"

	"github.com/google/go-cmp/cmp"
)

func written(t *testing.T) string {
	t.Helper()
	text, err := os.ReadFile("../../plugin/cli/licenses.txt")
	if err != nil {
		t.Fatal(err)
	}
	return string(text)
}

// TestUpToDate fails if a module was added, a license changed, or a module under the MPL has a new version.
func TestUpToDate(t *testing.T) {
	want, err := collect("github.com/isthmus-net/isthmus/cmd/isthmus")
	if err != nil {
		t.Fatal(err)
	}
	if d := cmp.Diff(strings.Split(written(t), "\n"), strings.Split(want, "\n")); d != "" {
		t.Errorf("plugin/cli/licenses.txt is out of date; run make licenses:\n%s", d)
	}
}

func TestNames(t *testing.T) {
	for _, c := range []struct{ name, text, want string }{
		{"MPL", "Mozilla Public License, version 2.0", "example.org/m@v1.2.0"},
		{"others", "MIT License", "example.org/m"},
	} {
		if got := (module{Path: "example.org/m", Version: "v1.2.0"}).name(c.text); got != c.want {
			t.Errorf("%s: %q, want %q", c.name, got, c.want)
		}
	}
	if !strings.Contains(written(t), "Go's runtime") {
		t.Error("Go's own license is missing")
	}
}
