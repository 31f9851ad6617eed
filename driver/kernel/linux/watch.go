package linux

import (
	"context"
	"errors"
	"fmt"
	"slices"
	"sync"
	"sync/atomic"
	"syscall"
	"time"

	"github.com/vishvananda/netlink"
	"github.com/vishvananda/netlink/nl"
	"golang.org/x/sync/errgroup"
	"golang.org/x/sys/unix"

	"github.com/isthmus-net/isthmus/driver/kernel"
	"github.com/isthmus-net/isthmus/driver/kernel/nft"
	"github.com/isthmus-net/isthmus/internal/notify"
	"github.com/isthmus-net/isthmus/internal/sandbox"
)

// watcher monitors netlink notifications for changes that require a reconcile.
type watcher struct {
	*access
	watched atomic.Pointer[map[string]bool] // names of third-party interfaces; see WatchLinks

	mu      sync.Mutex
	changed map[string]bool // nil while there is no subscription
	missed  bool            // the subscription was interrupted since the last call to ChangedLinks
}

// ChangedLinks implements Kernel.
func (w *watcher) ChangedLinks() (links map[string]bool, known bool) {
	w.mu.Lock()
	defer w.mu.Unlock()
	if links, known = w.changed, w.changed != nil && !w.missed; links != nil {
		w.changed, w.missed = map[string]bool{}, false
	}
	return links, known
}

func (w *watcher) setWatching(on bool) {
	w.mu.Lock()
	defer w.mu.Unlock()
	if w.changed, w.missed = nil, true; on {
		w.changed = map[string]bool{}
	}
}

func (w *watcher) markChanged(link string) {
	w.mu.Lock()
	defer w.mu.Unlock()
	if w.changed != nil {
		w.changed[link] = true
	}
}

// Watch implements Kernel. It signals once at the start and after every resubscription, because notifications may have
// been lost. Our own changes also cause signals, but these stop once Diff finds nothing to do. Watch returns nil when
// ctx is done.
func (w *watcher) Watch(ctx context.Context, changed chan<- struct{}) error {
	for {
		err := w.watch(ctx, func() { notify.Send(changed) })
		if ctx.Err() != nil {
			return nil
		}
		if errors.Is(err, unix.ENOBUFS) {
			w.log.Debug("the buffer for kernel notifications overflowed; starting a full resync")
			continue
		}
		w.log.WithError(err).Warn("cannot receive kernel notifications; subscribing again")
		if !notify.Wait(ctx, nil, time.Second) {
			return nil
		}
	}
}

// watch subscribes to notifications, signals once, and then processes notifications until an error occurs.
func (w *watcher) watch(ctx context.Context, signal func()) error {
	route, err := w.subscribe(unix.NETLINK_ROUTE, unix.RTNLGRP_LINK, unix.RTNLGRP_NEIGH,
		unix.RTNLGRP_IPV4_IFADDR, unix.RTNLGRP_IPV6_IFADDR, unix.RTNLGRP_IPV4_ROUTE, unix.RTNLGRP_IPV6_ROUTE,
		unix.RTNLGRP_IPV4_RULE, unix.RTNLGRP_IPV6_RULE, unix.RTNLGRP_TC)
	if err != nil {
		return err
	}
	defer route.Close()
	filter, err := w.subscribe(unix.NETLINK_NETFILTER, unix.NFNLGRP_NFTABLES)
	if err != nil {
		return err
	}
	defer filter.Close()

	links, err := w.listLinks(ctx)
	if err != nil {
		return fmt.Errorf("list interfaces: %w", err)
	}
	seen := linkStates{links: map[int]linkState{}, watched: w.isWatched, markChanged: w.markChanged}
	for range 2 { // twice, because recognizing a VLAN device requires the name of its parent
		for _, l := range links {
			seen.links[l.Attrs().Index] = seen.stateOf(l)
		}
	}
	w.setWatching(true)
	defer w.setWatching(false)
	signal()

	g, ctx := errgroup.WithContext(ctx)
	stop := context.AfterFunc(ctx, func() {
		route.Close()
		filter.Close()
	})
	defer stop()
	g.Go(func() error { return receive(route, seen.isRelevant, signal) })
	g.Go(func() error { return receive(filter, isRelevantNftables, signal) })
	return g.Wait()
}

func (w *watcher) subscribe(family int, groups ...uint) (s *nl.NetlinkSocket, err error) {
	err = sandbox.Enter(int(w.ns), func() error {
		s, err = nl.Subscribe(family, groups...)
		return err
	})
	if err != nil {
		return nil, fmt.Errorf("subscribe to netlink family %d: %w", family, err)
	}
	// Writing ten thousand entries at once produces as many notifications.
	_ = s.SetReceiveBufferSize(4<<20, true)
	return s, nil
}

func receive(s *nl.NetlinkSocket, relevant func(syscall.NetlinkMessage) bool, signal func()) error {
	for {
		msgs, from, err := s.Receive()
		if errors.Is(err, unix.EINTR) {
			continue
		}
		if err != nil {
			return err
		}
		if from.Pid != nl.PidKernel {
			continue
		}
		wake := false
		for _, m := range msgs { // no early exit, because relevant updates its state from every message
			wake = relevant(m) || wake
		}
		if wake {
			signal()
		}
	}
}

// WatchLinks implements Kernel. A caller that reads the interfaces after this call misses no change.
func (w *watcher) WatchLinks(names ...string) {
	set := map[string]bool{}
	for _, name := range names {
		set[name] = true
	}
	w.watched.Store(&set)
}

func (w *watcher) isWatched(name string) bool {
	set := w.watched.Load()
	return set != nil && (*set)[name]
}

// linkStates caches the state of the interfaces, so that the watcher can decide which notifications are relevant.
type linkStates struct {
	links       map[int]linkState      // all interfaces, because our MTUs depend on the underlay's
	watched     func(name string) bool // reports whether a third-party interface is monitored
	markChanged func(name string)      // see Kernel.ChangedLinks
}

// linkState holds the interface attributes whose changes Watch signals.
type linkState struct {
	name, mac   string
	own, vlan   bool
	mtu, master int
	flags       uint32 // IFF_UP and IFF_LOWER_UP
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
		// Ignore the entries that a bridge learns for its ports, and the short-lived entries for probes, which have a
		// multicast MAC address.
		probe := len(n.HardwareAddr) > 0 && n.HardwareAddr[0]&1 != 0
		return (n.Family != unix.AF_BRIDGE || n.Flags&netlink.NTF_SELF != 0 && !probe) && s.noteChange(s.links[n.LinkIndex])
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
		return r.Protocol == kernel.Protocol || r.Dst_len == 0 && r.Table == unix.RT_TABLE_MAIN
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
	before, known := s.links[int(msg.Index)]
	s.noteChange(before)
	if m.Header.Type == unix.RTM_DELLINK && msg.Family == unix.AF_UNSPEC {
		delete(s.links, int(msg.Index))
		return before.own || s.watched(before.name)
	}
	if msg.Family != unix.AF_UNSPEC {
		return before.own
	}
	l, err := decodeLink(m.Data)
	if err != nil {
		return before.own
	}
	after := s.stateOf(l)
	s.links[int(msg.Index)] = after
	if known && before.mtu != after.mtu && s.watched(after.name) {
		s.markChanged(after.name)
	}
	return s.noteChange(after) || before.own || known && before.mtu != after.mtu || before != after && (s.watched(before.name) || s.watched(after.name))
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
	return table == nft.TableName || table == "filter" && chain == "FORWARD"
}
