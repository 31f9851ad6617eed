package doctor

import (
	"encoding/json"
	"errors"
	"io/fs"
	"os"
	"path/filepath"
	"slices"
	"strings"

	"github.com/isthmus-net/isthmus/internal/daemonjson"
	"github.com/isthmus-net/isthmus/internal/engine"
	"github.com/isthmus-net/isthmus/internal/problem"
	"github.com/isthmus-net/isthmus/plugin/config"
	"github.com/isthmus-net/isthmus/plugin/diagnosis/health"
	"github.com/isthmus-net/isthmus/plugin/disk"
)

// LostMount is a mount of a managed plugin whose source no longer exists. Docker cannot start such a plugin, and fails
// to start at all if the plugin is enabled.
type LostMount struct {
	engine.Mount
	Plugin  string
	Enabled bool
	Copy    string // path of the secret's copy in the plugin's state, if any
}

// secretCopies maps the mounts that contain secrets to the file names of their copies in the state directory.
var secretCopies = map[string]string{"key": config.KeyCopy, "bgp": config.PasswordCopy}

// checkMounts finds lost mounts. If Docker does not respond, it reads the plugin configurations from Docker's files.
func (h *Collector) checkMounts(f *Facts) {
	if h.InsidePlugin { // The mount sources are not visible inside a managed plugin.
		return
	}
	dir, plugins := filepath.Join(f.Engine.DockerRootDir, "plugins"), f.Plugins
	if f.EngineErr != nil {
		program, _ := os.Executable()
		dir = pluginsDir(daemonjson.DefaultPath, program)
		plugins = enabledPlugins(dir)
	}
	f.LostMounts = lostMounts(dir, plugins)
	f.SystemFiles = h.systemFileProblems(*f, plugins, health.HostView{Root: "/"})
	f.Noexec = h.noexecProblems(*f, dir, plugins, MountedNoexec)
	if f.EngineErr != nil { // Docker creates these paths when it starts.
		f.LostMounts = slices.DeleteFunc(f.LostMounts, func(m LostMount) bool {
			isExecRoot := m.Name == "sandboxes" && resolveVarRun(m.Source) == "/run/docker"
			isEngineSocket := m.Name == "docker" && resolveVarRun(m.Source) == resolveVarRun(h.EngineSocket)

			return isExecRoot || isEngineSocket
		})
	}
}

// systemFileProblems checks the files that Docker mounts into a managed plugin although the manifest does not list them.
func (h *Collector) systemFileProblems(f Facts, plugins []engine.Plugin, host health.HostView) (out []problem.Problem) {
	for _, p := range plugins {
		switch {
		case !p.Enabled && (h.Packaged || f.Status != nil): // The host uses another installation.
		case f.Status != nil && f.EngineErr == nil:
			out = append(out, host.Warnings()...)
		default:
			for _, file := range host.MissingFiles() {
				out = append(out, file.Fault(f.startCommand(p.Name, p.Enabled)))
			}
		}
	}
	return out
}

// resolveVarRun replaces a leading /var/run, which is a symbolic link, with /run.
func resolveVarRun(path string) string {
	if rest, ok := strings.CutPrefix(path, "/var/run/"); ok {
		return "/run/" + rest
	}
	return path
}

// pluginsDir returns the directory in which Docker stores its plugins. Unless Docker's configuration file names a data
// directory, it derives the directory from program, which is usually the executable of a managed plugin, and otherwise
// returns the default.
func pluginsDir(configFile, program string) string {
	if root := daemonjson.DataRoot(configFile); disk.Exists(root) {
		return filepath.Join(root, "plugins")
	}

	if own, ok := strings.CutSuffix(program, "/rootfs/isthmus"); ok {
		return filepath.Dir(own)
	}
	return "/var/lib/docker/plugins"
}

// enabledPlugins reads the plugin configurations that Docker stored in dir (moby, plugin/manager.go, save), and returns
// the enabled isthmus plugins.
func enabledPlugins(dir string) (out []engine.Plugin) {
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
			if _, err := os.Stat(m.Source); !filepath.IsAbs(m.Source) || !errors.Is(err, fs.ErrNotExist) { // A tmpfs mount has no source path.
				continue
			}
			lost := LostMount{Mount: m, Plugin: p.Name, Enabled: p.Enabled}
			if kept := filepath.Join(dir, p.ID, "propagated-mount", secretCopies[m.Name]); secretCopies[m.Name] != "" && disk.Exists(kept) {
				lost.Copy = kept
			}
			out = append(out, lost)
		}
	}
	return out
}

// mounts reports each lost mount, with a command that restores its source and starts whatever it blocked.
func mounts(f Facts) (out []Finding) {
	for _, m := range f.LostMounts {
		out = append(out, failed(groupPlugin, m.problem(f))...)
	}
	for _, p := range slices.Concat(f.SystemFiles, f.Noexec) {
		out = append(out, failed(groupPlugin, p)...)
	}
	return out
}

// unmountable reports whether a lost mount or a mount option prevents the plugin from starting. In that case, advising
// the user to start the plugin or Docker would not help.
func (f Facts) unmountable() bool {
	_, fileGone := problem.Find(f.SystemFiles, problem.SystemFileGone)
	_, noexec := problem.Find(f.Noexec, problem.PluginNoexec)
	isDownWithLostMount := f.Status == nil && len(f.LostMounts) > 0

	return fileGone || noexec || isDownWithLostMount
}

// startCommand returns the end of a remedy, which starts whatever a lost mount of a plugin has blocked.
func (f Facts) startCommand(plugin string, enabled bool) problem.Shell {
	if f.EngineErr != nil { // systemd refuses to start a unit that failed three times within a minute.
		return " && systemctl reset-failed docker && systemctl start docker"
	}

	name := problem.Shell(problem.Quote(plugin))
	enable := " && docker plugin enable --timeout 0 " + name
	if enabled {
		return " && docker plugin disable -f " + name + enable
	}
	return enable
}

func (m LostMount) problem(f Facts) problem.Problem {
	then := f.startCommand(m.Plugin, m.Enabled)
	restore := problem.Shell("mkdir -p " + problem.Quote(m.Source))
	switch {
	case m.Copy != "":
		restore = problem.RestoreCommand(m.Source, m.Copy)
	case m.Name == "docker":
		restore = problem.RestoreCommand(m.Source, os.DevNull)
	}
	switch {
	case m.Name == "key" && m.Copy == "":
		return problem.New(problem.KeyGone, problem.Facts{Subject: m.Source, Words: problem.Words{"then": then}})
	case m.Name == "bgp" && m.Copy == "":
		return problem.New(problem.PasswordGone, problem.Facts{Subject: m.Source, Words: problem.Words{"then": then}})
	case f.Status != nil:
		return problem.New(problem.MountAtRisk, problem.Facts{Subject: m.Source, Words: problem.Words{"mend": restore}})
	}
	return problem.New(problem.MountGone, problem.Facts{Subject: m.Source, Words: problem.Words{"mend": restore, "then": then}})
}
