package sandbox

import (
	"errors"
	"fmt"
	"os"

	"golang.org/x/sys/unix"
)

// WriteSysctl writes a file in /proc/sys. The calling thread must be discarded afterwards, as the thread of Enter is.
func WriteSysctl(file, value string) error {
	err := os.WriteFile(file, []byte(value), 0)
	if errors.Is(err, unix.EROFS) || errors.Is(err, unix.EACCES) {
		// /proc/sys is read-only in a managed plugin, but a new mount of /proc is writable.
		if err = mountPrivateProc(); err == nil {
			err = os.WriteFile(file, []byte(value), 0)
		}
	}
	return err
}

// mountPrivateProc moves the calling thread into a new mount namespace with a fresh /proc. The thread must not be
// reused afterward.
func mountPrivateProc() error {
	if err := unix.Unshare(unix.CLONE_FS | unix.CLONE_NEWNS); err != nil {
		return fmt.Errorf("unshare mounts: %w", err)
	}
	if err := unix.Mount("", "/", "", unix.MS_REC|unix.MS_PRIVATE, ""); err != nil {
		return fmt.Errorf("make mounts private: %w", err)
	}
	if err := unix.Mount("proc", "/proc", "proc", unix.MS_NOSUID|unix.MS_NODEV|unix.MS_NOEXEC, ""); err != nil {
		return fmt.Errorf("mount /proc: %w", err)
	}
	return nil
}
