// Package sandbox runs code inside network namespaces, either the host's or a container's. Docker calls a container's
// network namespace a sandbox.
package sandbox

import (
	"errors"
	"fmt"
	"os"
	"path/filepath"
	"runtime"

	"golang.org/x/sys/unix"
)

// Dir is the default directory in which Docker mounts sandboxes.
const Dir = "/var/run/docker/netns"

// ErrNone indicates that a path is not, or is no longer, a mounted network namespace.
var ErrNone = errors.New("the container's network namespace does not exist")

// ErrUnmounted wraps ErrNone and indicates that the file exists but no namespace is mounted on it. The engine may not
// have mounted the namespace yet, may have already unmounted it, or may have mounted it where this process cannot see
// it.
var ErrUnmounted = fmt.Errorf("%w: nothing is mounted at its path", ErrNone)

// Open opens the network namespace of a sandbox for use with Enter. The caller must close the file. If path does not
// exist, Open looks for the same file name in dir. This supports an engine with a custom --exec-root, whose sandbox
// directory is mounted at dir in a managed plugin.
func Open(path, dir string) (*os.File, error) {
	ns, err := os.Open(path)
	if errors.Is(err, os.ErrNotExist) {
		ns, err = os.Open(filepath.Join(dir, filepath.Base(path)))
	}
	if err != nil {
		if errors.Is(err, os.ErrNotExist) || errors.Is(err, unix.ENOTDIR) {
			return nil, ErrNone
		}
		return nil, err
	}
	var fs unix.Statfs_t
	if err = unix.Fstatfs(int(ns.Fd()), &fs); err == nil && fs.Type != unix.NSFS_MAGIC {
		err = ErrUnmounted
	}
	if err != nil {
		ns.Close()
		return nil, err
	}
	return ns, nil
}

// Enter runs fn in the network namespace ns. It uses a dedicated thread that is discarded afterwards, which avoids
// switching back to the original namespace, a step that could fail. Sockets that fn opens remain in ns.
func Enter(ns int, fn func() error) error {
	done := make(chan error, 1)
	go func() {
		runtime.LockOSThread() // never unlocked, so that the thread exits with the goroutine
		if unix.Gettid() == unix.Getpid() {
			// The main thread cannot be discarded, and /proc/self reflects its namespace. Keep it locked and retry on
			// another thread.
			done <- Enter(ns, fn)
			runtime.UnlockOSThread()
			return
		}
		if err := unix.Setns(ns, unix.CLONE_NEWNET); err != nil {
			done <- fmt.Errorf("enter network namespace: %w", err)
			return
		}
		done <- fn()
	}()
	return <-done
}
