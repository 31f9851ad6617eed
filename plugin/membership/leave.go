package membership

import (
	"cmp"
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"net/netip"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"time"

	"github.com/isthmus-net/isthmus/driver"
	"github.com/isthmus-net/isthmus/internal/cluster"
	"github.com/isthmus-net/isthmus/internal/notify"
	"github.com/isthmus-net/isthmus/plugin/disk"
	"github.com/isthmus-net/isthmus/plugin/report"
	"github.com/isthmus-net/isthmus/plugin/stored"
)

// These timeouts limit how long the cluster can delay a host that leaves or is reset.
const (
	resignTimeout          = 20 * time.Second
	leaveTimeout           = 25 * time.Second // if this host has a leader
	leaderlessLeaveTimeout = 5 * time.Second  // if it has no leader
	gossipLeaveTimeout     = 3 * time.Second

	leaveRetryInterval = 200 * time.Millisecond
)

// Leave releases everything that this host holds in the cluster and stops the instance. It removes the local copies of
// shared networks, and fails if the host has any other network. After a failure, the shared networks are created again.
func (d *Departure) Leave(ctx context.Context) (failed error) {
	if c := d.Driver.AttachedContainers(ctx); c > 0 {
		return fmt.Errorf("%d local containers are attached to isthmus networks; remove the containers first", c)
	}
	if err := d.awaitLeader(ctx); err != nil {
		return err
	}

	resume, err := d.Everywhere.Pause(ctx)
	if err != nil {
		return err
	}
	defer func() {
		if failed != nil {
			resume()
		}
	}()

	if err := d.withdrawNetworks(ctx); err != nil {
		return err
	}

	d.Log.Info("removed the shared networks from this host")

	if err := d.leaveClusterState(ctx); err != nil {
		return err
	}

	d.retire(ctx, ErrLeft)

	return nil
}

// awaitLeader waits until the cluster, if there is one, has admitted this run of the plugin.
func (d *Departure) awaitLeader(ctx context.Context) error {
	ctx, cancel := context.WithTimeout(ctx, leaveTimeout)
	defer cancel()

	for {
		st := d.Ledger.Status()

		switch {
		case d.Ledger.ID() == "", st.Reachable && st.Fresh:
			return nil
		case isRejected(st):
			return errors.New(st.Error)
		case !notify.Wait(ctx, nil, leaveRetryInterval):
			return errors.New("this host cannot reach a quorum, so nothing was changed; `isthmus status` shows the cause")
		}
	}
}

// withdrawNetworks removes the shared networks from this host, unless the host has other networks or the cluster would
// lose one of them.
func (d *Departure) withdrawNetworks(ctx context.Context) error {
	// Only the driver knows a network that Docker was creating when the plugin was killed.
	shared := slices.Concat(d.Everywhere.LocalNetworks(), d.Driver.SharedNetworks())
	slices.Sort(shared)
	shared = slices.Compact(shared)

	if err := d.checkNoNetworksExcept(shared); err != nil {
		return err
	}
	if err := retryWhileInUse(ctx, func() error { return d.handOverShared(ctx) }); err != nil {
		return err
	}
	if err := d.Everywhere.Withdraw(ctx, shared); err != nil {
		return err
	}

	// If the plugin was killed during an earlier attempt, it has missed some of Docker's calls.
	for _, id := range shared {
		if err := d.ForgetNetwork(ctx, id); err != nil && !errors.Is(err, driver.ErrNoNetwork) {
			return err
		}
	}
	for _, network := range d.Ledger.State().Shared() {
		for _, pool := range network.Pools {
			if err := d.IPAM.Forget(ctx, pool); err != nil {
				return err
			}
		}
	}

	return nil
}

// checkNoNetworksExcept returns an error that lists the Docker networks that the user has to remove.
func (d *Departure) checkNoNetworksExcept(allowed []string) error {
	var names, ids []string

	for _, network := range d.Driver.HeldNetworks() {
		for _, id := range network.Docker {
			if slices.Contains(allowed, id) {
				continue
			}

			name := cmp.Or(d.NetworkName(id), cluster.ShortID(id))
			names = append(names, fmt.Sprintf("%s (%s)", name, report.PoolsText(network.Pools)))
			ids = append(ids, cluster.ShortID(id)) // The command uses IDs, because a name can contain any text.
		}
	}

	if len(ids) == 0 {
		return nil
	}

	return fmt.Errorf("this host still has the networks %s; run `docker network rm %s` first, and `isthmus networks forget` for networks that no longer exist in Docker",
		strings.Join(names, ", "), strings.Join(ids, " "))
}

// leaveClusterState releases the addresses, the networks, the vote and the membership of this host.
func (d *Departure) leaveClusterState(ctx context.Context) error {
	ctx, cancel := context.WithTimeout(ctx, time.Minute)
	defer cancel()

	d.rememberMembers()
	d.ReleaseDHCP(ctx)

	if err := d.IPAM.Leave(ctx); err != nil {
		return err
	}

	return retryWhileInUse(ctx, func() error {
		if len(d.Driver.HeldNetworks()) > 0 {
			return errors.New("a network was created in the meantime; run the command again")
		}
		if err := d.detachNetworks(ctx); err != nil {
			return err
		}

		return d.Ledger.Leave(ctx)
	})
}

// retire gives up the identity of this host and stops the instance. The server then deletes the state, at the latest
// when the plugin next starts. retire cannot be canceled, because the cluster no longer knows the identity.
func (d *Departure) retire(ctx context.Context, reason error) {
	ctx, cancel := context.WithTimeout(context.WithoutCancel(ctx), gossipLeaveTimeout)
	defer cancel()

	d.Log.Info("giving up the identity of this host")
	d.WithdrawRoutes()

	if !isRejected(d.Ledger.Status()) {
		if err := d.Gossip.Leave(ctx); err != nil {
			d.Log.WithError(err).Warn("not all members were notified that this host is leaving; the remaining members will report it as failed")
		}
		d.Log.Info("announced that this host is leaving")
	}

	if err := stored.Discard(d.State); err != nil {
		d.Log.WithError(err).Warn("cannot mark the state for deletion")
	} else {
		d.Log.Info("marked the state of this host for deletion")
	}

	d.Stop(reason)
}

// rememberMembers stores the addresses of the other hosts. It must be called while this host is still in the cluster
// state. Of any two hosts that leave at the same time, the first then knows the second, so they do not bootstrap
// separate clusters afterwards.
func (d *Departure) rememberMembers() {
	if d.Ledger.ID() == "" { // A repeated reset keeps the earlier list.
		return
	}

	err := disk.WriteJSON(filepath.Join(d.State, stored.FormerMembersFile), d.Ledger.Members())
	if err != nil {
		d.Log.WithError(err).Warn("cannot store the list of former members; this host may bootstrap a second cluster at its next start")
	}
}

// FormerMembers returns the addresses in stored.FormerMembersFile, or nil if this host has not left a cluster.
func FormerMembers(state string) (out []netip.AddrPort) {
	b, err := os.ReadFile(filepath.Join(state, stored.FormerMembersFile))
	if err != nil || json.Unmarshal(b, &out) != nil {
		return nil
	}

	return out
}
