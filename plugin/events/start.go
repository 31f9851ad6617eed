package events

import (
	"regexp"
	"slices"

	"github.com/isthmus-net/isthmus/plugin/report"
)

// StartEvent returns the event for a plugin start. It inspects the earlier events to report a version change or an
// unclean shutdown.
func StartEvent(version string, log []report.Event) report.Event {
	e := report.Event{Kind: "plugin", Text: "isthmus " + version + " started"}

	i := len(log) - 1
	for ; i >= 0; i-- {
		if log[i].Kind == "plugin" && startText.MatchString(log[i].Text) {
			break
		}
	}

	if i < 0 {
		return e
	}

	if former := startText.FindStringSubmatch(log[i].Text)[1]; former != version {
		e.Text += "; the previous version was " + former
	}

	if !slices.ContainsFunc(log[i:], func(e report.Event) bool { return e.Text == StopText }) {
		e.Level = "warning"
		e.Text = e.Text + "; the previous run was killed or the host went down"
	}

	return e
}

var startText = regexp.MustCompile(`^isthmus (\S*) started`)

// StopText is the text of the stop event.
const StopText = "isthmus stopped; container traffic continues"

// storedStopText replaces StopText in the file. It must not change, because every release looks for it there to detect
// an unclean shutdown.
const storedStopText = "isthmus stops; packets of containers go on"
