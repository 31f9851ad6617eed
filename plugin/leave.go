package plugin

import (
	"context"
	"errors"
	"fmt"
	"net/http"
	"slices"
	"strings"
	"time"

	"github.com/isthmus-net/isthmus/driver"
	"github.com/isthmus-net/isthmus/driver/kernel"
	"github.com/isthmus-net/isthmus/internal/cluster"
	"github.com/isthmus-net/isthmus/internal/ledger"
	"github.com/isthmus-net/isthmus/internal/notify"
	"github.com/isthmus-net/isthmus/plugin/report"
)

// addLeaveHandlers registers the requests that remove a host or a network from the cluster.
func (s *server) addLeaveHandlers(mux *http.ServeMux) {
	mux.HandleFunc("POST "+report.Path+"node/rm", post(s, 60*time.Second, withInstance((*instance).remove)))
	mux.HandleFunc("POST "+report.Path+"leave", post(s, 60*time.Second, withInstance((*instance).leave)))
	mux.HandleFunc("POST "+report.Path+"reset", post(s, 80*time.Second, (*server).reset))
	mux.HandleFunc("POST "+report.Path+"networks/forget", post(s, 30*time.Second, withInstance((*instance).forget)))
}

// remove permanently removes another host from the cluster.
func (n *instance) remove(ctx context.Context, req report.RemoveRequest) (report.RemoveResult, error) {
	before := n.ledger.State()
	h, err := findHost(before, n.gossip.Members(), req.What, req.Dead)
	if err != nil {
		return report.RemoveResult{}, badRequest{fmt.Errorf("remove host: %w", err)}
	}
	if h.ID == n.id {
		return report.RemoveResult{}, badRequest{fmt.Errorf("remove host %s: a host cannot remove itself; use `isthmus leave`", h.Name)}
	}
	if req.Dead && !req.Force {
		if err := n.checkDead(ctx, h); err != nil {
			return report.RemoveResult{}, fmt.Errorf("remove host %s: %w", h.Name, err)
		}
	}
	res, err := n.ledger.Propose(ctx, cluster.Command{Forget: &cluster.Forget{Host: h.ID, Dead: req.Dead}})
	if err != nil {
		return report.RemoveResult{}, fmt.Errorf("remove host %s: %w", h.Name, err)
	}
	r := report.RemoveResult{Host: h.ID, Name: h.Name, Freed: []cluster.Lease{}, Quarantine: report.NonNil(res.Leases)}
	for l := range before.Leases.OfHost(h.ID) {
		if !slices.ContainsFunc(res.Leases, func(k cluster.Lease) bool { return k.ID == l.ID }) {
			r.Freed = append(r.Freed, l)
		}
	}
	slices.SortFunc(r.Freed, func(a, b cluster.Lease) int { return a.Block.Addr().Compare(b.Block.Addr()) })
	n.log.WithField("peer", h.Name).WithField("id", h.ID).Warn("host removed from the cluster")
	return r, nil
}

// findHost looks up a host by name or ID, preferring members over removed hosts. If several removed hosts match, it
// returns any of them, because removing a host again has no effect. The exception is dead, which frees the addresses
// reserved for that host and therefore requires a unique match.
func findHost(r *cluster.State, members []cluster.Member, what string, dead bool) (cluster.Host, error) {
	if what == "" {
		return cluster.Host{}, errors.New("specify a host by name or ID")
	}
	found := r.HostsByCurrentName(what, members)
	switch {
	case len(found) == 1, len(found) > 1 && found[0].Tombstone != found[1].Tombstone, len(found) > 1 && found[0].Tombstone && !dead:
		return found[0], nil
	case len(found) > 1:
		return cluster.Host{}, fmt.Errorf("%s is ambiguous: it matches %s and %s; specify the host ID", what, describeHost(found[0], members), describeHost(found[1], members))
	}
	if slices.ContainsFunc(members, func(m cluster.Member) bool {
		return m.State == cluster.Left && slices.Contains([]string{m.Info.Name, string(m.ID), m.ID.Short()}, what)
	}) {
		return cluster.Host{}, fmt.Errorf("%s has already left the cluster, so there is nothing to remove; `isthmus members` lists it for reference", what)
	}
	var names []string
	for _, h := range r.Hosts {
		if !h.Tombstone && h.Replaced == "" {
			names = append(names, h.Name)
		}
	}
	slices.Sort(names)
	return cluster.Host{}, fmt.Errorf("unknown host %s; the cluster has these hosts: %s", what, strings.Join(names, ", "))
}

// describeHost returns the ID and address of a host, to distinguish it from another host with the same name.
func describeHost(h cluster.Host, members []cluster.Member) string {
	if i := slices.IndexFunc(members, func(m cluster.Member) bool { return m.ID == h.ID }); i >= 0 {
		return fmt.Sprintf("%s (%s)", h.ID, members[i].Address.Addr())
	}
	return string(h.ID)
}

// leave releases everything that this host holds in the cluster and stops the instance. It removes the local copies of
// everywhere=on networks, and fails if the host has any other network.
func (n *instance) leave(ctx context.Context, _ struct{}) (_ report.LeaveResult, failed error) {
	if c := n.driver.AttachedContainers(ctx); c > 0 {
		return report.LeaveResult{}, fmt.Errorf("leave: %d local containers are attached to isthmus networks; remove the containers and their networks first", c)
	}
	resume, err := n.everywhere.Withdraw(ctx)
	defer func() {
		if failed != nil {
			resume()
		}
	}()
	if err != nil {
		return report.LeaveResult{}, fmt.Errorf("leave: %w", err)
	}
	var held, ids []string
	for _, net := range n.driver.HeldNetworks() {
		held = append(held, fmt.Sprintf("%s (%s)", strings.Join(n.networkNames.displayNames(net.Docker), ", "), report.PoolsText(net.Pools)))
		ids = append(ids, strings.ReplaceAll(report.DockerText(net.Docker), ",", " ")) // use IDs in the command, because a name can contain any text
	}
	if len(held) > 0 {
		return report.LeaveResult{}, fmt.Errorf("leave: this host still has the networks %s; run `docker network rm %s` first, and `isthmus networks forget` for networks that no longer exist in Docker",
			strings.Join(held, ", "), strings.Join(ids, " "))
	}
	n.dhcp.releaseAll(ctx)
	if err := n.ipam.Leave(ctx); err != nil {
		return report.LeaveResult{}, fmt.Errorf("leave: %w", err)
	}
	if err := n.ledger.Leave(ctx); err != nil {
		return report.LeaveResult{}, fmt.Errorf("leave: %w", err)
	}
	n.rememberMembers()
	n.bgp.withdraw()
	leaveCtx, cancel := context.WithTimeout(ctx, gossipLeaveTimeout)
	defer cancel()
	if err := n.gossip.Leave(leaveCtx); err != nil {
		n.log.WithError(err).Warn("not all members were notified that this host is leaving; the remaining members will report it as failed")
	}
	n.stop(errLeft)
	return report.LeaveResult{}, nil
}

// readyTimeout is how long a reset waits for the next instance.
const readyTimeout = 15 * time.Second

// reset resets this host and returns once the new instance accepts calls from Docker.
func (s *server) reset(ctx context.Context, req report.ResetRequest) (report.ResetResult, error) {
	old, done, err := s.resetNow(ctx, req)
	if err != nil {
		return done, err
	}
	ctx, cancel := context.WithTimeout(ctx, readyTimeout)
	defer cancel()
	if err := s.gate.WaitNext(ctx, old); err != nil && !errors.Is(err, errLeft) {
		return done, fmt.Errorf("this host was reset, but isthmus is not ready yet: %w", err)
	}
	return done, nil
}

// resetNow resets this host and returns the instance that was running, if any.
func (s *server) resetNow(ctx context.Context, req report.ResetRequest) (*instance, report.ResetResult, error) {
	n, _ := s.gate.Current()
	if n == nil {
		s.opening.Lock()
		defer s.opening.Unlock()
		var reason error
		if n, reason = s.gate.Current(); n == nil {
			done, err := s.resetUnready(ctx, req, reason)
			return nil, done, err
		}
	}
	done, err := n.reset(ctx, req)
	return n, done, err
}

// resetUnready resets this host while no instance is running, which happens when corrupt state prevents one from
// opening.
func (s *server) resetUnready(ctx context.Context, req report.ResetRequest, reason error) (report.ResetResult, error) {
	if !req.Force {
		return report.ResetResult{}, fmt.Errorf("reset: cannot check for attached containers (use --force if there are none), because isthmus is not ready: %w", reason)
	}
	s.log.Warn("resetting this host without loading its state")
	k, err := s.openKernel()
	if err != nil {
		return report.ResetResult{}, fmt.Errorf("reset: %w", err)
	}
	defer closeKernel(k)
	return report.ResetResult{Left: []string{"the host was reset without loading its state: " + reason.Error()}}, resetOffline(ctx, k, s.cfg.State)
}

// reset removes the networks of this host, releases its resources in the cluster if the cluster is reachable, and stops
// the instance. The server then deletes the state.
func (n *instance) reset(ctx context.Context, req report.ResetRequest) (report.ResetResult, error) {
	if !req.Force {
		if err := n.checkReset(ctx); err != nil {
			return report.ResetResult{}, err
		}
	}
	hadLeader := n.ledger.Status().Reachable // check first: resigning leaves a voter briefly without a leader
	if err := n.resign(ctx); err != nil && !req.Force {
		return report.ResetResult{}, err
	}
	n.log.Warn("resetting this host")
	n.dhcp.releaseAll(ctx) // while the interfaces to the LANs still exist
	if err := n.driver.Reset(ctx); err != nil {
		return report.ResetResult{}, fmt.Errorf("reset: %w", err)
	}
	n.rememberMembers()
	n.bgp.withdraw()
	var failures []string
	if !isRejected(n.ledger.Status()) {
		failures = n.releaseResources(ctx, hadLeader)
		leaveCtx, cancel := context.WithTimeout(ctx, gossipLeaveTimeout)
		defer cancel()
		if err := n.gossip.Leave(leaveCtx); err != nil {
			failures = append(failures, err.Error())
		}
	}
	n.stop(errReset)
	return report.ResetResult{Left: failures}, nil
}

// checkReset rejects a reset if containers are attached or if the cluster would lose its only voter.
func (n *instance) checkReset(ctx context.Context) error {
	if c := n.driver.AttachedContainers(ctx); c > 0 {
		return fmt.Errorf("reset: %d local containers are attached to isthmus networks; stop them, or disconnect them with `isthmus reset --force`", c)
	}
	if st := n.ledger.Status(); st.Role == ledger.Voter && st.Quorum.Voters == 1 {
		var others []string
		for _, h := range n.ledger.State().Hosts {
			if h.ID != n.id && !h.Tombstone && h.Session != 0 {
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
func (n *instance) resign(ctx context.Context) error {
	if st := n.ledger.Status(); st.Role != ledger.Voter || st.Quorum.Voters == 1 || isRejected(st) {
		return nil
	}
	ctx, cancel := context.WithTimeout(ctx, resignTimeout)
	defer cancel()
	if err := n.ledger.Resign(ctx); err != nil {
		n.log.WithError(err).Warn("cannot hand over the voter role; this host remains a voter")
		return checkQuorumWithout(n.id, n.ledger.Status(), n.gossip.Members())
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

// These timeouts limit how long the cluster can delay a reset.
const (
	resignTimeout          = 20 * time.Second
	leaveTimeout           = 25 * time.Second // if this host has a leader
	leaderlessLeaveTimeout = 5 * time.Second  // if it has no leader
	gossipLeaveTimeout     = 3 * time.Second
)

// releaseResources removes this host and everything it holds from the cluster state, and returns the messages of the
// steps that failed. hadLeader indicates that the host could reach a leader a moment ago.
func (n *instance) releaseResources(ctx context.Context, hadLeader bool) (failures []string) {
	for _, p := range n.ipam.Status() {
		if err := n.ipam.Forget(ctx, p.Pool); err != nil {
			failures = append(failures, err.Error())
		}
	}
	if err := n.ipam.Drain(); err != nil { // Drain keeps addresses that a container is about to use
		n.log.WithError(err).Debug("cannot release all address blocks")
	}
	for start := time.Now(); ; {
		err := n.proposeAll(ctx, leaveCommands(n.ledger.State(), n.id), start.Add(leaveTimeout))
		if err == nil {
			return failures
		}
		why, refused := errors.AsType[*cluster.Refusal](err)
		timeout := leaderlessLeaveTimeout
		if hadLeader = hadLeader || n.ledger.Status().Reachable; hadLeader {
			timeout = leaveTimeout
		}
		if refused && why.Code != cluster.InUse || time.Since(start) >= timeout || !notify.Wait(ctx, nil, leaderlessLeaveTimeout/25) {
			return append(failures, err.Error())
		}
	}
}

// proposeAll proposes the commands in order and stops at the first failure.
func (n *instance) proposeAll(ctx context.Context, commands []cluster.Command, until time.Time) error {
	ctx, cancel := context.WithDeadline(ctx, until)
	defer cancel()
	for _, c := range commands {
		if _, err := n.ledger.Propose(ctx, c); err != nil {
			return err
		}
	}
	return nil
}

// leaveCommands returns the shortest sequence of commands that removes a host from the cluster. The final command
// releases all its leases, however many there are.
func leaveCommands(r *cluster.State, host cluster.HostID) (out []cluster.Command) {
	for _, net := range r.Networks {
		if slices.Contains(net.Holders, host) {
			out = append(out, cluster.Command{DetachNetwork: &cluster.DetachNetwork{Network: net.ID}})
		}
	}
	return append(out, cluster.Command{Leave: &cluster.Leave{}})
}

// resetOffline resets a host without an instance. It removes all isthmus objects from the kernel and deletes the state.
func resetOffline(ctx context.Context, k kernel.Kernel, state string) error {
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
	return wipe(state)
}

// forget removes a network that no longer exists in Docker, along with its addresses. It also removes the spare pools
// that are retained in case a removed network is created again.
func (n *instance) forget(ctx context.Context, req report.ForgetRequest) (report.ForgetResult, error) {
	if req.What == "" {
		return report.ForgetResult{}, badRequest{errors.New("forget network: specify a Docker network ID, VNI or subnet")}
	}
	pools, err := n.driver.Forget(ctx, req.What)
	if errors.Is(err, driver.ErrNoNetwork) {
		pools = relatedSparePools(n.ipam.UnneededPools(), n.ledger.State(), func(p cluster.PoolKey) bool { return p.String() == req.What || p.Prefix.String() == req.What })
		if len(pools) > 0 {
			err = nil
		}
	}
	if err != nil {
		return report.ForgetResult{}, err
	}
	var errs []error
	for _, p := range pools {
		errs = append(errs, n.ipam.Forget(ctx, p))
	}
	return report.ForgetResult{Pools: report.NonNil(pools)}, errors.Join(errs...)
}

// relatedSparePools returns the spare pools that match, plus the other spare pools of the same networks.
func relatedSparePools(spare []cluster.PoolKey, r *cluster.State, match func(cluster.PoolKey) bool) []cluster.PoolKey {
	found := slices.DeleteFunc(slices.Clone(spare), func(p cluster.PoolKey) bool { return !match(p) })
	all := slices.Clone(found)
	for _, net := range r.Networks {
		if !slices.ContainsFunc(net.Pools, func(p cluster.PoolKey) bool { return slices.Contains(found, p) }) {
			continue
		}
		for _, p := range net.Pools {
			if slices.Contains(spare, p) {
				all = append(all, p)
			}
		}
	}
	return cluster.PoolSet(all)
}
