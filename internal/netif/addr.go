package netif

import (
	"errors"
	"fmt"
	"net/netip"

	"github.com/mdlayher/netlink"
	"github.com/vishvananda/netlink/nl"
	"golang.org/x/sys/unix"
)

// Addr is an address of the interface with the given index.
type Addr struct {
	Index       int
	Prefix      netip.Prefix
	IsTemporary bool // an IPv6 privacy address (RFC 8981)
}

// AddrsOf returns the addresses of one interface, in the kernel's order.
func AddrsOf(index int) ([]Addr, error) { return listAddrs(unix.AF_UNSPEC, index) }

// AddrsInFamily returns the addresses of all interfaces in the family of like, in the kernel's order.
func AddrsInFamily(like netip.Addr) ([]Addr, error) {
	if like.Is4() {
		return listAddrs(unix.AF_INET, 0)
	}

	return listAddrs(unix.AF_INET6, 0)
}

func listAddrs(family, index int) ([]Addr, error) {
	replies, err := requestAddrs(family, index)
	if errors.Is(err, unix.ENODEV) {
		return nil, nil
	}
	if err != nil {
		return nil, fmt.Errorf("list addresses: %w", err)
	}

	var out []Addr

	for _, reply := range replies {
		if a, ok := parseAddr(reply.Data); ok {
			out = append(out, a)
		}
	}

	return out, nil
}

func requestAddrs(family, index int) ([]netlink.Message, error) {
	// The kernel filters by interface only with strict checking.
	conn, err := netlink.Dial(unix.NETLINK_ROUTE, &netlink.Config{Strict: true})
	if err != nil {
		return nil, err
	}
	defer conn.Close()

	filter := nl.NewIfAddrmsg(family)
	filter.Index = uint32(index)

	header := netlink.Header{Type: unix.RTM_GETADDR, Flags: netlink.Request | netlink.Dump}

	return conn.Execute(netlink.Message{Header: header, Data: filter.Serialize()})
}

// parseAddr returns false if a message contains no IP address.
func parseAddr(data []byte) (Addr, bool) {
	if len(data) < unix.SizeofIfAddrmsg {
		return Addr{}, false
	}

	attrs, err := nl.ParseRouteAttr(data[unix.SizeofIfAddrmsg:])
	if err != nil {
		return Addr{}, false
	}

	// If both attributes are present, IFA_ADDRESS is the peer of a point-to-point link.
	var local []byte

	for _, a := range attrs {
		isFallback := a.Attr.Type == unix.IFA_ADDRESS && local == nil
		if a.Attr.Type == unix.IFA_LOCAL || isFallback {
			local = a.Value
		}
	}

	header := nl.DeserializeIfAddrmsg(data)
	ip, ok := netip.AddrFromSlice(local)

	isTemporary := ip.Is6() && header.Flags&unix.IFA_F_TEMPORARY != 0 // In IPv4, the flag marks a secondary address.

	return Addr{Index: int(header.Index), Prefix: netip.PrefixFrom(ip, int(header.Prefixlen)), IsTemporary: isTemporary}, ok
}
