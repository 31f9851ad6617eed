package main

import (
	"os"
	"path/filepath"
	"strings"
	"testing"
)

func write(t *testing.T, path, content string) {
	t.Helper()

	if err := os.MkdirAll(filepath.Dir(path), 0o755); err != nil {
		t.Fatal(err)
	}
	if err := os.WriteFile(path, []byte(content), 0o644); err != nil {
		t.Fatal(err)
	}
}

func TestOrder(t *testing.T) {
	t.Chdir(t.TempDir())
	write(t, tableFile, "# Test Group Seconds\n\nTestShort 1 9 # alone\nTestLong core 100 soak\nTestIdle 2 5 engine alone\nTestOther 3 50\n")

	tests := []test{{name: "TestUnlisted"}, {name: "TestShort"}, {name: "TestLong"}, {name: "TestIdle"}}
	if err := order(tests); err != nil {
		t.Fatal(err)
	}

	var names []string
	for _, test := range tests {
		names = append(names, test.name)
	}

	if got, want := strings.Join(names, " "), "TestIdle TestLong TestShort TestUnlisted"; got != want {
		t.Errorf("got %s, want %s", got, want)
	}
}
