package cli

import (
	"fmt"
	"io"
	"net"
	"net/http"
	"os"
	"path/filepath"
	"strings"
	"testing"

	"github.com/isthmus-net/isthmus/plugin/stored"
)

func wantError(t *testing.T, err error, text string) {
	t.Helper()

	if !strings.Contains(fmt.Sprint(err), text) {
		t.Errorf("got %v, want %q", err, text)
	}
}

func TestVerifyReset(t *testing.T) {
	home := t.TempDir()
	notes := file(t, home+"/notes.txt")

	for _, offline := range []bool{false, true} {
		wantError(t, verifyReset(home, offline), "is not a state directory")
		wantError(t, verifyReset(notes, offline), "not a directory")
		wantError(t, verifyReset(home+"/missing", offline), "does not exist")
		wantError(t, verifyReset("", offline), "does not exist")
	}

	state := t.TempDir()
	file(t, state+"/underlay")

	db, err := stored.Open(state, "test")
	if err != nil {
		t.Fatal(err)
	}

	wantError(t, verifyReset(state, true), "a running process is using the state")
	db.Close()
	wantError(t, verifyReset(state, true), "<nil>")

	file(t, state+"/backup.json")
	wantError(t, checkState(state), "did not create: backup.json.")
}

// TestForeignSocket uses a socket whose name would make uninstall remove the networks of the bridge driver.
func TestForeignSocket(t *testing.T) {
	socket := filepath.Join(t.TempDir(), "bridge.sock")

	_, err := plainSocket(t.Context(), socket, processRecord{})
	wantError(t, err, "nothing is listening")

	_, err = plainSocket(t.Context(), socket, processRecord{Socket: canonical(socket)})
	wantError(t, err, "<nil>")

	l, err := net.Listen("unix", socket)
	if err != nil {
		t.Fatal(err)
	}
	defer l.Close()
	go http.Serve(l, http.NotFoundHandler())

	_, err = plainSocket(t.Context(), socket, processRecord{Socket: canonical(socket)})
	wantError(t, err, fmt.Sprintf("(process %d), not to isthmus", os.Getpid()))
	wantError(t, Program{}.Run(t.Context(), io.Discard, "leave", "--socket", socket), "is not isthmus")

	// A program that only relays the answers of isthmus must not be stopped either.
	wantError(t, verifyListener(t.Context(), fakePlugin(t)), "not to isthmus")
}

func TestBackupTarget(t *testing.T) {
	dir := t.TempDir()
	path := dir + "/file"
	symlink(t, path, dir+"/link")

	for text, want := range map[string]string{
		"": "<nil>",
		"{\n  \"format\": 1,\n  \"cluster\": \"a": "<nil>",
		"\ufeff{\r\n\"format\":1,\"cluster\"":     "<nil>",
		"{\x00\n\x00":                             "without a byte-order mark",
		"the cluster key\n":                       "is not a backup",
		`{"log-driver": "local"}`:                 "is not a backup",
	} {
		if err := os.WriteFile(path, []byte(text), 0o600); err != nil {
			t.Fatal(err)
		}

		target, err := backupTarget(dir + "/link")
		wantError(t, err, want)
		if err == nil && target != canonical(path) {
			t.Errorf("the backup would replace %s", target)
		}
	}

	_, err := backupTarget(dir)
	wantError(t, err, "not a regular file")
}
