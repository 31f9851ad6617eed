package driver

import (
	"context"
	"errors"
	"fmt"
	"maps"
	"slices"

	"github.com/isthmus-net/isthmus/driver/intent"
	"github.com/isthmus-net/isthmus/internal/container"
	"github.com/isthmus-net/isthmus/internal/engine"
	"github.com/isthmus-net/isthmus/internal/problem"
	"github.com/isthmus-net/isthmus/internal/vpn"
)

// Docker can take a network from a stopped container: Engine 29.0 to 29.9 do so after a failed Join, and Compose before it
// recreates the network. The container then starts without a call to the driver. A VPN client therefore must not have an exit,
// which is another network that leads to external addresses.
//
// Engine 29 names the container before CreateEndpoint, whose failure leaves the container's networks alone. Engine 28 does not
// name the container, but it also keeps the networks after a failed Join (moby, daemon/container_operations.go).

// firstNamingEngine is the first version of Docker Engine that passes the name of a container to IPAM.
const firstNamingEngine = 29

const restoreSocket = "restore the plugin's setting docker.source=/var/run"

func exitError(network string) error {
	return fmt.Errorf("a client of a VPN gateway cannot also be in the network %s, because it would use that network whenever Docker drops the VPN network; "+
		"create the second network with --internal (in Compose, internal: true), or move the container that needs it, such as a reverse proxy, into the VPN network", network)
}

// checkExitsByName rejects a new endpoint of a client that has an exit. While the engine boots, it rejects all clients, and package
// restart starts them as soon as the engine answers.
func (d *Driver) checkExitsByName(ctx context.Context, n intent.Network, e intent.Endpoint) error {
	if !n.IsVPNClient(e) {
		return nil
	}
	if d.cfg.Containers.SocketMasked() {
		return errors.New("a client of a VPN gateway requires the Docker socket, from which isthmus learns the container's other networks; " + restoreSocket)
	}

	attachments, err := d.listAttachments(ctx)

	name := d.requestedName(n, e)
	if err != nil || name == "" {
		return err
	}

	return d.checkExits(n, attachments, func(a container.Attachment) bool { return a.Name == name })
}

// checkExitsBySandbox rejects the Join of a client that has an exit, unless checkExitsByName has examined its container.
func (d *Driver) checkExitsBySandbox(ctx context.Context, n intent.Network, e intent.Endpoint, sandbox string) error {
	if !n.IsVPNClient(e) {
		return nil
	}
	// With an earlier engine, a name is only the guess of package restart.
	if isOld, _ := d.cfg.Containers.IsBefore(ctx, firstNamingEngine); !isOld && d.requestedName(n, e) != "" {
		return nil
	}

	ids, err := d.cfg.Processes.ContainersIn(sandbox)
	if errors.Is(err, vpn.ErrNoSandbox) {
		return nil // Join fails later, because the rules cannot be written.
	}
	if err != nil {
		return fmt.Errorf("find the container of the endpoint: %w", err)
	}

	attachments, err := d.listAttachments(ctx)
	if err != nil {
		return err
	}

	return d.checkExits(n, attachments, func(a container.Attachment) bool { return slices.Contains(ids, a.Container) })
}

func (d *Driver) checkExits(n intent.Network, all []container.Attachment, isOwn func(container.Attachment) bool) error {
	own := slices.DeleteFunc(slices.Clone(all), func(a container.Attachment) bool { return !isOwn(a) })
	if len(own) == 0 {
		return errors.New("isthmus cannot find the container in Docker's list, so it cannot check the other networks of this client of a VPN gateway; " +
			"make sure that the plugin uses the socket of this engine, and the host's /proc")
	}

	if exit := d.store.Intent().ExitBesides(n.ID, own); exit != "" {
		return exitError(exit)
	}

	return nil
}

func (d *Driver) requestedName(n intent.Network, e intent.Endpoint) string {
	pool, _ := n.PoolOf(e.IPs()[0])
	return d.cfg.Containers.Name(pool, e.IPs()[0])
}

func (d *Driver) listAttachments(ctx context.Context) ([]container.Attachment, error) {
	ctx, cancel := context.WithTimeout(ctx, callTimeout)
	defer cancel()

	attachments, err := d.cfg.Containers.Attachments(ctx)
	if err != nil {
		return nil, problem.Temporary(fmt.Errorf("cannot check the other networks of this client of a VPN gateway yet: %w", err))
	}

	return attachments, nil
}

// findExits finds the running clients that have an exit. Such a client has started with an earlier release, or was connected to a
// network of another driver afterwards.
func (d *Driver) findExits(view engine.View) {
	in := d.store.Intent()
	if !in.HasVPNClients() {
		return
	}

	exits := in.ExitsOfVPNClients(slices.DeleteFunc(view.Attachments(), func(a container.Attachment) bool { return a.Endpoint == "" }))
	if before := d.vpnExits.Swap(&exits); before == nil || !maps.Equal(*before, exits) {
		d.loop.Wake()
	}
}

// whyUnsafe says why a running client would be refused, and what the user can do. Otherwise, it returns empty strings.
func (d *Driver) whyUnsafe(e intent.Endpoint) (seen, step string) {
	if d.cfg.Containers.SocketMasked() {
		return "isthmus cannot check its other networks without the Docker socket", restoreSocket
	}
	if exits := d.vpnExits.Load(); exits != nil && (*exits)[e.ID] != "" {
		return "it is also in the network " + (*exits)[e.ID] + ", which leads to external addresses",
			"disconnect it from that network, or replace that network with one that has --internal"
	}

	return "", ""
}
