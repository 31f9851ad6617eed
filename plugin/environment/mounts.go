package environment

import (
	"fmt"
	"os"
	"path"
	"strings"
	"sync"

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
