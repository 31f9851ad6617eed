package driver

import (
	"context"
	"fmt"
	"net/netip"
	"slices"
	"sync"
	"time"

	"github.com/sirupsen/logrus"

	"github.com/isthmus-net/isthmus/driver/intent"
	"github.com/isthmus-net/isthmus/driver/plan"
	"github.com/isthmus-net/isthmus/driver/reconcile"
	"github.com/isthmus-net/isthmus/internal/cluster"
	"github.com/isthmus-net/isthmus/internal/problem"
)

// planInput returns everything that this host currently knows, except for the data that only IPAM has.
func (d *Driver) planInput() plan.Input {
	// Read the fencing state first. A host is unfenced because of a newer cluster state, and the same input must
	// contain that newer state.
	w := plan.Input{Host: d.cfg.Host, Port: d.cfg.Port, Forward: d.cfg.Forward, LookupName: d.cfg.ContainerName}
	w.FenceReason, _ = d.hostFence.state()
	w.Publication = d.cfg.Publication
	w.BehindNAT = d.cfg.PortForwarded
	w.Daemon = d.daemonSettings()
	w.NoIPv6 = !d.cfg.Kernel.HasIPv6()
	w.WireGuard.Secret = d.cfg.Secret
	w.WireGuard.Key, _ = d.cfg.Kernel.WireGuardKey()
	w.Paths, w.OtherRoutes = d.paths.Snapshot()
	w.DeadGateways = d.gateways.Dead()
	w.Forwarding = d.hosts.Forwarding()
	d.underlay.addTo(&w)
	d.inventory.addTo(&w)
	d.routers.addTo(&w)
	w.GossipPending = !d.cfg.Gossip.Converged() // read first: after convergence, a missing host is known not to be alive
	w.Members = d.cfg.Gossip.Members()
	w.Streams = d.cfg.Gossip.Streams()
	w.ClusterState = d.cfg.Ledger.State()

	return w
}

// planInputWithLeases is like planInput but includes the data from IPAM. The caller must not hold any locks, because
// IPAM may be calling the driver at the same time.
func (d *Driver) planInputWithLeases() plan.Input {
	input := d.planInput()
	input.Claims = d.cfg.Addresses.Claims()
	input.Unleased = d.cfg.Addresses.Unleased()
	input.EndedHostLeases = d.cfg.DHCP.EndedHostLeases()
	return input
}

// hostName returns the display name of a host.
func (d *Driver) hostName(h cluster.HostID) string { return d.planInput().HostName(h) }

// loopAdapter implements reconcile.Driver. It is a separate type so that these methods are not part of Driver's API.
type loopAdapter struct{ *Driver }

// Gather collects the input for a reconcile.
func (d loopAdapter) Gather(ctx context.Context) (reconcile.Input, error) {
	d.inventory.rescan(ctx)

	if err := d.inventory.refreshLinks(ctx, d.intervals.SandboxScan); err != nil {
		return reconcile.Input{}, err
	}

	var problems []problem.Problem
	if len(d.store.Intent().BGPPools()) > 0 {
		problems = d.routers.resolve(ctx, d.inventory.allLinks())
	}

	lost, more := d.ports.rebind()
	input := d.planInputWithLeases()

	return reconcile.Input{
		Intent:    d.store.Intent().WithoutPorts(lost),
		PlanInput: input, // read in this order, so that the intent is the newer of the two
		Problems:  slices.Concat(problems, more, d.vteps.problems(), d.leftovers.problems()),
		Fenced:    d.inventory.takeFenced(),
	}, nil
}

// forwardChanges notifies the loop of each signal on a channel until ctx is canceled.
func (d *Driver) forwardChanges(ctx context.Context, changed <-chan struct{}) error {
	for {
		select {
		case <-ctx.Done():
			return nil
		case <-changed:
			d.loop.NotifyChange()
		}
	}
}

// forwardClusterChanges notifies the loop when the cluster state changes, unless the change cannot affect the plan.
// Changes are never filtered while orphans may exist, because their pools are not in the intent.
func (d *Driver) forwardClusterChanges(ctx context.Context, changed <-chan struct{}) error {
	var noticed *cluster.State
	for {
		select {
		case <-ctx.Done():
			return nil
		case <-changed:
		}

		if r := d.cfg.Ledger.State(); d.inventory.mayHaveOrphans() || !r.OnlyOtherPoolsChanged(noticed, d.cfg.Host, d.store.Intent().UsesPool) {
			noticed = r
			d.loop.NotifyChange()
		}
	}
}

// Planned passes a new plan to the monitors, the BGP state, the fast path, the network policy and the VPN gateways. It
// returns problems for the planned traffic that the host's firewall rejects, for policies that are not fully enforced, and
// for VPN gateways that do not work.
func (d loopAdapter) Planned(ctx context.Context, input plan.Input, p plan.Plan) []problem.Problem {
	d.gossip.planned(input, p)
	d.paths.Watch(p.Echoes)
	d.gateways.Watch(p.GatewayHosts)
	d.hosts.Watch(input.HostProbes(p.Segments))
	d.routers.announce(p.BGP, input.Member(input.Host).Info.Global6)
	d.fast.plan(ctx, input, p.Segments)

	return slices.Concat(d.applyProtections(input, p.Segments), d.keepReturnPaths(input, p), firewallProblems(ctx, d.cfg.Kernel, d.log, input, p.Segments))
}

// Reconciled notifies the components and Config.OnReconcile that a reconcile has finished.
func (d loopAdapter) Reconciled(repairs []Repair, changed map[string]bool) {
	d.inventory.reconciled()
	d.fast.reconciled(changed)
	d.leftovers.reconciled()
	d.egress.wake()

	if d.routers.takeRerouted() {
		d.paths.Reroute()
	}

	if len(repairs) > 0 && d.store.Intent().HasVPN() { // A recreated interface has no route to the gateway.
		d.cfg.VPN.Expire()
		d.loop.NotifyChange()
	}

	if len(repairs) > 0 { // A recreated interface has lost its routes.
		d.cfg.ReturnPaths.Expire()
	}

	d.cfg.OnReconcile(repairs)
}

// Publish passes the records to names.Publisher, which adds container names and forwards the records to gossip. With
// NAMES=off, the records go directly to gossip.
func (d loopAdapter) Publish(records []cluster.Record) {
	d.addVPNFaults(records)
	d.cfg.Publisher.Publish(records)
}

func (d loopAdapter) LeaseOf(pool cluster.PoolKey, a netip.Addr) uint64 {
	return d.cfg.Addresses.LeaseOf(pool, a)
}

func (d loopAdapter) ContainerName(e intent.Endpoint) string {
	return plan.Input{LookupName: d.cfg.ContainerName}.ContainerName(e)
}

// monitorAdapter implements monitor.Driver.
type monitorAdapter struct{ *Driver }

func (d monitorAdapter) Intent() *intent.Intent { return d.store.Intent() }
func (d monitorAdapter) PlanInput() plan.Input  { return d.planInput() }
func (d monitorAdapter) MayHaveOrphans() bool   { return d.inventory.mayHaveOrphans() }
func (d monitorAdapter) Changed()               { d.loop.Wake() }

// hostFence tracks whether and why the local containers are fenced off from containers on other hosts. They are fenced
// while this host must not participate in the cluster.
type hostFence struct {
	log  logrus.FieldLogger
	loop *reconcile.Loop

	mu      sync.Mutex
	reason  string
	changed chan struct{} // closed when reason changes
}

// SetFenced fences the local containers off from containers on other hosts. reason is shown to users and should include
// the remedy. An empty reason lifts the fence.
//
// While the host is fenced, its network devices still exist but are down, LAN interfaces are fenced inside their
// sandboxes, no endpoints are announced to other hosts, and no container can start. Running containers recover without
// a restart when the fence is lifted.
func (c *hostFence) SetFenced(reason string) {
	c.mu.Lock()
	defer c.mu.Unlock()

	if c.reason == reason {
		return
	}

	if reason != "" {
		c.log.WithField("reason", reason).Warn("local containers are fenced off from other hosts")
	} else {
		c.log.Info("local containers are no longer fenced")
	}

	c.reason = reason
	close(c.changed)
	c.changed = make(chan struct{})
	c.loop.Wake()
}

func (c *hostFence) state() (reason string, changed <-chan struct{}) {
	c.mu.Lock()
	defer c.mu.Unlock()

	return c.reason, c.changed
}

// awaitUnfenced waits up to limit for the fence to be lifted, which takes a moment after the plugin starts. On timeout,
// it returns a temporary error that contains the reason for the fence.
func (c *hostFence) awaitUnfenced(ctx context.Context, limit time.Duration) error {
	ctx, cancel := context.WithTimeout(ctx, limit)
	defer cancel()

	for {
		reason, changed := c.state()
		if reason == "" {
			return nil
		}

		select {
		case <-changed:
		case <-ctx.Done():
			return problem.Temporary(fmt.Errorf("local containers are fenced off from other hosts: %s", reason))
		}
	}
}
