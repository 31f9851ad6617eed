package names

import (
	"net/netip"
	"slices"
	"strings"

	"github.com/miekg/dns"
)

// Reverse returns the name for the PTR record of a container or a service, or "" if the address is unknown.
//
// Servers such as PostgreSQL look the name up again, and refuse the client unless the answer contains its address. The result is
// therefore NAME.NETWORK, as with Docker's resolver, only if that check succeeds. It can fail because containers on different
// hosts may have the same name, and the answer omits those that are not healthy. The result is then ADDRESS.NETWORK.
func (v View) Reverse(addr netip.Addr) string {
	for _, n := range v.Networks {
		owners := v.ownersIn(n, addr)
		if len(owners) == 0 {
			continue
		}
		var candidates []string
		for _, o := range owners {
			if o.name != "" {
				candidates = append(candidates, o.name)
			}
		}
		for _, name := range append(candidates, addressLabel(addr)) {
			if n.Name != "" {
				name += "." + n.Name
			}
			if v.confirms(name, addr) {
				return name
			}
		}
		return addressLabel(addr) // The name of the network is not valid in DNS.
	}
	return ""
}

// ownersIn returns the service or the containers that have an address in a network.
func (v View) ownersIn(n Network, addr netip.Addr) []entry {
	for _, s := range n.Services {
		if slices.Contains(s.Addrs, addr) {
			return v.findIn(n, s.Name)
		}
	}

	return v.Directory.ownersOf(n.ID, addr)
}

// confirms reports whether every client finds the address under the name. The answer must fit into a plain UDP message, because
// some clients never retry with TCP, and musl keeps only 48 addresses.
func (v View) confirms(name string, addr netip.Addr) bool {
	if _, valid := dns.IsDomainName(name); !valid || strings.HasSuffix(name, ".") || strings.Contains(name, `\`) {
		return false
	}
	const header, question, record = 12, 6, 12 // in bytes, without the name and the address (RFC 1035, section 4.1)
	addrs, _ := v.Lookup(name, addr.Is6())
	return slices.Contains(addrs, addr) && header+question+len(name)+len(addrs)*(record+addr.BitLen()/8) <= dns.MinMsgSize
}

var toHyphens = strings.NewReplacer(".", "-", ":", "-")

// addressLabel writes an address as a DNS label, such as 10-32-0-5. IPv6 addresses are expanded, because a host name must not
// begin or end with a hyphen.
func addressLabel(addr netip.Addr) string { return toHyphens.Replace(addr.StringExpanded()) }

// parseAddressLabel is the inverse of addressLabel. It ignores the letter case.
func parseAddressLabel(label string) (netip.Addr, bool) {
	var separator string
	switch strings.Count(label, "-") {
	case 3:
		separator = "."
	case 7:
		separator = ":"
	default:
		return netip.Addr{}, false
	}
	addr, err := netip.ParseAddr(strings.ReplaceAll(label, "-", separator))
	return addr, err == nil && strings.EqualFold(addressLabel(addr), label)
}

// findByAddress returns the container that an address label names, in the given network or, if that is empty, in any.
func (v View) findByAddress(name string) []entry {
	label, network, _ := strings.Cut(name, ".")
	addr, ok := parseAddressLabel(label)
	if !ok {
		return nil
	}
	for _, n := range v.Networks {
		if owners := v.ownersIn(n, addr); len(owners) > 0 && (network == "" || network == n.Name) {
			return owners[:1]
		}
	}
	return nil
}
