package main

import (
	"context"
	"encoding/json"
	"fmt"
	"net/netip"
	"regexp"
	"strings"
	"time"

	"github.com/isthmus-net/isthmus/e2e/lab"
)

// compare measures all paths in one lab, and how quickly another host learns of a new container.
func compare(ctx context.Context, o options, kinds []lanKind, tunnels bool) (err error) {
	l, down, err := upWith(ctx, lab.Config{Hosts: 2, Segmenting: o.segmenting})
	if err != nil {
		return err
	}
	defer down(&err)
	ref, err := l.PushPlugin(ctx, o.plugin)
	if err != nil {
		return err
	}
	if tunnels { // set up the Swarm for both hosts before installing the plugin
		if err := l.Swarm(ctx); err != nil {
			return err
		}
	}
	if err := install(ctx, l.Hosts(), ref); err != nil {
		return err
	}
	baseline, err := hostPath(ctx, l.Hosts())
	if err != nil {
		return err
	}
	networks, err := networksOf(ctx, l, kinds, tunnels)
	if err != nil {
		return err
	}
	rows, err := o.rowsOf(ctx, l, networks, baseline)
	if err != nil {
		return err
	}
	if err := report(ctx, o, l, baseline, rows); err != nil || !tunnels || o.only != "" {
		return err
	}
	return startsOf(ctx, l.Hosts(), o.rounds)
}

// rowsOf starts containers in the selected networks, and returns table rows that compare them with base.
func (o options) rowsOf(ctx context.Context, l *lab.Lab, networks []named, base *path) (rows []ratio, err error) {
	only, err := regexp.Compile(o.only)
	if err != nil {
		return nil, err
	}
	for _, n := range networks {
		if !only.MatchString(n.name) {
			continue
		}
		p, err := containerPath(ctx, l.Hosts(), n.name, n.network)
		if err != nil {
			return nil, err
		}
		rows = append(rows, ratio{p.name, p, base})
	}
	return rows, nil
}

// named is a network and the label of its table row.
type named struct{ name, network string }

// networksOf creates the networks of Docker's own drivers, flannel and isthmus.
func networksOf(ctx context.Context, l *lab.Lab, kinds []lanKind, tunnels bool) (all []named, err error) {
	var others, ours []named
	if tunnels {
		if _, err := l.Host(1).Docker(ctx, "network", "create", "-d", "overlay", "--attachable", "overlay"); err != nil {
			return nil, err
		}
		others = append(others, named{"Docker's overlay", "overlay"})
	}
	for _, k := range kinds {
		has, err := k.prepare(ctx, l)
		if err != nil {
			return nil, err
		}
		if !has {
			progress(fmt.Sprintf("skipping %s, which this kernel does not support; use -machine to measure it", k.name))
			continue
		}
		others = append(others, named{"Docker's " + k.name, "docker-" + k.name})
		ours = append(ours, named{"isthmus " + k.name, "isthmus-" + k.name})
	}
	if !tunnels {
		return append(others, ours...), nil
	}
	if err := flannel(ctx, l); err != nil {
		return nil, err
	}
	others = append(others, named{"flannel, vxlan", "flannel-vxlan"}, named{"flannel, host-gw", "flannel-host-gw"})
	made, err := createModeNetworks(ctx, l.Hosts(), "", ", kernel path")
	return append(append(others, made...), ours...), err
}

// modes lists the modes whose packets pass through the host's network stack.
var modes = []struct{ name, option string }{
	{"isthmus vxlan", "attach=macvlan"},
	{"isthmus vxlan, distributed", "gateway=distributed"},
	{"isthmus vxlan, bridge", "attach=bridge"},
	{"isthmus host-gw", "mode=host-gw"},
	{"isthmus routed", "mode=routed"},
}

// createModeNetworks creates one network of each mode on a cluster for each label suffix. The networks for the second
// suffix have fast=off.
func createModeNetworks(ctx context.Context, hosts []*lab.Host, suffixes ...string) (all []named, err error) {
	for i, m := range modes {
		for n, suffix := range suffixes {
			network := fmt.Sprintf("%s%d", strings.Replace(m.option, "=", "-", 1), n)
			for _, h := range hosts {
				args := []string{"network", "create", "-d", driver, "--ipam-driver", driver, "--subnet", fmt.Sprintf("10.%d.0.0/24", 61+i+10*n), "-o", m.option}
				if n > 0 {
					args = append(args, "-o", "fast=off")
				}
				if _, err := h.Docker(ctx, append(args, network)...); err != nil {
					return nil, err
				}
			}
			all = append(all, named{m.name + suffix, network})
		}
	}
	return all, nil
}

// install installs the plugin on the hosts, which form a cluster of their own.
func install(ctx context.Context, hosts []*lab.Host, ref string, settings ...string) error {
	progress("installing the plugin")
	var names []string
	for _, h := range hosts {
		names = append(names, h.Name)
	}

	settings = append([]string{"JOIN=" + strings.Join(names, ","), "CLUSTER_KEY=only for the benchmark"}, settings...)
	for _, h := range hosts {
		if err := h.InstallPlugin(ctx, ref, settings...); err != nil {
			return err
		}
	}
	return nil
}

// A path is one data path between two hosts, with one result per round for each metric.
type path struct {
	name    string
	ends    [2]end // client and server
	client  *lab.Host
	sandbox string // network namespace of the client; empty for the host's
	figures [len(measures)][]float64

	// These fields are empty for the host path.
	network       string
	server        *lab.Host
	serverSandbox string
}

// measures lists the columns of the table, with the unit of the baseline and the factor that converts a result to that
// unit.
var measures = [...]struct {
	name, unit string
	by         float64
}{
	tcpOneFlow:      {"TCP, 1 flow", "Gbit/s", 1e-3},
	tcpManyFlows:    {"TCP, %d flows", "Gbit/s", 1e-3},
	packetRate:      {"small packets", "k/s", 1e-3},
	p50:             {"latency p50", "µs", 1},
	p99:             {"latency p99", "µs", 1},
	connectRate:     {"new connections", "k/s", 1e-3},
	cpuPerRoundTrip: {"CPU time per round trip", "µs", 1},
	cpuPerGB:        {"CPU time per GB", "ms", 1},
}

const (
	tcpOneFlow = iota
	tcpManyFlows
	packetRate
	p50
	p99
	connectRate
	cpuPerRoundTrip
	cpuPerGB
)

// batchesPerRound is the number of batches that costs runs per round. Each takes about 20 ms.
const batchesPerRound = 20

// hostPath returns the path from the second host to the first, without containers.
func hostPath(ctx context.Context, hosts []*lab.Host) (*path, error) {
	if err := hosts[0].Command(ctx, "box", "serve").Start(); err != nil {
		return nil, err
	}
	p := &path{name: baselineName, client: hosts[1]}
	for i, h := range []*lab.Host{hosts[1], hosts[0]} {
		p.ends[i] = end{netns: h.Path("/proc/1/ns/net"), addr: h.IP()}
	}
	return p, nil
}

const baselineName = "host-to-host"

// containerPath starts a container on each host in the given network, and returns the path from the second host to the
// first. options, if given, are appended to the --network arguments of the client and the server.
func containerPath(ctx context.Context, hosts []*lab.Host, name, network string, options ...string) (*path, error) {
	progress("starting containers of " + name)
	p := &path{name: name, client: hosts[1], server: hosts[0], network: network}
	for i, h := range []*lab.Host{hosts[1], hosts[0]} {
		attach := network
		if options != nil {
			attach = "name=" + network + options[i]
		}
		id, err := h.Docker(ctx, "run", "-d", "--network", attach, lab.Image, "box", "serve")
		if err != nil {
			return nil, err
		}
		out, err := h.Docker(ctx, "inspect", "-f", "{{.NetworkSettings.SandboxKey}} {{(index .NetworkSettings.Networks \""+network+"\").IPAddress}}", id)
		if err != nil {
			return nil, err
		}
		sandbox, addr, _ := strings.Cut(out, " ")
		// From outside the host, its symbolic link /var/run would resolve to this machine's /run.
		p.ends[i].netns = h.Path(strings.TrimPrefix(sandbox, "/var"))
		if p.ends[i].addr, err = netip.ParseAddr(addr); err != nil {
			return nil, fmt.Errorf("find %s of %s on %s: %w", id, network, h.Name, err)
		}
		if i == 0 {
			p.sandbox = sandbox
		} else {
			p.serverSandbox = sandbox
		}
	}
	return p, nil
}

// runBox runs a box measurement at the client end of the path. It enters containers with nsenter, because docker exec
// would take longer than the measurement.
func (p *path) runBox(ctx context.Context, into any, args ...string) error {
	args = append(append([]string{"box"}, args...), p.ends[1].addr.String())
	if p.sandbox != "" {
		args = append([]string{"nsenter", "--net=" + p.sandbox}, args...)
	}
	out, err := p.client.Exec(ctx, args...)
	if err == nil {
		err = json.Unmarshal([]byte(out), into)
	}
	if err != nil {
		return fmt.Errorf("measure %s with %v: %w", p.name, args, err)
	}
	return nil
}

func (p *path) record(measure int, figure float64) {
	p.figures[measure] = append(p.figures[measure], figure)
}

func (p *path) throughput(ctx context.Context, o options) error {
	var got struct{ MbitPerSecond float64 }
	err := p.runBox(ctx, &got, "throughput", "--streams", fmt.Sprint(o.streams), "--congestion", o.congestion, "--for", o.length.String())
	p.record(tcpManyFlows, got.MbitPerSecond)
	return err
}

func (p *path) oneFlow(o options, others bool) error {
	bytes, spent, err := bulk(p.ends, o.congestion, o.length, others)
	if err != nil {
		return fmt.Errorf("measure one flow over %s: %w", p.name, err)
	}
	p.record(tcpOneFlow, float64(bytes)*8/1e6/o.length.Seconds())
	p.record(cpuPerGB, spent.Seconds()*1000/(float64(bytes)/1e9))
	return nil
}

func (p *path) rate(ctx context.Context, measure int, what string, length time.Duration) error {
	var got struct{ PerSecond float64 }
	err := p.runBox(ctx, &got, what, "--for", length.String())
	p.record(measure, got.PerSecond)
	return err
}

func (p *path) roundTrips(ctx context.Context, length time.Duration) error {
	var got struct{ P50Micros, P99Micros float64 }
	err := p.runBox(ctx, &got, "rr", "--for", length.String())
	p.record(p50, got.P50Micros)
	p.record(p99, got.P99Micros)
	return err
}

// measure runs the rounds. Within a round, it measures one metric on all paths before the next metric, so that compared
// results are close in time.
func measure(ctx context.Context, o options, paths []*path) error {
	others := o.paths == "encrypted" // encryption runs in threads other than the sender and receiver
	for round := range o.rounds {
		progress(fmt.Sprintf("round %d of %d", round+1, o.rounds))
		for _, step := range []func(p *path) error{
			func(p *path) error { return p.oneFlow(o, others) },
			func(p *path) error { return p.throughput(ctx, o) },
			func(p *path) error { return p.roundTrips(ctx, o.length) },
			func(p *path) error { return p.rate(ctx, packetRate, "datagrams", o.length) },
			func(p *path) error { return p.rate(ctx, connectRate, "connections", o.length) },
		} {
			for i := range paths {
				// Rotate the order in each round, so that no path benefits from its position.
				if err := step(paths[(i+round)%len(paths)]); err != nil {
					return err
				}
			}
		}
		if others {
			continue // costs measures only one thread
		}
		var ends [][2]end
		for _, p := range paths {
			ends = append(ends, p.ends)
		}
		spent, err := costs(ends, batchesPerRound)
		if err != nil {
			return err
		}
		for i, p := range paths {
			p.record(cpuPerRoundTrip, spent[i])
		}
	}
	return nil
}
