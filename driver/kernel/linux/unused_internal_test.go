package linux

import (
	"errors"
	"fmt"
	"maps"
	"net/netip"
	"testing"

	"github.com/sirupsen/logrus/hooks/test"
	"golang.org/x/sys/unix"

	"github.com/isthmus-net/isthmus/driver/kernel"
)

// On a kernel that cannot reject packets in prerouting, all other rules are installed and one warning is logged.
func TestOmittedResets(t *testing.T) {
	reset := kernel.Guard{Rule: kernel.ResetUnused, Subnet: netip.MustParsePrefix("10.1.0.0/16")}
	pool := kernel.Pool{Prefix: reset.Subnet}
	all, rest := kernel.State{reset.Key(): reset, pool.Key(): pool}, kernel.State{pool.Key(): pool}
	for _, c := range []struct {
		refusal           error
		written           kernel.State
		omitted, warnings int
	}{{nil, all, 0, 0}, {unix.EOPNOTSUPP, rest, 1, 1}, {unix.ENOENT, rest, 1, 1}, {unix.ENOMEM, nil, 0, 0}} {
		var o omittedResets
		var written kernel.State
		write := func(s kernel.State) error {
			if s[reset.Key()] != nil && c.refusal != nil {
				return fmt.Errorf("flush: %w", c.refusal)
			}
			written = s
			return nil
		}
		log, logged := test.NewNullLogger()
		for range 2 {
			err := o.write(log, all, write)
			if errors.Is(err, unix.ENOMEM) != (c.written == nil) || !maps.Equal(written, c.written) || len(o.guards) != c.omitted || len(logged.AllEntries()) != c.warnings {
				t.Errorf("with %v: wrote %v, omitted %v, logged %d warnings, returned %v", c.refusal, written, o.guards, len(logged.AllEntries()), err)
			}
		}
		if err := o.write(log, rest, write); err != nil || len(o.guards) > 0 {
			t.Errorf("with %v: after the removal, %v are omitted; error %v", c.refusal, o.guards, err)
		}
	}
}
