package portmap

import (
	"cmp"
	"net/netip"
	"slices"
)

// Target describes the endpoint from which Docker requests the ports of a container.
type Target struct {
	Addrs   []netip.Addr
	Binding netip.Addr // the host address for requests that have none; the zero Addr means all addresses

	IPv4Elsewhere, IPv6Elsewhere bool // another endpoint is the container's gateway for that family
}

func (t Target) isElsewhere(a netip.Addr) bool {
	if a.Is4() {
		return t.IPv4Elsewhere
	}

	return t.IPv6Elsewhere
}

// Selection is the part of a container's ports that one endpoint publishes.
type Selection struct {
	Requests []Request
	Addrs    []netip.Addr // the container addresses to which the ports are forwarded
	Skipped  []netip.Addr // the requested host addresses for whose family the container has no gateway
}

// Select chooses the requests that an endpoint can serve. The other requests are no error, because a network with their
// address family may be connected later.
func Select(requests []Request, t Target) (s Selection) {
	s.Addrs = slices.DeleteFunc(slices.Clone(t.Addrs), t.isElsewhere)
	if len(s.Addrs) == 0 { // The engine calls only gateway endpoints, so something else has set the routes.
		s.Addrs = t.Addrs
	}

	selected := map[Request]bool{}

	for _, r := range requests {
		r.Host = cmp.Or(r.Host, t.Binding)

		for _, host := range r.hosts() {
			isServed := slices.ContainsFunc(s.Addrs, func(a netip.Addr) bool { return a.Is4() == host.Is4() })

			switch {
			case isServed && !selected[r]:
				selected[r] = true
				s.Requests = append(s.Requests, r)
			case !isServed && !t.isElsewhere(host) && !slices.Contains(s.Skipped, host):
				s.Skipped = append(s.Skipped, host)
			}
		}
	}

	return s
}

// hosts returns the host addresses that a request covers.
func (r Request) hosts() []netip.Addr {
	if r.Host.IsValid() {
		return []netip.Addr{r.Host}
	}

	return []netip.Addr{netip.IPv4Unspecified(), netip.IPv6Unspecified()}
}
