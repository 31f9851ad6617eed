package main

import (
	"context"
	"fmt"
	"time"

	"github.com/isthmus-net/isthmus/e2e/lab"
)

// The density benchmark starts containers in batches, one container at a time.
const (
	densityBatches   = 4
	densityBatchSize = 25
)

// density measures the CPU time of the plugin while its host fills with containers, and when the full host is idle.
func density(ctx context.Context, o options) error {
	table := "| mode |"
	for batch := range densityBatches {
		table += fmt.Sprintf(" starts %d to %d |", batch*densityBatchSize+1, (batch+1)*densityBatchSize)
	}
	table += " idle |\n|---|---|---|---|---|---|\n"

	for _, mode := range []string{"vxlan", "host-gw"} {
		row, err := densityOf(ctx, o, mode)
		if err != nil {
			return err
		}
		table += row
	}

	fmt.Print("\nCPU time of the plugin per container start, and its share of a CPU afterward\n", table)
	return nil
}

// densityOf returns the table row for one mode, measured on the first of two hosts.
func densityOf(ctx context.Context, o options, mode string) (row string, err error) {
	l, down, err := up(ctx, 2)
	if err != nil {
		return "", err
	}
	defer down(&err)

	ref, err := l.PushPlugin(ctx, o.plugin)
	if err != nil {
		return "", err
	}
	if err := install(ctx, l.Hosts(), ref); err != nil {
		return "", err
	}
	for _, h := range l.Hosts() {
		if _, err := h.Docker(ctx, "network", "create", "-d", driver, "--ipam-driver", driver, "--subnet", "10.61.0.0/16", "-o", "mode="+mode, "app"); err != nil {
			return "", err
		}
	}

	progress("starting containers in mode " + mode)
	h := l.Host(1)
	row = "| " + mode + " |"
	for range densityBatches {
		spent, err := pluginTimeDuring(ctx, h, func() error { return startBatch(ctx, h) })
		if err != nil {
			return "", err
		}
		row += fmt.Sprintf(" %d ms |", spent.Milliseconds()/densityBatchSize)
	}

	// One minute includes every periodic task, and exactly one scan of all sandboxes.
	progress("measuring the idle plugin")
	spent, err := pluginTimeDuring(ctx, h, func() error { return sleep(ctx, time.Minute) })
	return row + fmt.Sprintf(" %.1f %% |\n", 100*spent.Minutes()), err
}

func startBatch(ctx context.Context, h *lab.Host) error {
	for range densityBatchSize {
		if _, err := h.Docker(ctx, "run", "-d", "--network", "app", lab.Image, "sleep", "100000"); err != nil {
			return err
		}
	}
	return sleep(ctx, time.Second) // the plugin finishes a start after docker run has returned
}

// pluginTimeDuring returns the CPU time that the plugin of a host uses while do runs.
func pluginTimeDuring(ctx context.Context, h *lab.Host, do func() error) (time.Duration, error) {
	before, err := pluginTime(ctx, h)
	if err != nil {
		return 0, err
	}
	if err := do(); err != nil {
		return 0, err
	}

	after, err := pluginTime(ctx, h)
	return after - before, err
}
