package cli

import (
	"bytes"
	"cmp"
	"fmt"
	"io"
	"strings"

	"github.com/isthmus-net/isthmus/driver"
	"github.com/isthmus-net/isthmus/internal/bgp"
	"github.com/isthmus-net/isthmus/internal/cluster"
	"github.com/isthmus-net/isthmus/internal/problem"
	"github.com/isthmus-net/isthmus/plugin/report"
)

// statusLines is the height of a standard terminal without the line for the prompt.
const statusLines = 23

// brevity says how much of the status is summarized. Each level includes the levels before it.
type brevity int

const (
	complete      brevity = iota
	briefHosts            // one line instead of the table of hosts
	briefNetworks         // one line instead of the table of networks
	briefRouting          // counts instead of relays, BGP sessions and prefixes
	briefProblems         // only the first problem of each code
)

// renderStatus prints the most detailed status that fits on a screen. It never omits a problem code, so a host with many
// different problems can need more lines.
func renderStatus(w io.Writer, s report.Status) {
	fits := func(level brevity, width int) bool {
		var trial bytes.Buffer
		renderStatusAt(screen{&trial, width}, s, level)
		return bytes.Count(trial.Bytes(), []byte("\n")) <= statusLines
	}
	level := complete
	for level < briefProblems && !(fits(level, 0) && fits(level, columns(w))) { // Wrapping large tables is slow, so it comes second.
		level++
	}
	renderStatusAt(w, s, level)
}

// hostsSummary counts the hosts by state, and names the failed hosts.
func hostsSummary(members []cluster.Member) string {
	names, versions := map[cluster.MemberState][]string{}, map[string]bool{}
	for _, m := range members {
		names[m.State] = append(names[m.State], printable(m.Info.Name))
		if m.State == cluster.Alive && m.Info.Version != "" {
			versions[m.Info.Version] = true
		}
	}
	text := fmt.Sprintf("%d alive", len(names[cluster.Alive]))
	if len(versions) > 1 {
		text += fmt.Sprintf(" with %d different versions", len(versions))
	}
	if waiting := names[cluster.Waiting]; len(waiting) > 0 {
		text += fmt.Sprintf(", %d waiting", len(waiting))
	}
	if failed := names[cluster.Failed]; len(failed) > 0 {
		text += fmt.Sprintf(", %d failed: %s", len(failed), cluster.Listed(failed))
	}
	return text + "; see `isthmus members`"
}

func networksSummary(networks []driver.NetworkStatus) string {
	if len(networks) == 0 {
		return "none"
	}
	var names []string
	for _, n := range networks {
		names = append(names, cmp.Or(printable(dockerText(n)), report.PoolsText(n.Pools)))
	}
	return cluster.Listed(names) + "; see `isthmus networks`"
}

func bgpSummary(s *bgp.Status) string {
	established := 0
	for _, session := range s.Sessions {
		if session.State == bgp.Established {
			established++
		}
	}
	text := fmt.Sprintf("sessions established: %d of %d; prefixes announced: %d", established, len(s.Sessions), len(s.Announced))
	if len(s.Unannounced) > 0 {
		text += fmt.Sprintf(" of %d", len(s.Announced)+len(s.Unannounced))
	}
	return text + seeAll
}

const seeAll = "; see `isthmus status --all`"

// firstOfEachCode drops each cause whose code occurs earlier in the list. omitted counts them by code, and is empty if there are none.
func firstOfEachCode(problems []problem.Problem) (kept []problem.Problem, omitted string) {
	count := map[problem.Code]int{}
	for _, p := range problems {
		if p.Because == "" && p.Code != "" {
			if count[p.Code]++; count[p.Code] > 1 {
				continue
			}
		}
		kept = append(kept, p)
	}
	var parts []string
	for _, p := range kept {
		if p.Because == "" && count[p.Code] > 1 {
			parts = append(parts, fmt.Sprintf("%d more%s", count[p.Code]-1, codeText(p.Code)))
		}
	}
	return kept, strings.Join(parts, ", ")
}
