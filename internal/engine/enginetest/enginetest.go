// Package enginetest makes the fake engines in tests look like a running Docker Engine.
package enginetest

import (
	"net"
	"net/http"
	"os"
	"path/filepath"
	"regexp"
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

var versionPrefix = regexp.MustCompile(`^/v\d+\.\d+`)

// Versioned refuses requests without an API version, and passes the others to handler with the version removed.
func Versioned(handler http.HandlerFunc) http.HandlerFunc {
	return func(w http.ResponseWriter, r *http.Request) {
		prefix := versionPrefix.FindString(r.URL.Path)
		if prefix == "" {
			http.Error(w, `{"message": "the request has no API version"}`, http.StatusBadRequest)
			return
		}

		w.Header().Set("Api-Version", prefix[len("/v"):])
		http.StripPrefix(prefix, handler).ServeHTTP(w, r)
	}
}
