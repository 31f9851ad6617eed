//go:build e2e

package lab

import (
	"context"
	"testing"
	"time"

	"golang.org/x/sync/errgroup"
)

// TestConcurrentCommands checks that commands that attach to a lab at the same time keep each other's changes.
func TestConcurrentCommands(t *testing.T) {
	t.Run("links", func(t *testing.T) {
		first, second := attachTwice(t)
		if err := first.CutOneWay(1, 2); err != nil {
			t.Fatal(err)
		}
		if err := second.CutOneWay(2, 1); err != nil {
			t.Fatal(err)
		}

		if loss := attach(t, first.ID()).state.Links.Loss; len(loss) != 2 {
			t.Errorf("the switch drops %v, want both directions", loss)
		}
	})

	t.Run("different-hosts", func(t *testing.T) {
		first, second := attachTwice(t)
		rebootTogether(t, first.Host(1), second.Host(2))
	})

	t.Run("same-host", func(t *testing.T) {
		first, second := attachTwice(t)
		rebootTogether(t, first.Host(1), second.Host(1))
	})
}

// attachTwice starts a lab and returns two independent copies of its state, as two processes would have.
func attachTwice(t *testing.T) (first, second *Lab) {
	t.Helper()
	id := New(t, Config{Hosts: 2}).ID()
	return attach(t, id), attach(t, id)
}

// attach is like Attach, but accepts a lab that is not detached and therefore cannot outlive the test.
func attach(t *testing.T, id string) *Lab {
	t.Helper()
	s, err := readState(id)
	if err != nil {
		t.Fatal(err)
	}
	return assemble(s)
}

// rebootTogether reboots hosts concurrently, and checks that a later command reaches every engine of the lab.
func rebootTogether(t *testing.T, hosts ...*Host) {
	t.Helper()
	ctx, cancel := context.WithTimeout(t.Context(), 2*time.Minute)
	defer cancel()

	var reboots errgroup.Group
	for _, h := range hosts {
		reboots.Go(func() error { return h.Reboot(ctx) })
	}
	if err := reboots.Wait(); err != nil {
		t.Fatal(err)
	}

	for _, h := range attach(t, hosts[0].lab.ID()).Hosts() {
		Must(t)(h.Docker(ctx, "ps"))
	}
}
