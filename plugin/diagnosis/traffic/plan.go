package traffic

import (
	"cmp"
	"slices"
	"time"

	"github.com/isthmus-net/isthmus/plugin/diagnosis/traffic/tap"
)

const (
	maxPorts = 4 // how many listening ports of a container are tried
	copies   = 3 // of each packet after repeated losses, so that a path with moderate packet loss passes

	useMemory  = time.Minute      // how long an application's connection counts as evidence
	passMemory = 15 * time.Minute // how long a path without applications is expected to pass again
)

// A plan describes what one container sends in a test, and what a loss would mean.
type plan struct {
	Kinds    tap.Kinds `json:"kinds,omitempty"`
	Port     uint16    `json:"port,omitempty"`     // of the Handshake
	Required tap.Kinds `json:"required,omitempty"` // the packets whose loss is a fault, and not the effect of a firewall

	// IsNeeded makes a lost Handshake a fault even if a handshake in the other direction completes. Many firewalls admit
	// connections in only one direction.
	IsNeeded bool `json:"needed,omitempty"`

	HasNext     bool `json:"next,omitempty"`     // if the path passes, another test should follow at once
	HasOther    bool `json:"other,omitempty"`    // the same if the path fails
	IsHeld      bool `json:"held,omitempty"`     // a required packet is omitted, because the budget is spent
	IsFiltered  bool `json:"filtered,omitempty"` // the path probably refuses the packets to tap.Port
	isSafe      bool // the Handshake needs no budget
	isRepeating bool // the packets are sent in copies
}

func (p plan) probes() (out []probe) {
	for _, each := range []probe{handshake(p.Port), syn, small, large} {
		if p.Kinds&each.kind != 0 {
			out = append(out, each)
		}
	}

	return out
}

// situation is what a host knows when it plans a test, apart from the history of the path.
type situation struct {
	now        time.Time
	own, to    target
	isShielded bool // see driver.TrafficEnd
	isCertain  bool // a firewall for certain ports cannot be the cause of a total loss
	isFiltered bool // set by plan
	isTrace    bool

	// hasSibling reports whether another path of the local network has a property.
	hasSibling func(has func(*history) bool) bool

	// spend reports whether the budget allows a packet that a firewall might refuse.
	spend func(p probe, isOptional bool) bool
}

// plan chooses the packets for a test, so that a firewall is recognized with few refused packets.
func (h *history) plan(s situation) plan {
	isRisky := false
	spend := s.spend
	s.spend = func(each probe, isOptional bool) bool {
		isRisky = !s.isShielded
		return spend(each, isOptional)
	}

	s.isFiltered = h.isFiltered() || h.sharesFirewall(s)

	// The reply to the other container's Handshake tests this direction, but an allow list can prevent that Handshake.
	hasReply := len(s.own.Ports) > 0 && (!s.to.HasAllowTo || h.isServed())

	var p plan

	switch {
	case len(s.to.Ports) > 0:
		p = h.planHandshake(s)
	case !hasReply && !s.to.IsClosed:
		p = h.planSYN(s)
	}

	p.HasOther = p.HasOther || h.failures == 0
	p.IsFiltered = s.isFiltered
	mayRefuse := s.isFiltered || (!h.wasOpen && !h.passed.IsZero())

	switch {
	case s.to.IsClosed:
	case !h.isDown && !h.passed.IsZero():
		h.addDatagrams(&p, s)
	case s.isTrace && !p.HasOther && !mayRefuse:
		p.Kinds |= tap.LargeUDP // A trace locates a loss by following this packet.
		p.HasNext = true
	default:
		p.HasNext = true
	}

	p.isRepeating = h.failures > 1 && !isRisky && !s.isTrace

	return p
}

// planHandshake chooses one of the ports on which the destination listens. A port is safe if it has worked, or if an
// application uses it. Other ports are guesses, which are tried once before a safe port is repeated.
func (h *history) planHandshake(s situation) plan {
	if len(s.to.Used) > 0 {
		h.usedPort = s.to.Used[0]
		h.used = s.now
	}

	isUsed := func(port uint16) bool { return port == h.usedPort && s.now.Sub(h.used) < useMemory }
	isSafe := func(port uint16) bool {
		isFirstChoice := s.isCertain && port == s.to.Ports[0]
		return s.isShielded || isFirstChoice || isUsed(port) || h.arrived[handshake(port)]
	}

	rank := func(port uint16) int {
		lost := h.lost[handshake(port)]

		switch {
		case lost == 0 && port == h.port:
			return 0
		case lost == 0 && isUsed(port):
			return 1
		case lost == 0:
			return 2
		case isSafe(port):
			return 3
		}

		return 3 + lost
	}

	ports := slices.SortedStableFunc(slices.Values(s.to.Ports), func(a, b uint16) int { return cmp.Compare(rank(a), rank(b)) })
	isExpected := s.isTrace || slices.ContainsFunc(ports, isSafe) || !s.hasSibling((*history).isServed)

	p := plan{IsNeeded: s.isShielded || slices.ContainsFunc(ports, isUsed)}
	if isExpected {
		p.Required = tap.Handshake
	}

	for i, port := range ports {
		lost := h.lost[handshake(port)]
		mayBeChance := lost == 1 && isSafe(port)
		isRefused := lost > 0 && !h.isDown && !p.IsNeeded && !mayBeChance

		if !isRefused && (isSafe(port) || s.spend(handshake(port), s.isFiltered && h.port != 0)) {
			p.Kinds = tap.Handshake
			p.Port = port
			p.isSafe = isSafe(port)
			p.HasOther = !s.isShielded && i+1 < len(ports) && h.lost[handshake(ports[i+1])] == 0

			return p
		}
	}

	if s.isTrace && (h.passed.IsZero() || len(s.own.Ports) == 0) { // The user has asked for a current result.
		p.Kinds = tap.Handshake
		p.Port = ports[0]

		return p
	}

	p.IsHeld = isExpected && h.isDown

	return p
}

// planSYN tests two containers that can use no port of an application. Their loss is a fault only if the path has worked
// recently, and nothing else is known to work.
func (h *history) planSYN(s situation) (p plan) {
	isExpected := s.isCertain || (s.now.Sub(h.passed) < passMemory && !s.hasSibling((*history).isServed))
	isRefused := h.lost[syn] > 1 && !isExpected && !s.isTrace
	hasFailed := h.lost[syn] > 0 || (h.lost[small] > 0 && !h.arrived[syn])
	if s.isFiltered && hasFailed && !s.isShielded { // Only the ports of applications work.
		return p
	}

	if isExpected {
		p.Required = tap.SYN
	}

	switch {
	case isRefused:
	case s.isCertain || s.isTrace || s.spend(syn, false):
		p.Kinds = tap.SYN
	default:
		p.IsHeld = isExpected && h.isDown
	}

	return p
}

// addDatagrams adds one packet to tap.Port for a path that passes. If that packet is lost, the next tests find out why.
func (h *history) addDatagrams(p *plan, s situation) {
	// The stricter limit has no room for a repeated step, and would then hide an outage of UDP for an hour.
	mayBeOutage := s.to.HasUDP && h.arrived[large] && h.lost[large] > 0

	add := func(each probe, hasNext bool) {
		if !s.spend(each, !mayBeOutage) {
			p.IsFiltered = p.IsFiltered || !h.wasOpen
			return
		}

		p.Kinds |= each.kind
		p.HasNext = hasNext
	}

	switch {
	case h.lost[large] == 0:
		add(large, false)
	case h.lost[small] == 0 && !h.arrived[small]:
		add(small, true)
	case h.lost[small] == 0: // Only the size matters.
		p.Kinds |= tap.Datagrams
	case !s.to.HasUDP || !h.arrived[large] || h.lost[syn] > 0: // A firewall admits only certain ports.
	case !h.arrived[syn]:
		add(syn, true)
	default: // UDP has stopped working, although an application listens and TCP reaches any port.
		p.Kinds |= tap.Datagrams
		p.Required |= tap.Datagrams
		p.IsFiltered = false
	}
}

// sharesFirewall reports whether the path probably has the firewall that other paths have. The budget or the lack of a
// listener can keep a path from showing it.
func (h *history) sharesFirewall(s situation) bool {
	hasNoListener := len(s.own.Ports)+len(s.to.Ports) == 0

	switch {
	case s.isShielded:
		return false
	case hasNoListener && h.isDown:
		return s.hasSibling(func(other *history) bool { return other.port != 0 && !other.wasOpen })
	}

	return !h.wasOpen && s.hasSibling((*history).isFiltered)
}
