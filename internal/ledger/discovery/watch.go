package discovery

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"maps"
	"net/netip"
	"slices"
	"strings"
	"sync"
	"time"

	"github.com/isthmus-net/isthmus/internal/cluster"
	"github.com/isthmus-net/isthmus/internal/ledger/bootstrap"
	"github.com/isthmus-net/isthmus/internal/ledger/peers"
	"github.com/isthmus-net/isthmus/internal/ledger/rpc"
	"github.com/isthmus-net/isthmus/internal/ledger/storage"
	"github.com/isthmus-net/isthmus/internal/notify"
)

const (
	// pollInterval is the interval at which the hosts in JOIN are queried for their cluster.
	pollInterval = 10 * time.Second
	// pollIntervalStable is the interval while all hosts in JOIN belong to this host's cluster. It grows to
	// pollIntervalMax while the cluster state does not change. Slow polling is sufficient because a host that starts in
	// another cluster queries this host itself.
	pollIntervalStable = 30 * time.Second
	pollIntervalMax    = 5 * time.Minute
	// dissolveGrace is how long a server of a dissolved cluster keeps running, so that the other hosts learn of the
	// dissolution.
	dissolveGrace = time.Second
)

// otherCluster describes another cluster, as reported by one of its members.
type otherCluster struct {
	member    string
	addresses []netip.AddrPort
	empty     bool // the cluster has no pools
	seen      time.Time
}

// ConflictingCluster is another cluster that cannot be joined or dissolved, because both it and this host's cluster
// have networks.
type ConflictingCluster struct {
	Cluster cluster.ID
	Member  string // display name of the member that was discovered
}

// Conflict returns a message for users about other clusters, or "" if there is no problem. It also returns the
// conflicting clusters.
func (d *Discovery) Conflict() (string, []ConflictingCluster) {
	d.mu.Lock()
	defer d.mu.Unlock()
	return d.conflict, d.conflicting
}

// Stuck returns the reason why this host cannot leave its dissolved cluster, or "" if there is none.
func (d *Discovery) Stuck() string {
	d.mu.Lock()
	defer d.mu.Unlock()
	return d.stuck
}

// handleAnswer processes another host's report about its cluster.
func (d *Discovery) handleAnswer(ctx context.Context, a peers.Answer) {
	if a.Err != nil {
		return
	}
	own := d.Self.Cluster()
	if a.Info.Dissolved != "" && own != "" {
		d.dissolve(a)
	}
	switch {
	case a.Info.Cluster == "":
	case a.Info.Cluster == own:
		r := d.Self.Replica()
		isLogSuperseded := r != nil && a.Info.Gen > r.Gen
		if a.Info.Gen > d.Cache.State().Gen || isLogSuperseded {
			d.Server.HandleNewGeneration(ctx, a.Info.Gen, a.Info.Servers)
		}
	default:
		addresses := []netip.AddrPort{a.Address}
		for _, s := range a.Info.Servers {
			if !slices.Contains(addresses, s.Address) {
				addresses = append(addresses, s.Address)
			}
		}
		d.add(a.Info.Cluster, otherCluster{rpc.Server{Name: a.Info.Name, Address: a.Address}.String(), addresses, a.Info.Empty, time.Now()})
	}
}

func (d *Discovery) add(id cluster.ID, now otherCluster) {
	if own := d.Self.Cluster(); id == own || own == "" {
		return
	}
	d.mu.Lock()
	defer d.mu.Unlock()
	was, known := d.others[id]
	if len(now.addresses) < len(was.addresses) && time.Since(was.seen) < 2*pollInterval {
		now.addresses = was.addresses // an incoming query carries fewer addresses than a response
	}
	d.others[id] = now
	if !known || was.empty != now.empty || time.Since(was.seen) > 2*pollInterval {
		notify.Send(d.discovered)
	}
}

// watch polls for other clusters until ctx is done. It returns ErrDissolved when this host's cluster no longer exists.
func (d *Discovery) watch(ctx context.Context) error {
	copied := d.Cache.Subscribe()
	defer d.Cache.Unsubscribe(copied)
	tick := time.NewTimer(0)
	defer tick.Stop()
	var agreed time.Time // time of the last poll, if it found all hosts in this cluster
	lastChange := time.Now()
	for {
		select {
		case <-ctx.Done():
			return ctx.Err()
		case <-copied:
			lastChange = time.Now()
		case <-d.discovered:
			lastChange = time.Now()
			d.compare(ctx)
		case <-tick.C:
			next := pollInterval - peers.MaxPause + peers.Pause()
			available, _ := d.Self.Available.Get()
			// The cluster may have been rebuilt without this host's log, or may have ended. Hosts in other situations
			// poll through FindServers while they search for a leader.
			mayBeStale := !available && (d.Server.HasLog() || d.Cache.State().Empty())
			if mayBeStale {
				next = peers.MaxPause + peers.Backoff(time.Since(d.Self.Available.UnavailableSince()), pollInterval-peers.MaxPause)
			}
			tick.Reset(next)
			if !available {
				lastChange = time.Now()
			}

			interval := min(max(time.Since(lastChange)/2, pollIntervalStable), pollIntervalMax)
			isDue := available && time.Since(agreed) > interval-pollInterval/2
			if mayBeStale || isDue {
				asked := time.Now()
				if agreed = (time.Time{}); d.poll(ctx) {
					agreed = asked
				} else {
					lastChange = asked
				}
			}
			d.checkVotersReset(ctx)
			d.compare(ctx)
		}
		if d.isDissolved() {
			if d.Self.Replica() != nil {
				notify.Wait(ctx, nil, dissolveGrace)
			}
			return ErrDissolved
		}
	}
}

// poll queries the other hosts and reports whether all of them responded and belong to this host's cluster.
func (d *Discovery) poll(ctx context.Context) bool {
	agreed := true
	// A voter also queries hosts outside JOIN. The log may have been rebuilt in a later generation without this voter,
	// and the hosts in JOIN may not know that.
	for _, a := range d.askOthers(ctx, d.Self.Replica() != nil) {
		d.handleAnswer(ctx, a)
		agreed = agreed && a.Err == nil && a.Info.Cluster == d.Self.Cluster()
	}
	return agreed && d.rotation.coveredAll()
}

// askOthers queries the hosts in JOIN and, if more is set, a sample of other hosts. The queries run concurrently,
// because one unresponsive host uses up the whole timeout.
func (d *Discovery) askOthers(ctx context.Context, more bool) []peers.Answer {
	ctx, cancel := context.WithTimeout(ctx, rpc.Timeout)
	defer cancel()
	var answers []peers.Answer
	var asking sync.WaitGroup
	if more {
		asking.Go(func() { answers = d.Peers.Ask(ctx, d.Peers.Sample()) })
	}
	entries := d.rotation.next(d.Peers.Join)
	members := d.Peers.AskEntries(ctx, entries)
	asking.Wait()
	for i, a := range members {
		if a.Err == nil {
			d.rotation.pin(entries[i], a.Info.Cluster != "" && a.Info.Cluster != d.Self.Cluster())
		}
		if !a.Self {
			answers = append(answers, a.Answer)
		}
	}
	return answers
}

// FindServers queries other hosts for the addresses of this cluster's Raft servers. It also processes their reports
// about other clusters and generations.
func (d *Discovery) FindServers(ctx context.Context) {
	answers := d.askOthers(ctx, true)
	id := d.Self.Cluster()
	var hints []netip.AddrPort
	for _, a := range answers {
		d.handleAnswer(ctx, a)
		if a.Err == nil && a.Info.Cluster == id {
			for _, s := range a.Info.Servers {
				hints = append(hints, s.Address)
			}
		}
	}
	d.Peers.SetHints(hints)
}

// compare compares this cluster with each discovered cluster and acts on the verdict.
func (d *Discovery) compare(ctx context.Context) {
	state, fresh, own := d.Cache.State(), d.Identity.Confirmed(), d.Self.Cluster()
	d.mu.Lock()
	maps.DeleteFunc(d.others, func(_ cluster.ID, o otherCluster) bool { return time.Since(o.seen) > 2*pollInterval+rpc.Timeout })
	others := maps.Clone(d.others)
	d.mu.Unlock()
	var conflicts []string
	var conflicting []ConflictingCluster
	for _, id := range slices.Sorted(maps.Keys(others)) {
		o := others[id]
		verdict := bootstrap.Compare(own, state.Empty(), id, o.empty)
		switch {
		case verdict == bootstrap.Conflict:
			conflicting = append(conflicting, ConflictingCluster{id, o.member})
			conflicts = append(conflicts, fmt.Sprintf("%s belongs to cluster %s and this host to cluster %s; both clusters have networks, so they stay separate and reject each other; run `isthmus reset` on the hosts that should join the other cluster", o.member, id, own))
		case verdict == bootstrap.Dissolve && fresh:
			d.Log.WithField("into", id).Warn("this cluster has no networks; dissolving it to join another cluster that was discovered")
			_, err := d.Client.Propose(ctx, cluster.Command{Dissolve: &cluster.Dissolve{Into: id, At: o.addresses}})
			if why := (*cluster.Refusal)(nil); err != nil && ctx.Err() == nil && !(errors.As(err, &why) && why.Code == cluster.Dissolved) {
				conflicts = append(conflicts, fmt.Sprintf("%s belongs to cluster %s and this host to cluster %s, which has no networks but cannot join the other cluster yet: %v", o.member, id, own, err))
			}
		}
	}
	text := strings.Join(conflicts, "; ")
	d.mu.Lock()
	changed := d.conflict != text && ctx.Err() == nil && d.next.id == ""
	if changed {
		d.conflict, d.conflicting = text, conflicting
	}
	d.mu.Unlock()
	if changed && text != "" {
		d.Log.WithField("cause", text).Error("discovered another cluster")
	}
	if changed {
		d.Self.Notify()
	}
}

// ErrDissolved indicates that this host's cluster was dissolved into another cluster, or was lost before it had any
// networks.
var ErrDissolved = errors.New("this host's cluster was dissolved into another cluster")

// successor is the cluster that replaced this host's cluster. It is zero until then.
type successor struct {
	id        cluster.ID
	addresses []netip.AddrPort
}

// dissolve handles a former member's report that this host's cluster was dissolved while this host was offline.
func (d *Discovery) dissolve(a peers.Answer) {
	own, empty := d.Self.Cluster(), d.Cache.State().Empty()
	d.mu.Lock()
	defer d.mu.Unlock()
	switch {
	case d.next.id != "":
	case !empty:
		d.stuck = fmt.Sprintf("this host's cluster %s was dissolved into cluster %s while this host was offline, but this host still has networks of the old cluster; run `isthmus reset`", own, a.Info.Dissolved)
	default:
		d.next = successor{a.Info.Dissolved, []netip.AddrPort{a.Address}}
		notify.Send(d.discovered)
	}
}

// checkVotersReset abandons this host's cluster if its Raft log is permanently lost and it has no pools to recover. The
// log is lost if new hosts respond at the addresses of all voters. This happens when all hosts are reset at about the
// same time, and this host rejoined the last voter before that voter was reset.
func (d *Discovery) checkVotersReset(ctx context.Context) {
	voters := d.Peers.Servers()
	if available, _ := d.Self.Available.Get(); available || len(voters) == 0 || d.Server.HasLog() || !d.Cache.State().Empty() {
		return
	}
	ctx, cancel := context.WithTimeout(ctx, rpc.Timeout)
	defer cancel()
	for _, v := range voters {
		if v.Address != d.Self.Hello.Address && !slices.ContainsFunc(d.Peers.Ask(ctx, []netip.AddrPort{v.Address}), func(a peers.Answer) bool { return a.Err == nil && a.Info.Host != v.Host }) {
			return
		}
	}
	d.Log.Warn("all voters of this cluster were reset and it has no networks; searching for a cluster again")
	d.mu.Lock()
	d.lost = true
	d.mu.Unlock()
}

func (d *Discovery) isDissolved() bool {
	r := d.Cache.State()
	d.mu.Lock()
	defer d.mu.Unlock()
	if r.Dissolved != "" {
		d.next = successor{r.Dissolved, r.Members}
	}
	return d.next.id != "" || d.lost
}

// Forget deletes all stored state of a dissolved cluster and records only its successor. All other components must have
// stopped.
func (d *Discovery) Forget() error {
	own, dissolved := d.Self.Cluster(), maps.Clone(d.dissolved) // cloned, because RPC handlers may still read the map
	dissolved[own] = d.next.id
	for id, next := range dissolved { // point earlier clusters at the newest successor
		if next == own {
			dissolved[id] = d.next.id
		}
	}
	maps.DeleteFunc(dissolved, func(_, next cluster.ID) bool { return next == "" }) // a lost cluster has no successor
	err := d.Server.DeleteLog()
	if err == nil {
		err = d.Self.ForgetCluster(map[string]any{storage.Known: d.next.addresses, storage.Dissolved: dissolved})
	}
	if err != nil {
		return fmt.Errorf("delete the state of the dissolved cluster: %w", err)
	}
	return nil
}

// callers holds the hosts without a cluster that have queried this host because their JOIN setting lists it. They
// appear in the status, but do not vote on bootstrapping.
type callers map[netip.AddrPort]caller

type caller struct {
	name string
	seen time.Time
}

// callerTTL is how long a caller stays listed. A live caller queries again within 16 s.
const callerTTL = 20 * time.Second

// add records a caller and reports whether it is new or has changed its name.
func (c callers) add(name string, at netip.AddrPort, now time.Time) bool {
	was, known := c[at]
	c[at] = caller{name, now}
	maps.DeleteFunc(c, func(_ netip.AddrPort, old caller) bool { return now.Sub(old.seen) > callerTTL })
	return !known || was.name != name
}

// list returns members, followed by the callers that members does not contain.
func (c callers) list(members []bootstrap.Contact, now time.Time) []bootstrap.Contact {
	out := slices.Clone(members)
	for at, who := range c {
		if now.Sub(who.seen) > callerTTL || slices.ContainsFunc(members, func(m bootstrap.Contact) bool { return m.Address == at }) {
			continue
		}
		out = append(out, bootstrap.Contact{Entry: cmp.Or(who.name, at.String()), Name: who.name, Address: at})
	}
	slices.SortFunc(out[len(members):], func(a, b bootstrap.Contact) int { return a.Address.Compare(b.Address) })
	return out
}
