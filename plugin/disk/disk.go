// Package disk locates host files from inside a managed plugin, and writes files atomically so that they survive a
// power loss intact.
package disk

import (
	"errors"
	"net"
	"os"
	"path/filepath"
	"syscall"
	"time"

	"github.com/isthmus-net/isthmus/internal/hostfs"
)

// HostPath returns the path at which this process can access a file of the host. That is below /host in a managed
// plugin, and path itself otherwise.
func HostPath(path string) string {
	if in := hostfs.Path(hostfs.Root, path); Exists(in) {
		return in
	}
	return path
}

// Exists reports whether a file exists at path.
func Exists(path string) bool {
	_, err := os.Stat(path)
	return err == nil
}

// IsStaleSocket reports whether path is a Unix socket that no process has open.
func IsStaleSocket(path string) bool {
	info, err := os.Lstat(path)
	if err != nil || info.Mode().Type() != os.ModeSocket {
		return false
	}

	conn, err := net.DialTimeout("unix", path, time.Second)
	if err == nil {
		conn.Close()
	}

	return errors.Is(err, syscall.ECONNREFUSED)
}

// WriteFile atomically replaces the file at path with b and syncs it to disk. Even after a power loss, the file is
// never partially written.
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
	return SyncDir(dir)
}

// SyncDir makes the creation, renaming and deletion of the files in dir durable.
func SyncDir(dir string) error {
	d, err := os.Open(dir)
	if err != nil {
		return err
	}
	return errors.Join(d.Sync(), d.Close())
}
