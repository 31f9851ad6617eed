package trace

import (
	"context"
	"slices"
	"time"

	"github.com/isthmus-net/isthmus/driver"
	"github.com/isthmus-net/isthmus/internal/policy"
	"github.com/isthmus-net/isthmus/internal/problem"
	"github.com/isthmus-net/isthmus/plugin/diagnosis/traffic"
	"github.com/isthmus-net/isthmus/plugin/report"
)

// trafficTimeout is longer than hostTimeout, because the source's host may need several exchanges with the destination's host.
const trafficTimeout = 12 * time.Second

// testTraffic sends the packets of the traffic check between two containers on different hosts. It returns nothing for
// other ends, and if a host cannot take part.
func (t *Tracer) testTraffic(ctx context.Context, own, peer driver.TraceEnd, port policy.Ports) []report.Delivery {
	areContainers := own.Network != 0 && peer.Network != 0 && peer.Host != ""
	if !areContainers || own.Host == peer.Host {
		return nil
	}

	test := traffic.Test{
		Path:   traffic.Path{Peer: peer.Host, Network: own.Network, PeerNetwork: peer.Network, IPv6: own.Addr.Is6()},
		Local:  own.Addr,
		Remote: peer.Addr,
	}
	if port.Protocol == policy.TCP {
		test.Port = port.First
	}

	deliveries, err := callWithin(ctx, trafficTimeout, t, own.Host, trafficMethod, test, t.Locate)
	if err != nil {
		t.Log.WithError(err).Debug("cannot send test packets for a trace")
	}

	return deliveries
}

// lossProblem returns the problem for the first direction in which test packets are lost.
func lossProblem(deliveries []report.Delivery) (problem.Problem, bool) {
	i := slices.IndexFunc(deliveries, func(d report.Delivery) bool { return d.Outcome.IsLoss() })
	if i < 0 {
		return problem.Problem{}, false
	}

	code := problem.TraceLost
	if deliveries[i].Outcome == report.LostLarge {
		code = problem.TraceBigLost
	}

	p := problem.New(code, problem.Facts{Seen: deliveries[i].String()})
	p.Cause = problem.Join(p.Cause, deliveries[i].LastSeen)

	return p, true
}

// haveArrived reports whether test packets have arrived in both directions.
func haveArrived(deliveries []report.Delivery) bool {
	return len(deliveries) > 0 && !slices.ContainsFunc(deliveries, func(d report.Delivery) bool { return d.Outcome != report.Arrived })
}

func isFiltered(deliveries []report.Delivery) bool {
	return slices.ContainsFunc(deliveries, func(d report.Delivery) bool { return d.IsFiltered })
}

const untestedPort = "Connections from a client, because no packet was sent. A firewall rule can drop the packets of certain clients, or the replies."

// untested describes the traffic about which a trace between two ends says nothing.
func untested(t report.Trace, hasProbed bool) (out []string) {
	all := func(has func(report.Delivery) bool) bool {
		return !slices.ContainsFunc(t.Tests, func(d report.Delivery) bool { return !has(d) })
	}

	isOutside := t.To.Host == ""
	if isOutside && !hasProbed {
		out = append(out, "The path beyond the first router. Add --probe to ping the destination.")
	}

	if all(func(d report.Delivery) bool { return d.Outcome == report.Untested }) {
		if len(t.Echoes) == 0 {
			return append(out, "Any traffic, because no packet was sent. Only the configuration was checked.")
		}

		return append(out, "TCP and UDP, because only pings were sent.")
	}

	if all(func(d report.Delivery) bool { return !d.IsAnswered }) {
		out = append(out, "Connections to applications, because no listening TCP port has answered.")
	} else {
		out = append(out, "Other ports. Add :PORT to the destination to test a TCP port.")
	}

	if t.Tests[0].IsReply {
		out = append(out, "Connections from the source to the destination, because only the opposite direction has a port that works.")
	}

	if isFiltered(t.Tests) {
		out = append(out, "UDP, pings and the MTU, because a firewall may admit only certain ports.")
	} else if !all(func(d report.Delivery) bool { return d.Size > 0 && d.Outcome == report.Arrived }) {
		out = append(out, "UDP of the full MTU in both directions.")
	}

	return append(out, "Long flows, which can take the fast path, and other equal-cost routes.")
}
