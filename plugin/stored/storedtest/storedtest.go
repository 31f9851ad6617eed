// Package storedtest provides the state that earlier releases stored, for tests.
package storedtest

import (
	"archive/tar"
	"compress/gzip"
	"io"
	"os"
	"path/filepath"
	"testing"

	"go.etcd.io/bbolt"
)

const database = "state.db"

// Extract copies the database from an archive in e2e/testdata to a temporary directory.
func Extract(t testing.TB, archive string) (dir string) {
	t.Helper()

	content, err := readDatabase(archive)
	if err != nil {
		t.Fatalf("read %s from %s: %v", database, archive, err)
	}

	dir = t.TempDir()
	if err := os.WriteFile(filepath.Join(dir, database), content, 0o600); err != nil {
		t.Fatal(err)
	}

	return dir
}

// Open opens a copy of the database in an archive until the test ends.
func Open(t testing.TB, archive string) *bbolt.DB {
	t.Helper()

	db, err := bbolt.Open(filepath.Join(Extract(t, archive), database), 0o600, nil)
	if err != nil {
		t.Fatal(err)
	}
	t.Cleanup(func() { _ = db.Close() })

	return db
}

func readDatabase(archive string) ([]byte, error) {
	f, err := os.Open(archive)
	if err != nil {
		return nil, err
	}
	defer f.Close()

	z, err := gzip.NewReader(f)
	if err != nil {
		return nil, err
	}

	for files := tar.NewReader(z); ; {
		h, err := files.Next()
		if err != nil {
			return nil, err
		}
		if filepath.Base(h.Name) == database {
			return io.ReadAll(files)
		}
	}
}
