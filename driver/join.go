package driver

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"net/netip"
	"slices"
	"time"

	"github.com/docker/go-plugins-helpers/network"

	"github.com/isthmus-net/isthmus/driver/intent"
	"github.com/isthmus-net/isthmus/driver/kernel"
	"github.com/isthmus-net/isthmus/driver/plan"
	"github.com/isthmus-net/isthmus/internal/cluster"
)

// JoinResponse adds to that of go-plugins-helpers the whole name of the interface, which engines from 29.8 on take (moby,
// daemon/libnetwork/drivers/remote/api, InterfaceName). Earlier ones pass over it.
type JoinResponse struct {
	network.JoinResponse
	InterfaceName struct{ SrcName, DstPrefix, DstName string }
}

// Join makes the interface that Docker will take. It answers when gossip has the endpoint,
// which other hosts may not have heard yet.
func (d *Driver) Join(ctx context.Context, r *network.JoinRequest) (*JoinResponse, error) {
	ctx, cancel := context.WithTimeout(ctx, callTime)
	defer cancel()
	e, n, err := d.endpoint(r.EndpointID)
	if err == nil {
		err = d.checkJoin(ctx, e, n, r.SandboxKey)
	}
	if err == nil {
		err = d.join(ctx, e, n, r.SandboxKey)
	}
	if err != nil {
		return nil, fmt.Errorf("join: %w", err)
	}
	answer := &JoinResponse{}
	answer.InterfaceName.SrcName, answer.InterfaceName.DstPrefix, answer.InterfaceName.DstName = e.LinkName(), cmp.Or(e.Ifname, "eth"), e.Name
	if n.Kind() == intent.LAN {
		// A LAN whose DHCP server names no router must not get a default route through docker_gwbridge.
		answer.DisableGatewayService = n.Options.Internal || n.L3() || d.usesDHCP(n.Pools)
	} else {
		answer.DisableGatewayService = n.Options.Internal || n.Options.Gateway == "none" || d.getsGateway(ctx, e, n)
	}
	v := d.world()
	elsewhere := v.RoutesElsewhere(d.store.Intent(), r.SandboxKey, e.ID)
	routes := slices.DeleteFunc(v.ContainerRoutes(n, e), func(r kernel.SandboxRoute) bool { return elsewhere[r.Dst] })
	for _, r := range routes {
		switch {
		case !r.Via.IsValid():
			answer.StaticRoutes = append(answer.StaticRoutes, &network.StaticRoute{Destination: r.Dst.String(), RouteType: connected})
		case r.Dst.Bits() > 0:
			answer.StaticRoutes = append(answer.StaticRoutes, &network.StaticRoute{Destination: r.Dst.String(), RouteType: nextHop, NextHop: r.Via.String()})
		case r.Via.Is4():
			answer.Gateway = r.Via.String()
		default:
			answer.GatewayIPv6 = r.Via.String()
		}
	}
	return answer, nil
}

// Types of routes (libnetwork/types): by a router, or to the interface itself.
const (
	nextHop   = 0
	connected = 1
)

// checkJoin refuses an endpoint that could not reach others, or not all that it should.
func (d *Driver) checkJoin(ctx context.Context, e intent.Endpoint, n intent.Network, sandbox string) error {
	if sandbox == "" {
		return errors.New("the request has no sandbox key")
	}
	if err := d.awaitLetIn(ctx, d.intervals.letIn); err != nil {
		return err
	}
	if err := d.checkLeased(n, e); err != nil {
		return err
	}
	return d.world().CheckPassages(d.store.Intent(), n, sandbox)
}

// join makes the interface and stores that the endpoint is in the sandbox.
func (d *Driver) join(ctx context.Context, e intent.Endpoint, n intent.Network, sandbox string) error {
	if e.Sandbox != sandbox || !d.inSandbox(ctx, e) {
		if err := d.makeInterface(ctx, e.ID); err != nil {
			// The link below it may have been deleted just now.
			if sync := d.loop.Sync(ctx, n.Cluster); sync != nil {
				return sync
			}
			if err := d.makeInterface(ctx, e.ID); err != nil {
				return err
			}
		}
	}
	inSandbox := func(sandbox string) error {
		return d.store.Edit(func(in *intent.Intent) error {
			now, ok := in.Endpoints[e.ID]
			if !ok {
				return fmt.Errorf("endpoint %s was deleted concurrently", intent.ShortID(e.ID))
			}
			if now.Sandbox != sandbox {
				now.Sandbox, now.Inside, now.Gone = sandbox, "", false
				in.Endpoints[e.ID] = now
			}
			return nil
		})
	}
	if err := inSandbox(sandbox); err != nil {
		return err
	}
	if err := d.loop.Sync(ctx, n.Cluster); err != nil {
		if undo := inSandbox(""); undo != nil {
			d.log.WithError(undo).Warn("failed to roll back a join")
		}
		d.loop.Wake()
		return err
	}
	return nil
}

// inSandbox reports whether Docker has moved the interface already, as when it repeats a call.
func (d *Driver) inSandbox(ctx context.Context, e intent.Endpoint) bool {
	name, err := d.interfaceName(ctx, e)
	return err == nil && name != ""
}

// interfaceName looks into an endpoint's sandbox.
func (d *Driver) interfaceName(ctx context.Context, e intent.Endpoint) (string, error) {
	return d.cfg.Kernel.InterfaceName(ctx, kernel.Interface{Sandbox: e.Sandbox, Link: kernel.Link{Name: e.LinkName(), MAC: e.MAC}})
}

// makeInterface makes an endpoint's interface in the host's namespace. It holds the kernel
// lock: a pass that began before the endpoint was stored would remove the interface.
func (d *Driver) makeInterface(ctx context.Context, id string) error {
	if err := d.loop.Lock(ctx); err != nil {
		return err
	}
	defer d.loop.Unlock()
	in := d.store.Intent().Around(id)
	if n := in.Networks[in.Endpoints[id].Network]; intent.ParentUseOf(n.Def).Kind == kernel.IPvlan {
		// An interface of another mode than the parent's would change the mode of all others there.
		if err := d.inventory.refreshLinks(ctx, time.Second); err != nil {
			return err
		}
	}
	v := d.world()
	if n := in.Networks[in.Endpoints[id].Network]; n.Def.Submode != "source" {
		v.Streams = v.NarrowPaths(n.Cluster) // other hosts' endpoints do not matter, and may be many
	}
	h, ok := plan.Make(in, v).ByEndpoint[id]
	switch {
	case !ok:
		return fmt.Errorf("endpoint %s was deleted concurrently", intent.ShortID(id))
	case h.Fault != nil:
		return h.Fault
	}
	return d.cfg.Kernel.MakeInterface(ctx, h.Interface)
}

// The engine connects a container to its networks in random order (moby, daemon/container_operations.go, allocateNetwork). If
// an overlay comes first, it adds docker_gwbridge under the first free name, until a network with a gateway follows. If the user
// gave that name to this one, the start fails. So containers that name their interfaces do without docker_gwbridge where
// the engine would take it away again.

// Containers asks the engine about a container that it is starting.
type Containers interface {
	// Name returns that of the container which was given an address. Engines before 29 tell none.
	Name(cluster.PoolKey, netip.Addr) string
	// Awaits reports whether a container is to be in a bridge of Docker's with a gateway, and lists the ids of all its networks.
	// One that runs awaits nothing.
	Awaits(ctx context.Context, name string) (bridge bool, networks []string, err error)
}

const (
	awaitsTime     = 2 * time.Second
	mostRemembered = 256 // of Network.OwnGateway
)

// getsGateway reports whether the container of an endpoint with a name is about to get a gateway from another network. An
// engine that is starting answers nobody, and starts containers all the same: then it is as at their last start.
func (d *Driver) getsGateway(ctx context.Context, e intent.Endpoint, n intent.Network) bool {
	if e.Name == "" || !n.ByDocker() || d.cfg.Containers == nil {
		return false
	}
	pool, _ := n.PoolOf(e.IPs()[0])
	name := d.cfg.Containers.Name(pool, e.IPs()[0])
	if name == "" {
		return false
	}
	ctx, cancel := context.WithTimeout(ctx, awaitsTime)
	defer cancel()
	gets, networks, err := d.cfg.Containers.Awaits(ctx, name)
	if err != nil {
		d.log.WithError(err).WithField("container", name).Debug("cannot query Docker for the networks of a container")
		return slices.Contains(n.OwnGateway, name)
	}
	for _, id := range networks {
		other, ours := d.store.Intent().Networks[id]
		gets = gets || ours && !other.Options.Internal && len(other.Gateways) > 0 && !other.L3()
	}
	if gets != slices.Contains(n.OwnGateway, name) {
		d.rememberGateway(n.ID, name, gets)
	}
	return gets
}

func (d *Driver) rememberGateway(network, container string, gets bool) {
	err := d.store.Edit(func(in *intent.Intent) error {
		if n, ok := in.Networks[network]; ok {
			names := slices.DeleteFunc(slices.Clone(n.OwnGateway), func(name string) bool { return name == container })
			if gets {
				names = append(names, container)
			}
			n.OwnGateway = names[max(0, len(names)-mostRemembered):]
			in.Networks[network] = n
		}
		return nil
	})
	if err != nil {
		d.log.WithError(err).WithField("container", container).Warn("failed to record whether a container needs docker_gwbridge")
	}
}
