//go:build kernel

package enforce

import (
	"errors"
	"strings"
	"testing"

	"golang.org/x/sys/unix"

	"github.com/isthmus-net/isthmus/internal/confinement"
	"github.com/isthmus-net/isthmus/internal/policy"
)

// TestLockedMemory checks that a low soft limit on locked memory does not prevent a reservation, and that the error names
// a limit that is used up.
func TestLockedMemory(t *testing.T) {
	r := newRig(t).connect()
	eth0 := queue{indexOf(t, r.container, "eth0"), 0}
	direct := &reservation{socket: socket(t, r.container, unix.AF_XDP, unix.SOCK_RAW, 0)}

	var limit unix.Rlimit
	if err := unix.Getrlimit(unix.RLIMIT_MEMLOCK, &limit); err != nil {
		t.Fatal(err)
	}
	if err := unix.Setrlimit(unix.RLIMIT_MEMLOCK, &unix.Rlimit{Max: limit.Max}); err != nil {
		t.Fatal(err)
	}
	defer unix.Setrlimit(unix.RLIMIT_MEMLOCK, &limit)

	err := r.container.In(func() error {
		return withoutCapability(unix.CAP_IPC_LOCK, func() error {
			if err := direct.bind(eth0); !errors.As(err, new(confinement.MemlockError)) {
				t.Errorf("got %v, want an error that names the limit", err)
			}

			held, err := reserve(eth0)
			if err == nil {
				held.release()
			}

			return err
		})
	})
	if err != nil {
		t.Errorf("reserve a queue with a soft limit of 0: %v", err)
	}
}

// TestSuccessorWithSameIndex replaces an interface while the filter is busy, so that it sees the same interfaces as before.
func TestSuccessorWithSameIndex(t *testing.T) {
	r := newRig(t)
	r.support.noWildcard.Store(true)

	const create = `ip link add eth0 index 50 address 02:00:00:00:00:02 type veth peer name eth0 netns %s
		ip addr add 10.201.0.2/24 dev eth0; ip link set eth0 up`

	r.container.Sh(create, r.peer.Path())
	r.enforce(r.endpoint(policy.Lists{To: policy.None}, nil))

	hooks := func() int { return strings.Count(r.container.Sh("nft list ruleset"), `"eth0"`) }
	before := hooks()

	f := r.filters[id]
	reservation := func() *reservation {
		f.queues.mu.Lock()
		defer f.queues.mu.Unlock()

		return f.queues.reserved[queue{50, 0}]
	}
	old := reservation() // nil on a kernel without AF_XDP

	f.mu.Lock()
	r.container.Sh("ip link del eth0; "+create, r.peer.Path())
	f.mu.Unlock()

	eventually(t, "the interface has its hook and a new reservation", func() bool {
		current := reservation()
		isRenewed := current != nil && current != old

		return hooks() == before && (isRenewed || old == nil)
	})
}

// withoutCapability runs f while the calling thread, which must be locked, lacks a capability.
func withoutCapability(capability int, f func() error) error {
	header := unix.CapUserHeader{Version: unix.LINUX_CAPABILITY_VERSION_3}

	var all [2]unix.CapUserData
	if err := unix.Capget(&header, &all[0]); err != nil {
		return err
	}

	fewer := all
	fewer[capability/32].Effective &^= 1 << (capability % 32)

	if err := unix.Capset(&header, &fewer[0]); err != nil {
		return err
	}

	return errors.Join(f(), unix.Capset(&header, &all[0]))
}
