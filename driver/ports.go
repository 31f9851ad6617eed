package driver

import (
	"context"
	"errors"
	"fmt"
	"maps"
	"slices"
	"sync"

	"github.com/docker/go-plugins-helpers/network"

	"github.com/isthmus-net/isthmus/driver/intent"
	"github.com/isthmus-net/isthmus/driver/kernel"
	"github.com/isthmus-net/isthmus/driver/portmap"
	"github.com/isthmus-net/isthmus/internal/cluster"
	"github.com/isthmus-net/isthmus/internal/problem"
)

// ProgramExternalConnectivity publishes the ports of an endpoint that has become its container's default gateway
// endpoint. That happens only if Join has named a gateway; see intent.RouteOwner. Docker Engine 29 and later may
// repeat the call without revoking first, in which case the new ports replace the old ones.
func (d *Driver) ProgramExternalConnectivity(ctx context.Context, r *network.ProgramExternalConnectivityRequest) error {
	ctx, cancel := context.WithTimeout(ctx, JoinTimeout)
	defer cancel()

	if err := d.publishPorts(ctx, r); err != nil {
		return fmt.Errorf("publish ports: %w", err)
	}

	return nil
}

func (d *Driver) publishPorts(ctx context.Context, r *network.ProgramExternalConnectivityRequest) error {
	requests, err := portmap.ParseRequests(r.Options)
	if err != nil {
		return err
	}

	if _, hasPorts := d.store.Intent().Ports[r.EndpointID]; len(requests) == 0 && !hasPorts {
		return nil
	}

	e, n, err := d.endpoint(r.EndpointID)
	if err != nil {
		return err
	}

	if n.Kind() == intent.LAN { // Without addresses, all ports are recorded as skipped.
		return d.ports.publish(e, portmap.Select(requests, portmap.Target{}))
	}
	if !n.PublishesPorts() {
		return nil
	}
	if daemon := d.daemonSettings(); len(requests) > 0 && (daemon.NoIptables || (daemon.NoIP6tables && e.IPv6.IsValid())) {
		return errors.New("the configuration of Docker disables iptables or ip6tables, but these ports would need NAT, which bypasses the host's " +
			"INPUT rules; specify a host address and a host port for each, as in -p 127.0.0.1:8080:80")
	}

	if err := d.ports.publish(e, portmap.Select(requests, d.portTarget(ctx, e, n))); err != nil {
		return err
	}

	return retryTimeouts(ctx, func() error { return problem.Temporary(d.loop.Sync(ctx, n.Cluster)) })
}

// portTarget determines the addresses to which an endpoint's ports are forwarded. Docker Engine 28 and later may choose
// different gateway endpoints for IPv4 and IPv6. They request all ports from both endpoints, so only the routes in the
// sandbox reveal which endpoint serves which family. Older engines use one gateway endpoint for both families and make the
// call before the sandbox exists.
func (d *Driver) portTarget(ctx context.Context, e intent.Endpoint, n intent.Network) portmap.Target {
	four, six, err := d.cfg.Kernel.DefaultRouteElsewhere(ctx, kernel.Interface{Sandbox: e.Sandbox, Link: kernel.Link{Name: e.LinkName(), MAC: e.MAC}})
	if err != nil && !errors.Is(err, kernel.ErrNoSandbox) {
		d.log.WithError(err).WithField("endpoint", cluster.ShortID(e.ID)).Warn("cannot determine which ports another network publishes; trying to publish all ports")
	}

	return portmap.Target{Addrs: e.IPs(), Binding: n.Restrictions.Binding, IPv4Elsewhere: four, IPv6Elsewhere: six}
}

// ports manages the published ports of local containers.
type ports struct {
	portmap.Table
	store     *store
	container func(intent.Endpoint) string // returns the container's display name
	// mu makes binding and storing a port atomic. Otherwise rebind could release a port that has been bound but not yet
	// stored.
	mu sync.Mutex
}

// publish binds the ports of an endpoint and stores them.
func (p *ports) publish(e intent.Endpoint, s portmap.Selection) error {
	p.mu.Lock()
	defer p.mu.Unlock()
	before := p.store.Intent().Ports[e.ID]
	if len(s.Requests)+len(s.Skipped)+len(before.Published)+len(before.Skipped) == 0 {
		return nil
	}

	got, err := p.Reserve(e.ID, s.Requests, s.Addrs, before.Published)
	if err != nil {
		return err
	}
	err = p.store.Edit(func(in *intent.Intent) error {
		if _, ok := in.Endpoints[e.ID]; !ok {
			return fmt.Errorf("endpoint %s was deleted concurrently", cluster.ShortID(e.ID))
		}

		in.EditPorts(e.ID, func(ports *intent.Ports) { ports.Published, ports.Skipped = got, s.Skipped })

		return nil
	})
	if err != nil {
		p.Rebind(e.ID, before.Published) // restore the stored ports; the next reconcile reports any that were lost
	}
	return err
}

// RevokeExternalConnectivity releases the published ports of an endpoint. Not all engine versions call it, so Leave
// also releases the ports.
func (d *Driver) RevokeExternalConnectivity(ctx context.Context, r *network.RevokeExternalConnectivityRequest) error {
	ctx, cancel := context.WithTimeout(ctx, callTimeout)
	defer cancel()
	if _, ok := d.store.Intent().Ports[r.EndpointID]; !ok {
		return nil
	}
	return d.remove(ctx, "revoke ports", r.EndpointID, func(in *intent.Intent, e intent.Endpoint) { delete(in.Ports, e.ID) })
}

// rebind binds exactly the stored ports, including ports that an earlier process published, and releases the ports of
// containers that are gone. lost contains the ports that another program has bound in the meantime.
func (p *ports) rebind() (lost map[kernel.PublishedPort]bool, problems []problem.Problem) {
	p.mu.Lock()
	defer p.mu.Unlock()
	in := p.store.Intent()
	for _, owner := range p.Owners() {
		if _, ok := in.Ports[owner]; !ok || !in.Endpoints[owner].Joined() {
			p.Release(owner)
		}
	}
	lost = map[kernel.PublishedPort]bool{}
	for _, id := range slices.Sorted(maps.Keys(in.Ports)) {
		got, e := in.Ports[id].Published, in.Endpoints[id]
		if !e.Joined() {
			continue
		}
		causes := p.Rebind(id, got)
		for _, g := range got {
			if causes[g] == nil {
				continue
			}
			lost[g] = true
			problems = append(problems, problem.New(problem.PortLost, problem.Facts{
				Network: intent.PoolText(in.Networks[e.Network].Pools), Container: p.container(e), Address: g.Host.Addr().String(),
				Port: fmt.Sprintf("%d/%s", g.Host.Port(), g.Proto), Seen: causes[g].Error(), Words: problem.Words{"number": g.Host.Port()},
			}))
		}
	}
	return lost, problems
}
