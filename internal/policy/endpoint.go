package policy

import (
	"errors"
	"net/netip"
	"slices"
)

// Endpoint is what the driver knows about a local endpoint that has a list, or whose network has lists.
type Endpoint struct {
	Lists
	Sandbox   string // empty while the endpoint is not in a container
	Addrs     []netip.Addr
	Subnets   []netip.Prefix // subnets of the endpoint's network
	Directory *Directory     // containers of the endpoint's network; may be nil if the lists have no names

	Others   map[netip.Addr][]netip.Prefix // subnets of the container's other isthmus networks, by its address in them
	Hosts    []netip.Addr                  // addresses of gateways and other hosts in those networks
	Internal []netip.Prefix                // subnets of the cluster, and addresses of its hosts

	HostsPending bool // Hosts and Internal may lack addresses of other hosts

	Protected Protected
	// LocalDNS is set if Docker would forward the container's DNS queries from the host, although the container may reach
	// nothing external in its isthmus networks.
	LocalDNS bool
}

// NeedsTables reports whether the endpoint has any rules.
func (e Endpoint) NeedsTables() bool { return !e.IsZero() || len(e.Protected.Sources) > 0 }

// Host describes the interfaces of the container's host.
type Host struct {
	Addrs    []netip.Prefix
	Gwbridge []netip.Prefix // the addresses of docker_gwbridge
}

// Observed is an interface as it was found in a container.
type Observed struct {
	Interface
	Assigned []netip.Prefix // the addresses that were not configured automatically
}

// Table returns the table for the endpoint, without its Members and its DirectNames.
func (e Endpoint) Table(interfaces []Observed, host Host) Table {
	t := Table{Lists: e.Lists, Addrs: e.Addrs, Subnets: e.Subnets, Protected: e.Protected, LocalDNS: e.LocalDNS}
	for _, i := range interfaces {
		if !e.IsZero() {
			i.Neighbors = e.neighbors(i.Assigned, host)
		}
		if len(i.Neighbors) > 0 && e.isInDockersLAN(i) {
			t.LocalDNS = false
		}
		t.Interfaces = append(t.Interfaces, i.Interface)
	}
	hosts := slices.Clone(e.Hosts)
	if e.UsesInternet() {
		t.Internal = slices.DeleteFunc(slices.Concat(e.Internal, host.Addrs), IsSpecial)
	}
	for _, p := range host.Addrs {
		hosts = append(hosts, p.Addr())
	}
	for _, a := range hosts {
		if slices.ContainsFunc(t.Interfaces, func(i Interface) bool { return contains(i.Neighbors, a) }) {
			t.Hosts = append(t.Hosts, a)
		}
	}
	return t
}

// isInDockersLAN reports whether an interface belongs to a network of Docker's own macvlan or ipvlan driver.
func (e Endpoint) isInDockersLAN(i Observed) bool {
	isOurs := slices.ContainsFunc(i.Assigned, func(p netip.Prefix) bool { return e.Others[p.Addr()] != nil })

	return !isOurs && (i.Kind == "macvlan" || i.Kind == "ipvlan")
}

// neighbors returns the subnets that the lists leave open on an interface with the given addresses. There are none on
// the endpoint's own interface, and none on docker_gwbridge, which only connects the container to its host.
func (e Endpoint) neighbors(addrs []netip.Prefix, host Host) (out []netip.Prefix) {
	for _, p := range addrs {
		switch subnets, ours := e.Others[p.Addr()]; {
		case slices.Contains(e.Addrs, p.Addr()), contains(host.Gwbridge, p.Addr()):
			return nil
		case ours: // in a routed network, the address does not reveal the subnet
			out = append(out, subnets...)
		case !p.Addr().IsLinkLocalUnicast():
			out = append(out, p.Masked())
		}
	}
	slices.SortFunc(out, netip.Prefix.Compare)
	return slices.Compact(out)
}

// Status is the state of an endpoint's table in the kernel.
type Status struct {
	Table     Table
	Err       error // why the kernel may not have Table
	Unguarded error // why a program with the capability NET_RAW can bypass the table
}

// Values of Status.Err.
var (
	ErrPending   = errors.New("the rules have not been written yet")
	ErrNoSandbox = errors.New("the container's network namespace does not exist")
)
