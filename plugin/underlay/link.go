package underlay

import (
	"context"
	"encoding/json"
	"fmt"
	"net"
	"net/netip"
	"os"
	"path/filepath"
	"slices"

	"github.com/isthmus-net/isthmus/driver/kernel"
	"github.com/isthmus-net/isthmus/plugin/config"
	"github.com/isthmus-net/isthmus/plugin/disk"
)

// link is an interface of this host.
type link struct {
	name     string
	mtu      int
	mac      string
	loopback bool
	addrs    []netip.Prefix // in the kernel's order
}

// Find finds the underlay address and its link. was is the one in use: of several addresses, it stays.
func Find(ctx context.Context, k kernel.Kernel, how config.Advertise, was kernel.UnderlayLink) (kernel.UnderlayLink, error) {
	current := was.Addr
	if was.Relayed() {
		direct := was
		direct.Addr, direct.Inside, direct.Router, direct.Forwarded = was.Inside, netip.Addr{}, netip.Addr{}, false
		// Others know it by no address of its own, and it sends from that of the best route.
		if best, err := k.LinkTowards(ctx, netip.Addr{}); err == nil && best.Name != was.Name && best.Addr.Is4() {
			direct = best
		}
		u, err := Find(ctx, k, how, direct)
		if err == nil && how == (config.Advertise{}) { // else the user says how it is reached
			u.Addr, u.Inside, u.Router, u.Forwarded = was.Addr, u.Addr, was.Router, true
		}
		return u, err
	}
	if how == (config.Advertise{}) {
		return unadvertised(ctx, k, was)
	}
	links, err := hostLinks()
	if err != nil {
		return kernel.UnderlayLink{}, fmt.Errorf("find the underlay: %w", err)
	}
	u, err := pick(how, links, current)
	if err != nil && how.Addr.IsValid() {
		via, failed := wayOut(ctx, k, was)
		if failed != nil || !behindRouter(via.Addr, how.Addr) {
			return u, err
		}
		via.Addr, via.Forwarded = how.Addr, true
		return via, nil
	}
	if err != nil || !slices.ContainsFunc(links, func(l link) bool { return l.loopback && l.name == u.Name }) {
		return u, err
	}
	// An address of the host and of no link: packets leave by the link of the default route.
	via, err := wayOut(ctx, k, was)
	switch {
	case err == nil:
		u.Name, u.MTU, u.MAC = via.Name, via.MTU, via.MAC
	case u.Addr == current:
		return was, nil
	default:
		return u, fmt.Errorf("find the underlay: %s is on %s, and there is no default route that says by which link packets leave: %w", u.Addr, u.Name, err)
	}
	return u, nil
}

// sharedSpace is what providers have between themselves and their customers (RFC 6598).
var sharedSpace = netip.MustParsePrefix("100.64.0.0/10")

func public(a netip.Addr) bool {
	return a.IsGlobalUnicast() && !a.IsPrivate() && !sharedSpace.Contains(a)
}

// behindRouter reports whether an address that no link has may be that of a router which translates this host's own. A host
// that has a public one itself is not behind any: there it is a mistake.
func behindRouter(own, address netip.Addr) bool {
	return own.IsValid() && own.Is4() == address.Is4() && !public(own) && public(address)
}

func hostLinks() ([]link, error) {
	ifaces, err := net.Interfaces()
	if err != nil {
		return nil, err
	}
	var out []link
	for _, i := range ifaces {
		if i.Flags&net.FlagUp == 0 {
			continue
		}
		l := link{name: i.Name, mtu: i.MTU, mac: i.HardwareAddr.String(), loopback: i.Flags&net.FlagLoopback != 0}
		addrs, err := i.Addrs()
		if err != nil {
			continue // gone meanwhile
		}
		for _, a := range addrs {
			if n, ok := a.(*net.IPNet); ok {
				addr, _ := netip.AddrFromSlice(n.IP)
				bits, _ := n.Mask.Size()
				l.addrs = append(l.addrs, netip.PrefixFrom(addr.Unmap(), bits))
			}
		}
		out = append(out, l)
	}
	return out, nil
}

// pick finds the address that how means. Among several it keeps
// current, else takes the first, IPv4 before IPv6.
func pick(how config.Advertise, links []link, current netip.Addr) (kernel.UnderlayLink, error) {
	var found []kernel.UnderlayLink
	for _, l := range links {
		for _, p := range l.addrs {
			u := kernel.UnderlayLink{Name: l.name, MTU: l.mtu, Addr: p.Addr(), MAC: l.mac}
			switch {
			case how.Addr.IsValid():
				// All of a loopback's network is the host's own.
				if how.Addr == p.Addr() || l.loopback && p.Contains(how.Addr) {
					u.Addr = how.Addr
					return u, nil
				}
			case p.Addr().IsLinkLocalUnicast():
			case how.Interface == l.name,
				how.Prefix.IsValid() && how.Prefix.Contains(p.Addr()):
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
	return kernel.UnderlayLink{}, fmt.Errorf("find the underlay: no address of this host fits ADVERTISE=%s; see ip address", how)
}

// Last is the underlay of the last run. With it, networks work although the host's own network is not up yet.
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
