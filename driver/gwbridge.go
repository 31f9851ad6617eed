package driver

import (
	"context"
	"slices"
	"strings"
	"time"

	"github.com/isthmus-net/isthmus/driver/intent"
	"github.com/isthmus-net/isthmus/internal/container"
)

// The engine connects a container to its networks in random order (moby, daemon/container_operations.go,
// allocateNetwork). If an overlay comes first, the engine adds a docker_gwbridge interface under the first free name
// and keeps it until a network with a gateway is connected. If the user assigned that same name to another network's
// interface, the container fails to start. For containers with explicit interface names, the driver therefore disables
// docker_gwbridge whenever the engine would remove it again, or would add it for a later overlay anyway.

const (
	networksQueryTimeout = 2 * time.Second
	maxRemembered        = 256 // maximum length of Network.NoGwbridge and Network.WithOtherOverlays
)

// postponesGwbridge reports whether the container of an endpoint with an explicit interface name is about to get a gateway
// through another network. While the engine boots, it starts containers but does not answer API requests. In that case, the
// networks of the container's previous start are used.
func (d *Driver) postponesGwbridge(ctx context.Context, e intent.Endpoint, n intent.Network, sandbox string, ownerIn func(intent.Network) intent.RouteOwner) bool {
	if e.Name == "" || !addsGwbridge(n, e.Egress.Owner) {
		return false
	}

	pool, _ := n.PoolOf(e.IPs()[0])
	name := d.cfg.Containers.Name(pool, e.IPs()[0])
	if name == "" {
		return false
	}

	hasGateway, overlays, err := d.pendingGateways(ctx, name, ownerIn)
	if err == nil {
		d.rememberGateways(n.ID, name, hasGateway, overlays)
	} else {
		d.log.WithError(err).WithField("container", name).Debug("cannot query Docker for the networks of a container")
		hasGateway, overlays = slices.Contains(n.NoGwbridge, name), rememberedOverlays(d.store.Intent(), name)
	}

	for _, joined := range d.store.Intent().Endpoints {
		if joined.Sandbox == sandbox {
			overlays = slices.DeleteFunc(overlays, func(id string) bool { return id == joined.Network })
		}
	}

	mayCollide := strings.HasPrefix(e.Name, "eth") && len(overlays) > 0

	return hasGateway || mayCollide
}

// addsGwbridge reports whether Docker connects a container to docker_gwbridge unless another of its networks has a gateway.
func addsGwbridge(n intent.Network, owner intent.RouteOwner) bool {
	return n.UsesDockerGateway() || owner == intent.ByDriver
}

// pendingGateways reports whether a network of a starting container has a gateway, and returns those that add docker_gwbridge.
func (d *Driver) pendingGateways(ctx context.Context, name string, ownerIn func(intent.Network) intent.RouteOwner) (hasGateway bool, overlays []string, err error) {
	networks, err := d.pendingNetworks(ctx, name)

	for _, pending := range networks {
		switch n, isOurs := d.store.Intent().Networks[pending.ID]; {
		case pending.HasGateway(), isOurs && ownerIn(n) == intent.ByDocker:
			hasGateway = true
		case isOurs && addsGwbridge(n, ownerIn(n)):
			overlays = append(overlays, pending.ID)
		}
	}

	return hasGateway, overlays, err
}

// pendingNetworks returns the networks of a starting container, with the gateways of Docker's drivers and of LAN networks.
func (d *Driver) pendingNetworks(ctx context.Context, name string) ([]container.Network, error) {
	ctx, cancel := context.WithTimeout(ctx, networksQueryTimeout)
	defer cancel()

	networks, err := d.cfg.Containers.PendingNetworks(ctx, name)

	for i, pending := range networks {
		if n := d.store.Intent().Networks[pending.ID]; n.Kind() == intent.LAN && n.ProvidesGateway() {
			networks[i].HasIPv4Gateway = n.HasFamily(true)
			networks[i].HasIPv6Gateway = n.HasFamily(false)
		}
	}

	return networks, err
}

// rememberGateways stores the result of pendingGateways for a container that is joining a network.
func (d *Driver) rememberGateways(network, container string, hasGateway bool, overlays []string) {
	err := d.store.Edit(func(in *intent.Intent) error {
		for id, n := range in.Networks {
			if id == network {
				n.NoGwbridge = withName(n.NoGwbridge, container, hasGateway)
			}

			if isStarting := len(overlays) > 0; isStarting {
				n.WithOtherOverlays = withName(n.WithOtherOverlays, container, len(overlays) > 1 && slices.Contains(overlays, id))
			}

			in.Networks[id] = n
		}

		return nil
	})
	if err != nil {
		d.log.WithError(err).WithField("container", container).Warn("failed to record whether a container needs docker_gwbridge")
	}
}

// rememberedOverlays returns the overlays of a container's previous start, if it had several.
func rememberedOverlays(in *intent.Intent, container string) (overlays []string) {
	for id, n := range in.Networks {
		if slices.Contains(n.WithOtherOverlays, container) {
			overlays = append(overlays, id)
		}
	}

	return overlays
}

// withName returns a list that contains a name only if isListed is set. A full list loses its oldest name.
func withName(names []string, name string, isListed bool) []string {
	if slices.Contains(names, name) == isListed {
		return names
	}

	names = slices.DeleteFunc(slices.Clone(names), func(other string) bool { return other == name })
	if isListed {
		names = append(names, name)
	}

	return names[max(0, len(names)-maxRemembered):]
}
