package hostfs

import (
	"os"
	"path/filepath"
	"testing"
)

func TestResolve(t *testing.T) {
	root := t.TempDir()
	if err := os.MkdirAll(filepath.Join(root, "etc/real/deep"), 0o700); err != nil {
		t.Fatal(err)
	}
	for link, target := range map[string]string{
		"absolute": "/etc/real", "relative": "real", "chain": "/etc/absolute/deep", "up": "../../../etc/real", "outside": "/run/secrets", "loop": "/etc/loop",
	} {
		if err := os.Symlink(target, filepath.Join(root, "etc", link)); err != nil {
			t.Fatal(err)
		}
	}
	for path, want := range map[string]string{
		"/etc/real/key":     "/etc/real/key",
		"/etc/absolute/key": "/etc/real/key",
		"/etc/relative/key": "/etc/real/key",
		"/etc//chain/./key": "/etc/real/deep/key",
		"/etc/chain/../key": "/etc/real/key",
		"/etc/up/key":       "/etc/real/key",
		"/etc/outside/key":  "/run/secrets/key",
		"/etc/missing/key":  "/etc/missing/key",
		"/etc/loop":         "/etc/loop",
	} {
		if got := Resolve(root, path); got != want {
			t.Errorf("%s resolves to %s, want %s", path, got, want)
		}
	}
}
