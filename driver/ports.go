package driver

import (
	"context"
	"errors"
	"fmt"
	"maps"
	"net/netip"
	"slices"
	"sync"

	"github.com/docker/go-plugins-helpers/network"

	"github.com/isthmus-net/isthmus/driver/intent"
	"github.com/isthmus-net/isthmus/driver/kernel"
	"github.com/isthmus-net/isthmus/driver/portmap"
	"github.com/isthmus-net/isthmus/internal/problem"
)

// ProgramExternalConnectivity publishes the ports of an endpoint that became the way out of its
// container. If the way out is Docker's own bridge, that publishes them. Engines from 29 on may ask
// again without revoking first: then the new ports replace the old ones.
func (d *Driver) ProgramExternalConnectivity(ctx context.Context, r *network.ProgramExternalConnectivityRequest) error {
	ctx, cancel := context.WithTimeout(ctx, callTime)
	defer cancel()
	wants, err := portmap.ParseRequests(r.Options)
	e, n, unknown := d.endpoint(r.EndpointID)
	if unknown != nil && len(wants) > 0 {
		err = unknown
	}
	if err == nil && !n.PublishesPorts() {
		return nil
	}
	if err == nil {
		wants, addrs := d.portsFor(ctx, e, wants)
		err = d.ports.publish(e, wants, addrs)
	}
	if err == nil {
		err = d.loop.Sync(ctx, n.Cluster)
	}
	if err != nil {
		return fmt.Errorf("publish ports: %w", err)
	}
	return nil
}

// portsFor returns which of the container's ports an endpoint has to publish, and at which of its
// addresses. Engines from 28 on may choose one way out for IPv4 and another for IPv6. They ask both
// endpoints for all ports, and only the routes in the sandbox tell which family is whose. Older
// engines have one way out for both, and ask before there is a sandbox.
func (d *Driver) portsFor(ctx context.Context, e intent.Endpoint, wants []portmap.Request) ([]portmap.Request, []netip.Addr) {
	four, six, err := d.cfg.Kernel.Bypassed(ctx, kernel.Interface{Sandbox: e.Sandbox, Link: kernel.Link{Name: e.LinkName(), MAC: e.MAC}})
	if errors.Is(err, kernel.ErrNoSandbox) {
		return wants, e.IPs()
	}
	if err != nil {
		d.log.WithError(err).WithField("endpoint", intent.ShortID(e.ID)).Warn("cannot determine which ports another network publishes; trying to publish all ports")
	}
	addrs := slices.DeleteFunc(e.IPs(), func(a netip.Addr) bool { return a.Is4() && four || a.Is6() && six })
	if len(addrs) == 0 { // the engine only asks a way out, so somebody else set these routes
		addrs = e.IPs()
	}
	// A port at an address of the other family is left to the other network. It may join later.
	others := func(w portmap.Request) bool {
		return w.Host.IsValid() && !slices.ContainsFunc(addrs, func(a netip.Addr) bool { return a.Is4() == w.Host.Is4() })
	}
	return slices.DeleteFunc(wants, others), addrs
}

// ports are what the containers of this host have published.
type ports struct {
	portmap.Table
	store     *store
	container func(intent.Endpoint) string // names it for people
	// mu makes binding a port and storing it one step. Otherwise rebind could release a port that is
	// bound and not stored yet.
	mu sync.Mutex
}

// publish binds the ports of an endpoint and stores them.
func (p *ports) publish(e intent.Endpoint, wants []portmap.Request, addrs []netip.Addr) error {
	p.mu.Lock()
	defer p.mu.Unlock()
	before := p.store.Intent().Ports[e.ID]
	got, err := p.Hold(e.ID, wants, addrs, before.Got)
	if err != nil {
		return err
	}
	err = p.store.Edit(func(in *intent.Intent) error {
		switch _, ok := in.Endpoints[e.ID]; {
		case !ok:
			return fmt.Errorf("endpoint %s was deleted concurrently", intent.ShortID(e.ID))
		case len(wants) == 0:
			delete(in.Ports, e.ID)
		default:
			in.Ports[e.ID] = intent.Ports{Endpoint: e.ID, Got: got}
		}
		return nil
	})
	if err != nil {
		p.Rebind(e.ID, before.Got) // the store still has these; the next pass reports what is not free any more
	}
	return err
}

// RevokeExternalConnectivity gives up the ports of an endpoint. Not all engines call it: Leave does
// the same.
func (d *Driver) RevokeExternalConnectivity(ctx context.Context, r *network.RevokeExternalConnectivityRequest) error {
	ctx, cancel := context.WithTimeout(ctx, callTime)
	defer cancel()
	if _, ok := d.store.Intent().Ports[r.EndpointID]; !ok {
		return nil
	}
	return d.remove(ctx, "revoke ports", r.EndpointID, func(in *intent.Intent, e intent.Endpoint) { delete(in.Ports, e.ID) })
}

// rebind binds exactly the ports that are stored, also those of an earlier process, and gives up
// those of containers that are gone. lost are the ports that another program has now.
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
		got, e := in.Ports[id].Got, in.Endpoints[id]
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
