package underlay

import (
	"fmt"
	"net/netip"
	"slices"

	"github.com/isthmus-net/isthmus/driver/kernel"
	"github.com/isthmus-net/isthmus/internal/cluster"
	"github.com/isthmus-net/isthmus/plugin/config"
)

// A host stays on its link until the operator chooses another one, because any other link may be public. This file decides
// which address may replace a lost underlay address.

// isChosen reports whether a host has an underlay whose link it must keep.
func isChosen(was kernel.UnderlayLink) bool { return was.Addr.IsGlobalUnicast() }

// stillSelects reports whether ADVERTISE permits the current underlay. Otherwise, the operator has chosen another one.
func stillSelects(advertise config.Advertise, was kernel.UnderlayLink) bool {
	return isChosen(was) && (advertise.Interface == was.Name || advertise.Prefix.Contains(was.Addr))
}

// exposes reports whether a change leads from a private address to a public one. One interface can have both.
func exposes(old, next netip.Addr) bool { return cluster.IsPublic(next) && !cluster.IsPublic(old) }

func mayReplace(old, next netip.Addr) bool {
	return next.IsGlobalUnicast() && next.Is4() == old.Is4() && !exposes(old, next)
}

// successorAmong returns the first address that may replace a lost one, on the same interface or in the same subnet.
func successorAmong(links []link, was kernel.UnderlayLink) (kernel.UnderlayLink, error) {
	for _, l := range links {
		for _, p := range l.addrs {
			isSameLink := l.name == was.Name || p.Contains(was.Addr)
			if isSameLink && mayReplace(was.Addr, p.Addr()) {
				return l.underlay(p.Addr()), nil
			}
		}
	}

	return kernel.UnderlayLink{}, fmt.Errorf("find the underlay: %s is gone, and interface %s has no address that may replace it; "+
		"set ADVERTISE to another address if this host should switch", was.Addr, was.Name)
}

// successor returns the replacement for a lost address if ADVERTISE is not set. byDefault is the underlay of the default
// route, or the zero value.
func successor(was, byDefault kernel.UnderlayLink) (kernel.UnderlayLink, error) {
	if byDefault.Name == was.Name && mayReplace(was.Addr, byDefault.Addr) {
		return byDefault, nil
	}

	links, err := candidateLinks(config.Advertise{Interface: was.Name})
	if err != nil {
		return kernel.UnderlayLink{}, fmt.Errorf("find the underlay: %w", err)
	}

	// The interface may have been renamed or added to a bridge. Other interfaces in the subnet may be those of containers.
	inSubnet, err := candidateLinks(config.Advertise{Addr: was.Addr})
	if err != nil {
		return kernel.UnderlayLink{}, fmt.Errorf("find the underlay: %w", err)
	}

	inSubnet = slices.DeleteFunc(inSubnet, func(l link) bool { return l.name != byDefault.Name })

	return successorAmong(append(links, inSubnet...), was)
}
