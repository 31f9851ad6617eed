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

const (
	// statusLines limits the part of the status that precedes the problems.
	statusLines = 40
	// problemsPerCode is the number of problems with the same code that are printed. Each may name another host or container.
	problemsPerCode = 10
)

// brevity specifies how much of the status is summarized. Each level includes the levels before it.
type brevity int

const (
	everything    brevity = iota
	complete              // without the table of the traffic check
	briefHosts            // one line instead of the table of hosts
	briefNetworks         // one line instead of the table of networks
	briefRouting          // counts instead of relays, BGP sessions and prefixes
)

// renderStatus prints the most detailed overview that fits on a screen, and then the problems.
func renderStatus(w io.Writer, s report.Status) {
	overview := s
	overview.Problems = nil
	fits := func(level brevity, width int) bool {
		var trial bytes.Buffer
		renderStatusAt(screen{&trial, width}, overview, level)
		return bytes.Count(trial.Bytes(), []byte("\n")) <= statusLines
	}
	level := complete
	for level < briefRouting && !(fits(level, 0) && fits(level, columns(w))) { // Wrapping large tables is slow, so the unwrapped size is checked first.
		level++
	}
	var omitted string
	s.Problems, omitted = limitProblems(s.Problems)
	renderStatusAt(w, s, level)
	if omitted != "" {
		paragraph(w, "  ", "Not shown: %s"+seeAll, omitted)
	}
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
		text += fmt.Sprintf(", %d failed: %s", len(failed), cluster.FormatList(failed))
	}
	return text + "; see `isthmus members`"
}

func networksSummary(networks []driver.NetworkStatus) string {
	if len(networks) == 0 {
		return "none"
	}
	var names []string
	for _, n := range networks {
		names = append(names, cmp.Or(printable(networkNames(n)), report.PoolsText(n.Pools)))
	}
	return cluster.FormatList(names) + "; see `isthmus networks`"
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

// limitProblems keeps the first causes of each code. omitted counts the others by code, and is empty if there are none.
func limitProblems(problems []problem.Problem) (kept []problem.Problem, omitted string) {
	count := map[problem.Code]int{}
	var exceeded []problem.Code
	for _, p := range problems {
		if p.Because == "" && p.Code != "" {
			count[p.Code]++
			if count[p.Code] == problemsPerCode+1 {
				exceeded = append(exceeded, p.Code)
			}
			if count[p.Code] > problemsPerCode {
				continue
			}
		}
		kept = append(kept, p)
	}
	var parts []string
	for _, code := range exceeded {
		parts = append(parts, fmt.Sprintf("%d more%s", count[code]-problemsPerCode, codeText(code)))
	}
	return kept, strings.Join(parts, ", ")
}
