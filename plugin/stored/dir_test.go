package stored

import (
	"errors"
	"io/fs"
	"os"
	"path/filepath"
	"strings"
	"testing"
)

// directory creates a directory with the given files. A file whose name ends with ! contains an identity.
func directory(t *testing.T, files string) string {
	t.Helper()
	dir := t.TempDir()

	for name := range strings.FieldsSeq(files) {
		text := "text"
		name, valid := strings.CutSuffix(name, "!")
		if valid {
			text = "-----BEGIN " + IdentityType + "-----\n"
		}

		path := filepath.Join(dir, name)
		if err := errors.Join(os.MkdirAll(filepath.Dir(path), 0o700), os.WriteFile(path, []byte(text), 0o600)); err != nil {
			t.Fatal(err)
		}
	}

	return dir
}

const completeState = "identity! identity.123456 key state.db state.db.format1 raft/log.db raft.next/log.db rotated.next registry.journal wireguard.new trial.1 former"

func TestVerify(t *testing.T) {
	const refused = "refused"

	for files, want := range map[string]string{
		"":                               "",
		completeState:                    "",
		"identity! backup.json key.bak":  "backup.json key.bak",
		"identity! lost+found/1":         "",
		"identity.gone! state.db":        "",
		"identity underlay state.db":     "", // The identity is corrupt.
		"former events":                  "",
		"notes.txt":                      refused,
		"key":                            refused,
		"key isthmus.conf":               refused,
		"identity identity.pub":          refused,
		"state.db raft/raft.db":          refused,
		"events/2026.log":                refused,
		"events notes.txt":               refused,
		"isthmus/identity! docker/image": refused,
	} {
		foreign, err := Verify(directory(t, files))

		got := strings.Join(foreign, " ")
		if err != nil {
			got = refused
		}
		if got != want {
			t.Errorf("%q: %q (%v), want %q", files, got, err, want)
		}
	}
}

func TestEraseKeepsOtherFiles(t *testing.T) {
	dir := directory(t, completeState+" backup.json key.bak name/list")

	for range 2 {
		if err := Erase(dir); err != nil {
			t.Fatal(err)
		}
	}

	left, _ := fs.Glob(os.DirFS(dir), "*")
	if got := strings.Join(left, " "); got != "backup.json former key.bak name" {
		t.Errorf("left: %s", got)
	}
	if err := Erase(filepath.Join(dir, "missing")); err != nil {
		t.Error(err)
	}
}

func TestInUse(t *testing.T) {
	dir := t.TempDir()

	db, err := Open(dir, "test")
	if err != nil {
		t.Fatal(err)
	}
	if !InUse(dir) {
		t.Error("an open database is not in use")
	}

	db.Close()
	if InUse(dir) {
		t.Error("a closed database is in use")
	}
}
