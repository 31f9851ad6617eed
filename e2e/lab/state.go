package lab

import (
	"bytes"
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"io/fs"
	"os"
	"path/filepath"
	"sort"
	"strconv"
	"syscall"
	"time"

	"golang.org/x/sys/unix"

	"github.com/isthmus-net/isthmus/e2e/lab/boot"
)

// state is the information about a lab that other processes need.
type state struct {
	Config Config             `json:"config"`
	Dir    string             `json:"dir"`   // directory of the disks
	Tree   string             `json:"tree"`  // lower directories of the hosts' overlays
	Owner  process            `json:"owner"` // the process that removes the lab; for a detached lab, the process that creates it
	Made   bool               `json:"made"`
	Since  time.Time          `json:"since"`
	Nodes  map[string]process `json:"nodes"` // init process of the switch and of each host
	Links  links              `json:"links"`
}

// live reports whether the lab is still in use.
func (s state) live() bool {
	if s.Config.Detached && s.Made {
		return s.Nodes[switchName].alive()
	}
	return s.Owner.alive()
}

func readState(id string) (state, error) {
	var s state
	b, err := os.ReadFile(statePath(id))
	if err != nil {
		return s, fmt.Errorf("find lab %q: %w; `lab list` shows the running labs", id, err)
	}
	if err := json.Unmarshal(b, &s); err != nil {
		return s, fmt.Errorf("read state of lab %q: %w", id, err)
	}
	return s, nil
}

func (s state) write() error {
	b, err := json.MarshalIndent(s, "", "\t")
	if err != nil {
		return err
	}
	path := statePath(s.Config.ID)
	if err := os.MkdirAll(filepath.Dir(path), 0o755); err != nil {
		return err
	}
	if err := os.WriteFile(path+".new", b, 0o644); err != nil {
		return err
	}
	return os.Rename(path+".new", path)
}

// lock excludes other processes that create or sweep labs.
func lock() (unlock func(), err error) {
	if err := os.MkdirAll(runDir, 0o755); err != nil {
		return nil, fmt.Errorf("lock labs: %w", err)
	}
	return lockFile(filepath.Join(runDir, "lock"))
}

// lockFile waits for an exclusive lock on a file, which it creates if necessary.
func lockFile(path string) (unlock func(), err error) {
	f, err := os.OpenFile(path, os.O_CREATE|os.O_RDWR, 0o600)
	if err != nil {
		return nil, fmt.Errorf("create lock: %w", err)
	}

	if err := syscall.Flock(int(f.Fd()), syscall.LOCK_EX); err != nil {
		f.Close()
		return nil, fmt.Errorf("lock %s: %w", path, err)
	}
	return func() { f.Close() }, nil
}

// update applies edit to the stored state, which other processes may have changed since this process read it. If edit
// fails, the state is unchanged.
func (l *Lab) update(edit func(*state) error) error {
	l.mu.Lock()
	defer l.mu.Unlock()

	unlock, err := lockFile(lockPath(l.ID(), "state"))
	if err != nil {
		return err
	}
	defer unlock()

	s, err := readState(l.ID())
	if err != nil {
		return err
	}
	if err := edit(&s); err != nil {
		return err
	}

	l.state = s
	return s.write()
}

// Summary describes one lab in the result of List.
type Summary struct {
	ID       string
	Hosts    int
	Engine   string
	Detached bool
	Live     bool // false if the lab is stale and Sweep would remove it
	Made     bool // false while the lab is starting
	Since    time.Time
}

// List returns the labs on the machine, sorted by ID.
func List() ([]Summary, error) {
	ids, err := labIDs()
	if err != nil {
		return nil, err
	}
	var list []Summary
	for _, id := range ids {
		s, err := readState(id)
		if err != nil {
			list = append(list, Summary{ID: id})
			continue
		}
		list = append(list, Summary{ID: id, Hosts: s.Config.Hosts, Engine: s.Config.Engine, Detached: s.Config.Detached, Live: s.live(), Made: s.Made, Since: s.Since})
	}
	return list, nil
}

// labIDs returns the IDs of all labs that have state or disks.
func labIDs() ([]string, error) {
	seen := map[string]bool{}
	for _, dir := range []string{runDir, diskDir()} {
		entries, err := os.ReadDir(dir)
		if err != nil && !errors.Is(err, fs.ErrNotExist) {
			return nil, fmt.Errorf("list labs: %w", err)
		}
		for _, e := range entries {
			if e.IsDir() && idPattern.MatchString(e.Name()) {
				seen[e.Name()] = true
			}
		}
	}
	ids := make([]string, 0, len(seen))
	for id := range seen {
		ids = append(ids, id)
	}
	sort.Strings(ids)
	return ids, nil
}

// Sweep removes the leftovers of labs whose owner has exited, and returns their IDs. It does not touch running labs.
func Sweep(ctx context.Context) ([]string, error) {
	unlock, err := lock()
	if err != nil {
		return nil, err
	}
	defer unlock()
	return sweep(ctx)
}

func sweep(ctx context.Context) ([]string, error) {
	ids, err := labIDs()
	if err != nil {
		return nil, err
	}
	var swept []string
	var errs []error
	for _, id := range ids {
		s, err := readState(id)
		if err == nil && s.live() {
			continue
		}
		errs = append(errs, remove(ctx, id, s))
		swept = append(swept, id)
	}
	return swept, errors.Join(errs...)
}

// remove kills every process of a lab and removes its files.
func remove(ctx context.Context, id string, s state) error {
	if err := boot.Thaw(cgroupPath(id)); err != nil {
		return fmt.Errorf("remove lab %s: %w", id, err)
	}

	for name, first := range s.Nodes {
		if err := first.kill(ctx); err != nil {
			return fmt.Errorf("stop %s of lab %s: %w", name, id, err)
		}
	}
	// If the creator was killed, it may have booted a host without recording it.
	pids, err := boot.CgroupProcesses(cgroupPath(id))
	if err != nil {
		return fmt.Errorf("remove lab %s: %w", id, err)
	}
	for _, pid := range pids {
		if p, err := processOf(pid); err == nil {
			if err := p.kill(ctx); err != nil {
				return fmt.Errorf("remove lab %s: %w", id, err)
			}
		}
	}
	if err := removeCgroups(ctx, cgroupPath(id)); err != nil {
		return fmt.Errorf("remove lab %s: %w", id, err)
	}
	dir := s.Dir
	if dir == "" {
		dir = labDir(id)
	}
	if err := os.RemoveAll(dir); err != nil {
		return fmt.Errorf("remove lab %s: %w", id, err)
	}
	return os.RemoveAll(filepath.Dir(statePath(id)))
}

// process identifies a process by its PID and start time, because PIDs alone are reused. The zero value is a process
// that has exited.
type process struct {
	Pid   int    `json:"pid"`
	Start uint64 `json:"start"` // clock ticks since the machine booted
}

func processOf(pid int) (process, error) {
	start, err := startTime(pid)
	return process{Pid: pid, Start: start}, err
}

// startTime reads field 22 of proc_pid_stat(5).
func startTime(pid int) (uint64, error) {
	b, err := os.ReadFile(fmt.Sprintf("/proc/%d/stat", pid))
	if err != nil {
		return 0, fmt.Errorf("find process %d: %w", pid, err)
	}
	f := bytes.Fields(b[bytes.LastIndexByte(b, ')')+1:])
	if len(f) < 20 {
		return 0, fmt.Errorf("find process %d: unknown format of stat", pid)
	}
	if f[0][0] == 'Z' {
		return 0, fmt.Errorf("find process %d: the process has exited", pid)
	}
	return strconv.ParseUint(string(f[19]), 10, 64)
}

func (p process) alive() bool {
	start, err := startTime(p.Pid)
	return p.Pid > 0 && err == nil && start == p.Start
}

// kill kills the process and waits until it has exited. If it is the init process of a PID namespace, all other
// processes in that namespace have exited by then.
func (p process) kill(ctx context.Context) error {
	if !p.alive() {
		return nil
	}
	fd, err := unix.PidfdOpen(p.Pid, 0)
	if errors.Is(err, unix.ESRCH) {
		return nil
	}
	if err != nil {
		return fmt.Errorf("kill process %d: %w", p.Pid, err)
	}
	defer unix.Close(fd)
	if !p.alive() {
		return nil
	}
	if err := unix.PidfdSendSignal(fd, unix.SIGKILL, nil, 0); err != nil && !errors.Is(err, unix.ESRCH) {
		return fmt.Errorf("kill process %d: %w", p.Pid, err)
	}
	for {
		n, err := unix.Poll([]unix.PollFd{{Fd: int32(fd), Events: unix.POLLIN}}, 100)
		if n > 0 {
			return nil
		}
		if err != nil && !errors.Is(err, unix.EINTR) {
			return fmt.Errorf("wait for process %d: %w", p.Pid, err)
		}
		if ctx.Err() != nil {
			return fmt.Errorf("wait for process %d: %w", p.Pid, ctx.Err())
		}
	}
}

// await polls cond until it returns true or an error, or until ctx is canceled.
func await(ctx context.Context, what string, cond func() (bool, error)) error {
	tick := time.NewTicker(20 * time.Millisecond)
	defer tick.Stop()
	for {
		ok, err := cond()
		if err != nil {
			return fmt.Errorf("%s: %w", what, err)
		}
		if ok {
			return nil
		}
		select {
		case <-ctx.Done():
			return fmt.Errorf("%s: %w", what, ctx.Err())
		case <-tick.C:
		}
	}
}
