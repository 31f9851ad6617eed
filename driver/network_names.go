package driver

import (
	"context"
	"errors"
	"sync"

	"github.com/sirupsen/logrus"

	"github.com/isthmus-net/isthmus/driver/intent"
)

// NetworkIdentity is what Docker does not tell a driver about a network.
type NetworkIdentity struct {
	Name       string
	ComposeKey string
	PoolName   string            // the value of --ipam-opt network=NAME
	Options    map[string]string // needed for networks of releases that did not store Docker's own options
}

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
	listErr error // the result of the latest query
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

// refresh stores the identities of networks. A container can ask for NAME.NETWORK before the engine has reported the
// container, which at boot takes until all containers have started.
func (nn *networkNames) refresh(ctx context.Context) {
	if !nn.store.Intent().Any(needsListing) || nn.containers.SocketMasked() {
		return
	}

	ctx, cancel := context.WithTimeout(ctx, networksQueryTimeout)
	defer cancel()

	listed, err := nn.containers.NetworkIdentities(ctx)

	nn.mu.Lock()
	nn.listErr = err
	nn.mu.Unlock()

	if err != nil {
		nn.log.WithError(err).Debug("cannot query Docker for the names of networks")
		return
	}

	hasChanged := false

	err = nn.store.Edit(func(in *intent.Intent) error {
		for id, n := range in.Networks {
			identity, isListed := listed[id]
			if !isListed {
				continue
			}

			hasChanged = hasChanged || isUnnamed(n)
			n.Name = identity.Name
			n.PoolName = identity.PoolName
			n.ComposeKey = identity.ComposeKey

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

			in.Networks[id] = n
		}

		return nil
	})
	if err != nil {
		nn.log.WithError(err).Debug("cannot store the names of networks")
	} else if hasChanged {
		nn.onChange()
	}
}
