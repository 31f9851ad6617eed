package plugin

import (
	"context"
	"errors"
	"fmt"
	"slices"
	"strings"
	"time"

	"github.com/isthmus-net/isthmus/driver"
	"github.com/isthmus-net/isthmus/internal/notify"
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

// leave handles isthmus leave. It succeeds if this host has already left.
func (s *server) leave(ctx context.Context, _ struct{}) (report.LeaveResult, error) {
	if _, reason := s.gate.Current(); errors.Is(reason, errLeft) {
		return report.LeaveResult{}, stored.Erase(s.cfg.State)
	}

	n, err := s.gate.Wait(ctx)
	if err != nil {
		return report.LeaveResult{}, err
	}

	if err := n.leave(ctx); err != nil {
		return report.LeaveResult{}, fmt.Errorf("leave: %w", err)
	}

	return report.LeaveResult{}, s.awaitNext(ctx, n)
}

// leave releases everything that this host holds in the cluster and stops the instance. It removes the local copies of
// shared networks, and fails if the host has any other network. After a failure, the shared networks are created again.
func (n *instance) leave(ctx context.Context) (failed error) {
	if c := n.driver.AttachedContainers(ctx); c > 0 {
		return fmt.Errorf("%d local containers are attached to isthmus networks; remove the containers first", c)
	}
	if err := n.awaitLeader(ctx); err != nil {
		return err
	}

	resume, err := n.everywhere.Pause(ctx)
	if err != nil {
		return err
	}
	defer func() {
		if failed != nil {
			resume()
		}
	}()

	if err := n.withdrawNetworks(ctx); err != nil {
		return err
	}

	n.log.Info("removed the shared networks from this host")

	if err := n.leaveClusterState(ctx); err != nil {
		return err
	}

	n.retire(ctx, errLeft)

	return nil
}

// awaitLeader waits until the cluster, if there is one, has admitted this run of the plugin.
func (n *instance) awaitLeader(ctx context.Context) error {
	ctx, cancel := context.WithTimeout(ctx, leaveTimeout)
	defer cancel()

	for {
		st := n.ledger.Status()

		switch {
		case n.ledger.ID() == "", st.Reachable && st.Fresh:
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
func (n *instance) withdrawNetworks(ctx context.Context) error {
	// Only the driver knows a network that Docker was creating when the plugin was killed.
	shared := slices.Concat(n.everywhere.LocalNetworks(), n.driver.SharedNetworks())
	slices.Sort(shared)
	shared = slices.Compact(shared)

	if err := n.checkNoNetworksExcept(shared); err != nil {
		return err
	}
	if err := retryWhileInUse(ctx, func() error { return n.handOverShared(ctx) }); err != nil {
		return err
	}
	if err := n.everywhere.Withdraw(ctx, shared); err != nil {
		return err
	}

	// If the plugin was killed during an earlier attempt, it has missed some of Docker's calls.
	for _, id := range shared {
		if _, err := n.forget(ctx, report.ForgetRequest{What: id}); err != nil && !errors.Is(err, driver.ErrNoNetwork) {
			return err
		}
	}
	for _, network := range n.ledger.State().Shared() {
		for _, pool := range network.Pools {
			if err := n.ipam.Forget(ctx, pool); err != nil {
				return err
			}
		}
	}

	return nil
}

// checkNoNetworksExcept returns an error that lists the Docker networks that the user has to remove.
func (n *instance) checkNoNetworksExcept(allowed []string) error {
	var names, ids []string

	for _, network := range n.driver.HeldNetworks() {
		for _, id := range network.Docker {
			if slices.Contains(allowed, id) {
				continue
			}

			name := n.networkNames.displayNames([]string{id})[0]
			names = append(names, fmt.Sprintf("%s (%s)", name, report.PoolsText(network.Pools)))
			ids = append(ids, report.DockerText([]string{id})) // The command uses IDs, because a name can contain any text.
		}
	}

	if len(ids) == 0 {
		return nil
	}

	return fmt.Errorf("this host still has the networks %s; run `docker network rm %s` first, and `isthmus networks forget` for networks that no longer exist in Docker",
		strings.Join(names, ", "), strings.Join(ids, " "))
}

// leaveClusterState releases the addresses, the networks, the vote and the membership of this host.
func (n *instance) leaveClusterState(ctx context.Context) error {
	ctx, cancel := context.WithTimeout(ctx, time.Minute)
	defer cancel()

	n.rememberMembers()
	n.dhcp.releaseAll(ctx)

	if err := n.ipam.Leave(ctx); err != nil {
		return err
	}

	return retryWhileInUse(ctx, func() error {
		if len(n.driver.HeldNetworks()) > 0 {
			return errors.New("a network was created in the meantime; run the command again")
		}
		if err := n.detachNetworks(ctx); err != nil {
			return err
		}

		return n.ledger.Leave(ctx)
	})
}

// retire gives up the identity of this host and stops the instance. The server then deletes the state, at the latest
// when the plugin next starts. retire cannot be canceled, because the cluster no longer knows the identity.
func (n *instance) retire(ctx context.Context, reason error) {
	ctx, cancel := context.WithTimeout(context.WithoutCancel(ctx), gossipLeaveTimeout)
	defer cancel()

	n.log.Info("giving up the identity of this host")
	n.bgp.withdraw()

	if !isRejected(n.ledger.Status()) {
		if err := n.gossip.Leave(ctx); err != nil {
			n.log.WithError(err).Warn("not all members were notified that this host is leaving; the remaining members will report it as failed")
		}
		n.log.Info("announced that this host is leaving")
	}

	if err := stored.Discard(n.cfg.State); err != nil {
		n.log.WithError(err).Warn("cannot mark the state for deletion")
	} else {
		n.log.Info("marked the state of this host for deletion")
	}

	n.stop(reason)
}
