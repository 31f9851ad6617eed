package driver

import (
	"context"
	"maps"
	"time"

	"github.com/isthmus-net/isthmus/internal/engine"
	"github.com/isthmus-net/isthmus/internal/notify"
)

const (
	viewBatch = 50 * time.Millisecond // minimum time between two readings of the view
	viewRetry = 2 * time.Second       // delay after a failure to identify containers
)

// Mirror is the plugin's view of the engine. No event describes a starting container, so Docker's calls use Containers instead.
type Mirror interface {
	View() engine.View
	// Subscribe returns a new channel with a buffer of one that is signaled when the view or a result of Config.Publication changes.
	Subscribe() <-chan struct{}
}

// followMirror keeps the names of networks, the saved lists and the exits of VPN clients up to date until ctx is canceled.
func (d *Driver) followMirror(ctx context.Context) error {
	if d.cfg.Containers.SocketMasked() {
		return nil
	}

	for changed := d.cfg.Mirror.Subscribe(); ctx.Err() == nil; notify.Wait(ctx, nil, viewBatch) {
		pause := d.intervals.Resync

		view := d.cfg.Mirror.View()
		d.names.save(maps.Values(view.Networks), view.Err)

		if view.IsCurrent {
			d.findExits(view)

			if err := d.savedLists.follow(ctx, view); err != nil {
				d.log.WithError(err).Debug("cannot update the saved allow lists of containers; retrying")
				pause = min(pause, viewRetry)
			}
		}

		notify.Wait(ctx, changed, pause)
	}

	return nil
}
