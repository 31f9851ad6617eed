// Package hostfs resolves host paths from inside a managed plugin, in which parts of the host's file system are mounted
// under a directory. The kernel would resolve absolute symbolic links in that directory against the plugin's own root.
package hostfs

import (
	"os"
	"path/filepath"
	"strings"
)

// Root is the directory under which the host's /etc and /proc are mounted in a managed plugin.
const Root = "/host"

// maxLinks is the kernel's limit on symbolic links in one path lookup; see path_resolution(7).
const maxLinks = 40

// Resolve follows the symbolic links in a host path as if root were the root directory. It returns a host path without
// the root prefix. Components that do not exist are kept, so the result also shows the target of a dangling link.
func Resolve(root, path string) string {
	resolved, rest := "/", strings.Split(path, "/")
	for links := 0; len(rest) > 0; {
		next := filepath.Join(resolved, rest[0]) // ".." is safe, because resolved contains no link.
		rest = rest[1:]
		target, err := os.Readlink(filepath.Join(root, next))
		if err != nil || links == maxLinks || next == "/" { // root itself may be a link.
			resolved = next
			continue
		}
		links++
		if filepath.IsAbs(target) {
			resolved = "/"
		}
		rest = append(strings.Split(target, "/"), rest...)
	}
	return resolved
}

// Path returns the path at which this process can access a host file.
func Path(root, path string) string { return filepath.Join(root, Resolve(root, path)) }
