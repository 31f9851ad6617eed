package environment

import (
	"path"
	"slices"
	"strings"
	"sync"

	"github.com/isthmus-net/isthmus/internal/problem"
)

// lastExecCheck saves NoexecProblems reading the host's mounts while they are unchanged.
var lastExecCheck = struct {
	sync.Mutex
	mounts mountChanges
	passed bool
}{mounts: mountChanges{path: hostMountinfo}}

// NoexecProblems warns if Docker will be unable to start this managed plugin because its directory is mounted noexec.
// The plugin keeps running in that case, because its own mounts keep the options that they had at its start.
func NoexecProblems() []problem.Problem {
	if !IsManaged() {
		return nil
	}

	lastExecCheck.Lock()
	defer lastExecCheck.Unlock()

	if !lastExecCheck.mounts.take() && lastExecCheck.passed {
		return nil
	}

	root, executable, err := rootOnHost()
	lastExecCheck.passed = executable

	if err != nil || executable {
		return nil
	}

	plugins := path.Dir(path.Dir(root))
	return []problem.Problem{problem.New(problem.PluginNoexecAtRisk, problem.Facts{
		Subject: plugins,
		Words:   problem.Words{"mend": problem.AllowExecCommand(plugins)},
	})}
}

// rootOnHost returns the host's path of this managed plugin's root directory, and whether programs can run from there.
func rootOnHost() (root string, executable bool, err error) {
	paths, host, err := hostPathsOf("/")
	if err != nil {
		return "", false, err
	}

	root, executable = preferExecutable(paths, host)
	return root, executable, nil
}

// preferExecutable returns the first of the paths from which programs can run, or else the first path. Docker's data
// directory can be a bind mount that allows programs, although its source does not.
func preferExecutable(paths []string, host []mount) (path string, executable bool) {
	for _, path := range paths {
		if !strings.Contains(mountAt(path, host).Options, "noexec") {
			return path, true
		}
	}

	return paths[0], false
}

// mountAt returns the mount that contains a path. It descends from the root as the kernel does, because the list also
// contains mounts that others hide.
func mountAt(path string, all []mount) (found mount) {
	if root := slices.IndexFunc(all, func(m mount) bool { return m.Mountpoint == "/" }); root >= 0 {
		found = all[root]
	}

	for {
		child, ok := childTowards(path, found, all)
		if !ok {
			return found
		}
		found = child
	}
}

// childTowards returns the first child of a mount that a lookup of path reaches.
func childTowards(path string, parent mount, all []mount) (child mount, ok bool) {
	for _, m := range all {
		_, contains := below(m.Mountpoint, path)
		isChild := m.Parent == parent.ID && m.ID != parent.ID

		if contains && isChild && (!ok || len(m.Mountpoint) < len(child.Mountpoint)) {
			child, ok = m, true
		}
	}

	return child, ok
}
