package underlay

import (
	"context"
	"math/rand/v2"
	"net/netip"
	"slices"
	"strings"
	"sync"
	"sync/atomic"
	"time"

	"github.com/sirupsen/logrus"
	"golang.org/x/sync/errgroup"

	"github.com/isthmus-net/isthmus/driver/kernel"
	"github.com/isthmus-net/isthmus/internal/cluster"
	"github.com/isthmus-net/isthmus/internal/notify"
	"github.com/isthmus-net/isthmus/internal/problem"
)

const (
	duplicateInterval     = time.Minute
	duplicateTimeout      = time.Second     // how long to wait for a reply
	duplicateConfirmDelay = 2 * time.Second // delay before confirming a changed result, because a reply may be late
)

// DuplicateAddressDetector checks whether another machine uses this host's IPv4 underlay address. Packets to such an
// address go to either machine, depending on the order of their ARP replies. For IPv6, the kernel performs duplicate
// address detection itself and stops using the address.
type DuplicateAddressDetector struct {
	Instance
	Log logrus.FieldLogger

	mu          sync.Mutex
	last, found cluster.MAC // the latest result, and the latest result that was seen twice in a row
}

func (w *DuplicateAddressDetector) Run(ctx context.Context) error {
	for {
		wait := duplicateInterval
		if w.check(ctx) {
			wait = duplicateConfirmDelay
		}
		select {
		case <-ctx.Done():
			return nil
		case <-notify.Tick(wait):
		}
	}
}

// check probes the address once, and reports whether the result differs from the previous one.
func (w *DuplicateAddressDetector) check(ctx context.Context) bool {
	u := w.Now()
	if !u.Addr.Is4() || u.Addr.IsLoopback() || u.Forwarded || u.MAC == "" {
		return false
	}
	ctx, cancel := context.WithTimeout(ctx, duplicateTimeout)
	defer cancel()
	mac, err := w.FindDuplicate(ctx, u)
	if err != nil {
		w.Log.WithError(err).Debug("cannot check whether another machine uses the underlay address")
		return false
	}
	w.mu.Lock()
	defer w.mu.Unlock()
	changed := mac != w.last
	if w.last = mac; !changed {
		w.found = mac
	}
	return changed
}

func (w *DuplicateAddressDetector) Problems() []problem.Problem {
	w.mu.Lock()
	defer w.mu.Unlock()
	if w.found == (cluster.MAC{}) {
		return nil
	}
	return []problem.Problem{problem.New(problem.AddressTwice, problem.Facts{Address: w.Now().Addr.String(), Seen: w.found.String()})}
}

const (
	failoverInterval = 10 * time.Second
	failoverHosts    = 3  // maximum number of hosts to try per check
	failoverDials    = 64 // maximum number of concurrent connection attempts
)

// Failover switches the underlay to another local address if the current address still exists but no longer reaches any
// host, and the other address does. A lack of replies alone is no reason to switch, because the other hosts may be
// down. Working gossip is no reason to stay, because other hosts also connect to this host's former addresses.
//
// Failover corrects a first choice by the default route, such as a VPN. It never leaves a link that has failed, or a link
// that was chosen against the default route.
type Failover struct {
	Kernel LinkFinder
	Self   cluster.HostID
	Off    bool // disabled because ADVERTISE is set
	Instance
	Moved func(Change)
}

// Run checks periodically until ctx is canceled.
func (d *Failover) Run(ctx context.Context) error {
	for {
		select {
		case <-ctx.Done():
			return nil
		case <-notify.Tick(failoverInterval):
			d.check(ctx)
		}
	}
}

func (d *Failover) check(ctx context.Context) {
	now := d.Now()
	if d.Off || now.Relayed() || now.Addr.IsLoopback() {
		return
	}
	others := d.others(ctx)
	for _, to := range others[:min(len(others), failoverHosts)] {
		u, err := d.Kernel.LinkTowards(ctx, to.Addr())
		if err != nil {
			continue
		}

		if !d.maySwitch(ctx, now, u, to.Addr()) {
			continue
		}

		if d.Reaches(ctx, now.Addr, to) {
			return
		}
		// Try the new address both before and after the old one, because the other host may be just starting or
		// stopping.
		if !d.Reaches(ctx, u.Addr, to) {
			continue
		}
		if !d.reachesAny(ctx, now.Addr, others) && d.Reaches(ctx, u.Addr, to) {
			d.Moved(Change{From: now, To: u, Why: "other hosts answer only when it uses the new address"})
		}
		return
	}
}

// maySwitch reports whether the host may use next, from which it has a route to peer.
func (d *Failover) maySwitch(ctx context.Context, now, next kernel.UnderlayLink, peer netip.Addr) bool {
	switch {
	case next.Addr == now.Addr, strings.HasPrefix(next.Name, kernel.Prefix):
		return false
	case now.Addr.Is4() && next.Addr.Is6():
		return false
	case exposes(now.Addr, next.Addr) && !cluster.IsPublic(peer):
		return false
	case next.Name == now.Name:
		return true
	}

	byDefault, err := d.Kernel.LinkTowards(ctx, netip.Addr{})

	return err == nil && byDefault.Name == now.Name && d.HasLink()
}

func (d *Failover) reachesAny(ctx context.Context, from netip.Addr, others []netip.AddrPort) bool {
	var reached atomic.Bool
	var group errgroup.Group
	group.SetLimit(failoverDials)
	for _, to := range others {
		group.Go(func() error {
			if !reached.Load() && d.Reaches(ctx, from, to) {
				reached.Store(true)
			}
			return nil
		})
	}
	_ = group.Wait()
	return reached.Load()
}

// others returns the hosts that accept connections, in random order. Until any member is known, it returns the hosts in
// JOIN.
func (d *Failover) others(ctx context.Context) (out []netip.AddrPort) {
	for _, m := range d.Members() {
		if m.ID != d.Self && m.State != cluster.Left && m.Address.IsValid() {
			out = append(out, m.Address)
		}
	}
	if len(out) == 0 {
		out = d.JoinAddrs(ctx)
	}
	out = slices.DeleteFunc(out, func(a netip.AddrPort) bool { return cluster.Relayed(a.Addr()) })
	rand.Shuffle(len(out), func(i, j int) { out[i], out[j] = out[j], out[i] })
	return out
}
