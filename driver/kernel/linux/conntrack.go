package linux

import (
	"context"
	"encoding/binary"
	"errors"
	"fmt"
	"net/netip"

	"github.com/vishvananda/netlink"
	"github.com/vishvananda/netlink/nl"
	"golang.org/x/sys/unix"

	"github.com/isthmus-net/isthmus/driver/kernel"
	"github.com/isthmus-net/isthmus/driver/kernel/nft"
)

// forgetPorts drops what connection tracking knows of UDP and SCTP to ports whose
// target is another one now, or none: a client that goes on sending would reach
// the old one, or the host itself, as long as it does. (TCP finds out by itself.)
// A zero To is none.
func (fw *firewall) forgetPorts(ports []kernel.PublishedPort) error {
	byFamily := map[bool][]kernel.PublishedPort{}
	for _, p := range ports {
		if p.Proto != "tcp" {
			byFamily[p.Host.Addr().Is4()] = append(byFamily[p.Host.Addr().Is4()], p)
		}
	}
	if len(byFamily) == 0 {
		return nil
	}
	own, err := retry(context.Background(), func() ([]netlink.Addr, error) { return fw.handle.AddrList(nil, netlink.FAMILY_ALL) })
	if err != nil {
		return err
	}
	local := map[netip.Addr]bool{}
	for _, a := range own {
		local[addrOf(a.IP)] = true
	}
	var errs []error
	for _, list := range byFamily {
		errs = append(errs, deleteFlows(flowFamily(list[0].Host.Addr()), movedPorts{list, local}.match))
	}
	return errors.Join(errs...)
}

// forgetTranslations drops what connection tracking knows of all that containers began whose
// addresses are translated now, or no more: that is decided once for each flow.
func forgetTranslations(before, after kernel.State) error {
	var errs []error
	for key, o := range after {
		p, _ := o.(kernel.Pool)
		if old, ok := before[key].(kernel.Pool); ok && (old.NAT != p.NAT || old.Hosts != p.Hosts) {
			errs = append(errs, deleteFlows(flowFamily(p.Prefix.Addr()), func(f flow) bool { return p.Prefix.Contains(f.source) }))
		}
	}
	return errors.Join(errs...)
}

func flowFamily(a netip.Addr) uint8 {
	if a.Is4() {
		return unix.AF_INET
	}
	return unix.AF_INET6
}

// flow is the part that matters of a flow that connection tracking knows: its
// protocol, who sent its first packet to where, and who answers.
type flow struct {
	proto    byte
	source   netip.Addr
	dest, by netip.AddrPort
}

// deleteFlows deletes the flows of an address family that match. (netlink's own
// ConntrackDeleteFilters knows the ports of TCP and UDP only.)
func deleteFlows(family uint8, match func(flow) bool) error {
	request := func(kind, flags int) *nl.NetlinkRequest {
		r := nl.NewNetlinkRequest(unix.NFNL_SUBSYS_CTNETLINK<<8|kind, flags)
		r.AddData(&nl.Nfgenmsg{NfgenFamily: family, Version: nl.NFNETLINK_V0})
		return r
	}
	list, err := request(nl.IPCTNL_MSG_CT_GET, unix.NLM_F_DUMP).Execute(unix.NETLINK_NETFILTER, 0)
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
			r := request(nl.IPCTNL_MSG_CT_DELETE, unix.NLM_F_ACK)
			r.AddRawData(attributes)
			_, err = r.Execute(unix.NETLINK_NETFILTER, 0)
		}
		if err != nil && !errors.Is(err, unix.ENOENT) { // gone by itself meanwhile
			errs = append(errs, fmt.Errorf("delete conntrack entry: %w", err))
		}
	}
	return errors.Join(errs...)
}

// readFlow reads the attributes of linux/netfilter/nfnetlink_conntrack.h that
// matter; others are passed over.
func readFlow(attributes []byte) (f flow, err error) {
	err = eachAttribute(attributes, func(kind uint16, tuple []byte) error {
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
					f.proto = value[0]
				case part == nl.CTA_TUPLE_PROTO && field == nl.CTA_PROTO_SRC_PORT && len(value) == 2:
					from = binary.BigEndian.Uint16(value)
				case part == nl.CTA_TUPLE_PROTO && field == nl.CTA_PROTO_DST_PORT && len(value) == 2:
					to = binary.BigEndian.Uint16(value)
				}
				return nil
			})
		})
		if kind == nl.CTA_TUPLE_ORIG {
			f.source, f.dest = src, netip.AddrPortFrom(dst, to)
		} else {
			f.by = netip.AddrPortFrom(src, from)
		}
		return err
	})
	return f, err
}

// eachAttribute calls do with the type and the value of each attribute.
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

// movedPorts matches the flows to ports of this host that do not go to their target.
type movedPorts struct {
	ports []kernel.PublishedPort
	local map[netip.Addr]bool // addresses of this host
}

func (m movedPorts) match(f flow) bool {
	for _, p := range m.ports {
		host := f.dest.Addr()
		if f.proto != nft.Protocols[p.Proto] || f.dest.Port() != p.Host.Port() || f.by == p.To {
			continue
		}
		// What others send through this host to the same port elsewhere goes on.
		if host == p.Host.Addr() || p.Host.Addr().IsUnspecified() && (m.local[host] || host.IsLoopback()) {
			return true
		}
	}
	return false
}
