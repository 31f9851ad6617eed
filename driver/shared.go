package driver

import (
	"context"
	"fmt"
	"maps"
	"slices"
	"time"

	"github.com/isthmus-net/isthmus/internal/cluster"
)

// The cluster state keeps a network only while the network has a holder or a lease. A shared network must outlast the
// hosts that have created it, so its last holder stays registered even if that host's engine lacks the network.

// departureTime is longer than any command that removes a host from the cluster.
const departureTime = 2 * time.Minute

// SharedNetworks returns the Docker IDs of the local copies of shared networks.
func (d *Driver) SharedNetworks() (ids []string) {
	state := d.cfg.Ledger.State()

	for id, n := range d.store.Intent().Networks {
		if n.Options.Everywhere && state.Networks[n.Cluster].Shared != nil {
			ids = append(ids, id)
		}
	}

	return ids
}

// SharedChanged must be called when a result of Everywhere.SharedID has changed. It does not block.
func (d *Driver) SharedChanged() { d.registrar.wake() }

// CurrentOptions corrects the options with which a Docker network was created, if the network has been updated since.
func (d *Driver) CurrentOptions(network string, created map[string]string) map[string]string {
	if n := d.store.Intent().Networks[network]; n.Revision != 0 {
		return n.TemplateOptions(created)
	}

	return created
}

// InheritShared registers this host as a holder of the shared networks that the cluster would lose together with the
// departing host.
func (d *Driver) InheritShared(ctx context.Context, departing cluster.HostID) error {
	d.registrar.noteDeparture(departing)

	for _, n := range d.cfg.Ledger.State().SharedDependingOn(departing) {
		attach := &cluster.AttachNetwork{Pools: n.Pools, Def: n.Def}
		if _, err := d.registrar.propose(ctx, cluster.Command{AttachNetwork: attach}); err != nil {
			return fmt.Errorf("keep the network %q in the cluster: %w", n.Shared.Name, err)
		}
	}

	return nil
}

// noteDeparture makes isLastHolder ignore a host for departureTime.
func (r *registrar) noteDeparture(host cluster.HostID) {
	r.mu.Lock()
	defer r.mu.Unlock()

	if r.departures == nil {
		r.departures = map[cluster.HostID]time.Time{}
	}

	maps.DeleteFunc(r.departures, func(_ cluster.HostID, at time.Time) bool { return time.Since(at) > departureTime })
	r.departures[host] = time.Now()
}

// isLastHolder reports whether n is a shared network whose other holders, if any, are all departing.
func (r *registrar) isLastHolder(n cluster.Network) bool {
	r.mu.Lock()
	defer r.mu.Unlock()

	remains := func(h cluster.HostID) bool { return h != r.host && time.Since(r.departures[h]) > departureTime }

	return n.Shared != nil && !slices.ContainsFunc(n.Holders, remains)
}
