package plugin

import (
	"bytes"
	"context"
	"errors"
	"fmt"
	"io"
	"net/http"
	"net/netip"
	"slices"
	"strings"
	"time"

	"github.com/isthmus-net/isthmus/internal/cluster"
	"github.com/isthmus-net/isthmus/internal/ledger"
	"github.com/isthmus-net/isthmus/internal/notify"
	"github.com/isthmus-net/isthmus/internal/problem"
	"github.com/isthmus-net/isthmus/plugin/report"
	"github.com/isthmus-net/isthmus/plugin/underlay"
)

// This file implements the commands that treat other hosts as permanently lost, and that cause damage if those hosts
// are still running.

// gossipWaitTimeout is how long these commands wait for gossip to detect a host that has just failed.
const gossipWaitTimeout = 30 * time.Second

// recoveryFunc runs recover or restore on an instance.
type recoveryFunc func(context.Context, ledger.Guard) (ledger.Report, error)

// addRecoveryHandlers registers the handlers for recover, restore and backup.
func (s *server) addRecoveryHandlers(mux *http.ServeMux) {
	s.addRecoveryHandler(mux, "recover", func(n *instance, _ []byte) recoveryFunc { return n.ledger.Recover })
	s.addRecoveryHandler(mux, "restore", (*instance).restore)
	mux.HandleFunc("GET "+report.Path+"backup", func(w http.ResponseWriter, r *http.Request) {
		n, err := s.gate.Wait(r.Context())
		var b bytes.Buffer
		if err == nil {
			err = n.ledger.Backup(r.Context(), &b)
		}
		if err != nil {
			encodeError(w, err)
			return
		}
		w.Header().Set("Content-Type", "application/json")
		_, _ = b.WriteTo(w)
	})
}

// addRecoveryHandler registers the handlers for a request that rebuilds the cluster state, and for its dry run. They
// have no overall timeout, because the cluster state may be large. Each step that waits has its own timeout.
func (s *server) addRecoveryHandler(mux *http.ServeMux, name string, of func(n *instance, body []byte) recoveryFunc) {
	handle := func(path string, fn func(*instance, *http.Request, recoveryFunc) (any, error)) {
		mux.HandleFunc("POST "+report.Path+path, func(w http.ResponseWriter, r *http.Request) {
			var n *instance
			var done any
			body, err := io.ReadAll(io.LimitReader(r.Body, report.MaxBackup))
			if err == nil {
				n, err = s.gate.Wait(r.Context())
			}
			if err == nil {
				done, err = fn(n, r, of(n, body))
			}
			if err != nil {
				s.log.WithField("request", r.URL.Path).WithError(err).Warn("API request failed")
				encodeError(w, err)
				return
			}
			encodeReport(w, done)
		})
	}
	handle(name, func(n *instance, r *http.Request, do recoveryFunc) (any, error) {
		return n.runRecovery(r.Context(), do, r.URL.Query().Has("force"))
	})
	handle(name+"/rehearse", func(n *instance, r *http.Request, do recoveryFunc) (any, error) { return n.dryRun(r.Context(), do) })
}

func (n *instance) restore(backup []byte) recoveryFunc {
	return func(ctx context.Context, guard ledger.Guard) (ledger.Report, error) {
		return n.ledger.Restore(ctx, bytes.NewReader(backup), guard)
	}
}

// runRecovery rebuilds the cluster state. Unless force is set, it fails if the existing cluster may still be running on
// other hosts.
func (n *instance) runRecovery(ctx context.Context, do recoveryFunc, force bool) (ledger.Report, error) {
	if force {
		return do(ctx, nil)
	}
	return n.runGuarded(ctx, do, func([]ledger.Server) error { return nil })
}

var errDryRun = errors.New("dry run")

// dryRun performs the same checks as runRecovery. If they pass, it returns the voters that would be treated as lost,
// and changes nothing.
func (n *instance) dryRun(ctx context.Context, do recoveryFunc) (report.RecoveryPlan, error) {
	out := report.RecoveryPlan{Lost: []string{}}
	_, err := n.runGuarded(ctx, do, func(lost []ledger.Server) error {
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
func (n *instance) runGuarded(ctx context.Context, do recoveryFunc, last func(lost []ledger.Server) error) (done ledger.Report, err error) {
	const harm = "two independent copies of the cluster state would allocate the same addresses"
	if own := n.linkProblems(); len(own) > 0 { // the leader may still appear reachable for a few seconds
		return done, safetyError(isolatedError(own[0]), harm)
	}
	err = retryWhileGossipAlive(ctx, func() (err error) {
		done, err = do(ctx, func(ctx context.Context, unresponsive []ledger.Server) error {
			if why := n.checkLost(ctx, unresponsive); why != nil {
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
func (n *instance) checkDead(ctx context.Context, h cluster.Host) error {
	if h.Replaced != "" {
		return nil
	}
	return retryWhileGossipAlive(ctx, func() error {
		if why := n.checkLost(ctx, []ledger.Server{{Host: h.ID, Name: h.Name, Address: h.Address}}); why != nil {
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

func isolatedError(p problem.Problem) error {
	return fmt.Errorf("this host has lost connectivity, so the other hosts may still be healthy: %w", p)
}

// gossipAliveError rejects a recovery when gossip is the only source that still reports the hosts as alive.
type gossipAliveError struct{ error }

// retryWhileGossipAlive calls try until it returns anything other than a gossipAliveError, for at most
// gossipWaitTimeout.
func retryWhileGossipAlive(ctx context.Context, try func() error) error {
	for start := time.Now(); ; {
		err := try()
		if !errors.As(err, new(gossipAliveError)) || time.Since(start) > gossipWaitTimeout || !notify.Wait(ctx, nil, time.Second) {
			return err
		}
	}
}

// checkLost probes the hosts and returns an error if there is evidence that they are not lost.
func (n *instance) checkLost(ctx context.Context, hosts []ledger.Server) error {
	if len(hosts) == 0 {
		return nil
	}
	gossipAddrs, addrs := n.hosts.addresses(), map[cluster.HostID]netip.AddrPort{}
	for _, h := range hosts {
		if addrs[h.Host] = h.Address; gossipAddrs[h.Host].IsValid() {
			addrs[h.Host] = gossipAddrs[h.Host]
		}
	}
	results := n.probeHosts(ctx, addrs)
	if err := ctx.Err(); err != nil { // the hosts did not get enough time to respond
		return err
	}
	s := n.clusterFacts(ledger.Status{}, n.gossip.Members(), results)
	for _, h := range hosts { // a host that restores a backup may not know any of them from gossip
		if !slices.ContainsFunc(s.expected, func(m cluster.Member) bool { return m.ID == h.Host }) {
			s.expected = append(s.expected, cluster.Member{ID: h.Host, Address: addrs[h.Host], State: cluster.Failed, Info: cluster.HostInfo{Name: h.Name}})
		}
	}
	return s.verifyLost(hosts)
}

var livenessDescriptions = map[underlay.Liveness]string{
	underlay.AnswersARP:  "its address responds on the LAN",
	underlay.AnswersPing: "it responds to ping",
	underlay.PortClosed:  "the machine responds, although isthmus does not",
	underlay.Rejected:    "it responds, but rejects this host",
	underlay.Responding:  "it responds",
}

// verifyLost returns nil only if none of the hosts responds although this host has working connectivity to them.
func (s clusterFacts) verifyLost(hosts []ledger.Server) error {
	var responding, aliveInGossip []string
	for _, h := range hosts {
		if result := livenessDescriptions[s.liveness.Hosts[h.Host].Liveness]; result != "" {
			responding = append(responding, fmt.Sprintf("%s is still running: %s", h.Name, result))
		}
		if slices.ContainsFunc(s.expected, func(m cluster.Member) bool { return m.ID == h.Host && m.State == cluster.Alive }) {
			aliveInGossip = append(aliveInGossip, h.Name)
		}
	}
	if len(responding) > 0 {
		return fmt.Errorf("%s; run `isthmus doctor` on that host, or shut it down permanently", strings.Join(responding[:min(len(responding), 5)], "; "))
	}
	if p, ok := problem.Find(s.isolationProblems(), problem.LinkDown, problem.AddressLost, problem.RouterSilent); ok {
		return isolatedError(p)
	}
	for _, p := range s.routeProblems() {
		if slices.ContainsFunc(hosts, func(h ledger.Server) bool { return p.About(h.Host) }) {
			return isolatedError(p)
		}
	}
	if len(aliveInGossip) > 0 {
		return gossipAliveError{fmt.Errorf("gossip still reports %s as alive; restore connectivity, or try again in a minute", cluster.FormatList(aliveInGossip))}
	}
	return nil
}
