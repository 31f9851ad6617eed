package bgp

import (
	"cmp"
	"context"
	"fmt"
	"log/slog"
	"maps"
	"net/netip"
	"slices"
	"strings"
	"sync"
	"time"

	"github.com/osrg/gobgp/v4/api"
	"github.com/osrg/gobgp/v4/pkg/apiutil"
	"github.com/osrg/gobgp/v4/pkg/packet/bgp"
)

// State is where a session stands.
type State string

const (
	Waiting     State = "waiting"     // for the first Announce, or the neighbour on an interface
	Connecting  State = "connecting"  // no session
	Established State = "established" // prefixes are exchanged
	Cut         State = "cut"         // the router sent too much; tried again later
)

// Session is one router in a Status.
type Session struct {
	Peer      string     `json:"peer"`
	Address   netip.Addr `json:"address,omitzero"` // found on an interface, else as configured
	AS        uint32     `json:"as"`
	Password  Secret     `json:"password"`
	State     State      `json:"state"`
	Since     time.Time  `json:"since"`               // when State began
	Announced int        `json:"announced"`           // prefixes of the families that the session carries
	Received  int        `json:"received"`            // routes the router sent, but for those of this host
	Accepted  int        `json:"accepted"`            // of these, what Config.Import lets in
	Graceful  bool       `json:"graceful,omitempty"`  // the router agreed to keep routes while this host restarts
	BFD       string     `json:"bfd,omitempty"`       // state of BFD, if asked for
	Problem   string     `json:"problem,omitempty"`   // what is wrong, and what to do
	LastError string     `json:"lastError,omitempty"` // why the session was last not there
}

// Status is what a Speaker does.
type Status struct {
	AS        uint32     `json:"as"`
	RouterID  netip.Addr `json:"routerID"`
	Sessions  []Session  `json:"sessions"`
	Announced []Route    `json:"announced"`           // sorted
	Imported  []Route    `json:"imported,omitempty"`  // sorted
	LeftOut   int        `json:"leftOut,omitempty"`   // routes that Import lets in, beyond ImportMax
	Withdrawn bool       `json:"withdrawn,omitempty"` // Withdraw was called
}

// sessions remembers what is known of each router. It is safe for concurrent use.
type sessions struct {
	mu  sync.Mutex
	now func() time.Time
	all []*session
}

type session struct {
	peer      Peer
	addr      netip.Addr // zero until an interface's neighbour was found
	state     State
	since     time.Time
	lastError string
	added     bool      // the library knows of it; else its events are old
	unsigned  bool      // the password could not be set
	overLimit bool      // the router sent too much
	until     time.Time // not before then is it added again
	families  families  // what the session carries
	pending   families  // without an End-of-RIB marker yet
	graceful  bool
	accepted  int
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
		s.all = append(s.all, &session{peer: p, addr: p.Addr, state: Waiting, since: now()})
	}
	return s
}

// of finds the session of an address; the zone names the interface.
func (s *sessions) of(addr netip.Addr) *session {
	i := slices.IndexFunc(s.all, func(x *session) bool {
		return x.addr == addr || x.peer.Interface != "" && x.peer.Interface == addr.Zone()
	})
	if i < 0 {
		return nil
	}
	return s.all[i]
}

// update changes the session of an address under the lock, if there is one.
func (s *sessions) update(addr netip.Addr, change func(*session)) {
	s.mu.Lock()
	defer s.mu.Unlock()
	if x := s.of(addr); x != nil {
		change(x)
	}
}

// setError sets the reason why no session is up.
func (s *sessions) setError(reason string) {
	s.mu.Lock()
	defer s.mu.Unlock()
	for _, x := range s.all {
		x.lastError = reason
	}
}

// setState reports whether the state is a new one.
func (s *sessions) setState(x *session, state State) bool {
	if x.state == state {
		return false
	}
	x.state, x.since = state, s.now()
	return true
}

// settled says that all routers have said all.
func (s *sessions) settled() bool {
	s.mu.Lock()
	defer s.mu.Unlock()
	return !slices.ContainsFunc(s.all, func(x *session) bool { return x.state != Established || x.pending != 0 })
}

// ignoredMax is how many routes beyond those asked for a router may send before
// it is a problem.
const ignoredMax = 1000

// report makes the Session of a router that sent so many routes.
func (x *session) report(received, leftOut int) Session {
	r := Session{
		Peer: x.peer.Name(), Address: x.addr, AS: x.peer.AS, Password: x.peer.Password,
		State: x.state, Since: x.since, LastError: x.lastError,
		Received: received, Accepted: x.accepted, Graceful: x.graceful,
	}
	switch {
	case x.state == Cut:
		r.Problem = fmt.Sprintf("%s; next attempt at %s", x.lastError, x.until.Format(time.TimeOnly))
	case x.state != Established:
		r.Problem = x.lastError
	case received-x.accepted > ignoredMax:
		r.Problem = fmt.Sprintf("%s sends %d routes that BGP_IMPORT does not let in: they are ignored, but cost memory; filter what it sends to this host", r.Peer, received-x.accepted)
	case leftOut > 0 && x.accepted > 0:
		r.Problem = fmt.Sprintf("%s sends %d routes that BGP_IMPORT lets in, and %d of all routers' are left out; narrow BGP_IMPORT, or raise BGP_IMPORT_MAX", r.Peer, x.accepted, leftOut)
	}
	return r
}

// bfdTime is how long BFD may take to come up after BGP did.
const bfdTime = 10 * time.Second

// unwatched says why BFD, which the user asked for, does not watch a session.
func (x *session) unwatched(bfd string, now time.Time) string {
	switch {
	case x.state != Established || bfd == "up" || now.Sub(x.since) < bfdTime:
		return ""
	case x.peer.Multihop > 0:
		return fmt.Sprintf("BFD does not watch %s, which has multihop=: a dead path is noticed after BGP_HOLD; lower that, and set BGP_BFD off", x.peer.Name())
	}
	return fmt.Sprintf("BFD does not watch %s, which does not answer it: a dead path is noticed after BGP_HOLD; switch BFD on at the router, or BGP_BFD off", x.peer.Name())
}

// onLogLine takes a line of the library's log that names a cause. It must not call
// the library, which may hold its lock.
func (s *Speaker) onLogLine(router netip.Addr, message string, field func(string) slog.Value) {
	s.sessions.update(router, func(x *session) {
		x.lastError = causes[message](x.peer, s.config.AS, field)
		x.unsigned = x.unsigned || message == unsigned
	})
}

// onPeerState takes a change of a session's state.
func (s *Speaker) onPeerState(e *apiutil.WatchEventMessage_PeerEvent, _ time.Time) {
	if e.Type != apiutil.PEER_EVENT_STATE || s.ended.Load() {
		return
	}
	state := e.Peer.State
	s.sessions.update(state.NeighborAddress, func(x *session) {
		if !x.added {
			return
		}
		log := s.log.WithField("router", x.peer.Name())
		if state.SessionState == bgp.BGP_FSM_ESTABLISHED {
			x.families, x.graceful = capabilities(state.RemoteCap, s.config.Restart > 0)
			x.pending = x.families
			if s.sessions.setState(x, Established) {
				log.Info("BGP session is up")
			}
			return
		}
		if state.AdminState == api.PeerState_ADMIN_STATE_PFX_CT {
			x.overLimit = true
		}
		switch {
		case x.state == Established:
			if text := disconnected(x.peer, state.DisconnectReason); text != "" {
				x.lastError = text
			}
			s.sessions.setState(x, Connecting)
			log.Warnf("BGP session is down: %s", x.lastError)
		case state.SessionState == bgp.BGP_FSM_IDLE && state.DisconnectReason == api.PeerState_DISCONNECT_REASON_INVALID_MSG:
			x.lastError = notNeighbor(x.peer, s.config.AS)
		}
	})
}

// capabilities reads what a router offered when the session began: which families it
// speaks, and whether it keeps routes of a neighbour that restarts.
func capabilities(offered []bgp.ParameterCapabilityInterface, restart bool) (supported families, graceful bool) {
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
		}
	}
	if supported == 0 {
		supported = ipv4 // RFC 4760: what is meant without a word
	}
	return supported, graceful
}

// onEndOfRIB takes the End-of-RIB marker of one family (RFC 4724).
func (s *Speaker) onEndOfRIB(p *apiutil.Path, _ time.Time) {
	s.sessions.update(p.PeerAddress, func(x *session) {
		switch p.Family {
		case bgp.RF_IPv4_UC:
			x.pending &^= ipv4
		case bgp.RF_IPv6_UC:
			x.pending &^= ipv6
		}
	})
}

// Status says what each session is, and what is announced and imported.
func (s *Speaker) Status() Status {
	s.mu.Lock()
	lib := s.lib
	out := Status{
		AS: s.config.AS, RouterID: s.config.RouterID, Withdrawn: s.withdrawn,
		Announced: slices.SortedFunc(maps.Values(s.want), Route.compare),
		Imported:  slices.Clone(s.imported), LeftOut: s.leftOut,
	}
	s.mu.Unlock()
	for i, r := range out.Announced {
		if r.NextHop.IsUnspecified() {
			out.Announced[i].NextHop = s.config.Address
		}
	}

	type counts struct {
		received int
		bfd      string
	}
	known := map[netip.Addr]counts{}
	if lib != nil {
		// It fails only when the library has just ended: there are no counts then.
		_ = lib.ListPeer(context.Background(), &api.ListPeerRequest{}, func(p *api.Peer) {
			addr, err := netip.ParseAddr(p.GetState().GetNeighborAddress())
			if err != nil {
				return
			}
			var c counts
			for _, f := range p.GetAfiSafis() {
				c.received += int(f.GetState().GetAccepted()) // without those of this host that come back
			}
			c.bfd = strings.ToLower(strings.TrimPrefix(p.GetState().GetBfdState().GetSessionState().String(), "BFD_SESSION_STATE_"))
			known[addr] = c
		})
	}
	s.sessions.mu.Lock()
	defer s.sessions.mu.Unlock()
	for _, x := range s.sessions.all {
		c := known[x.addr]
		r := x.report(c.received, out.LeftOut)
		if s.config.watches(x.peer) {
			r.BFD = c.bfd
		}
		if s.config.BFD {
			r.Problem = cmp.Or(r.Problem, x.unwatched(r.BFD, s.sessions.now()))
		}
		if x.state == Established {
			r.Announced = countOf(out.Announced, x.families)
		}
		out.Sessions = append(out.Sessions, r)
	}
	return out
}

// countOf counts the routes of some families. The library would count by a
// walk through all its routes, under the lock that sessions wait for.
func countOf(routes []Route, supported families) (n int) {
	for _, r := range routes {
		family := ipv6
		if r.Prefix.Addr().Is4() {
			family = ipv4
		}
		if supported&family != 0 {
			n++
		}
	}
	return n
}

// causes turns the library's log lines that tell why a session is not there
// into a sentence with the remedy. TestCauses holds their wording.
var causes = map[string]func(p Peer, as uint32, field func(string) slog.Value) string{
	"failed to connect": func(p Peer, _ uint32, field func(string) slog.Value) string {
		return unreachable(p, fmt.Sprint(field("Error").Any()))
	},
	"outgoing connection IO error": func(p Peer, as uint32, _ func(string) slog.Value) string {
		return notNeighbor(p, as)
	},
	"sent notification": func(p Peer, as uint32, field func(string) slog.Value) string {
		return refusal(p, as, uint8(field("Code").Int64()), uint8(field("Subcode").Int64()), true)
	},
	"received notification": func(p Peer, as uint32, field func(string) slog.Value) string {
		return refusal(p, as, uint8(field("Code").Int64()), uint8(field("Subcode").Int64()), false)
	},
	unsigned: func(p Peer, _ uint32, field func(string) slog.Value) string {
		return fmt.Sprintf("set the password of %s: %v; its connections are refused", p.Name(), field("Err").Any())
	},
	"cannot set TTL": func(p Peer, _ uint32, field func(string) slog.Value) string {
		return fmt.Sprintf("set the TTL towards %s: %v", p.Name(), field("Error").Any())
	},
}

// unsigned is the message after which a session would be without its password.
const unsigned = "failed to set md5"

// unreachable explains why the router could not be connected.
func unreachable(p Peer, err string) string {
	at := fmt.Sprintf("connect to %s port %d: ", p.Name(), p.Port)
	switch {
	case strings.Contains(err, "connection refused"):
		return at + "connection refused: the router speaks no BGP there, or does not expect this host; add this host as its neighbour"
	case strings.Contains(err, "timeout") && p.Password != "" && strings.Trim(string(p.Password), `"'`) != string(p.Password):
		return at + "no answer: the router is down or filtered, or has another password; the one in the password file has quotes, which belong to it: leave them out there"
	case strings.Contains(err, "timeout") && p.Password != "":
		return at + "no answer: the router is down or filtered, or has another password (BGP drops what is signed wrongly); compare the passwords"
	case strings.Contains(err, "timeout"):
		return at + "no answer: the router is down or filtered, or expects a password or TTL security; check its neighbour statement for this host"
	case strings.Contains(err, "no route to host"), strings.Contains(err, "network is unreachable"):
		return at + "unreachable: this host has no route to it, or nobody there has the address"
	case strings.Contains(err, "cannot assign requested address"):
		return at + "this host does not have the address " + p.Source.String() + "; correct source="
	}
	return at + err[strings.LastIndex(err, ": ")+len(": "):]
}

// refusal explains a notification, with which either end refuses the other.
func refusal(p Peer, as uint32, code, subcode uint8, sent bool) string {
	said := bgp.NewNotificationErrorCode(code, subcode).String()
	who := p.Name() + " closed the session"
	if sent {
		who = "this host closed the session with " + p.Name()
	}
	is := func(c, s uint8) bool { return code == c && subcode == s }
	switch {
	case is(bgp.BGP_ERROR_OPEN_MESSAGE_ERROR, bgp.BGP_ERROR_SUB_BAD_PEER_AS) && sent:
		return fmt.Sprintf("%s: it is not of AS %d; correct as= in BGP_PEERS", who, p.AS)
	case is(bgp.BGP_ERROR_OPEN_MESSAGE_ERROR, bgp.BGP_ERROR_SUB_BAD_PEER_AS):
		return fmt.Sprintf("%s: it does not expect AS %d of this host; correct BGP_AS, or its remote-as", who, as)
	case is(bgp.BGP_ERROR_OPEN_MESSAGE_ERROR, bgp.BGP_ERROR_SUB_BAD_BGP_IDENTIFIER):
		return who + ": both have the same router id; set BGP_ROUTER_ID to another"
	case is(bgp.BGP_ERROR_CEASE, bgp.BGP_ERROR_SUB_MAXIMUM_NUMBER_OF_PREFIXES_REACHED) && !sent:
		return who + ": this host announces more prefixes than the router allows; raise its maximum-prefix"
	case is(bgp.BGP_ERROR_CEASE, bgp.BGP_ERROR_SUB_ADMINISTRATIVE_RESET) && sent: // only BFD makes it do so
		return who + ": BFD hears nothing from it; look at the link, and at BFD of the router"
	case code == bgp.BGP_ERROR_CEASE && !sent:
		return fmt.Sprintf("%s: it was shut down or reconfigured there (%s)", who, said)
	case code == bgp.BGP_ERROR_HOLD_TIMER_EXPIRED && sent:
		return who + ": nothing was heard for the hold time; look at the link and at the router"
	case code == bgp.BGP_ERROR_FSM_ERROR && sent:
		return notNeighbor(p, as)
	}
	return fmt.Sprintf("%s: %s", who, said)
}

// notNeighbor explains a router that ends the session before it began.
func notNeighbor(p Peer, as uint32) string {
	return fmt.Sprintf("%s refused the session: it does not expect AS %d from this address; add this host as its neighbour, or correct BGP_AS", p.Name(), as)
}

// disconnected explains the end of an established session, of which the library tells
// the reason. Empty: another line tells more.
func disconnected(p Peer, reason api.PeerState_DisconnectReason) string {
	switch reason {
	case api.PeerState_DISCONNECT_REASON_READ_FAILED, api.PeerState_DISCONNECT_REASON_WRITE_FAILED, api.PeerState_DISCONNECT_REASON_GRACEFUL_RESTART:
		return p.Name() + " closed the connection without a word: it restarts, or the link is down"
	case api.PeerState_DISCONNECT_REASON_HOLD_TIMER_EXPIRED:
		return refusal(p, 0, bgp.BGP_ERROR_HOLD_TIMER_EXPIRED, 0, true)
	}
	return ""
}
