package confinement

import (
	"testing"

	"golang.org/x/sys/unix"
)

func TestCause(t *testing.T) {
	const low, unlimited = 64 << 10, unix.RLIM_INFINITY

	for _, c := range []struct {
		name string
		seen restrictions
		want error
	}{
		{"LXC", restrictions{userNamespace: true, callRefused: true, memlock: low}, errUserNamespace},
		{"LXC with Secure Boot", restrictions{userNamespace: true, callRefused: true, lockdown: true, memlock: low}, errUserNamespace},
		{"Linux 5.10", restrictions{memlock: low}, MemlockError(low)},
		{"Linux 5.10 with Secure Boot", restrictions{lockdown: true, memlock: low}, MemlockError(low)},
		{"lockdown", restrictions{callRefused: true, lockdown: true, memlock: low}, errLockdown},
		{"seccomp", restrictions{callRefused: true, memlock: low}, errPolicy},
		{"security module", restrictions{memlock: unlimited}, errPolicy},
	} {
		if got := c.seen.cause(); got != c.want {
			t.Errorf("%s: got %q, want %q", c.name, got, c.want)
		}
	}
}

func TestOtherErrorsAreUnchanged(t *testing.T) {
	for _, err := range []error{nil, unix.EINVAL} {
		if got := ExplainBPF(err); got != err {
			t.Errorf("got %v, want %v", got, err)
		}
	}
}

func TestRaiseMemlock(t *testing.T) {
	hard := memlock().Max
	if err := unix.Setrlimit(unix.RLIMIT_MEMLOCK, &unix.Rlimit{Cur: 0, Max: hard}); err != nil {
		t.Fatal(err)
	}

	RaiseMemlock()

	if got := memlock().Cur; got < hard {
		t.Errorf("the limit is %d, want at least %d", got, hard)
	}
}
