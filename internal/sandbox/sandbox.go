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
// directory is mounted at dir in a managed plugin. Finally, Open looks for path in the mounts of each [Engine].
func Open(path, dir string) (*os.File, error) {
	ns, err := openMounted(path)
	if err == ErrNone {
		ns, err = openMounted(filepath.Join(dir, filepath.Base(path)))
	}
	if !errors.Is(err, ErrNone) {
		return ns, err
	}

	engines.eachAccessible(searchAfterMiss, func(e Engine) {
		if ns != nil {
			return
		}

		if found, engineErr := openMounted(e.path(path)); engineErr != ErrNone {
			ns, err = found, engineErr
		}
	})

	return ns, err
}

// List returns the paths of the sandboxes in dirs and of the sandboxes of each [Engine]. Several paths can refer to one
// sandbox.
func List(dirs ...string) (paths []string, err error) {
	listed := map[string]bool{}

	add := func(dir, accessibleAt string) {
		entries, readErr := os.ReadDir(accessibleAt)
		if !isMissing(readErr) {
			err = errors.Join(err, readErr)
		}

		for _, entry := range entries {
			if path := filepath.Join(dir, entry.Name()); !listed[path] {
				listed[path] = true
				paths = append(paths, path)
			}
		}
	}

	for _, dir := range dirs {
		add(dir, dir)
	}

	engines.eachAccessible(searchWhileIdle, func(e Engine) {
		dir := filepath.Join(e.ExecRoot, "netns")
		add(dir, e.path(dir))
	})

	return paths, err
}

func isMissing(err error) bool { return errors.Is(err, os.ErrNotExist) || errors.Is(err, unix.ENOTDIR) }

// openMounted opens the namespace that is mounted at path.
func openMounted(path string) (*os.File, error) {
	ns, err := os.Open(path)
	if isMissing(err) {
		return nil, ErrNone
	}
	if err != nil {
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
