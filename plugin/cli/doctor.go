package cli

import (
	"context"
	"errors"
	"fmt"
	"io"
	"slices"
	"strings"
	"unicode/utf8"

	"github.com/spf13/cobra"

	"github.com/isthmus-net/isthmus/driver"
	"github.com/isthmus-net/isthmus/internal/engine"
	"github.com/isthmus-net/isthmus/internal/problem"
	"github.com/isthmus-net/isthmus/plugin/config"
	"github.com/isthmus-net/isthmus/plugin/diagnosis/doctor"
	"github.com/isthmus-net/isthmus/plugin/disk"
	"github.com/isthmus-net/isthmus/plugin/report"
)

// doctorResult is the output of isthmus doctor.
type doctorResult struct {
	doctor.Report
	Bundle []doctor.BundleFile `json:"bundle,omitempty"` // the files in the bundle, if one was written
}

func doctorCommand(c *console) *cobra.Command {
	var all bool
	var bundle string
	cmd := &cobra.Command{
		Use: "doctor", Short: "Diagnose this host, even if the plugin is not running", Example: "isthmus doctor --bundle /root/isthmus.tar.gz",
		Long: "Diagnose problems on this host and suggest remedies. This works even if the plugin is not running.",
		RunE: func(cmd *cobra.Command, _ []string) error {
			if c.Kernel == nil { // Tests must not examine the machine on which they run.
				return errors.New("this program has no access to the kernel")
			}
			host := c.collector(cmd)
			facts := host.Gather(cmd.Context())
			e := doctorResult{Report: doctor.Examine(facts)}
			if bundle != "" {
				var err error
				if e.Bundle, err = host.Bundle(cmd.Context(), bundle, facts, e.Report); err != nil {
					return err
				}
			}
			if err := c.show(cmd, e, func(w io.Writer) { renderDoctor(w, e, all, bundle) }); err != nil {
				return err
			}
			if !e.Well {
				return ErrUnhealthy
			}
			return nil
		},
	}
	toggle(cmd.Flags(), &all, "all", "Also show the checks that passed.")
	cmd.Flags().StringVar(&bundle, "bundle", "", "Write a diagnostic bundle for bug reports to a new `FILE` (tar.gz, secrets removed).")
	return cmd
}

// collector returns a doctor.Collector for this host, connected to the plugin if the plugin is running.
func (c *console) collector(cmd *cobra.Command) *doctor.Collector {
	h := &doctor.Collector{Version: c.Version, Packaged: disk.Exists(packagedService), EngineSocket: engineSocket(), Kernel: c.Kernel}
	if h.InsidePlugin = disk.Exists("/host/proc/1"); h.InsidePlugin {
		h.EngineSocket = config.ResolveSocket(config.DockerSocketMount)
	} else {
		h.Running = runningInstallations(cmd.Context())
	}
	plugin, err := Connect(cmd.Context(), c.socket)
	if err != nil {
		h.PluginErr = err
		return h
	}
	h.Socket, h.Get = plugin.socket, plugin.Get
	return h
}

// runningInstallations lists the installations that listen on the default sockets.
func runningInstallations(ctx context.Context) (out []doctor.Installation) {
	sockets := listening(ctx, "")
	if len(sockets) < 2 { // Only duplicates are of interest.
		return nil
	}
	docker := engine.New(engineSocket())
	defer docker.Close()
	daemons, _ := managedDaemons(ctx, docker) // Doctor has its own check for an unresponsive engine.
	if d := plainDaemon(ctx, config.PluginSocket, defaultState); d != nil {
		daemons = append(daemons, d)
	}
	for _, d := range daemons {
		if d.socket != "" {
			s, _ := d.status(ctx)
			out = append(out, doctor.Installation{Name: d.String(), Stop: d.stopCommand(), Process: doctor.Listener(d.socket), Ready: s.Ready, Networks: len(s.Networks)})
		}
	}
	return out
}

// levelLabels contains the label and color for each outcome of a check.
var levelLabels = map[doctor.Level]struct {
	word string
	color
}{
	doctor.Fault: {"FAULT", red}, doctor.Warning: {"WARNING", yellow}, doctor.NotChecked: {"not checked", 0}, doctor.OK: {"OK", green},
}

// renderDoctor prints each fault and warning with its remedy, followed by a summary of the skipped and passed checks.
// If all is true, it prints every finding in full.
func renderDoctor(w io.Writer, e doctorResult, all bool, bundle string) {
	const width = len("not checked  ")
	show := func(level doctor.Level, text string) {
		mark := levelLabels[level]
		label := fmt.Sprintf("%-*s", width, mark.word)
		colored := label
		if mark.color != 0 {
			colored = colorize(w, mark.color, mark.word) + label[len(mark.word):]
		}
		var lines strings.Builder
		paragraph(screen{&lines, columns(w)}, label, "%s", text)
		fmt.Fprint(w, colored+strings.TrimPrefix(lines.String(), label))
	}
	skipped := map[string][]string{}
	var remedies, passed []string // remedies of skipped checks, and groups of passed checks
	for _, f := range e.Findings {
		f.Cause, f.Remedy = printable(f.Cause), printable(f.Remedy)
		switch {
		case f.Level == doctor.Fault, f.Level == doctor.Warning, all:
			show(f.Level, f.Group+": "+f.String()+codeText(f.Code))
		case f.Level == doctor.NotChecked:
			if skipped[f.Remedy] == nil {
				remedies = append(remedies, f.Remedy)
			}
			skipped[f.Remedy] = append(skipped[f.Remedy], f.Cause)
		case !slices.Contains(passed, f.Group):
			passed = append(passed, f.Group)
		}
	}
	for _, remedy := range remedies {
		show(doctor.NotChecked, strings.Join(skipped[remedy], ", ")+": "+remedy)
	}
	if len(passed) > 0 {
		show(doctor.OK, strings.Join(passed, ", "))
	}
	if e.Well && !slices.ContainsFunc(e.Findings, func(f doctor.Finding) bool { return f.Level == doctor.Warning }) {
		fmt.Fprintln(w, "No problems found.")
	}
	if bundle != "" {
		fmt.Fprintf(w, "\nWrote %s with secrets removed. Review its contents before you share it:\n", printable(bundle))
		for _, p := range e.Bundle {
			fmt.Fprintf(w, "  %-15s %s\n", p.Name, p.What)
		}
	}
}

func traceCommand(c *console) *cobra.Command {
	var req report.TraceRequest
	cmd := &cobra.Command{
		Use: "trace SRC [DST]", Short: "Trace the path of packets and show where they stop", Example: "isthmus trace web db",
		Long: "Trace the path of packets from SRC to DST, hop by hop, and show where they stop.\n" +
			"SRC and DST are containers (by name, ID or address) or hosts of the cluster. DST can also be any other name or address.\n" +
			"With a port (DST:5432 or DST:53/udp), the trace also shows whether the network policies allow that connection, and whether a program is listening.\n" +
			"Without DST, SRC is a published port (HOST:PORT or HOST:PORT/udp), and the trace shows which container publishes it and whether a program is listening.",
		ValidArgsFunction: completeContainers(c),
		RunE: func(cmd *cobra.Command, args []string) error {
			req.From = args[0]
			if len(args) > 1 {
				req.To = args[1]
			}
			plugin, err := Connect(cmd.Context(), c.socket)
			if err != nil {
				return err
			}
			var t report.Trace
			if err := plugin.Post(cmd.Context(), "trace", req, &t); err != nil {
				return err
			}
			if err := c.show(cmd, t, func(w io.Writer) { renderTrace(w, t) }); err != nil {
				return err
			}
			if !t.Well {
				return ErrUnhealthy
			}
			return nil
		},
	}
	cmd.Flags().BoolVarP(&req.IPv6, "ipv6", "6", false, "Use IPv6 if a name has both IPv4 and IPv6 addresses.")
	cmd.Flags().BoolVar(&req.Probe, "probe", false, "If DST is outside the cluster, ping DST itself instead of the first router.")
	return cmd
}

// completeContainers completes both arguments of trace with container names.
func completeContainers(c *console) cobra.CompletionFunc {
	names := fromPlugin(c, "endpoints", func(endpoints []driver.EndpointStatus) (out []string) {
		for _, e := range endpoints {
			if e.Name != "" && !slices.Contains(out, e.Name) {
				out = append(out, e.Name)
			}
		}
		return out
	})
	return func(cmd *cobra.Command, args []string, begin string) ([]string, cobra.ShellCompDirective) {
		if len(args) > 1 {
			return nil, cobra.ShellCompDirectiveNoFileComp
		}
		return names(cmd, nil, begin)
	}
}

// renderTrace prints one line for each hop, followed by the problem of the first faulty hop.
func renderTrace(w io.Writer, t report.Trace) {
	if t.To == (report.TraceEnd{}) {
		fmt.Fprintf(w, "%s\n\n", traceEndText(t.From))
	} else {
		fmt.Fprintf(w, "%s to %s\n\n", traceEndText(t.From), traceEndText(t.To))
	}
	hosts, kinds := 0, 0
	for _, h := range t.Hops {
		hosts, kinds = max(hosts, utf8.RuneCountInString(printable(h.Host))), max(kinds, len(h.Kind))
	}
	for i, h := range t.Hops {
		mark := " "
		switch {
		case h.Failed():
			mark = "!"
		case h.Fault != "":
			mark = "?"
		}
		var line strings.Builder
		paragraph(screen{&line, columns(w)}, fmt.Sprintf("%s %-*s  %-*s  ", mark, hosts, printable(h.Host), kinds, h.Kind), "%s", printable(h.Text))
		text := strings.TrimSuffix(line.String(), "\n")
		if i == t.First {
			text = colorize(w, red, text)
		}
		fmt.Fprintln(w, text)
	}
	renderEchoes(w, t.Echoes)
	renderTests(w, t)
	fmt.Fprintln(w)
	cause, remedy := t.Cause, t.Remedy
	if t.First >= 0 && t.First < len(t.Hops) {
		h := t.Hops[t.First]
		cause, remedy = fmt.Sprintf("%s, %s: %s", h.Host, h.Kind, h.Fault), h.Remedy
	}
	switch {
	case t.Well && len(t.Untested) == 0:
		fmt.Fprintln(w, "No fault was found.")
	case t.Well:
		fmt.Fprintln(w, "No fault was found. The trace has not tested:")
		for _, text := range t.Untested {
			paragraph(w, "  - ", "%s", printable(text))
		}
	default:
		if columns(w) == 0 || remedy == "" { // Print a single line for grep.
			paragraph(w, "", "%s", problem.Join(printable(cause), printable(remedy))+codeText(t.Code))
			return
		}
		paragraph(w, "", "%s", printable(cause))
		paragraph(w, "  ", "%s", printable(remedy)+codeText(t.Code))
	}
}

// renderTests prints the results of the test packets, one line for each direction.
func renderTests(w io.Writer, t report.Trace) {
	for _, d := range t.Tests {
		text := d.String()
		if d.LastSeen != "" && !strings.Contains(t.Cause, d.LastSeen) { // The conclusion may name a hop instead.
			text += ". " + d.LastSeen
		}

		paragraph(w, "  ", "%s", printable(text))
	}
}

// renderEchoes prints the ping results, one line for each direction.
func renderEchoes(w io.Writer, echoes []report.TraceEcho) {
	for len(echoes) > 0 {
		first, n := echoes[0], 0
		var parts []string
		for ; n < len(echoes) && echoes[n].From == first.From && echoes[n].To == first.To; n++ {
			if e := echoes[n]; e.Millis > 0 {
				parts = append(parts, fmt.Sprintf("%d bytes in %.1f ms", e.Size, e.Millis))
			} else {
				parts = append(parts, fmt.Sprintf("%d bytes without reply", e.Size))
			}
		}
		echoes = echoes[n:]
		paragraph(w, "  ", "ping from %s to %s: %s", printable(first.From), printable(first.To), strings.Join(parts, ", "))
	}
}

func traceEndText(e report.TraceEnd) string {
	text := e.Addr
	if e.Name != "" && e.Name != e.Addr {
		text = strings.TrimSpace(printable(e.Name) + " " + e.Addr)
	}
	if e.Host != "" && e.Host != e.Name {
		text += " on " + printable(e.Host)
	}
	return text
}
