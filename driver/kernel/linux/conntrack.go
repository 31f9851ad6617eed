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
	"github.com/isthmus-net/isthmus/internal/ipconv"
)

// flushPortFlows deletes the UDP and SCTP conntrack entries for published ports whose target has changed or was removed
// (a zero To). Otherwise, a client that keeps sending would keep reaching the old target or the host itself. TCP
// recovers without help.
func (fw *firewall) flushPortFlows(ports []kernel.PublishedPort) error {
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
		local[ipconv.Addr(a.IP)] = true
	}
	var errs []error
	for _, list := range byFamily {
		errs = append(errs, deleteFlows(flowFamily(list[0].Host.Addr()), changedPorts{list, local}.match))
	}
	return errors.Join(errs...)
}

// flushNATFlows deletes the conntrack entries of all connections opened from pools whose NAT setting has changed. The
// kernel decides only once per connection whether to translate it.
func flushNATFlows(before, after kernel.State) error {
	var errs []error
	for key, o := range after {
		p, _ := o.(kernel.Pool)
		if old, ok := before[key].(kernel.Pool); ok && (old.NAT != p.NAT || old.NATToHosts != p.NATToHosts) {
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

// flow holds the relevant fields of a conntrack entry: the protocol, the source and destination of the first packet,
// and the source of the replies.
type flow struct {
	proto             byte
	source            netip.Addr
	dest, replySource netip.AddrPort
}

// deleteFlows deletes the matching conntrack entries of an address family. It does not use
// netlink.ConntrackDeleteFilters, which parses ports only for TCP and UDP.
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
		if err != nil && !errors.Is(err, unix.ENOENT) { // the entry may have expired in the meantime
			errs = append(errs, fmt.Errorf("delete conntrack entry: %w", err))
		}
	}
	return errors.Join(errs...)
}

// readFlow parses a conntrack entry. It ignores the attributes from linux/netfilter/nfnetlink_conntrack.h that flow
// does not need.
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
			f.replySource = netip.AddrPortFrom(src, from)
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

// changedPorts matches flows to this host's published ports that do not lead to the port's current target.
type changedPorts struct {
	ports []kernel.PublishedPort
	local map[netip.Addr]bool // addresses of this host
}

func (m changedPorts) match(f flow) bool {
	for _, p := range m.ports {
		host := f.dest.Addr()
		if f.proto != nft.Protocols[p.Proto] || f.dest.Port() != p.Host.Port() || f.replySource == p.To {
			continue
		}
		// Keep flows that this host only forwards to the same port on another machine.
		if host == p.Host.Addr() || p.Host.Addr().IsUnspecified() && (m.local[host] || host.IsLoopback()) {
			return true
		}
	}
	return false
}
