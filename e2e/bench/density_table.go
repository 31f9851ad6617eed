package main

import (
	"fmt"
	"strings"
	"time"
)

// densityMark replaces beginMark for the tables of the density benchmark.
const densityMark = "<!-- measured: scripts/bench --paths density writes this -->\n"

// A consumer is a row in the tables of CPU time: either Docker or the plugin, in one group.
type consumer struct {
	*group
	name string
	cpu  func(usage) time.Duration
}

func (c consumer) perStart(u usage) float64  { return c.cpu(u).Seconds() / float64(u.samples) }
func (c consumer) perMinute(u usage) float64 { return c.cpu(u).Seconds() / u.elapsed.Minutes() }

func (r *densityRun) consumers() []consumer {
	docker := func(u usage) time.Duration { return u.docker }
	plugin := func(u usage) time.Duration { return u.plugin }

	var all []consumer
	for _, g := range r.groups {
		if g.usesPlugin() {
			all = append(all, consumer{g, g.kind + ": Docker", docker}, consumer{g, g.kind + ": the plugin", plugin})
		} else {
			all = append(all, consumer{g, "Docker's " + g.kind, docker})
		}
	}

	return all
}

// unit returns the CPU time in seconds that Docker needs for a start in a bridge network.
func (r *densityRun) unit() float64 {
	starts := r.groups[0].smallStart

	return starts.docker.Seconds() / float64(starts.samples)
}

// tables formats the results as Markdown.
func (r *densityRun) tables() string {
	method := fmt.Sprintf("The unit is %.0f ms. Starts are means of %d, and idle hosts were measured for %.0f s. The idle cost is not subtracted from the starts.\n",
		1000*r.unit(), r.starts, r.idle.Seconds())

	return strings.Join([]string{r.startTable(), r.idleTable(), r.reconcileTable(), r.memoryTable(), method}, "\n")
}

// startColumns returns the headings for the results of group.starts.
func (r *densityRun) startColumns() string {
	return fmt.Sprintf("local, %d containers | local, %d containers | remote, same network | remote, other network", fewContainers, r.containers)
}

func (g *group) starts() []usage {
	return []usage{g.smallStart, g.fullStart, g.remoteStart, g.unrelatedStart}
}

func (r *densityRun) startTable() string {
	text := heading("CPU time per start | %s | local, %d relative to %d", r.startColumns(), r.containers, fewContainers)
	for _, c := range r.consumers() {
		growth := c.perStart(c.fullStart) / c.perStart(c.smallStart)
		text += fmt.Sprintf("| %s |%s %.2f |\n", c.name, r.cells(c.perStart, c.starts()...), growth)
	}

	return text
}

func (r *densityRun) idleTable() string {
	text := heading("CPU time per idle minute | %[1]d containers | %[2]d containers | %[2]d, with `ADVERTISE` | %[1]d, and %[2]d in Docker's bridge", fewContainers, r.containers)
	for _, c := range r.consumers() {
		text += fmt.Sprintf("| %s |%s\n", c.name, r.cells(c.perMinute, c.smallIdle, c.fullIdle, c.advertiseIdle, c.bridgeIdle))
	}

	return text
}

func (r *densityRun) reconcileTable() string {
	text := heading("Reconciles per start | %s | idle for the time of a remote start", r.startColumns())
	for _, g := range r.groups {
		if !g.usesPlugin() {
			continue
		}

		text += "| " + g.kind + " |"
		for _, u := range g.starts() {
			text += fmt.Sprintf(" %.1f |", float64(u.reconciles)/float64(u.samples))
		}

		idleRate := float64(g.fullIdle.reconciles) / g.fullIdle.elapsed.Seconds()
		startSeconds := g.remoteStart.elapsed.Seconds() / float64(g.remoteStart.samples)
		text += fmt.Sprintf(" %.1f |\n", idleRate*startSeconds)
	}

	return text
}

func (r *densityRun) memoryTable() string {
	megabytes := func(bytes int64) string { return fmt.Sprintf("%.1f MB", float64(bytes)/1e6) }

	text := heading("Memory of the plugin | no containers | %d containers, idle | peak", r.containers)
	for _, g := range r.groups {
		if g.usesPlugin() {
			text += fmt.Sprintf("| %s | %s | %s | %s |\n", g.kind, megabytes(g.emptyMemory), megabytes(g.lastMemory), megabytes(g.peakMemory))
		}
	}

	return text
}

// cells formats CPU times in units and in milliseconds. The cell of a result without samples stays empty.
func (r *densityRun) cells(seconds func(usage) float64, results ...usage) string {
	var text string
	for _, u := range results {
		if u.samples > 0 {
			text += fmt.Sprintf(" %.2f (%.0f ms)", seconds(u)/r.unit(), 1000*seconds(u))
		}
		text += " |"
	}

	return text
}

// heading returns the first two lines of a Markdown table whose columns are separated by vertical bars.
func heading(format string, args ...any) string {
	columns := fmt.Sprintf(format, args...)

	return "| " + columns + " |\n|" + strings.Repeat("---|", strings.Count(columns, "|")+1) + "\n"
}
