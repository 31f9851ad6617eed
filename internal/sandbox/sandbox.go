// Package sandbox enters network namespaces: those of containers, which Docker
// calls sandboxes, and the host's own.
package sandbox

import (
	"errors"
	"fmt"
	"os"
	"path/filepath"
	"runtime"

	"golang.org/x/sys/unix"
)

// Dir is Docker's usual directory of sandboxes.
const Dir = "/var/run/docker/netns"

// ErrNone says that a path is not, or is no longer, a mounted network namespace.
var ErrNone = errors.New("the container's network namespace does not exist")

// ErrUnmounted is an ErrNone that has a file: the engine has not mounted the namespace yet,
// or not any more, or mounts it where this program does not see it.
var ErrUnmounted = fmt.Errorf("%w: nothing is mounted at its path", ErrNone)

// Open opens the namespace of a sandbox, for Enter; the caller closes it. An engine
// with another --exec-root names its own path, and a managed plugin has that
// directory as dir.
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

// Enter runs fn in a network namespace, on a thread that is thrown away
// afterwards: there is no way back that could fail. Sockets that fn opens stay
// in that namespace.
func Enter(ns int, fn func() error) error {
	done := make(chan error, 1)
	go func() {
		runtime.LockOSThread() // and never unlocked, so that the thread ends with the goroutine
		if unix.Gettid() == unix.Getpid() {
			// The first thread cannot be thrown away, and /proc/self is its view.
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
