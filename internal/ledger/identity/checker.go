package identity

import (
	"cmp"
	"context"
	"fmt"
	"maps"
	"math/rand/v2"
	"net/netip"
	"slices"
	"strings"
	"sync"
	"time"

	"github.com/sirupsen/logrus"

	"github.com/isthmus-net/isthmus/internal/cluster"
	"github.com/isthmus-net/isthmus/internal/ledger/peers"
	"github.com/isthmus-net/isthmus/internal/ledger/rpc"
	"github.com/isthmus-net/isthmus/internal/ledger/rules"
	"github.com/isthmus-net/isthmus/internal/ledger/storage"
	"github.com/isthmus-net/isthmus/internal/notify"
	"github.com/isthmus-net/isthmus/internal/transport"
)

// Config configures a Checker.
type Config struct {
	// Strict marks the stored state as suspect until the cluster has confirmed this run.
	Strict bool
	Self   *peers.Self
	Cache  *storage.Cache
	Peers  *peers.Directory
	Log    logrus.FieldLogger
}

// Checker determines whether this host can trust its stored state.
type Checker struct {
	Config
	stored        Session // session currently on disk
	initial       Session // session at startup, from disk or from the local copy, whichever is newer
	newDisk       bool    // nothing was stored, so nothing can be stale
	machineChange string  // why this may be a clone on another machine

	mu       sync.Mutex
	settled  bool               // all hosts have been queried once
	evidence string             // why the disk may be stale or cloned
	report   cluster.PeerReport // newest report from another host
}

// New loads the stored session and returns a Checker. If the stored state shows that this host was removed from the
// cluster, New restores that refusal.
func New(cfg Config) (*Checker, error) {
	c := &Checker{Config: cfg}
	if err := c.Self.DB.Load(storage.Session, &c.stored); err != nil {
		return nil, err
	}
	c.initial = c.stored
	c.newDisk = c.Self.Cluster() == "" && c.stored == Session{}
	h, registered := c.Cache.State().Hosts[c.Self.Host]
	was := c.stored.Machine
	if h.Address.Addr() == c.Self.Hello.Address.Addr() {
		was.MAC = "" // assume a new network card; the original of a clone would conflict at this address
	}
	c.machineChange = machineDifference(was, c.Self.Hello.Machine)
	if registered {
		c.machineChange = cmp.Or(c.machineChange, machineDifference(cluster.Machine{ID: h.Machine.ID, UUID: h.Machine.UUID}, c.Self.Hello.Machine))
		if h.Session > c.initial.Session {
			c.initial.Session, c.initial.Nonce = h.Session, h.Nonce
		}
	}
	switch {
	case c.stored.Removed != "":
		c.Self.RestoreRefusal(cluster.Refuse(cluster.Forgotten, "%s", c.stored.Removed))
	case h.Tombstone:
		c.Self.RestoreRefusal(rules.Forgotten(h))
	}
	return c, nil
}

// machineDifference describes the first field that is known for both machines and differs, or returns "". It is
// stricter than the cluster's rule for rejecting a clone, because it only makes the host suspect until its Hello is
// accepted.
func machineDifference(was, is cluster.Machine) string {
	for _, f := range []struct{ what, was, is string }{
		{"machine ID", was.ID, is.ID}, {"product UUID", was.UUID, is.UUID}, {"MAC address", was.MAC, is.MAC},
	} {
		if f.was != "" && f.is != "" && f.was != f.is {
			return fmt.Sprintf("its %s is %s, but was %s when it last contacted the cluster", f.what, f.is, f.was)
		}
	}
	return ""
}

// Confirmed reports whether the local copy of the cluster state includes the Hello of this run.
func (c *Checker) Confirmed() bool {
	h := c.Cache.State().Hosts[c.Self.Host]
	return h.Session != 0 && h.Nonce == c.Self.Hello.Nonce
}

// Boot returns the current assessment of this host's stored state.
func (c *Checker) Boot() cluster.Boot {
	confirmed := c.Confirmed()
	settled := confirmed || len(c.sources()) == 0
	refused := c.Self.Refusal()
	c.mu.Lock()
	defer c.mu.Unlock()
	out := cluster.Boot{Settled: settled || c.settled, PeerReport: c.report}
	if confirmed {
		return out
	}
	// The refusal is more informative than the local evidence, and includes the remedy.
	if refused != nil && (refused.Code == cluster.Clone || refused.Code == cluster.Forgotten) {
		out.Suspect, out.Refused = refused.Text, true
		return out
	}
	var why []string
	if c.machineChange != "" {
		why = append(why, "this host may be a clone on another machine: "+c.machineChange)
	}
	if c.evidence != "" {
		why = append(why, c.evidence)
	}
	if c.Strict {
		why = append(why, "STRICT_BOOT is on, and the cluster has not confirmed this host since it started")
	}
	out.Suspect = strings.Join(why, "; ")
	return out
}

// AwaitSettled waits until all hosts have been queried once. It returns false if ctx is done first.
func (c *Checker) AwaitSettled(ctx context.Context) bool {
	for {
		changed := c.Self.Changed()
		if c.Boot().Settled {
			return true
		}
		if !notify.Wait(ctx, changed, QueryTimeout) {
			return false
		}
	}
}

// QueryTimeout is how long a starting host waits for other hosts to respond.
const QueryTimeout = 1200 * time.Millisecond

const (
	// Hosts that did not respond are queried again at this interval, in batches of retryCount.
	retryEvery = 5 * time.Second
	retryCount = 16
)

// source is a host or JOIN entry that may have newer information than the local disk.
type source struct {
	host  cluster.HostID
	entry string
}

// sources returns the sources to query and their addresses. The local copy may predate some hosts, so the sources
// include the hosts known to gossip and the entries of JOIN, in addition to the hosts in the copy. The result is empty
// if nothing is stored that could be stale.
func (c *Checker) sources() map[source][]netip.AddrPort {
	out := map[source][]netip.AddrPort{}
	state := c.Cache.State()
	if c.newDisk && state.Cluster == "" {
		return out
	}
	for id, addresses := range c.Peers.Members(state) {
		out[source{host: id}] = addresses
	}
	for id, at := range c.Peers.Addresses() {
		if _, known := state.Hosts[id]; !known && id != c.Self.Host && at.IsValid() {
			out[source{host: id}] = []netip.AddrPort{at}
		}
	}
	for _, entry := range c.Peers.Join {
		out[source{entry: entry}] = nil
	}
	return out
}

// Run queries other hosts for their records of this host, until all have responded or the cluster has confirmed this
// run.
func (c *Checker) Run(ctx context.Context) {
	done := map[source]bool{}
	for round := 0; ctx.Err() == nil && !c.Confirmed(); round++ {
		asking := c.sources()
		maps.DeleteFunc(asking, func(s source, _ []netip.AddrPort) bool { return done[s] })
		if round > 0 {
			some := slices.Collect(maps.Keys(asking))
			rand.Shuffle(len(some), func(i, j int) { some[i], some[j] = some[j], some[i] })
			for _, s := range some[min(retryCount, len(some)):] {
				delete(asking, s)
			}
		}
		maps.Copy(done, c.ask(ctx, asking))
		if round == 0 && ctx.Err() == nil {
			c.mu.Lock()
			c.settled = true
			c.mu.Unlock()
			c.Self.Notify()
		}
		notify.Wait(ctx, nil, retryEvery)
	}
}

// ask queries all sources concurrently for at most QueryTimeout. It returns the sources that do not need to be queried
// again.
func (c *Checker) ask(ctx context.Context, from map[source][]netip.AddrPort) map[source]bool {
	ctx, cancel := context.WithTimeout(ctx, QueryTimeout)
	defer cancel()
	var mu sync.Mutex
	done := map[source]bool{}
	note := func(s source) {
		mu.Lock()
		defer mu.Unlock()
		done[s] = true
	}
	var asking sync.WaitGroup
	ask := func(s source, addresses []netip.AddrPort) {
		for _, at := range addresses {
			asking.Go(func() {
				record, err := rpc.LookupHost.Call(ctx, c.Peers.Client, at, rpc.LookupHostRequest{Host: c.Self.Host})
				if err == nil {
					note(s)
					note(source{host: record.From})
					c.handleRecord(at, record)
				}
			})
		}
	}
	for s, addresses := range from {
		ask(s, addresses)
		if s.entry != "" {
			asking.Go(func() {
				addresses, _ := transport.Resolve(ctx, []string{s.entry}, c.Peers.Port)
				if c.Peers.IsSelf(addresses) {
					note(s)
					return
				}
				ask(s, addresses)
			})
		}
	}
	asking.Wait()
	return done
}

// handleRecord compares another host's record of this host with the stored state.
func (c *Checker) handleRecord(at netip.AddrPort, record rpc.HostRecord) {
	state, own := c.Cache.State(), c.Self.Cluster()
	isOtherCluster := record.Cluster != "" && own != "" && record.Cluster != own
	if record.Nonce == c.Self.Hello.Nonce || isOtherCluster {
		return // the response is from this run itself, or from another cluster
	}
	who := at.String()
	if h, known := state.Hosts[record.From]; known {
		who = h.Name
	}
	later := ""
	if record.From != c.Self.Host {
		later = leasedLater(c.Self.Claims(), record.Claims)
	}
	c.mu.Lock()
	w, was := record.PeerReport, c.initial
	if isNewerThan(w, c.report.Gen, c.report.Index) {
		c.report = w
	}
	switch {
	case record.From == c.Self.Host:
		c.evidence = fmt.Sprintf("this host is already running at %s, so the local state is a copy; run `isthmus reset` on the copy", at)
	case w.Host.Tombstone:
		c.evidence = fmt.Sprintf("%s reports that this host was removed from the cluster", who)
	case w.Host.ID == "" && was.Session != 0 && isNewerThan(w, state.Gen, state.Index):
		c.evidence = fmt.Sprintf("%s reports that this host is no longer registered in the cluster", who)
	case w.Host.Session > was.Session && w.Host.Nonce != was.Nonce && w.Host.Nonce != c.Self.Hello.Nonce:
		c.evidence = fmt.Sprintf("%s has seen session %d of this host, but the latest session on the local disk is %d, so the disk was rolled back or a copy of it ran elsewhere", who, w.Host.Session, was.Session)
	case later != "":
		c.evidence = fmt.Sprintf("%s holds a newer lease for addresses in block %s, which the local disk lists as this host's, so the disk was rolled back", who, later)
	}
	c.mu.Unlock()
	c.Self.Notify()
}

// isNewerThan reports whether a report is based on a later cluster state than the given generation and index.
func isNewerThan(report cluster.PeerReport, gen, index uint64) bool {
	if report.Gen != gen {
		return report.Gen > gen
	}

	return report.Index > index
}

// leasedLater returns a block in own that overlaps a claim with a later lease ID in others, or "". Such an overlap
// proves that this host released the block, even if no copy of the cluster state shows that yet.
func leasedLater(own, others []cluster.Claim) string {
	for _, c := range own {
		if slices.ContainsFunc(others, func(o cluster.Claim) bool { return o.Lease > c.Lease && o.Overlaps(c) }) {
			return c.Block.String()
		}
	}
	return ""
}

// Handle registers the RPC handler that responds to the startup queries of other hosts.
func (c *Checker) Handle(t *transport.Transport) { rpc.LookupHost.Handle(t, c.serveLookup) }

func (c *Checker) serveLookup(_ context.Context, _ cluster.HostID, req rpc.LookupHostRequest) (rpc.HostRecord, error) {
	claims := c.Self.Claims() // read first, so that a lease released between the two reads is not missed
	r := c.Cache.State()
	w := cluster.PeerReport{Cluster: r.Cluster, Gen: r.Gen, Index: r.Index, Host: r.Hosts[req.Host], Claims: claims}
	w.Leases = slices.Collect(r.Leases.OfHost(req.Host))
	return rpc.HostRecord{PeerReport: w, From: c.Self.Host, Nonce: c.Self.Hello.Nonce}, nil
}

// cloneCheckTimeout limits the query for another run of a host.
const cloneCheckTimeout = time.Second

// Hello returns the Hello command of this host. It omits the MAC address if a machine ID is available. Otherwise, a
// host with a new network card and no product UUID would be rejected as its own clone. CheckHello detects clones that
// have the same machine ID.
func (c *Checker) Hello() cluster.Hello {
	hello := c.Self.Hello
	if hello.Machine.ID != "" {
		hello.Machine.MAC = ""
	}
	return hello
}

// CheckHello rejects a Hello if an earlier run of the same host still responds, which means that the host's state was
// cloned. The leader calls it before committing the Hello, because the Hello would end the session of the original.
func (c *Checker) CheckHello(ctx context.Context, cmd cluster.Command) *cluster.Refusal {
	h := c.Cache.State().Hosts[cmd.Host]
	if cmd.Hello == nil || h.Nonce == 0 || h.Tombstone || h.Nonce == cmd.Hello.Nonce {
		return nil
	}
	return c.findOtherRun(ctx, h, []netip.AddrPort{h.Address, c.Peers.Addresses()[cmd.Host]}, func(nonce uint64) bool { return nonce == h.Nonce })
}

// CheckSelf returns a refusal if this host is a clone and therefore must not vote or lead as the sole voter. The host
// is a clone if it runs on a different machine than r records, or if another run with its identity responds at its
// registered address or at one of the given addresses.
func (c *Checker) CheckSelf(ctx context.Context, r *cluster.State, at ...netip.AddrPort) *cluster.Refusal {
	h, ok := r.Hosts[c.Self.Host]
	if !ok {
		return nil
	}
	hello := c.Hello()
	_, res := rules.Apply(r, cluster.Command{Host: c.Self.Host, Hello: &hello}, r.Index-r.Offset+1)
	if res.Refused != nil && res.Refused.Code == cluster.Clone {
		return res.Refused
	}
	return c.CheckDuplicate(ctx, h, at...)
}

// CheckDuplicate returns a refusal if another run of this host responds at h.Address or at one of the given addresses.
// h is this host's entry in the cluster state.
func (c *Checker) CheckDuplicate(ctx context.Context, h cluster.Host, at ...netip.AddrPort) *cluster.Refusal {
	at = slices.DeleteFunc(append(at, h.Address), func(a netip.AddrPort) bool { return a == c.Self.Hello.Address })
	return c.findOtherRun(ctx, h, at, func(nonce uint64) bool { return nonce != c.Self.Hello.Nonce })
}

// findOtherRun queries the given addresses, and returns a refusal if host h responds with a nonce for which other
// returns true.
func (c *Checker) findOtherRun(ctx context.Context, h cluster.Host, at []netip.AddrPort, other func(nonce uint64) bool) *cluster.Refusal {
	slices.SortFunc(at, netip.AddrPort.Compare)
	at = slices.DeleteFunc(slices.Compact(at), func(a netip.AddrPort) bool { return !a.IsValid() })
	ctx, cancel := context.WithTimeout(ctx, cloneCheckTimeout)
	defer cancel()
	for _, a := range c.Peers.Ask(ctx, at) {
		if a.Err == nil && a.Info.Host == h.ID && other(a.Info.Nonce) {
			why := cluster.Refuse(cluster.Clone,
				"host %s (%s) is already running at %s, so this host's state is a copy. Run `isthmus reset` on the copy, so that it joins as a new host",
				h.Name, h.ID.Short(), a.Address)
			why.Holders = []cluster.HostID{h.ID}
			return why
		}
	}
	return nil
}

// Session is the stored record of this host's latest session. The nonce is stored before the Hello is sent, and the
// session number is stored before it is used. If another host knows a newer session with a different nonce, the local
// disk is therefore out of date.
type Session struct {
	Session uint64          `json:"session"`
	Nonce   uint64          `json:"nonce"` // nonce of the run
	Machine cluster.Machine `json:"machine"`
	// Removed is the text of the refusal with which the cluster reported this host's removal, or "" if the host was not
	// removed. It is stored before Confirm is sent.
	Removed string `json:"forgotten,omitempty"`
}

// BeforeHello stores the nonce of this run.
func (c *Checker) BeforeHello() {
	c.saveSession(func(s *Session) { s.Nonce = c.Self.Hello.Nonce })
}

// AfterHello stores the session that the cluster has opened.
func (c *Checker) AfterHello(session uint64) {
	c.saveSession(func(s *Session) {
		*s = Session{Session: session, Nonce: c.Self.Hello.Nonce, Machine: c.Self.Hello.Machine}
	})
}

// saveSession is like save, but only logs errors. A failed write merely makes the next start suspect.
func (c *Checker) saveSession(change func(*Session)) {
	if err := c.save(change); err != nil {
		c.Log.WithError(err).Warn("cannot store the session; the next start will wait for the cluster")
	}
}

// SaveRemoved records on disk that this host was removed from the cluster. The stored copy of the cluster state may not
// show the removal, and no later start must trust it.
func (c *Checker) SaveRemoved() error {
	why := c.Self.Refusal()
	if why == nil || why.Code != cluster.Forgotten {
		return cluster.Refuse(cluster.Invalid, "this host has not been notified of its removal from the cluster, so there is nothing to confirm; to remove it, run `isthmus leave` here")
	}
	if err := c.save(func(s *Session) { s.Removed = why.Text }); err != nil {
		return fmt.Errorf("record that this host was removed: %w", err)
	}
	return nil
}

// save applies change to the stored session. It must not be called concurrently.
func (c *Checker) save(change func(*Session)) error {
	next := c.stored
	if change(&next); next == c.stored {
		return nil
	}
	if err := c.Self.DB.Save(storage.Session, next); err != nil {
		return err
	}
	c.stored = next
	return nil
}
