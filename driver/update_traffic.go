package driver

import (
	"context"
	"errors"
	"maps"
	"slices"
	"strings"
	"time"

	"github.com/isthmus-net/isthmus/driver/intent"
	"github.com/isthmus-net/isthmus/driver/plan"
	"github.com/isthmus-net/isthmus/internal/cluster"
	"github.com/isthmus-net/isthmus/internal/notify"
	"github.com/isthmus-net/isthmus/internal/problem"
)

// directRouteRetries is how many rounds of pings CheckTraffic waits for a direct route. A new network uses its tunnel
// until two pings have been answered.
const directRouteRetries = 4

// CheckTraffic returns an error if this host knows that an update would cut traffic. Otherwise, it returns the UDP port
// that the update would start to use, which is zero if there is none.
func (u *Updates) CheckTraffic(ctx context.Context, current, proposed cluster.Network) (uint16, error) {
	local, err := u.localCopy(current)
	if err != nil || local.ID == "" {
		return 0, err
	}

	next, err := updatedCopy(local, proposed)
	if err != nil || next.Def == local.Def {
		return 0, err
	}

	for retries := 0; ; retries++ {
		err = u.checkChange(next)

		mayImprove := errors.As(err, new(plan.OnlyTunnelError)) && retries < directRouteRetries
		if !mayImprove || !notify.Wait(ctx, nil, time.Second) {
			return u.checks.planInput().NewPort(local, next), err
		}
	}
}

func (u *Updates) checkChange(next intent.Network) error {
	input := u.checks.planInputWithLeases()

	for _, s := range plan.Make(u.store.Intent(), input).Segments {
		if s.Cluster == next.Cluster {
			return input.CheckChange(s, next)
		}
	}

	return nil
}

// UndoSettings returns the arguments of the update that reverses the given changes, as shell syntax.
func UndoSettings(changes []OptionChange) string {
	settings := map[string]string{} // by option, because an option and its alias can both be among the changes

	for _, c := range changes {
		option, _ := intent.UpdatableKey(c.Option)

		// A default is restored with --unset, but the end of encryption must be obvious.
		wasSet := c.Old != intent.DefaultOf(c.Option) || option == "encrypt"
		if wasSet {
			settings[option] = problem.Setting(c.Option, c.Old)
		} else if settings[option] == "" {
			settings[option] = problem.Setting(c.Option, "")
		}
	}

	return strings.Join(slices.Sorted(maps.Values(settings)), " ")
}
