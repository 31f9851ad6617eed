package environment

import "golang.org/x/sys/unix"

// mountChanges detects changes of a mount table without reading it. Each container adds entries to the host's table.
type mountChanges struct {
	path   string // of a mountinfo file
	fd     int    // not an os.File, because Go's poller would consume the events
	isOpen bool
}

// take reports whether the table may have changed since the previous call. See proc_pid_mounts(5).
func (m *mountChanges) take() bool {
	if !m.isOpen {
		var err error
		m.fd, err = unix.Open(m.path, unix.O_RDONLY|unix.O_CLOEXEC, 0)
		m.isOpen = err == nil

		return true
	}

	events, err := unix.Poll([]unix.PollFd{{Fd: int32(m.fd), Events: unix.POLLPRI}}, 0)

	return events > 0 || err != nil
}
