package main

import (
	"context"
	"fmt"
	"slices"

	"github.com/isthmus-net/isthmus/e2e/lab"
)

// requireFastPath handles the result of a check of the fast path. A failed check is only a warning unless the results
// are for the manual, so that the benchmark also runs on machines without the fast path.
func (o options) requireFastPath(err error) error {
	if err == nil {
		return nil
	}

	if o.write == "" {
		progress("warning: " + err.Error())
		return nil
	}

	return fmt.Errorf("update %s: %w; see docs/fast-path.md, or measure without --write", o.write, err)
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
