package monitor

import (
	"context"
	"slices"

	"golang.org/x/sync/errgroup"

	"github.com/isthmus-net/isthmus/driver/kernel"
	"github.com/isthmus-net/isthmus/driver/plan"
)

// answers are the results of one plan.HostProbe.
type answers struct {
	ping         bool
	inside       bool // at least one of the pings
	port, tunnel kernel.PortState
}

// isMachineUp reports whether the kernel of the other host has answered. A refused connection counts as an answer.
func (a answers) isMachineUp() bool { return a.ping || a.port != kernel.PortSilent }

// send sends all probes at once. After an error, the packets that were not sent count as unanswered.
func (c Config) send(ctx context.Context, probes []plan.HostProbe) ([]answers, error) {
	var echoes []kernel.Echo
	var ports []kernel.PortProbe

	for _, p := range probes {
		echoes = append(echoes, p.Inside...)
		if p.Echo.Dst.IsValid() && !slices.Contains(p.Inside, p.Echo) {
			echoes = append(echoes, p.Echo)
		}

		for _, port := range []kernel.PortProbe{p.Port, p.Tunnel} {
			if port.Dst.IsValid() {
				ports = append(ports, port)
			}
		}
	}

	var group errgroup.Group
	var replies map[kernel.Echo]bool
	var states map[kernel.PortProbe]kernel.PortState

	ctx, cancel := context.WithTimeout(ctx, c.timeout())
	defer cancel()

	group.Go(func() error {
		results, err := c.Kernel.Ping(ctx, echoes)
		replies = byProbe(echoes, results)
		return err
	})

	if len(ports) > 0 {
		group.Go(func() error {
			results, err := c.Kernel.ProbePorts(ctx, ports)
			states = byProbe(ports, results)
			return err
		})
	}

	err := group.Wait()

	out := make([]answers, len(probes))
	for i, p := range probes {
		out[i] = answers{ping: replies[p.Echo], port: states[p.Port], tunnel: states[p.Tunnel]}
		out[i].inside = slices.ContainsFunc(p.Inside, func(e kernel.Echo) bool { return replies[e] })
	}

	return out, err
}

func byProbe[P comparable, R any](probes []P, results []R) map[P]R {
	out := make(map[P]R, len(results))
	for i, r := range results {
		out[probes[i]] = r
	}

	return out
}
