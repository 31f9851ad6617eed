package traffic

import (
	"fmt"

	"github.com/isthmus-net/isthmus/plugin/diagnosis/traffic/tap"
	"github.com/isthmus-net/isthmus/plugin/report"
)

// outcomeOf compares what one container has sent with what has arrived in the other container.
func outcomeOf(sender, receiver tap.Observation) report.Outcome {
	missing := sender.Sent &^ receiver.Arrived
	if sender.Unresolved {
		missing = tap.AllKinds &^ receiver.Arrived
	}

	// Applications also adapt to a lower path MTU, and the next test uses it.
	if sender.TooBig {
		missing &^= tap.LargeUDP
	}

	switch {
	case missing == 0 && receiver.Arrived != 0:
		return report.Arrived
	case missing == 0 || receiver.Unreliable:
		return report.Untested
	case receiver.Arrived == 0:
		return report.LostAll
	case missing&tap.SYN != 0:
		return report.LostTCP
	case missing&tap.SmallUDP != 0:
		return report.LostUDP
	}

	return report.LostLarge
}

// lastSeen describes where the packets of a delivery are lost, or returns "" if that is unknown.
func lastSeen(d report.Delivery, sender, receiver endResult) string {
	switch {
	case !d.Outcome.IsLoss():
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
