package plugin

import (
	"context"
	_ "embed"
	"io"
	"os"
	"path/filepath"
	"time"

	"github.com/sirupsen/logrus"
	"golang.org/x/sys/unix"

	"github.com/isthmus-net/isthmus/driver/kernel"
	"github.com/isthmus-net/isthmus/driver/kernel/linux"
	"github.com/isthmus-net/isthmus/plugin/config"
	"github.com/isthmus-net/isthmus/plugin/diagnosis/doctor"
	"github.com/isthmus-net/isthmus/plugin/environment"
	"github.com/isthmus-net/isthmus/plugin/membership"
)

// Manifest describes the managed plugin to Docker.
//
//go:embed config.json
var Manifest []byte

// Serve runs the plugin until ctx is canceled. settingsErr is the result of validating the settings. If it is not nil,
// a standalone process exits with that error. A managed plugin or a systemd service stays up to report it instead,
// because users would not see the exit and Docker would wait for the plugin.
func Serve(ctx context.Context, cfg config.Config, settingsErr error) error {
	raiseTimerSlack()
	tuneGC(ctx)

	out, errOut := logStreams(environment.IsManaged())
	log := newLogger(cfg, out, errOut)

	if settingsErr != nil && !environment.IsManaged() && !environment.IsSystemdService() {
		return settingsErr
	}

	log.WithField("version", cfg.Version).Info("starting isthmus")

	if environment.IsManaged() {
		if err := environment.ProtectHostMounts(); err != nil {
			log.WithError(err).Info("cannot make the mounts below the host's /etc and /proc read-only for the plugin")
		}
		if err := environment.LinkBinary(environment.BinaryLink); err != nil {
			log.WithError(err).Warnf("cannot create the symbolic link %s to the isthmus binary", environment.BinaryLink)
		}

		cfg.KeyFile = environment.ResolveMountSource(cfg.KeyFile)
		cfg.PasswordFile = environment.ResolveMountSource(cfg.PasswordFile)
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

	return membership.ResetOffline(ctx, k, state)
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
