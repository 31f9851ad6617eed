package cli

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"os"
	"os/exec"
	"path/filepath"
	"slices"
	"strings"
	"syscall"
	"time"

	"github.com/isthmus-net/isthmus/internal/engine"
	"github.com/isthmus-net/isthmus/internal/notify"
	"github.com/isthmus-net/isthmus/plugin/config"
	"github.com/isthmus-net/isthmus/plugin/diagnosis/doctor"
	"github.com/isthmus-net/isthmus/plugin/disk"
	"github.com/isthmus-net/isthmus/plugin/report"
	"github.com/isthmus-net/isthmus/plugin/stored"
)

// Default paths of the package and the binary.
const (
	defaultState     = "/var/lib/isthmus"
	packagedSettings = "/etc/isthmus/isthmus.conf"
	packagedUnit     = "isthmus.service"
)

// A daemon is one installation of isthmus on this host, running or not: a managed plugin, a systemd service, or a process
// that was started in another way.
type daemon struct {
	plugin  engine.Plugin  // zero unless the daemon is a managed plugin
	unit    string         // the systemd service, if any
	process doctor.Process // set only for a running daemon that is not a managed plugin
	program string         // the executable of that process
	socket  string         // empty if the daemon is not running

	state        string // path of the state directory
	keyFile      string
	passwordFile string
}

func (d *daemon) managed() bool { return d.plugin.ID != "" }

func (d *daemon) String() string {
	switch {
	case d.managed():
		return "the managed plugin " + d.plugin.Name
	case d.unit != "":
		return "the service " + d.unit
	case d.process != 0:
		return fmt.Sprintf("the isthmus process %d", d.process)
	}
	return "the isthmus process"
}

// stopCommand returns the shell command that stops the daemon and keeps it from starting at boot.
func (d *daemon) stopCommand() string {
	switch {
	case d.managed():
		return "docker plugin disable " + quote(d.plugin.Name)
	case d.unit != "":
		return "systemctl disable --now " + quote(d.unit)
	case d.process != 0:
		return fmt.Sprintf("kill %d", d.process)
	}
	return ""
}

// managedDaemons returns the managed plugins that are isthmus, whatever their aliases.
func managedDaemons(ctx context.Context, docker *engine.Client) ([]*daemon, error) {
	info, err := docker.Info(ctx)
	if err != nil {
		return nil, err
	}

	return managedDaemonsIn(ctx, docker, filepath.Join(info.DockerRootDir, "plugins"))
}

// managedDaemonsIn is like managedDaemons for a known plugin directory. Asking a busy engine for it can take seconds.
func managedDaemonsIn(ctx context.Context, docker *engine.Client, dir string) ([]*daemon, error) {
	plugins, err := docker.Plugins(ctx)
	if err != nil {
		return nil, err
	}
	var out []*daemon
	for _, p := range plugins {
		if p.Config.Interface.Socket != filepath.Base(config.PluginSocket) {
			continue
		}
		d := &daemon{
			plugin: p, state: filepath.Join(dir, p.ID, "propagated-mount"),
			keyFile: secretOf(p, "KEY_FILE", "key"), passwordFile: secretOf(p, "BGP_PASSWORD_FILE", "bgp"),
		}
		d.findSocket(ctx)
		out = append(out, d)
	}
	return out, nil
}

// secretOf returns the host file that a managed plugin reads through a setting or a mount, or "".
func secretOf(p engine.Plugin, setting, mount string) string {
	file, _ := p.Setting(setting)
	if file = strings.Trim(file, ` "'`); filepath.IsAbs(file) && file != os.DevNull {
		return file
	}
	for _, m := range p.Config.Mounts {
		if m.Name == mount && m.Source != os.DevNull {
			return m.Source
		}
	}
	return ""
}

// plainDaemon returns the installation from the package or the binary, or nil if there is none. It reads the paths of a
// running daemon from its process. The state argument is used only if no daemon is running.
func plainDaemon(ctx context.Context, socket, state string) *daemon {
	d, settings := &daemon{state: state}, config.Settings{}
	if disk.Exists(packagedService) {
		settings.File = packagedSettings
		if disk.Exists("/run/systemd/system") { // systemd is running, see sd_booted(3).
			d.unit = packagedUnit
		}
	}
	if running := listening(ctx, socket); len(running) > 0 {
		p := doctor.Listener(socket)
		dir, _ := os.Readlink(p.Path("cwd"))
		path := func(flag, otherwise string) string {
			file := p.Argument(flag, otherwise)
			if file == "" || filepath.IsAbs(file) {
				return file
			}
			return filepath.Join(dir, file)
		}
		d.socket, d.process, d.unit, d.state = socket, p, p.Unit(ctx), cmp.Or(path("--state", ""), defaultState)
		d.program, _ = os.Readlink(p.Path("exe"))
		settings = config.Settings{
			File: path("--settings", ""), KeyFile: path("--key-file", p.Getenv("KEY_FILE")), BGPPasswordFile: path("--bgp-passwords", p.Getenv("BGP_PASSWORD_FILE")),
		}
	} else if d.unit == "" && !disk.Exists(state) {
		return nil
	}
	cfg, _ := settings.Check() // The names of the files are known even if other settings are invalid.
	d.keyFile, d.passwordFile = cfg.KeyFile.Name, cfg.PasswordFile.Name
	return d
}

// findSocket looks for the socket of a managed plugin, or of a service that was just started.
func (d *daemon) findSocket(ctx context.Context) {
	for _, socket := range listening(ctx, "") {
		isOwn := socket == config.PluginSocket
		if d.managed() {
			isOwn = filepath.Base(filepath.Dir(socket)) == d.plugin.ID
		}

		if isOwn {
			d.socket = socket
		}
	}
}

// awaitRestart waits for the socket of an enabled managed plugin. Docker restarts a plugin that was killed, and can
// neither disable nor enable it in the meantime.
func (d *daemon) awaitRestart(ctx context.Context) {
	poll(ctx, leaderTimeout, func() bool {
		d.findSocket(ctx)
		return d.socket != "" || !d.plugin.Enabled
	})
}

// isSettled reports whether a managed plugin is enabled and listening, or disabled and not starting. Docker reports a plugin
// as disabled until its start is complete, but creates the directory for its socket first (moby, plugin/v2/plugin_linux.go).
func (d *daemon) isSettled() bool {
	if d.plugin.Enabled {
		return d.socket != ""
	}

	socketDirs, _ := filepath.Glob(filepath.Dir(managedSockets)) // The pattern is valid.

	return !slices.ContainsFunc(socketDirs, func(dir string) bool { return filepath.Base(dir) == d.plugin.ID })
}

// hasIdentity reports whether the state may belong to a member of a cluster. Leaving a cluster deletes the identity.
func (d *daemon) hasIdentity() bool { return disk.Exists(filepath.Join(d.state, stored.IdentityFile)) }

func (d *daemon) status(ctx context.Context) (s report.Status, err error) {
	if d.socket == "" {
		return s, fmt.Errorf("%s is not running", d)
	}
	return s, clientOf(d.socket).Get(ctx, "status", &s)
}

func (d *daemon) start(ctx context.Context, docker *engine.Client) (err error) {
	switch {
	case d.managed():
		if err = d.stop(ctx, docker); err == nil { // An enabled plugin may have crashed.
			err = docker.EnablePlugin(ctx, d.plugin.ID)
		}
	case d.unit != "":
		err = systemctl(ctx, "start", "--", d.unit)
	default:
		return errors.New("`isthmus serve` is not running, and its flags are unknown")
	}
	if err != nil {
		return fmt.Errorf("start %s: %w", d, err)
	}
	d.findSocket(ctx)
	return nil
}

func (d *daemon) stop(ctx context.Context, docker *engine.Client) (err error) {
	switch {
	case d.managed():
		err = docker.DisablePlugin(ctx, d.plugin.ID)
		if now, unknown := docker.Plugin(ctx, d.plugin.ID); unknown == nil && !now.Enabled { // Docker returns an error if the plugin is already disabled.
			err = nil
		}
	case d.unit != "":
		err = systemctl(ctx, "stop", "--", d.unit)
	case d.socket != "":
		err = d.terminate(ctx)
	}
	if err != nil {
		return fmt.Errorf("stop %s: %w", d, err)
	}
	d.socket = ""
	return nil
}

// terminate stops a process that neither Docker nor systemd manages.
func (d *daemon) terminate(ctx context.Context) error {
	if d.process <= 0 {
		return errors.New("the process is not visible from here; stop it yourself")
	}

	// The process may have ended since it was verified, and another process may have its ID.
	switch doctor.Listener(d.socket) {
	case d.process:
	case 0:
		return nil
	default:
		return fmt.Errorf("another process now listens on %s", d.socket)
	}

	if err := syscall.Kill(int(d.process), syscall.SIGTERM); err != nil && !errors.Is(err, syscall.ESRCH) {
		return err
	}
	if !poll(ctx, 30*time.Second, func() bool { return !disk.Exists(d.process.Path("exe")) }) { // A zombie has no executable.
		return errors.New("the process is still running; stop it yourself")
	}
	const restartDelay = 2 * time.Second // Common supervisors restart a process within one second.
	if poll(ctx, restartDelay, func() bool { return slices.Contains(listening(ctx, d.socket), d.socket) }) {
		return errors.New("a supervisor restarted the process; turn off its automatic restart")
	}
	return ctx.Err()
}

func systemctl(ctx context.Context, args ...string) error {
	if out, err := exec.CommandContext(ctx, "systemctl", args...).CombinedOutput(); err != nil {
		return fmt.Errorf("%w: %s", err, strings.TrimSpace(string(out)))
	}
	return nil
}

// poll reports whether done becomes true before the timeout.
func poll(ctx context.Context, timeout time.Duration, done func() bool) bool {
	ctx, cancel := context.WithTimeout(ctx, timeout)
	defer cancel()
	for !done() {
		if !notify.Wait(ctx, nil, 200*time.Millisecond) {
			return false
		}
	}
	return true
}
