// Command bench measures the network performance between two lab hosts in interleaved rounds. It compares host-to-host
// traffic, Docker's own drivers (Swarm overlay, macvlan, ipvlan), flannel's data paths, and isthmus in each mode with
// and without the fast path. It prints ratios to host-to-host traffic, because absolute numbers from a shared machine
// mean little.
//
// It also measures address requests, and the CPU time of idle hosts compared with an earlier release. With -against, it
// compares the current plugin with an earlier commit. With -write, it updates the table in a manual page and writes a
// chart next to the page, unless the fast path is unexpectedly off.
package main

import (
	"bytes"
	"context"
	"errors"
	"flag"
	"fmt"
	"os"
	"os/exec"
	"os/signal"
	"path/filepath"
	"runtime"
	"slices"
	"strings"
	"syscall"
	"time"

	"golang.org/x/sys/unix"

	"github.com/isthmus-net/isthmus/e2e/lab"
	"github.com/isthmus-net/isthmus/e2e/lab/machine"
)

const driver = "isthmus:latest"

// options holds the command-line flags.
type options struct {
	rounds      int
	blocks      int
	streams     int
	length      time.Duration
	idle        time.Duration
	idleHosts   int
	idleAgainst string
	congestion  string
	paths       string
	plugin      string
	wire        string
	against     string
	write       string
	only        string
	modes       string
	containers  int
	starts      int

	inPlugin   bool
	segmenting bool
}

func main() {
	var o options
	flag.IntVar(&o.rounds, "rounds", 12, "number of interleaved measurement rounds; 0 skips the path benchmark")
	flag.IntVar(&o.blocks, "refills", 200, "number of address blocks that each host leases; 0 skips the address benchmark")
	// Several connections keep all CPUs busy, so that throughput reflects the cost of a path and not the copy speed of
	// one process.
	flag.IntVar(&o.streams, "streams", 8, "number of parallel connections in the multi-flow TCP benchmark")
	flag.StringVar(&o.congestion, "congestion", "cubic", "congestion control algorithm of bulk TCP, such as bbr")
	flag.DurationVar(&o.length, "for", 400*time.Millisecond, "duration of each measurement")
	flag.IntVar(&o.idleHosts, "idle-hosts", 3, "number of idle hosts for each plugin version")
	flag.StringVar(&o.idleAgainst, "idle-against", idleRelease, "commit to compare with in the idle benchmark")
	flag.DurationVar(&o.idle, "idle", time.Minute, "duration of the idle benchmark, which compares with an earlier release; 0 skips it. With -paths density: duration of each idle measurement")
	flag.StringVar(&o.paths, "paths", "vxlan,macvlan,ipvlan", "comma-separated modes to measure (vxlan includes host-gw and routed; modes that the kernel lacks are skipped), or names for DNS lookups, or policy for network policy, or services for service addresses, or labels for 1,000 containers with labels, or encrypted for encrypted networks, or density for the CPU time of the plugin with 100 containers, or guarantees for the times of repairs and refusals")
	flag.StringVar(&o.modes, "modes", strings.Join(densityModes, ","), "with -paths density: comma-separated modes to measure")
	flag.IntVar(&o.containers, "containers", 100, "with -paths density: number of containers on a full host")
	flag.IntVar(&o.starts, "starts", maxStarts, "with -paths density: number of measured starts on each host")
	flag.BoolVar(&o.inPlugin, "in-plugin", false, "with -machine and -paths encrypted: encrypt in user space, as on a kernel without WireGuard")
	flag.BoolVar(&o.segmenting, "segmenting", false, "measure the paths over links that segment packets, verify their checksums and merge them again")
	flag.StringVar(&o.only, "only", "", "regular expression that selects the paths to measure in addition to the baseline; empty selects all")
	flag.StringVar(&o.write, "write", "", "manual page in which to replace the table between the markers, such as docs/benchmarks.md")
	flag.StringVar(&o.wire, "wire", "", "rate limit for the hosts' interfaces, such as 10gbit; empty means unlimited")
	flag.StringVar(&o.plugin, "plugin", "build/plugin", "directory of the managed plugin")
	flag.StringVar(&o.against, "against", "", "earlier commit to compare with in alternating rounds (container start, TCP, latency); replaces the other benchmarks")
	release := flag.String("machine", "", "Debian release, such as bookworm, on whose kernel to measure in an emulated machine")
	flag.Parse()
	ctx, stop := signal.NotifyContext(context.Background(), os.Interrupt, syscall.SIGTERM)
	defer stop()
	if err := o.run(ctx, *release); err != nil {
		fmt.Fprintln(os.Stderr, "bench:", err)
		os.Exit(1)
	}
}

func (o options) run(ctx context.Context, release string) error {
	if o.inPlugin && (release == "" || o.paths != "encrypted") {
		return errors.New("--in-plugin deletes the kernel's WireGuard module, so it needs an emulated machine; add --machine bookworm --paths encrypted")
	}
	if o.segmenting {
		if _, _, err := o.kinds(); err != nil || o.against != "" {
			return errors.New("--segmenting applies only to --paths vxlan, macvlan and ipvlan, without --against")
		}
	}
	var err error
	if o.plugin, err = filepath.Abs(o.plugin); err != nil {
		return err
	}
	switch {
	case o.paths == "names":
		return measureDNS(ctx, o)
	case o.paths == "density":
		return density(ctx, o)
	case o.paths == "guarantees":
		return guarantees(ctx, o)
	case o.paths == "services":
		return services(ctx, o)
	case o.paths == "labels":
		return labelChanges(ctx, o)
	case o.paths == "policy":
		return policies(ctx, o)
	case o.paths == "encrypted" && release == "":
		return encrypted(ctx, o)
	case o.paths == "encrypted":
		var before []machine.Job
		if o.inPlugin { // the machine's disk is discarded afterwards
			before = append(before, machine.Job{Args: []string{"find", "/lib/modules", "-name", "wireguard.ko*", "-delete"}},
				machine.Job{Args: []string{"modprobe", "tun"}}) // on a real host, udev loads it on demand
		}
		return inMachine(ctx, release, o.plugin, []string{"-rounds", fmt.Sprint(o.rounds), "-streams", fmt.Sprint(o.streams), "-for", o.length.String(),
			"-congestion", o.congestion, "-paths", o.paths, "-only", o.only}, before...)
	}
	kinds, tunnels, err := o.kinds()
	if err != nil {
		return err
	}
	if o.against != "" {
		if release != "" {
			return errors.New("an emulated machine has no Git history from which to build an earlier commit; omit -machine or -against")
		}
		return compareCommit(ctx, o)
	}
	if release != "" {
		return inMachine(ctx, release, o.plugin, []string{"-rounds", fmt.Sprint(o.rounds), "-refills", fmt.Sprint(o.blocks),
			"-streams", fmt.Sprint(o.streams), "-for", o.length.String(), "-congestion", o.congestion, "-paths", o.paths, "-wire", o.wire, "-only", o.only, "-idle", "0",
			fmt.Sprint("-segmenting=", o.segmenting)})
	}
	if o.rounds > 0 && (tunnels || len(kinds) > 0) {
		if err := compare(ctx, o, kinds, tunnels); err != nil {
			return err
		}
	}
	if o.blocks > 0 {
		if err := refills(ctx, o.blocks, o.plugin); err != nil {
			return err
		}
	}
	if o.idle > 0 {
		return idle(ctx, o)
	}
	return nil
}

// up starts a lab. down removes the lab, and stores its own error in the argument unless that already holds an error.
func up(ctx context.Context, hosts int) (l *lab.Lab, down func(*error), err error) {
	return upWith(ctx, lab.Config{Hosts: hosts})
}

// upWith is like up for any configuration.
func upWith(ctx context.Context, c lab.Config) (l *lab.Lab, down func(*error), err error) {
	c.Progress = progress
	l, err = lab.Up(ctx, c)
	return l, func(err *error) {
		if failed := l.Down(); *err == nil {
			*err = failed
		}
	}, err
}

// kinds parses the -paths flag.
func (o options) kinds() (kinds []lanKind, tunnels bool, err error) {
	for name := range strings.SplitSeq(o.paths, ",") {
		i := slices.IndexFunc(lanKinds, func(k lanKind) bool { return k.name == name })
		switch {
		case name == "vxlan":
			tunnels = true
		case i < 0:
			return nil, false, fmt.Errorf("unknown value %q in -paths; use a comma-separated list of vxlan, macvlan and ipvlan", name)
		default:
			kinds = append(kinds, lanKinds[i])
		}
	}
	return kinds, tunnels, nil
}

// report measures the paths, and prints the table and the conditions of the measurement.
func report(ctx context.Context, o options, l *lab.Lab, baseline *path, rows []ratio) error {
	machine, err := describe(ctx, l)
	if err != nil {
		return err
	}
	wire := ""
	if o.segmenting {
		wire = ", segmenting links"
	}
	if o.wire != "" {
		wire += ", link rate limited to " + o.wire
		if err := limit(ctx, l, o.wire); err != nil {
			return err
		}
	}
	paths := []*path{}
	for _, r := range rows {
		for _, p := range []*path{baseline, r.of, r.to} {
			if p != nil && !slices.Contains(paths, p) {
				paths = append(paths, p)
			}
		}
	}
	before, err := load()
	if err != nil {
		return err
	}

	check := func() error { return checkFastPaths(ctx, paths) }

	results := func() (string, error) {
		if err := measure(ctx, o, paths); err != nil {
			return "", err
		}

		return fmt.Sprintf("%s\nMedians of %d interleaved rounds of %s each, with the interquartile range in parentheses. Each ratio compares results from the same round.\n%s%s, load average %s before the run. Bulk TCP uses %s.\n",
			table(baseline, rows, o.streams), o.rounds, o.length, machine, wire, before, strings.ToUpper(o.congestion)), nil
	}

	save := func(text string) error {
		switch {
		case baseline == nil:
			return nil
		case o.segmenting:
			return writeTable(o.write, segmentingMark, text)
		default:
			return write(o.write, text, chart(rows))
		}
	}

	return o.publish(check, results, save)
}

// describe returns a description of the test machine.
func describe(ctx context.Context, l *lab.Lab) (string, error) {
	var name unix.Utsname
	if err := unix.Uname(&name); err != nil {
		return "", err
	}
	engine, err := l.Host(1).Docker(ctx, "version", "-f", "{{.Server.Version}}")
	if err != nil {
		return "", err
	}
	info, err := os.ReadFile("/proc/cpuinfo")
	if err != nil {
		return "", err
	}
	model := "unknown CPU"
	for line := range strings.Lines(string(info)) {
		if key, value, _ := strings.Cut(line, ":"); strings.TrimSpace(key) == "model name" {
			model = strings.TrimSpace(value)
		}
	}
	release, _, _ := strings.Cut(unix.ByteSliceToString(name.Release[:]), "-")
	return fmt.Sprintf("All hosts run on one machine: %d CPUs (%s), Linux %s, Docker Engine %s", runtime.NumCPU(), model, release, strings.TrimSpace(engine)), nil
}

// limit limits the rate of the hosts' interfaces to simulate a real NIC. The burst is several times the size of the
// largest GSO packet, which tbf would otherwise segment.
func limit(ctx context.Context, l *lab.Lab, rate string) error {
	for _, h := range l.Hosts() {
		if _, err := h.Exec(ctx, "tc", "qdisc", "add", "dev", "eth0", "root", "tbf", "rate", rate, "burst", "512kb", "latency", "5ms"); err != nil {
			return err
		}
	}
	return nil
}

// load returns the one-minute load average.
func load() (string, error) {
	b, err := os.ReadFile("/proc/loadavg")
	if err != nil {
		return "", err
	}
	minute, _, _ := strings.Cut(string(b), " ")
	return minute, nil
}

// inMachine runs this program with the given flags in an emulated machine with the kernel of a Debian release. Only the
// ratios are meaningful under emulation. The jobs in before run first.
func inMachine(ctx context.Context, release, plugin string, args []string, before ...machine.Job) (err error) {
	disk, err := machine.DiskOf(ctx, machine.Spec{Release: release}, progress)
	if err != nil {
		return err
	}
	dir, err := os.MkdirTemp("", "isthmus-bench-")
	if err != nil {
		return err
	}
	defer os.RemoveAll(dir)
	payload := filepath.Join(dir, "payload")
	progress("building the programs for the machine")
	for _, program := range []string{"bench", "lab/box"} {
		cmd := exec.CommandContext(ctx, "go", "build", "-trimpath", "-ldflags", "-s -w",
			"-o", filepath.Join(payload, filepath.Base(program)), "github.com/isthmus-net/isthmus/e2e/"+program)
		cmd.Env = append(os.Environ(), "CGO_ENABLED=0") // the machine has a different C library
		if out, err := cmd.CombinedOutput(); err != nil {
			return fmt.Errorf("build %s: %w; run it inside the repository: %s", program, err, out)
		}
	}
	if err := os.CopyFS(filepath.Join(payload, "plugin"), os.DirFS(plugin)); err != nil {
		return err
	}
	job := machine.Job{Args: append([]string{"./bench", "-plugin", "plugin"}, args...)}
	var out machine.Printer
	if err := machine.Run(ctx, disk, payload, filepath.Join(dir, "console"), append(before, job), &out, progress); err != nil {
		return err
	}
	if out.Status != 0 {
		return errors.New("the benchmark failed in the machine; see the output above")
	}
	return nil
}

// quantile returns a quantile of the values, interpolating linearly. part must be between 0 and 1, and values must not
// be empty.
func quantile(values []float64, part float64) float64 {
	s := slices.Sorted(slices.Values(values))
	place := part * float64(len(s)-1)
	below := int(place)
	above := min(below+1, len(s)-1)
	return s[below] + (s[above]-s[below])*(place-float64(below))
}

func median(values []float64) float64 { return quantile(values, 0.5) }

// spread formats the median, followed by the interquartile range in parentheses.
func spread(values []float64, format string) string {
	return fmt.Sprintf(format+" ("+format+"–"+format+")", median(values), quantile(values, 0.25), quantile(values, 0.75))
}

// ratios divides the results of two paths round by round. This cancels out effects that slow down both paths, such as
// other load on the machine.
func ratios(of, to []float64) []float64 {
	var all []float64
	for i := range of {
		all = append(all, of[i]/to[i])
	}
	return all
}

// A ratio is a row of the table.
type ratio struct {
	name   string
	of, to *path
}

// table formats the results as Markdown: absolute numbers for the baseline, if there is one, and ratios for the other
// paths. It omits columns that were not measured.
func table(baseline *path, rows []ratio, streams int) string {
	var b strings.Builder
	var taken []int
	for m := range measures {
		if len(rows) == 0 || len(rows[0].of.figures[m]) > 0 {
			taken = append(taken, m)
		}
	}
	line := func(first string, cell func(measure int) string) {
		b.WriteString("| " + first)
		for _, m := range taken {
			b.WriteString(" | " + cell(m))
		}
		b.WriteString(" |\n")
	}
	line("path", func(m int) string { return strings.Replace(measures[m].name, "%d", fmt.Sprint(streams), 1) })
	b.WriteString("|" + strings.Repeat("---|", len(taken)+1) + "\n")
	if baseline != nil {
		line(baseline.name, func(m int) string {
			value := median(baseline.figures[m]) * measures[m].by
			if value >= 100 { // avoids an exponent
				return fmt.Sprintf("%.0f %s", value, measures[m].unit)
			}
			return fmt.Sprintf("%.3g %s", value, measures[m].unit)
		})
	}
	for _, r := range rows {
		line(r.name, func(m int) string { return spread(r.figures(m), "%.2f") })
	}
	return b.String()
}

// figures returns the ratio of each round.
func (r ratio) figures(measure int) []float64 {
	return ratios(r.of.figures[measure], r.to.figures[measure])
}

// beginMark and endMark delimit the part of a manual page that write replaces.
const beginMark, endMark = "<!-- measured: scripts/bench writes this -->\n", "<!-- end -->\n"

// segmentingMark replaces beginMark for the table of segmenting links.
const segmentingMark = "<!-- measured: scripts/bench --segmenting writes this -->\n"

// write replaces the text between the markers of a page, and writes the chart to a file with the same name and the
// extension .svg.
func write(page, text, chart string) error {
	if err := writeTable(page, beginMark, text); err != nil {
		return err
	}
	return os.WriteFile(strings.TrimSuffix(page, ".md")+".svg", []byte(chart), 0o644)
}

// writeTable replaces the text between mark and the next endMark.
func writeTable(page, mark, text string) error {
	b, err := os.ReadFile(page)
	if err != nil {
		return err
	}
	before, rest, begun := bytes.Cut(b, []byte(mark))
	_, after, ended := bytes.Cut(rest, []byte(endMark))
	if !begun || !ended {
		return errors.New("write the table: " + page + " has no markers for the table")
	}
	// Appending to before would overwrite after, because both share the page's buffer.
	all := slices.Concat(before, []byte(mark+text+endMark), after)
	return os.WriteFile(page, all, 0o644)
}

// charted lists the columns of the chart. Longer bars are better in the first column and worse in the others.
var charted = []struct {
	measure       int
	name, reading string
	most          float64 // value at the right edge
}{{tcpOneFlow, "TCP, 1 flow", "longer is better", 1.4}, {p50, "latency", "shorter is better", 1.8}, {cpuPerRoundTrip, "CPU time per round trip", "shorter is better", 2.3}}

// chart draws a bar for each path in each column, and a line at the host-to-host baseline.
func chart(rows []ratio) string {
	const left, width, gap, height = 230, 190, 25, 22
	var b strings.Builder
	full := 50 + height*len(rows)
	fmt.Fprintf(&b, `<svg xmlns="http://www.w3.org/2000/svg" viewBox="0 0 %d %d" font-family="sans-serif" font-size="12">`+"\n", left+len(charted)*(width+gap), full+10)
	fmt.Fprintf(&b, `<rect width="100%%" height="100%%" fill="#fff"/>`+"\n")
	for i, r := range rows {
		color := "#9aa5b1"
		if strings.HasPrefix(r.name, "isthmus") {
			color = "#2f6f9f"
		}
		if strings.HasSuffix(r.name, "kernel path") {
			color = "#a9c6da"
		}
		y := 46 + height*i
		fmt.Fprintf(&b, `<text x="%d" y="%d" text-anchor="end">%s</text>`+"\n", left-8, y+12, r.name)
		for n, c := range charted {
			x, ratio := left+n*(width+gap), median(r.figures(c.measure))
			long := min(ratio/c.most, 1) * width
			fmt.Fprintf(&b, `<rect x="%d" y="%d" width="%.0f" height="%d" fill="%s"/><text x="%.0f" y="%d" font-size="10">%.2f</text>`+"\n",
				x, y, long, height-6, color, float64(x)+min(long+4, width-20), y+12, ratio)
		}
	}
	for n, c := range charted {
		x := left + n*(width+gap)
		fmt.Fprintf(&b, `<text x="%d" y="16" font-weight="bold">%s</text><text x="%d" y="32" fill="#555">%s</text><path d="M%.1f 38V%d" stroke="#c33" stroke-dasharray="3"/>`+"\n",
			x, c.name, x, c.reading, float64(x)+width/c.most, full)
	}
	b.WriteString("</svg>\n")
	return b.String()
}
