package driver

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"net/netip"
	"slices"
	"sync/atomic"

	"github.com/isthmus-net/isthmus/driver/intent"
	"github.com/isthmus-net/isthmus/driver/plan"
	"github.com/isthmus-net/isthmus/internal/notify"
	"github.com/isthmus-net/isthmus/internal/problem"
)

// This file makes the host the gateway of its default overlays. Each host decides by itself, and never takes the decision back,
// because its rules for a network would then stop matching.

// heldGateways contains the reasons why default overlays still use docker_gwbridge.
type heldGateways struct {
	kick     chan struct{}
	problems atomic.Pointer[[]problem.Problem]
}

func (h *heldGateways) last() []problem.Problem {
	if problems := h.problems.Load(); problems != nil {
		return *problems
	}

	return nil
}

// withLocalGateway decides whether a new default overlay starts with the local gateway. n must have its final definition.
func (d *Driver) withLocalGateway(ctx context.Context, n intent.Network, site plan.CheckInput) (intent.Network, error) {
	if !n.HasLocalGateway {
		return n, nil
	}

	n.HasLocalGateway = false
	conflict := site.LocalGatewayConflict(n)

	if i := slices.IndexFunc(site.Networks, func(twin intent.Merged) bool { return twin.Cluster == n.Cluster }); i >= 0 {
		n.HasLocalGateway = site.Networks[i].HasLocalGateway
		conflict = "another network with the same subnets uses docker_gwbridge"
	} else if n.NeedsLocalGateway() { // The status reports what the firewall then drops.
		n.HasLocalGateway = n.AwaitsLocalGateway() && conflict == ""
	} else {
		n.HasLocalGateway, _ = d.checkLocalGateway(ctx, n, site)
	}

	if !n.HasLocalGateway && n.NeedsLocalGateway() {
		return n, fmt.Errorf("the options need this host as the gateway, but %s; choose another --subnet, or omit the options for external traffic",
			cmp.Or(conflict, "the network has arp=flood"))
	}

	return n, nil
}

// checkLocalGateway reports whether a default overlay can leave docker_gwbridge without losing traffic or protection.
func (d *Driver) checkLocalGateway(ctx context.Context, n intent.Network, site plan.CheckInput) (isPossible bool, obstacles []problem.Problem) {
	lacksGateway := func(subnet netip.Prefix) bool { return !n.GatewayOf(subnet.Addr()).IsValid() }

	// Address spaces exist so that subnets can overlap, and one routing table cannot hold both.
	if !n.AwaitsLocalGateway() || slices.ContainsFunc(n.Prefixes(), lacksGateway) || site.OverlapsOtherSpace(n) {
		return false, nil
	}

	if conflict := site.LocalGatewayConflict(n); conflict != "" {
		obstacles = []problem.Problem{problem.New(problem.GatewayOverlap, problem.Facts{Seen: conflict})}
	} else {
		var err error
		if obstacles, err = d.cfg.Kernel.GatewayObstacles(ctx, plan.GatewayLink(n.Def.VNI), n.Prefixes()); err != nil {
			obstacles = []problem.Problem{problem.New(problem.KernelRefuses, problem.Facts{Seen: err.Error()})}
		}
	}

	for i := range obstacles {
		obstacles[i].Network = intent.PoolText(n.Pools)
	}

	return len(obstacles) == 0, obstacles
}

// optionsListed applies the defaults to the networks of earlier releases, once it is known which choices their users have made.
func (d *Driver) optionsListed() {
	d.loop.Wake()
	notify.Send(d.held.kick)
}

// followHeldGateways gives each default overlay the local gateway as soon as that is possible, until ctx is canceled.
func (d *Driver) followHeldGateways(ctx context.Context) error {
	for {
		if err := d.releaseHeldGateways(ctx); err != nil {
			d.log.WithError(err).Warn("cannot make this host the gateway of an overlay; retrying")
		}

		if !notify.Wait(ctx, d.held.kick, d.intervals.Resync) {
			return nil
		}
	}
}

func (d *Driver) releaseHeldGateways(ctx context.Context) (err error) {
	var problems []problem.Problem

	for _, m := range d.store.Intent().Merged() {
		// One of several Docker networks with the same subnets may have gateway=docker.
		hasChosenDocker := func(id string) bool { return !d.store.Intent().Networks[id].AwaitsLocalGateway() }
		if slices.ContainsFunc(m.DockerIDs, hasChosenDocker) {
			continue
		}

		site, siteErr := d.site(ctx, m.Network)
		if siteErr != nil {
			return siteErr
		}

		n := m.Network
		if len(n.Gateways) == 0 { // IPAM has always reserved the addresses.
			n.Gateways = site.AgreedGateways(n)
		}

		isPossible, obstacles := d.checkLocalGateway(ctx, n, site)
		problems = append(problems, obstacles...)

		// While a firewall reloads its rules, an obstacle can be absent for a moment.
		wasHeld := slices.ContainsFunc(d.held.last(), func(p problem.Problem) bool { return p.Network == intent.PoolText(n.Pools) })

		if isPossible && !wasHeld {
			err = errors.Join(err, d.switchGateway(ctx, n))
		}
	}

	d.held.problems.Store(&problems)

	return err
}

// switchGateway creates the gateway of a network. The routes of its containers follow afterwards.
func (d *Driver) switchGateway(ctx context.Context, next intent.Network) error {
	ctx, cancel := context.WithTimeout(ctx, callTimeout)
	defer cancel()

	d.egress.mu.Lock()
	defer d.egress.mu.Unlock()
	defer d.egress.wake()

	err := d.store.Edit(func(in *intent.Intent) error {
		for id, n := range in.Networks {
			if n.Cluster == next.Cluster {
				n.HasLocalGateway = true
				n.Gateways = next.Gateways
				in.Networks[id] = n
			}
		}

		return nil
	})
	if err != nil {
		return err
	}

	d.log.WithField("network", intent.PoolText(next.Pools)).Info("this host replaces docker_gwbridge as the gateway of an overlay")

	return d.loop.Sync(ctx, next.Cluster)
}

// egressProblems returns the problems that concern the external traffic of containers.
func (d *Driver) egressProblems(in *intent.Intent) (out []problem.Problem) {
	for _, p := range d.held.last() {
		if in.Any(func(n intent.Network) bool { return n.AwaitsLocalGateway() && intent.PoolText(n.Pools) == p.Network }) {
			out = append(out, p)
		}
	}

	return append(out, d.egress.problems()...)
}
