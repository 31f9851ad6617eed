package main

import (
	"context"
	"fmt"
	"slices"
	"strings"
	"sync"
	"time"

	"golang.org/x/sync/errgroup"
)

const (
	// fewContainers is the number of containers on the host with which the full host is compared.
	fewContainers = 10

	// maxStarts is the longest series of starts that begins with one running container and has fewContainers on average.
	maxStarts = 2*fewContainers - 1

	// startTail is how long the measurement of a start continues after Docker's response.
	startTail = 1500 * time.Millisecond
)

// densityModes lists the modes that the density benchmark can measure.
var densityModes = []string{"vxlan", "host-gw"}

// A densityRun measures what container starts and idle hosts cost, with one group of hosts for each kind of network.
type densityRun struct {
	options
	groups []*group // Docker's bridge is first

	starting sync.Mutex // keeps the starts of different groups from competing for the CPUs
}

// density runs the density benchmark, and prints its tables.
func density(ctx context.Context, o options) (err error) {
	if err := o.checkDensity(); err != nil {
		return err
	}

	loadBefore, err := load()
	if err != nil {
		return err
	}

	kinds := append([]string{dockerBridge, dockerOverlay}, strings.Split(o.modes, ",")...)
	l, down, err := up(ctx, hostsPerGroup*len(kinds))
	if err != nil {
		return err
	}
	defer down(&err)

	machine, err := describe(ctx, l)
	if err != nil {
		return err
	}

	ref, err := l.PushPlugin(ctx, o.plugin)
	if err != nil {
		return err
	}

	r := &densityRun{options: o}
	for i, kind := range kinds {
		r.groups = append(r.groups, newGroup(kind, l.Hosts()[i*hostsPerGroup:]))
	}

	if err := r.measure(ctx, ref); err != nil {
		return err
	}

	text := fmt.Sprintf("%s%s, load average %s before the run.\n", r.tables(), machine, loadBefore)
	fmt.Print("\n", text)

	if err := r.each(ctx, r.checkFastPath); err != nil || o.write == "" {
		return err
	}

	return writeTable(o.write, densityMark, text)
}

// checkDensity validates the flags of the density benchmark.
func (o options) checkDensity() error {
	for mode := range strings.SplitSeq(o.modes, ",") {
		if !slices.Contains(densityModes, mode) {
			return fmt.Errorf("unknown value %q in --modes; use vxlan, host-gw or both", mode)
		}
	}

	switch {
	case o.containers < fewContainers:
		return fmt.Errorf("--containers is %d; use at least %d", o.containers, fewContainers)
	case o.starts < 1 || o.starts > maxStarts:
		return fmt.Errorf("--starts is %d; use 1 to %d", o.starts, maxStarts)
	case o.idle <= 0:
		return fmt.Errorf("--idle is %s; use a positive duration", o.idle)
	}

	return nil
}

// A step is one part of the benchmark for one group.
type step func(context.Context, *group) error

// measure runs all steps. The groups finish each step together, so that no preparation disturbs a measurement.
func (r *densityRun) measure(ctx context.Context, ref string) error {
	begin := time.Now()

	for _, s := range []struct {
		name  string
		times int
		run   step
	}{
		{"creating the networks", 1, func(ctx context.Context, g *group) error { return g.prepare(ctx, ref) }},
		{"filling the hosts", 1, withMemory(r.fill)},
		{"checking the fast path", 1, r.checkFastPath},
		{"measuring starts", r.starts, withMemory(r.measureStarts)},
		{"removing surplus containers", 1, withMemory(r.trim)},
		{"measuring idle hosts", 1, withMemory(r.measureIdle)},
		{"checking the fast path", 1, r.checkFastPath},
		{"setting ADVERTISE and filling Docker's bridge", 1, r.prepareVariants},
		{"measuring idle hosts again", 1, r.measureVariants},
	} {
		progress(fmt.Sprintf("%s: %s", time.Since(begin).Round(time.Second), s.name))

		for range s.times {
			if err := r.each(ctx, s.run); err != nil {
				return err
			}
		}
	}

	return nil
}

// each runs a step for all groups concurrently.
func (r *densityRun) each(ctx context.Context, run step) error {
	all, ctx := errgroup.WithContext(ctx)
	for _, g := range r.groups {
		all.Go(func() error { return run(ctx, g) })
	}

	return all.Wait()
}

// withMemory samples the memory of the full host's plugin while a step runs.
func withMemory(run step) step {
	return func(ctx context.Context, g *group) error {
		if !g.usesPlugin() {
			return run(ctx, g)
		}

		done := make(chan error, 1)
		go func() { done <- run(ctx, g) }()

		for {
			size, err := anonymousMemory(g.full.pluginPID)
			if err != nil {
				return err
			}

			g.lastMemory = size
			g.peakMemory = max(g.peakMemory, size)

			select {
			case err := <-done:
				return err
			case <-time.After(100 * time.Millisecond):
			}
		}
	}
}

// fill starts enough containers that each host has its nominal number in the middle of the measured starts.
func (r *densityRun) fill(ctx context.Context, g *group) error {
	if err := g.peer.fill(ctx, mainNetwork, 1, r.starts); err != nil {
		return err
	}

	if err := g.small.fill(ctx, otherNetwork, fewContainers-r.starts/2, r.starts); err != nil {
		return err
	}

	if err := g.full.fill(ctx, mainNetwork, r.containers-r.starts/2, r.starts); err != nil {
		return err
	}

	return sleep(ctx, startTail)
}

// checkFastPath checks that the plugin maintains the fast path, which is part of its cost.
func (r *densityRun) checkFastPath(ctx context.Context, g *group) error {
	if !g.usesPlugin() {
		return nil
	}

	return r.requireFastPath(func() error {
		_, err := fastPackets(ctx, g.full.Host, mainNetwork)
		return err
	})
}

// measureStarts starts one container on each host of a group.
func (r *densityRun) measureStarts(ctx context.Context, g *group) error {
	if err := r.measureStart(ctx, g.full, meter{g.full, &g.fullStart}); err != nil {
		return err
	}

	if g.kind == dockerBridge { // its hosts are independent
		return r.measureStart(ctx, g.small, meter{g.small, &g.smallStart})
	}

	if err := r.measureStart(ctx, g.small, meter{g.small, &g.smallStart}, meter{g.full, &g.unrelatedStart}); err != nil {
		return err
	}

	return r.measureStart(ctx, g.peer, meter{g.full, &g.remoteStart})
}

// measureStart starts a container on a host. The next group may begin in the second half of startTail, when the hosts
// are almost idle. That shortens the benchmark by several minutes.
func (r *densityRun) measureStart(ctx context.Context, h *densityHost, meters ...meter) error {
	r.starting.Lock()
	unlock := sync.OnceFunc(r.starting.Unlock)
	defer unlock()

	return measureUsage(ctx, meters, func() error {
		if err := h.startNext(ctx); err != nil {
			return err
		}

		time.AfterFunc(startTail/2, unlock)

		return sleep(ctx, startTail)
	})
}

// trim returns the hosts to their nominal numbers of containers.
func (r *densityRun) trim(ctx context.Context, g *group) error {
	if err := g.small.trim(ctx, fewContainers); err != nil {
		return err
	}

	return g.full.trim(ctx, r.containers)
}

func (r *densityRun) measureIdle(ctx context.Context, g *group) error {
	return r.measureIdleHosts(ctx, meter{g.small, &g.smallIdle}, meter{g.full, &g.fullIdle})
}

// prepareVariants makes one change to each measured host that should not affect the cost of its idle plugin.
func (r *densityRun) prepareVariants(ctx context.Context, g *group) error {
	if !g.usesPlugin() {
		return nil
	}

	if err := g.full.restartPlugin(ctx, "ADVERTISE="+g.full.IP().String()); err != nil {
		return err
	}

	if _, err := g.small.Docker(ctx, "network", "create", "local"); err != nil {
		return err
	}

	return g.small.fill(ctx, "local", r.containers, 0)
}

func (r *densityRun) measureVariants(ctx context.Context, g *group) error {
	if !g.usesPlugin() {
		return nil
	}

	return r.measureIdleHosts(ctx, meter{g.small, &g.bridgeIdle}, meter{g.full, &g.advertiseIdle})
}

// measureIdleHosts lets the hosts finish the work of the previous step, and then measures them.
func (r *densityRun) measureIdleHosts(ctx context.Context, meters ...meter) error {
	if err := sleep(ctx, r.idle/4); err != nil {
		return err
	}

	return measureUsage(ctx, meters, func() error { return sleep(ctx, r.idle) })
}
