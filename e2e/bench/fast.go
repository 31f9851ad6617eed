package main

import (
	"context"
	"encoding/json"
	"fmt"
	"slices"

	"github.com/isthmus-net/isthmus/e2e/lab"
)

// requireFastPath runs a check of the fast path if the results are for the manual. Without --write, the benchmarks also
// run on machines that lack the fast path.
func (o options) requireFastPath(check func() error) error {
	if o.write == "" {
		return nil
	}

	if err := check(); err != nil {
		return fmt.Errorf("update %s: %w; see docs/fast-path.md, or measure without --write", o.write, err)
	}

	return nil
}

// fastCounters are the numbers of packets that the fast path of a host has forwarded.
type fastCounters struct{ Out, In int64 }

// fastStatus is the part of the plugin's status that describes the fast path.
type fastStatus struct {
	Fast     fastCounters
	Networks []struct {
		Docker []string
		Fast   string
	}
}

// fastPackets returns the counters of a host. It fails unless the fast path is on for the network.
func fastPackets(ctx context.Context, h *lab.Host, network string) (fastCounters, error) {
	id, err := h.Docker(ctx, "network", "inspect", "-f", "{{.Id}}", network)
	if err != nil {
		return fastCounters{}, err
	}

	c, err := newPluginClient(ctx, h)
	if err != nil {
		return fastCounters{}, err
	}
	defer c.dir.Close()
	defer c.client.CloseIdleConnections()

	var status fastStatus
	if err := c.get("status", &status); err != nil {
		return fastCounters{}, err
	}

	if state := status.stateOf(id); state != "on" {
		return fastCounters{}, fmt.Errorf("the fast path is off for network %s on %s: %s", network, h.Name, state)
	}

	return status.Fast, nil
}

// stateOf returns "on", or why the Docker network with the given ID uses the kernel path.
func (s fastStatus) stateOf(id string) string {
	for _, n := range s.Networks {
		if slices.Contains(n.Docker, id) {
			return n.Fast
		}
	}

	return "the plugin does not report the network"
}

// publish runs a measurement and prints its results. With --write, it saves them only if the check of the fast path
// passes both before and after the measurement.
func (o options) publish(check func() error, measure func() (string, error), save func(string) error) error {
	if err := o.requireFastPath(check); err != nil {
		return err
	}

	text, err := measure()
	if err != nil {
		return err
	}
	fmt.Print("\n", text)

	if err := o.requireFastPath(check); err != nil || o.write == "" {
		return err
	}

	return save(text)
}

// checkFastPaths checks each path that should use the fast path.
func checkFastPaths(ctx context.Context, paths []*path) error {
	for _, p := range paths {
		expected, err := p.expectsFastPath(ctx)
		if err != nil {
			return err
		}
		if !expected {
			continue
		}

		for _, h := range []*lab.Host{p.client, p.server} {
			read := func() (fastCounters, error) { return fastPackets(ctx, h, p.network) }
			if err := checkCounters(read, p.exchange); err != nil {
				return fmt.Errorf("check %s on %s: %w", p.name, h.Name, err)
			}
		}
	}

	return nil
}

// expectsFastPath decides from the options of the path's network, and not from what the plugin reports.
func (p *path) expectsFastPath(ctx context.Context) (bool, error) {
	if p.network == "" {
		return false, nil
	}

	out, err := p.client.Docker(ctx, "network", "inspect", "-f", "{{json .}}", p.network)
	if err != nil {
		return false, err
	}

	var network struct {
		Driver  string
		Options struct{ Fast, Parent string }
	}
	if err := json.Unmarshal([]byte(out), &network); err != nil {
		return false, fmt.Errorf("inspect network %s: %w", p.network, err)
	}

	isLAN := network.Options.Parent != ""

	return network.Driver == driver && network.Options.Fast != "off" && !isLAN, nil
}

// exchange sends UDP packets over the path, and returns their number in each direction.
func (p *path) exchange() (int64, error) {
	_, err := costs([][2]end{p.ends}, batchesPerRound)

	return batchesPerRound * packets, err
}

// checkCounters fails unless most packets of an exchange take the fast path in each direction. It tries several times,
// because a new flow takes the kernel path until the plugin has approved it.
func checkCounters(read func() (fastCounters, error), exchange func() (int64, error)) error {
	const attempts = 5

	for attempt := 1; ; attempt++ {
		before, err := read()
		if err != nil {
			return err
		}

		sent, err := exchange()
		if err != nil {
			return err
		}

		after, err := read()
		if err != nil {
			return err
		}

		out, in := after.Out-before.Out, after.In-before.In
		if min(out, in) > sent/2 {
			return nil
		}
		if attempt == attempts {
			return fmt.Errorf("the fast path sent only %d and received only %d of %d packets in each direction", out, in, sent)
		}
	}
}
