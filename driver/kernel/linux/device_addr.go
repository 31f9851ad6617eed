package linux

import (
	"cmp"
	"context"
	"fmt"
	"net/netip"
	"slices"

	"github.com/vishvananda/netlink"
	"github.com/vishvananda/netlink/nl"
	"golang.org/x/sys/unix"

	"github.com/isthmus-net/isthmus/driver/kernel"
	"github.com/isthmus-net/isthmus/internal/cluster"
	"github.com/isthmus-net/isthmus/internal/ipconv"
)

// LinksWithAddr implements Kernel.
func (k *Kernel) LinksWithAddr(ctx context.Context, addr netip.Addr) ([]kernel.Device, error) {
	family := nl.GetIPFamily(addr.AsSlice())

	addrs, err := retry(ctx, func() ([]netlink.Addr, error) { return k.handle.AddrList(nil, family) })
	if err != nil {
		return nil, fmt.Errorf("list addresses: %w", err)
	}

	var out []kernel.Device

	for _, held := range addrs {
		if ipconv.Prefix(held.IPNet).Addr() != addr {
			continue
		}

		l, err := k.handle.LinkByIndex(held.LinkIndex)
		if err != nil {
			return nil, fmt.Errorf("find the interface of %s: %w", addr, err)
		}

		a := l.Attrs()
		d := kernel.Device{Name: a.Name, MTU: a.MTU, Up: a.RawFlags&unix.IFF_UP != 0, Loopback: a.RawFlags&unix.IFF_LOOPBACK != 0}
		if len(a.HardwareAddr) == len(d.MAC) && a.EncapType == "ether" {
			d.MAC = cluster.MAC(a.HardwareAddr)
		}

		out = append(out, d)
	}

	slices.SortFunc(out, func(a, b kernel.Device) int { return cmp.Compare(a.Name, b.Name) })

	return out, nil
}
