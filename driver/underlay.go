package driver

import (
	"fmt"
	"maps"
	"net/netip"
	"sync"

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
