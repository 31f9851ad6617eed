package cli

import (
	"context"
	"errors"
	"fmt"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"time"

	"github.com/isthmus-net/isthmus/driver"
	"github.com/isthmus-net/isthmus/internal/cluster"
	"github.com/isthmus-net/isthmus/internal/engine"
	"github.com/isthmus-net/isthmus/internal/ledger"
	"github.com/isthmus-net/isthmus/internal/problem"
	"github.com/isthmus-net/isthmus/plugin/config"
	"github.com/isthmus-net/isthmus/plugin/report"
)

// leaderTimeout is how long uninstall waits for the plugin to start or for an election to end.
const leaderTimeout = 20 * time.Second

// findMember returns the installation that represents this host in a cluster, or nil. A daemon without an identity has left
// already, and would join again if it were started.
func (u *uninstallation) findMember(ctx context.Context) *daemon {
	var best *daemon
	for _, d := range u.daemons {
		if s, err := d.status(ctx); err == nil && s.Ready {
			return d
		}

		isBetter := best == nil || (best.socket == "" && d.socket != "")
		if d.hasIdentity() && isBetter {
			best = d
		}
	}
	return best
}

func (u *uninstallation) leavePlan(ctx context.Context) string {
	s, err := u.member.status(ctx)
	switch {
	case u.member.socket == "":
		return fmt.Sprintf("start %s if possible, and leave the cluster", u.member)
	case err == nil && s.Ready && !removedFromCluster(s) && len(otherMembers(s)) == 0:
		return "delete the cluster, because this is its only host"
	}
	return "leave the cluster"
}

func otherMembers(s report.Status) []cluster.Member {
	return slices.DeleteFunc(slices.Clone(s.Members), func(m cluster.Member) bool { return m.ID == s.Host || m.State == cluster.Left })
}

// removedFromCluster reports whether the cluster has removed this host or rejected it as a clone. In both cases there
// is nothing to leave.
func removedFromCluster(s report.Status) bool {
	return s.Ledger.Refused == cluster.Forgotten || s.Ledger.Refused == cluster.Clone
}

// leaveObstacle returns why a host cannot leave its cluster now, or nil.
func leaveObstacle(s report.Status) error {
	others := otherMembers(s)
	switch {
	case !s.Ready && len(s.Problems) > 0:
		return errors.New(strings.TrimSuffix(s.Problems[0].Cause, "."))
	case !s.Ready:
		return errors.New("isthmus is not ready")
	case s.Cluster == "" || removedFromCluster(s):
		return nil
	case !s.Ledger.Reachable:
		return errors.New("it cannot reach a quorum")
	case s.Ledger.Role == ledger.Voter && len(others) > 0 && !slices.ContainsFunc(others, func(m cluster.Member) bool { return m.State == cluster.Alive }):
		return errors.New("it is the only voter, and no other host is reachable to take over the cluster state")
	}
	return nil
}

func cannotLeave(obstacle error) error {
	if obstacle == nil {
		return nil
	}
	return fmt.Errorf("this host cannot leave the cluster: %w. Correct that (`isthmus doctor` shows how), or add --force to uninstall without informing the other hosts", obstacle)
}

// prepareLeave starts the member if necessary, and returns why it cannot leave, or nil. If it cannot, a daemon that was
// stopped is stopped again.
func (u *uninstallation) prepareLeave(ctx context.Context) (obstacle error) {
	d := u.member
	if d == nil {
		return nil
	}
	if d.socket == "" {
		if err := d.start(ctx, u.docker); err != nil {
			return err
		}
		defer func() {
			if !u.force && (obstacle != nil || ctx.Err() != nil) {
				obstacle = errors.Join(obstacle, d.stop(context.WithoutCancel(ctx), u.docker))
			}
		}()
	}
	check := func() bool {
		var s report.Status
		if s, obstacle = d.status(ctx); obstacle == nil {
			obstacle = leaveObstacle(s)
		}
		if _, left := problem.Find(s.Problems, problem.LeftCluster); left { // An interrupted run has just finished leaving.
			obstacle = nil
		}
		return obstacle == nil
	}
	if !check() {
		fmt.Fprintln(u.out, "Waiting for the cluster.")
		poll(ctx, leaderTimeout, check)
	}
	return obstacle
}

// leave removes the host from the cluster. With --force, a failure is not an error, and only adds a note on how to
// clean up on the other hosts.
func (u *uninstallation) leave(ctx context.Context, obstacle error) error {
	s, _ := u.member.status(ctx)
	if removedFromCluster(s) {
		return nil
	}
	if obstacle == nil {
		fmt.Fprintln(u.out, "Leaving the cluster.")
		plugin := clientOf(u.member.socket)
		if s.Ready {
			obstacle = u.forgetOrphans(ctx, plugin)
		}
		if obstacle == nil {
			obstacle = plugin.Post(ctx, "leave", struct{}{}, new(report.LeaveResult))
		}
	}
	switch {
	case obstacle == nil || ctx.Err() != nil:
		u.departed = append(u.departed, u.member)
		return ctx.Err()
	case !u.force && errors.Is(obstacle, errInterrupted):
		return errInterrupted
	case !u.force:
		return cannotLeave(obstacle)
	}
	host := s.Host.Short()
	if host == "" {
		name, _ := os.ReadFile(filepath.Join(u.member.state, config.NameFile))
		host = strings.TrimSpace(string(name))
	}
	u.note("This host did not leave the cluster: %v.", obstacle)
	// This machine may be a copy of a member that is still running, so the user has to check first.
	u.note("If the cluster has other hosts, restore their quorum if necessary, and check there that `isthmus members` lists this host as failed. "+
		"Only then run `isthmus node rm %s --dead --force` there to free its addresses.", quote(host))
	return nil
}

// checkNotRejoined fails if a plugin was restarted between leaving and being stopped. Such a plugin joins the cluster
// again under a new identity.
func (u *uninstallation) checkNotRejoined() error {
	for _, d := range u.departed {
		if d.hasIdentity() && !u.force {
			return fmt.Errorf("%s was restarted in the meantime, and may have joined the cluster again", d)
		}
	}

	return nil
}

// forgetOrphans drops the networks that Docker removed while the plugin was not running. The plugin would refuse to leave
// with them.
func (u *uninstallation) forgetOrphans(ctx context.Context, plugin *Client) error {
	if u.docker == nil {
		return nil
	}
	var held []driver.NetworkStatus
	if err := plugin.Get(ctx, "networks", &held); err != nil {
		return err
	}
	present, err := u.docker.Networks(ctx)
	if err != nil {
		return err
	}
	for _, n := range held {
		for _, id := range n.Docker {
			if slices.ContainsFunc(present, func(p engine.Network) bool { return p.ID == id }) {
				continue
			}
			// A failure is harmless if the plugin has just removed the network itself. Otherwise the leave request
			// fails and names the network.
			_ = plugin.Post(ctx, "networks/forget", report.ForgetRequest{What: id}, new(report.ForgetResult))
		}
	}
	return nil
}
