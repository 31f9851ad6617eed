package driver

import (
	"context"

	"github.com/isthmus-net/isthmus/driver/intent"
)

// NetworkIdentity is what Docker does not tell a driver about a network.
type NetworkIdentity struct {
	Name       string
	ComposeKey string
}

func isUnnamed(n intent.Network) bool { return n.Name == "" }

// nameNetworks stores the names of new networks. A container can ask for NAME.NETWORK before the engine has reported the
// container, which at boot takes until all containers have started.
func (d *Driver) nameNetworks(ctx context.Context) {
	if !d.store.Intent().Any(isUnnamed) || d.cfg.Containers.SocketMasked() {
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
			if isUnnamed(n) {
				n.Name = listed[id].Name
				n.ComposeKey = listed[id].ComposeKey
				in.Networks[id] = n
			}
		}

		return nil
	})
	if err != nil {
		d.log.WithError(err).Debug("cannot store the names of networks")
	}
}
