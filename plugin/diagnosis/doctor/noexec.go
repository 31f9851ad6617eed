package doctor

import (
	"path/filepath"

	"golang.org/x/sys/unix"

	"github.com/isthmus-net/isthmus/internal/engine"
	"github.com/isthmus-net/isthmus/internal/problem"
)

// noexecProblems reports the managed plugins in dir that Docker cannot start because of the mount option noexec.
func (h *Collector) noexecProblems(f Facts, dir string, plugins []engine.Plugin, noexec func(path string) bool) (out []problem.Problem) {
	if resolved, err := filepath.EvalSymlinks(dir); err == nil {
		dir = resolved
	}
	mend := problem.AllowExecCommand(dir)

	for _, p := range plugins {
		switch {
		case !noexec(filepath.Join(dir, p.ID, "rootfs")):
		case !p.Enabled && (h.Packaged || f.Status != nil): // The host uses another installation.
		case f.Status != nil && f.EngineErr == nil:
			out = append(out, problem.New(problem.PluginNoexecAtRisk, problem.Facts{Subject: dir, Words: problem.Words{"mend": mend}}))
		default:
			then := f.startCommand(p.Name, p.Enabled)
			out = append(out, problem.New(problem.PluginNoexec, problem.Facts{Subject: dir, Words: problem.Words{"mend": mend, "then": then}}))
		}
	}

	return out
}

// MountedNoexec reports whether the file system of a path forbids running programs.
func MountedNoexec(path string) bool {
	var fs unix.Statfs_t
	return unix.Statfs(path, &fs) == nil && fs.Flags&unix.ST_NOEXEC != 0
}
