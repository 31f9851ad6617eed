package naming

import (
	"slices"
	"testing"
	"time"

	"github.com/isthmus-net/isthmus/internal/container"
)

func TestDrainNotices(t *testing.T) {
	now := time.Now()
	signaled := func(name string, ago time.Duration, timeout int) container.Report {
		return container.Report{Name: name, StopTimeout: &timeout, Signals: map[int]time.Time{15: now.Add(-ago)}}
	}

	got := drainNotices([]container.Report{
		signaled("brief", 10*time.Second, 10),
		signaled("a", time.Minute, 10),
		signaled("a", time.Minute, 10),
		signaled("b", time.Hour, -1),
		signaled("c", time.Hour, 10),
		signaled("d", time.Minute, 10),
		signaled("e", time.Minute, 10),
	}, now)

	want := []string{
		"Container a still runs 1m0s after its stop signal. DNS and service addresses prefer other containers for another 4m10s.",
		"Container b still runs 1h0m0s after its stop signal. DNS and service addresses prefer other containers until it exits.",
		"Container c still runs 1h0m0s after its stop signal. DNS and service addresses prefer other containers until it listens on its ports again.",
		"The same applies to d, e.",
	}
	if !slices.Equal(got, want) {
		t.Errorf("got %q", got)
	}
}
