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

// world is what this host knows now, but for what only address management does.
func (d *Driver) world() plan.World {
	// This host comes first: it is let in again because of a newer registry, which must be in the same world.
	w := plan.World{Cluster: plan.Cluster{Host: d.cfg.Host}, Port: d.cfg.Port, Forward: d.cfg.Forward, Named: d.cfg.Named}
	w.HostCutOff, _ = d.hostCutOff.why()
	w.Forwarded, w.WireGuard.Secret = d.cfg.Forwarded, d.cfg.Secret
	w.WireGuard.Key, _ = d.cfg.Kernel.WireGuardKey()
	w.Paths, w.OtherRoutes = d.paths.Known()
	w.DeadGateways = d.gateways.Dead()
	d.underlay.addTo(&w)
	d.inventory.addTo(&w)
	d.routers.addTo(&w)
	w.Partial = !d.cfg.Gossip.Settled() // before the rest: a host that is missing there is not alive
	w.Members, w.Streams, w.Registry = d.cfg.Gossip.Members(), d.cfg.Gossip.Streams(), d.cfg.Ledger.Registry()
	return w
}

// worldWithLeases is the world with what address management knows. No lock may be held: it may
// be asking the driver.
func (d *Driver) worldWithLeases() plan.World {
	w := d.world()
	w.Claims, w.Unleased = d.cfg.Addresses.Claims(), d.cfg.Addresses.Unleased()
	return w
}

// hostName names a host for people.
func (d *Driver) hostName(h cluster.HostID) string { return d.world().HostName(h) }

// forLoop is the driver as its loop sees it. These methods are not for those who use a Driver.
type forLoop struct{ *Driver }

// Gather collects what a pass plans from.
func (d forLoop) Gather(ctx context.Context) (reconcile.Input, error) {
	d.inventory.rescan(ctx)
	if err := d.inventory.refreshLinks(ctx, d.intervals.Sandbox); err != nil {
		return reconcile.Input{}, err
	}
	var problems []problem.Problem
	if len(d.store.Intent().ByBGP()) > 0 {
		problems = d.routers.resolve(ctx, d.inventory.allLinks())
	}
	lost, more := d.ports.rebind()
	w := d.worldWithLeases()
	return reconcile.Input{
		Intent: d.store.Intent().WithoutPorts(lost), World: w, // in this order: intent is newer than the world
		Problems: slices.Concat(problems, more, d.vteps.problems()), CutOff: d.inventory.takeCutOff(),
	}, nil
}

// noticeNews tells the loop of news.
func (d *Driver) noticeNews(ctx context.Context, news <-chan struct{}) error {
	for {
		select {
		case <-ctx.Done():
			return nil
		case <-news:
			d.loop.Notice()
		}
	}
}

// noticeClusterState asks for a pass when the cluster state changes, unless no plan depends on the change. The pools of orphans
// are not in the intent.
func (d *Driver) noticeClusterState(ctx context.Context, changed <-chan struct{}) error {
	var noticed *cluster.Registry
	for {
		select {
		case <-ctx.Done():
			return nil
		case <-changed:
		}
		if r := d.cfg.Ledger.Registry(); d.inventory.mayHaveOrphans() || !r.OnlyOtherPoolsChanged(noticed, d.cfg.Host, d.store.Intent().UsesPool) {
			noticed = r
			d.loop.Notice()
		}
	}
}

// Planned tells the monitors, the routers and the fast path of a new plan, and finds out what firewalld
// rejects of it.
func (d forLoop) Planned(ctx context.Context, w plan.World, p plan.Plan) []problem.Problem {
	d.paths.Watch(p.Echoes)
	d.gateways.Watch(p.GatewayHosts)
	d.routers.announce(p.BGP, w.Member(w.Host).Info.Far6)
	d.fast.plan(ctx, w, p.Segments)
	return firewallProblems(ctx, d.cfg.Kernel, d.log, w, p.Segments)
}

// Passed tells the inventory, the fast path and whoever opened the driver that a pass is over.
func (d forLoop) Passed(repairs []Repair) {
	d.inventory.passed()
	d.fast.passed()
	if d.routers.takeRerouted() {
		d.paths.Reroute()
	}
	d.cfg.Passed(repairs)
}

// Publish goes to names.Publisher, which adds the names of containers and passes all on to gossip; with NAMES=off straight there.
func (d forLoop) Publish(records []cluster.Record) { d.cfg.Publisher.Publish(records) }

func (d forLoop) LeaseOf(pool cluster.PoolKey, a netip.Addr) uint64 {
	return d.cfg.Addresses.LeaseOf(pool, a)
}

func (d forLoop) ContainerName(e intent.Endpoint) string {
	return plan.World{Named: d.cfg.Named}.ContainerName(e)
}

// forMonitors is the driver as its monitors see it.
type forMonitors struct{ *Driver }

func (d forMonitors) Intent() *intent.Intent { return d.store.Intent() }
func (d forMonitors) World() plan.World      { return d.world() }
func (d forMonitors) MayHaveOrphans() bool   { return d.inventory.mayHaveOrphans() }
func (d forMonitors) Changed()               { d.loop.Wake() }

// hostCutOff says why the containers of this host are cut off from those of others, if they
// are: while this host must not take part in the cluster.
type hostCutOff struct {
	log  logrus.FieldLogger
	loop *reconcile.Loop

	mu      sync.Mutex
	reason  string
	changed chan struct{} // closed when reason changes
}

// SetCutOff cuts this host's containers off from those of other hosts, for a reason that
// people are told, with the remedy; "" lets them in again. Meanwhile their devices are down
// but stay, those in a LAN are cut off inside their sandboxes, other hosts are told of
// no endpoint, and no container starts. Running containers recover without a restart.
func (c *hostCutOff) SetCutOff(reason string) {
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

func (c *hostCutOff) why() (reason string, changed <-chan struct{}) {
	c.mu.Lock()
	defer c.mu.Unlock()
	return c.reason, c.changed
}

// awaitLetIn waits until containers of this host may take part, which takes a moment after
// a start, and says why not.
func (c *hostCutOff) awaitLetIn(ctx context.Context, limit time.Duration) error {
	ctx, cancel := context.WithTimeout(ctx, limit)
	defer cancel()
	for {
		reason, changed := c.why()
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
