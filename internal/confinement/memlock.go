package confinement

import (
	"fmt"

	"golang.org/x/sys/unix"
)

// RaiseMemlock raises the limit on locked memory as far as this process may. The limit applies to AF_XDP sockets and,
// before Linux 5.11, to eBPF maps and programs. The kernel compares it with the usage of all processes of the same user.
//
// Raising the hard limit requires CAP_SYS_RESOURCE, which neither the managed plugin nor the systemd service has. The
// managed plugin inherits its hard limit from containerd.
func RaiseMemlock() {
	if unix.Setrlimit(unix.RLIMIT_MEMLOCK, &unix.Rlimit{Cur: unix.RLIM_INFINITY, Max: unix.RLIM_INFINITY}) == nil {
		return
	}

	limit := memlock()
	limit.Cur = limit.Max

	_ = unix.Setrlimit(unix.RLIMIT_MEMLOCK, &limit) // Every process may raise its soft limit to the hard limit.
}

// MemlockError indicates that the limit on locked memory is used up. Its value is the limit in bytes.
type MemlockError uint64

func (e MemlockError) Error() string {
	return fmt.Sprintf("the plugin's limit on locked memory (RLIMIT_MEMLOCK, %d KiB) is used up", e>>10)
}

// MemlockExceeded returns the error for a request that the kernel has refused because of the current limit.
func MemlockExceeded() error { return MemlockError(memlock().Cur) }

func memlock() (limit unix.Rlimit) {
	_ = unix.Getrlimit(unix.RLIMIT_MEMLOCK, &limit) // It fails only for an unknown resource.

	return limit
}
