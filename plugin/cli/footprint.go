package cli

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"io/fs"
	"os"
	"os/exec"
	"path/filepath"
	"slices"
	"strings"

	"golang.org/x/sys/unix"

	"github.com/isthmus-net/isthmus/driver"
	"github.com/isthmus-net/isthmus/internal/choice"
	"github.com/isthmus-net/isthmus/internal/engine"
	"github.com/isthmus-net/isthmus/plugin/config"
	"github.com/isthmus-net/isthmus/plugin/disk"
)

// programLink is the link that a managed plugin creates to its own executable.
const programLink = "/run/docker/isthmus"

// footprint lists everything that belongs to isthmus on this host, except kernel objects.
type footprint struct {
	docker  *engine.Client // nil if Docker is not running
	program string         // the executable of this command
	daemons []*daemon
	drivers []string // names under which Docker may know the network and IPAM drivers

	links   []string // created by install
	sockets []string // paths at which a socket may be left
	keys    []string
}

// findFootprint inspects the host without changing anything.
func findFootprint(ctx context.Context, docker *engine.Client, socket, state string) (*footprint, error) {
	f := &footprint{docker: docker}
	var err error
	if f.program, err = os.Executable(); err != nil {
		return nil, fmt.Errorf("find this program: %w", err)
	}
	if docker != nil {
		if f.daemons, err = managedDaemons(ctx, docker); err != nil {
			return nil, fmt.Errorf("list Docker's plugins: %w", err)
		}
	}

	for _, d := range f.daemons {
		d.awaitRestart(ctx)
	}

	record := readRecord()
	if socket, err = plainSocket(ctx, socket, record); err != nil {
		return nil, err
	}

	d, err := verifiedPlainDaemon(ctx, socket, state, record)
	if err != nil {
		return nil, err
	}
	if d != nil {
		f.daemons = append(f.daemons, d)
	}

	for _, running := range listening(ctx, "") {
		if !slices.ContainsFunc(f.daemons, func(d *daemon) bool { return d.socket == running }) && docker != nil {
			return nil, fmt.Errorf("another installation is listening on %s. Stop it, or check --socket and DOCKER_HOST", running)
		}
	}

	base := strings.TrimSuffix(socket, filepath.Ext(socket))
	f.drivers = []string{"isthmus", "isthmus:latest", driver.DHCPAddressSpace, filepath.Base(base), filepath.Base(base) + "-dhcp"}
	programs, keys := []string{f.program}, []string{defaultKeyFile, "/etc/isthmus/key"}
	for _, d := range f.daemons {
		if d.managed() {
			f.drivers = append(f.drivers, d.plugin.Name)
		}
		programs, keys = append(programs, d.program), append(keys, d.keyFile)
	}
	f.keys = existing(keys...)

	links := []string{filepath.Join(commandDir, "isthmus")}
	for _, find := range []func() (string, error){rootsDockerPlugins, rootsDefaultPlugins} {
		if dir, err := find(); err == nil {
			links = append(links, filepath.Join(dir, dockerName))
		}
	}
	f.links = ownLinks(programs, links...)
	f.sockets = []string{socket, base + "-dhcp.sock"}
	return f, nil
}

// plainSocket returns the socket of the package or the binary, given the value of --socket. Its name is also the name
// of the driver whose networks are removed, so the socket of another program must never be accepted.
func plainSocket(ctx context.Context, named string, record processRecord) (string, error) {
	socket := named
	if named != "" {
		socket = canonical(named)
	}

	if managed, _ := filepath.Match(managedSockets, socket); managed || socket == "" {
		socket = cmp.Or(record.Socket, config.PluginSocket)
	}

	switch {
	case len(listening(ctx, socket)) > 0:
		return socket, verifyListener(ctx, socket)
	case socket == config.PluginSocket, socket == record.Socket:
		return socket, nil
	}

	return "", fmt.Errorf("nothing is listening on %s. Check --socket, or start isthmus on that socket", named)
}

// canonical returns an absolute path without symbolic links, such as /var/run.
func canonical(path string) string {
	if absolute, err := filepath.Abs(path); err == nil {
		path = absolute
	}
	if resolved, err := filepath.EvalSymlinks(path); err == nil {
		return resolved
	}
	if dir, err := filepath.EvalSymlinks(filepath.Dir(path)); err == nil {
		return filepath.Join(dir, filepath.Base(path))
	}

	return path
}

// verifiedPlainDaemon is like plainDaemon, but checks the state directory and also finds a process that an earlier run
// has stopped.
func verifiedPlainDaemon(ctx context.Context, socket, state string, record processRecord) (*daemon, error) {
	continues := socket == record.Socket && (state == defaultState || canonical(state) == canonical(record.State))
	if continues {
		state = record.State
	} else if err := verifyStateFlag(state); err != nil {
		return nil, err
	}

	d := plainDaemon(ctx, socket, state)
	if d == nil {
		return nil, nil
	}
	if err := checkState(d.state); err != nil || d.socket != "" {
		return d, err
	}

	if continues {
		d.program = record.Program
		d.keyFile = record.KeyFile
		d.passwordFile = record.PasswordFile
	}

	return d, verifyStateUnused(d.state)
}

// runtimeFiles returns the sockets and the link that a running plugin creates, and that a killed plugin leaves behind.
func (f *footprint) runtimeFiles() []string {
	sockets := slices.DeleteFunc(slices.Clone(f.sockets), func(path string) bool { return !hasType(path, fs.ModeSocket) })
	return slices.Concat(ownLinks(nil, programLink), sockets)
}

// existing returns the paths that exist, sorted and without duplicates.
func existing(paths ...string) []string {
	return slices.DeleteFunc(slices.Compact(slices.Sorted(slices.Values(paths))), func(path string) bool {
		_, err := os.Lstat(path)
		return err != nil || path == os.DevNull
	})
}

func hasType(path string, mode fs.FileMode) bool {
	info, err := os.Lstat(path)
	return err == nil && info.Mode().Type() == mode
}

// ownLinks returns the paths that are symbolic links to one of the programs, or to a present or former managed plugin.
func ownLinks(programs []string, paths ...string) []string {
	return slices.DeleteFunc(existing(paths...), func(path string) bool {
		target, err := os.Readlink(path)
		if err != nil {
			return true
		}

		return !managedProgram.MatchString(target) && !slices.Contains(programs, target)
	})
}

// networks returns the Docker networks that use one of the drivers.
func (f *footprint) networks(ctx context.Context) ([]engine.Network, error) {
	if f.docker == nil {
		return nil, nil
	}
	all, err := f.docker.Networks(ctx)
	if err != nil {
		return nil, fmt.Errorf("list Docker's networks: %w", err)
	}
	slices.SortFunc(all, func(a, b engine.Network) int { return cmp.Compare(a.Name, b.Name) })
	return slices.DeleteFunc(all, func(n engine.Network) bool {
		return !slices.Contains(f.drivers, n.Driver) && !slices.Contains(f.drivers, n.IPAM.Driver)
	}), nil
}

// A networkKind determines when uninstall may remove a network.
type networkKind int

const (
	localNetwork  networkKind = iota
	sharedNetwork             // everywhere=on: a running plugin would remove it from all hosts
	configNetwork             // --config-only: other networks may depend on it
	swarmNetwork              // a manager would remove it from all nodes, so it stays
)

func kindOf(n engine.Network) networkKind {
	everywhere, _ := choice.Of(n.Options["everywhere"], "off", "on")
	switch {
	case n.Scope == "swarm":
		return swarmNetwork
	case n.Driver == "null":
		return configNetwork
	case everywhere == "on":
		return sharedNetwork
	}
	return localNetwork
}

// removeFiles deletes files, and the directories that isthmus creates for them if nothing else is in those directories.
func removeFiles(paths ...string) error {
	for _, path := range paths {
		if err := os.Remove(path); err != nil && !errors.Is(err, fs.ErrNotExist) {
			return err
		}
		switch dir := filepath.Dir(path); {
		case filepath.Base(dir) == "cli-plugins":
			if unix.Rmdir(dir) == nil && filepath.Base(filepath.Dir(dir)) == ".docker" {
				_ = unix.Rmdir(filepath.Dir(dir))
			}
		case dir == filepath.Dir(packagedSettings) && !disk.Exists(packagedService):
			_ = unix.Rmdir(dir)
		}
	}
	return nil
}

// packageRemoval returns the command that removes the package, or "" if the package is not installed. Purging the Debian
// package would delete the key.
func packageRemoval(keepKey bool) string {
	switch {
	case !disk.Exists(packagedService):
		return ""
	case exec.Command("dpkg-query", "--search", packagedService).Run() != nil:
		return "dnf remove isthmus"
	case keepKey:
		return "apt remove isthmus"
	}
	return "apt purge isthmus"
}
