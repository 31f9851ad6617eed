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

// networkNames has the names that people gave to the networks of this host's engine, as it listed them last. A status does not
// ask for them: the engine may be busy, or off.
type networkNames struct {
	mu     sync.Mutex
	byID   map[string]string
	listed []engine.Network
}

// learnNetworks passes a list of the engine's networks to everything that the status derives from it. driver is the name by
// which the engine knows isthmus.
func (n *instance) learnNetworks(listed []engine.Network, driver string) {
	n.networkNames.learn(listed)
	n.localBridges.update(listed, driver, n.log)
}

// networksForHealth returns the last list of the engine's networks. The engine creates docker_gwbridge without an event, so the
// list is refreshed if that interface has appeared since.
func (n *instance) networksForHealth() []engine.Network {
	if !slices.ContainsFunc(n.networkNames.listing(), func(net engine.Network) bool { return net.Name == health.GatewayNetwork }) {
		if state, err := n.kernel.LinkState(health.GatewayNetwork); err == nil && state == kernel.Running && n.engine.Given() {
			ctx, cancel := context.WithTimeout(context.Background(), time.Second)
			defer cancel()
			_, _ = n.networkEngine().known(ctx) // After a failure, the next examination asks again.
		}
	}
	return n.networkNames.listing()
}

// learn takes the names out of a listing.
func (n *networkNames) learn(listed []engine.Network) {
	names := make(map[string]string, len(listed))
	for _, l := range listed {
		names[l.ID] = l.Name
	}
	n.mu.Lock()
	defer n.mu.Unlock()
	n.byID, n.listed = names, listed
}

// listing returns the engine's networks as it listed them last. The caller must not modify them.
func (n *networkNames) listing() []engine.Network {
	n.mu.Lock()
	defer n.mu.Unlock()
	return n.listed
}

// of names networks for people, by their ids if the engine told no name.
func (n *networkNames) of(ids []string) []string {
	n.mu.Lock()
	defer n.mu.Unlock()
	var out []string
	for _, id := range ids {
		out = append(out, cmp.Or(n.byID[id], report.DockerText([]string{id})))
	}
	return out
}

// addTo names the networks of a report, as far as the engine told.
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
	listFirst = 10 * time.Second // after the start: at boot the engine does not answer yet
	listEvery = time.Minute
)

// removedNetworks forgets networks that Docker removed while it could not tell the plugin. It works only where the user
// gave the engine's socket, and never within a driver call: at boot the engine answers only after its containers started.
type removedNetworks struct {
	list   func(ctx context.Context) ([]engine.Network, error) // all networks of the engine
	known  func() []string                                     // ids of the networks that we hold
	forget func(ctx context.Context, id string) error
	log    logrus.FieldLogger

	missing map[string]bool // in the listing before
}

// Run compares from time to time. An engine that does not answer may be starting.
func (s *removedNetworks) Run(ctx context.Context) error {
	wait := listFirst
	for {
		select {
		case <-ctx.Done():
			return nil
		case <-time.After(wait):
		}
		wait = listEvery
		if err := s.compare(ctx); err != nil && !errors.Is(err, engine.ErrStopped) {
			s.log.WithError(err).Warn("cannot clean up networks that were removed from Docker")
		}
	}
}

// compare forgets what two listings in a row did not have. One is not enough: a
// network that is being created is known here before the engine lists it.
func (s *removedNetworks) compare(ctx context.Context) error {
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

func (n *instance) removedNetworks() *removedNetworks {
	return &removedNetworks{
		list: n.networkEngine().known,
		known: func() []string {
			var ids []string
			for _, net := range n.driver.Held() {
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

// forgetRemoved forgets what Docker removed, where it is sure that the socket is that of the engine which this plugin serves:
// a plain install may serve another one than that at the usual place.
func (n *instance) forgetRemoved(ctx context.Context) error {
	if n.engine.Withheld() || !managed() && n.cfg.DockerSocket == config.DockerSocketMount {
		<-ctx.Done()
		return nil
	}
	return n.removed.Run(ctx)
}
