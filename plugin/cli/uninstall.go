package cli

import (
	"context"
	"errors"
	"fmt"
	"io"
	"os"
	"os/signal"
	"path/filepath"
	"slices"
	"strings"

	"github.com/spf13/cobra"
	"golang.org/x/sync/errgroup"
	"golang.org/x/sys/unix"

	"github.com/isthmus-net/isthmus/internal/engine"
	"github.com/isthmus-net/isthmus/plugin/config"
	"github.com/isthmus-net/isthmus/plugin/disk"
	"github.com/isthmus-net/isthmus/plugin/stored"
)

// uninstallation is one run of isthmus uninstall. Every step is safe to repeat, and a later run finds what is left.
type uninstallation struct {
	*console
	*footprint
	out                           io.Writer // for the plan and the progress
	yes, deleteKey, force, dryRun bool
	state                         string

	member *daemon // the installation that has to leave a cluster, if any
	result uninstallResult

	departed []*daemon // the installations that have left their cluster, or had none
}

// uninstallResult is the result of isthmus uninstall.
type uninstallResult struct {
	Plan []string `json:"plan"`
	Done bool     `json:"done"` // false with --dry-run
	Next []string `json:"next"` // what remains for the user to do
}

func uninstallCommand(c *console) *cobra.Command {
	u := &uninstallation{console: c, result: uninstallResult{Plan: []string{}, Next: []string{}}}
	cmd := &cobra.Command{
		Use: "uninstall", Short: "Leave the cluster and remove isthmus from this host", Example: "isthmus uninstall",
		Long: "Leave the cluster and remove isthmus from this host: its Docker networks, kernel objects, state, links and managed plugin.\n" +
			"The command refuses while containers are attached. It lists what it will delete, and asks separately before it deletes the key. " +
			"If it is interrupted, run it again.",
		RunE: func(cmd *cobra.Command, _ []string) error {
			if u.out = screenOf(cmd.OutOrStdout()); c.json {
				u.out = cmd.ErrOrStderr()
			}
			if err := u.run(cmd); err != nil {
				return fmt.Errorf("uninstall: %w", err)
			}
			return c.show(cmd, u.result, u.result.render)
		},
	}
	toggle(cmd.Flags(), &u.dryRun, "dry-run", "List what would be deleted, and change nothing.")
	toggle(cmd.Flags(), &u.yes, "yes", "Ask no questions. The key file stays unless --delete-key is given.")
	toggle(cmd.Flags(), &u.deleteKey, "delete-key", "Delete the key file without asking.")
	toggle(cmd.Flags(), &u.force, "force", "Continue even if this host cannot leave the cluster.")
	cmd.Flags().StringVar(&u.state, "state", defaultState, "Look in `DIR` for the state of a binary that is not running.")
	return cmd
}

func (r uninstallResult) render(w io.Writer) {
	if r.Done {
		fmt.Fprintln(w, "isthmus is uninstalled.")
	}
	for _, next := range r.Next {
		fmt.Fprintln(w, next)
	}
}

func (u *uninstallation) run(cmd *cobra.Command) error {
	ctx := cmd.Context()
	unchanged := func(err error) error { return fmt.Errorf("%w. Nothing was deleted", err) }
	if err := u.inspect(ctx); err != nil {
		return unchanged(err)
	}
	if u.dryRun {
		return nil
	}
	if err := u.askConsent(cmd); err != nil {
		return unchanged(err)
	}
	obstacle := u.prepareLeave(ctx)
	isBlocked := obstacle != nil && !u.force
	if isBlocked || ctx.Err() != nil {
		return unchanged(errors.Join(ctx.Err(), cannotLeave(obstacle)))
	}
	if err := u.remove(ctx, obstacle); err != nil {
		for _, next := range u.result.Next { // A later run may no longer be able to produce these notes.
			fmt.Fprintln(u.out, next)
		}
		return fmt.Errorf("%w. The uninstallation is incomplete. To continue, run `%s`", err, u.resumeCommand())
	}
	u.result.Done = true
	return nil
}

// inspect determines what to delete, checks that nothing depends on it, and prints the plan.
func (u *uninstallation) inspect(ctx context.Context) error {
	switch {
	case u.Reset == nil || u.Kernel == nil: // Tests must not uninstall from the machine on which they run.
		return errors.New("this program has no access to the kernel")
	case os.Geteuid() != 0:
		return errors.New("only root can uninstall isthmus; put sudo before the command")
	}
	docker := engine.New(engineSocket())
	_, noDocker := docker.Info(ctx)
	if noDocker != nil {
		docker = nil
	}
	var err error
	if u.footprint, err = findFootprint(ctx, docker, u.socket, u.state); err != nil {
		return err
	}
	if noDocker != nil {
		if err := u.withoutDocker(ctx, noDocker); err != nil {
			return err
		}
	}
	for _, d := range u.daemons {
		if d.managed() {
			continue
		}
		if slices.ContainsFunc(u.keys, func(key string) bool { return sameFile(filepath.Dir(key), d.state) }) && !u.deleteKey {
			return fmt.Errorf("the key file is in the state directory %s, which will be deleted. Copy the key if you need it, and add --delete-key", d.state)
		}
	}
	networks, err := u.unusedNetworks(ctx)
	if err != nil {
		return err
	}
	u.departed = slices.DeleteFunc(slices.Clone(u.daemons), (*daemon).hasIdentity)
	u.member = u.findMember(ctx)
	u.result.Plan = u.plan(ctx, networks)
	fmt.Fprintln(u.out, "Uninstalling isthmus from this host will:")
	for _, step := range u.result.Plan {
		fmt.Fprintln(u.out, "  - "+printable(step))
	}
	return nil
}

// withoutDocker decides whether to continue although Docker does not answer, as on a host from which it was removed.
func (u *uninstallation) withoutDocker(ctx context.Context, cause error) error {
	err := fmt.Errorf("cannot check for containers and networks, because Docker does not answer: %w. Start Docker", cause)
	switch {
	case managedProgram.MatchString(u.program) || slices.ContainsFunc(listening(ctx, ""), func(s string) bool { return s != config.PluginSocket }):
		return err
	case !u.force:
		return fmt.Errorf("%w, or add --force if Docker was removed", err)
	}
	u.note("Docker did not answer. If it is started again, remove its isthmus networks with `docker network rm`.")
	return nil
}

// unusedNetworks returns the networks of isthmus. It fails if containers are attached to them. Docker would remove the network
// of a stopped container, which could then never start again.
func (u *uninstallation) unusedNetworks(ctx context.Context) ([]engine.Network, error) {
	networks, err := u.networks(ctx)
	if err != nil || len(networks) == 0 {
		return nil, err
	}
	names, err := u.docker.Attached(ctx, networks)
	if err == nil && len(names) > 0 {
		err = fmt.Errorf("these running or stopped containers are attached to isthmus networks: %s. Remove them, or disconnect them with `docker network disconnect`",
			strings.Join(names, " "))
	}
	return networks, err
}

func (u *uninstallation) plan(ctx context.Context, networks []engine.Network) (steps []string) {
	add := func(format string, args ...any) { steps = append(steps, fmt.Sprintf(format, args...)) }
	if u.member != nil {
		add("%s", u.leavePlan(ctx))
	}
	for _, n := range networks {
		switch kindOf(n) {
		case swarmNetwork:
			add("keep the Swarm network %s, which other nodes may use", n.Name)
		case sharedNetwork:
			add("remove the Docker network %s from this host only", n.Name)
		default:
			add("remove the Docker network %s", n.Name)
		}
	}
	add("delete the interfaces, routes and firewall rules of isthmus")
	for _, d := range u.daemons {
		switch {
		case d.managed():
			add("remove %s and its state", d)
			continue
		case d.unit != "":
			add("stop and disable %s", d)
		case d.socket != "":
			add("stop %s", d)
		}
		if disk.Exists(d.state) {
			add("delete the state in %s", d.state)
		}
	}
	for _, file := range slices.Concat(u.links, launchers(launcherDir), u.runtimeFiles()) {
		add("delete %s", file)
	}
	for _, key := range u.keys {
		switch {
		case !hasType(key, 0):
			add("keep the key %s, which is not a regular file", key)
		case u.deleteKey:
			add("delete the key file %s", key)
		case u.yes:
			add("keep the key file %s", key)
		default:
			add("ask whether to delete the key file %s", key)
		}
	}
	return steps
}

// keyFiles returns the key files that may be deleted. Symbolic links are excluded, because their targets are managed by
// something else.
func (u *uninstallation) keyFiles() []string {
	return slices.DeleteFunc(slices.Clone(u.keys), func(key string) bool { return !hasType(key, 0) })
}

// askConsent asks all questions before the first change.
func (u *uninstallation) askConsent(cmd *cobra.Command) error {
	switch {
	case u.yes:
		return nil
	case !isTerminalInput(cmd.InOrStdin()):
		return errors.New("there is no terminal to ask for confirmation. Add --yes, and --delete-key if the key file should be deleted")
	case !confirm(cmd, "Continue?"):
		return errors.New("canceled")
	}
	if keys := u.keyFiles(); len(keys) > 0 && !u.deleteKey {
		u.deleteKey = confirm(cmd, "The key gives access to the cluster. It cannot be recovered unless another host has it.\nDelete "+printable(strings.Join(keys, " and "))+"?")
	}
	return cmd.Context().Err()
}

// remove makes the changes. obstacle is why the host cannot leave the cluster, or nil.
func (u *uninstallation) remove(ctx context.Context, obstacle error) error {
	if _, err := u.unusedNetworks(ctx); err != nil { // A container may have been attached while the user answered the questions.
		return err
	}
	for _, d := range u.daemons {
		if d.process == 0 {
			continue
		}
		if err := writeRecord(d); err != nil {
			return fmt.Errorf("record the paths of %s: %w", d, err)
		}
	}
	if err := u.removeNetworks(ctx, localNetwork); err != nil {
		return err
	}
	for _, d := range u.daemons { // Stop duplicates first, or one would take over the member's ports and join the cluster.
		if d != u.member {
			if err := u.shutDown(ctx, d); err != nil {
				return err
			}
		}
	}
	if u.member != nil {
		if err := u.leave(ctx, obstacle); err != nil {
			return err
		}
		if err := u.shutDown(ctx, u.member); err != nil {
			return err
		}
	}
	if err := u.checkNotRejoined(); err != nil {
		return err
	}
	// Delete the key only after the plugin is disabled, because Docker does not start if a mount source of an enabled
	// plugin is missing.
	if u.deleteKey {
		if err := removeFiles(u.keyFiles()...); err != nil {
			return fmt.Errorf("delete the key: %w", err)
		}
	}
	if err := u.clear(ctx); err != nil {
		return err
	}
	// Networks with everywhere=on remain only if the host could not leave the cluster. Remove them only after the state
	// is deleted, because a plugin that started with that state would notice the removal and repeat it on all hosts.
	if err := u.removeNetworks(ctx, localNetwork, sharedNetwork, configNetwork); err != nil {
		return err
	}
	// The last steps delete this program, so they must not stop halfway.
	signal.Ignore(unix.SIGHUP)
	if err := u.removePrograms(context.WithoutCancel(ctx)); err != nil {
		return err
	}
	u.noteKeptFiles()
	return nil
}

// removeNetworks removes the networks of each kind in turn. If the plugin is not running, Docker retries each of its calls to
// the plugin for 15 seconds, so the removals run in parallel.
func (u *uninstallation) removeNetworks(ctx context.Context, kinds ...networkKind) error {
	for _, kind := range kinds {
		networks, err := u.networks(ctx)
		if err != nil {
			return err
		}
		var group errgroup.Group
		group.SetLimit(32)
		for _, n := range networks {
			if kindOf(n) != kind {
				continue
			}
			fmt.Fprintf(u.out, "Removing the network %s.\n", printable(n.Name))
			group.Go(func() error {
				err := u.docker.RemoveNetwork(ctx, n.ID)
				if err == nil {
					return nil
				}
				// Docker hides a network before it calls the plugin, and completes a failed removal at its next start.
				if now, unknown := u.networks(ctx); unknown == nil && !slices.ContainsFunc(now, func(m engine.Network) bool { return m.ID == n.ID }) {
					return nil
				}
				return fmt.Errorf("remove the network %s: %w", printable(n.Name), err)
			})
		}
		if err := group.Wait(); err != nil {
			return err
		}
	}
	return nil
}

// shutDown stops a daemon and keeps it from starting at boot.
func (u *uninstallation) shutDown(ctx context.Context, d *daemon) error {
	if d.socket != "" {
		fmt.Fprintf(u.out, "Stopping %s.\n", d)
	}
	if d != u.member && d.hasIdentity() {
		u.note("If other hosts still list this host because of %s, remove it there with `isthmus node rm`.", d)
	}
	if d.unit != "" {
		if err := systemctl(ctx, "disable", "--", d.unit); err != nil {
			return fmt.Errorf("disable %s: %w", d, err)
		}
	}
	return d.stop(ctx, u.docker)
}

// clear deletes the kernel objects and the state.
func (u *uninstallation) clear(ctx context.Context) error {
	if running := listening(ctx, ""); len(running) > 0 {
		return fmt.Errorf("isthmus is still listening on %s. Stop it", strings.Join(running, " and "))
	}
	if len(u.daemons) == 0 {
		return u.Reset(ctx, u.state) // The directory does not exist, but kernel objects may.
	}
	for _, d := range u.daemons {
		if err := u.Reset(ctx, d.state); err != nil {
			return err
		}
		if !d.managed() {
			if err := removeFiles(filepath.Join(d.state, stored.FormerMembersFile), filepath.Join(d.state, stored.JoinedFile), filepath.Join(d.state, stored.OwnKeyFile)); err != nil { // A reset keeps these files.
				return err
			}
		}
	}
	return nil
}

// removePrograms deletes the links before the managed plugin, so that no dangling link can remain without a program to remove it.
func (u *uninstallation) removePrograms(ctx context.Context) error {
	// isthmus has stopped, so a socket that is still open belongs to another program.
	u.sockets = slices.DeleteFunc(u.sockets, func(path string) bool { return !disk.IsStaleSocket(path) })
	if err := removeFiles(slices.Concat(u.links, u.runtimeFiles())...); err != nil {
		return err
	}
	if err := removeLaunchers(launcherDir); err != nil {
		return err
	}

	for _, d := range u.daemons {
		if !d.managed() {
			_ = unix.Rmdir(d.state) // It may be a mount point or a symbolic link.
			continue
		}
		if err := u.docker.RemovePlugin(ctx, d.plugin.ID); err != nil {
			return fmt.Errorf("remove %s: %w", d, err)
		}
	}

	return removeFiles(recordFile)
}

func (u *uninstallation) note(format string, args ...any) {
	if text := printable(fmt.Sprintf(format, args...)); !slices.Contains(u.result.Next, text) {
		u.result.Next = append(u.result.Next, text)
	}
}

// noteKeptFiles tells the user about the files that were kept.
func (u *uninstallation) noteKeptFiles() {
	kept := existing(u.keys...)
	for _, key := range kept {
		u.note("The key file %s was kept.", key)
	}
	for _, d := range u.daemons {
		for _, file := range existing(d.passwordFile) {
			u.note("Your BGP password file %s was kept.", file)
		}
		if d.unit != "" && (d.unit != packagedUnit || !disk.Exists(packagedService)) {
			u.note("Your service %s is disabled. Its unit file was kept.", d.unit)
		}
	}
	if command := packageRemoval(slices.Contains(kept, "/etc/isthmus/key") || disk.Exists("/etc/isthmus/bgp")); command != "" {
		u.note("To remove the package, run `%s`.", command)
	} else if disk.Exists(u.program) {
		u.note("To remove the program, run `rm %s`.", quote(u.program))
	}
}

// resumeCommand returns a command line that continues this run, even if the process and the links are gone.
func (u *uninstallation) resumeCommand() string {
	words := []string{quote(u.program), "uninstall"}
	for flag, set := range map[string]bool{"--yes": u.yes, "--delete-key": u.deleteKey, "--force": u.force} {
		if set {
			words = append(words, flag)
		}
	}
	slices.Sort(words[2:])
	if u.socket != "" {
		words = append(words, "--socket", quote(u.socket))
	}
	for _, d := range u.daemons {
		if !d.managed() && d.state != defaultState {
			words = append(words, "--state", quote(d.state))
		}
	}
	return strings.Join(words, " ")
}
