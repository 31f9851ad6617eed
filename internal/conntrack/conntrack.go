// Package conntrack creates and deletes connection tracking entries in the network namespace of the calling thread.
package conntrack

import (
	"encoding/binary"
	"errors"
	"fmt"
	"net/netip"
	"time"

	"github.com/vishvananda/netlink/nl"
	"golang.org/x/sys/unix"

	"github.com/isthmus-net/isthmus/internal/problem"
)

// Flow holds the relevant fields of a conntrack entry. Source and Dest are those of the first packet.
type Flow struct {
	Protocol    byte
	Source      netip.Addr
	SourcePort  uint16
	Dest        netip.AddrPort
	ReplySource netip.AddrPort
	IsAnswered  bool // a reply has arrived
}

// Bits of an entry's status, from linux/netfilter/nf_conntrack_common.h.
const (
	seenReply    = 1 << 1
	confirmed    = 1 << 3
	fixedTimeout = 1 << 10
)

func request(kind, flags int, family uint8) *nl.NetlinkRequest {
	r := nl.NewNetlinkRequest(unix.NFNL_SUBSYS_CTNETLINK<<8|kind, flags)
	r.AddData(&nl.Nfgenmsg{NfgenFamily: family, Version: nl.NFNETLINK_V0})

	return r
}

// Delete deletes the matching conntrack entries of an address family, or of all families for AF_UNSPEC. It does not use
// netlink.ConntrackDeleteFilters, which parses ports only for TCP and UDP.
func Delete(family uint8, match func(Flow) bool) error {
	list, err := request(nl.IPCTNL_MSG_CT_GET, unix.NLM_F_DUMP, family).Execute(unix.NETLINK_NETFILTER, 0)
	if errors.Is(err, unix.EINVAL) { // nfnetlink_rcv_msg in net/netfilter/nfnetlink.c
		err = problem.LacksModules(err, "nf_conntrack_netlink")
	}
	if err != nil {
		return fmt.Errorf("list conntrack entries: %w", err)
	}

	var errs []error
	for _, message := range list {
		attributes := message[min(nl.SizeofNfgenmsg, len(message)):]
		f, err := readFlow(attributes)
		if err == nil && !match(f) {
			continue
		}
		if err == nil {
			r := request(nl.IPCTNL_MSG_CT_DELETE, unix.NLM_F_ACK, message[0])
			r.AddRawData(attributes)
			_, err = r.Execute(unix.NETLINK_NETFILTER, 0)
		}
		if err != nil && !errors.Is(err, unix.ENOENT) { // the entry may have expired in the meantime
			errs = append(errs, fmt.Errorf("delete conntrack entry: %w", err))
		}
	}

	return errors.Join(errs...)
}

// TrackFor creates the entry of a flow that has not started yet. The entry has a fixed timeout, which no packet extends.
// Only a process with CAP_NET_ADMIN can create such an entry, so a rule can recognize the flow by that status.
func TrackFor(timeout time.Duration, protocol byte, client, server netip.AddrPort) error {
	family := uint8(unix.AF_INET6)
	if client.Addr().Is4() {
		family = unix.AF_INET
	}

	r := request(nl.IPCTNL_MSG_CT_NEW, unix.NLM_F_CREATE|unix.NLM_F_EXCL|unix.NLM_F_ACK, family)
	r.AddData(tuple(nl.CTA_TUPLE_ORIG, protocol, client, server))
	r.AddData(tuple(nl.CTA_TUPLE_REPLY, protocol, server, client))
	r.AddData(nl.NewRtAttr(nl.CTA_TIMEOUT, nl.BEUint32Attr(uint32(timeout/time.Second))))
	r.AddData(nl.NewRtAttr(nl.CTA_STATUS, nl.BEUint32Attr(confirmed|fixedTimeout)))

	if _, err := r.Execute(unix.NETLINK_NETFILTER, 0); err != nil {
		return fmt.Errorf("create conntrack entry: %w", err)
	}

	return nil
}

func tuple(kind int, protocol byte, from, to netip.AddrPort) *nl.RtAttr {
	source, destination := nl.CTA_IP_V6_SRC, nl.CTA_IP_V6_DST
	if from.Addr().Is4() {
		source, destination = nl.CTA_IP_V4_SRC, nl.CTA_IP_V4_DST
	}

	t := nl.NewRtAttr(unix.NLA_F_NESTED|kind, nil)

	addrs := t.AddRtAttr(unix.NLA_F_NESTED|nl.CTA_TUPLE_IP, nil)
	addrs.AddRtAttr(source, from.Addr().AsSlice())
	addrs.AddRtAttr(destination, to.Addr().AsSlice())

	ports := t.AddRtAttr(unix.NLA_F_NESTED|nl.CTA_TUPLE_PROTO, nil)
	ports.AddRtAttr(nl.CTA_PROTO_NUM, []byte{protocol})
	ports.AddRtAttr(nl.CTA_PROTO_SRC_PORT, nl.BEUint16Attr(from.Port()))
	ports.AddRtAttr(nl.CTA_PROTO_DST_PORT, nl.BEUint16Attr(to.Port()))

	return t
}

// readFlow parses a conntrack entry. It ignores the attributes from linux/netfilter/nfnetlink_conntrack.h that Flow
// does not need.
func readFlow(attributes []byte) (f Flow, err error) {
	err = eachAttribute(attributes, func(kind uint16, tuple []byte) error {
		if kind == nl.CTA_STATUS && len(tuple) == 4 {
			f.IsAnswered = binary.BigEndian.Uint32(tuple)&seenReply != 0
		}
		if kind != nl.CTA_TUPLE_ORIG && kind != nl.CTA_TUPLE_REPLY {
			return nil
		}

		var src, dst netip.Addr
		var from, to uint16
		err := eachAttribute(tuple, func(part uint16, fields []byte) error {
			return eachAttribute(fields, func(field uint16, value []byte) error {
				switch {
				case part == nl.CTA_TUPLE_IP && (field == nl.CTA_IP_V4_SRC || field == nl.CTA_IP_V6_SRC):
					src, _ = netip.AddrFromSlice(value)
				case part == nl.CTA_TUPLE_IP && (field == nl.CTA_IP_V4_DST || field == nl.CTA_IP_V6_DST):
					dst, _ = netip.AddrFromSlice(value)
				case part == nl.CTA_TUPLE_PROTO && field == nl.CTA_PROTO_NUM && len(value) == 1:
					f.Protocol = value[0]
				case part == nl.CTA_TUPLE_PROTO && field == nl.CTA_PROTO_SRC_PORT && len(value) == 2:
					from = binary.BigEndian.Uint16(value)
				case part == nl.CTA_TUPLE_PROTO && field == nl.CTA_PROTO_DST_PORT && len(value) == 2:
					to = binary.BigEndian.Uint16(value)
				}
				return nil
			})
		})
		if kind == nl.CTA_TUPLE_ORIG {
			f.Source = src
			f.SourcePort = from
			f.Dest = netip.AddrPortFrom(dst, to)
		} else {
			f.ReplySource = netip.AddrPortFrom(src, from)
		}
		return err
	})
	return f, err
}

// eachAttribute calls do with the type and value of each netlink attribute in b.
func eachAttribute(b []byte, do func(kind uint16, value []byte) error) error {
	list, err := nl.ParseRouteAttr(b)
	if err != nil {
		return fmt.Errorf("parse netlink attributes: %w", err)
	}
	for _, a := range list {
		if err := do(a.Attr.Type&nl.NLA_TYPE_MASK, a.Value); err != nil {
			return err
		}
	}
	return nil
}
