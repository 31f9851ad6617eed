package bgp

import (
	"cmp"
	"fmt"
	"maps"
	"net/netip"
	"slices"
	"time"
)

// Session is the status of the session with one router.
type Session struct {
	Peer      string     `json:"peer"`
	Address   netip.Addr `json:"address,omitzero"` // the configured address, or the one discovered on the interface
	AS        uint32     `json:"as"`
	Password  string     `json:"password"` // "set" or "none"
	State     State      `json:"state"`
	Since     time.Time  `json:"since"`               // when State began
	Announced int        `json:"announced"`           // prefixes sent with a next hop that the router can use
	Received  int        `json:"received"`            // routes received from the router, excluding this host's own
	Accepted  int        `json:"accepted"`            // received routes that match Config.Import
	Graceful  bool       `json:"graceful,omitempty"`  // the router agreed to keep routes while this host restarts
	BFD       string     `json:"bfd,omitempty"`       // BFD state, if BFD is enabled
	Problem   string     `json:"problem,omitempty"`   // description of the current problem, with a remedy
	LastError string     `json:"lastError,omitempty"` // reason for the most recent session failure

	Interface    string `json:"interface,omitempty"`    // set if the router is a direct neighbor
	NoCarrier    bool   `json:"noCarrier,omitempty"`    // Interface has no carrier, is down or does not exist
	WithheldIPv4 int    `json:"withheldIPv4,omitempty"` // prefixes of a negotiated family for which there is no usable next hop
	WithheldIPv6 int    `json:"withheldIPv6,omitempty"`
}

// Status is a snapshot of a Speaker's state.
type Status struct {
	AS          uint32         `json:"as"`
	RouterID    netip.Addr     `json:"routerID"`
	Sessions    []Session      `json:"sessions"`
	Announced   []Route        `json:"announced"`             // routes sent to at least one router, with the next hop sent to the first; sorted
	Unannounced []netip.Prefix `json:"unannounced,omitempty"` // prefixes that no established session carries; sorted
	Imported    []Route        `json:"imported,omitempty"`    // one entry for each best path; sorted
	LeftOut     int            `json:"leftOut,omitempty"`     // routes that match Config.Import but exceed ImportMax
	Withdrawn   bool           `json:"withdrawn,omitempty"`   // Withdraw was called
}

// Status reports the state of each session, and what is announced and imported. It does not wait for the library.
func (s *Speaker) Status() Status {
	s.mu.Lock()
	out := Status{AS: s.config.AS, RouterID: s.config.RouterID, Withdrawn: s.withdrawn, LeftOut: s.leftOut, Announced: []Route{}}
	want, imported := s.want, s.imported
	s.mu.Unlock()
	out.Imported = append([]Route{}, bestRoutes(imported)...)

	var all []session
	s.sessions.each(func(x *session) { all = append(all, *x) })
	sent := map[netip.Prefix]netip.Addr{}
	for _, x := range all {
		r := x.report(out.LeftOut)
		for _, route := range want {
			four := route.Prefix.Addr().Is4()
			switch hop := x.sentNextHop(route); {
			case x.state != Established || !x.library.established, four && x.families&ipv4 == 0, !four && x.families&ipv6 == 0:
			case hop.IsValid():
				r.Announced++
				sent[route.Prefix] = cmp.Or(sent[route.Prefix], hop)
			case four:
				r.WithheldIPv4++
			default:
				r.WithheldIPv6++
			}
		}
		if s.config.usesBFD(x.peer) {
			r.BFD = x.library.bfd
		}
		if s.config.BFD {
			r.Problem = cmp.Or(r.Problem, x.bfdProblem(r.BFD, s.sessions.now()))
		}
		out.Sessions = append(out.Sessions, r)
	}
	for _, prefix := range slices.SortedFunc(maps.Keys(want), netip.Prefix.Compare) {
		if hop, ok := sent[prefix]; ok {
			out.Announced = append(out.Announced, Route{prefix, hop})
		} else {
			out.Unannounced = append(out.Unannounced, prefix)
		}
	}
	return out
}

// ignoredMax is how many routes that do not match Config.Import a router may send before a problem is reported.
const ignoredMax = 1000

// report describes a session, except for what is announced in it.
func (x *session) report(leftOut int) Session {
	r := Session{
		Peer: x.peer.Name(), Address: x.addr, AS: x.peer.AS, Password: x.peer.Password.String(),
		State: x.state, Since: x.since, LastError: x.lastError, Interface: x.link.Name, NoCarrier: x.noCarrier,
		Received: x.library.received, Accepted: x.accepted, Graceful: x.graceful,
	}
	switch {
	case x.noCarrier:
		r.Problem = noCarrier(x.link.Name)
	case x.state == OverLimit:
		r.Problem = fmt.Sprintf("%s; next attempt at %s", x.lastError, x.until.Format(time.TimeOnly))
	case x.state != Established:
		r.Problem = x.lastError
	case r.Received-x.accepted > ignoredMax:
		r.Problem = fmt.Sprintf("%s sends %d routes that do not match BGP_IMPORT, which are ignored but use memory; filter the routes that the router sends to this host", r.Peer, r.Received-x.accepted)
	case leftOut > 0 && x.accepted > 0:
		r.Problem = fmt.Sprintf("%s sends %d routes that match BGP_IMPORT, and %d routes from all routers together exceed the limit and are not imported; narrow BGP_IMPORT, or raise BGP_IMPORT_MAX", r.Peer, x.accepted, leftOut)
	}
	return r
}

func noCarrier(link string) string { return "interface " + link + " has no carrier" }

// bfdTime is how long BFD may take to come up after the BGP session is established.
const bfdTime = 10 * time.Second

// bfdProblem explains why BFD is not monitoring a session although the user enabled it. It returns "" if there is no
// problem.
func (x *session) bfdProblem(bfd string, now time.Time) string {
	switch {
	case x.state != Established || bfd == "up" || now.Sub(x.since) < bfdTime:
		return ""
	case x.peer.Multihop > 0:
		return fmt.Sprintf("BFD does not monitor %s because it has multihop=, so a path failure is detected only after BGP_HOLD; lower BGP_HOLD and set BGP_BFD to off", x.peer.Name())
	}
	return fmt.Sprintf("BFD does not monitor %s because the router does not answer BFD packets, so a path failure is detected only after BGP_HOLD; enable BFD on the router, or set BGP_BFD to off", x.peer.Name())
}
