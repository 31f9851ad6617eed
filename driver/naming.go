package driver

import (
	"context"
	"fmt"
	"slices"
	"time"

	"github.com/isthmus-net/isthmus/driver/intent"
	"github.com/isthmus-net/isthmus/driver/plan"
	"github.com/isthmus-net/isthmus/internal/cluster"
	"github.com/isthmus-net/isthmus/internal/engine"
	"github.com/isthmus-net/isthmus/internal/notify"
	"github.com/isthmus-net/isthmus/internal/problem"
)

// Two projects with the same subnets share a network only if the user asks for it. Docker reveals the name of a network only
// after CreateNetwork, so that call refuses what needs no name, and CreateEndpoint refuses the rest. plan/naming.go has the rules.

// NetworkName returns the Docker name that the hosts have agreed on for a cluster network, or "" if it is unknown. This host
// need not have the network. The call does not block, but it visits every host and every local network.
func (d *Driver) NetworkName(network uint32) string {
	return d.namingInput().AgreedName(d.store.Intent().NamingsOf(network))
}

// namingInput returns the part of the plan input that contains the names of networks. It needs no lock of the driver.
func (d *Driver) namingInput() plan.Input {
	return plan.Input{Host: d.cfg.Host, ClusterState: d.cfg.Ledger.State(), Members: d.cfg.Gossip.Members(), Streams: d.cfg.Gossip.Streams()}
}

// dropLostSiblings removes the networks with the subnets of n that Docker has deleted without notifying the plugin.
func (d *Driver) dropLostSiblings(ctx context.Context, n intent.Network) error {
	if !d.store.Intent().HasNetwork(n.Pools) || d.cfg.Containers.SocketMasked() {
		return nil
	}

	d.names.refresh(ctx)
	in := d.store.Intent()

	query, cancel := context.WithTimeout(ctx, networksQueryTimeout)
	defer cancel()

	listed, err := d.cfg.Containers.Networks(query)
	if err != nil {
		d.log.WithError(err).Debug("cannot query Docker for its networks")
		return nil
	}

	for _, other := range in.Siblings(n) {
		// Docker may still be creating a network that it has never listed.
		exists := slices.ContainsFunc(listed, func(l engine.Network) bool { return l.ID == other.ID })
		if exists || isUnnamed(other) || in.HasContainers(other.ID) {
			continue
		}
		if err := d.dropNetwork(other); err != nil {
			return err
		}

		d.releaseHostAddrs(ctx, other.Pools, other.HostAddrs)
	}

	return nil
}

// checkSiblings refuses a new network whose subnets another network on this host has, unless their names have to decide.
func (d *Driver) checkSiblings(in *intent.Intent, n intent.Network) error {
	_, wasMixed := in.Mixed[n.Pools[0]]
	hasPoolName := d.cfg.Ledger.State().Pools[n.Pools[0]].Name != "" // The request for n may have had --ipam-opt network=NAME.
	siblings := in.Siblings(n)

	// A Swarm network is created for each task that moves here, so it may be older than the other network.
	if n.IsOnLAN() || n.IsSwarm() || n.HasAlias() || hasPoolName || wasMixed || slices.ContainsFunc(siblings, intent.Network.HasAlias) {
		return nil
	}

	for _, other := range siblings {
		isUnlisted := isUnnamed(other) && d.names.whyUnnamed(other) == nil // Docker is creating it, or has given up.
		if isUnlisted || d.mayBeSameCopy(n, other) {
			continue
		}

		if isUnnamed(other) {
			return fmt.Errorf("network %[1]s on this host already has the subnets %[2]s; choose another subnet, or add -o %[3]s=NAME with the name of that network to share it on purpose. "+
				"If Docker no longer has that network, run `isthmus networks forget %[1]s`", cluster.ShortID(other.ID), intent.PoolText(n.Pools), intent.SameAsKey)
		}

		return fmt.Errorf("network %[1]s on this host already has the subnets %[2]s; choose another subnet, or add -o %[3]s=%[1]s to share that network on purpose",
			other.Name, intent.PoolText(n.Pools), intent.SameAsKey)
	}

	return nil
}

// copyRaceTime is how long after its creation the copy of a shared network can collide with the same request by the user.
const copyRaceTime = 10 * time.Second

// mayBeSameCopy reports whether the user and package everywhere may have created the same shared network at the same time.
// Engines before 25 allow that, and that package then removes its own copy.
func (d *Driver) mayBeSameCopy(n, other intent.Network) bool {
	created, isKnown := d.copiesCreated.Load(other.ID)

	return n.Options.Everywhere && other.IsPending && isKnown && time.Since(created.(time.Time)) < copyRaceTime
}

// isPending reports whether a new network needs a check of its name, because it is not the first with its subnets.
func (d *Driver) isPending(in *intent.Intent, n intent.Network) bool {
	// The manual puts the gateway of Swarm tasks into a second network, and both networks name its address.
	isSwarmClient := n.IsSwarm() && n.HasVPN()
	if n.IsOnLAN() || isSwarmClient {
		return false
	}

	input := d.namingInput()

	return len(in.Siblings(n)) > 0 || d.registrar.neededByOthers(input.ClusterState.Networks[n.Cluster]) || input.AgreedName(in.NamingsOf(n.Cluster)) != ""
}

// admitNetwork refuses the first container of a network whose subnets belong to a network with another name. Otherwise, it
// admits the network for the rest of its life.
//
// It waits briefly for gossip, because another host may have created or removed its network just now.
func (d *Driver) admitNetwork(ctx context.Context, id string) error {
	if !d.store.Intent().Networks[id].IsPending {
		return nil
	}

	d.names.refresh(ctx)

	ctx, cancel := context.WithTimeout(ctx, d.intervals.nameWait)
	defer cancel()

	for d.mayLearnMore(id) {
		if !notify.Wait(ctx, nil, d.intervals.nameWait/100) {
			break
		}
	}

	defer d.loop.NotifyChange()

	return d.store.Edit(func(in *intent.Intent) error {
		n := in.Networks[id]
		if !n.IsPending {
			return nil
		}
		if err := d.checkName(in, n); err != nil {
			return err
		}

		n.IsPending = false
		in.Networks[id] = n

		return nil
	})
}

// mayLearnMore reports whether gossip that is on its way could change the decision about a pending network.
func (d *Driver) mayLearnMore(id string) bool {
	in := d.store.Intent()

	n := in.Networks[id]
	if !n.IsPending || n.Naming().Names == "" {
		return false
	}
	if d.checkName(in, n) != nil {
		return true
	}

	input := d.namingInput()
	agreed := input.ClusterState.Networks[n.Cluster]
	isFirstElsewhere := agreed.Creator != d.cfg.Host && agreed.HeldBy(agreed.Creator)
	isExpected := input.StateOf(agreed.Creator) == cluster.Alive || !d.cfg.Gossip.Converged()

	return isFirstElsewhere && isExpected && input.AgreedName(in.NamingsOf(n.Cluster)) == ""
}

// checkName returns an error if a network may not be admitted now.
func (d *Driver) checkName(in *intent.Intent, n intent.Network) error {
	naming := n.Naming()

	isUnknowable := naming.Names == "" && d.cfg.Containers.SocketMasked()
	if !n.IsPending || isUnknowable {
		return nil
	}

	input := d.namingInput()
	merged := in.NamingsOf(n.Cluster)

	p, isRefused := input.CheckName(merged, naming)
	switch {
	case !isRefused:
		return nil
	case naming.Names == "":
		return problem.Temporary(fmt.Errorf("network %[1]s has the same subnets, and Docker has not reported the name of this network; start the container again, or recreate the network with -o %[2]s=%[1]s",
			input.AgreedName(merged), intent.SameAsKey))
	}

	return p
}

// noteMixed updates intent.Intent.Mixed before a stored network is removed.
func (d *Driver) noteMixed(in *intent.Intent, n intent.Network) {
	if n.IsPending || n.IsOnLAN() {
		return
	}

	delete(in.Mixed, n.Pools[0])

	if names := d.namingInput().MixedNames(in.NamingsOf(n.Cluster), n.Naming()); names != "" {
		in.Mixed[n.Pools[0]] = intent.MixedNames{Pool: n.Pools[0], Names: names}
	}
}
