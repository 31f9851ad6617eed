package engine_test

import (
	"archive/tar"
	"errors"
	"net/http"
	"strconv"
	"testing"

	"github.com/isthmus-net/isthmus/internal/engine"
)

// TestReadFileLimit requests files whose names are their sizes.
func TestReadFileLimit(t *testing.T) {
	const limit = 256 << 10

	client := serve(t, func(w http.ResponseWriter, r *http.Request) {
		size, _ := strconv.Atoi(r.FormValue("path"))

		archive := tar.NewWriter(w)
		_ = archive.WriteHeader(&tar.Header{Name: "file", Size: int64(size)})
		_, _ = archive.Write(make([]byte, size))
	})

	if content, err := client.ReadFile(t.Context(), "proxy", strconv.Itoa(limit)); err != nil || len(content) != limit {
		t.Errorf("got %d bytes, %v", len(content), err)
	}
	if _, err := client.ReadFile(t.Context(), "proxy", strconv.Itoa(limit+1)); !errors.Is(err, engine.ErrNoSmallFile) {
		t.Errorf("a larger file causes %v", err)
	}
}
