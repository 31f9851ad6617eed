package driver

import (
	"context"
	"fmt"
	"maps"
	"net/netip"
	"slices"
	"strings"
	"sync"
	"time"

	"github.com/sirupsen/logrus"
	"go.etcd.io/bbolt"

	"github.com/isthmus-net/isthmus/driver/intent"
	"github.com/isthmus-net/isthmus/driver/plan"
	"github.com/isthmus-net/isthmus/driver/reconcile"
	"github.com/isthmus-net/isthmus/internal/cluster"
	"github.com/isthmus-net/isthmus/internal/notify"
	"github.com/isthmus-net/isthmus/internal/problem"
)

// IncompatibleWithNAT reports whether a network with the given definition cannot be used on a host behind NAT.
func IncompatibleWithNAT(def cluster.Definition) bool {
	return intent.KindOf(def.Mode) != intent.LAN && !intent.Encrypted(def)
}

// underlay holds this host's view of the network between the hosts.
type underlay struct {
	loop *reconcile.Loop

	mu      sync.Mutex
	vtep    netip.Addr // underlay address of this host
	link    string     // name of the underlay interface
	mtu     int        // MTU of the underlay interface
	pathMTU map[cluster.HostID]int
}

// SetUnderlay updates this host's underlay address and MTU. It rejects an address of a different family, because that
// would require recreating all devices and, with them, the containers' interfaces.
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

// SetUnderlayLink records the interface to which the underlay address has moved.
func (u *underlay) SetUnderlayLink(name string) {
	u.mu.Lock()
	defer u.mu.Unlock()

	u.link = name
	u.loop.Wake()
}

// SetPathMTU records the measured path MTU to a host, which is the size in bytes of the largest IP packet that arrives
// unfragmented. A value of 0 means that the path supports the full interface MTU. The path MTU is set on the routes to
// that host, and overlays lower their MTU to match.
func (d *Driver) SetPathMTU(host cluster.HostID, mtu int) {
	if !d.underlay.changePathMTU(host, mtu) {
		return
	}

	d.loop.Wake()

	w := write{bucket: pathMTUBucket, key: string(host)}
	if mtu > 0 {
		w.value = storedPathMTU{Host: host, MTU: mtu}
	}

	if err := d.cfg.DB.Update(w.do); err != nil {
		d.log.WithError(err).Warn("cannot store a path MTU; it is measured again after a restart")
	}
}

func (u *underlay) changePathMTU(host cluster.HostID, mtu int) (hasChanged bool) {
	u.mu.Lock()
	defer u.mu.Unlock()

	hasChanged = u.pathMTU[host] != mtu
	if mtu > 0 {
		u.pathMTU[host] = mtu
	} else {
		delete(u.pathMTU, host)
	}

	return hasChanged
}

var pathMTUBucket = []byte("driver.pathmtu")

// storedPathMTU is a low path MTU. Without it, a restarted plugin would lose large packets until the next measurement.
type storedPathMTU struct {
	Host cluster.HostID `json:"host"`
	MTU  int            `json:"mtu"`
}

func loadPathMTUs(db *bbolt.DB) (map[cluster.HostID]int, error) {
	out := map[cluster.HostID]int{}

	err := db.Update(func(tx *bbolt.Tx) error {
		return load(tx, pathMTUBucket, func(p storedPathMTU) { out[p.Host] = p.MTU })
	})
	if err != nil {
		return nil, fmt.Errorf("read path MTUs: %w", err)
	}

	return out, nil
}

func (u *underlay) address() netip.Addr {
	u.mu.Lock()
	defer u.mu.Unlock()

	return u.vtep
}

func (u *underlay) addTo(input *plan.Input) {
	u.mu.Lock()
	defer u.mu.Unlock()
	input.VTEP, input.MTU, input.PathMTU = u.vtep, u.mtu, maps.Clone(u.pathMTU)
	input.UnderlayLink = u.link
}

// checkPaths rejects a network if the path MTU to the hosts that already have it is smaller than the network requires.
// It probes only a few hosts. If any of them is reachable with large packets, the bottleneck is not on this host's
// side.
func (d *Driver) checkPaths(ctx context.Context, n intent.Network, input plan.Input) error {
	agreed, _ := input.ClusterState.NetworkOf(n.Pools)
	size, remedy := input.RequiredPathMTU(n, agreed)
	if size == 0 || cluster.Relayed(input.VTEP) {
		return nil
	}
	const few = 3
	ctx, cancel := context.WithTimeout(ctx, 3*time.Second)
	defer cancel()
	var names []string
	loses := make(chan bool, few)
	for _, host := range agreed.Holders {
		if m := input.Member(host); len(names) < few && host != input.Host && m.State == cluster.Alive && m.Address.IsValid() && !cluster.Relayed(m.Address.Addr()) {
			names = append(names, input.HostName(host))
			go func() { loses <- d.cfg.Prober.DropsSize(ctx, m.Address, size) }()
		}
	}
	narrow := len(names) > 0
	for range names {
		narrow = narrow && <-loses
	}
	if narrow {
		return fmt.Errorf("the path to %s drops packets of %d bytes, %s", cluster.FormatList(names), size, remedy)
	}
	return nil
}

const (
	lookupTimeout  = 3 * time.Second
	lookupInterval = time.Minute
)

// vtepResolver periodically resolves the external VTEPs that users specify with -o vteps. The latest addresses are
// stored with the network, so that a restart does not depend on DNS.
type vtepResolver struct {
	resolve func(context.Context, []string) ([]netip.Addr, error)
	store   *store
	loop    *reconcile.Loop
	log     logrus.FieldLogger

	mu     sync.Mutex
	failed map[string]error // keyed by Docker network ID
}

// lookup resolves the VTEP names in a network's options. On error, it also returns the addresses that did resolve.
func (v *vtepResolver) lookup(ctx context.Context, o intent.Options) ([]netip.Addr, error) {
	if o.VTEPs == "" {
		return nil, nil
	}
	ctx, cancel := context.WithTimeout(ctx, lookupTimeout)
	defer cancel()
	found, err := v.resolve(ctx, strings.Split(o.VTEPs, ","))
	slices.SortFunc(found, netip.Addr.Compare)
	if err != nil {
		err = fmt.Errorf("option vteps: %w", err)
	}
	return slices.Compact(found), err
}

func (v *vtepResolver) run(ctx context.Context) error {
	for {
		select {
		case <-ctx.Done():
			return nil
		case <-notify.Tick(lookupInterval):
			v.refresh(ctx)
		}
	}
}

// refresh resolves the VTEP names of all networks. If a name fails to resolve, the network keeps its previous
// addresses.
func (v *vtepResolver) refresh(ctx context.Context) {
	failed := map[string]error{}
	for id, n := range v.store.Intent().Networks {
		if n.Options.VTEPs == "" {
			continue
		}
		found, err := v.lookup(ctx, n.Options)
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

// save stores new VTEP addresses for a network if the network still exists.
func (v *vtepResolver) save(id string, found []netip.Addr) {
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
	v.log.WithField("network", cluster.ShortID(id)).WithField("vteps", found).Info("the addresses of external VTEPs changed")
	v.loop.Wake()
}

// problems returns a problem for each network whose VTEP names did not all resolve in the last refresh.
func (v *vtepResolver) problems() (out []problem.Problem) {
	v.mu.Lock()
	defer v.mu.Unlock()
	for _, id := range slices.Sorted(maps.Keys(v.failed)) {
		if n, ok := v.store.Intent().Networks[id]; ok {
			out = append(out, problem.New(problem.VTEPsUnresolved, problem.Facts{Network: intent.PoolText(n.Pools), Seen: v.failed[id].Error()}))
		}
	}
	return out
}
