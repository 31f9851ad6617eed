package health

import (
	"errors"
	"io/fs"
	"os"
	"path/filepath"
	"strings"

	"github.com/isthmus-net/isthmus/internal/hostfs"
	"github.com/isthmus-net/isthmus/internal/problem"
)

// Docker mounts these system files into every plugin with host networking, in addition to the mounts of the manifest
// (moby, plugin/v2/plugin_linux.go). If either is missing, the plugin fails to start, and Docker panics.
const (
	hostsFile  = "/etc/hosts"
	resolvConf = "/etc/resolv.conf"
)

// The runtime directory of systemd-resolved outlives the service until the next boot (RuntimeDirectoryPreserve=yes).
const (
	resolvedUnit = "systemd-resolved.service"
	resolvedDir  = "/run/systemd/resolve/"
)

// HostView describes which of the host's files this process can see. Files that it cannot see are assumed to exist.
type HostView struct {
	Root      string   // directory that corresponds to the host's root directory
	OnlyEtc   bool     // Root contains only /etc, as in a managed plugin
	Run       string   // with OnlyEtc, the directory that corresponds to the host's /run, if any
	RunMounts []string // the host's mount points below /run, whose contents are not visible in Run
}

// MissingFile is a system file that does not exist, or that is a dangling symbolic link.
type MissingFile struct {
	Name   string
	Target string // equal to Name unless the file is a symbolic link
}

// MissingFiles returns the system files that Docker cannot mount into a managed plugin.
func (v HostView) MissingFiles() (out []MissingFile) {
	for _, name := range []string{hostsFile, resolvConf} {
		target := v.resolve(name)
		if v.lacks(target) {
			out = append(out, MissingFile{Name: name, Target: target})
		}
	}
	return out
}

// Warnings returns the problems with system files that will prevent Docker's next start with a managed plugin.
func (v HostView) Warnings() (out []problem.Problem) {
	for _, f := range v.MissingFiles() {
		out = append(out, problem.New(problem.SystemFileAtRisk, f.facts()))
	}

	target := v.resolve(resolvConf)
	if strings.HasPrefix(target, resolvedDir) && !v.lacks(target) && v.resolvedDisabled() {
		out = append(out, problem.New(problem.ResolvedDisabled, problem.Facts{Subject: resolvConf, Seen: target}))
	}
	return out
}

// resolvedDisabled reports whether systemd-resolved will not start at the next boot. A running service is assumed to
// start again, because a distribution can enable it outside /etc, and other units can depend on it.
func (v HostView) resolvedDisabled() bool {
	const units = "/etc/systemd/system/"

	masked := v.resolve(units+resolvedUnit) == os.DevNull
	if masked {
		return true
	}

	enabledBy, _ := filepath.Glob(filepath.Join(v.Root, units, "*", resolvedUnit))
	stopped := v.lacks("/run/systemd/units/invocation:" + resolvedUnit) // systemd keeps this link while a unit is active.
	return len(enabledBy) == 0 && stopped
}

// resolve follows the symbolic links in a host path as far as Root contains them.
func (v HostView) resolve(name string) string {
	target := hostfs.Resolve(v.Root, name)
	if v.OnlyEtc && strings.HasPrefix(target, "/var/run/") {
		return strings.TrimPrefix(target, "/var")
	}
	return target
}

// lacks reports whether a host path is known not to exist. A symbolic link counts as existing.
func (v HostView) lacks(name string) bool {
	path, visible := v.locate(name)
	if !visible {
		return false
	}

	_, err := os.Lstat(path)
	return errors.Is(err, fs.ErrNotExist)
}

// locate returns the path at which this process sees a host path.
func (v HostView) locate(name string) (path string, visible bool) {
	if !v.OnlyEtc || strings.HasPrefix(name, "/etc/") {
		return filepath.Join(v.Root, name), true
	}
	if v.Run == "" || !strings.HasPrefix(name, "/run/") {
		return "", false
	}
	for _, point := range v.RunMounts {
		if strings.HasPrefix(name, point+"/") {
			return "", false
		}
	}

	inRun := strings.TrimPrefix(name, "/run")
	dir := filepath.Dir(inRun)
	if hostfs.Resolve(v.Run, dir) != dir { // A symbolic link may lead out of /run.
		return "", false
	}
	return filepath.Join(v.Run, inRun), true
}

// Fault returns the problem for a plugin that the missing file has prevented from starting. then is appended to the
// command that creates the file.
func (f MissingFile) Fault(then problem.Shell) problem.Problem {
	facts := f.facts()
	facts.Words["then"] = then
	return problem.New(problem.SystemFileGone, facts)
}

func (f MissingFile) facts() problem.Facts {
	seen := "is missing"
	if f.Target != f.Name {
		seen = "is a dangling symbolic link to " + f.Target
	}

	entries := "your DNS servers"
	if f.Name == hostsFile {
		entries = "localhost and your host names"
	}

	return problem.Facts{Subject: f.Name, Seen: seen, Words: problem.Words{"mend": problem.CreateCommand(f.Name), "entries": entries}}
}
