package gossip

import (
	"cmp"
	"context"
	"errors"
	"net/netip"
	"slices"
	"strings"
	"sync"
	"sync/atomic"
	"time"

	"github.com/isthmus-net/isthmus/internal/notify"
	"github.com/isthmus-net/isthmus/internal/transport"
)

const (
	// Each redial tries one unresponsive host and one JOIN entry that is not a member. The delay starts at firstRedial
	// and doubles up to redialInterval.
	redialInterval = 5 * time.Second
	firstRedial    = 500 * time.Millisecond
	// The initial join dials parallelDials hosts at a time, and stops when enoughJoins of them have responded.
	parallelDials = 3
	enoughJoins   = 3
	// resolveTimeout limits the DNS lookup of the names in JOIN.
	resolveTimeout = 3 * time.Second
)

// joinLoop joins the other hosts and redials unresponsive hosts indefinitely. The first retries come quickly, because
// hosts that start together do not become ready at the same moment.
func (c *Cluster) joinLoop(m *membership) error {
	c.joinAll(m)
	wait := firstRedial
	for notify.Wait(m.ctx, nil, c.random.jitter(wait)) {
		wait = min(2*wait, redialInterval)
		c.mu.Lock()
		leaving := c.leaving
		c.mu.Unlock()
		if !leaving {
			c.redial(m)
		}
	}
	return m.ctx.Err()
}

// joinAll dials the entries of JOIN and the hosts in the address book.
func (c *Cluster) joinAll(m *membership) {
	c.addRegisteredHosts()
	targets, err := c.joinTargets(m.ctx)
	c.mu.Lock()
	for _, id := range c.book.list((*contact).expected) {
		targets = append(targets, c.book.targets(id)...)
	}
	c.mu.Unlock()
	c.random.shuffle(len(targets), func(i, j int) { targets[i], targets[j] = targets[j], targets[i] })

	var joined atomic.Int32
	errs := make([]error, len(targets))
	next := make(chan int)
	var wg sync.WaitGroup
	for range parallelDials {
		wg.Go(func() {
			for i := range next {
				if joined.Load() >= enoughJoins {
					continue
				}
				if errs[i] = c.join(m, targets[i]); errs[i] == nil {
					joined.Add(1)
				}
			}
		})
	}
	for i := range targets {
		next <- i
	}
	close(next)
	wg.Wait()
	c.joinDone(m, errors.Join(err, cmp.Or(errs...)), true)
}

// redial tries one offline host and one JOIN entry. It dials all addresses concurrently, because any of them may be the
// current one, and because both unanswered dials and DNS lookups are slow.
func (c *Cluster) redial(m *membership) {
	c.addRegisteredHosts()
	c.mu.Lock()
	absent, _ := pick(c.random, c.book.list(func(h *contact) bool { return h.expected() && !h.alive && len(h.Addresses) > 0 }))
	targets := c.book.targets(absent)
	c.mu.Unlock()

	var entries []string
	var unresolved error
	errs := make([]error, len(targets)+1)
	var wg sync.WaitGroup
	for i, t := range targets {
		wg.Go(func() { errs[i] = c.join(m, t) })
	}
	wg.Go(func() {
		entries, unresolved = c.joinTargets(m.ctx)
		if t, ok := pick(c.random, entries); ok {
			errs[len(targets)] = c.join(m, t)
		}
	})
	wg.Wait()
	c.joinDone(m, errors.Join(unresolved, cmp.Or(errs...)), len(entries) == 0)
}

// addRegisteredHosts adds the hosts in the cluster state to the address book. A host can be a member even though its
// JOIN setting leads to no other host. For example, the cluster finds a reinstalled host at its old address, and that
// host then learns of the other hosts only from the cluster state.
func (c *Cluster) addRegisteredHosts() {
	registered := c.cfg.Ledger.State().Hosts
	c.mu.Lock()
	defer c.mu.Unlock()
	changed := false
	for id, r := range registered {
		if id == c.self || r.Tombstone || !r.Address.IsValid() {
			continue
		}

		h := c.book.hosts[id]
		if h != nil && (h.alive || h.Left || slices.Contains(h.Addresses, r.Address)) {
			continue
		}

		h = c.book.edit(id)
		h.Name = cmp.Or(h.Name, r.Name)
		h.setAddress(r.Address)
		changed = true
	}
	for id, h := range c.book.hosts {
		if _, ok := registered[id]; !ok && h.Seen.IsZero() && c.table.streams[id] == nil {
			c.book.remove(id) // The host left and was known only from the cluster state.
			changed = true
		}
	}
	if changed {
		notify.Send(c.saveBook)
		c.changed.Notify()
	}
}

// joinDone records the result of a round of dials. The error covers the names that could not be resolved and the
// failure of one host, which is enough for diagnosis. If complete is set, there was nothing else to dial; a host that
// knows no other hosts has then converged.
func (c *Cluster) joinDone(m *membership, err error, complete bool) {
	if m.ctx.Err() != nil {
		return
	}
	isLast := c.isLastMember()
	c.mu.Lock()
	defer c.mu.Unlock()
	alone := len(c.alivePeers()) == 0
	c.joinError = nil
	if alone && err != nil && !isLast {
		c.joinError = err
		if c.throttle.allow("no other host is responding") {
			c.log.WithError(err).Warn("no other host is responding; retrying")
		}
	}
	knowsNoHost := complete && err == nil && len(c.book.list((*contact).expected)) == 0
	if alone && (knowsNoHost || isLast) && !c.converged {
		c.converged = true
		c.changed.Notify()
	}
}

// isLastMember reports whether the hosts in JOIN, and all others, have left the cluster or were removed.
func (c *Cluster) isLastMember() bool {
	state := c.cfg.Ledger.State()
	_, isMember := state.Hosts[c.self]

	return isMember && state.IsOnlyMember(c.self) && c.cfg.HasJoined != nil && c.cfg.HasJoined()
}

// joinTargets returns the addresses in JOIN that belong neither to this host nor to a live member. The error lists the
// names that could not be resolved.
func (c *Cluster) joinTargets(ctx context.Context) ([]string, error) {
	ctx, cancel := context.WithTimeout(ctx, resolveTimeout)
	defer cancel()
	all, err := transport.Resolve(ctx, c.cfg.Join, c.cfg.Port)
	c.mu.Lock()
	defer c.mu.Unlock()
	present := map[netip.AddrPort]bool{c.addr: true}
	for _, h := range c.book.hosts {
		if h.alive && len(h.Addresses) > 0 {
			present[h.Addresses[0]] = true
		}
	}
	var out []string
	for _, a := range all {
		// A member may be reachable at addresses other than the one that it advertises.
		id := c.dialer.lastResult(a).peer
		h := c.book.hosts[id]
		isAliveOrRefused := h != nil && (h.alive || h.refused != nil)
		if !present[a] && id != c.self && !isAliveOrRefused {
			out = append(out, a.String())
		}
	}
	return out, err
}

// join exchanges membership state with the host at target, which has the form [id/]address. Reaching this host itself
// is not an error. The peer does not necessarily count as alive afterward; if it was declared dead, it must first learn
// of the declaration and refute it.
func (c *Cluster) join(m *membership, target string) error {
	_, s, named := strings.Cut(target, "/")
	if !named {
		s = target
	}
	a, err := parseAddress(s)
	if err != nil {
		return err
	}
	_, err = m.list.Join([]string{target})
	last := c.dialer.lastResult(a)
	if err == nil || last.peer == c.self {
		return nil
	}
	if last.err != nil {
		return last.err // memberlist's error is longer and less informative
	}
	return err
}
