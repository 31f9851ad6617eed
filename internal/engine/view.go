package engine

import (
	"cmp"
	"context"
	"fmt"
	"maps"
	"net/http"
	"net/url"
	"reflect"
	"slices"
	"time"

	"github.com/isthmus-net/isthmus/internal/container"
	"github.com/isthmus-net/isthmus/internal/notify"
)

const (
	// createDelay is how long a new container has to start. The inspection after its start then also describes it.
	createDelay = 2 * time.Second
	relistMax   = time.Minute // maximum delay between attempts to list networks or volumes
)

// View is a snapshot of the engine, which must not be modified. Even a current View lags behind the engine, so confirm with
// a list request that an object is gone before you remove what protects it.
type View struct {
	IsCurrent bool  // the containers and networks were listed, and events arrive; otherwise, this is the last known state
	Err       error // why the View is not current

	Containers map[string]Container // running and stopped, by ID
	Networks   map[string]Network   // by ID
	Volumes    map[string]Volume    // of the driver local, by name; nil while unknown
}

// Volume is a volume of the driver local.
type Volume struct {
	IsUsed bool // a running or stopped container mounts it
}

// Container is a running or stopped container.
type Container struct {
	Name      string // like the other fields, empty until a new container has been inspected
	IsCompose bool

	// Networks is keyed by what the user entered until the container starts, and then by network name. No event reports that a
	// stopped container was connected or disconnected, so a network without an endpoint may no longer be configured.
	Networks map[string]Connection
	// Options has the driver options of a Compose container, which a driver receives only if the container starts. It has the
	// same keys as Networks, and is nil until the container has been inspected.
	Options map[string]map[string]string

	volumes []string // the names of its local volumes
}

// Connection is the state of a container in one network.
type Connection struct {
	NetworkID  string // empty if the container has not run since it was connected
	EndpointID string // empty unless the container runs
}

func newContainer(name string, labels map[string]string, mounts []mount) Container {
	c := Container{Name: name, IsCompose: labels[container.ComposeHash] != "", Networks: map[string]Connection{}}

	for _, m := range mounts {
		if m.Driver == "local" {
			c.volumes = append(c.volumes, m.Name)
		}
	}

	slices.Sort(c.volumes) // The engine's order is random.

	return c
}

func (c Container) isDescribed() bool { return c.Networks != nil && (!c.IsCompose || c.Options != nil) }

// disconnected returns the container without its endpoint in a network, or without all endpoints if network is "".
func (c Container) disconnected(network string) Container {
	c.Networks = maps.Clone(c.Networks)

	for key, at := range c.Networks {
		if network == "" || at.NetworkID == network {
			c.Networks[key] = Connection{NetworkID: at.NetworkID}
		}
	}

	return c
}

// View returns the latest snapshot. It never waits for the engine.
func (m *Mirror) View() View {
	m.mu.Lock()
	defer m.mu.Unlock()

	if m.isViewOutdated {
		m.view = View{Containers: maps.Clone(m.containers), Networks: m.networks, Volumes: m.volumeUse()}
		m.isViewOutdated = false
	}

	v := m.view
	v.Err = cmp.Or(m.err, m.networksErr)
	v.IsCurrent = v.Err == nil

	return v
}

// volumeUse combines the volumes with the mounts of the containers. The caller must hold m.mu.
func (m *Mirror) volumeUse() map[string]Volume {
	if m.volumes == nil {
		return nil
	}

	out := make(map[string]Volume, len(m.volumes))
	hasUnknownMounts := false

	for _, c := range m.containers {
		hasUnknownMounts = hasUnknownMounts || c.Networks == nil

		for _, name := range c.volumes { // An inspection can be ahead of the events.
			out[name] = Volume{IsUsed: true}
		}
	}

	// Compose creates the successor of a container before it removes the container.
	for name := range m.volumes {
		before, wasKnown := m.view.Volumes[name]
		mayBeUsed := hasUnknownMounts && (before.IsUsed || !wasKnown)
		out[name] = Volume{IsUsed: out[name].IsUsed || mayBeUsed}
	}

	return out
}

// markViewChanged records that the View has changed. The caller must hold m.mu.
func (m *Mirror) markViewChanged() {
	m.isViewOutdated = true
	m.changed.Notify()
}

// update replaces a container, unless it has been removed. The caller must hold m.mu.
func (m *Mirror) update(id string, c Container) {
	if before, exists := m.containers[id]; exists && !reflect.DeepEqual(before, c) {
		m.containers[id] = c
		m.markViewChanged()
	}
}

// describe inspects a stopped container after a delay, unless it is described by then. The caller must hold m.mu.
func (m *Mirror) describe(ctx context.Context, id string, delay time.Duration) {
	if m.containers[id].isDescribed() {
		return
	}

	m.work.Go(func() {
		if !notify.Wait(ctx, nil, delay) {
			return
		}

		m.mu.Lock()
		defer m.mu.Unlock()

		if c, exists := m.containers[id]; exists && !c.isDescribed() && m.running[id] == nil {
			m.running[id] = &trackedContainer{id: id, isStopped: true}
			m.inspectSoon(ctx, m.running[id], func() {})
		}
	})
}

// applyLifecycle processes the creation or removal of an object. The caller must hold m.mu.
func (m *Mirror) applyLifecycle(ctx context.Context, e event) {
	id, exists := e.Actor.ID, e.Action == "create"
	_, isKnown := m.containers[id]

	switch {
	case e.Action == "prune":
		if e.Type == "volume" { // Engine 20.10 does not report the pruned volumes (moby, volume/service/service.go).
			notify.Send(m.staleVolumes)
		}
		return
	case e.Type == "network":
		notify.Send(m.staleNetworks)
		return
	case e.Type == "volume" && e.Actor.Attributes["driver"] == "local":
		m.setVolume(id, exists)
	case e.Type != "container" || exists == isKnown:
		return
	case !exists:
		delete(m.containers, id)
	case e.Actor.Attributes[container.ComposeHash] != "": // Compose can drop the options before the first start.
		m.containers[id] = Container{}
		m.describe(ctx, id, 0)
	default:
		m.containers[id] = Container{}
		m.describe(ctx, id, createDelay)
	}

	m.markViewChanged()
}

// setVolume records whether a volume exists. The caller must hold m.mu.
func (m *Mirror) setVolume(name string, exists bool) {
	if m.volumeEvents != nil {
		m.volumeEvents[name] = exists
	}

	if exists && m.volumes != nil {
		m.volumes[name] = true
	} else {
		delete(m.volumes, name)
	}
}

// SubscribeNetworks returns a channel that is signaled after each list of networks: when a network was created or removed, and
// at each resynchronization.
func (m *Mirror) SubscribeNetworks() <-chan struct{} { return m.networksListed.Subscribe() }

// keepListed calls list at once, after each signal and after a failure, until ctx is canceled. Each list has its own goroutine,
// because a Swarm manager without a quorum is slow to list networks, and volume plugins can delay a list of volumes.
func (m *Mirror) keepListed(ctx context.Context, stale <-chan struct{}, list func(context.Context) error) {
	for pause := inspectDelay; ; {
		if err := list(ctx); err != nil {
			m.log.WithError(err).Debug("cannot update the view of Docker; retrying")
			pause = min(4*pause, relistMax)
			notify.Wait(ctx, stale, pause)
		} else {
			pause = inspectDelay
			notify.Wait(ctx, stale, 2*streamLifetime) // The end of the stream cancels ctx earlier.
		}

		if !notify.Wait(ctx, nil, inspectDelay) {
			return
		}
	}
}

func (m *Mirror) listNetworks(ctx context.Context) error {
	listed, err := m.client.Networks(ctx)
	if ctx.Err() != nil {
		return ctx.Err()
	}

	m.mu.Lock()
	defer m.mu.Unlock()
	defer m.markViewChanged()

	if err != nil {
		m.networksErr = fmt.Errorf("list networks: %w", err)
		return m.networksErr
	}

	m.networks, m.networksErr = byID(listed), nil
	m.networksListed.Notify()

	return nil
}

func byID(networks []Network) map[string]Network {
	out := make(map[string]Network, len(networks))
	for _, n := range networks {
		out[n.ID] = n
	}

	return out
}

func (m *Mirror) listVolumes(ctx context.Context) error {
	ctx, cancel := context.WithTimeout(ctx, listTimeout)
	defer cancel()

	m.mu.Lock()
	m.volumeEvents = map[string]bool{}
	m.mu.Unlock()

	var listed struct{ Volumes []struct{ Name string } }
	if err := m.client.do(ctx, http.MethodGet, "/volumes", url.Values{"filters": {`{"driver": {"local": true}}`}}, nil, &listed); err != nil {
		return fmt.Errorf("list volumes: %w", err)
	}

	m.mu.Lock()
	defer m.mu.Unlock()

	events := m.volumeEvents
	m.volumes, m.volumeEvents = map[string]bool{}, nil

	for _, v := range listed.Volumes {
		m.volumes[v.Name] = true
	}
	for name, exists := range events {
		m.setVolume(name, exists)
	}

	m.markViewChanged()

	return nil
}
