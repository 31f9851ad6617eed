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
	"regexp"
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
	if managed, _ := filepath.Match(managedSockets, socket); managed || socket == "" {
		socket = config.PluginSocket
	}
	if d := plainDaemon(ctx, socket, state); d != nil {
		f.daemons = append(f.daemons, d)
	}

	base := strings.TrimSuffix(socket, filepath.Ext(socket))
	f.drivers = []string{"isthmus", "isthmus:latest", driver.DHCPAddressSpace, filepath.Base(base), filepath.Base(base) + "-dhcp"}
	programs, keys := []string{f.program}, []string{"/etc/isthmus.key", "/etc/isthmus/key"}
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
		return err != nil || !managedProgram.MatchString(target) && !slices.Contains(programs, target)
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

// stateFile matches the names that isthmus creates in its state directory, including temporary files and copies.
var stateFile = regexp.MustCompile(`^(identity|machine|former|name|underlay|events|key|rotated|bgp-passwords|wireguard|state\.db|registry\.journal|raft)` +
	`(\.(new|next|renew|part|gone|kept|format\d+|\d+))*$`)

// checkState fails if the state directory contains other files, because leaving the cluster empties the directory.
func checkState(dir string) error {
	entries, err := os.ReadDir(dir)
	if err != nil && !errors.Is(err, fs.ErrNotExist) {
		return err
	}
	var foreign []string
	for _, e := range entries {
		if !stateFile.MatchString(e.Name()) {
			foreign = append(foreign, e.Name())
		}
	}
	if len(foreign) > 0 {
		return fmt.Errorf("the state directory %s contains files that isthmus did not create: %s. Move them elsewhere", dir, printable(strings.Join(foreign, ", ")))
	}
	return nil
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
