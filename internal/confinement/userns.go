package confinement

import (
	"os"
	"slices"
	"strings"
)

// InUserNamespace reports whether this process is outside the initial user namespace, as it is in an unprivileged LXC
// container. Its capabilities then do not count for eBPF, for kernel modules, or for settings of the whole kernel.
func InUserNamespace() bool {
	ids, err := os.ReadFile("/proc/self/uid_map")
	if err != nil {
		return false // The kernel has no user namespaces.
	}

	return !slices.Equal(strings.Fields(string(ids)), []string{"0", "0", "4294967295"})
}
