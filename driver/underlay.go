package driver

import (
	"context"
	"errors"
	"fmt"
	"maps"
	"net/netip"
	"slices"
	"strings"
	"sync"
	"time"

	"github.com/sirupsen/logrus"

	"github.com/isthmus-net/isthmus/driver/intent"
	"github.com/isthmus-net/isthmus/driver/plan"
	"github.com/isthmus-net/isthmus/driver/reconcile"
	"github.com/isthmus-net/isthmus/internal/cluster"
	"github.com/isthmus-net/isthmus/internal/notify"
	"github.com/isthmus-net/isthmus/internal/problem"
)

// NeedsOwnAddress reports whether a host behind a router cannot have a network.
func NeedsOwnAddress(def cluster.Definition) bool {
	return intent.KindOf(def.Mode) != intent.LAN && !intent.Encrypted(def)
}

// underlay is the network between the hosts, as this host sees it.
type underlay struct {
	loop *reconcile.Loop

	mu      sync.Mutex
	vtep    netip.Addr // this host's address
	mtu     int        // of its link
	pathMTU map[cluster.HostID]int
}

// SetUnderlay tells of a new address or MTU of this host on the underlay. An address of another
// family is refused: all devices, and with them the containers' interfaces, would have to be
// made anew.
func (u *underlay) SetUnderlay(addr netip.Addr, mtu int) error {
	u.mu.Lock()
	defer u.mu.Unlock()
	if addr = addr.Unmap(); addr.IsValid() && intent.Family(addr) != intent.Family(u.vtep) {
		return fmt.Errorf("change underlay address: %s is %s, but %s is %s; restart the plugin to change the address family", u.vtep, intent.Family(u.vtep), addr, intent.Family(addr))
	}
	if addr.IsValid() {
		u.vtep = addr
	}
	u.mtu = mtu
	u.loop.Wake()
	return nil
}

// PathMTU tells what a probe found: the largest IP packet, in bytes, that the path to the host
// carries whole; 0 when it carries what the links promise. Routes to the host say so, and
// overlays follow it.
func (u *underlay) PathMTU(host cluster.HostID, fits int) {
	u.mu.Lock()
	defer u.mu.Unlock()
	if u.pathMTU[host] == fits {
		return
	}
	if fits > 0 {
		u.pathMTU[host] = fits
	} else {
		delete(u.pathMTU, host)
	}
	u.loop.Wake()
}

func (u *underlay) addTo(w *plan.World) {
	u.mu.Lock()
	defer u.mu.Unlock()
	w.VTEP, w.MTU, w.PathMTU = u.vtep, u.mtu, maps.Clone(u.pathMTU)
}

// checkPaths refuses a network whose packets cannot become small enough for the way to those that have it. A few of them are
// tried: if one is reached, the narrow place is not this host's.
func (d *Driver) checkPaths(ctx context.Context, n intent.Network, w plan.World) error {
	size, remedy := w.PathNeeded(n)
	if size == 0 || d.cfg.Prober == nil || cluster.Relayed(w.VTEP) {
		return nil
	}
	const few = 3
	ctx, cancel := context.WithTimeout(ctx, 3*time.Second)
	defer cancel()
	agreed, _ := w.Registry.NetworkOf(n.Pools)
	var names []string
	loses := make(chan bool, few)
	for _, host := range agreed.Holders {
		if m := w.Member(host); len(names) < few && host != w.Host && m.State == cluster.Alive && m.Address.IsValid() && !cluster.Relayed(m.Address.Addr()) {
			names = append(names, w.HostName(host))
			go func() { loses <- d.cfg.Prober.Loses(ctx, m.Address, size) }()
		}
	}
	narrow := len(names) > 0
	for range names {
		narrow = narrow && <-loses
	}
	if narrow {
		return fmt.Errorf("the path to %s drops packets of %d bytes, %s", cluster.Listed(names), size, remedy)
	}
	return nil
}

const (
	lookupTime  = 3 * time.Second
	lookupEvery = time.Minute
)

// vteps follows the addresses of the VTEPs that users name with -o vteps. The newest ones are stored with the network: a
// restart needs no DNS.
type vteps struct {
	resolve func(context.Context, []string) ([]netip.Addr, error)
	store   *store
	loop    *reconcile.Loop
	log     logrus.FieldLogger

	mu     sync.Mutex
	failed map[string]error // by network, in Docker
}

// lookUp returns what the names of a network stand for. With an error, that is what could be found.
func (v *vteps) lookUp(ctx context.Context, o intent.Options) ([]netip.Addr, error) {
	switch {
	case o.VTEPs == "":
		return nil, nil
	case v.resolve == nil:
		return nil, errors.New("option vteps is not available because no name resolver is configured")
	}
	ctx, cancel := context.WithTimeout(ctx, lookupTime)
	defer cancel()
	found, err := v.resolve(ctx, strings.Split(o.VTEPs, ","))
	slices.SortFunc(found, netip.Addr.Compare)
	if err != nil {
		err = fmt.Errorf("option vteps: %w", err)
	}
	return slices.Compact(found), err
}

func (v *vteps) run(ctx context.Context) error {
	for {
		select {
		case <-ctx.Done():
			return nil
		case <-notify.Tick(lookupEvery):
			v.lookAgain(ctx)
		}
	}
}

// lookAgain looks all names up. While one has no answer, the addresses from before stay.
func (v *vteps) lookAgain(ctx context.Context) {
	failed := map[string]error{}
	for id, n := range v.store.Intent().Networks {
		if n.Options.VTEPs == "" {
			continue
		}
		found, err := v.lookUp(ctx, n.Options)
		if err != nil {
			failed[id] = err
			found = append(found, n.VTEPs...)
			slices.SortFunc(found, netip.Addr.Compare)
			found = slices.Compact(found)
		}
		if !slices.Equal(found, n.VTEPs) {
			v.save(id, found)
		}
	}
	v.mu.Lock()
	changed := !maps.EqualFunc(v.failed, failed, func(a, b error) bool { return a.Error() == b.Error() })
	v.failed = failed
	v.mu.Unlock()
	if changed {
		v.loop.Wake()
	}
}

// save stores new addresses of a network, if that is still there.
func (v *vteps) save(id string, found []netip.Addr) {
	err := v.store.Edit(func(in *intent.Intent) error {
		if n, ok := in.Networks[id]; ok {
			n.VTEPs = found
			in.Networks[id] = n
		}
		return nil
	})
	if err != nil {
		v.log.WithError(err).Warn("failed to store the addresses of external VTEPs")
		return
	}
	v.log.WithField("network", intent.ShortID(id)).WithField("vteps", found).Info("the addresses of external VTEPs changed")
	v.loop.Wake()
}

// problems lists the networks some of whose VTEPs were not found last.
func (v *vteps) problems() (out []problem.Problem) {
	v.mu.Lock()
	defer v.mu.Unlock()
	for _, id := range slices.Sorted(maps.Keys(v.failed)) {
		if n, ok := v.store.Intent().Networks[id]; ok {
			out = append(out, problem.New(problem.VTEPsUnresolved, problem.Facts{Network: intent.PoolText(n.Pools), Seen: v.failed[id].Error()}))
		}
	}
	return out
}
