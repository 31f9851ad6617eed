package linux

import (
	"context"
	"errors"
	"iter"

	"github.com/vishvananda/netlink"
	"github.com/vishvananda/netlink/nl"
	"golang.org/x/sys/unix"
)

// This file reads the interfaces of the host, of which each container has one or more. Most of the cost of the library's
// functions is for statistics, which isthmus does not use.

// skipStatistics is RTEXT_FILTER_SKIP_STATS, which saves the kernel adding up the counters of all CPUs.
const skipStatistics = 1 << 3

// linkRequest returns a request for the interface with an index, or with the given attributes if index is 0.
func linkRequest(flags, index int, attrs ...*nl.RtAttr) *nl.NetlinkRequest {
	header := nl.NewIfInfomsg(unix.AF_UNSPEC)
	header.Index = int32(index)

	r := nl.NewNetlinkRequest(unix.RTM_GETLINK, flags)
	r.AddData(header)
	r.AddData(nl.NewRtAttr(unix.IFLA_EXT_MASK, nl.Uint32Attr(skipStatistics)))

	for _, a := range attrs {
		r.AddData(a)
	}

	return r
}

// listLinks returns all interfaces of the host.
func (a *access) listLinks(ctx context.Context) ([]netlink.Link, error) {
	a.linkDumps.Add(1)

	return retry(ctx, func() (links []netlink.Link, err error) {
		err = a.queries.query(linkRequest(unix.NLM_F_DUMP, 0), func(reply []byte) error {
			l, err := decodeLink(reply)
			if err == nil {
				links = append(links, l)
			}

			return err
		})

		return links, err
	})
}

// LinkDumps returns how often this Kernel has listed all interfaces of the host.
func (a *access) LinkDumps() uint64 { return a.linkDumps.Load() }

// getLink returns one interface. See linkRequest for the arguments.
func (a *access) getLink(index int, attrs ...*nl.RtAttr) (l netlink.Link, err error) {
	err = a.queries.query(linkRequest(0, index, attrs...), func(reply []byte) (err error) {
		l, err = decodeLink(reply)
		return err
	})

	return l, err
}

// decodeLink decodes the attributes of an interface that this package uses. The result does not refer to message. The
// Slave of a bridge port is a portFlags.
func decodeLink(message []byte) (netlink.Link, error) {
	if len(message) < unix.SizeofIfInfomsg {
		return nil, errors.New("the description of an interface is truncated")
	}

	const usualSize = 160
	used := append(make([]byte, 0, usualSize), message[:unix.SizeofIfInfomsg]...)

	var port netlink.LinkSlave
	for typ, value := range attributes(message[unix.SizeofIfInfomsg:]) {
		switch typ {
		case unix.IFLA_IFNAME, unix.IFLA_IFALIAS, unix.IFLA_GROUP, unix.IFLA_ADDRESS, unix.IFLA_MTU, unix.IFLA_MASTER, unix.IFLA_LINK, unix.IFLA_LINK_NETNSID:
			used = appendAttribute(used, typ, value)
		case unix.IFLA_LINKINFO:
			value, port = splitLinkInfo(value)
			used = appendAttribute(used, typ, value)
		}
	}

	l, err := netlink.LinkDeserialize(nil, used)
	if err != nil {
		return nil, err
	}

	l.Attrs().Slave = port

	return l, nil
}

// splitLinkInfo separates the settings of an interface's own type from its flags as a bridge port.
func splitLinkInfo(info []byte) (own []byte, port netlink.LinkSlave) {
	masterKind := ""
	for typ, value := range attributes(info) {
		switch typ {
		case unix.IFLA_INFO_KIND, unix.IFLA_INFO_DATA:
			own = appendAttribute(own, typ, value)
		case unix.IFLA_INFO_SLAVE_KIND:
			masterKind = unix.ByteSliceToString(value)
		case unix.IFLA_INFO_SLAVE_DATA:
			if masterKind == "bridge" {
				port = decodePortFlags(value)
			}
		}
	}

	return own, port
}

// attributes iterates over the types and values of netlink attributes, up to the first malformed attribute.
func attributes(b []byte) iter.Seq2[uint16, []byte] {
	return func(yield func(uint16, []byte) bool) {
		for len(b) >= unix.SizeofRtAttr {
			size := int(order.Uint16(b))
			if size < unix.SizeofRtAttr || size > len(b) {
				return
			}
			if !yield(order.Uint16(b[2:])&nl.NLA_TYPE_MASK, b[unix.SizeofRtAttr:size]) {
				return
			}

			b = b[min(size+padding(size), len(b)):]
		}
	}
}

// findAttribute returns the value of the first attribute of a type, or nil if there is none.
func findAttribute(b []byte, wanted uint16) []byte {
	for typ, value := range attributes(b) {
		if typ == wanted {
			return value
		}
	}

	return nil
}

func appendAttribute(b []byte, typ uint16, value []byte) []byte {
	b = order.AppendUint16(b, uint16(unix.SizeofRtAttr+len(value)))
	b = order.AppendUint16(b, typ)
	b = append(b, value...)

	return append(b, make([]byte, padding(len(value)))...)
}

// padding returns the number of bytes between an attribute of the given size and the next attribute.
func padding(size int) int { return -size & (unix.RTA_ALIGNTO - 1) }
