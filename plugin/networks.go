package plugin

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"slices"
	"sync"
	"time"

	"github.com/sirupsen/logrus"

	"github.com/isthmus-net/isthmus/driver"
	"github.com/isthmus-net/isthmus/driver/kernel"
	"github.com/isthmus-net/isthmus/internal/engine"
	"github.com/isthmus-net/isthmus/plugin/config"
	"github.com/isthmus-net/isthmus/plugin/health"
	"github.com/isthmus-net/isthmus/plugin/report"
)

// networkNames caches the engine's latest network list and the network names in it. Status reports use this cache
// instead of querying the engine, which may be busy or stopped.
type networkNames struct {
	mu     sync.Mutex
	byID   map[string]string
	listed []engine.Network
}

// updateNetworkList passes a list of the engine's networks to everything that the status derives from it. driver is the
// name under which the engine knows isthmus.
func (n *instance) updateNetworkList(listed []engine.Network, driver string) {
	n.networkNames.update(listed)
	n.localBridges.update(listed, driver, n.log)
}

// networksForHealth returns the last list of the engine's networks. The engine creates docker_gwbridge without an event, so the
// list is refreshed if that interface has appeared since.
func (n *instance) networksForHealth() []engine.Network {
	if !slices.ContainsFunc(n.networkNames.listing(), func(net engine.Network) bool { return net.Name == health.GatewayNetwork }) {
		if state, err := n.kernel.LinkState(health.GatewayNetwork); err == nil && state != kernel.Gone && n.engine.HasSocket() {
			ctx, cancel := context.WithTimeout(context.Background(), time.Second)
			defer cancel()
			_, _ = n.networkEngine().listNetworks(ctx) // After a failure, the next health check tries again.
		}
	}
	return n.networkNames.listing()
}

// update replaces the cache with a new network list.
func (n *networkNames) update(listed []engine.Network) {
	names := make(map[string]string, len(listed))
	for _, l := range listed {
		names[l.ID] = l.Name
	}
	n.mu.Lock()
	defer n.mu.Unlock()
	n.byID, n.listed = names, listed
}

// listing returns the engine's latest network list. The caller must not modify it.
func (n *networkNames) listing() []engine.Network {
	n.mu.Lock()
	defer n.mu.Unlock()
	return n.listed
}

// displayNames returns the names of the networks with the given IDs, falling back to the ID if the name is unknown.
func (n *networkNames) displayNames(ids []string) []string {
	n.mu.Lock()
	defer n.mu.Unlock()
	var out []string
	for _, id := range ids {
		out = append(out, cmp.Or(n.byID[id], report.DockerText([]string{id})))
	}
	return out
}

// addTo adds the known network names to a report.
func (n *networkNames) addTo(networks []driver.NetworkStatus) []driver.NetworkStatus {
	n.mu.Lock()
	defer n.mu.Unlock()
	for i := range networks {
		for _, id := range networks[i].Docker {
			if name := n.byID[id]; name != "" {
				if networks[i].Names == nil {
					networks[i].Names = map[string]string{}
				}
				networks[i].Names[id] = name
			}
		}
	}
	return networks
}

const (
	firstSweepDelay = 10 * time.Second // the engine does not respond yet during boot
	sweepInterval   = time.Minute
)

// networkSweeper removes networks that Docker deleted while it could not notify the plugin. It needs access to the
// Docker socket. It never runs inside a driver call, because at boot the engine responds only after its containers have
// started.
type networkSweeper struct {
	list   func(ctx context.Context) ([]engine.Network, error) // lists all networks of the engine
	known  func() []string                                     // returns the Docker IDs of the driver's networks
	forget func(ctx context.Context, id string) error
	log    logrus.FieldLogger

	missing map[string]bool // networks that were missing from the previous list
}

// Run sweeps periodically until ctx is canceled. It keeps trying after errors, because an engine that does not respond
// may be starting.
func (s *networkSweeper) Run(ctx context.Context) error {
	wait := firstSweepDelay
	for {
		select {
		case <-ctx.Done():
			return nil
		case <-time.After(wait):
		}
		wait = sweepInterval
		if err := s.sweep(ctx); err != nil && !errors.Is(err, engine.ErrStopped) {
			s.log.WithError(err).Warn("cannot clean up networks that were removed from Docker")
		}
	}
}

// sweep removes the networks that were missing from two consecutive lists. One list is not enough, because the driver
// learns of a new network before the engine lists it.
func (s *networkSweeper) sweep(ctx context.Context) error {
	networks, err := s.list(ctx)
	if err != nil {
		return fmt.Errorf("list Docker networks: %w", err)
	}
	listed, missing := map[string]bool{}, map[string]bool{}
	for _, n := range networks {
		listed[n.ID] = true
	}
	var errs []error
	for _, id := range s.known() {
		if listed[id] {
			continue
		}
		if !s.missing[id] {
			missing[id] = true
			continue
		}
		s.log.WithField("network", id).Info("network no longer exists in Docker; removing it from isthmus")
		if err := s.forget(ctx, id); err != nil {
			missing[id] = true
			errs = append(errs, err)
		}
	}
	s.missing = missing
	return errors.Join(errs...)
}

func (n *instance) newNetworkSweeper() *networkSweeper {
	return &networkSweeper{
		list: n.networkEngine().listNetworks,
		known: func() []string {
			var ids []string
			for _, net := range n.driver.HeldNetworks() {
				ids = append(ids, net.Docker...)
			}
			return ids
		},
		forget: func(ctx context.Context, id string) error {
			_, err := n.forget(ctx, report.ForgetRequest{What: id})
			return err
		},
		log: n.log.WithField("part", "sweeper"),
	}
}

// runNetworkSweeper runs the sweeper only if the Docker socket is known to belong to the engine that this plugin
// serves. A standalone installation may serve a different engine than the one at the default socket path.
func (n *instance) runNetworkSweeper(ctx context.Context) error {
	if n.engine.SocketMasked() || !managed() && n.cfg.DockerSocket == config.DockerSocketMount {
		<-ctx.Done()
		return nil
	}
	return n.sweeper.Run(ctx)
}
