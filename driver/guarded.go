package driver

import (
	"errors"
	"fmt"
	"slices"
	"time"

	"github.com/isthmus-net/isthmus/driver/intent"
	"github.com/isthmus-net/isthmus/driver/plan"
	"github.com/isthmus-net/isthmus/internal/policy"
)

// A network is guarded while a list depends on the addresses of its containers. All its containers then have rules that keep
// them from posing as each other.

// protectedAddrs returns the protected addresses of each guarded network. A network stays guarded for a while after its last
// list, so that a restart of the container with that list neither opens a gap nor causes work for all other containers. Only
// the loop may call it.
func (d *Driver) protectedAddrs(input plan.Input, segments []*plan.Segment) map[uint32]policy.Protected {
	hasLists := input.NetworksWithLists(segments)
	before := d.listsSeen
	d.listsSeen = map[uint32]time.Time{}

	var guarded []*plan.Segment
	for _, s := range segments {
		seen, isKnown := before[s.Cluster]
		mayHaveLists := s.IsGuarded && (!isKnown || !input.HasAllRecords())

		switch {
		case hasLists[s.Cluster] || mayHaveLists:
			seen = time.Now()
		case !isKnown:
			continue
		case time.Since(seen) >= d.intervals.guardHold:
			d.listsSeen[s.Cluster] = seen
			continue
		}

		d.listsSeen[s.Cluster] = seen
		guarded = append(guarded, s)
	}

	if len(guarded) == 0 {
		return nil
	}

	return input.ProtectedAddrs(guarded, d.usesDHCP)
}

// storeGuarded updates intent.Network.IsGuarded after the rules have been written or removed.
func (d *Driver) storeGuarded(segments []*plan.Segment, protected map[uint32]policy.Protected) {
	isOutdated := func(s *plan.Segment) bool {
		_, isGuarded := protected[s.Cluster]
		return isGuarded != s.IsGuarded && len(s.DockerIDs) > 0
	}
	if !slices.ContainsFunc(segments, isOutdated) {
		return
	}

	err := d.store.Edit(func(in *intent.Intent) error {
		for id, n := range in.Networks {
			_, n.IsGuarded = protected[n.Cluster]
			in.Networks[id] = n
		}

		return nil
	})
	if err != nil {
		d.log.WithError(err).Warn("cannot store which networks have allow lists; retrying")
	}
}

// checkGuarded returns an error if an endpoint in a guarded network lacks its rules. With Docker Engine 27 and earlier, the
// sandbox does not exist yet, and the enforcer waits for it.
func (d *Driver) checkGuarded(e intent.Endpoint) error {
	if !d.store.Intent().Networks[e.Network].IsGuarded {
		return nil
	}

	if err := d.cfg.Enforcer.Status(e.ID).Err; err != nil && !errors.Is(err, policy.ErrNoSandbox) {
		return fmt.Errorf("the network has allow lists, but isthmus cannot keep this container from using the addresses of other containers: %w", err)
	}

	return nil
}
