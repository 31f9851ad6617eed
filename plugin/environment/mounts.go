package environment

import (
	"fmt"
	"os"
	"path"
	"strings"
	"sync"

	"github.com/moby/sys/mountinfo"

	"github.com/isthmus-net/isthmus/plugin/config"
)

// ResolveMountSource determines which host file is mounted into a managed plugin as f. If that file is in /etc, the
// result refers to it through /host/etc, so that the plugin notices when the file is deleted.
func ResolveMountSource(f config.SecretFile) config.SecretFile {
	if !f.Mounted {
		return f
	}

	source, err := hostPathOf(f.Path)
	if err != nil {
		return f
	}

	f.Name = source

	mounted, _ := os.Stat(f.Path)
	if seen, err := os.Stat("/host" + source); err == nil && os.SameFile(seen, mounted) {
		f.Path = "/host" + source
	}

	return f
}

// managedState returns the path of the managed plugin's state directory on the host.
var managedState = sync.OnceValues(func() (string, error) { return hostPathOf("/var/lib/isthmus") })

// StateOnHost returns the path under which the user finds the state directory.
func StateOnHost(state string) string {
	if dir, err := managedState(); err == nil {
		return dir
	}
	return state
}

// hostPathOf returns the path on the host that corresponds to a mount point of this managed plugin.
func hostPathOf(point string) (string, error) {
	paths, _, err := hostPathsOf(point)
	if err != nil {
		return "", err
	}

	return paths[0], nil
}

const hostMountinfo = "/host/proc/1/mountinfo"

// hostPathsOf is like hostPathOf, but also returns the other paths that bind mounts provide, and the host's mounts.
func hostPathsOf(point string) (paths []string, host []mount, err error) {
	own, err := readMounts("/proc/self/mountinfo")
	if err != nil {
		return nil, nil, err
	}

	host, err = readMounts(hostMountinfo)
	if err != nil {
		return nil, nil, err
	}

	paths = mountOnHost(point, own, host)
	if len(paths) == 0 {
		return nil, nil, fmt.Errorf("no mount on the host contains the plugin's %s", point)
	}

	return paths, host, nil
}

// mountOnHost implements hostPathsOf, given the mounts of the plugin and of the host.
func mountOnHost(point string, own, host []mount) (paths []string) {
	var root mount
	for _, m := range own {
		if m.Mountpoint == point {
			root = m // the last mount hides earlier ones
		}
	}

	for _, m := range host {
		if rest, ok := below(m.Root, root.Root); ok && m.Major == root.Major && m.Minor == root.Minor {
			paths = append(paths, path.Join(m.Mountpoint, rest))
		}
	}

	return paths
}

// below returns the part of name that follows dir, and whether name is dir or is inside it.
func below(dir, name string) (rest string, ok bool) {
	rest, ok = strings.CutPrefix(name, strings.TrimSuffix(dir, "/"))
	return rest, ok && (rest == "" || rest[0] == '/')
}

// mount is a mountinfo entry: a directory of a device, and where it is mounted (see proc_pid_mountinfo(5)).
type mount = mountinfo.Info

// readMounts reads a mountinfo file.
func readMounts(file string) ([]mount, error) {
	f, err := os.Open(file)
	if err != nil {
		return nil, err
	}
	defer f.Close()

	entries, err := mountinfo.GetMountsFromReader(f, nil)

	var all []mount
	for _, m := range entries {
		all = append(all, *m)
	}

	return all, err
}
