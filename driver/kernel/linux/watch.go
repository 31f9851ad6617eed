package linux

import (
	"context"
	"errors"
	"fmt"
	"sync"
	"sync/atomic"
	"syscall"
	"time"

	"github.com/vishvananda/netlink/nl"
	"golang.org/x/sync/errgroup"
	"golang.org/x/sys/unix"

	"github.com/isthmus-net/isthmus/internal/notify"
	"github.com/isthmus-net/isthmus/internal/sandbox"
)

// watcher monitors netlink notifications for changes that require a reconcile.
type watcher struct {
	*access
	watched      atomic.Pointer[map[string]bool] // see WatchLinks
	routeChanges atomic.Uint64                   // see RouteChanges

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

// RouteChanges implements Kernel.
func (w *watcher) RouteChanges() uint64 { return w.routeChanges.Load() }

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
// been lost. Some of our own changes also cause signals, but these stop once Diff finds nothing to do.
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
	seen := linkStates{links: map[int]linkState{}, hairpin: map[int]bool{}, watched: w.isWatched, markChanged: w.markChanged, additions: &w.additions}
	for range 2 { // twice, because recognizing a VLAN device requires the name of its parent
		for _, l := range links {
			seen.links[l.Attrs().Index] = seen.stateOf(l)
			seen.hairpin[l.Attrs().Index] = portFlagsOf(l).has(unix.IFLA_BRPORT_MODE, true)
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

	isRelevantRule := func(m syscall.NetlinkMessage) bool { return !w.additions.isElement(m) && isRelevantNftables(m) }

	isRelevant := func(m syscall.NetlinkMessage) bool {
		if changesOtherRoutes(m) {
			w.routeChanges.Add(1)
		}

		return seen.isRelevant(m)
	}

	g.Go(func() error { return receive(route, isRelevant, signal) })
	g.Go(func() error { return receive(filter, isRelevantRule, signal) })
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
