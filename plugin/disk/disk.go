// Package disk finds the host's files from inside a managed plugin, and writes files that are whole after a power loss.
package disk

import (
	"errors"
	"os"
	"path/filepath"

	"github.com/isthmus-net/isthmus/internal/hostfs"
)

// HostPath returns where a file of the host lies: below /host in a managed
// plugin, else at its own path.
func HostPath(path string) string {
	if in := hostfs.Path(hostfs.Root, path); Exists(in) {
		return in
	}
	return path
}

// Exists reports whether there is a file.
func Exists(path string) bool {
	_, err := os.Stat(path)
	return err == nil
}

// WriteFile writes a file that is whole or not there, after a power loss too.
func WriteFile(path string, b []byte) error {
	dir := filepath.Dir(path)
	f, err := os.CreateTemp(dir, filepath.Base(path)+".*") // mode 0600
	if err != nil {
		return err
	}
	defer os.Remove(f.Name())
	_, err = f.Write(b)
	if err = errors.Join(err, f.Sync(), f.Close()); err != nil {
		return err
	}
	if err := os.Rename(f.Name(), path); err != nil {
		return err
	}
	d, err := os.Open(dir)
	if err != nil {
		return err
	}
	return errors.Join(d.Sync(), d.Close())
}
