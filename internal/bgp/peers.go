package bgp

import (
	"context"
	"fmt"
	"net/netip"
	"slices"
	"strings"
	"time"

	"github.com/osrg/gobgp/v4/api"
	"github.com/osrg/gobgp/v4/pkg/server"
)

// updateSessions adds the routers that are due for a connection attempt, and removes those whose sessions must be
// closed. Only this goroutine adds and removes routers. It reports whether the interfaces should be looked up again,
// because a router was added or an interface is not ready for IPv6.
func (s *Speaker) updateSessions(ctx context.Context, lib *server.BgpServer) (lookUp bool) {
	now := time.Now()
	for _, x := range s.sessions.all {
		// Only this goroutine writes x.link, so it reads the field without the lock.
		lost := s.config.Links != nil && x.link.Name != "" && !s.config.Links.HasCarrier(x.link.Name)
		s.sessions.mu.Lock()
		if x.noCarrier && !lost {
			x.lastError = "interface " + x.link.Name + " regained carrier, and the session is not established yet"
		}
		x.noCarrier = lost
		overLimit, dead, due := x.overLimit, x.added && (lost || x.expired), !x.added && !lost && !now.Before(x.until)
		connecting := x.added && x.state == Connecting
		// A router that restarts gracefully is left alone, since a reset would delete its routes.
		stuck := connecting && x.library.received == 0 && min(now.Sub(x.since), now.Sub(x.addedAt)) > s.stuckTimeout
		lacksIPv6NextHop := x.state == Established && x.families&ipv6 != 0 && !x.export.ipv6.IsValid()
		lookUp = lookUp || due || lacksIPv6NextHop
		s.sessions.mu.Unlock()
		switch {
		case overLimit:
			s.closeOverLimit(ctx, lib, x)
		case stuck && !dead && now.Before(s.restartEnd):
			s.resetBackoff(ctx, lib, x)
		case dead, stuck, connecting && x.source != s.config.sourceFor(x.peer):
			s.reset(ctx, lib, x)
		case due:
			s.add(ctx, lib, x)
		}
	}
	return lookUp
}

// enableSessions lets the library connect to the routers that were added. The export policy must cover them by then,
// and the deferral must be over, so that the first update is complete and is sent at once.
func (s *Speaker) enableSessions(ctx context.Context, lib *server.BgpServer) error {
	var due []*session
	s.sessions.each(func(x *session) {
		if x.added && !x.enabled && (!s.config.Restarting || time.Since(x.addedAt) > deferral*time.Second) {
			due = append(due, x)
		}
	})
	for _, x := range due {
		if err := lib.EnablePeer(ctx, &api.EnablePeerRequest{Address: x.addr.String()}); err != nil {
			return fmt.Errorf("enable the session with %s: %w", x.peer.Name(), err)
		}
		s.sessions.update(x.addr, func(x *session) { x.enabled = true })
	}
	return nil
}

// updateLinks looks up the interface of each router.
func (s *Speaker) updateLinks(ctx context.Context) {
	if s.config.Links == nil {
		return
	}
	for _, x := range s.sessions.all {
		if !x.addr.IsValid() {
			continue
		}
		link, err := s.config.Links.LinkTo(ctx, x.addr)
		if err != nil {
			s.log.WithError(err).WithField("router", x.peer.Name()).Debug("cannot look up the interface of the router")
			continue
		}
		if link.Name == "" && x.link.Name != "" && !s.config.Links.HasCarrier(x.link.Name) {
			continue // an interface that is down has lost its routes, but still leads to the router
		}
		if link.Name != x.link.Name || !slices.Equal(link.Addrs, x.link.Addrs) {
			s.dirty.Store(true) // the next hops of imported routes depend on the interface
		}
		s.sessions.mu.Lock()
		x.link = link
		s.sessions.mu.Unlock()
	}
}

// readSessions copies the library's view of the sessions.
func (s *Speaker) readSessions(ctx context.Context, lib *server.BgpServer) error {
	known := map[netip.Addr]libraryState{}
	err := lib.ListPeer(ctx, &api.ListPeerRequest{}, func(p *api.Peer) {
		addr, err := netip.ParseAddr(p.GetState().GetNeighborAddress())
		if err != nil {
			return
		}
		l := libraryState{established: p.GetState().GetSessionState() == api.PeerState_SESSION_STATE_ESTABLISHED}
		l.idle = p.GetState().GetSessionState() == api.PeerState_SESSION_STATE_IDLE
		l.local, _ = netip.ParseAddr(p.GetTransport().GetLocalAddress()) // may be missing
		for _, f := range p.GetAfiSafis() {
			l.received += int(f.GetState().GetAccepted()) // excludes this host's own routes that the router sends back
		}
		l.bfd = strings.ToLower(strings.TrimPrefix(p.GetState().GetBfdState().GetSessionState().String(), "BFD_SESSION_STATE_"))
		known[addr] = l
	})
	if err != nil {
		return fmt.Errorf("list BGP sessions: %w", err)
	}
	s.sessions.each(func(x *session) {
		if known[x.addr].received != x.library.received { // no event reports the expiry of retained routes
			s.dirty.Store(true)
		}
		x.library = known[x.addr]
	})
	return nil
}

// closeOverLimit removes a router that exceeded Config.ReceiveMax, along with its routes.
func (s *Speaker) closeOverLimit(ctx context.Context, lib *server.BgpServer, x *session) {
	err := s.remove(ctx, lib, x)
	s.sessions.mu.Lock()
	if err != nil {
		x.lastError = err.Error()
		s.sessions.mu.Unlock()
		return // retried at the next tick
	}
	cause := fmt.Sprintf("%s sends more than %d routes in one address family, so the session was closed to limit memory use; filter the routes that the router sends to this host", x.peer.Name(), s.config.ReceiveMax)
	x.overLimit, x.until, x.lastError = false, time.Now().Add(s.overLimitDelay), cause
	s.sessions.setState(x, OverLimit)
	s.sessions.mu.Unlock()
	s.log.WithField("router", x.peer.Name()).Error(cause)
}

// add adds a router to the library. The library refuses a router whose password cannot be set, so the session never
// runs unauthenticated.
func (s *Speaker) add(ctx context.Context, lib *server.BgpServer, x *session) {
	peer := x.peer
	peer.Source = s.config.sourceFor(peer)

	s.sessions.mu.Lock()
	x.added, x.enabled = true, false // must be set before the first event arrives
	x.source = peer.Source
	s.sessions.mu.Unlock()
	err := lib.AddPeer(ctx, &api.AddPeerRequest{Peer: s.config.neighbor(peer)})
	addr := x.peer.Addr
	if err == nil && x.peer.Interface != "" {
		addr, err = neighborOn(ctx, lib, x.peer.Interface)
	}

	s.sessions.mu.Lock()
	defer s.sessions.mu.Unlock()
	if err != nil {
		x.added, x.until = false, time.Now().Add(addRetry)
		x.lastError = explainAddError(x.peer, err)
		return
	}

	x.addr, x.addedAt = addr, time.Now()
	s.sessions.setState(x, Connecting)
}

// reset removes a router and its routes. Once the interface has carrier, updateSessions starts a new session and looks
// up the neighbor of an interface again. The library would retain the routes after an expired hold timer, as if the
// router were restarting.
func (s *Speaker) reset(ctx context.Context, lib *server.BgpServer, x *session) {
	if err := s.remove(ctx, lib, x); err != nil {
		s.log.WithError(err).Error("resetting a BGP session failed")
		return
	}
	s.sessions.mu.Lock()
	next := Connecting
	if x.noCarrier {
		next, x.lastError = Waiting, noCarrier(x.link.Name)
	}
	down, cause := x.state == Established, x.lastError
	s.sessions.setState(x, next)
	s.sessions.mu.Unlock()
	if down {
		s.logDown(x.peer.Name(), cause)
	}
}

// resetBackoff makes the library connect to a router again soon. It replaces reset during a graceful restart, which the
// library does not signal to a router that is added again.
func (s *Speaker) resetBackoff(ctx context.Context, lib *server.BgpServer, x *session) {
	s.sessions.update(x.addr, func(x *session) { x.addedAt = time.Now() })

	// In any other state, the library is not waiting, and the request could close a session that has just started.
	if !x.library.idle {
		return
	}
	if err := lib.ResetPeer(ctx, &api.ResetPeerRequest{Address: x.addr.String()}); err != nil {
		s.log.WithError(err).Error("resetting a BGP session failed")
	}
}

// remove deletes a router from the library.
func (s *Speaker) remove(ctx context.Context, lib *server.BgpServer, x *session) error {
	s.sessions.mu.Lock()
	addr := x.addr
	x.added = false // ignore the session's remaining events
	s.sessions.mu.Unlock()
	err := lib.DeletePeer(ctx, &api.DeletePeerRequest{Address: addr.String()})
	s.sessions.mu.Lock()
	defer s.sessions.mu.Unlock()
	if err != nil {
		x.added = true
		return fmt.Errorf("close the session with %s: %w", x.peer.Name(), err)
	}
	x.accepted, x.library, x.expired = 0, libraryState{}, false
	s.dirty.Store(true)
	return nil
}
