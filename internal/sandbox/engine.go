package sandbox

import (
	"errors"
	"fmt"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"sync"
	"time"

	"golang.org/x/sys/unix"

	"github.com/isthmus-net/isthmus/internal/hostfs"
)

// Engine is a dockerd process of the host. Its mounts do not propagate to isthmus if the host's mounts are private, as on
// Alpine and Unraid, or if it has its own mount namespace, as in a snap. The sandboxes are then still accessible through
// the root directory of the process (see proc_pid_root(5)), which requires CAP_SYS_PTRACE.
type Engine struct {
	PID      string // in the host's PID namespace
	ExecRoot string // the parent of the directory in which the engine mounts sandboxes

	args []string // the command line

	// root is nil if access is denied. It stays open after the process exits, because containers outlive an engine that
	// uses live-restore.
	root *os.File
}

// IsAccessible reports whether this process can open sandboxes through the engine.
func (e Engine) IsAccessible() bool { return e.root != nil }

// path returns the path at which this process can access a file of an accessible engine.
func (e Engine) path(file string) string {
	return hostfs.Path(fmt.Sprint("/proc/self/fd/", e.root.Fd()), file)
}

// A search reads one file for each process of the host, so its result is cached.
const (
	searchWithoutEngine = 250 * time.Millisecond // less than an engine needs to start its first container
	searchAfterMiss     = 10 * time.Second       // a second engine may have started
	searchWhileIdle     = 10 * time.Minute
)

// engineCache contains the engines of the host. A host can run several, such as a snap next to a package.
type engineCache struct {
	mu       sync.Mutex
	host     string // see UseEngines; empty until that call
	found    []Engine
	searched time.Time
}

var engines engineCache

// UseEngines lets this process access sandboxes through the engines of the host. The directory host contains the host's
// proc and etc.
func UseEngines(host string) {
	engines.mu.Lock()
	defer engines.mu.Unlock()

	engines.host = host
}

// Engines returns the engines that run on the host, or else those that ran last.
func Engines() []Engine {
	engines.mu.Lock()
	defer engines.mu.Unlock()

	engines.refresh(searchWhileIdle)

	return engines.found
}

// eachAccessible calls fn for each accessible engine. The engine's paths are valid only during that call.
func (c *engineCache) eachAccessible(maxAge time.Duration, fn func(Engine)) {
	c.mu.Lock()
	defer c.mu.Unlock()

	c.refresh(maxAge)

	for _, e := range c.found {
		if e.IsAccessible() {
			fn(e)
		}
	}
}

func (c *engineCache) refresh(maxAge time.Duration) {
	hasExited := func(e Engine) bool { return nameOf(filepath.Join(c.host, "proc", e.PID)) != engineName }
	if len(c.found) == 0 || slices.ContainsFunc(c.found, hasExited) {
		maxAge = searchWithoutEngine
	}

	if c.host == "" || time.Since(c.searched) < maxAge {
		return
	}

	running := findEngines(c.host)
	c.searched = time.Now()

	if len(running) == 0 {
		return
	}

	for _, e := range c.found {
		_ = e.root.Close()
	}

	c.found = running
}

func findEngines(host string) (found []Engine) {
	for _, process := range findProcesses(host, engineName) {
		root, err := os.OpenFile(filepath.Join(process, "root"), unix.O_PATH, 0)
		if err != nil && !errors.Is(err, os.ErrPermission) { // The process has exited.
			continue
		}

		cmdline, _ := os.ReadFile(filepath.Join(process, "cmdline"))

		e := Engine{PID: filepath.Base(process), args: strings.Split(string(cmdline), "\x00"), root: root}
		e.ExecRoot = e.readExecRoot(host)
		found = append(found, e)
	}

	return found
}

const engineName = "dockerd"

// findProcesses returns the directories in proc of the host's own processes that have the given name.
func findProcesses(host, name string) []string {
	processes, _ := filepath.Glob(filepath.Join(host, "proc/[0-9]*"))

	return slices.DeleteFunc(processes, func(process string) bool {
		return nameOf(process) != name || !belongsToHostRoot(process)
	})
}

func nameOf(process string) string {
	name, _ := os.ReadFile(filepath.Join(process, "comm"))
	return strings.TrimSuffix(string(name), "\n")
}

// belongsToHostRoot reports whether root runs a process outside any container. Any other process could call itself
// dockerd, and offer its own namespace in place of a sandbox. NSpid has one entry for each nested PID namespace.
func belongsToHostRoot(process string) bool {
	status, _ := os.ReadFile(filepath.Join(process, "status"))
	lines := strings.Split(string(status), "\n")

	return slices.Contains(lines, "Uid:\t0\t0\t0\t0") && slices.Contains(lines, "NSpid:\t"+filepath.Base(process))
}

// CanGrantPtrace reports whether the engine can start a plugin with CAP_SYS_PTRACE. A plugin descends from containerd, so
// the capabilities of dockerd matter only if containerd has inherited them.
func CanGrantPtrace(host string) bool {
	return !slices.ContainsFunc(findProcesses(host, "containerd"), func(process string) bool {
		status, _ := os.ReadFile(filepath.Join(process, "status"))
		_, rest, _ := strings.Cut(string(status), "\nCapBnd:")

		var bounding uint64
		_, err := fmt.Sscanf(rest, "%x", &bounding)

		return err == nil && bounding&(1<<unix.CAP_SYS_PTRACE) == 0
	})
}
