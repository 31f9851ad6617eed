package report

import (
	"cmp"
	"fmt"
	"net/netip"
	"slices"

	"github.com/isthmus-net/isthmus/internal/cluster"
)

// Outcome states whether the test packets of one container have reached another container.
type Outcome string

// The outcomes of a test.
const (
	Untested  Outcome = "unknown" // the test cannot tell, for example because of the sender's own firewall
	Arrived   Outcome = "arrived"
	LostAll   Outcome = "lost"
	LostTCP   Outcome = "tcp-lost"
	LostUDP   Outcome = "udp-lost"
	LostLarge Outcome = "large-lost" // only the packets of the full MTU are lost
)

// IsLoss reports whether some packets have left the sender and have not arrived.
func (o Outcome) IsLoss() bool { return o != "" && o != Untested && o != Arrived }

// Direction identifies the traffic from the containers of one network and host to those of another host.
type Direction struct {
	FromHost    cluster.HostID `json:"fromHostID"`
	ToHost      cluster.HostID `json:"toHostID"`
	FromNetwork uint32         `json:"fromNetworkID"`
	ToNetwork   uint32         `json:"toNetworkID"` // differs from FromNetwork if route_to connects the networks
	IPv6        bool           `json:"ipv6"`
}

// Delivery is the result of the test packets in one direction.
type Delivery struct {
	Direction
	FromName string     `json:"fromHost"`
	ToName   string     `json:"toHost"`
	From     netip.Addr `json:"from"` // the containers that were tested
	To       netip.Addr `json:"to"`
	Outcome  Outcome    `json:"outcome"`
	Size     int        `json:"size"`               // the MTU that was tested
	LastSeen string     `json:"lastSeen,omitempty"` // where a trace has located the loss, as a sentence
}

// String describes the outcome, as in "TCP packets from host1 to host2 do not arrive".
func (d Delivery) String() string {
	packets, verb := "test packets", "do not arrive"

	switch d.Outcome {
	case Arrived:
		packets, verb = fmt.Sprintf("test packets of up to %d bytes", d.Size), "arrive"
	case Untested:
		verb = "cannot be tested"
		packets = "traffic"
	case LostTCP:
		packets = "TCP test packets"
	case LostUDP:
		packets = "UDP test packets"
	case LostLarge:
		packets = fmt.Sprintf("test packets of %d bytes", d.Size)
	}

	if d.IPv6 {
		packets += " over IPv6"
	}

	return fmt.Sprintf("%s from %s to %s %s", packets, d.FromName, d.ToName, verb)
}

// TraceCommand returns the command that locates a loss.
func (d Delivery) TraceCommand() string { return fmt.Sprintf("isthmus trace %s %s", d.From, d.To) }

// SortDeliveries sorts deliveries by their hosts and addresses.
func SortDeliveries(list []Delivery) {
	slices.SortFunc(list, func(a, b Delivery) int {
		return cmp.Or(cmp.Compare(a.FromName, b.FromName), cmp.Compare(a.ToName, b.ToName), a.From.Compare(b.From), a.To.Compare(b.To))
	})
}
