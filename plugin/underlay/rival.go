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
	rivalEvery = time.Minute
	rivalBound = time.Second     // for the answer
	rivalAgain = 2 * time.Second // after one was found or lost: one answer may be late
)

// Rival finds out whether another machine has this host's underlay address, too: what is sent to it then goes to either
// of them, as their answers to ARP come. For IPv6 the kernel does so itself, and gives such an address up.
type Rival struct {
	Instance
	Log logrus.FieldLogger

	mu          sync.Mutex
	last, found cluster.MAC // last: of the newest answer; found: of two in turn
}

func (w *Rival) Run(ctx context.Context) error {
	for {
		wait := rivalEvery
		if w.look(ctx) {
			wait = rivalAgain
		}
		select {
		case <-ctx.Done():
			return nil
		case <-notify.Tick(wait):
		}
	}
}

// look asks once, and reports whether the answer was another one than before.
func (w *Rival) look(ctx context.Context) bool {
	u := w.Now()
	if !u.Addr.Is4() || u.Addr.IsLoopback() || u.Forwarded || u.MAC == "" {
		return false
	}
	ctx, cancel := context.WithTimeout(ctx, rivalBound)
	defer cancel()
	mac, err := w.WhoElseHas(ctx, u)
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

func (w *Rival) Problems() []problem.Problem {
	w.mu.Lock()
	defer w.mu.Unlock()
	if w.found == (cluster.MAC{}) {
		return nil
	}
	return []problem.Problem{problem.New(problem.AddressTwice, problem.Facts{Address: w.Now().Addr.String(), Seen: w.found.String()})}
}

const (
	detourEvery = 10 * time.Second
	detourAsks  = 3  // hosts at one look
	detourDials = 64 // at a time
)

// Detour moves a host whose address is still there, but reaches nobody, to one that does. That nobody answers is no reason
// by itself: the others may be down. And that gossip hears of them is none to stay: they also connect to former addresses.
type Detour struct {
	Kernel kernel.Kernel
	Self   cluster.HostID
	Off    bool // the user says how the host is reached
	Instance
	Moved func(Move)
}

// Run looks every now and then until ctx ends.
func (d *Detour) Run(ctx context.Context) error {
	for {
		select {
		case <-ctx.Done():
			return nil
		case <-notify.Tick(detourEvery):
			d.look(ctx)
		}
	}
}

func (d *Detour) look(ctx context.Context) {
	now := d.Now()
	if d.Off || now.Relayed() || now.Addr.IsLoopback() {
		return
	}
	others := d.others(ctx)
	for _, to := range others[:min(len(others), detourAsks)] {
		u, err := d.Kernel.LinkTowards(ctx, to.Addr())
		if err != nil || u.Addr == now.Addr || now.Addr.Is4() && u.Addr.Is6() || strings.HasPrefix(u.Name, kernel.Prefix) {
			continue
		}
		if d.Reaches(ctx, now.Addr, to) {
			return
		}
		// The new address is tried before and after the old one: the other host may just come or go.
		if !d.Reaches(ctx, u.Addr, to) {
			continue
		}
		if !d.reachesAny(ctx, now.Addr, others) && d.Reaches(ctx, u.Addr, to) {
			d.Moved(Move{From: now, To: u, Why: "other hosts answer only when it uses the new address"})
		}
		return
	}
}

func (d *Detour) reachesAny(ctx context.Context, from netip.Addr, others []netip.AddrPort) bool {
	var reached atomic.Bool
	var group errgroup.Group
	group.SetLimit(detourDials)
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

// others lists the hosts that can be connected to, in random order. Until any is known, they are those in JOIN.
func (d *Detour) others(ctx context.Context) (out []netip.AddrPort) {
	for _, m := range d.Members() {
		if m.ID != d.Self && m.State != cluster.Left && m.Address.IsValid() {
			out = append(out, m.Address)
		}
	}
	if len(out) == 0 {
		out = d.Entries(ctx)
	}
	out = slices.DeleteFunc(out, func(a netip.AddrPort) bool { return cluster.Relayed(a.Addr()) })
	rand.Shuffle(len(out), func(i, j int) { out[i], out[j] = out[j], out[i] })
	return out
}
