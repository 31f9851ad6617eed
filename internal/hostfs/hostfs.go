// Package hostfs resolves paths of the host from inside a managed plugin, which has parts of the host's file system below a
// directory. The kernel would resolve an absolute symbolic link there against the plugin's own root.
package hostfs

import (
	"os"
	"path/filepath"
	"strings"
)

// Root is the directory below which a managed plugin has the host's /etc and /proc.
const Root = "/host"

// maxLinks is the kernel's limit for one lookup, see path_resolution(7).
const maxLinks = 40

// Resolve follows the symbolic links in a path of the host as if root were the root directory. It returns a path of the host,
// without root. Components that do not exist are kept, so the result also shows where a dangling link leads.
func Resolve(root, path string) string {
	resolved, rest := "/", strings.Split(path, "/")
	for links := 0; len(rest) > 0; {
		next := filepath.Join(resolved, rest[0]) // ".." is safe, because resolved contains no link.
		rest = rest[1:]
		target, err := os.Readlink(filepath.Join(root, next))
		if err != nil || links == maxLinks {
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

// Path returns where this process finds a file of the host.
func Path(root, path string) string { return filepath.Join(root, Resolve(root, path)) }
