package doctor

import (
	"encoding/json"
	"errors"
	"io/fs"
	"os"
	"path/filepath"
	"slices"
	"strings"

	"github.com/isthmus-net/isthmus/internal/engine"
	"github.com/isthmus-net/isthmus/internal/problem"
	"github.com/isthmus-net/isthmus/plugin/config"
	"github.com/isthmus-net/isthmus/plugin/disk"
)

// LostMount is one of a managed plugin whose source is gone. The engine cannot start the plugin then, and if that is enabled, does
// not start itself.
type LostMount struct {
	engine.Mount
	Plugin  string
	Enabled bool
	Copy    string // of a secret, in the plugin's state; empty: there is none
}

// copies are the files in the state, by the mounts that have secrets.
var copies = map[string]string{"key": config.KeyCopy, "bgp": config.PasswordCopy}

// lookAtMounts asks the engine's files if the engine does not answer.
func (h *Places) lookAtMounts(f *Facts) {
	if h.Inside { // the sources are not in sight
		return
	}
	dir, plugins := filepath.Join(f.Engine.DockerRootDir, "plugins"), f.Plugins
	if f.NoEngine != nil {
		program, _ := os.Executable()
		dir = pluginsOf(program)
		plugins = enabledIn(dir)
	}
	f.Lost = lostMounts(dir, plugins)
	if f.NoEngine != nil { // it makes these when it starts
		f.Lost = slices.DeleteFunc(f.Lost, func(m LostMount) bool {
			return m.Name == "sandboxes" && inRun(m.Source) == "/run/docker" || m.Name == "docker" && inRun(m.Source) == inRun(h.Engine)
		})
	}
}

// inRun is a path without the link that /var/run is.
func inRun(path string) string {
	if rest, ok := strings.CutPrefix(path, "/var/run/"); ok {
		return "/run/" + rest
	}
	return path
}

// pluginsOf is where the engine has its plugins. The command mostly is the program of one of them.
func pluginsOf(program string) string {
	if own, ok := strings.CutSuffix(program, "/rootfs/isthmus"); ok {
		return filepath.Dir(own)
	}
	return "/var/lib/docker/plugins"
}

// enabledIn reads what an engine stored of its plugins (moby, plugin/manager.go, save), and lists isthmus if it is enabled.
func enabledIn(dir string) (out []engine.Plugin) {
	entries, _ := os.ReadDir(dir)
	for _, e := range entries {
		var stored struct{ Plugin engine.Plugin }
		b, _ := os.ReadFile(filepath.Join(dir, e.Name(), "config.json"))
		if json.Unmarshal(b, &stored) == nil && stored.Plugin.Enabled && stored.Plugin.Config.Interface.Socket == filepath.Base(config.PluginSocket) {
			out = append(out, stored.Plugin)
		}
	}
	return out
}

func lostMounts(dir string, plugins []engine.Plugin) (out []LostMount) {
	for _, p := range plugins {
		for _, m := range p.Config.Mounts {
			if _, err := os.Stat(m.Source); !filepath.IsAbs(m.Source) || !errors.Is(err, fs.ErrNotExist) { // a tmpfs has no path
				continue
			}
			lost := LostMount{Mount: m, Plugin: p.Name, Enabled: p.Enabled}
			if kept := filepath.Join(dir, p.ID, "propagated-mount", copies[m.Name]); copies[m.Name] != "" && disk.Exists(kept) {
				lost.Copy = kept
			}
			out = append(out, lost)
		}
	}
	return out
}

// mounts says how to bring back what is lost, and to start what that kept from starting.
func mounts(f Facts) (out []Finding) {
	for _, m := range f.Lost {
		out = append(out, wrong(groupPlugin, m.problem(f))...)
	}
	return out
}

// unmountable reports whether a lost mount keeps the plugin from starting. To start it, or the engine, is no remedy then.
func (f Facts) unmountable() bool { return f.Status == nil && len(f.Lost) > 0 }

func (m LostMount) problem(f Facts) problem.Problem {
	name := problem.Quote(m.Plugin)
	then := problem.Shell(" && docker plugin enable " + name)
	switch {
	case f.NoEngine != nil: // systemd refuses one that failed three times in a minute
		then = " && systemctl reset-failed docker && systemctl start docker"
	case m.Enabled:
		then = problem.Shell(" && docker plugin disable -f "+name) + then
	}
	mend := problem.Shell("mkdir -p " + problem.Quote(m.Source))
	switch {
	case m.Copy != "":
		mend = problem.PutBack(m.Source, m.Copy)
	case m.Name == "docker":
		mend = problem.PutBack(m.Source, os.DevNull)
	}
	switch {
	case m.Name == "key" && m.Copy == "":
		return problem.New(problem.KeyGone, problem.Facts{Subject: m.Source, Words: problem.Words{"then": then}})
	case m.Name == "bgp" && m.Copy == "":
		return problem.New(problem.PasswordGone, problem.Facts{Subject: m.Source, Words: problem.Words{"then": then}})
	case f.Status != nil:
		return problem.New(problem.MountAtRisk, problem.Facts{Subject: m.Source, Words: problem.Words{"mend": mend}})
	}
	return problem.New(problem.MountGone, problem.Facts{Subject: m.Source, Words: problem.Words{"mend": mend, "then": then}})
}
