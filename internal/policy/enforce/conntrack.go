package enforce

import (
	"errors"
	"os"
	"strings"

	"github.com/isthmus-net/isthmus/internal/sandbox"
)

// halfClosedSeconds is how long a connection stays tracked without packets after one side has finished sending. Afterwards,
// the other side's response counts as a new connection in the opposite direction.
const halfClosedSeconds = "3600"

// extendHalfClosed raises the timeouts for half-closed connections, unless the user has set them. It must run in the
// sandbox.
func extendHalfClosed() error {
	var errs []error

	for state, kernelDefault := range map[string]string{"close_wait": "60", "fin_wait": "120"} {
		file := "/proc/sys/net/netfilter/nf_conntrack_tcp_timeout_" + state

		if value, _ := os.ReadFile(file); strings.TrimSpace(string(value)) == kernelDefault {
			errs = append(errs, sandbox.WriteSysctl(file, halfClosedSeconds))
		}
	}

	return errors.Join(errs...)
}
