package trace

import (
	"context"
	"slices"
	"time"

	"github.com/isthmus-net/isthmus/driver"
	"github.com/isthmus-net/isthmus/internal/problem"
	"github.com/isthmus-net/isthmus/plugin/diagnosis/traffic"
	"github.com/isthmus-net/isthmus/plugin/report"
)

// trafficTimeout is longer than hostTimeout, because the source's host waits for the destination's host.
const trafficTimeout = 7 * time.Second

// testTraffic sends the packets of the traffic check between two containers on different hosts. It returns nothing for
// other ends, and if a host cannot take part.
func (t *Tracer) testTraffic(ctx context.Context, own, peer driver.TraceEnd) []report.Delivery {
	areContainers := own.Network != 0 && peer.Network != 0 && peer.Host != ""
	if !areContainers || own.Host == peer.Host {
		return nil
	}

	test := traffic.Test{
		Path:   traffic.Path{Peer: peer.Host, Network: own.Network, PeerNetwork: peer.Network, IPv6: own.Addr.Is6()},
		Local:  own.Addr,
		Remote: peer.Addr,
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
