//go:build e2e

package e2e

import (
	"fmt"
	"testing"

	"github.com/isthmus-net/isthmus/e2e/lab"
)

// By default, a lab has the kernel and the engine of the machine that runs the tests. A test whose correct result depends
// on either asks the functions in this file, or selects an engine with lab.Config.

// kernelSupports reports whether a host can create an interface with the given arguments of ip link add, which follow
// the name.
func kernelSupports(t *testing.T, h *lab.Host, link string) bool {
	_, err := h.Exec(t.Context(), "sh", "-ec", "ip link add trial "+link+"; ip link delete trial")
	if err != nil {
		t.Logf("the kernel does not support %q: %v", link, err)
	}

	return err == nil
}

// engineAPI returns the minor API version of a host's engine. Custom builds report that version, but no release.
func engineAPI(t *testing.T, h *lab.Host) int {
	var minor int
	if _, err := fmt.Sscanf(docker(t, h, "version", "-f", "{{.Server.APIVersion}}"), "1.%d", &minor); err != nil {
		t.Fatal(err)
	}

	return minor
}

// engineRevealsNames reports whether a host's engine passes container names to the driver, as version 29 and later do.
func engineRevealsNames(t *testing.T, h *lab.Host) bool { return engineAPI(t, h) >= 52 }

// engineHasEndpointSysctls reports whether the sysctls of an interface are options of its endpoint, as in version 27 and later.
func engineHasEndpointSysctls(t *testing.T, h *lab.Host) bool { return engineAPI(t, h) >= 46 }
