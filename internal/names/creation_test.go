package names

import (
	"context"
	"os"
	"path/filepath"
	"sync"
	"testing"
	"time"
)

func TestCreationWatcher(t *testing.T) {
	var w creationWatcher

	dir := filepath.Join(t.TempDir(), "netns")
	path := filepath.Join(dir, "sandbox")
	called := make(chan struct{}, 1)

	must := func(err error) {
		t.Helper()

		if err != nil {
			t.Fatal(err)
		}
	}
	refuses := func(path, when string) {
		t.Helper()

		if w.afterCreation(t.Context(), path, time.Hour, func() {}) {
			t.Fatalf("the watcher waits %s", when)
		}
	}
	wakes := func(ctx context.Context, timeout time.Duration, cause func()) {
		t.Helper()

		if !w.afterCreation(ctx, path, timeout, func() { called <- struct{}{} }) {
			t.Fatal("the watcher does not wait for a missing file")
		}

		cause()

		select {
		case <-called:
		case <-time.After(time.Minute):
			t.Fatal("the wait has not ended")
		}
	}

	refuses(dir, "without inotify")

	var running sync.WaitGroup
	t.Cleanup(running.Wait)
	must(w.start(t.Context(), &running))
	refuses(path, "without a directory")

	must(os.Mkdir(dir, 0o700))
	wakes(t.Context(), time.Millisecond, func() {})

	ctx, cancel := context.WithCancel(t.Context())
	wakes(ctx, time.Hour, cancel)
	wakes(t.Context(), time.Hour, func() { must(os.Remove(dir)) })

	must(os.Mkdir(dir, 0o700))
	wakes(t.Context(), time.Hour, func() { must(os.WriteFile(path, nil, 0o600)) })
	refuses(path, "for an existing file")

	if len(w.waiting) > 0 {
		t.Errorf("%d waits remain", len(w.waiting))
	}
}
