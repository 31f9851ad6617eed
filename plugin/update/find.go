package update

import (
	"context"
	"errors"
	"fmt"
	"slices"
	"strings"
	"time"

	"github.com/isthmus-net/isthmus/driver"
	"github.com/isthmus-net/isthmus/internal/cluster"
	"github.com/isthmus-net/isthmus/internal/notify"
)

// shareTimeout is how long an update waits for the cluster to share a network that Docker has just created.
const shareTimeout = 5 * time.Second

// find returns the current cluster state, and the updatable network with the given name or subnet.
func (c *Coordinator) find(ctx context.Context, selector string) (*cluster.State, cluster.Network, error) {
	if err := c.Ledger.Sync(ctx); err != nil {
		return nil, cluster.Network{}, err
	}

	ctx, cancel := context.WithTimeout(ctx, shareTimeout)
	defer cancel()

	for {
		state := c.Ledger.State()
		local := c.Driver.DockerNetworks()
		isNew := func(d driver.DockerNetwork) bool { return d.Everywhere && state.Networks[d.Cluster].Shared == nil }

		n, err := selectNetwork(state, local, selector)
		if err == nil || !slices.ContainsFunc(local, isNew) || !notify.Wait(ctx, nil, shareTimeout/100) {
			return state, n, err
		}
	}
}

func selectNetwork(state *cluster.State, local []driver.DockerNetwork, selector string) (cluster.Network, error) {
	hasSubnet := func(n cluster.Network) bool {
		return slices.ContainsFunc(n.Pools, func(p cluster.PoolKey) bool { return p.String() == selector })
	}

	var found cluster.Network
	var names, matches []string

	for _, n := range state.Shared() {
		names = append(names, n.Shared.Name)

		if n.Shared.Name == selector || hasSubnet(n) {
			found = n
			matches = append(matches, fmt.Sprintf("%q with the subnet %s", n.Shared.Name, n.Pools[0]))
		}
	}

	switch {
	case len(matches) > 1:
		return cluster.Network{}, fmt.Errorf("the name is ambiguous: it matches %s; specify a unique name or subnet", strings.Join(matches, " and "))
	case len(matches) == 1 && found.IsUpdatable():
		return found, nil
	case len(matches) == 1:
		return found, errors.New("the network belongs to a Compose project, which would undo the update; " +
			"edit the Compose file, or create the network outside Compose and declare it with `external: true`")
	}

	for _, d := range local {
		if d.Name == selector || hasSubnet(state.Networks[d.Cluster]) {
			return cluster.Network{}, errors.New("the network is not shared with everywhere=on; on each host, remove its containers and the network, " +
				"and create the network with the new options. To change encrypt, mtu, fallback or route_to, first remove it on all hosts")
		}
	}

	if len(names) == 0 {
		return cluster.Network{}, errors.New("the cluster has no network with everywhere=on, and only such a network can be updated")
	}

	return cluster.Network{}, fmt.Errorf("no network with everywhere=on has that name or subnet; the cluster has %s", cluster.FormatList(names))
}
