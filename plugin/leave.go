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

// addLeaving registers the requests by which a host or a network leaves the cluster.
func (s *server) addLeaving(mux *http.ServeMux) {
	mux.HandleFunc("POST "+report.Path+"node/rm", post(s, 60*time.Second, withInstance((*instance).remove)))
	mux.HandleFunc("POST "+report.Path+"leave", post(s, 60*time.Second, withInstance((*instance).leave)))
	mux.HandleFunc("POST "+report.Path+"reset", post(s, 80*time.Second, (*server).reset))
	mux.HandleFunc("POST "+report.Path+"networks/forget", post(s, 30*time.Second, withInstance((*instance).forget)))
}

// remove takes a host out of the cluster for good.
func (n *instance) remove(ctx context.Context, req report.RemoveRequest) (report.Removed, error) {
	before := n.ledger.Registry()
	h, err := findHost(before, n.gossip.Members(), req.What, req.Dead)
	if err != nil {
		return report.Removed{}, badRequest{fmt.Errorf("remove host: %w", err)}
	}
	if h.ID == n.id {
		return report.Removed{}, badRequest{fmt.Errorf("remove host %s: a host cannot remove itself; use `isthmus leave`", h.Name)}
	}
	if req.Dead && !req.Force {
		if err := n.checkDead(ctx, h); err != nil {
			return report.Removed{}, fmt.Errorf("remove host %s: %w", h.Name, err)
		}
	}
	res, err := n.ledger.Propose(ctx, cluster.Command{Forget: &cluster.Forget{Host: h.ID, Dead: req.Dead}})
	if err != nil {
		return report.Removed{}, fmt.Errorf("remove host %s: %w", h.Name, err)
	}
	r := report.Removed{Host: h.ID, Name: h.Name, Freed: []cluster.Lease{}, Quarantine: report.List(res.Leases)}
	for l := range before.Leases.OfHost(h.ID) {
		if !slices.ContainsFunc(res.Leases, func(k cluster.Lease) bool { return k.ID == l.ID }) {
			r.Freed = append(r.Freed, l)
		}
	}
	slices.SortFunc(r.Freed, func(a, b cluster.Lease) int { return a.Block.Addr().Compare(b.Block.Addr()) })
	n.log.WithField("peer", h.Name).WithField("id", h.ID).Warn("host removed from the cluster")
	return r, nil
}

// findHost finds a host by name or id. Members come before removed hosts. Of several removed hosts any will do, since
// removing one again changes nothing, unless it is dead: that frees what is kept for it.
func findHost(r *cluster.Registry, members []cluster.Member, what string, dead bool) (cluster.Host, error) {
	if what == "" {
		return cluster.Host{}, errors.New("specify a host by name or ID")
	}
	found := r.HostsCalledNow(what, members)
	switch {
	case len(found) == 1, len(found) > 1 && found[0].Tombstone != found[1].Tombstone, len(found) > 1 && found[0].Tombstone && !dead:
		return found[0], nil
	case len(found) > 1:
		return cluster.Host{}, fmt.Errorf("%s is ambiguous: it matches %s and %s; specify the host ID", what, whichHost(found[0], members), whichHost(found[1], members))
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

// whichHost tells a host from another of its name.
func whichHost(h cluster.Host, members []cluster.Member) string {
	if i := slices.IndexFunc(members, func(m cluster.Member) bool { return m.ID == h.ID }); i >= 0 {
		return fmt.Sprintf("%s (%s)", h.ID, members[i].Address.Addr())
	}
	return string(h.ID)
}

// leave gives back all that this host holds in the cluster, and ends the instance. It removes the networks that all hosts have,
// and refuses while this one has others.
func (n *instance) leave(ctx context.Context, _ struct{}) (_ report.Left, failed error) {
	if c := n.driver.Attached(ctx); c > 0 {
		return report.Left{}, fmt.Errorf("leave: %d local containers are attached to isthmus networks; remove the containers and their networks first", c)
	}
	stay, err := n.everywhere.Withdraw(ctx)
	defer func() {
		if failed != nil {
			stay()
		}
	}()
	if err != nil {
		return report.Left{}, fmt.Errorf("leave: %w", err)
	}
	var held, ids []string
	for _, net := range n.driver.Held() {
		held = append(held, fmt.Sprintf("%s (%s)", strings.Join(n.networkNames.of(net.Docker), ", "), report.PoolsText(net.Pools)))
		ids = append(ids, strings.ReplaceAll(report.DockerText(net.Docker), ",", " ")) // to type, since a name may be any text
	}
	if len(held) > 0 {
		return report.Left{}, fmt.Errorf("leave: this host still has the networks %s; run `docker network rm %s` first, and `isthmus networks forget` for networks that no longer exist in Docker",
			strings.Join(held, ", "), strings.Join(ids, " "))
	}
	n.dhcp.releaseAll(ctx)
	if err := n.ipam.Leave(ctx); err != nil {
		return report.Left{}, fmt.Errorf("leave: %w", err)
	}
	if err := n.ledger.Leave(ctx); err != nil {
		return report.Left{}, fmt.Errorf("leave: %w", err)
	}
	n.rememberMembers()
	n.bgp.withdraw()
	bye, cancel := context.WithTimeout(ctx, goodByeBound)
	defer cancel()
	if err := n.gossip.Leave(bye); err != nil {
		n.log.WithError(err).Warn("not all members were notified that this host is leaving; the remaining members will report it as failed")
	}
	n.stop(errLeft)
	return report.Left{}, nil
}

// readyBound is how long a reset waits for the new host.
const readyBound = 15 * time.Second

// reset resets this host, and answers when the new one takes calls of Docker.
func (s *server) reset(ctx context.Context, req report.ResetRequest) (report.Reset, error) {
	old, done, err := s.resetNow(ctx, req)
	if err != nil {
		return done, err
	}
	ctx, cancel := context.WithTimeout(ctx, readyBound)
	defer cancel()
	if err := s.gate.Next(ctx, old); err != nil && !errors.Is(err, errLeft) {
		return done, fmt.Errorf("this host was reset, but isthmus is not ready yet: %w", err)
	}
	return done, nil
}

// resetNow returns the instance that there was, if any.
func (s *server) resetNow(ctx context.Context, req report.ResetRequest) (*instance, report.Reset, error) {
	n, _ := s.gate.Now()
	if n == nil {
		s.opening.Lock()
		defer s.opening.Unlock()
		var reason error
		if n, reason = s.gate.Now(); n == nil {
			done, err := s.resetUnready(ctx, req, reason)
			return nil, done, err
		}
	}
	done, err := n.reset(ctx, req)
	return n, done, err
}

// resetUnready resets this host without an instance: damaged state may keep one from opening.
func (s *server) resetUnready(ctx context.Context, req report.ResetRequest, reason error) (report.Reset, error) {
	if !req.Force {
		return report.Reset{}, fmt.Errorf("reset: cannot check for attached containers (use --force if there are none), because isthmus is not ready: %w", reason)
	}
	s.log.Warn("resetting this host without loading its state")
	k, err := s.openKernel()
	if err != nil {
		return report.Reset{}, fmt.Errorf("reset: %w", err)
	}
	defer closeKernel(k)
	return report.Reset{Left: []string{"the host was reset without loading its state: " + reason.Error()}}, resetWithout(ctx, k, s.cfg.State)
}

// reset removes the networks of this host, gives back what it holds in the cluster as far as that can be reached, and
// ends the instance. The server deletes the state then.
func (n *instance) reset(ctx context.Context, req report.ResetRequest) (report.Reset, error) {
	if !req.Force {
		if err := n.mayReset(ctx); err != nil {
			return report.Reset{}, err
		}
	}
	served := n.ledger.Status().Reachable // a voter that resigns has no leader for a moment
	if err := n.resign(ctx); err != nil && !req.Force {
		return report.Reset{}, err
	}
	n.log.Warn("resetting this host")
	n.dhcp.releaseAll(ctx) // as long as there are links to the LANs
	if err := n.driver.Reset(ctx); err != nil {
		return report.Reset{}, fmt.Errorf("reset: %w", err)
	}
	n.rememberMembers()
	n.bgp.withdraw()
	var left []string
	if !isOutcast(n.ledger.Status()) {
		left = n.giveBack(ctx, served)
		bye, cancel := context.WithTimeout(ctx, goodByeBound)
		defer cancel()
		if err := n.gossip.Leave(bye); err != nil {
			left = append(left, err.Error())
		}
	}
	n.stop(errReset)
	return report.Reset{Left: left}, nil
}

// mayReset refuses a reset while containers are attached, or if the cluster would lose its only voter.
func (n *instance) mayReset(ctx context.Context) error {
	if c := n.driver.Attached(ctx); c > 0 {
		return fmt.Errorf("reset: %d local containers are attached to isthmus networks; stop them, or disconnect them with `isthmus reset --force`", c)
	}
	if st := n.ledger.Status(); st.Role == ledger.Voter && st.Quorum.Voters == 1 {
		var others []string
		for _, h := range n.ledger.Registry().Hosts {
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

// isOutcast reports whether the cluster has no place for this host: it holds nothing there, and nobody listens to it.
func isOutcast(st ledger.Status) bool {
	return st.Refused == cluster.Forgotten || st.Refused == cluster.Clone
}

// resign hands on this host's vote, before anything is removed: a voter that is reset with its vote counts as failed until
// a majority replaces it. It fails if the host keeps its vote, and the other voters are no majority.
func (n *instance) resign(ctx context.Context) error {
	if st := n.ledger.Status(); st.Role != ledger.Voter || st.Quorum.Voters == 1 || isOutcast(st) {
		return nil
	}
	ctx, cancel := context.WithTimeout(ctx, resignBound)
	defer cancel()
	if err := n.ledger.Resign(ctx); err != nil {
		n.log.WithError(err).Warn("cannot hand over the voter role; this host remains a voter")
		return majorityWithout(n.id, n.ledger.Status(), n.gossip.Members())
	}
	return nil
}

// majorityWithout fails if the other voters have no quorum without this host. A leader knows which voters are healthy. During
// an election, gossip decides, provided that this host reaches a quorum. Otherwise this host may be the partitioned one, so
// every voter that has not left counts as available.
func majorityWithout(host cluster.HostID, st ledger.Status, members []cluster.Member) error {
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

// How long the cluster may delay a reset.
const (
	resignBound   = 20 * time.Second
	giveBackBound = 25 * time.Second // where a leader serves this host
	aloneBound    = 5 * time.Second  // where none does
	goodByeBound  = 3 * time.Second
)

// giveBack takes this host out of the cluster with all that it holds, and returns what failed. served says that a leader served
// it a moment ago.
func (n *instance) giveBack(ctx context.Context, served bool) (left []string) {
	for _, p := range n.ipam.Status() {
		if err := n.ipam.Forget(ctx, p.Pool); err != nil {
			left = append(left, err.Error())
		}
	}
	if err := n.ipam.Drain(); err != nil { // it keeps addresses that a container is about to use
		n.log.WithError(err).Debug("cannot release all address blocks")
	}
	for begun := time.Now(); ; {
		err := n.proposeAll(ctx, departure(n.ledger.Registry(), n.id), begun.Add(giveBackBound))
		if err == nil {
			return left
		}
		why, refused := errors.AsType[*cluster.Refusal](err)
		bound := aloneBound
		if served = served || n.ledger.Status().Reachable; served {
			bound = giveBackBound
		}
		if refused && why.Code != cluster.InUse || time.Since(begun) >= bound || !notify.Wait(ctx, nil, aloneBound/25) {
			return append(left, err.Error())
		}
	}
}

// proposeAll stops at the first command that fails.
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

// departure is the fewest commands that take a host out of the cluster. The last one ends its leases, however many they are.
func departure(r *cluster.Registry, host cluster.HostID) (out []cluster.Command) {
	for _, net := range r.Networks {
		if slices.Contains(net.Holders, host) {
			out = append(out, cluster.Command{DetachNetwork: &cluster.DetachNetwork{Network: net.ID}})
		}
	}
	return append(out, cluster.Command{Leave: &cluster.Leave{}})
}

// resetWithout clears a host without an instance: what isthmus made in the kernel, and the state.
func resetWithout(ctx context.Context, k kernel.Kernel, state string) error {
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

// forget removes a network that Docker does not have any more, with its addresses. It also removes pools that are kept
// in case a removed network returns.
func (n *instance) forget(ctx context.Context, req report.ForgetRequest) (report.Forgotten, error) {
	if req.What == "" {
		return report.Forgotten{}, badRequest{errors.New("forget network: specify a Docker network ID, VNI or subnet")}
	}
	pools, err := n.driver.Forget(ctx, req.What)
	if errors.Is(err, driver.ErrNoNetwork) {
		pools = keptWith(n.ipam.Spare(), n.ledger.Registry(), func(p cluster.PoolKey) bool { return p.String() == req.What || p.Prefix.String() == req.What })
		if len(pools) > 0 {
			err = nil
		}
	}
	if err != nil {
		return report.Forgotten{}, err
	}
	var errs []error
	for _, p := range pools {
		errs = append(errs, n.ipam.Forget(ctx, p))
	}
	return report.Forgotten{Pools: report.List(pools)}, errors.Join(errs...)
}

// keptWith lists the kept pools that match, and the other kept pools of their networks.
func keptWith(kept []cluster.PoolKey, r *cluster.Registry, match func(cluster.PoolKey) bool) []cluster.PoolKey {
	found := slices.DeleteFunc(slices.Clone(kept), func(p cluster.PoolKey) bool { return !match(p) })
	all := slices.Clone(found)
	for _, net := range r.Networks {
		if !slices.ContainsFunc(net.Pools, func(p cluster.PoolKey) bool { return slices.Contains(found, p) }) {
			continue
		}
		for _, p := range net.Pools {
			if slices.Contains(kept, p) {
				all = append(all, p)
			}
		}
	}
	return cluster.PoolSet(all)
}
