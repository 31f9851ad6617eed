// Package defaultroute replaces the default routes that Docker gives a container.
//
// A displaced route moves to a separate table, which a rule selects for the address of the route's interface. Connections
// that use this address therefore keep their path, and the route can be put back without any stored state.
package defaultroute

import (
	"errors"
	"fmt"
	"net"
	"net/netip"
	"slices"

	"github.com/vishvananda/netlink"
	"golang.org/x/sys/unix"

	"github.com/isthmus-net/isthmus/internal/ipconv"
	"github.com/isthmus-net/isthmus/internal/sandbox"
)

// Protocol and Metric identify the default routes of isthmus. Docker cannot add its next route while another route has the
// same metric, so the metric must differ from Docker's.
const (
	Protocol = 0x69
	Metric   = 0x6973
)

// table contains the displaced routes. The number is also the priority of their rules.
const table = 0x6973

// ErrNoSandbox means that the container's network namespace does not exist, or not yet.
var ErrNoSandbox = errors.New("the container has no network namespace")

// Families has one value for each address family, with the indexes IPv4 and IPv6.
type Families[T any] = [2]T

// The indexes of Families.
const (
	IPv4 = iota
	IPv6
)

var families = Families[int]{unix.AF_INET, unix.AF_INET6}

// dockerMetrics are the kernel's defaults, because Docker specifies no metric (moby, daemon/libnetwork/osl/route_linux.go).
var dockerMetrics = Families[int]{0, 1024}

// Route is a default route of Docker. The zero value stands for none.
type Route struct {
	Source     netip.Addr // the container's address on the route's interface
	IsVeth     bool       // the interface is not directly in a LAN
	IsGwbridge bool
}

// State describes the network namespace of a container.
type State struct {
	Docker    Families[Route] // in the main table, or else displaced
	Addrs     []netip.Addr    // of the interfaces that are up, without loopback and link-local addresses
	HasTunnel bool            // the container has created an interface, so it may manage its own routes
}

// Change is the desired default route of one address family. The zero value leaves the family to Docker.
type Change struct {
	Source, Via netip.Addr // the container's address in the network, and the gateway; invalid for no route
	Displaces   bool       // Docker's route must leave the main table

	// IsNew is set if the container has not had this route. Otherwise, the container may have deleted it as a kill switch, so
	// it is added only in exchange for a route of Docker.
	IsNew bool

	// KeepsFlows lets the existing UDP flows continue on the displaced IPv4 route.
	KeepsFlows bool
}

// Router changes the sandboxes that are mounted in Dir.
type Router struct {
	Dir      string
	Gwbridge string // the name of Docker's bridge for containers without a gateway
}

// Read returns the state of a sandbox.
func (r Router) Read(path string) (state State, err error) {
	var gwbridge []netlink.Addr
	if l, err := netlink.LinkByName(r.Gwbridge); err == nil {
		if gwbridge, err = netlink.AddrList(l, netlink.FAMILY_ALL); err != nil {
			return state, fmt.Errorf("list the addresses of %s: %w", r.Gwbridge, err)
		}
	}

	err = r.enter(path, func(n *namespace) error {
		state = n.state(gwbridge)

		return nil
	})

	return state, err
}

// Apply changes the default routes of a sandbox.
func (r Router) Apply(path string, changes Families[Change]) error {
	var host *netlink.Handle

	if changes[IPv4].KeepsFlows {
		var err error
		if host, err = netlink.NewHandle(unix.NETLINK_NETFILTER); err != nil {
			return err
		}
		defer host.Close()
	}

	return r.enter(path, func(n *namespace) error {
		return errors.Join(n.apply(IPv4, changes[IPv4], host), n.apply(IPv6, changes[IPv6], nil))
	})
}

// RestoreAll gives all containers Docker's routes back.
func (r Router) RestoreAll() error {
	paths, err := sandbox.List(r.Dir)

	for _, path := range paths {
		if failed := r.Apply(path, Families[Change]{}); !errors.Is(failed, ErrNoSandbox) {
			err = errors.Join(err, failed)
		}
	}

	return err
}

func (r Router) enter(path string, fn func(*namespace) error) error {
	return r.inside(path, func() error {
		h, err := netlink.NewHandle(unix.NETLINK_ROUTE)
		if err != nil {
			return err
		}
		defer h.Close()

		n, err := list(h)
		if err != nil {
			return fmt.Errorf("read the routes in network namespace %s: %w", path, err)
		}

		return fn(n)
	})
}

// namespace contains the interfaces, addresses and default routes of a sandbox.
type namespace struct {
	*netlink.Handle

	links    map[int]netlink.Link // without the loopback interface and those that are down
	addrs    []netlink.Addr       // of links, without link-local addresses
	defaults []netlink.Route      // of all tables
}

func list(h *netlink.Handle) (*namespace, error) {
	links, linkErr := h.LinkList()
	addrs, addrErr := h.AddrList(nil, netlink.FAMILY_ALL)
	routes, routeErr := h.RouteListFiltered(netlink.FAMILY_ALL, &netlink.Route{Table: unix.RT_TABLE_UNSPEC}, netlink.RT_FILTER_TABLE)

	n := &namespace{Handle: h, links: map[int]netlink.Link{}}
	for _, l := range links {
		if l.Attrs().Flags&(net.FlagUp|net.FlagLoopback) == net.FlagUp {
			n.links[l.Attrs().Index] = l
		}
	}

	n.addrs = slices.DeleteFunc(addrs, func(a netlink.Addr) bool { return n.links[a.LinkIndex] == nil || a.IP.IsLinkLocalUnicast() })
	n.defaults = slices.DeleteFunc(routes, func(r netlink.Route) bool { return r.Type != unix.RTN_UNICAST || ipconv.Prefix(r.Dst).Bits() != 0 })

	return n, errors.Join(linkErr, addrErr, routeErr)
}

func (n *namespace) state(gwbridge []netlink.Addr) (s State) {
	for _, l := range n.links {
		s.HasTunnel = s.HasTunnel || !isFromDocker(l)
	}
	for _, a := range n.addrs {
		s.Addrs = append(s.Addrs, ipconv.Addr(a.IP))
	}

	for family := range families {
		r := n.dockerRoute(family)
		if r == nil {
			r = n.displacedRoute(family)
		}
		if r == nil {
			continue
		}

		s.Docker[family] = Route{
			Source:     n.sourceOf(r),
			IsVeth:     n.links[r.LinkIndex].Type() == "veth",
			IsGwbridge: slices.ContainsFunc(gwbridge, func(a netlink.Addr) bool { return a.IP.Equal(r.Gw) }),
		}
	}

	return s
}

func isFromDocker(l netlink.Link) bool {
	return l != nil && slices.Contains([]string{"veth", "macvlan", "ipvlan"}, l.Type())
}

// find returns the first default route of a family that matches, or nil.
func (n *namespace) find(family int, matches func(netlink.Route) bool) *netlink.Route {
	for _, r := range n.defaults {
		if r.Family == families[family] && n.links[r.LinkIndex] != nil && matches(r) {
			return &r
		}
	}

	return nil
}

func (n *namespace) dockerRoute(family int) *netlink.Route {
	return n.find(family, func(r netlink.Route) bool {
		isPlain := r.Protocol == unix.RTPROT_BOOT && r.Priority == dockerMetrics[family]

		return r.Table == unix.RT_TABLE_MAIN && isPlain && isFromDocker(n.links[r.LinkIndex])
	})
}

func (n *namespace) displacedRoute(family int) *netlink.Route {
	return n.find(family, func(r netlink.Route) bool { return r.Table == table && r.Protocol == Protocol })
}

// sourceOf returns the first address of a route's interface.
func (n *namespace) sourceOf(r *netlink.Route) netip.Addr {
	for _, a := range n.addrs {
		if a.LinkIndex == r.LinkIndex && (a.IP.To4() != nil) == (r.Family == unix.AF_INET) {
			return ipconv.Addr(a.IP)
		}
	}

	return netip.Addr{}
}

// apply adds each route before it deletes the previous one, so the container is never without a default route. host is
// needed only for c.KeepsFlows.
func (n *namespace) apply(family int, c Change, host *netlink.Handle) error {
	docker := n.dockerRoute(family)
	own := n.find(family, func(r netlink.Route) bool {
		return r.Table == unix.RT_TABLE_MAIN && r.Protocol == Protocol && r.Priority == Metric
	})

	if !c.Displaces {
		if err := n.restore(family, docker == nil); err != nil {
			return fmt.Errorf("restore Docker's default route: %w", err)
		}
	}

	displaces := c.Displaces && docker != nil

	switch {
	case !c.Via.IsValid() && own != nil:
		if err := n.RouteDel(plain(own)); err != nil {
			return fmt.Errorf("delete the default route: %w", err)
		}
	case c.Via.IsValid() && (c.IsNew || displaces):
		if err := n.add(c); err != nil {
			return fmt.Errorf("add the default route via %s: %w", c.Via, err)
		}
	}

	if displaces {
		if err := n.displace(family, docker, host); err != nil {
			return fmt.Errorf("move Docker's default route to table %d: %w", table, err)
		}
	}

	return nil
}

func (n *namespace) add(c Change) error {
	i := slices.IndexFunc(n.addrs, func(a netlink.Addr) bool { return ipconv.Addr(a.IP) == c.Source })
	if i < 0 {
		return fmt.Errorf("no interface has the address %s", c.Source)
	}

	return n.RouteReplace(&netlink.Route{LinkIndex: n.addrs[i].LinkIndex, Gw: c.Via.AsSlice(), Protocol: Protocol, Priority: Metric})
}

func (n *namespace) displace(family int, docker *netlink.Route, host *netlink.Handle) error {
	moved := plain(docker)
	moved.Table = table
	moved.Protocol = Protocol

	if err := n.RouteReplace(moved); err != nil {
		return err
	}
	if err := n.selectTable(family, n.sourceOf(docker)); err != nil {
		return err
	}
	if host != nil {
		n.keepFlows(host, n.sourceOf(docker))
	}

	return n.RouteDel(plain(docker))
}

// restore ends the displacement of a route. The route returns to the main table unless Docker has replaced it there.
func (n *namespace) restore(family int, returns bool) error {
	if displaced := n.displacedRoute(family); displaced != nil {
		original := plain(displaced)
		original.Table = unix.RT_TABLE_MAIN
		original.Protocol = unix.RTPROT_BOOT

		if returns {
			if err := n.RouteAdd(original); err != nil && !errors.Is(err, unix.EEXIST) {
				return err
			}
		}
		if err := n.RouteDel(plain(displaced)); err != nil {
			return err
		}
	}

	return n.selectTable(family, netip.Addr{})
}

// selectTable replaces the rules that select the displaced route with one for a source address. An invalid address adds none.
// A kernel without routing rules needs none: its replies take the new route, on which the host's NAT still recognizes them.
func (n *namespace) selectTable(family int, source netip.Addr) error {
	rule := newRule(family)

	var err error
	for err == nil {
		err = n.RuleDel(rule)
	}

	if errors.Is(err, unix.EAFNOSUPPORT) || errors.Is(err, unix.EOPNOTSUPP) {
		return nil
	}
	if !errors.Is(err, unix.ENOENT) {
		return err
	}
	if !source.IsValid() {
		return nil
	}

	rule.Src = &net.IPNet{IP: source.AsSlice(), Mask: net.CIDRMask(source.BitLen(), source.BitLen())}

	return n.RuleAdd(rule)
}

func newRule(family int) *netlink.Rule {
	rule := netlink.NewRule()
	rule.Family = families[family]
	rule.Priority = table
	rule.Table = table
	rule.Protocol = Protocol

	return rule
}

// plain returns a route without the flags of a dump, which the kernel refuses in a request.
func plain(r *netlink.Route) *netlink.Route {
	return &netlink.Route{LinkIndex: r.LinkIndex, Dst: r.Dst, Gw: r.Gw, Scope: r.Scope, Table: r.Table, Protocol: r.Protocol, Priority: r.Priority}
}
