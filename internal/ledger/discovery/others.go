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
	// askEvery is how often the members of JOIN are asked for their cluster.
	askEvery = 10 * time.Second
	// askAgreed is how often while all of them are in the cluster of this host. That grows to askCalm while the registry does not
	// change either: a host that begins elsewhere asks this one itself.
	askAgreed = 30 * time.Second
	askCalm   = 5 * time.Minute
	// lastTime is how long a server of a dissolved cluster still tells the others.
	lastTime = time.Second
)

// other is another cluster, by what one member of it said.
type other struct {
	member    string
	addresses []netip.AddrPort
	empty     bool // it has no pools
	seen      time.Time
}

// Rival is another cluster that has networks, as that of this host has.
type Rival struct {
	Cluster cluster.ID
	Member  string // that was met, for people
}

// Conflict is what users should know of other clusters, and those of them that neither can join; "" when all is well.
func (d *Discovery) Conflict() (string, []Rival) {
	d.mu.Lock()
	defer d.mu.Unlock()
	return d.conflict, d.rivals
}

// Stuck is why this host does not leave a cluster that is no more; "" when it has none such.
func (d *Discovery) Stuck() string {
	d.mu.Lock()
	defer d.mu.Unlock()
	return d.stuck
}

// answered takes in what a host said of its cluster.
func (d *Discovery) answered(ctx context.Context, a peers.Answer) {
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
		if r := d.Self.Replica(); a.Info.Gen > d.Cache.Registry().Gen || r != nil && a.Info.Gen > r.Gen {
			d.Server.Outdated(ctx, a.Info.Gen, a.Info.Servers)
		}
	default:
		addresses := []netip.AddrPort{a.Address}
		for _, s := range a.Info.Servers {
			if !slices.Contains(addresses, s.Address) {
				addresses = append(addresses, s.Address)
			}
		}
		d.add(a.Info.Cluster, other{rpc.Server{Name: a.Info.Name, Address: a.Address}.String(), addresses, a.Info.Empty, time.Now()})
	}
}

func (d *Discovery) add(id cluster.ID, now other) {
	if own := d.Self.Cluster(); id == own || own == "" {
		return
	}
	d.mu.Lock()
	defer d.mu.Unlock()
	was, known := d.others[id]
	if len(now.addresses) < len(was.addresses) && time.Since(was.seen) < 2*askEvery {
		now.addresses = was.addresses // who asks tells less than who answers
	}
	d.others[id] = now
	if !known || was.empty != now.empty || time.Since(was.seen) > 2*askEvery {
		notify.Send(d.met)
	}
}

// watch looks for other clusters, until ctx ends. It returns ErrDissolved when that of
// this host is no more.
func (d *Discovery) watch(ctx context.Context) error {
	copied := d.Cache.Subscribe()
	defer d.Cache.Unsubscribe(copied)
	tick := time.NewTimer(0)
	defer tick.Stop()
	var agreed time.Time // when all were last asked, if none was elsewhere
	news := time.Now()
	for {
		select {
		case <-ctx.Done():
			return ctx.Err()
		case <-copied:
			news = time.Now()
		case <-d.met:
			news = time.Now()
			d.compare(ctx)
		case <-tick.C:
			next := askEvery - peers.MaxPause + peers.Pause()
			available, _ := d.Self.Available.Get()
			// The cluster may have gone on without this log, or ended. Other hosts ask as they look for a leader, by FindServers.
			doubts := !available && (d.Server.HasLog() || d.Cache.Registry().Empty())
			if doubts {
				next = peers.MaxPause + peers.Backoff(time.Since(d.Self.Available.Away()), askEvery-peers.MaxPause)
			}
			tick.Reset(next)
			if !available {
				news = time.Now()
			}
			if doubts || available && time.Since(agreed) > min(max(time.Since(news)/2, askAgreed), askCalm)-askEvery/2 {
				asked := time.Now()
				if agreed = (time.Time{}); d.ask(ctx) {
					agreed = asked
				} else {
					news = asked
				}
			}
			d.askVoters(ctx)
			d.compare(ctx)
		}
		if d.isDissolved() {
			if d.Self.Replica() != nil {
				notify.Wait(ctx, nil, lastTime)
			}
			return ErrDissolved
		}
	}
}

// ask reports whether all answered, and are in the cluster of this host.
func (d *Discovery) ask(ctx context.Context) bool {
	agreed := true
	// The log may go on without this voter, in a later generation. Then the members of JOIN need not know.
	for _, a := range d.askOthers(ctx, d.Self.Replica() != nil) {
		d.answered(ctx, a)
		agreed = agreed && a.Err == nil && a.Info.Cluster == d.Self.Cluster()
	}
	return agreed && d.rotation.coveredAll()
}

// askOthers asks the members of JOIN and, with more, a few others: all at once, since a silent one takes all the time.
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

// FindServers asks other hosts where the servers of this cluster are, and takes in what else they say.
func (d *Discovery) FindServers(ctx context.Context) {
	answers := d.askOthers(ctx, true)
	id := d.Self.Cluster()
	var hints []netip.AddrPort
	for _, a := range answers {
		d.answered(ctx, a)
		if a.Err == nil && a.Info.Cluster == id {
			for _, s := range a.Info.Servers {
				hints = append(hints, s.Address)
			}
		}
	}
	d.Peers.SetHints(hints)
}

// compare compares this cluster with those that were met, and does what follows.
func (d *Discovery) compare(ctx context.Context) {
	registry, fresh, own := d.Cache.Registry(), d.Identity.Confirmed(), d.Self.Cluster()
	d.mu.Lock()
	maps.DeleteFunc(d.others, func(_ cluster.ID, o other) bool { return time.Since(o.seen) > 2*askEvery+rpc.Timeout })
	others := maps.Clone(d.others)
	d.mu.Unlock()
	var conflicts []string
	var rivals []Rival
	for _, id := range slices.Sorted(maps.Keys(others)) {
		o := others[id]
		verdict := bootstrap.Compare(own, registry.Empty(), id, o.empty)
		switch {
		case verdict == bootstrap.Conflict:
			rivals = append(rivals, Rival{id, o.member})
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
		d.conflict, d.rivals = text, rivals
	}
	d.mu.Unlock()
	if changed && text != "" {
		d.Log.WithField("cause", text).Error("discovered another cluster")
	}
	if changed {
		d.Self.Notify()
	}
}

// ErrDissolved says that the cluster of this host dissolved into another one, or was lost before it had networks.
var ErrDissolved = errors.New("this host's cluster was dissolved into another cluster")

// successor is the cluster that took the place of this host's; zero while that exists.
type successor struct {
	id        cluster.ID
	addresses []netip.AddrPort
}

// dissolve ends the cluster of this host on the word of an earlier member: it dissolved
// while this host was away.
func (d *Discovery) dissolve(a peers.Answer) {
	own, empty := d.Self.Cluster(), d.Cache.Registry().Empty()
	d.mu.Lock()
	defer d.mu.Unlock()
	switch {
	case d.next.id != "":
	case !empty:
		d.stuck = fmt.Sprintf("this host's cluster %s was dissolved into cluster %s while this host was offline, but this host still has networks of the old cluster; run `isthmus reset`", own, a.Info.Dissolved)
	default:
		d.next = successor{a.Info.Dissolved, []netip.AddrPort{a.Address}}
		notify.Send(d.met)
	}
}

// askVoters ends the cluster of this host if its log is gone for good, since new hosts answer in place of all voters, and it
// has no pools that could be rescued: all were reset at once, and this one had joined the last of them.
func (d *Discovery) askVoters(ctx context.Context) {
	voters := d.Peers.Servers()
	if available, _ := d.Self.Available.Get(); available || len(voters) == 0 || d.Server.HasLog() || !d.Cache.Registry().Empty() {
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
	r := d.Cache.Registry()
	d.mu.Lock()
	defer d.mu.Unlock()
	if r.Dissolved != "" {
		d.next = successor{r.Dissolved, r.Members}
	}
	return d.next.id != "" || d.lost
}

// Forget deletes all that is stored of a cluster that dissolved, except which one took
// its place. Everything else must have ended.
func (d *Discovery) Forget() error {
	own, dissolved := d.Self.Cluster(), maps.Clone(d.dissolved) // other hosts may still ask
	dissolved[own] = d.next.id
	for id, next := range dissolved { // members of the one before are told of the last
		if next == own {
			dissolved[id] = d.next.id
		}
	}
	maps.DeleteFunc(dissolved, func(_, next cluster.ID) bool { return next == "" }) // of one that was lost
	err := d.Server.DeleteLog()
	if err == nil {
		err = d.Self.ForgetCluster(map[string]any{storage.Known: d.next.addresses, storage.Dissolved: dissolved})
	}
	if err != nil {
		return fmt.Errorf("delete the state of the dissolved cluster: %w", err)
	}
	return nil
}

// callers are hosts without a cluster that asked this one for its cluster: their JOIN
// names it. Users see them; founding does not count them.
type callers map[netip.AddrPort]caller

type caller struct {
	name string
	seen time.Time
}

// callerTime is how long a caller is listed. It asks again within 16 s.
const callerTime = 20 * time.Second

// add notes a caller, and reports whether it is new or has another name.
func (c callers) add(name string, at netip.AddrPort, now time.Time) bool {
	was, known := c[at]
	c[at] = caller{name, now}
	maps.DeleteFunc(c, func(_ netip.AddrPort, old caller) bool { return now.Sub(old.seen) > callerTime })
	return !known || was.name != name
}

// list adds the callers to members that are listed already.
func (c callers) list(members []bootstrap.Contact, now time.Time) []bootstrap.Contact {
	out := slices.Clone(members)
	for at, who := range c {
		if now.Sub(who.seen) > callerTime || slices.ContainsFunc(members, func(m bootstrap.Contact) bool { return m.Address == at }) {
			continue
		}
		out = append(out, bootstrap.Contact{Entry: cmp.Or(who.name, at.String()), Name: who.name, Address: at})
	}
	slices.SortFunc(out[len(members):], func(a, b bootstrap.Contact) int { return a.Address.Compare(b.Address) })
	return out
}
