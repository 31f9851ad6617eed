package membership

import (
	"context"
	"errors"
	"fmt"
	"strings"
	"time"

	"github.com/sirupsen/logrus"

	"github.com/isthmus-net/isthmus/internal/cluster"
	"github.com/isthmus-net/isthmus/internal/ledger"
	"github.com/isthmus-net/isthmus/internal/notify"
	"github.com/isthmus-net/isthmus/plugin/diagnosis"
	"github.com/isthmus-net/isthmus/plugin/report"
)

// Connectivity looks for evidence that hosts are still running.
type Connectivity interface {
	CheckUnderlay() error
	CheckLost(ctx context.Context, hosts []ledger.Server) error
}

// ClusterState reads and changes the cluster state.
type ClusterState interface {
	State() *cluster.State
	Propose(ctx context.Context, c cluster.Command) (cluster.Result, error)
}

// Recovery guards the commands that treat other hosts as permanently lost, and that cause damage if those hosts are still
// running.
type Recovery struct {
	Self          cluster.HostID
	Ledger        ClusterState
	Connectivity  Connectivity
	Members       func() []cluster.Member
	Streams       func() []cluster.Stream
	InheritShared func(ctx context.Context, departing cluster.HostID) error
	Log           logrus.FieldLogger
}

// Rebuild rebuilds the cluster state from the remaining hosts or from a backup, if the guard allows it.
type Rebuild func(context.Context, ledger.Guard) (ledger.Report, error)

// gossipWaitTimeout is how long these commands wait for gossip to detect a host that has just failed.
const gossipWaitTimeout = 30 * time.Second

// Run rebuilds the cluster state. Unless force is set, it fails if the existing cluster may still be running on
// other hosts.
func (r *Recovery) Run(ctx context.Context, do Rebuild, force bool) (ledger.Report, error) {
	if force {
		return do(ctx, nil)
	}
	return r.runGuarded(ctx, do, func([]ledger.Server) error { return nil })
}

var errDryRun = errors.New("dry run")

// DryRun performs the same checks as Run. If they pass, it returns the voters that would be treated as lost,
// and changes nothing.
func (r *Recovery) DryRun(ctx context.Context, do Rebuild) (report.RecoveryPlan, error) {
	out := report.RecoveryPlan{Lost: []string{}}
	_, err := r.runGuarded(ctx, do, func(lost []ledger.Server) error {
		for _, v := range lost {
			out.Lost = append(out.Lost, v.Name)
		}
		return errDryRun
	})
	if errors.Is(err, errDryRun) {
		err = nil
	}

	return out, err
}

// runGuarded runs a recovery if the unresponsive voters appear to be lost and the final check, last, returns nil.
func (r *Recovery) runGuarded(ctx context.Context, do Rebuild, last func(lost []ledger.Server) error) (done ledger.Report, err error) {
	const harm = "two independent copies of the cluster state would allocate the same addresses"
	if err := r.Connectivity.CheckUnderlay(); err != nil { // the leader may still appear reachable for a few seconds
		return done, safetyError(err, harm)
	}

	err = retryWhileGossipAlive(ctx, func() (err error) {
		done, err = do(ctx, func(ctx context.Context, unresponsive []ledger.Server) error {
			if why := r.Connectivity.CheckLost(ctx, unresponsive); why != nil {
				return safetyError(why, harm)
			}
			return last(unresponsive)
		})

		return err
	})

	return done, err
}

// checkDead returns an error if h shows any sign of life, so that its addresses are not reassigned. It skips a replaced
// host, because any response would come from its successor.
func (r *Recovery) checkDead(ctx context.Context, h cluster.Host) error {
	if h.Replaced != "" {
		return nil
	}

	return retryWhileGossipAlive(ctx, func() error {
		if why := r.Connectivity.CheckLost(ctx, []ledger.Server{{Host: h.ID, Name: h.Name, Address: h.Address}}); why != nil {
			return safetyError(why, "other hosts would reuse the addresses of its containers")
		}
		return nil
	})
}

func safetyError(why error, harm string) error {
	period := "."
	if strings.HasSuffix(why.Error(), ".") { // a wrapped problem is already a full sentence
		period = ""
	}

	return fmt.Errorf("%w%s Nothing was changed, because %s; use --force only if you are sure that the hosts are permanently lost", why, period, harm)
}

// retryWhileGossipAlive calls try until it returns anything other than a diagnosis.GossipAliveError, for at most
// gossipWaitTimeout.
func retryWhileGossipAlive(ctx context.Context, try func() error) error {
	for start := time.Now(); ; {
		err := try()
		if !errors.As(err, new(diagnosis.GossipAliveError)) {
			return err
		}
		if time.Since(start) > gossipWaitTimeout || !notify.Wait(ctx, nil, time.Second) {
			return err
		}
	}
}
