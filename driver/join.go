package driver

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"maps"
	"net/netip"
	"slices"
	"time"

	"github.com/docker/go-plugins-helpers/network"

	"github.com/isthmus-net/isthmus/driver/intent"
	"github.com/isthmus-net/isthmus/driver/kernel"
	"github.com/isthmus-net/isthmus/driver/plan"
	"github.com/isthmus-net/isthmus/driver/portmap"
	"github.com/isthmus-net/isthmus/internal/cluster"
	"github.com/isthmus-net/isthmus/internal/container"
	"github.com/isthmus-net/isthmus/internal/engine"
	"github.com/isthmus-net/isthmus/internal/notify"
	"github.com/isthmus-net/isthmus/internal/problem"
)

// JoinResponse extends the response type of go-plugins-helpers with the full interface name, which Docker Engine 29.8
// and later accept (moby, daemon/libnetwork/drivers/remote/api, InterfaceName). Earlier versions ignore the field.
type JoinResponse struct {
	network.JoinResponse
	InterfaceName struct{ SrcName, DstPrefix, DstName string }
}

// Join creates the interface that Docker will move into the container. It returns once the endpoint has been handed to
// gossip, which may be before other hosts have received it.
func (d *Driver) Join(ctx context.Context, r *network.JoinRequest) (*JoinResponse, error) {
	ctx, cancel := context.WithTimeout(ctx, JoinTimeout)
	defer cancel()

	e, n, err := d.endpoint(r.EndpointID)
	if err != nil {
		return nil, fmt.Errorf("join: %w", err)
	}
	if err := d.checkJoin(ctx, e, n, r.SandboxKey); err != nil {
		return nil, fmt.Errorf("join: %w", err)
	}

	requests, err := portmap.ParseRequests(r.Options)
	if err != nil {
		return nil, fmt.Errorf("join: %w", err)
	}

	ownerIn := func(n intent.Network) intent.RouteOwner { return d.routeOwner(ctx, n, requests, r.Options) }
	e.Egress = intent.Egress{Owner: ownerIn(n)}

	if e.Egress.Owner == intent.ByDriver {
		d.egress.joining(r.SandboxKey)
	}

	if err := retryTimeouts(ctx, func() error { return d.join(ctx, e, n, r.SandboxKey, requests) }); err != nil {
		return nil, fmt.Errorf("join: %w", err)
	}

	if n.Options.Services != "" && d.cfg.Services != nil {
		prepareCtx, cancel := context.WithTimeout(ctx, callTimeout)
		d.cfg.Services.PrepareClient(prepareCtx, r.SandboxKey)
		cancel()
	}

	answer := &JoinResponse{}
	answer.InterfaceName.SrcName = e.LinkName()
	answer.InterfaceName.DstPrefix = cmp.Or(e.Ifname, "eth")
	answer.InterfaceName.DstName = e.Name

	if n.Kind() == intent.LAN {
		// A LAN whose DHCP server names no router must not get a default route through docker_gwbridge.
		answer.DisableGatewayService = n.Options.Internal || n.L3() || d.usesDHCP(n.Pools)
	} else {
		answer.DisableGatewayService = n.Options.Internal || n.Options.Gateway == "none" || d.postponesGwbridge(ctx, e, n, r.SandboxKey, ownerIn)
	}

	v := d.planInput()
	elsewhere := v.RoutesOfOtherInterfaces(d.store.Intent(), r.SandboxKey, e.ID)
	routes := slices.DeleteFunc(v.ContainerRoutes(n, e), func(r kernel.SandboxRoute) bool { return elsewhere[r.Dst] })

	for _, r := range routes {
		switch {
		case !r.Via.IsValid():
			answer.StaticRoutes = append(answer.StaticRoutes, &network.StaticRoute{Destination: r.Dst.String(), RouteType: connected})
		case r.Dst.Bits() > 0:
			answer.StaticRoutes = append(answer.StaticRoutes, &network.StaticRoute{
				Destination: r.Dst.String(),
				RouteType:   nextHop,
				NextHop:     r.Via.String(),
			})
		case r.Via.Is4():
			answer.Gateway = r.Via.String()
		default:
			answer.GatewayIPv6 = r.Via.String()
		}
	}

	return answer, nil
}

// retryTimeouts repeats step while it fails because a request to the kernel timed out, until ctx ends.
func retryTimeouts(ctx context.Context, step func() error) error {
	const pause = 250 * time.Millisecond

	for {
		err := step()
		if !problem.IsTimeout(err) || !notify.Wait(ctx, nil, pause) {
			return err
		}
	}
}

// Route types as defined in libnetwork/types: via a gateway, or directly connected.
const (
	nextHop   = 0
	connected = 1
)

// checkJoin rejects an endpoint that would be unable to reach some or all of the containers that it should reach.
func (d *Driver) checkJoin(ctx context.Context, e intent.Endpoint, n intent.Network, sandbox string) error {
	if sandbox == "" {
		return errors.New("the request has no sandbox key")
	}
	if err := d.awaitUnfenced(ctx, d.intervals.unfenceWait); err != nil {
		return err
	}
	if err := d.checkLeased(n, e); err != nil {
		return err
	}
	for _, p := range d.protections() {
		if err := p.checkSandbox(d.store.Intent(), e, sandbox); err != nil {
			return err
		}
	}
	if err := d.checkExitsBySandbox(ctx, n, e, sandbox); err != nil {
		return err
	}

	return d.planInput().CheckJoinedNetworks(d.store.Intent(), n, sandbox)
}

// join creates the interface and records that the endpoint is in the sandbox. It succeeds only once the endpoint's
// network policy and its VPN rules are in force there.
func (d *Driver) join(ctx context.Context, e intent.Endpoint, n intent.Network, sandbox string, requests []portmap.Request) error {
	if e.Sandbox != sandbox || !d.inSandbox(ctx, e) {
		if err := d.createInterface(ctx, e.ID); err != nil {
			// The underlying device may have just been deleted. Reconcile to recreate it, and try again.
			if sync := d.loop.Sync(ctx, n.Cluster); sync != nil {
				return problem.Temporary(sync)
			}
			if err := d.createInterface(ctx, e.ID); err != nil {
				return problem.Temporary(err)
			}
		}
	}

	inSandbox := func(sandbox string) error {
		return d.store.Edit(func(in *intent.Intent) error {
			now, ok := in.Endpoints[e.ID]
			if !ok {
				return fmt.Errorf("endpoint %s was deleted concurrently", cluster.ShortID(e.ID))
			}

			if now.Sandbox != sandbox {
				now.Sandbox = sandbox
				now.SandboxIfname = ""
				now.Gone = false
				now.Egress = e.Egress
				in.Endpoints[e.ID] = now
			}
			if now.Egress.Owner == intent.ByDriver {
				in.EditPorts(e.ID, func(p *intent.Ports) { p.Requested = portmap.Bindings(requests) })
			}

			return nil
		})
	}
	if err := inSandbox(sandbox); err != nil {
		return err
	}

	err := problem.Temporary(d.loop.Sync(ctx, n.Cluster))
	if err == nil {
		err = d.checkInForce(n, e, sandbox)
	}
	if err == nil {
		err = d.checkGuarded(e)
	}
	if err != nil {
		if undo := inSandbox(""); undo != nil {
			d.log.WithError(undo).Warn("failed to roll back a join")
		}
		d.loop.Wake()
		return err
	}

	return nil
}

// inSandbox reports whether Docker has already moved the interface into the sandbox, which can be the case when it
// retries a call.
func (d *Driver) inSandbox(ctx context.Context, e intent.Endpoint) bool {
	name, err := d.interfaceName(ctx, e)
	return err == nil && name != ""
}

// interfaceName returns the name that the endpoint's interface has inside its sandbox.
func (d *Driver) interfaceName(ctx context.Context, e intent.Endpoint) (string, error) {
	return d.cfg.Kernel.InterfaceName(ctx, kernel.Interface{Sandbox: e.Sandbox, Link: kernel.Link{Name: e.LinkName(), MAC: e.MAC}})
}

// createInterface creates an endpoint's interface in the host's namespace. It holds the kernel lock, because a
// reconcile that started before the endpoint was stored would remove the interface.
func (d *Driver) createInterface(ctx context.Context, id string) error {
	if err := d.loop.Lock(ctx); err != nil {
		return err
	}
	defer d.loop.Unlock()

	in := d.store.Intent().OnlyNetworkOf(id)
	n := in.Networks[in.Endpoints[id].Network]

	if intent.ParentUseOf(n.Def).Kind == kernel.IPvlan {
		// Creating an ipvlan interface in a different mode would change the mode of all other ipvlan interfaces on the
		// same parent, so the inventory must be up to date.
		if err := d.inventory.refreshLinks(ctx, time.Second); err != nil {
			return err
		}
	}

	if n.Kind() != intent.LAN { // Only interfaces that share a parent affect each other.
		maps.DeleteFunc(in.Endpoints, func(other string, _ intent.Endpoint) bool { return other != id })
	}

	input := d.planInput()
	if n.Def.Submode != "source" {
		input.Streams = input.PathMTUStreams(n.Cluster) // remote endpoints are irrelevant here and can be numerous
	}

	h, ok := plan.Make(in, input).ByEndpoint[id]
	switch {
	case !ok:
		return fmt.Errorf("endpoint %s was deleted concurrently", cluster.ShortID(id))
	case h.Fault != nil:
		return h.Fault
	}

	return d.cfg.Kernel.CreateInterface(ctx, h.Interface)
}

// Containers queries the engine about a container that is being started.
type Containers interface {
	// Name returns the name of the container to which an address was allocated. Docker Engine versions before 29 do not
	// provide the name.
	Name(cluster.PoolKey, netip.Addr) string
	// PendingNetworks returns all networks that a starting container will join, with the gateways of Docker's own drivers. It
	// returns no networks for a running container.
	PendingNetworks(ctx context.Context, name string) ([]container.Network, error)
	// Subnets returns the subnets of all Docker networks. It fails without delay while the engine is booting.
	Subnets(ctx context.Context) ([]netip.Prefix, error)
	// Attachments returns the attachments of all containers. It fails without delay while the engine is booting.
	Attachments(ctx context.Context) ([]container.Attachment, error)
	// Networks lists all Docker networks. It fails without delay while the engine is booting.
	Networks(ctx context.Context) ([]engine.Network, error)
	// IsBefore reports whether the engine is older than a major version. It fails without delay while the engine is booting.
	IsBefore(ctx context.Context, version int) (bool, error)
	// SocketMasked reports whether the user has disabled access to the engine API.
	SocketMasked() bool
}
