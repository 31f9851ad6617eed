package linux

import (
	"context"
	"errors"
	"slices"
	"testing"
	"testing/synctest"
	"time"
)

// A host that was only busy soon gets the fast path, and a host that cannot run the programs rarely tries again.
func TestCheckSchedule(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		var schedule checkSchedule
		failure := errors.New("no packet took the fast path")

		// A canceled test does not delay the next one.
		canceled, cancel := context.WithCancel(t.Context())
		cancel()

		if err := schedule.run(canceled, func() error { return failure }); !errors.Is(err, context.Canceled) {
			t.Fatalf("a canceled test returned %v", err)
		}

		var attempts []int
		for second := range 1830 {
			err := schedule.run(t.Context(), func() error {
				attempts = append(attempts, second)
				return failure
			})
			if !errors.Is(err, failure) {
				t.Fatalf("the result after %d s is %v", second, err)
			}

			time.Sleep(time.Second)
		}

		if want := []int{0, 10, 30, 70, 150, 310, 630, 1230}; !slices.Equal(attempts, want) {
			t.Errorf("the test ran after %v s, want %v", attempts, want)
		}
		if err := schedule.run(t.Context(), func() error { return nil }); err != nil {
			t.Errorf("a successful test returned %v", err)
		}
	})
}
