package driver

import (
	"context"
	"fmt"
	"maps"
	"net/netip"
	"sync"
	"time"

	"github.com/isthmus-net/isthmus/driver/intent"
	"github.com/isthmus-net/isthmus/driver/plan"
	"github.com/isthmus-net/isthmus/internal/cluster"
)

// underlay is the network between the hosts, as this host sees it.
type underlay struct {
	wake func()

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
		return fmt.Errorf("change underlay address: %s is %s and %s is %s: restart the plugin to change the family", u.vtep, intent.Family(u.vtep), addr, intent.Family(addr))
	}
	if addr.IsValid() {
		u.vtep = addr
	}
	u.mtu = mtu
	u.wake()
	return nil
}

// PathMTU tells what a trial found: the largest IP packet, in bytes, that the path to the host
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
	u.wake()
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
	if size == 0 || d.cfg.Wire == nil || cluster.Relayed(w.VTEP) {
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
			go func() { loses <- d.cfg.Wire.Loses(ctx, m.Address, size) }()
		}
	}
	narrow := len(names) > 0
	for range names {
		narrow = narrow && <-loses
	}
	if narrow {
		return fmt.Errorf("the path to %s loses packets of %d bytes, %s", cluster.Listed(names), size, remedy)
	}
	return nil
}
