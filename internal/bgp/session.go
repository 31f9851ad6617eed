package bgp

import (
	"log/slog"
	"net/netip"
	"slices"
	"sync"
	"time"

	"github.com/osrg/gobgp/v4/api"
	"github.com/osrg/gobgp/v4/pkg/apiutil"
	"github.com/osrg/gobgp/v4/pkg/packet/bgp"

	"github.com/isthmus-net/isthmus/internal/notify"
)

// State is the state of a BGP session.
type State string

const (
	Waiting     State = "waiting"     // waiting for the first Announce, for carrier, or for neighbor discovery
	Connecting  State = "connecting"  // the session is not established yet
	Established State = "established" // routes are being exchanged
	OverLimit   State = "cut"         // the router exceeded Config.ReceiveMax; the session is retried later
)

// sessions holds the state of the sessions with all routers. It is safe for concurrent use.
type sessions struct {
	mu  sync.Mutex
	now func() time.Time
	all []*session
}

type session struct {
	peer      Peer
	addr      netip.Addr // for an interface peer, zero until the neighbor is discovered
	state     State
	since     time.Time
	lastError string
	added     bool      // the router is in the library; if not, its events are ignored
	overLimit bool      // the router exceeded Config.ReceiveMax
	until     time.Time // earliest time to add the router again
	families  families  // negotiated address families
	pending   families  // families whose End-of-RIB marker has not arrived yet
	graceful  bool
	accepted  int

	extended bool // the router accepts IPv6 next hops for IPv4 routes (RFC 8950)

	link      Link
	noCarrier bool
	expired   bool // the hold timer expired, and the library still retains the router's routes
	addedAt   time.Time
	enabled   bool   // the library may connect
	export    export // the router's next hops in the export policy
	resend    bool   // export changed since the routes were last sent
	library   libraryState

	source       netip.Addr // the result of Config.sourceFor when the router was added
	advertisedAt time.Time  // the time of the latest router advertisement
}

// libraryState is what the library last reported about a session.
type libraryState struct {
	established bool
	idle        bool
	local       netip.Addr // this host's end of the connection, or the address from which the library connects
	received    int
	bfd         string
}

// families is a set of address families.
type families uint8

const (
	ipv4 families = 1 << iota
	ipv6
)

func newSessions(c Config, now func() time.Time) *sessions {
	s := &sessions{now: now}
	for _, p := range c.Peers {
		s.all = append(s.all, &session{peer: p, addr: p.Addr, state: Waiting, since: now(), link: Link{Name: p.LinkName()}, extended: slices.Contains(c.Extended, p.Name())})
	}
	return s
}

// of returns the session with the given address, or nil. An interface peer also matches by the address's zone.
func (s *sessions) of(addr netip.Addr) *session {
	i := slices.IndexFunc(s.all, func(x *session) bool {
		matchesZone := x.peer.Interface != "" && x.peer.Interface == addr.Zone()
		return x.addr == addr || matchesZone
	})
	if i < 0 {
		return nil
	}
	return s.all[i]
}

// update calls change under the lock for the session with the given address, if there is one.
func (s *sessions) update(addr netip.Addr, change func(*session)) {
	s.mu.Lock()
	defer s.mu.Unlock()
	if x := s.of(addr); x != nil {
		change(x)
	}
}

// each calls f for every session under the lock. f must not block, log or call the library.
func (s *sessions) each(f func(*session)) {
	s.mu.Lock()
	defer s.mu.Unlock()
	for _, x := range s.all {
		f(x)
	}
}

// setError sets the last error of all sessions.
func (s *sessions) setError(reason string) {
	s.each(func(x *session) { x.lastError = reason })
}

// setState sets the state of a session and reports whether it changed.
func (s *sessions) setState(x *session, state State) bool {
	if x.state == state {
		return false
	}
	x.state, x.since = state, s.now()
	return true
}

// synced reports whether some routers, and whether all routers on interfaces with carrier, have sent all of their routes.
func (s *sessions) synced() (some, all bool) {
	all = true
	s.each(func(x *session) {
		done := x.state == Established && x.pending == 0
		some, all = some || done, all && (done || x.noCarrier)
	})
	return some, some && all
}

// onLogLine handles a library log message that is listed in causes. It must not call the library, which may be holding
// its lock.
func (s *Speaker) onLogLine(router netip.Addr, message string, field func(string) slog.Value) {
	s.sessions.update(router, func(x *session) {
		x.lastError = causes[message](x.peer, s.config.AS, field)
		if message == sentNotification && x.state == Established && field("Code").Int64() == bgp.BGP_ERROR_HOLD_TIMER_EXPIRED {
			x.expired = true
		}
	})
}

// onPeerState handles a change of a session's state.
func (s *Speaker) onPeerState(e *apiutil.WatchEventMessage_PeerEvent, _ time.Time) {
	if e.Type != apiutil.PEER_EVENT_STATE || s.stopped.Load() {
		return
	}
	state := e.Peer.State
	var name, cause string
	var up, down bool
	s.sessions.update(state.NeighborAddress, func(x *session) {
		if !x.added {
			return
		}
		name = x.peer.Name()
		if state.SessionState == bgp.BGP_FSM_ESTABLISHED {
			x.families, x.graceful, x.extended = capabilities(state.RemoteCap, s.config.Restart > 0)
			x.pending = x.families
			up = s.sessions.setState(x, Established)
			return
		}
		if state.AdminState == api.PeerState_ADMIN_STATE_PFX_CT {
			x.overLimit = true
		}
		switch {
		case x.state == Established:
			if text := explainDisconnect(x.peer, state.DisconnectReason); text != "" && !x.expired {
				x.lastError = text
			}
			down, cause = s.sessions.setState(x, Connecting), x.lastError
		case state.SessionState == bgp.BGP_FSM_IDLE && state.DisconnectReason == api.PeerState_DISCONNECT_REASON_INVALID_MSG:
			x.lastError = notNeighbor(x.peer, s.config.AS)
		}
	})
	s.dirty.Store(true)
	if up || down {
		notify.Send(s.changed)
	}
	if up {
		s.log.WithField("router", name).Info("BGP session is up")
	} else if down {
		s.logDown(name, cause)
	}
}

func (s *Speaker) logDown(router, cause string) {
	s.log.WithField("router", router).Warnf("BGP session is down: %s", cause)
}

// capabilities reads what a router offered when the session began: its address families, whether it retains the routes
// of a restarting neighbor, and whether it accepts IPv6 next hops for IPv4 routes.
func capabilities(offered []bgp.ParameterCapabilityInterface, restart bool) (supported families, graceful, extended bool) {
	for _, c := range offered {
		switch c := c.(type) {
		case *bgp.CapMultiProtocol:
			switch c.CapValue {
			case bgp.RF_IPv4_UC:
				supported |= ipv4
			case bgp.RF_IPv6_UC:
				supported |= ipv6
			}
		case *bgp.CapGracefulRestart:
			graceful = restart
		case *bgp.CapExtendedNexthop:
			extended = extended || slices.ContainsFunc(c.Tuples, func(t *bgp.CapExtendedNexthopTuple) bool {
				return t.NLRIAFI == bgp.AFI_IP && t.NLRISAFI == bgp.SAFI_UNICAST && t.NexthopAFI == bgp.AFI_IP6
			})
		}
	}
	if supported == 0 {
		supported = ipv4 // the default if no family is advertised (RFC 4760)
	}
	return supported, graceful, extended
}

// onEndOfRIB handles the End-of-RIB marker of one address family (RFC 4724).
func (s *Speaker) onEndOfRIB(p *apiutil.Path, _ time.Time) {
	s.sessions.update(p.PeerAddress, func(x *session) {
		switch p.Family {
		case bgp.RF_IPv4_UC:
			x.pending &^= ipv4
		case bgp.RF_IPv6_UC:
			x.pending &^= ipv6
		}
	})
	s.dirty.Store(true)
}
