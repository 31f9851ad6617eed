package problem

import (
	"context"
	"errors"
	"os"
	"syscall"
)

// temporary marks an error whose cause is expected to end, such as a server that is still booting.
type temporary struct{ error }

func (t temporary) Unwrap() error { return t.error }

// Temporary marks an error as a reason to retry the start of a container automatically. It returns nil for nil. A conflict
// with another container is never temporary: a retry would take that container's address during its next restart.
func Temporary(err error) error {
	if err == nil {
		return nil
	}
	return temporary{err}
}

// IsTemporary reports whether Temporary has marked err or one of its causes.
func IsTemporary(err error) bool { return errors.As(err, new(temporary)) }

// IsTimeout reports whether err or one of its causes is a timeout. A netlink socket reports its timeout as EAGAIN.
func IsTimeout(err error) bool {
	return errors.Is(err, context.DeadlineExceeded) || errors.Is(err, os.ErrDeadlineExceeded) || errors.Is(err, syscall.EAGAIN)
}
