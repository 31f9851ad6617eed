package report

import (
	"cmp"
	"fmt"
	"net/netip"
	"slices"
	"time"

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
	Size     int        `json:"size"`               // the MTU that was tested, or 0 if only small packets have arrived
	LastSeen string     `json:"lastSeen,omitempty"` // where a trace has located the loss, as a sentence

	Port       uint16 `json:"port,omitempty"`     // the TCP port of an application that was tested
	IsAnswered bool   `json:"answered,omitempty"` // the SYN-ACK from that port has arrived
	IsReply    bool   `json:"reply,omitempty"`    // the outcome concerns the reply from that port
	IsCorrupt  bool   `json:"corrupt,omitempty"`  // the lost packets come with wrong checksums
	IsFiltered bool   `json:"filtered,omitempty"` // a firewall probably admits only certain ports
}

// String describes the outcome, as in "TCP packets from host1 to host2 do not arrive".
func (d Delivery) String() string {
	packets, verb := "test packets", "do not arrive"

	switch d.Outcome {
	case Arrived:
		packets, verb = fmt.Sprintf("test packets of up to %d bytes", d.Size), "arrive"
		if d.Size == 0 {
			packets = "small test packets"
		}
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
	if d.IsCorrupt {
		verb = "have wrong checksums"
	}

	return fmt.Sprintf("%s from %s to %s %s%s", packets, d.FromName, d.ToName, verb, d.portText())
}

func (d Delivery) portText() string {
	concernsTCP := d.Outcome == Arrived || d.Outcome == LostAll || d.Outcome == LostTCP

	switch {
	case d.Port == 0 || !concernsTCP:
		return ""
	case d.IsReply:
		return fmt.Sprintf(" (SYN-ACK from port %d)", d.Port)
	}

	return fmt.Sprintf(" (SYN to port %d)", d.Port)
}

// TraceCommand returns the command that locates a loss.
func (d Delivery) TraceCommand() string { return fmt.Sprintf("isthmus trace %s %s", d.From, d.To) }

// SortDeliveries sorts deliveries by their hosts and addresses.
func SortDeliveries(list []Delivery) {
	slices.SortFunc(list, func(a, b Delivery) int {
		return cmp.Or(cmp.Compare(a.FromName, b.FromName), cmp.Compare(a.ToName, b.ToName), a.From.Compare(b.From), a.To.Compare(b.To))
	})
}

// TrafficResult states what the traffic check knows about a path.
type TrafficResult string

// The results of a path.
const (
	TrafficComplete   TrafficResult = "complete"   // TCP, and UDP of the full MTU, arrive in both directions
	TrafficPartial    TrafficResult = "partial"    // only some of these packets can be tested, and they arrive
	TrafficUnanswered TrafficResult = "unanswered" // test packets are lost, which is not confirmed as a fault
	TrafficLost       TrafficResult = "lost"
	TrafficUntested   TrafficResult = "untested"
)

// TrafficResults lists all results.
var TrafficResults = []TrafficResult{TrafficComplete, TrafficPartial, TrafficUnanswered, TrafficLost, TrafficUntested}

// TrafficPath describes the traffic between the local containers of a network and the containers on another host.
type TrafficPath struct {
	Network     string         `json:"network"`
	PeerNetwork string         `json:"peerNetwork,omitempty"` // set if route_to connects two networks
	Host        cluster.HostID `json:"hostID"`
	Name        string         `json:"host"`
	IPv6        bool           `json:"ipv6"`
	Result      TrafficResult  `json:"result"`
	Tested      time.Time      `json:"tested,omitzero"` // the last conclusive test
	Detail      string         `json:"detail,omitempty"`
}

// TrafficNotices points out the paths on which nothing arrives, although they have no problem.
func TrafficNotices(paths []TrafficPath) []string {
	unanswered := slices.DeleteFunc(slices.Clone(paths), func(p TrafficPath) bool { return p.Result != TrafficUnanswered })
	if len(unanswered) == 0 {
		return nil
	}

	where := fmt.Sprintf("between this host and %s in network %s", unanswered[0].Name, unanswered[0].Network)
	if len(unanswered) > 1 {
		where = fmt.Sprintf("on %d paths, such as %s", len(unanswered), where)
	}

	return []string{"Test packets are lost " + where + ", but no application is known to be affected. See `isthmus status --all`."}
}
