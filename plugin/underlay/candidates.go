package underlay

import (
	"cmp"
	"errors"
	"net"
	"net/netip"
	"slices"

	"github.com/isthmus-net/isthmus/internal/netif"
	"github.com/isthmus-net/isthmus/plugin/config"
)

// candidateLinks returns the interfaces that are up, with the addresses that ADVERTISE may select. It runs every
// PollInterval, so it does not read the other interfaces, of which every container has one.
func candidateLinks(advertise config.Advertise) ([]link, error) {
	addrs, err := candidateAddrs(advertise)
	if err != nil {
		return nil, err
	}

	// A temporary address expires within days, so it is the last choice.
	isTemporary := func(a netif.Addr) bool { return a.IsTemporary }
	isStable := func(a netif.Addr) bool { return !a.IsTemporary }
	stable := slices.DeleteFunc(slices.Clone(addrs), isTemporary)
	addrs = append(stable, slices.DeleteFunc(addrs, isStable)...)

	var indexes []int
	prefixes := map[int][]netip.Prefix{}

	for _, a := range addrs {
		if prefixes[a.Index] == nil {
			indexes = append(indexes, a.Index)
		}

		prefixes[a.Index] = append(prefixes[a.Index], a.Prefix)
	}

	var out []link

	for _, index := range indexes {
		i, err := netif.ByIndex(index)
		if errors.Is(err, netif.ErrNotFound) {
			continue // The interface has just been removed.
		}
		if err != nil {
			return nil, err
		}

		if i.Flags&net.FlagUp != 0 {
			out = append(out, linkOf(i, prefixes[index]))
		}
	}

	return out, nil
}

func linkOf(i net.Interface, addrs []netip.Prefix) link {
	return link{name: i.Name, mtu: i.MTU, mac: i.HardwareAddr.String(), loopback: i.Flags&net.FlagLoopback != 0, addrs: addrs}
}

func candidateAddrs(advertise config.Advertise) ([]netif.Addr, error) {
	if advertise.Interface != "" {
		return addrsByName(advertise.Interface)
	}

	addrs, err := netif.AddrsInFamily(cmp.Or(advertise.Addr, advertise.Prefix.Addr()))
	if err != nil {
		return nil, err
	}

	isUnrelated := func(a netif.Addr) bool {
		return !a.Prefix.Contains(advertise.Addr) && !advertise.Prefix.Contains(a.Prefix.Addr())
	}

	return slices.DeleteFunc(addrs, isUnrelated), nil
}

func addrsByName(name string) ([]netif.Addr, error) {
	i, err := netif.ByName(name)
	if errors.Is(err, netif.ErrNotFound) {
		return nil, nil
	}
	if err != nil {
		return nil, err
	}

	return netif.AddrsOf(i.Index)
}
