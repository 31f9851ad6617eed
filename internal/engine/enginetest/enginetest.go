// Package enginetest makes the fake engines in tests appear to be running.
package enginetest

import (
	"net"
	"os"
	"path/filepath"
	"testing"
)

// Run listens on the socket by which package engine detects a running Docker Engine. The socket is closed when the test
// ends.
func Run(t testing.TB) {
	t.Helper()
	dir := filepath.Join(t.TempDir(), "libnetwork")
	if err := os.Mkdir(dir, 0o700); err != nil {
		t.Fatal(err)
	}
	l, err := net.Listen("unix", filepath.Join(dir, "0.sock"))
	if err != nil {
		t.Fatal(err)
	}
	t.Cleanup(func() { l.Close() })
}
