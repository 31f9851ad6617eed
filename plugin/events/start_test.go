package events

import (
	"os"
	"path/filepath"
	"strings"
	"testing"

	"github.com/sirupsen/logrus"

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

// The stored text of a clean shutdown must not change, although users see another text.
func TestStoredStopText(t *testing.T) {
	path := filepath.Join(t.TempDir(), "events")
	l := Open(path, logrus.New())
	l.Add(report.Event{Kind: "plugin", Text: StopText})
	l.store()

	file, err := os.ReadFile(path)
	if err != nil || !strings.Contains(string(file), `"isthmus stops; packets of containers go on"`) {
		t.Errorf("the file contains %s: %v", file, err)
	}

	if events := Open(path, logrus.New()).Newest(); len(events) != 1 || events[0].Text != StopText {
		t.Errorf("the loaded events are %v", events)
	}
}
