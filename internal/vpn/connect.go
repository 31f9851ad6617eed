package vpn

import (
	"errors"
	"fmt"
	"net/netip"
	"slices"

	"github.com/vishvananda/netlink"
	"golang.org/x/sys/unix"

	"github.com/isthmus-net/isthmus/internal/conntrack"
	"github.com/isthmus-net/isthmus/internal/ipconv"
	"github.com/isthmus-net/isthmus/internal/nftconn"
	"github.com/isthmus-net/isthmus/internal/sandbox/routing"
)

// endEarlierConnections ends the external connections that a running container has opened before it became a client. It must
// run in the network namespace of the host, and before the client's table is written.
//
// A container in Docker's default bridge network has no connection tracking, and a UDP socket does not show which end has
// begun. If a server sent the next packet, the table would treat the connection as incoming, and let it continue outside the
// VPN. The routing rules therefore stop the container's packets first, and deleting the host's conntrack entries then stops
// the server's packets.
func (m *member) endEarlierConnections() error {
	var uplinks []netip.Prefix

	err := m.sandbox.Enter(func(c *nftconn.Conn) error {
		if c.Has(m.table, m.clientTable()) {
			return nil
		}

		return routing.WithNetlink(func(h *netlink.Handle) (err error) {
			if uplinks, err = uplinkAddrs(h); err != nil || len(uplinks) == 0 {
				return err
			}

			// If the plugin stops now, the driver finds the remaining rules by the empty table.
			c.AddTable(m.table)
			if err := c.Flush(); err != nil {
				return fmt.Errorf("create nftables table %s: %w", m.table.Name, err)
			}

			return confineClient(h)
		})
	})
	if err != nil || len(uplinks) == 0 {
		return err
	}

	return conntrack.Delete(unix.AF_INET, func(f conntrack.Flow) bool {
		return slices.ContainsFunc(uplinks, func(p netip.Prefix) bool { return p.Addr() == f.Source && !p.Contains(f.Dest.Addr()) })
	})
}

// uplinkAddrs returns the IPv4 addresses of the interfaces that have a default route. It must run in the sandbox.
func uplinkAddrs(h *netlink.Handle) (out []netip.Prefix, err error) {
	routes, routeErr := h.RouteList(nil, unix.AF_INET)
	addrs, addrErr := h.AddrList(nil, unix.AF_INET)

	if err := errors.Join(routeErr, addrErr); err != nil {
		return nil, fmt.Errorf("list routes and addresses: %w", err)
	}

	for _, a := range addrs {
		if slices.ContainsFunc(routes, func(r netlink.Route) bool { return isDefault(r) && r.LinkIndex == a.LinkIndex }) {
			bits, _ := a.Mask.Size()
			out = append(out, netip.PrefixFrom(ipconv.Addr(a.IP), bits))
		}
	}

	return out, nil
}
