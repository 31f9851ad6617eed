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
)

// legacyFilter is table filter in iptables-legacy, which the kernel gives and takes as
// a whole, and tells nobody of: what others flush there returns with the next look at the
// kernel that something else asks for, or the periodic one.
//
// So that writers do not undo each other, the program locks a file. Where that is not in
// reach, as in a managed plugin, there is only the kernel's check that the number of rules
// is still what the writer has read. Between our reading and writing lies well below a
// millisecond, and we write only where a rule lacks or goes. What remains of it: a command
// of somebody else that began to read before, and writes after us, is told EAGAIN
// ("Resource temporarily unavailable"); and one that falls in between, and leaves the
// number of rules as it was, as a change of a policy does, is undone.
type legacyFilter struct {
	fw *firewall
	*xfamily
}

// Of linux/netfilter_ipv4/ip_tables.h; those of ip6_tables.h are the same. Reading and
// writing have numbers of their own.
const (
	xtGetInfo     = 64 // IPT_SO_GET_INFO
	xtGetEntries  = 65 // IPT_SO_GET_ENTRIES
	xtReplace     = 64 // IPT_SO_SET_REPLACE
	xtAddCounters = 65 // IPT_SO_SET_ADD_COUNTERS

	xtCounter = 16       // bytes of struct xt_counters
	xtMost    = 64 << 20 // bytes of a table that somebody can have meant
	xtTries   = 20       // against changes of others
)

func (f legacyFilter) forward() (c forwardRules, exists bool, err error) {
	err = f.open("filter", func(fd int) error {
		t, err := f.read(fd, "filter")
		if err == nil {
			c, _, exists = t.forward()
		}
		return err
	})
	return c, exists, err
}

func (f legacyFilter) write(stale []string, accepts []kernel.Guard) error {
	defer lockXtables()()
	return f.open("filter", func(fd int) error {
		for try := 1; ; try++ {
			t, err := f.read(fd, "filter")
			if err != nil {
				return err
			}
			next, was, err := t.edit(stale, accepts)
			if err != nil {
				return fmt.Errorf("edit iptables-legacy chain FORWARD: %w", err)
			}
			err = f.replace(fd, next, was, len(t.rules))
			switch {
			case errors.Is(err, unix.EAGAIN) && try < xtTries:
				continue
			case errors.Is(err, unix.ENOENT):
				return fmt.Errorf("the kernel does not support the iptables comment match; load the module xt_comment (modprobe xt_comment): %w", err)
			}
			return err
		}
	})
}

// open calls fn with a socket by which a table is read and written, if there is one:
// asking for it would make it, and load modules that slow every packet down.
func (f legacyFilter) open(table string, fn func(fd int) error) error {
	names, err := os.ReadFile("/proc/thread-self/net/" + f.names)
	if errors.Is(err, fs.ErrNotExist) || err == nil && !slices.Contains(strings.Fields(string(names)), table) {
		return nil
	}
	if err != nil {
		return err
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
		if size > xtMost {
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
		// It is of another size now, or its chains begin elsewhere.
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

// replace puts t in the place of a table that had so many rules. The kernel begins to
// count anew, and returns what it had counted: that is added where the rules are now.
func (f legacyFilter) replace(fd int, t *xtable, was []int, had int) error {
	old := make([]byte, had*xtCounter)
	var pin runtime.Pinner // the kernel finds it by an address that Go does not see
	defer pin.Unpin()
	pin.Pin(&old[0])
	if err := unix.SetsockoptString(fd, f.level, xtReplace, string(t.replacement(had, uint64(uintptr(unsafe.Pointer(&old[0])))))); err != nil {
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

// lockXtables takes the lock of iptables-legacy, if its file is here, and returns how to
// give it back. Who holds it longer than a second is not waited for.
func lockXtables() (unlock func()) {
	file, err := os.Open("/run/xtables.lock")
	if err != nil {
		return func() {}
	}
	taken := make(chan struct{})
	go func() { // in the queue with all others; what it gets too late goes with the file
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
