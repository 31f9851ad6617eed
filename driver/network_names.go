package driver

import (
	"context"
	"errors"
	"iter"
	"slices"
	"sync"

	"github.com/sirupsen/logrus"

	"github.com/isthmus-net/isthmus/driver/intent"
	"github.com/isthmus-net/isthmus/internal/engine"
)

func isUnnamed(n intent.Network) bool { return n.Name == "" }

func needsListing(n intent.Network) bool {
	return isUnnamed(n) || !n.HasKnownOptions || !n.HasKnownOrigins() || !n.HasKnownGateway
}

// networkNames stores what only the engine's list of networks reveals.
type networkNames struct {
	store      *store
	containers Containers
	daemon     func() intent.Daemon
	onChange   func() // called when the name or the gateway options of a network have become known
	log        logrus.FieldLogger

	mu      sync.Mutex
	listErr error // of the latest query or view
}

var errSocketMasked = errors.New("the plugin has no access to the Docker socket")

// whyUnnamed returns the failure that keeps a network without a name, or nil.
func (nn *networkNames) whyUnnamed(n intent.Network) error {
	if !isUnnamed(n) {
		return nil
	}
	if nn.containers.SocketMasked() {
		return errSocketMasked
	}

	nn.mu.Lock()
	defer nn.mu.Unlock()

	return nn.listErr
}

// DockerName returns the name of a Docker network, or "" if it is unknown.
func (d *Driver) DockerName(id string) string { return d.store.Intent().Networks[id].Name }

// refresh asks the engine, for a call from Docker that the view may not have reached yet.
func (nn *networkNames) refresh(ctx context.Context) {
	if !nn.store.Intent().Any(needsListing) || nn.containers.SocketMasked() {
		return
	}

	ctx, cancel := context.WithTimeout(ctx, networksQueryTimeout)
	defer cancel()

	listed, err := nn.containers.Networks(ctx)
	if err != nil {
		nn.log.WithError(err).Debug("cannot query Docker for the names of networks")
	}

	nn.save(slices.Values(listed), err)
}

// save stores the identities of networks. A container can ask for NAME.NETWORK before the engine has reported the
// container, which at boot takes until all containers have started.
func (nn *networkNames) save(listed iter.Seq[engine.Network], listErr error) {
	defer func() { // Until the names are stored, a network must not count as unlisted.
		nn.mu.Lock()
		defer nn.mu.Unlock()

		nn.listErr = listErr
	}()

	if !nn.store.Intent().Any(needsListing) {
		return
	}

	hasChanged := false

	err := nn.store.Edit(func(in *intent.Intent) error {
		for identity := range listed {
			n, isOurs := in.Networks[identity.ID]
			if !isOurs {
				continue
			}

			hasChanged = hasChanged || isUnnamed(n)
			n.Name = identity.Name
			n.PoolName = identity.IPAM.Options["network"]
			n.ComposeKey = identity.ComposeKey()

			if daemon := nn.daemon(); !n.HasKnownOptions && !daemon.IsIncomplete {
				n = n.WithUnapplied(identity.Options, daemon.BridgeDefaults)
			}
			if !n.HasKnownOrigins() {
				n = n.WithOrigins(identity.Options)
			}

			if !n.HasKnownGateway {
				n = n.WithGatewayOptions(identity.Options)
				hasChanged = true
			}

			in.Networks[n.ID] = n
		}

		return nil
	})
	if err != nil {
		nn.log.WithError(err).Debug("cannot store the names of networks")
	} else if hasChanged {
		nn.onChange()
	}
}
