package plugin

import (
	"fmt"
	"runtime"
	"runtime/debug"
	"testing"
	"time"
)

func TestGCPercent(t *testing.T) {
	for megabytes, want := range map[uint64]int{0: 400, 1: 400, 4: 400, 8: 200, 16: 100, 32: 50, 8000: 50} {
		if got := gcPercent(megabytes << 20); got != want {
			t.Errorf("%d MB: got %d %%, want %d %%", megabytes, got, want)
		}
	}
}

func TestTuneGC(t *testing.T) {
	const untuned = maxGCPercent + 1

	before := debug.SetGCPercent(untuned)
	t.Cleanup(func() { debug.SetGCPercent(before) })

	t.Setenv("GOGC", fmt.Sprint(untuned))
	tuneGC(t.Context())

	if got := debug.SetGCPercent(untuned); got != untuned {
		t.Fatalf("GOGC was replaced with %d", got)
	}

	t.Setenv("GOGC", "")
	tuneGC(t.Context())

	large := make([]byte, 2*gcHeadroom)
	defer runtime.KeepAlive(large)

	deadline := time.Now().Add(time.Minute)

	for range 3 {
		for debug.SetGCPercent(untuned) != minGCPercent {
			if time.Now().After(deadline) {
				t.Fatal("the percentage was not adapted to a large heap")
			}

			runtime.GC()
		}
	}
}
