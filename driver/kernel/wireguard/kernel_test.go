//go:build kernel

package wireguard

import (
	"testing"
	"time"

	"golang.org/x/sys/unix"

	"github.com/isthmus-net/isthmus/internal/lan/lantest"
)

// openTUN waits for a device that the previous process releases slightly late.
func TestDeviceIsReleasedLate(t *testing.T) {
	if err := lantest.NewNamespace(t).In(func() error {
		before, err := openTUN("late")
		if err != nil {
			return err
		}
		time.AfterFunc(50*time.Millisecond, func() { unix.Close(before) })
		now, err := openTUN("late")
		if err != nil {
			return err
		}
		return unix.Close(now)
	}); err != nil {
		t.Error(err)
	}
}
