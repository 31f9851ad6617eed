package environment

import (
	"fmt"
	"path"
	"slices"
	"strings"

	"github.com/isthmus-net/isthmus/internal/problem"
	"github.com/isthmus-net/isthmus/internal/sandbox"
)

// SandboxProblems reports that this managed plugin will be unable to open the sandboxes of new containers. A plugin that
// cannot access the engine's root directory depends on its mount "sandboxes", so the mount tables give the answer before
// any container has run.
func SandboxProblems() (problems []problem.Problem) {
	if !IsManaged() {
		return nil
	}

	for _, e := range sandbox.Engines() {
		if e.IsAccessible() {
			return nil
		}

		var tables mountTables // A table remains empty if its process has exited.
		tables.own, _ = readMounts("/proc/self/mountinfo")
		tables.host, _ = readMounts(hostMountinfo)
		tables.engine, _ = readMounts(path.Join("/host/proc", e.PID, "mountinfo"))

		if problems = tables.sandboxProblems(e); len(problems) == 0 {
			return nil
		}
	}

	return problems
}

// mountTables are the mounts of this plugin, of the host's first process and of an engine.
type mountTables struct{ own, host, engine []mount }

// sandboxProblems checks whether the engine's mounts of sandboxes propagate to the plugin; see mount_namespaces(7).
func (t mountTables) sandboxProblems(e sandbox.Engine) []problem.Problem {
	sources := mountOnHost(path.Dir(sandbox.Dir), t.own, t.engine)
	if len(sources) == 0 { // The engine has exited, or has not started this plugin.
		return nil
	}

	root := e.ExecRoot
	if strings.HasPrefix(root, "/var/run/") && !slices.Contains(sources, root) { // /var/run is usually a link to /run.
		root = strings.TrimPrefix(root, "/var")
	}

	dir := path.Join(root, "netns")
	theirs, ours := mountAt(dir, t.engine), mountAt(sandbox.Dir, t.own)
	group, isShared := theirs.PeerGroup()
	master, _ := ours.Master()
	words := problem.Words{"share": t.shareCommand(e.PID, dir)}
	hasDefaultSource := slices.Contains(sources, "/run/docker") || slices.Contains(sources, "/var/run/docker")

	switch {
	case hasDefaultSource && !slices.Contains(sources, root):
		return []problem.Problem{problem.New(problem.SandboxesElsewhere, problem.Facts{Subject: e.ExecRoot, Words: words})}
	case !isShared || group != master:
		return []problem.Problem{problem.New(problem.SandboxesUnshared, problem.Facts{Words: words})}
	}

	return nil
}

// shareCommand returns the start of a remedy, which makes the engine propagate its mounts in dir. It never shares the root
// file system: with DOCKER_RAMDISK, the next start of a plugin would then unmount the host's /proc.
func (t mountTables) shareCommand(pid, dir string) problem.Shell {
	m := mountAt(dir, t.engine)
	if _, isShared := m.PeerGroup(); isShared {
		return ""
	}

	program := "mount"
	if !slices.Contains(t.host, m) {
		program = "nsenter -t " + pid + " -m mount"
	}

	if slices.Contains([]string{"/run", "/var/run", dir}, m.Mountpoint) {
		return problem.Shell(fmt.Sprintf("%s --make-shared %s; ", program, problem.Quote(m.Mountpoint)))
	}

	return problem.Shell(fmt.Sprintf("mkdir -p %[2]s && %[1]s --rbind %[2]s %[2]s && %[1]s --make-shared %[2]s; ", program, problem.Quote(dir)))
}
