package confinement

import (
	"errors"
	"os"
	"strings"

	"github.com/cilium/ebpf"
	"golang.org/x/sys/unix"
)

var (
	errUserNamespace = errors.New("the kernel does not allow eBPF in a user namespace, such as an unprivileged LXC container")
	errLockdown      = errors.New("the kernel is locked down, and does not allow eBPF")
	errPolicy        = errors.New("a security policy does not allow eBPF (seccomp, a security module or kernel lockdown)")
)

// ExplainBPF replaces an EPERM from eBPF with its cause, and returns other errors unchanged. It drops the text of the
// library, which blames the limit on locked memory for every EPERM.
func ExplainBPF(err error) error {
	if !errors.Is(err, unix.EPERM) {
		return err
	}

	// Listing maps needs the same privileges as creating them, but no memory.
	_, listErr := ebpf.MapGetNextID(0)

	return restrictions{
		userNamespace: InUserNamespace(),
		callRefused:   errors.Is(listErr, unix.EPERM),
		lockdown:      isLockedDown(),
		memlock:       memlock().Cur,
	}.cause()
}

// restrictions are the observations that distinguish the causes of an EPERM from eBPF.
type restrictions struct {
	userNamespace bool
	callRefused   bool // The kernel also refuses requests that need no memory.
	lockdown      bool
	memlock       uint64
}

// cause returns the restriction that explains the EPERM. Lockdown alone proves nothing, because most kernels allow
// network programs while they are locked down.
func (r restrictions) cause() error {
	switch {
	case r.userNamespace:
		return errUserNamespace
	case !r.callRefused && r.memlock != unix.RLIM_INFINITY:
		return MemlockError(r.memlock)
	case r.lockdown:
		return errLockdown
	}

	return errPolicy
}

// isLockedDown reports whether the kernel is known to be locked down. The managed plugin cannot read the file.
func isLockedDown() bool {
	modes, err := os.ReadFile("/sys/kernel/security/lockdown")

	return err == nil && !strings.Contains(string(modes), "[none]")
}
