package driver

import (
	"context"
	"errors"
	"maps"
	"slices"

	"github.com/isthmus-net/isthmus/driver/intent"
	"github.com/isthmus-net/isthmus/driver/kernel"
	"github.com/isthmus-net/isthmus/internal/notify"
	"github.com/isthmus-net/isthmus/internal/problem"
)

// followVPNMembers keeps Intent.VPNMembers current until ctx is canceled. It asks the engine only while a member is starting or
// is not running in its network.
func (d *Driver) followVPNMembers(ctx context.Context) error {
	if d.cfg.Containers.SocketMasked() {
		return nil
	}

	for notify.Wait(ctx, d.vpnStarts, d.intervals.Resync) {
		if d.store.Intent().HasUnconfirmedVPNMembers() {
			if err := d.updateVPNMembers(ctx); err != nil {
				d.log.WithError(err).Debug("cannot list the containers of networks with a VPN gateway")
			}

			notify.Wait(ctx, nil, d.intervals.Retry) // limits the rate of requests to the engine
		}
	}

	return nil
}

func (d *Driver) updateVPNMembers(ctx context.Context) error {
	ctx, cancel := context.WithTimeout(ctx, attachmentsTimeout)
	defer cancel()

	attachments, err := d.cfg.Containers.Attachments(ctx)
	if err != nil {
		return err
	}

	exists := func(sandbox string) bool {
		_, err := d.cfg.Kernel.InterfaceName(ctx, kernel.Interface{Sandbox: sandbox})
		return !errors.Is(err, kernel.ErrNoSandbox)
	}

	members := d.store.Intent().NextVPNMembers(attachments, exists)

	return d.store.Edit(func(in *intent.Intent) error {
		in.VPNMembers = members
		return nil
	})
}

// escapedMemberProblems reports the containers that run without their network.
func escapedMemberProblems(in *intent.Intent) (out []problem.Problem) {
	for _, id := range slices.Sorted(maps.Keys(in.VPNMembers)) {
		if m := in.VPNMembers[id]; m.HasEscaped {
			out = append(out, problem.New(problem.PolicyUnenforced, problem.Facts{Container: m.Name, Subject: m.NetworkName, Seen: "the use of the VPN gateway"}))
		}
	}

	return out
}
