package linux

import (
	"slices"
	"strings"
	"syscall"

	"github.com/vishvananda/netlink"
	"github.com/vishvananda/netlink/nl"
	"golang.org/x/sys/unix"

	"github.com/isthmus-net/isthmus/driver/kernel"
	"github.com/isthmus-net/isthmus/driver/kernel/nft"
	"github.com/isthmus-net/isthmus/internal/ipconv"
)

// linkStates caches the state of the interfaces, so that the watcher can decide which notifications are relevant.
type linkStates struct {
	links       map[int]linkState      // all interfaces, because our MTUs depend on the underlay's
	hairpin     map[int]bool           // the bridge ports that were last seen in hairpin mode
	watched     func(name string) bool // reports whether WatchLinks has named an interface
	markChanged func(name string)      // see Kernel.ChangedLinks
	additions   *ownAdditions
}

// linkState holds the interface attributes whose changes Watch signals.
type linkState struct {
	name, mac   string
	own, vlan   bool
	mtu, master int
	flags       uint32 // IFF_UP and IFF_LOWER_UP
}

// isUnwatchedEnd reports whether l is one of our container interfaces with the name prefix, and is not watched.
func (s *linkStates) isUnwatchedEnd(l linkState, prefix string) bool {
	return l.own && strings.HasPrefix(l.name, prefix) && !s.watched(l.name)
}

func (s *linkStates) stateOf(l netlink.Link) linkState {
	a := l.Attrs()
	names := map[int]string{a.ParentIndex: s.links[a.ParentIndex].name}
	return linkState{
		name: a.Name, mac: a.HardwareAddr.String(), own: isOurs(l, names), vlan: l.Type() == string(kernel.VLAN),
		mtu: a.MTU, master: a.MasterIndex, flags: a.RawFlags & (unix.IFF_UP | unix.IFF_LOWER_UP),
	}
}

// isRelevant reports whether a notification concerns one of our objects, a watched interface, or the underlay
// (addresses, MTU or default route). Changes to qdiscs and filters are also relevant, because they can conflict with
// the fast path.
func (s *linkStates) isRelevant(m syscall.NetlinkMessage) bool {
	switch m.Header.Type {
	case unix.RTM_NEWLINK, unix.RTM_DELLINK:
		return s.link(m)
	case unix.RTM_NEWQDISC, unix.RTM_DELQDISC, unix.RTM_NEWTFILTER, unix.RTM_DELTFILTER:
		if len(m.Data) >= nl.SizeofTcMsg {
			s.noteChange(s.links[int(nl.DeserializeTcMsg(m.Data).Ifindex)])
		}
		return true
	case unix.RTM_NEWNEIGH, unix.RTM_DELNEIGH:
		if len(m.Data) < 12 {
			return false
		}
		n, err := netlink.NeighDeserialize(m.Data)
		if err != nil || s.links[n.LinkIndex].vlan {
			return false
		}

		// Older kernels report a new forwarding entry again, without its destination (rtnl_fdb_add in net/core/rtnetlink.c).
		isRepeated := n.IP == nil
		if m.Header.Type == unix.RTM_NEWNEIGH && (isRepeated || s.additions.take(entryOf(*n, s.links[n.LinkIndex].name))) {
			return false
		}

		// Ignore the entries that a bridge learns for its ports, and the short-lived entries for probes, which have a
		// multicast MAC address.
		isOfBridge := n.Flags&netlink.NTF_SELF == 0
		isProbe := len(n.HardwareAddr) > 0 && n.HardwareAddr[0]&1 != 0
		if n.Family == unix.AF_BRIDGE && (isOfBridge || isProbe) {
			return false
		}

		return s.noteChange(s.links[n.LinkIndex])
	case unix.RTM_NEWADDR, unix.RTM_DELADDR:
		if len(m.Data) < unix.SizeofIfAddrmsg {
			return false
		}
		a := nl.DeserializeIfAddrmsg(m.Data)
		return a.Scope == unix.RT_SCOPE_UNIVERSE || s.links[int(a.Index)].own
	case unix.RTM_NEWROUTE, unix.RTM_DELROUTE:
		if len(m.Data) < unix.SizeofRtMsg {
			return false
		}
		r := nl.DeserializeRtMsg(m.Data)
		if m.Header.Type == unix.RTM_NEWROUTE && r.Protocol == kernel.Protocol {
			return !s.additions.takeRoute(m.Data)
		}

		isDefaultRoute := r.Dst_len == 0 && r.Table == unix.RT_TABLE_MAIN

		return r.Protocol == kernel.Protocol || isDefaultRoute
	case unix.RTM_NEWRULE, unix.RTM_DELRULE:
		if len(m.Data) < unix.SizeofRtMsg { // rule and route headers have the same size
			return false
		}
		attrs, err := nl.ParseRouteAttr(m.Data[unix.SizeofRtMsg:])
		return err != nil || slices.ContainsFunc(attrs, func(a syscall.NetlinkRouteAttr) bool {
			return a.Attr.Type == unix.FRA_PRIORITY && nl.NativeEndian().Uint32(a.Value) == hostTable
		})
	}
	return false
}

// changesOtherRoutes reports whether a notification may change the result of OtherRoutes.
func changesOtherRoutes(m syscall.NetlinkMessage) bool {
	switch m.Header.Type {
	case unix.RTM_NEWRULE, unix.RTM_DELRULE:
		return true
	case unix.RTM_NEWROUTE, unix.RTM_DELROUTE:
		if len(m.Data) < unix.SizeofRtMsg {
			return false
		}

		r := nl.DeserializeRtMsg(m.Data)
		dst := ipconv.Addr(findAttribute(m.Data[unix.SizeofRtMsg:], unix.RTA_DST))

		return r.Protocol != kernel.Protocol && r.Table != unix.RT_TABLE_LOCAL && !dst.IsLinkLocalUnicast()
	}

	return false
}

// noteChange records a change to l if l is one of our interfaces, and reports whether it is.
func (s *linkStates) noteChange(l linkState) bool {
	if l.own {
		s.markChanged(l.name)
	}
	return l.own
}

func (s *linkStates) link(m syscall.NetlinkMessage) bool {
	if len(m.Data) < unix.SizeofIfInfomsg {
		return false
	}

	msg := nl.DeserializeIfInfomsg(m.Data)
	attrs := m.Data[unix.SizeofIfInfomsg:]
	index := int(msg.Index)
	before, known := s.links[index]

	switch {
	case msg.Family == unix.AF_BRIDGE && m.Header.Type == unix.RTM_NEWLINK:
		flags := decodePortFlags(findAttribute(attrs, unix.IFLA_PROTINFO))
		return s.isPortDamaged(index, flags) && s.noteChange(before)
	case msg.Family != unix.AF_UNSPEC:
		return s.noteChange(before)
	case m.Header.Type == unix.RTM_DELLINK:
		delete(s.links, index)
		delete(s.hairpin, index)

		hasMoved := findAttribute(attrs, unix.IFLA_NEW_NETNSID) != nil
		if hasMoved && s.isUnwatchedEnd(before, kernel.ContainerEndPrefix) {
			return false
		}

		return s.noteChange(before) || s.watched(before.name)
	}

	l, err := decodeLink(m.Data)
	if err != nil {
		return s.noteChange(before)
	}

	after := s.stateOf(l)
	s.links[index] = after

	// The host end gets its carrier when Docker brings up the container end.
	withCarrier := before
	withCarrier.flags |= after.flags & unix.IFF_LOWER_UP

	if !s.isPortDamaged(index, portFlagsOf(l)) && after == withCarrier && s.isUnwatchedEnd(after, kernel.HostEndPrefix) {
		return false
	}

	hasNewMTU := known && before.mtu != after.mtu
	if hasNewMTU && s.watched(after.name) {
		s.markChanged(after.name)
	}

	wasOurs := s.noteChange(before)
	isOurs := s.noteChange(after)
	isWatched := s.watched(before.name) || s.watched(after.name)
	isWatchedChange := isWatched && before != after

	return wasOurs || isOurs || hasNewMTU || isWatchedChange
}

// isPortDamaged records the flags of a bridge port, and reports whether they may need a repair. Most notifications about a
// port concern only its spanning tree state.
func (s *linkStates) isPortDamaged(index int, flags portFlags) bool {
	hadHairpin := s.hairpin[index]
	s.hairpin[index] = flags.has(unix.IFLA_BRPORT_MODE, true)
	lostHairpin := hadHairpin && !s.hairpin[index]

	return flags.blocking() != "" || lostHairpin
}

// isRelevantNftables reports whether an nftables notification concerns our tables, a chain that holds our accept rules,
// or any rule that might need to see every packet. Rules in the nat table, which Docker changes often, are ignored
// because they see only the first packet of a connection.
func isRelevantNftables(m syscall.NetlinkMessage) bool {
	if m.Header.Type>>8 != unix.NFNL_SUBSYS_NFTABLES || len(m.Data) < nl.SizeofNfgenmsg {
		return false
	}
	attrs, err := nl.ParseRouteAttr(m.Data[nl.SizeofNfgenmsg:])
	if err != nil {
		return true
	}
	text := func(typ uint16) string {
		for _, a := range attrs {
			if a.Attr.Type == typ {
				return nl.BytesToString(a.Value)
			}
		}
		return ""
	}
	// In all of these messages, attribute 1 is the table name.
	table, chain := text(unix.NFTA_TABLE_NAME), ""
	switch m.Header.Type & 0xff {
	case unix.NFT_MSG_NEWTABLE, unix.NFT_MSG_DELTABLE:
		return table == nft.TableName || table == "filter"
	case unix.NFT_MSG_NEWCHAIN, unix.NFT_MSG_DELCHAIN:
		chain = text(unix.NFTA_CHAIN_NAME)
	case unix.NFT_MSG_NEWRULE, unix.NFT_MSG_DELRULE:
		return table != "nat"
	case unix.NFT_MSG_NEWSET, unix.NFT_MSG_DELSET, unix.NFT_MSG_NEWSETELEM, unix.NFT_MSG_DELSETELEM:
	default:
		return false
	}

	holdsAccepts := table == "filter" && slices.Contains([]string{forwardChain, inputChain, outputChain}, chain)

	return table == nft.TableName || holdsAccepts
}
