package plugin

import (
	"os"
	"path/filepath"
	"testing"

	"github.com/isthmus-net/isthmus/internal/problem"
	"github.com/isthmus-net/isthmus/plugin/config"
)

func writeKeyFile(t *testing.T, file, text string) {
	t.Helper()
	if err := os.WriteFile(file, []byte(text), 0o600); err != nil {
		t.Fatal(err)
	}
}

// TestKeyFileOverwritten checks that the remedy preserves both the rotated key and the new contents of the file.
func TestKeyFileOverwritten(t *testing.T) {
	t.Parallel()
	const other = "a secret of another cluster"

	file := filepath.Join(t.TempDir(), "the key")
	writeKeyFile(t, file, "a secret of the cluster")
	h := newHosts(t, 1, "")[0]
	h.restartWith(config.Settings{KeyFile: file})
	h.awaitUp()
	h.createNetwork(id64("01"), "10.1.0.0/16")

	if out, err := runCommand(t, "--socket", h.cfg.Socket, "key", "rotate"); err != nil {
		t.Fatalf("%v: %s", err, out)
	}
	rotated := h.key()
	if p, found := problem.Find(h.status().Problems, problem.KeyChanged); found {
		t.Fatalf("after a rotation: %s", p)
	}

	writeKeyFile(t, file, other)
	h.runRemedy(problem.KeyChanged, true, "")
	if saved, err := os.ReadFile(file + ".changed"); string(saved) != other {
		t.Errorf("the backup contains %q, %v", saved, err)
	}

	h.restartWith(config.Settings{KeyFile: file})
	h.awaitUp()
	if h.key() != rotated {
		t.Error("the host lost the rotated key")
	}
}
