package linux

import (
	"bytes"
	"errors"
	"fmt"
	"io/fs"
	"os"
	"runtime"
	"slices"
	"strings"
	"time"
	"unsafe"

	"golang.org/x/sys/unix"

	"github.com/isthmus-net/isthmus/driver/kernel"
	"github.com/isthmus-net/isthmus/internal/problem"
)

// legacyFilter is the filter table of iptables-legacy. The kernel reads and replaces this table only as a whole, and
// sends no change notifications. If another program flushes our rules, they are restored by the next reconcile, whether
// periodic or triggered by something else.
//
// iptables uses a lock file to keep writers from overwriting each other's changes. If that file is not accessible, as
// in a managed plugin, the only protection is the kernel's check that the number of rules has not changed since the
// writer read the table. We write well under a millisecond after reading, and only if a rule must be added or removed.
// Two races remain:
//
//   - Another command that reads before our write and writes after it fails with EAGAIN ("Resource temporarily
//     unavailable").
//   - A change between our read and our write is lost if it keeps the number of rules the same, as a policy change
//     does.
type legacyFilter struct {
	fw *firewall
	*xfamily
}

// Constants from linux/netfilter_ipv4/ip_tables.h; ip6_tables.h uses the same values. The get and set socket options
// are numbered separately.
const (
	xtGetInfo     = 64 // IPT_SO_GET_INFO
	xtGetEntries  = 65 // IPT_SO_GET_ENTRIES
	xtReplace     = 64 // IPT_SO_SET_REPLACE
	xtAddCounters = 65 // IPT_SO_SET_ADD_COUNTERS

	xtCounter = 16       // size of struct xt_counters
	xtMaxSize = 64 << 20 // largest plausible table size in bytes
	xtTries   = 20       // attempts when other programs change the table concurrently
)

func (f legacyFilter) list(chain string) (c chainRules, exists bool, err error) {
	err = f.open("filter", func(fd int) error {
		t, err := f.read(fd, "filter")
		if err == nil {
			c, _, exists = t.builtIn(chain)
		}
		return err
	})
	return c, exists, err
}

func (f legacyFilter) write(chain string, stale []string, accepts []kernel.Guard) error {
	defer lockXtables()()
	return f.open("filter", func(fd int) error {
		for try := 1; ; try++ {
			t, err := f.read(fd, "filter")
			if err != nil {
				return err
			}
			next, was, err := t.edit(chain, stale, accepts)
			if err != nil {
				return fmt.Errorf("edit iptables-legacy chain %s: %w", chain, err)
			}
			err = f.replace(fd, next, was, len(t.rules))
			switch {
			case errors.Is(err, unix.EAGAIN) && try < xtTries:
				continue
			case errors.Is(err, unix.ENOENT) && chain == forwardChain:
				return problem.LacksModules(err, "xt_comment")
			case errors.Is(err, unix.ENOENT):
				return problem.LacksModules(err, "xt_comment", "xt_conntrack", "xt_tcpudp")
			}
			return err
		}
	})
}

// open calls fn with a socket for reading and writing a table. It does nothing if the table does not exist, because
// accessing the table would create it and load modules that slow down every packet.
func (f legacyFilter) open(table string, fn func(fd int) error) error {
	names, err := os.ReadFile("/proc/thread-self/net/" + f.names)
	if errors.Is(err, fs.ErrNotExist) {
		return nil
	}
	if err != nil {
		return err
	}

	if !slices.Contains(strings.Fields(string(names)), table) {
		return nil
	}

	fd, err := unix.Socket(f.domain, unix.SOCK_RAW|unix.SOCK_CLOEXEC, unix.IPPROTO_RAW)
	if err != nil {
		return fmt.Errorf("open socket for iptables-legacy: %w", err)
	}
	defer unix.Close(fd)
	return fn(fd)
}

func (f legacyFilter) read(fd int, table string) (*xtable, error) {
	head := func() ([]byte, error) {
		info := make([]byte, xtInfo)
		copy(info, table)
		return info, f.get(fd, xtGetInfo, info)
	}
	for try := 1; ; try++ {
		info, err := head()
		if err != nil {
			return nil, fmt.Errorf("read iptables-legacy table: %w", err)
		}
		size := order.Uint32(info[xtInfo-4:])
		if size > xtMaxSize {
			return nil, fmt.Errorf("read iptables-legacy table: size of %d bytes exceeds the limit", size)
		}
		entries := make([]byte, xtName+8+size) // struct ipt_get_entries
		copy(entries, table)
		order.PutUint32(entries[xtName:], size)
		err = f.get(fd, xtGetEntries, entries)
		after := info
		if err == nil {
			after, err = head()
		}
		// Retry if the table's size or chain offsets changed while it was being read.
		if (errors.Is(err, unix.EAGAIN) || !bytes.Equal(after, info)) && try < xtTries {
			continue
		}
		if err != nil {
			return nil, fmt.Errorf("read iptables-legacy table: %w", err)
		}
		return parseTable(f.xfamily, info, entries[xtName+8:])
	}
}

func (f legacyFilter) get(fd, option int, b []byte) error {
	size := uint32(len(b))
	_, _, errno := unix.Syscall6(unix.SYS_GETSOCKOPT, uintptr(fd), uintptr(f.level), uintptr(option),
		uintptr(unsafe.Pointer(&b[0])), uintptr(unsafe.Pointer(&size)), 0)
	if errno != 0 {
		return errno
	}
	return nil
}

// replace installs t in place of the current table, which has oldCount rules. The kernel resets the counters and
// returns their old values, so replace adds them back to the rules at their new positions.
func (f legacyFilter) replace(fd int, t *xtable, was []int, oldCount int) error {
	old := make([]byte, oldCount*xtCounter)
	var pin runtime.Pinner // the kernel writes to old through an address that is hidden from the Go runtime
	defer pin.Unpin()
	pin.Pin(&old[0])
	if err := unix.SetsockoptString(fd, f.level, xtReplace, string(t.replacement(oldCount, uint64(uintptr(unsafe.Pointer(&old[0])))))); err != nil {
		return fmt.Errorf("replace iptables-legacy table: %w", err)
	}
	counters := make([]byte, xtName+8, xtName+8+len(was)*xtCounter) // struct xt_counters_info
	copy(counters, "filter")
	order.PutUint32(counters[xtName:], uint32(len(was)))
	for _, i := range was {
		if i < 0 {
			counters = append(counters, make([]byte, xtCounter)...)
		} else {
			counters = append(counters, old[i*xtCounter:][:xtCounter]...)
		}
	}
	if err := unix.SetsockoptString(fd, f.level, xtAddCounters, string(counters)); err != nil {
		f.fw.log.WithError(err).Warn("another program changed iptables-legacy at the same time; the rule counters were reset to 0")
	}
	return nil
}

// lockXtables acquires the iptables-legacy lock, if the lock file exists, and returns a function that releases it. It
// stops waiting for the lock after one second.
func lockXtables() (unlock func()) {
	file, err := os.Open("/run/xtables.lock")
	if err != nil {
		return func() {}
	}
	taken := make(chan struct{})
	go func() { // queue for the lock; if it is granted too late, closing the file releases it
		for errors.Is(unix.Flock(int(file.Fd()), unix.LOCK_EX), unix.EINTR) {
		}
		close(taken)
	}()
	select {
	case <-taken:
	case <-time.After(time.Second):
	}
	return func() { _ = file.Close() }
}
