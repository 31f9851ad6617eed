package names

import (
	"context"
	"errors"
	"os"
	"path/filepath"
	"sync"
	"time"

	"golang.org/x/sys/unix"
)

// creationWatcher waits for Docker to create the files of sandboxes. Older engines do that only after the runtime has
// created the container, which can be seconds after Join.
type creationWatcher struct {
	mu      sync.Mutex
	fd      int                                    // the inotify instance
	waiting map[context.Context]context.CancelFunc // nil unless fd is open
}

// start watches until ctx is canceled.
func (w *creationWatcher) start(ctx context.Context, running *sync.WaitGroup) error {
	fd, err := unix.InotifyInit1(unix.IN_CLOEXEC | unix.IN_NONBLOCK)
	if err != nil {
		return err
	}

	w.mu.Lock()
	defer w.mu.Unlock()

	w.fd = fd
	w.waiting = map[context.Context]context.CancelFunc{}
	events := os.NewFile(uintptr(fd), "inotify")

	running.Go(func() { w.read(events) })

	context.AfterFunc(ctx, func() {
		w.mu.Lock()
		w.waiting = nil
		w.mu.Unlock()

		_ = events.Close()
	})

	return nil
}

// read ends all waits at each event, which also covers a queue overflow and a removed directory.
func (w *creationWatcher) read(events *os.File) {
	buffer := make([]byte, 4096)

	for {
		if _, err := events.Read(buffer); err != nil {
			return
		}

		w.mu.Lock()
		for _, wake := range w.waiting {
			wake()
		}
		w.mu.Unlock()
	}
}

// afterCreation arranges one call of fn: when path may have been created, after the timeout, or when ctx is canceled. It
// returns false instead if path already exists, or if its directory cannot be watched.
func (w *creationWatcher) afterCreation(ctx context.Context, path string, timeout time.Duration, fn func()) bool {
	w.mu.Lock()
	defer w.mu.Unlock()

	if w.waiting == nil {
		return false
	}

	// The watch is added each time, because Docker creates the directory with its first sandbox.
	if _, err := unix.InotifyAddWatch(w.fd, filepath.Dir(path), unix.IN_CREATE); err != nil {
		return false
	}
	if _, err := os.Lstat(path); !errors.Is(err, os.ErrNotExist) {
		return false
	}

	wait, wake := context.WithTimeout(ctx, timeout)
	w.waiting[wait] = wake

	context.AfterFunc(wait, func() {
		w.mu.Lock()
		delete(w.waiting, wait)
		w.mu.Unlock()

		fn()
	})

	return true
}
