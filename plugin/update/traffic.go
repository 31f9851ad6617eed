package update

import (
	"context"
	"errors"
	"fmt"
	"maps"
	"slices"
	"time"

	"golang.org/x/sync/errgroup"

	"github.com/isthmus-net/isthmus/driver"
	"github.com/isthmus-net/isthmus/internal/cluster"
	"github.com/isthmus-net/isthmus/internal/notify"
	"github.com/isthmus-net/isthmus/plugin/diagnosis/portcheck"
	"github.com/isthmus-net/isthmus/plugin/remote"
	"github.com/isthmus-net/isthmus/plugin/report"
)

// trafficMethod makes a host test the traffic of a network with another host.
const trafficMethod = "network.traffic"

type trafficRequest struct {
	Network uint32         `json:"network"`
	Peer    cluster.HostID `json:"peer"`
}

// Traffic tests the traffic between this host and other hosts.
type Traffic interface {
	TestNetwork(ctx context.Context, peer cluster.HostID, network uint32) ([]report.Delivery, error)
}

// Ports tests the UDP port of a tunnel between this host and another host.
type Ports interface {
	Test(ctx context.Context, peer cluster.HostID, port uint16) portcheck.Verdict
}

// allPairsLimit is the largest number of hosts in which an update tests every pair.
const allPairsLimit = 16

// recoveryTime is how long traffic may need to return after an update. A WireGuard handshake is repeated every 5 s.
const recoveryTime = 20 * time.Second

type hostPair struct{ caller, peer cluster.HostID }

// pairsOf returns the pairs of hosts to test. Beyond allPairsLimit, each host is paired with two others.
func pairsOf(hosts []cluster.HostID) (out []hostPair) {
	hosts = slices.Compact(slices.Sorted(slices.Values(hosts)))

	for i, host := range hosts {
		if len(hosts) > allPairsLimit {
			out = append(out, hostPair{host, hosts[(i+1)%len(hosts)]})
			continue
		}

		for _, peer := range hosts[i+1:] {
			out = append(out, hostPair{host, peer})
		}
	}

	return out
}

// checkTraffic refuses an update that is known to cut the traffic of this host.
func (h *Host) checkTraffic(ctx context.Context, current, proposed cluster.Network) error {
	port, err := h.Updates.CheckTraffic(ctx, current, proposed)
	if err == nil && port != 0 {
		err = h.checkPort(ctx, current.Holders, port)
	}
	if err != nil {
		return fmt.Errorf("the update would cut traffic: %w, or add --skip-tests to update anyway", err)
	}

	return nil
}

// checkPort returns an error if a port is blocked to one of the hosts with which this host is paired.
func (h *Host) checkPort(ctx context.Context, holders []cluster.HostID, port uint16) error {
	pairs := slices.DeleteFunc(pairsOf(holders), func(p hostPair) bool { return p.caller != h.Self })
	blocked := make([]string, len(pairs))

	var tests errgroup.Group
	for i, pair := range pairs {
		tests.Go(func() error {
			// A test that cannot tell refuses nothing. The tests after the update still apply.
			if h.Ports.Test(ctx, pair.peer, port) == portcheck.Blocked {
				blocked[i] = h.Ledger.State().HostName(pair.peer)
			}

			return nil
		})
	}

	_ = tests.Wait() // The tests return no errors.

	if blocked = slices.DeleteFunc(blocked, func(name string) bool { return name == "" }); len(blocked) == 0 {
		return nil
	}

	slices.Sort(blocked)

	return fmt.Errorf("UDP port %d is blocked between this host and %s; allow that port in both directions", port, cluster.FormatList(blocked))
}

func (h *Host) testTraffic(ctx context.Context, _ cluster.HostID, req trafficRequest) ([]report.Delivery, error) {
	return h.Traffic.TestNetwork(ctx, req.Peer, req.Network)
}

// testBefore tests the traffic of a network between the hosts that have containers. It skips hosts that do not respond.
func (c *Coordinator) testBefore(ctx context.Context, a attempt) []report.Delivery {
	networks := append(c.Connected()[a.Network], a.Network)

	var hosts []cluster.HostID
	for _, s := range c.Streams() {
		isSilent := slices.ContainsFunc(a.result.Pending, func(h report.PendingHost) bool { return h.ID == s.Owner })
		if !isSilent && hasContainers(s, networks) {
			hosts = append(hosts, s.Owner)
		}
	}

	return c.testPairs(ctx, a.Network, pairsOf(hosts))
}

func splitByOutcome(all []report.Delivery) (working, lost []report.Delivery) {
	report.SortDeliveries(all)

	for _, d := range all {
		switch {
		case d.Outcome == report.Arrived:
			working = append(working, d)
		case d.Outcome.IsLoss():
			lost = append(lost, d)
		}
	}

	return working, lost
}

func hasContainers(s cluster.Stream, networks []uint32) bool {
	for key := range s.Records {
		if key.Endpoint != (cluster.EndpointID{}) && slices.Contains(networks, key.Network) {
			return true
		}
	}

	return false
}

// testPairs returns no result for a pair whose test cannot run.
func (c *Coordinator) testPairs(ctx context.Context, network uint32, pairs []hostPair) []report.Delivery {
	var calls errgroup.Group
	calls.SetLimit(remote.ParallelCalls)

	results := make([][]report.Delivery, len(pairs))
	for i, pair := range pairs {
		calls.Go(func() (err error) {
			ctx, cancel := context.WithTimeout(ctx, remote.CallTimeout)
			defer cancel()

			req := trafficRequest{network, pair.peer}
			if pair.caller == c.Self {
				results[i], err = c.testTraffic(ctx, c.Self, req)
			} else {
				err = c.Call(ctx, pair.caller, trafficMethod, req, &results[i])
			}

			return err
		})
	}

	if err := calls.Wait(); err != nil {
		c.Log.WithError(err).Debug("cannot test all traffic of a network for an update")
	}

	return slices.Concat(results...)
}

// Verify tests the traffic of a request, until all of it works or for recoveryTime.
func (c *Coordinator) Verify(ctx context.Context, req report.VerifyRequest) (report.VerifyResponse, error) {
	n, err := c.network(ctx, req.SharedState)
	if err != nil {
		return report.VerifyResponse{}, err
	}

	v := newVerification(slices.Concat(req.Working, req.LostBefore), c.Ledger.State())
	deadline := time.Now().Add(recoveryTime)

	var arrived []report.Delivery
	for {
		isLast := time.Now().After(deadline)
		arrived = append(arrived, v.add(c.testPairs(ctx, req.Network, v.pairs()))...)

		if v.isFinished() || isLast {
			break
		}
		if !notify.Wait(ctx, nil, time.Second) {
			return report.VerifyResponse{}, errors.New("the tests did not finish in time")
		}
	}

	report.SortDeliveries(arrived)

	res := v.response()
	res.StillLost, res.Lost = partition(res.Lost, req.LostBefore)
	res.Returned, _ = partition(arrived, req.LostBefore)
	c.confirm(ctx, req.SharedState, n, arrived, res.Lost)

	return res, nil
}

// maxUntested is how many tests in a row may be inconclusive before a verification gives up on a direction.
const maxUntested = 5

// verification tracks the directions in which packets have not arrived yet.
type verification map[report.Direction]*awaited

type awaited struct {
	report.Delivery // the last conclusive result
	untested        int
}

// newVerification omits the traffic between networks that the update has disconnected on purpose.
func newVerification(deliveries []report.Delivery, state *cluster.State) verification {
	v := verification{}

	for _, d := range deliveries {
		if d.FromNetwork == d.ToNetwork || driver.AreConnected(state.Networks[d.FromNetwork], state.Networks[d.ToNetwork]) {
			d.Outcome = report.Untested
			v[d.Direction] = &awaited{Delivery: d}
		}
	}

	return v
}

func (v verification) pairs() []hostPair {
	pairs := map[hostPair]bool{}
	for d := range v {
		pairs[hostPair{min(d.FromHost, d.ToHost), max(d.FromHost, d.ToHost)}] = true
	}

	return slices.Collect(maps.Keys(pairs))
}

// add returns the awaited traffic that has arrived.
func (v verification) add(results []report.Delivery) (arrived []report.Delivery) {
	for _, a := range v {
		a.untested++
	}

	for _, d := range results {
		switch {
		case v[d.Direction] == nil:
		case d.Outcome == report.Arrived:
			delete(v, d.Direction)
			arrived = append(arrived, d)
		case d.Outcome.IsLoss():
			v[d.Direction] = &awaited{Delivery: d}
		}
	}

	return arrived
}

func (v verification) isFinished() bool {
	for _, a := range v {
		if a.untested < maxUntested {
			return false
		}
	}

	return true
}

func (v verification) response() (out report.VerifyResponse) {
	for _, a := range v {
		if a.Outcome.IsLoss() && a.untested < maxUntested {
			out.Lost = append(out.Lost, a.Delivery)
		} else {
			a.Outcome = report.Untested
			out.Untested = append(out.Untested, a.Delivery)
		}
	}

	report.SortDeliveries(out.Lost)
	report.SortDeliveries(out.Untested)

	return out
}
