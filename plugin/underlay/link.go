package underlay

import (
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"net/netip"
	"os"
	"path/filepath"
	"slices"
	"sync"
	"time"

	"github.com/sirupsen/logrus"

	"github.com/isthmus-net/isthmus/driver/kernel"
	"github.com/isthmus-net/isthmus/internal/cluster"
	"github.com/isthmus-net/isthmus/internal/notify"
	"github.com/isthmus-net/isthmus/plugin/config"
	"github.com/isthmus-net/isthmus/plugin/disk"
)

// link is a network interface of this host.
type link struct {
	name     string
	mtu      int
	mac      string
	loopback bool
	addrs    []netip.Prefix // in the kernel's order, but with temporary addresses last
}

func (l link) underlay(addr netip.Addr) kernel.UnderlayLink {
	return kernel.UnderlayLink{Name: l.name, MTU: l.mtu, Addr: addr, MAC: l.mac}
}

// LinkFinder finds the interfaces that can serve as the underlay.
type LinkFinder interface {
	LinksWithAddr(ctx context.Context, addr netip.Addr) ([]kernel.Device, error)
	LinkTowards(ctx context.Context, to netip.Addr) (kernel.UnderlayLink, error)
	DefaultRouteVia(ctx context.Context, link string) (kernel.UnderlayLink, error)
}

// Find returns the underlay address and its interface. was is the underlay that is currently in use, and is preferred
// if several addresses qualify.
func Find(ctx context.Context, k LinkFinder, advertise config.Advertise, was kernel.UnderlayLink) (kernel.UnderlayLink, error) {
	current := was.Addr
	if was.Relayed() {
		direct := was
		direct.Addr, direct.Inside, direct.Router, direct.Forwarded = was.Inside, netip.Addr{}, netip.Addr{}, false
		// Other hosts do not know a relayed host by a local address, so it can simply follow the best default route.
		best, err := k.LinkTowards(ctx, netip.Addr{})
		if isOther := best.Name != was.Name || cluster.IsPublic(best.Addr); err == nil && isOther && best.Addr.Is4() {
			direct = best
		}
		u, err := Find(ctx, k, advertise, direct)
		if err == nil && advertise == (config.Advertise{}) { // otherwise ADVERTISE determines how the host is reached
			u.Addr, u.Inside, u.Router, u.Forwarded = was.Addr, u.Addr, was.Router, true
		}
		return u, err
	}
	if advertise == (config.Advertise{}) {
		return unadvertised(ctx, k, was)
	}
	links, err := candidateLinks(advertise)
	if err != nil {
		return kernel.UnderlayLink{}, fmt.Errorf("find the underlay: %w", err)
	}
	u, err := pick(advertise, links, current)
	if err == nil && u.Addr != current && stillSelects(advertise, was) {
		u, err = successorAmong(links, was)
	}
	if err != nil && advertise.Addr.IsValid() {
		via, failed := defaultRouteLink(ctx, k, was)
		if failed != nil || !behindNAT(via.Addr, advertise.Addr) {
			return u, err
		}
		via.Addr, via.Forwarded = advertise.Addr, true
		return via, nil
	}
	if err != nil || !slices.ContainsFunc(links, func(l link) bool { return l.loopback && l.name == u.Name }) {
		return u, err
	}
	// The address is on the loopback interface, so packets leave through the interface of the default route.
	via, err := defaultRouteLink(ctx, k, was)
	switch {
	case err == nil:
		u.Name, u.MTU, u.MAC = via.Name, via.MTU, via.MAC
	case u.Addr == current:
		return was, nil
	default:
		return u, fmt.Errorf("find the underlay: %s is on %s, and there is no default route to determine the outgoing interface: %w", u.Addr, u.Name, err)
	}
	return u, nil
}

// behindNAT reports whether address, which is not on any local interface, could be the public address of a NAT router
// that translates own. A host that has a public address itself is not behind NAT, so the mismatch is a configuration
// error there.
func behindNAT(own, address netip.Addr) bool {
	return own.IsValid() && own.Is4() == address.Is4() && !cluster.IsPublic(own) && cluster.IsPublic(address)
}

// pick returns the address that the ADVERTISE setting selects. If several match, it prefers current, then the first
// IPv4 address, then the first IPv6 address.
func pick(advertise config.Advertise, links []link, current netip.Addr) (kernel.UnderlayLink, error) {
	var found []kernel.UnderlayLink
	for _, l := range links {
		for _, p := range l.addrs {
			u := l.underlay(p.Addr())
			switch {
			case advertise.Addr.IsValid():
				// Every address in a loopback interface's subnet is local.
				if advertise.Addr == p.Addr() || (l.loopback && p.Contains(advertise.Addr)) {
					u.Addr = advertise.Addr
					return u, nil
				}
			case p.Addr().IsLinkLocalUnicast():
			case advertise.Interface == l.name,
				advertise.Prefix.IsValid() && advertise.Prefix.Contains(p.Addr()):
				found = append(found, u)
			}
		}
	}
	if i := slices.IndexFunc(found, func(u kernel.UnderlayLink) bool { return u.Addr == current }); i >= 0 {
		return found[i], nil
	}
	if i := slices.IndexFunc(found, func(u kernel.UnderlayLink) bool { return u.Addr.Is4() }); i >= 0 {
		return found[i], nil
	}
	if len(found) > 0 {
		return found[0], nil
	}
	return kernel.UnderlayLink{}, fmt.Errorf("find the underlay: no address of this host matches ADVERTISE=%s; see ip address", advertise)
}

// Last returns the underlay that the previous run stored. It lets networks work at boot, before the host's own network
// is up.
func Last(dir string) (kernel.UnderlayLink, bool) {
	var u kernel.UnderlayLink
	b, err := os.ReadFile(filepath.Join(dir, "underlay"))
	if err != nil || json.Unmarshal(b, &u) != nil {
		return kernel.UnderlayLink{}, false
	}
	return u, u.Addr.IsValid()
}

func Store(dir string, u kernel.UnderlayLink) error {
	b, err := json.Marshal(u)
	if err == nil {
		err = disk.WriteFile(filepath.Join(dir, "underlay"), b)
	}
	if err != nil {
		return fmt.Errorf("store the underlay: %w", err)
	}
	return nil
}

// unadvertised finds the underlay if ADVERTISE is not set. The default route selects the link at the first start. Later
// changes of that route are ignored, because a VPN or a tethered phone may take it over without leading to the other
// hosts. See also Failover.
func unadvertised(ctx context.Context, k LinkFinder, was kernel.UnderlayLink) (kernel.UnderlayLink, error) {
	u, err := defaultRouteLink(ctx, k, was)
	if was.Addr.IsValid() && !was.Addr.IsLoopback() && (err != nil || u.Addr != was.Addr) {
		links, failed := k.LinksWithAddr(ctx, was.Addr)
		if failed != nil {
			return kernel.UnderlayLink{}, fmt.Errorf("find the underlay: %w", failed)
		}
		switch l, held := firstUp(links); {
		case !held:
		case l.Loopback, err == nil && l.Name == u.Name:
			u.Addr = was.Addr
		default:
			u, err = kernel.UnderlayLink{Name: l.Name, MTU: l.MTU, Addr: was.Addr}, nil
			if l.MAC != (cluster.MAC{}) {
				u.MAC = l.MAC.String()
			}
		}
	}
	if err == nil && !u.Addr.IsValid() { // the interface still has a route, but no address
		u, err = k.LinkTowards(ctx, netip.Addr{})
	}
	switch isLost := err != nil || u.Addr != was.Addr; {
	case isLost && isChosen(was):
		return successor(was, u)
	case err != nil:
		return kernel.UnderlayLink{}, fmt.Errorf("find the underlay from the default route: %w; set ADVERTISE if this host has no default route", err)
	case !u.Addr.IsValid():
		return kernel.UnderlayLink{}, errors.New("find the underlay from the default route: there is no default route yet; set ADVERTISE if this host will not have one")
	}
	return u, nil
}

// defaultRouteLink returns an interface with a default route. It prefers the interface that is in use, and otherwise
// returns the interface of the best default route.
func defaultRouteLink(ctx context.Context, k LinkFinder, was kernel.UnderlayLink) (kernel.UnderlayLink, error) {
	best, err := k.LinkTowards(ctx, netip.Addr{})
	if err != nil || was.Name == "" || best.Name == was.Name {
		return best, err
	}
	if u, err := k.DefaultRouteVia(ctx, was.Name); err == nil && !(was.Addr.Is4() && u.Addr.Is6()) {
		return u, nil
	}
	return best, nil
}

// firstUp returns the first interface that is up.
func firstUp(links []kernel.Device) (kernel.Device, bool) {
	for _, l := range links {
		if l.Up {
			return l, true
		}
	}
	return kernel.Device{}, false
}

// Change describes a change of the underlay. It is also an error, which stops the plugin instance so that it restarts
// with the new address.
type Change struct {
	From, To kernel.UnderlayLink
	Why      string // reason for a change of address
}

// ChangeFromFind returns the Change to an underlay that Find returned.
func ChangeFromFind(advertise config.Advertise, from, to kernel.UnderlayLink) Change {
	if advertise != (config.Advertise{}) {
		return Change{from, to, "ADVERTISE=" + advertise.String() + " now selects the new address"}
	}
	if from.Relayed() {
		return Change{from, to, "the default route changed"}
	}
	return Change{from, to, "the old address is gone, and the new address is on the same link"}
}

// ChangeFromNAT returns the Change to an underlay that a NATDetector found.
func ChangeFromNAT(from, to kernel.UnderlayLink) Change {
	if to.Relayed() {
		return Change{from, to, "other hosts can reach it only through relays"}
	}
	return Change{from, to, "other hosts can reach it without relays"}
}

func (m Change) Error() string {
	if addrText(m.From) == addrText(m.To) {
		return fmt.Sprintf("the underlay interface changed from %s with MTU %d to %s with MTU %d", m.From.Name, m.From.MTU, m.To.Name, m.To.MTU)
	}
	return fmt.Sprintf("this host's address changed from %s on %s to %s on %s: %s", addrText(m.From), m.From.Name, addrText(m.To), m.To.Name, m.Why)
}

// Visible reports whether the change affects anything that its message mentions.
func (m Change) Visible() bool {
	return addrText(m.From) != addrText(m.To) || m.From.Name != m.To.Name || m.From.MTU != m.To.MTU
}

func addrText(u kernel.UnderlayLink) string {
	if u.Relayed() {
		return fmt.Sprintf("%s (behind %s)", u.Inside, u.Router)
	}
	return u.Addr.String()
}

// PollInterval is how often a Watcher checks the underlay.
const PollInterval = 2 * time.Second

// changeConfirmations is how many checks must find a new address, so that a flapping route does not cause a change.
const changeConfirmations = 2

// Watcher tracks the address and the interface that tunnels use. If the address changes, Run returns a Change, which
// stops the plugin instance. While the link has no address, the last one stays in use.
type Watcher struct {
	Kernel    LinkFinder
	Advertise config.Advertise
	State     string                                     // state directory
	Interval  time.Duration                              // interval between checks
	Changed   func(Change)                               // called when the interface or its MTU changes
	Checked   func(context.Context, kernel.UnderlayLink) // called after each check that finds the address unchanged
	Log       logrus.FieldLogger

	mu  sync.Mutex
	Now kernel.UnderlayLink // the initial underlay; after Run has started, use Current
	err error               // error from the most recent check
}

func (w *Watcher) Run(ctx context.Context) error {
	moved := 0
	for {
		was := w.Current()
		u, err := Find(ctx, w.Kernel, w.Advertise, was)
		w.mu.Lock()
		w.err = err
		w.mu.Unlock()
		switch {
		case err != nil:
		case u.Addr != was.Addr:
			if moved++; moved == changeConfirmations {
				return errors.Join(ChangeFromFind(w.Advertise, was, u), Store(w.State, u))
			}
		default:
			moved = 0
			if u != was {
				w.set(u)
			}
			w.Checked(ctx, u)
		}
		select {
		case <-ctx.Done():
			return nil
		case <-notify.Tick(w.Interval):
		}
	}
}

func (w *Watcher) set(u kernel.UnderlayLink) {
	w.mu.Lock()
	was := w.Now
	w.Now = u
	w.mu.Unlock()
	w.Changed(ChangeFromFind(w.Advertise, was, u))
	if err := Store(w.State, u); err != nil {
		w.Log.WithError(err).Warn("cannot store the underlay; it will be looked up at the next start")
	}
}

func (w *Watcher) Current() kernel.UnderlayLink {
	w.mu.Lock()
	defer w.mu.Unlock()
	return w.Now
}

func (w *Watcher) Problem() error {
	w.mu.Lock()
	defer w.mu.Unlock()
	return w.err
}
