package driver

import (
	"context"

	"github.com/isthmus-net/isthmus/driver/intent"
)

// NetworkIdentity is what Docker does not tell a driver about a network.
type NetworkIdentity struct {
	Name       string
	ComposeKey string
	Options    map[string]string // needed for networks of releases that did not store Docker's own options
}

func isUnnamed(n intent.Network) bool { return n.Name == "" }

func needsListing(n intent.Network) bool { return isUnnamed(n) || !n.HasKnownOptions }

// nameNetworks stores the identities of networks. A container can ask for NAME.NETWORK before the engine has reported the
// container, which at boot takes until all containers have started.
func (d *Driver) nameNetworks(ctx context.Context) {
	if !d.store.Intent().Any(needsListing) || d.cfg.Containers.SocketMasked() {
		return
	}

	ctx, cancel := context.WithTimeout(ctx, networksQueryTimeout)
	defer cancel()

	listed, err := d.cfg.Containers.NetworkIdentities(ctx)
	if err != nil {
		d.log.WithError(err).Debug("cannot query Docker for the names of networks")
		return
	}

	err = d.store.Edit(func(in *intent.Intent) error {
		for id, n := range in.Networks {
			identity, isListed := listed[id]
			if !isListed {
				continue
			}

			n.Name = identity.Name
			n.ComposeKey = identity.ComposeKey

			if !n.HasKnownOptions {
				n = n.WithUnapplied(identity.Options, d.daemonSettings().BridgeDefaults)
			}

			in.Networks[id] = n
		}

		return nil
	})
	if err != nil {
		d.log.WithError(err).Debug("cannot store the names of networks")
	}
}
