package main

import (
	"context"
	"fmt"
	"net/netip"
	"strings"
	"time"

	"github.com/isthmus-net/isthmus/e2e/lab"
)

// policyEngine is the Debian release whose Docker Engine supports network policy.
const policyEngine = "sid"

// policies measures the CPU time per round trip to a server with allow_from, as a ratio to a server without a list in
// the same vxlan network.
func policies(ctx context.Context, o options) (err error) {
	l, err := lab.Up(ctx, lab.Config{Hosts: 2, Engine: policyEngine, Progress: progress})
	if err != nil {
		return err
	}
	defer func() {
		if failed := l.Down(); err == nil {
			err = failed
		}
	}()
	ref, err := l.PushPlugin(ctx, o.plugin)
	if err == nil {
		err = install(ctx, l.Hosts(), ref)
	}
	for _, h := range l.Hosts() {
		if err == nil {
			err = createWith(ctx, h, "app", "10.61.0.0/16", "mode=vxlan")
		}
	}
	if err != nil {
		return err
	}
	allow := func(who string) string { return fmt.Sprintf(",driver-opt=allow_from=%s:%d/udp", who, costPort) }
	var paths []*path
	for _, c := range []struct{ name, server string }{
		{"no list", ""},
		{"no list, measured again", ""},
		{"one entry, a prefix", allow("10.61.0.0/16")},
		{"one entry, a name", allow("client")},
		{"one entry, a name with 10,000 addresses", allow("client")},
	} {
		p, err := containerPath(ctx, l.Hosts(), c.name, "app", ",alias=client", c.server)
		if err != nil {
			return err
		}
		paths = append(paths, p)
	}
	if err := awaitNames(endsOf(paths)); err != nil {
		return err
	}
	if err := addMembers(ctx, l.Host(1), paths[len(paths)-1].serverSandbox, 10000); err != nil {
		return err
	}

	return printCosts(ctx, o, l, "Network policy", paths)
}

// printCosts measures the CPU time per round trip, as ratios to the first path.
func printCosts(ctx context.Context, o options, l *lab.Lab, title string, paths []*path) error {
	for range o.rounds {
		spent, err := costs(endsOf(paths), batchesPerRound)
		if err != nil {
			return err
		}

		for i, p := range paths {
			p.record(cpuPerRoundTrip, spent[i])
		}
	}

	var rows []ratio
	for _, p := range paths[1:] {
		rows = append(rows, ratio{p.name, p, paths[0]})
	}

	machine, err := describe(ctx, l)
	fmt.Printf("\n%s\n%s\nMedians of %d interleaved rounds. %s.\n", title, table(paths[0], rows, o.streams), o.rounds, machine)

	return err
}

func endsOf(paths []*path) (out [][2]end) {
	for _, p := range paths {
		out = append(out, p.ends)
	}

	return out
}

// awaitNames waits until every path carries the measured packets, which requires that the server's host has learned the
// client's name.
func awaitNames(paths [][2]end) error {
	deadline := time.Now().Add(30 * time.Second)
	for {
		if _, err := costs(paths, 1); err == nil || time.Now().After(deadline) {
			return err
		}
	}
}

// addMembers adds addresses to the set of the first name in a sandbox, as if that many containers had the name. It
// first suspends the plugin, which would remove them again. The plugin does not handle the measured packets.
func addMembers(ctx context.Context, h *lab.Host, sandbox string, n int) error {
	var addrs []string
	for a := netip.MustParseAddr("10.61.128.0"); len(addrs) < n; a = a.Next() {
		addrs = append(addrs, a.String())
	}
	if err := h.WriteFile("/var/tmp/members", strings.Join(addrs, ","), 0o644); err != nil {
		return err
	}
	_, err := h.Exec(ctx, "nsenter", "--net="+sandbox, "sh", "-ec", `kill -STOP $(pidof isthmus)
		echo "add element inet $(nft list tables inet | grep -o 'isthmus_allow_.*') name0_ip4 { $(cat /var/tmp/members) }" | nft -f -`)
	return err
}
