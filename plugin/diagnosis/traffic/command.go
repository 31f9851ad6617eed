package traffic

import (
	"context"
	"slices"
	"time"

	"github.com/isthmus-net/isthmus/internal/cluster"
	"github.com/isthmus-net/isthmus/internal/notify"
	"github.com/isthmus-net/isthmus/plugin/report"
)

// Locate tests the traffic between two containers in both directions, and finds where packets are lost.
func (c *Checker) Locate(ctx context.Context, test Test) ([]report.Delivery, error) {
	results, err := c.testNow(ctx, test.Peer, []Test{test}, exchangeRequest{Locate: true})
	if err != nil || results[0].Local != test.Local || results[0].Remote != test.Remote {
		return nil, err
	}

	return []report.Delivery{results[0].Out, results[0].In}, nil
}

// TestNetwork tests the traffic of a network with one host, including the traffic to the connected networks.
func (c *Checker) TestNetwork(ctx context.Context, peer cluster.HostID, network uint32) (out []report.Delivery, err error) {
	var own, connected []Test

	for _, path := range c.currentPaths()(peer) {
		switch {
		case path.Network == network && path.PeerNetwork == network:
			own = append(own, Test{Path: path})
		case path.Network == network || path.PeerNetwork == network:
			connected = append(connected, Test{Path: path})
		}
	}

	tests := slices.Concat(own, connected)
	if len(tests) == 0 {
		return nil, nil
	}

	tests = tests[:min(len(tests), maxTests)]
	c.avoidFirewalls(tests, fullSearch)

	results, err := c.testNow(ctx, peer, tests, exchangeRequest{})
	for _, r := range results {
		out = append(out, r.Out, r.In)
	}

	return out, err
}

// commandTime is how long a command starts further exchanges to reach a conclusion.
const commandTime = 7 * time.Second

// For a second after its last request for a MAC address, a kernel discards packets without asking again, which makes a
// test inconclusive. neighborPause keeps the second attempt out of that period.
const neighborPause = 1500 * time.Millisecond

// testNow runs tests for a command, and repeats those whose result is only a step.
func (c *Checker) testNow(ctx context.Context, peer cluster.HostID, tests []Test, req exchangeRequest) ([]Result, error) {
	if c.IsOff {
		return nil, ErrOff
	}

	began := time.Now()
	results, err := c.exchange(ctx, peer, tests, req)

	for round := range 2 * maxPorts {
		var indexes []int
		var again []Test

		for i, r := range results {
			needsRetry := round == 0 && req.Locate && r.hasContainers() && !r.isConclusive()
			if needsRetry {
				notify.Wait(ctx, nil, neighborPause)
			}

			if r.isPending || needsRetry {
				indexes = append(indexes, i)
				again = append(again, Test{Path: r.Path, Local: r.Local, Remote: r.Remote, Port: tests[i].Port})
			}
		}

		if len(again) == 0 || time.Since(began) > commandTime {
			break
		}
		if !req.Locate {
			c.avoidFirewalls(again, fullSearch)
		}

		next, _ := c.exchange(ctx, peer, again, req) // After an error, the earlier results still hold.
		for i, index := range indexes {
			results[index].isPending = false

			if next != nil && next[i].isConclusive() {
				results[index] = next[i]
			}
		}
	}

	return results, err
}
