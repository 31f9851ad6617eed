package plugin

import (
	"context"
	"errors"
	"fmt"
	"io"
	"io/fs"
	"net"
	"os"
	"path"
	"path/filepath"
	"runtime/debug"
	"strings"
	"time"

	"github.com/sirupsen/logrus"
	"golang.org/x/sys/unix"

	"github.com/isthmus-net/isthmus/driver/kernel"
	"github.com/isthmus-net/isthmus/driver/kernel/linux"
	"github.com/isthmus-net/isthmus/plugin/config"
	"github.com/isthmus-net/isthmus/plugin/disk"
	"github.com/isthmus-net/isthmus/plugin/doctor"
)

// gcPercent trades CPU time, of which the plugin uses little, for memory, which the containers on the host need. With a
// thousand endpoints, it saves 10 MB out of 65 MB.
const gcPercent = 50

// Serve runs the plugin until ctx is canceled. settingsErr is the result of validating the settings. If it is not nil,
// a standalone process exits with that error. A managed plugin or a systemd service stays up to report it instead,
// because users would not see the exit and Docker would wait for the plugin.
func Serve(ctx context.Context, cfg config.Config, settingsErr error) error {
	raiseTimerSlack()
	if os.Getenv("GOGC") == "" {
		debug.SetGCPercent(gcPercent)
	}
	out, errOut := logStreams(managed())
	log := newLogger(cfg, out, errOut)
	if settingsErr != nil && !managed() && !isSystemdService() {
		return settingsErr
	}
	log.WithField("version", cfg.Version).WithField("key", cfg.Secret.String()).Info("starting isthmus")
	if managed() {
		if err := protectHostMounts(); err != nil {
			log.WithError(err).Info("cannot make the mounts below the host's /etc and /proc read-only for the plugin")
		}
		if err := linkBinary(binaryLink); err != nil {
			log.WithError(err).Warnf("cannot create the symbolic link %s to the isthmus binary", binaryLink)
		}
		cfg.KeyFile, cfg.PasswordFile = resolveMountSource(cfg.KeyFile), resolveMountSource(cfg.PasswordFile)
	}
	return newServer(cfg, func() (kernel.Kernel, error) {
		return linux.Open(linux.Config{Log: log.WithField("part", "kernel"), Keys: filepath.Join(cfg.State, wireguardKeys)})
	}, log).Run(ctx, settingsErr)
}

// wireguardKeys names an entry in the state directory that exists while this process runs WireGuard in user space
// because the kernel does not support it.
const wireguardKeys = "wireguard"

// Reset removes all isthmus state from a host on which the plugin is not running.
func Reset(ctx context.Context, state string) error {
	log := logrus.New()
	log.SetLevel(logrus.WarnLevel)
	k, err := linux.Open(linux.Config{Log: log, Keys: filepath.Join(state, wireguardKeys)})
	if err != nil {
		return err
	}
	defer k.Close()
	return resetOffline(ctx, k, state)
}

// OpenKernel opens the kernel for inspection only, so it can be used while the plugin is running.
func OpenKernel() (doctor.Kernel, error) {
	log := logrus.New()
	log.SetOutput(io.Discard)
	k, err := linux.Open(linux.Config{Log: log, Observer: true})
	if err != nil {
		return nil, err
	}
	return k, nil
}

// managed reports whether this process is the managed plugin. It checks for a mount that only the plugin manifest
// creates.
func managed() bool { return disk.Exists("/host/proc/1") }

// protectHostMounts makes the mounts below /host/etc and /host/proc read-only for this plugin. The option ro in the manifest
// covers only the top mount. The recursive option rro is not usable there: runc fails to start the plugin on kernels before
// 5.12, and Docker does not start without an enabled network plugin.
func protectHostMounts() error {
	var errs []error
	for _, dir := range []string{"/host/etc", "/host/proc"} {
		errs = append(errs, unix.MountSetattr(unix.AT_FDCWD, dir, unix.AT_RECURSIVE, &unix.MountAttr{Attr_set: unix.MOUNT_ATTR_RDONLY}))
	}
	return errors.Join(errs...)
}

// engineSocket returns the path of the Docker API socket. A standalone installation has no mounts, so it uses the
// mount's default source instead.
func engineSocket(cfg config.Config) string {
	if !managed() && cfg.DockerSocket == config.DockerSocketMount {
		return "/var/run/docker.sock"
	}
	return config.ResolveSocket(cfg.DockerSocket)
}

// binaryLink is a symbolic link to the binary of the managed plugin, which isthmus install makes available on the PATH.
// The directory belongs to the host and is visible through the mount "sandboxes". The link does not disturb the engine,
// which accesses its own files there by name and looks for plugins only in plugins/ (moby, pkg/plugins/discovery.go).
const binaryLink = "/var/run/docker/isthmus"

// linkBinary creates a symbolic link to the binary of this managed plugin. The link stays valid after an upgrade,
// because an upgrade keeps the plugin ID (moby, daemon/pkg/plugin/manager_linux.go).
func linkBinary(link string) error {
	root, err := hostPathOf("/")
	if err != nil {
		return err
	}
	if was, err := os.Lstat(link); err == nil && was.Mode().Type() != fs.ModeSymlink {
		return fmt.Errorf("%s exists and is not a symbolic link", link)
	}
	program, err := os.Executable()
	if err != nil {
		return err
	}
	next := link + ".new"
	if err := os.Remove(next); err != nil && !errors.Is(err, fs.ErrNotExist) {
		return err
	}
	if err := os.Symlink(filepath.Join(root, program), next); err != nil {
		return err
	}
	return os.Rename(next, link)
}

// hostPathOf returns the path on the host that corresponds to a mount point of this managed plugin.
func hostPathOf(point string) (string, error) {
	own, err := os.ReadFile("/proc/self/mountinfo")
	if err != nil {
		return "", err
	}
	host, err := os.ReadFile("/host/proc/1/mountinfo")
	if err != nil {
		return "", err
	}
	source, ok := mountOnHost(point, string(own), string(host))
	if !ok {
		return "", fmt.Errorf("no mount on the host contains the plugin's %s", point)
	}
	return source, nil
}

// mountOnHost implements hostPathOf, given the mountinfo of the plugin and of the host (see proc_pid_mountinfo(5)).
func mountOnHost(point, own, host string) (string, bool) {
	var root mount
	for _, m := range mounts(own) {
		if m.mountPoint == point {
			root = m // the last mount hides earlier ones
		}
	}
	for _, m := range mounts(host) {
		below, ok := strings.CutPrefix(root.dir, strings.TrimSuffix(m.dir, "/"))
		if ok && m.device == root.device && (below == "" || below[0] == '/') {
			return path.Join(m.mountPoint, below), true
		}
	}
	return "", false
}

// mount is a mountinfo entry: a directory of a device, and where it is mounted.
type mount struct{ device, dir, mountPoint string }

func mounts(mountinfo string) []mount {
	var all []mount
	for line := range strings.Lines(mountinfo) {
		if f := strings.Fields(line); len(f) > 4 {
			unescape := strings.NewReplacer(`\040`, " ", `\011`, "\t", `\012`, "\n", `\134`, `\`)
			all = append(all, mount{device: f[2], dir: unescape.Replace(f[3]), mountPoint: unescape.Replace(f[4])})
		}
	}
	return all
}

// notifySocket is the environment variable that names the socket on which a systemd service of Type=notify reports its
// state. See sd_notify(3).
const notifySocket = "NOTIFY_SOCKET"

func isSystemdService() bool { return os.Getenv(notifySocket) != "" }

// notifySystemd tells systemd that the plugin socket is open, so that Docker can start. It also sets the text that
// systemctl status shows.
func notifySystemd(settingsErr error) error {
	if !isSystemdService() {
		return nil
	}
	state := "READY=1\nSTATUS="
	if settingsErr != nil {
		state += settingsErr.Error()
	}
	c, err := net.Dial("unixgram", os.Getenv(notifySocket))
	if err != nil {
		return err
	}
	_, err = c.Write([]byte(state))
	return errors.Join(err, c.Close())
}

// timerSlack is how much the kernel may extend a thread's sleep in order to reduce CPU wake-ups. Without it, the Go
// runtime's monitor thread, which sleeps for 20 µs at a time after each wake-up, accounts for a fifth of the CPU time
// of an idle plugin.
const timerSlack = time.Millisecond

// raiseTimerSlack applies timerSlack to all threads. A thread can set only its own slack, which the threads it creates
// inherit. The Go runtime's threads are already running, so the program re-executes itself in the same process.
func raiseTimerSlack() {
	if slack, err := unix.PrctlRetInt(unix.PR_GET_TIMERSLACK, 0, 0, 0, 0); err != nil || slack >= int(timerSlack) {
		return
	}
	program, err := os.Executable()
	if err == nil && unix.Prctl(unix.PR_SET_TIMERSLACK, uintptr(timerSlack), 0, 0, 0) == nil {
		_ = unix.Exec(program, os.Args, os.Environ()) // on failure, continue with the default slack
	}
}

// socketRemedy returns instructions for giving the plugin access to the Docker socket at its usual path. A managed
// plugin mounts the directory instead of the socket, because the engine does not start if the source of a mount is
// missing.
func socketRemedy() string {
	if isSystemdService() {
		return settingRemedy("docker.source=/var/run/docker.sock")
	}
	return settingRemedy("docker.source=/var/run")
}

// settingRemedy returns instructions for applying the setting s, which depend on how the plugin is installed.
func settingRemedy(s string) string {
	if isSystemdService() {
		return "add " + s + " to /etc/isthmus/isthmus.conf and run `systemctl restart isthmus`"
	}
	return "run `docker plugin disable -f isthmus; docker plugin set isthmus " + s + "; docker plugin enable isthmus`"
}
