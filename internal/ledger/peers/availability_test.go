package peers

import (
	"fmt"
	"testing"

	"github.com/sirupsen/logrus"
	"github.com/sirupsen/logrus/hooks/test"

	"github.com/isthmus-net/isthmus/internal/notify"
)

// The search for a cluster may set a reason after this host has already become the leader of the new cluster. That
// reason must be ignored.
func TestSetReasonIgnoredWhileAvailable(t *testing.T) {
	log := logrus.New()
	log.SetOutput(t.Output())
	a := NewAvailability("starting", func() bool { return false }, &notify.Broadcast{}, log)
	a.SetReason("searching")
	a.Set("")
	a.SetReason("founding")
	if available, reason := a.Get(); !available || reason != "" {
		t.Errorf("available %v, reason %q", available, reason)
	}
}

// A partitioned host gets many different errors while it searches for the leader, but logs the outage only once.
func TestAnOutageIsLoggedOnce(t *testing.T) {
	log, hook := test.NewNullLogger()
	a := NewAvailability("starting", func() bool { return false }, &notify.Broadcast{}, log)
	for outage := range 2 {
		a.Set("")
		hook.Reset()
		for try := range 20 {
			reason := fmt.Sprint("no answer to try ", try)
			a.Set(reason)
			if _, got := a.Get(); got != reason {
				t.Errorf("the reason is %q, want %q", got, reason)
			}
		}
		if got := len(hook.AllEntries()); got != 1 {
			t.Errorf("outage %d: %d lines", outage, got)
		}
	}
}
