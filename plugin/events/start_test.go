package events

import (
	"testing"

	"github.com/isthmus-net/isthmus/plugin/report"
)

// TestStartEvent checks that the start event reports a version change or an unclean shutdown, which helps users find
// out why containers could not start.
func TestStartEvent(t *testing.T) {
	start := func(version string) report.Event { return StartEvent(version, nil) }
	stop := report.Event{Kind: "plugin", Text: StopText}
	for _, tt := range []struct {
		log  []report.Event
		want string
	}{
		{nil, "isthmus v2 started"},
		{[]report.Event{start("v2"), stop}, "isthmus v2 started"},
		{[]report.Event{start("v1"), stop}, "isthmus v2 started; the previous version was v1"},
		{[]report.Event{start("v2"), stop, start("v2"), {Kind: "member", Text: "host2 left"}}, "isthmus v2 started; the previous run was killed or the host went down"},
	} {
		if got := StartEvent("v2", tt.log); got.Text != tt.want {
			t.Errorf("%q, want %q", got.Text, tt.want)
		}
	}
}
