package linux

import (
	"errors"
	"maps"

	"github.com/sirupsen/logrus"
	"golang.org/x/sys/unix"

	"github.com/isthmus-net/isthmus/driver/kernel"
)

// omittedResets holds the ResetUnused and ResetProxied guards that the kernel does not support. They need the module nft_reject_inet,
// and Linux 5.11 or later for a reject statement in prerouting. Networks work without these guards, so dumps include
// them as if they were present. Kernel.mu protects the value.
type omittedResets struct{ guards kernel.State }

// write calls write with want, and repeats the call without those guards if the kernel does not support them.
func (o *omittedResets) write(log logrus.FieldLogger, want kernel.State, write func(kernel.State) error) error {
	resets, rest := kernel.State{}, maps.Clone(want)
	for key, object := range want {
		if g, ok := object.(kernel.Guard); ok && (g.Rule == kernel.ResetUnused || g.Rule == kernel.ResetProxied) {
			resets[key] = g
			delete(rest, key)
		}
	}
	var unsupported error
	if len(resets) > 0 && len(o.guards) == 0 {
		if unsupported = write(want); !errors.Is(unsupported, unix.ENOENT) && !errors.Is(unsupported, unix.EOPNOTSUPP) {
			return unsupported
		}
	}
	if err := write(rest); err != nil {
		return err
	}
	if unsupported != nil {
		log.WithError(unsupported).Warn("the kernel cannot reset TCP connections, so connections to unused addresses and closed ports can fail slowly; this needs Linux 5.11 and the module nft_reject_inet")
	}
	o.guards = resets
	return nil
}
