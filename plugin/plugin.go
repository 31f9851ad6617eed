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

// gcPercent trades processor time, of which the plugin uses little, for memory, which
// the host's containers need: 10 MB of 65 with a thousand endpoints.
const gcPercent = 50

// Serve is the plugin, until ctx ends. refused is what is wrong with the settings, or nil: that ends a plain
// install, but a managed plugin or a service stays up to say so, because nobody sees its exit, and Docker waits for it.
func Serve(ctx context.Context, cfg config.Config, refused error) error {
	relaxTimers()
	if os.Getenv("GOGC") == "" {
		debug.SetGCPercent(gcPercent)
	}
	out, errOut := logStreams(managed())
	log := newLogger(cfg, out, errOut)
	if refused != nil && !managed() && !service() {
		return refused
	}
	log.WithField("version", cfg.Version).WithField("key", cfg.Secret.String()).Info("starting isthmus")
	if managed() {
		if err := protectHostMounts(); err != nil {
			log.WithError(err).Info("cannot make the mounts below the host's /etc and /proc read-only for the plugin")
		}
		if err := linkProgram(programLink); err != nil {
			log.WithError(err).Warnf("cannot create the symbolic link %s to the isthmus binary", programLink)
		}
		cfg.KeyFile, cfg.PasswordFile = sourceOf(cfg.KeyFile), sourceOf(cfg.PasswordFile)
	}
	return newServer(cfg, func() (kernel.Kernel, error) {
		return linux.Open(linux.Config{Log: log.WithField("part", "kernel"), Keys: filepath.Join(cfg.State, wireguardKeys)})
	}, log).Run(ctx, refused)
}

// wireguardKeys, in the directory of the state, is there while this process encrypts for want of a kernel that does.
const wireguardKeys = "wireguard"

// Reset clears a host on which no plugin runs.
func Reset(ctx context.Context, state string) error {
	log := logrus.New()
	log.SetLevel(logrus.WarnLevel)
	k, err := linux.Open(linux.Config{Log: log, Keys: filepath.Join(state, wireguardKeys)})
	if err != nil {
		return err
	}
	defer k.Close()
	return resetWithout(ctx, k, state)
}

// OpenKernel opens the machine's kernel to look at it, beside a plugin that may run.
func OpenKernel() (doctor.Kernel, error) {
	log := logrus.New()
	log.SetOutput(io.Discard)
	k, err := linux.Open(linux.Config{Log: log, Onlooker: true})
	if err != nil {
		return nil, err
	}
	return k, nil
}

// managed reports whether this is the managed plugin, by a mount that only its
// manifest makes.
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

// engineSocket is where the engine is asked. A plain install has no mount, but what that has by default.
func engineSocket(cfg config.Config) string {
	if !managed() && cfg.DockerSocket == config.DockerSocketMount {
		return "/var/run/docker.sock"
	}
	return config.SocketIn(cfg.DockerSocket)
}

// programLink is where people find the program of a managed plugin: isthmus install puts it on their PATH. The directory
// is the host's, by the mount sandboxes. The engine keeps its own files there, by their names, and looks for plugins in
// plugins/ only (moby, pkg/plugins/discovery.go).
const programLink = "/var/run/docker/isthmus"

// linkProgram makes a link to the program of this managed plugin. It goes on leading there after an upgrade, which keeps
// the plugin's id (moby, daemon/pkg/plugin/manager_linux.go).
func linkProgram(link string) error {
	root, err := onHost("/")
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

// onHost finds where the host has what this managed plugin has at a mount point.
func onHost(point string) (string, error) {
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

// mountOnHost does so by what both have mounted (proc_pid_mountinfo(5)).
func mountOnHost(point, own, host string) (string, bool) {
	var root mount
	for _, m := range mounts(own) {
		if m.on == point {
			root = m // the last one covers the others
		}
	}
	for _, m := range mounts(host) {
		below, ok := strings.CutPrefix(root.dir, strings.TrimSuffix(m.dir, "/"))
		if ok && m.device == root.device && (below == "" || below[0] == '/') {
			return path.Join(m.on, below), true
		}
	}
	return "", false
}

// A mount shows a directory of a device.
type mount struct{ device, dir, on string }

func mounts(mountinfo string) []mount {
	var all []mount
	for line := range strings.Lines(mountinfo) {
		if f := strings.Fields(line); len(f) > 4 {
			unescape := strings.NewReplacer(`\040`, " ", `\011`, "\t", `\012`, "\n", `\134`, `\`)
			all = append(all, mount{device: f[2], dir: unescape.Replace(f[3]), on: unescape.Replace(f[4])})
		}
	}
	return all
}

// notifySocket names the socket on which a service of systemd (Type=notify) says how it is, sd_notify(3).
const notifySocket = "NOTIFY_SOCKET"

func service() bool { return os.Getenv(notifySocket) != "" }

// tellService tells systemd that the plugin's socket is open, so that the engine may start, and what systemctl status shows.
func tellService(refused error) error {
	if !service() {
		return nil
	}
	state := "READY=1\nSTATUS="
	if refused != nil {
		state += refused.Error()
	}
	c, err := net.Dial("unixgram", os.Getenv(notifySocket))
	if err != nil {
		return err
	}
	_, err = c.Write([]byte(state))
	return errors.Join(err, c.Close())
}

// timerSlack is by how much the kernel may let a pause of a thread grow, so that the processor wakes up less often. Go's own
// monitor, which pauses for 20 µs at a time after each wake-up, takes a fifth of an idle plugin's processor time without it.
const timerSlack = time.Millisecond

// relaxTimers sets it for all threads. Only a thread itself may set its own, and those that it begins inherit it; those of Go's
// run already, so the program begins anew, as the same process.
func relaxTimers() {
	if slack, err := unix.PrctlRetInt(unix.PR_GET_TIMERSLACK, 0, 0, 0, 0); err != nil || slack >= int(timerSlack) {
		return
	}
	program, err := os.Executable()
	if err == nil && unix.Prctl(unix.PR_SET_TIMERSLACK, uintptr(timerSlack), 0, 0, 0) == nil {
		_ = unix.Exec(program, os.Args, os.Environ()) // else it goes on as it is
	}
}

// giveSocket says how to give the plugin the engine's socket, as most hosts have it. A managed one gets its directory: the
// engine does not start where a file that it should mount is gone.
func giveSocket() string {
	if service() {
		return setting("docker.source=/var/run/docker.sock")
	}
	return setting("docker.source=/var/run")
}

// setting says in a message how to give this plugin a setting: that depends on how it is run.
func setting(s string) string {
	if service() {
		return "write " + s + " into /etc/isthmus/isthmus.conf, and run `systemctl restart isthmus`"
	}
	return "run `docker plugin disable -f isthmus; docker plugin set isthmus " + s + "; docker plugin enable isthmus`"
}
