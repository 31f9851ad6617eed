package traffic

import (
	"fmt"

	"github.com/isthmus-net/isthmus/plugin/diagnosis/traffic/tap"
	"github.com/isthmus-net/isthmus/plugin/report"
)

// endResult is what one host has planned and seen in a test.
type endResult struct {
	tap.Observation
	Plan     plan         `json:"plan,omitzero"`
	Outgoing tap.Sighting `json:"outgoing,omitzero"` // of this host's packets
	Incoming tap.Sighting `json:"incoming,omitzero"` // of the other host's packets
}

// Result is the result of a test, with the containers that were used. Their addresses are invalid if there were none.
type Result struct {
	Test
	Out, In report.Delivery

	passes    bool // some port works in both directions
	fails     bool // no port is known to work, and packets were lost
	isServed  bool // the port of an application works
	isOpen    bool // the large datagram has arrived in both directions, so no firewall restricts the ports
	isPending bool // the next test will tell more
	isHeld    bool // see plan
}

// IsLoss reports whether a fault has lost packets in either direction.
func (r Result) IsLoss() bool { return r.Out.Outcome.IsLoss() || r.In.Outcome.IsLoss() }

// resolves reports whether each direction in which an earlier test has lost packets now works, or has a firewall.
func (r Result) resolves(earlier Result) bool {
	works := func(d report.Delivery) bool { return d.Outcome == report.Arrived || d.IsFiltered }

	isOutResolved := !earlier.Out.Outcome.IsLoss() || works(r.Out)
	isInResolved := !earlier.In.Outcome.IsLoss() || works(r.In)

	return isOutResolved && isInResolved
}

func (r Result) isConclusive() bool { return r.passes || r.fails }

func (r Result) hasContainers() bool { return r.Local.IsValid() && r.Remote.IsValid() }

// direction is the part of a test in which one container sends.
type direction struct{ sender, receiver endResult }

func (d direction) reverse() direction { return direction{d.receiver, d.sender} }

// delivered returns the packets that have arrived. A firewall that answers a SYN itself hides it from the receiver.
func (d direction) delivered() tap.Kinds {
	if d.sender.Connected {
		return d.receiver.Arrived | tap.Handshake
	}

	return d.receiver.Arrived
}

// missing returns the packets that have left the sender, and have certainly not arrived.
func (d direction) missing() tap.Kinds {
	sent := d.sender.Sent
	if d.sender.Unresolved {
		sent = d.sender.Plan.Kinds
	}

	// Applications also adapt to a lower path MTU, and the next test uses it.
	if d.sender.TooBig {
		sent &^= tap.LargeUDP
	}

	if d.receiver.Unreliable {
		return 0
	}

	return sent &^ d.delivered()
}

// losesReply reports whether the receiver has answered the Handshake in vain.
func (d direction) losesReply() bool {
	return d.receiver.Accepted && !d.sender.Connected && !d.sender.Unreliable
}

// required returns the packets whose loss is a fault.
func (d direction) required() tap.Kinds {
	required := d.sender.Plan.Required

	switch {
	case d.sender.Unresolved: // No firewall for ports drops the requests for MAC addresses.
		return d.sender.Plan.Kinds
	case d.receiver.Connected && !d.sender.Plan.IsNeeded:
		required &^= tap.Handshake
	}

	if d.delivered()&tap.SmallUDP != 0 {
		required |= tap.LargeUDP
	}

	return required | d.receiver.Corrupt
}

// describe sets the outcome of the packets in this direction, including the reply to the other direction's Handshake.
func (d direction) describe(out *report.Delivery, isPending bool) {
	lost := d.missing() & d.required()
	back := d.reverse()

	out.Port = d.sender.Plan.Port
	out.IsAnswered = d.sender.Connected
	out.IsFiltered = d.sender.Plan.IsFiltered
	out.IsCorrupt = lost&d.receiver.Corrupt != 0

	switch {
	case lost != 0 && d.delivered() == 0 && d.missing()&tap.Datagrams != 0 && !d.receiver.Connected:
		out.Outcome = report.LostAll
	case lost&(tap.SYN|tap.Handshake) != 0:
		out.Outcome = report.LostTCP
	case lost&tap.SmallUDP != 0:
		out.Outcome = report.LostUDP
	case lost != 0:
		out.Outcome = report.LostLarge
	case back.losesReply() && back.required()&tap.Handshake != 0:
		out.Outcome = report.LostTCP
		out.Port = back.sender.Plan.Port
		out.IsReply = true
	case isPending:
		out.Outcome = report.Untested
	case d.delivered() != 0:
		out.Outcome = report.Arrived
	case d.receiver.Connected:
		out.Outcome = report.Arrived
		out.Port = back.sender.Plan.Port
		out.IsReply = true
	default:
		out.Outcome = report.Untested
	}

	if out.Outcome == report.Arrived && d.delivered()&tap.LargeUDP == 0 && !d.sender.TooBig {
		out.Size = 0
	}
}

// judge completes a result from the observations of both hosts. Both hosts reach the same conclusion.
func (r *Result) judge(own, other endResult) {
	const tcp = tap.SYN | tap.Handshake

	out := direction{own, other}
	in := out.reverse()

	missing := out.missing() | in.missing()
	isReliable := !own.Unreliable && !other.Unreliable

	r.isServed = own.Connected || other.Connected
	r.fails = !r.isServed && (missing&tcp != 0 || out.losesReply() || in.losesReply())
	r.passes = isReliable && !r.fails && (out.delivered()|in.delivered()) != 0
	r.isOpen = out.delivered()&in.delivered()&tap.LargeUDP != 0
	r.isHeld = !r.passes && (own.Plan.IsHeld || other.Plan.IsHeld)

	isUnexplained := out.missing()&^out.required() != 0 || in.missing()&^in.required() != 0
	hasNext := r.passes && (own.Plan.HasNext || other.Plan.HasNext || isUnexplained)
	hasOther := r.fails && (own.Plan.HasOther || other.Plan.HasOther)
	r.isPending = hasNext || hasOther

	out.describe(&r.Out, hasNext)
	in.describe(&r.In, hasNext)

	r.Out.LastSeen = lastSeen(r.Out, own, other)
	r.In.LastSeen = lastSeen(r.In, other, own)
}

// lastSeen describes where the packets of a delivery are lost, or returns "" if that is unknown.
func lastSeen(d report.Delivery, sender, receiver endResult) string {
	switch {
	case !d.Outcome.IsLoss(), d.IsCorrupt:
		return ""
	case sender.Unresolved:
		return fmt.Sprintf("The container on %s gets no answer when it asks for the MAC address of its next hop.", d.FromName)
	case receiver.Arrived&tap.LargeUDP != 0, sender.Sent&tap.LargeUDP == 0: // The hosts follow only the large datagram.
		return ""
	case receiver.Incoming != tap.Sighting{}:
		return fmt.Sprintf("They reach %s, and are last seen %s.", d.ToName, sightingText(receiver.Incoming))
	case sender.Outgoing != tap.Sighting{}:
		return fmt.Sprintf("They are last seen on %s, %s, and do not reach %s.", d.FromName, sightingText(sender.Outgoing), d.ToName)
	}

	return fmt.Sprintf("They leave the container, but appear on no interface of %s.", d.FromName)
}

func sightingText(s tap.Sighting) string {
	if s.IsOutgoing {
		return "leaving interface " + s.Interface
	}

	return "arriving on interface " + s.Interface
}
