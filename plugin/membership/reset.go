package membership

import (
	"context"
	"errors"
	"fmt"
	"slices"
	"strings"
	"time"

	"github.com/isthmus-net/isthmus/driver/kernel"
	"github.com/isthmus-net/isthmus/internal/cluster"
	"github.com/isthmus-net/isthmus/internal/ledger"
	"github.com/isthmus-net/isthmus/internal/notify"
	"github.com/isthmus-net/isthmus/plugin/report"
	"github.com/isthmus-net/isthmus/plugin/stored"
)

// Reset removes the networks of this host, releases its resources in the cluster if the cluster is reachable, and stops
// the instance. The server then deletes the state.
func (d *Departure) Reset(ctx context.Context, req report.ResetRequest) (report.ResetResult, error) {
	if !req.Force {
		if err := d.checkReset(ctx); err != nil {
			return report.ResetResult{}, err
		}
	}

	hadLeader := d.Ledger.Status().Reachable // check first: resigning leaves a voter briefly without a leader
	if err := d.resign(ctx); err != nil && !req.Force {
		return report.ResetResult{}, err
	}
	if err := ctx.Err(); err != nil {
		return report.ResetResult{}, fmt.Errorf("reset: %w", err)
	}

	// The remaining steps cannot be undone, so they continue even if the user cancels the command.
	ctx, cancel := context.WithTimeout(context.WithoutCancel(ctx), time.Minute)
	defer cancel()

	d.Log.Warn("resetting this host")
	resume := d.pauseEverywhere(ctx)
	d.ReleaseDHCP(ctx) // while the interfaces to the LANs still exist

	if err := d.Driver.Reset(ctx); err != nil {
		resume()
		return report.ResetResult{}, fmt.Errorf("reset: %w", err)
	}

	d.Log.Info("removed the kernel objects of this host")
	d.rememberMembers()

	var failures []string
	if !isRejected(d.Ledger.Status()) {
		failures = d.releaseResources(ctx, hadLeader)
	}

	d.retire(ctx, ErrReset)

	return report.ResetResult{Left: failures}, nil
}

// pauseEverywhere keeps the old identity from creating the shared networks again. It gives up after a short time,
// because a reset must work even if Docker hangs.
func (d *Departure) pauseEverywhere(ctx context.Context) (resume func()) {
	ctx, cancel := context.WithTimeout(ctx, 10*time.Second)
	defer cancel()

	resume, err := d.Everywhere.Pause(ctx)
	if err != nil {
		return func() {}
	}

	return resume
}

// checkReset rejects a reset if containers are attached or if the cluster would lose its only voter.
func (d *Departure) checkReset(ctx context.Context) error {
	if c := d.Driver.AttachedContainers(ctx); c > 0 {
		return fmt.Errorf("reset: %d local containers are attached to isthmus networks; stop them, or disconnect them with `isthmus reset --force`", c)
	}

	if st := d.Ledger.Status(); st.Role == ledger.Voter && st.Quorum.Voters == 1 {
		var others []string
		for _, h := range d.Ledger.State().Hosts {
			if h.ID != d.Self && !h.Tombstone && h.Session != 0 {
				others = append(others, h.Name)
			}
		}

		if len(others) > 0 {
			slices.Sort(others)
			return fmt.Errorf("reset: this host is the only voter in a cluster with %s, which could no longer create networks without it; use --force to reset anyway", strings.Join(others, ", "))
		}
	}

	return nil
}

// isRejected reports whether the cluster rejects this host. Such a host holds nothing in the cluster, and other hosts
// ignore its messages.
func isRejected(st ledger.Status) bool {
	return st.Refused == cluster.Forgotten || st.Refused == cluster.Clone
}

// resign hands over the voter role before anything is removed. Otherwise the reset host would count as a failed voter
// until a quorum replaces it. resign fails if the handover fails and the other voters have no quorum without this host.
func (d *Departure) resign(ctx context.Context) error {
	if st := d.Ledger.Status(); st.Role != ledger.Voter || st.Quorum.Voters == 1 || isRejected(st) {
		return nil
	}

	ctx, cancel := context.WithTimeout(ctx, resignTimeout)
	defer cancel()

	if err := d.Ledger.Resign(ctx); err != nil {
		d.Log.WithError(err).Warn("cannot hand over the voter role; this host remains a voter")
		return checkQuorumWithout(d.Self, d.Ledger.Status(), d.Gossip.Members())
	}

	return nil
}

// checkQuorumWithout returns an error if the other voters would have no quorum without this host. If there is a leader,
// its view of which voters are healthy is used. During an election, the view of gossip is used, provided that this host
// reaches a quorum. Otherwise this host may be the partitioned one, so every voter that has not left counts as
// available.
func checkQuorumWithout(host cluster.HostID, st ledger.Status, members []cluster.Member) error {
	states := map[cluster.HostID]cluster.MemberState{}
	for _, m := range members {
		states[m.ID] = m.State
	}

	others := slices.DeleteFunc(slices.Clone(st.Voters), func(v ledger.Server) bool { return v.Host == host || v.Suffrage != ledger.Voting })
	alive := 1 // this host
	for _, v := range others {
		if states[v.Host] == cluster.Alive {
			alive++
		}
	}

	var missing []string
	for _, v := range others {
		failed := !v.Healthy
		if !st.Reachable {
			failed = alive >= st.Quorum.Needed && states[v.Host] == cluster.Failed
		}
		if failed || states[v.Host] == cluster.Left {
			missing = append(missing, v.Name)
		}
	}

	remain := len(others) - len(missing)
	if remain >= st.Quorum.Needed {
		return nil
	}

	remedy := "try again when `isthmus status` shows a leader"
	if len(missing) > 0 {
		slices.Sort(missing)
		remedy = "try again when the voters " + strings.Join(missing, ", ") + " are back online or have been replaced"
	}

	return fmt.Errorf("reset: this host is a voter, and without it only %d of %d voters would be available (quorum is %d), so the cluster could no longer create networks; %s, or use --force to reset anyway",
		remain, st.Quorum.Voters, st.Quorum.Needed, remedy)
}

// releaseResources removes this host and everything it holds from the cluster state, and returns the messages of the
// steps that failed. hadLeader indicates that the host could reach a leader a moment ago.
func (d *Departure) releaseResources(ctx context.Context, hadLeader bool) (failures []string) {
	for _, p := range d.IPAM.Status() {
		if err := d.IPAM.Forget(ctx, p.Pool); err != nil {
			failures = append(failures, err.Error())
		}
	}

	if err := d.IPAM.Drain(); err != nil { // Drain keeps addresses that a container is about to use
		d.Log.WithError(err).Debug("cannot release all address blocks")
	}

	for start := time.Now(); ; {
		err := d.leaveWithLeases(ctx, start.Add(leaveTimeout))
		if err == nil {
			return failures
		}

		why, refused := errors.AsType[*cluster.Refusal](err)
		timeout := leaderlessLeaveTimeout

		hadLeader = hadLeader || d.Ledger.Status().Reachable
		if hadLeader {
			timeout = leaveTimeout
		}

		isFinal := refused && why.Code != cluster.InUse
		if isFinal || time.Since(start) >= timeout || !notify.Wait(ctx, nil, leaveRetryInterval) {
			return append(failures, err.Error())
		}
	}
}

// leaveWithLeases removes this host from the cluster state. One command releases all its leases, however many there are.
func (d *Departure) leaveWithLeases(ctx context.Context, until time.Time) error {
	ctx, cancel := context.WithDeadline(ctx, until)
	defer cancel()

	if err := d.detachNetworks(ctx); err != nil {
		return err
	}

	_, err := d.Ledger.Propose(ctx, cluster.Command{Leave: &cluster.Leave{}})

	return err
}

// Kernel removes the objects of isthmus.
type Kernel interface {
	Dump(ctx context.Context) (kernel.State, error)
	Do(ctx context.Context, ops []kernel.Op) error
	SetFastLinks(ctx context.Context, links []kernel.FastLink) ([]kernel.FastLink, error)
}

// ResetOffline resets a host without an instance. It removes all isthmus objects from the kernel and deletes the state.
func ResetOffline(ctx context.Context, k Kernel, state string) error {
	have, err := k.Dump(ctx)
	if err != nil {
		return fmt.Errorf("reset: %w", err)
	}
	if err := k.Do(ctx, kernel.Diff(have, kernel.State{}, kernel.Options{})); err != nil {
		return fmt.Errorf("reset: %w", err)
	}
	if _, err := k.SetFastLinks(ctx, nil); err != nil {
		return fmt.Errorf("reset: %w", err)
	}

	return stored.Erase(state)
}
