package cli

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"maps"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"time"

	"github.com/isthmus-net/isthmus/internal/engine"
	"github.com/isthmus-net/isthmus/internal/problem"
	"github.com/isthmus-net/isthmus/plugin/diagnosis/doctor"
)

// These files are in Docker's directory of the installed plugin.
const (
	pluginProgram = "rootfs/isthmus"
	dockerBackup  = "rootfs-old"
)

const (
	// readyTimeout is how long a plugin on an overloaded host may need to open its state.
	readyTimeout = time.Minute
	// stableTime is how long a plugin must stay ready.
	stableTime = 2 * time.Second
)

func (s *setup) path(file string) string {
	return filepath.Join(s.pluginDir, s.installed.plugin.ID, file)
}

// refresh asks Docker for the managed plugin.
func (s *setup) refresh(ctx context.Context) error {
	found, err := managedDaemonsIn(ctx, s.docker, s.pluginDir)

	switch {
	case err != nil:
		return fmt.Errorf("list Docker's plugins: %w", err)
	case len(found) > 1:
		return fmt.Errorf("this host has both %s and %s. Run isthmus doctor, and remove the plugin that no network uses", found[0], found[1])
	case len(found) == 1:
		s.installed = found[0]
	default:
		s.installed = nil
	}

	return nil
}

// readInstalled returns the revision that Docker has now.
func (s *setup) readInstalled(ctx context.Context) (r revision, err error) {
	if err := s.refresh(ctx); err != nil || s.installed == nil {
		return r, err
	}

	if err := s.docker.PluginManifest(ctx, s.installed.plugin.ID, &r.Manifest); err != nil {
		return r, fmt.Errorf("inspect %s: %w", s.installed, err)
	}

	r.Settings = r.Manifest.Defaults()
	for _, v := range r.Manifest.Env {
		r.Settings[v.Name], _ = s.installed.plugin.Setting(v.Name)
	}

	if r.Executable, err = os.ReadFile(s.path(pluginProgram)); err != nil {
		return r, fmt.Errorf("read %s: %w. Check that DOCKER_HOST names the engine of this host", s.installed, err)
	}

	return r, nil
}

// apply makes target the running plugin. It restarts the plugin only if it differs or is not ready.
func (s *setup) apply(ctx context.Context, target revision) error {
	current, err := s.readInstalled(ctx)
	if err != nil {
		return err
	}

	switch {
	case !target.hasFilesOf(current):
		err = s.replace(ctx, current, target)
	case current.matches(target) && s.isReady(ctx):
		return nil
	default:
		err = s.stop(ctx)
	}
	if err != nil {
		return err
	}

	if current, err = s.readInstalled(ctx); err != nil {
		return err
	}
	if !target.hasFilesOf(current) {
		return errors.New("the plugin that Docker has installed differs from the plugin that this command has served")
	}
	if err := s.configure(ctx, current, target); err != nil {
		return err
	}

	return s.start(ctx)
}

// replace asks Docker to install the files of target, and leaves the plugin disabled.
func (s *setup) replace(ctx context.Context, current, target revision) error {
	registry, err := target.Serve(s.certsDir)
	if err != nil {
		return err
	}
	defer registry.Close()

	privileges, err := s.docker.PluginPrivileges(ctx, registry.Reference)
	if err == nil && len(privileges) == 0 {
		err = errors.New("the request failed")
	}
	if err != nil {
		return fmt.Errorf("let Docker fetch the plugin from a temporary registry on 127.0.0.1: %w. "+
			"Check that Docker runs on this host, that its disk is writable, and that the firewall allows connections on the loopback interface", err)
	}

	s.listPrivileges(privileges)

	download, name := s.docker.PullPlugin, cmp.Or(s.alias, "isthmus")

	if s.installed != nil {
		download, name = s.docker.UpgradePlugin, s.installed.plugin.Name

		if err := s.stop(ctx); err != nil {
			return err
		}

		// The backup from an interrupted upgrade would make this upgrade fail. Deleting it could descend into mounts.
		backup := s.path(dockerBackup)
		_ = os.Rename(backup, fmt.Sprint(backup, ".", time.Now().Unix())) // It rarely exists.

		// Docker keeps the value of a setting that target lacks, and then offers no way to change it.
		if err := s.configure(ctx, current, target); err != nil {
			return err
		}
	}

	if err := download(ctx, name, registry.Reference, privileges); err != nil {
		return fmt.Errorf("install the files of the plugin in %s: %w", s.pluginDir, err)
	}

	return nil
}

func (s *setup) listPrivileges(privileges []engine.Privilege) {
	values := map[string][]string{}
	for _, p := range privileges {
		values[p.Name] = append(values[p.Name], p.Value...)
	}

	s.say("Installing the plugin with these privileges, which are equivalent to root on this host:")

	for _, name := range slices.Sorted(maps.Keys(values)) {
		slices.Sort(values[name])
		paragraph(s.out, "  ", "%s: %s", name, strings.Join(slices.Compact(values[name]), ", "))
	}
}

func (s *setup) stop(ctx context.Context) error {
	if !s.installed.plugin.Enabled {
		return nil
	}

	s.say("Disabling the plugin. If this command is killed, the plugin stays disabled until you repeat the command.")

	return s.installed.stop(ctx, s.docker)
}

func (s *setup) configure(ctx context.Context, current, target revision) error {
	assignments := current.assignments(target)
	if len(assignments) == 0 {
		return nil
	}

	return s.docker.SetPlugin(ctx, s.installed.plugin.ID, assignments)
}

// start enables the plugin, and waits until it stays ready.
func (s *setup) start(ctx context.Context) error {
	s.say("Starting the plugin.")
	s.result.Changed = true

	if err := s.docker.EnablePlugin(ctx, s.installed.plugin.ID); err != nil {
		return fmt.Errorf("start the plugin: %w. Docker's log contains the output of the plugin", err)
	}

	return s.awaitReady(ctx)
}

// awaitReady waits until one process of the plugin has been ready for stableTime. Docker restarts a plugin that crashes, often
// between two checks.
func (s *setup) awaitReady(ctx context.Context) error {
	var first doctor.Process
	var obstacle error
	lastObstacle := time.Now()

	isStable := poll(ctx, readyTimeout, func() bool {
		obstacle = s.checkReady(ctx)

		process := doctor.Listener(s.installed.socket)
		first = cmp.Or(first, process)

		if process != 0 && process != first {
			obstacle = errors.New("the plugin has crashed after its start. Docker's log contains its output")
			return true
		}

		if obstacle == nil {
			return time.Since(lastObstacle) > stableTime
		}

		lastObstacle = time.Now()
		p, _ := errors.AsType[problem.Problem](obstacle)

		return p.Code != "" && p.Code != problem.NotReady // Waiting does not remove a diagnosed cause.
	})

	if p, ok := errors.AsType[problem.Problem](obstacle); ok { // Its remedy would refer to a plugin that is about to be replaced.
		return fmt.Errorf("the plugin is not ready: %s%s", strings.TrimSuffix(p.What(), "."), codeText(p.Code))
	}
	if !isStable && obstacle == nil {
		return errors.New("the plugin has not stayed ready. Docker's log contains its output")
	}

	return obstacle
}

// checkReady returns the reason why the plugin is not ready, and records the result of the command.
func (s *setup) checkReady(ctx context.Context) error {
	s.installed.findSocket(ctx)

	status, err := s.installed.status(ctx)
	s.result.Plugin = s.installed.plugin.Name
	s.result.Version = status.Version

	switch {
	case err != nil || status.Ready:
		return err
	case len(status.Problems) > 0:
		return status.Problems[0]
	}

	return errors.New("the plugin is not ready")
}

func (s *setup) isReady(ctx context.Context) bool { return s.checkReady(ctx) == nil }
