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

// TestChangedKeyProblems checks that a key file is reported exactly if the next start would not use the current key.
func TestChangedKeyProblems(t *testing.T) {
	const (
		first  = "the first secret of the cluster"
		second = "the second secret of the cluster"
		quoted = `"` + first + `"`
	)
	plain := clusterKey{Key: first}
	rotated := clusterKey{Key: second, Replaced: []string{keyDigest(first)}}

	for _, c := range []struct {
		name, stored, text string
		inUse              clusterKey
		reported           bool
	}{
		{"unchanged", first, first + "\n", plain, false},
		{"reformatted", first, "# comment\r\n" + quoted + "\r\n", plain, false},
		{"overwritten", first, second, plain, true},
		{"emptied", first, "", plain, true},
		{"too short", first, "short", plain, true},
		{"rotated", first, first, rotated, false},
		{"rotated and updated", first, second, rotated, false},
		{"rotated and overwritten", first, "a secret of another cluster", rotated, true},
		{"quotes are part of the key", quoted, quoted, clusterKey{Key: quoted}, false},
		{"those quotes were removed", quoted, first, clusterKey{Key: quoted}, true},
	} {
		dir := t.TempDir()
		file := filepath.Join(dir, "isthmus.key")
		writeKeyFile(t, file, c.text)
		writeKeyFile(t, filepath.Join(dir, config.KeyCopy), c.stored)

		got := changedKeyProblems(config.SecretFile{Name: file, Path: file}, dir, c.inUse)
		if (len(got) > 0) != c.reported {
			t.Errorf("%s: got %v; want a problem: %t", c.name, got, c.reported)
		}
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
