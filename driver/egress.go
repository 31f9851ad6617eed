package driver

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"maps"
	"net/netip"
	"reflect"
	"slices"
	"sync"
	"time"

	"github.com/isthmus-net/isthmus/driver/intent"
	"github.com/isthmus-net/isthmus/driver/plan"
	"github.com/isthmus-net/isthmus/driver/portmap"
	"github.com/isthmus-net/isthmus/internal/container"
	"github.com/isthmus-net/isthmus/internal/defaultroute"
	"github.com/isthmus-net/isthmus/internal/notify"
	"github.com/isthmus-net/isthmus/internal/problem"
)

// This file gives containers their default routes, and translates the ports that Docker has reserved. See intent.ByDriver.

// DefaultRoutes changes the default routes of containers. See defaultroute.Router for its methods.
type DefaultRoutes interface {
	Read(sandbox string) (defaultroute.State, error)
	Apply(sandbox string, changes defaultroute.Families[defaultroute.Change]) error
	Watch(ctx context.Context, sandbox string, changed func()) error
	AbortConnects(to netip.Addr) error
}

// routeOwner decides who gives a container its default route through a host-routed network. options are those of Join.
func (d *Driver) routeOwner(ctx context.Context, n intent.Network, requests []portmap.Request, options map[string]any) intent.RouteOwner {
	// docker_gwbridge would open these ports on all addresses.
	needsBinding := n.Restrictions.Binding.IsValid() && slices.ContainsFunc(requests, func(r portmap.Request) bool { return !r.Host.IsValid() })
	hasUnknowablePorts := d.cfg.Publication == nil && slices.ContainsFunc(requests, portmap.Request.IsDynamic)

	switch {
	case !n.PublishesPorts():
		return intent.Inherited
	case needsBinding, hasUnknowablePorts, slices.ContainsFunc(requests, portmap.Request.LacksSockets):
		return intent.ByDocker
	case n.HasLocalGateway, len(requests) > 0, portmap.HasExposedPorts(options):
		return intent.ByDriver
	}

	ctx, cancel := context.WithTimeout(ctx, networksQueryTimeout)
	defer cancel()

	// After a restart of the plugin, Engine 29 cannot move the gateway away from a remote driver's endpoint (moby,
	// daemon/libnetwork/drivers/remote). With earlier engines, the container needs no second interface.
	if isOld, _ := d.cfg.Containers.IsBefore(ctx, 29); isOld {
		return intent.ByDocker
	}

	return intent.ByDriver
}

// egress keeps the default routes of all containers. It enters a sandbox only if the input for that sandbox has changed, or if
// Docker may have added a route.
type egress struct {
	driver  *Driver
	kick    chan struct{}
	watches sync.WaitGroup

	mu        sync.Mutex
	sandboxes map[string]*routedSandbox
}

// routedSandbox is what egress remembers about a container.
type routedSandbox struct {
	applied egressInput
	pending []container.Network // the networks of a container that has not started yet

	isStarting   bool      // this process has given the container its first routes, and has no report yet
	joinedAt     time.Time // of a Join after which Docker is going to call EndpointOperInfo
	awaitedSince time.Time // since when the routes could not be set; zero once they are
	err          error
	name         string // of the container, for err

	stopWatch context.CancelFunc // nil unless the container is about to start with Docker's route
}

type egressInput struct {
	plan.Container

	usesProxy defaultroute.Families[bool]
}

func newEgress(d *Driver) *egress {
	g := &egress{driver: d, kick: make(chan struct{}, 1), sandboxes: map[string]*routedSandbox{}}

	// A container that has left a network while the plugin was stopped may need Docker's route back.
	for _, e := range d.store.Intent().Endpoints {
		if e.Egress.IsRouted() && e.Sandbox != "" {
			g.sandbox(e.Sandbox)
		}
	}

	return g
}

func (g *egress) wake() { notify.Send(g.kick) }

// run follows the intent and the engine's reports until ctx is canceled. Engine 27 and earlier call no driver between
// configuring a sandbox and starting its container, so it also watches the sandboxes that are not configured yet.
func (g *egress) run(ctx context.Context) error {
	defer g.watches.Wait()

	for reported := g.driver.cfg.Mirror.Subscribe(); ; {
		var poll <-chan time.Time
		if pause := g.updateAll(ctx); pause > 0 {
			poll = time.After(pause)
		}

		select {
		case <-ctx.Done():
			return nil
		case <-g.kick:
		case <-reported:
		case <-poll:
		}
	}
}

// updateAll updates the sandboxes that need it, and returns the time until the next attempt, or 0.
func (g *egress) updateAll(ctx context.Context) (pause time.Duration) {
	g.mu.Lock()
	defer g.mu.Unlock()

	inputs := g.inputs(func(string) bool { return true })
	for path := range g.sandboxes {
		if _, isWanted := inputs[path]; !isWanted {
			inputs[path] = egressInput{}
		}
	}

	for path, input := range inputs {
		s := g.sandboxes[path]
		if s != nil && s.awaitedSince.IsZero() && reflect.DeepEqual(s.applied, input) {
			continue
		}

		isJoining := s != nil && time.Since(s.joinedAt) < callTimeout
		if !isJoining && g.update(ctx, path, input) {
			g.driver.loop.Wake()
		}

		if s := g.sandboxes[path]; s != nil && (isJoining || !s.awaitedSince.IsZero()) {
			g.watch(ctx, path, s)

			next := min(max(time.Second, time.Since(s.awaitedSince)/4), g.driver.intervals.Resync)
			pause = min(cmp.Or(pause, next), next)
		}
	}

	return pause
}

// watch wakes the loop whenever Docker changes the sandbox of a container that is about to start with Docker's route.
func (g *egress) watch(ctx context.Context, path string, s *routedSandbox) {
	isNew := func(e intent.Endpoint) bool { return e.Egress == intent.Egress{Owner: intent.ByDriver} }
	if s.stopWatch != nil || s.err != nil || !s.joinedAt.IsZero() || !slices.ContainsFunc(s.applied.Endpoints, isNew) {
		return
	}

	ctx, s.stopWatch = context.WithTimeout(ctx, time.Minute) // The watch must not keep an abandoned namespace alive.

	g.watches.Go(func() {
		if err := g.driver.cfg.DefaultRoutes.Watch(ctx, path, g.wake); err != nil {
			g.driver.log.WithError(err).WithField("sandbox", path).Warn("cannot watch a starting container, so its default route may change late")
		}
	})
}

// joining leaves an existing sandbox alone until EndpointOperInfo, because Docker adds its route before it reserves the ports.
func (g *egress) joining(path string) {
	if _, err := g.driver.cfg.DefaultRoutes.Read(path); err != nil {
		return
	}

	g.mu.Lock()
	defer g.mu.Unlock()

	g.sandbox(path).joinedAt = time.Now()
}

func (g *egress) sandbox(path string) *routedSandbox {
	if g.sandboxes[path] == nil {
		g.sandboxes[path] = &routedSandbox{awaitedSince: time.Now()}
	}

	return g.sandboxes[path]
}

// inputs returns the input for the selected sandboxes that have an endpoint whose routes the driver may set.
func (g *egress) inputs(isSelected func(sandbox string) bool) map[string]egressInput {
	in := g.driver.store.Intent()
	daemon := g.driver.daemonSettings()
	out := map[string]egressInput{}

	for _, id := range slices.Sorted(maps.Keys(in.Endpoints)) {
		e := in.Endpoints[id]
		if !e.Joined() || !isSelected(e.Sandbox) {
			continue
		}

		input, exists := out[e.Sandbox]
		if !exists {
			input.Networks = map[string]intent.Network{}
			input.usesProxy = defaultroute.Families[bool]{daemon.NoIptables, daemon.NoIP6tables}
		}

		input.Endpoints = append(input.Endpoints, e)
		input.Networks[e.Network] = in.Networks[e.Network]

		if publication := g.driver.cfg.Publication; publication != nil && !input.IsReported {
			input.Report, input.IsReported = publication(id)
		}

		out[e.Sandbox] = input
	}

	maps.DeleteFunc(out, func(_ string, input egressInput) bool {
		return !slices.ContainsFunc(input.Endpoints, func(e intent.Endpoint) bool { return input.MayReroute(e) || e.Egress.IsRouted() })
	})

	return out
}

// await sets the routes and the ports of a container after Docker has changed its networks. Engine 28 and later call
// EndpointOperInfo after they have configured the sandbox, and before they start the container (moby,
// daemon/container_operations.go).
func (g *egress) await(ctx context.Context, e intent.Endpoint, network uint32) {
	ctx, cancel := context.WithTimeout(ctx, JoinTimeout)
	defer cancel()

	if !g.updateOne(ctx, e.Sandbox) {
		return
	}
	if err := g.driver.loop.Sync(ctx, network); err != nil {
		g.driver.log.WithError(err).WithField("sandbox", e.Sandbox).Warn("a container may start before its ports are published")
	}
}

// updateOne updates a sandbox even if its input is the same, and reports whether the intent has changed.
func (g *egress) updateOne(ctx context.Context, path string) (hasChanged bool) {
	defer g.wake()

	g.mu.Lock()
	defer g.mu.Unlock()

	input, isWanted := g.inputs(func(sandbox string) bool { return sandbox == path })[path]

	return (isWanted || g.sandboxes[path] != nil) && g.update(ctx, path, input)
}

// update applies an input to a sandbox, and reports whether the intent has changed. The caller must hold g.mu.
func (g *egress) update(ctx context.Context, path string, input egressInput) (hasChanged bool) {
	s := g.sandbox(path)
	s.joinedAt = time.Time{}

	before := g.driver.store.Intent()
	err := g.route(ctx, path, s, input)
	isPending := errors.Is(err, errUnconfigured) || errors.Is(err, defaultroute.ErrNoSandbox)

	s.applied = input
	s.err = nil

	if s.stopWatch != nil && (!isPending || len(input.Endpoints) == 0) {
		s.stopWatch()
		s.stopWatch = nil
	}

	switch {
	case len(input.Endpoints) == 0 && (err == nil || isPending):
		delete(g.sandboxes, path)
	case err == nil:
		s.awaitedSince = time.Time{}
	case s.awaitedSince.IsZero():
		s.awaitedSince = time.Now()
	}

	if err != nil && !isPending {
		s.err = err
		s.name = plan.Input{LookupName: g.driver.cfg.ContainerName}.ContainerName(intent.Endpoint{Sandbox: path, Discovered: true})
	}

	return g.driver.store.Intent() != before
}

var errUnconfigured = errors.New("the engine has not configured the sandbox yet")

func (g *egress) route(ctx context.Context, path string, s *routedSandbox, input egressInput) error {
	routes := g.driver.cfg.DefaultRoutes

	// After a restart of the plugin or of Docker, a choice without the report could only be worse than the stored one.
	isRouted := slices.ContainsFunc(input.Endpoints, func(e intent.Endpoint) bool { return e.Egress.IsRouted() })
	s.isStarting = !input.IsReported && (s.isStarting || !isRouted)

	if !input.IsReported && !s.isStarting && g.driver.cfg.Publication != nil {
		return nil
	}

	seen, err := routes.Read(path)
	if err != nil {
		return err
	}

	c := input.Container
	c.IsReportUsed = s.awaitedSince.IsZero() && reflect.DeepEqual(s.applied.Report, c.Report)

	if slices.ContainsFunc(c.Endpoints, c.MayReroute) && !c.IsConfigured(seen) {
		return errUnconfigured
	}

	hasChoice := len(c.Endpoints) > 1 || !seen.Docker[defaultroute.IPv4].IsGwbridge
	if !c.IsReported && hasChoice && len(c.Endpoints) > 0 {
		if s.pending == nil {
			s.pending = g.pendingNetworks(ctx, c)
		}

		c.Report.Networks = s.pending
	}

	choice := c.ChooseEgress(seen)
	if err := routes.Apply(path, choice.Changes); err != nil {
		return err
	}

	return g.store(input, choice)
}

// pendingNetworks asks for the networks of a starting container. If the engine cannot answer, as during its boot, the choice is
// corrected when it reports the container.
func (g *egress) pendingNetworks(ctx context.Context, c plan.Container) []container.Network {
	e := c.Endpoints[0]
	pool, _ := c.Networks[e.Network].PoolOf(e.IPs()[0])

	name := g.driver.cfg.Containers.Name(pool, e.IPs()[0])
	if name == "" {
		return nil
	}

	networks, err := g.driver.pendingNetworks(ctx, name)
	if err != nil {
		g.driver.log.WithError(err).WithField("container", name).Debug("cannot query Docker for the networks of a container")
	}

	return append([]container.Network{}, networks...) // An empty list prevents further queries.
}

// store records a choice, and directs the container's ports to the endpoints that have its default routes.
func (g *egress) store(input egressInput, choice plan.Egress) error {
	ports := &g.driver.ports
	bound := map[string][]portmap.Port{}

	var reserveErr error

	for _, e := range input.Endpoints {
		if !input.MayReroute(e) && !e.Egress.IsRouted() {
			continue
		}

		egress := choice.Endpoints[e.ID]
		requests := g.driver.store.Intent().Ports[e.ID].Requested

		var addrs []netip.Addr
		for family, change := range choice.Changes {
			if slices.Contains(e.IPs(), change.Source) && !input.usesProxy[family] {
				addrs = append(addrs, change.Source)
			}
		}

		// Docker publishes no ports of a container whose gateway it knows in a LAN, or on an endpoint of the driver.
		var own portmap.Selection
		if !choice.DockerPublishes && len(addrs) > 0 {
			own = portmap.Select(portmap.Requests(requests), portmap.Target{Addrs: addrs, IPv4Elsewhere: !egress.IPv4, IPv6Elsewhere: !egress.IPv6})
		}

		reserveErr = errors.Join(reserveErr, ports.publish(e, own))

		if choice.DockerPublishes {
			isKnown := len(input.Report.Bound) > 0
			if isKnown {
				requests = input.Report.Bound
			}

			bound[e.ID] = portmap.Translate(portmap.Requests(requests), addrs, isKnown)

			isProxied := input.usesProxy[defaultroute.IPv4]
			egress.AwaitsPorts = egress.Spare.IsValid() && !isProxied && slices.ContainsFunc(portmap.Requests(requests), portmap.Request.IsDynamic)
			choice.Endpoints[e.ID] = egress
		}

		if e.Egress.AwaitsPorts && !egress.AwaitsPorts {
			if err := g.driver.cfg.DefaultRoutes.AbortConnects(e.Egress.Spare); err != nil {
				g.driver.log.WithError(err).Debug("cannot end the pending connections of docker-proxy")
			}
		}
	}

	return errors.Join(reserveErr, g.driver.store.Edit(func(in *intent.Intent) error {
		for _, seen := range input.Endpoints {
			e := in.Endpoints[seen.ID]
			if e.Sandbox != seen.Sandbox || e.Egress.Owner != seen.Egress.Owner { // A call of Docker has changed the endpoint.
				continue
			}

			e.Egress = choice.Endpoints[e.ID]
			in.Endpoints[e.ID] = e

			in.EditPorts(e.ID, func(p *intent.Ports) { p.Bound = bound[e.ID] })
		}

		return nil
	}))
}

// problems reports the containers whose routes or ports have failed repeatedly.
func (g *egress) problems() (out []problem.Problem) {
	const grace = 3 * time.Second

	g.mu.Lock()
	defer g.mu.Unlock()

	for _, path := range slices.Sorted(maps.Keys(g.sandboxes)) {
		if s := g.sandboxes[path]; s.err != nil && time.Since(s.awaitedSince) > grace {
			seen := fmt.Sprintf("set the default route and the ports of container %s: %v", s.name, s.err)
			out = append(out, problem.New(problem.KernelRefuses, problem.Facts{Seen: seen}))
		}
	}

	return out
}
