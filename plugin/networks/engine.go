// Package networks relates the networks of the local Docker Engine to those of isthmus. It lists, creates and removes them
// through the engine's API, and forgets the networks that the engine no longer has.
package networks

import (
	"context"
	"errors"
	"fmt"
	"maps"
	"path"
	"slices"
	"strings"
	"time"

	"github.com/sirupsen/logrus"

	"github.com/isthmus-net/isthmus/driver"
	"github.com/isthmus-net/isthmus/driver/kernel"
	"github.com/isthmus-net/isthmus/internal/cluster"
	"github.com/isthmus-net/isthmus/internal/engine"
	"github.com/isthmus-net/isthmus/internal/everywhere"
	"github.com/isthmus-net/isthmus/internal/problem"
	"github.com/isthmus-net/isthmus/plugin/diagnosis/health"
)

// Engine presents the networks of the local engine as templates, which are identical on all hosts.
type Engine struct {
	*engine.Client

	View        func() engine.View
	Socket      string // path of the plugin socket
	Managed     bool   // running as a managed plugin
	State       func() *cluster.State
	IsBehindNAT func() bool
	LinkState   func(name string) (kernel.LinkState, error)
	Log         logrus.FieldLogger

	localBridges
}

// driverName returns the name under which the local engine knows isthmus. A managed plugin can be installed under any
// name.
func (e *Engine) driverName(ctx context.Context) (string, error) {
	socket := path.Base(e.Socket)
	if !e.Managed {
		return strings.TrimSuffix(socket, ".sock"), nil
	}

	name, err := e.Client.DriverName(ctx, socket)
	if err == nil && name == "" {
		err = errors.New("the Docker Engine at the configured socket does not have this plugin installed")
	}

	return name, err
}

// List returns the engine's networks. It fails if the Docker socket belongs to a different engine than the one
// that this plugin serves.
func (e *Engine) List(ctx context.Context) ([]engine.Network, error) {
	name, err := e.driverName(ctx)
	if err != nil {
		return nil, err
	}

	return e.list(ctx, name)
}

func (e *Engine) list(ctx context.Context, driver string) ([]engine.Network, error) {
	listed, err := e.Client.Networks(ctx)
	if err != nil {
		return nil, err
	}

	e.localBridges.update(listed, driver, e.Log)

	return listed, nil
}

// Networks implements everywhere.Engine.
func (e *Engine) Networks(ctx context.Context) ([]everywhere.Network, error) {
	name, err := e.driverName(ctx)
	if err != nil {
		return nil, err
	}

	listed, err := e.list(ctx, name)
	if err != nil {
		return nil, err
	}

	out := make([]everywhere.Network, 0, len(listed))
	for _, n := range listed {
		ours := n.Driver == name && n.Scope != "swarm" // Swarm distributes its own networks
		out = append(out, everywhere.Network{ID: n.ID, Template: templateOf(n, name, e.State()), Ours: ours})
	}

	return out, nil
}

// Create implements everywhere.Engine.
func (e *Engine) Create(ctx context.Context, t cluster.Template) (string, error) {
	name, err := e.driverName(ctx)
	if err != nil {
		return "", err
	}
	if shared, known := e.State().NetworkOf(t.Pools()); known && driver.IncompatibleWithNAT(shared.Def) && e.IsBehindNAT() {
		return "", problem.New(problem.NetworkRefused, problem.Facts{Subject: t.Name, Settings: problem.EncryptionSettings(shared.Def)})
	}

	id, err := e.Client.CreateNetwork(ctx, networkFromTemplate(t, name))
	if refusal, ok := errors.AsType[*engine.Error](err); ok { // usually an error from this driver
		return "", errors.New(strings.TrimPrefix(refusal.Message, "NetworkDriver.CreateNetwork: create network: "))
	}
	if err != nil || !t.NoIPv4 {
		return id, err
	}

	made, err := e.Networks(ctx)
	if err != nil {
		return "", err
	}

	for _, n := range made {
		if n.ID == id && !n.Template.NoIPv4 { // the engine added an IPv4 subnet, which makes it a different network
			return "", errors.Join(errors.New("engine versions earlier than 28 cannot create a network without IPv4; upgrade Docker on this host"), e.Remove(ctx, id))
		}
	}

	return id, nil
}

// Remove implements everywhere.Engine.
func (e *Engine) Remove(ctx context.Context, id string) error {
	err := e.Client.RemoveNetwork(ctx, id)
	if errors.Is(err, engine.ErrInUse) {
		return fmt.Errorf("%w: %w", everywhere.ErrInUse, err)
	}

	return err
}

// Cached returns the networks in the view of the engine. The engine creates docker_gwbridge without an event, so Cached asks the
// engine if that interface has appeared since the last resynchronization.
func (e *Engine) Cached() []engine.Network {
	known := slices.Collect(maps.Values(e.View().Networks))
	if slices.ContainsFunc(known, func(n engine.Network) bool { return n.Name == health.GatewayNetwork }) {
		return known
	}

	if state, err := e.LinkState(health.GatewayNetwork); err == nil && state != kernel.Gone && e.Client.HasSocket() {
		ctx, cancel := context.WithTimeout(context.Background(), time.Second)
		defer cancel()

		if listed, err := e.List(ctx); err == nil {
			return listed
		}
	}

	return known
}
