package health

import (
	"context"
	"os"
	"testing"
	"time"

	"github.com/isthmus-net/isthmus/driver/kernel"
	"github.com/isthmus-net/isthmus/internal/engine"
	"github.com/isthmus-net/isthmus/internal/problem"
	"github.com/isthmus-net/isthmus/plugin/report"
)

// The evaluation of individual faults is tested by TestExamine in plugin/diagnosis/doctor.

type countingKernel struct {
	natRules
	oneLink
	health kernel.Health
	checks int
}

func (c *countingKernel) CheckHealth(context.Context, string) (kernel.Health, error) {
	c.checks++
	return c.health, nil
}

// TestCheckerCachesResults checks that a healthy host is inspected rarely, that a fault appears within 15 seconds, and
// that it clears within one second.
func TestCheckerCachesResults(t *testing.T) {
	k, now := &countingKernel{}, time.Unix(0, 0)
	w := Checker{Kernel: k, Networks: func() []engine.Network { return nil }, Mounts: func() []problem.Problem { return nil }, State: t.TempDir()}
	for i, step := range []struct {
		after            time.Duration
		off              string
		problems, checks int
	}{
		{0, "", 0, 1},
		{14 * time.Second, "net.ipv4.ip_forward", 0, 1},
		{time.Second, "net.ipv4.ip_forward", 1, 2},
		{time.Second / 2, "", 1, 2},
		{time.Second / 2, "", 0, 3},
		{10 * time.Second, "", 0, 3},
	} {
		now, k.health.NotForwarding = now.Add(step.after), step.off
		if got := w.Problems(now, &report.Status{}); len(got) != step.problems || k.checks != step.checks {
			t.Errorf("step %d: %v after %d checks", i, got, k.checks)
		}
	}
}

// TestCheckDiskWithWrite checks that the test write leaves no file behind, and that a failed write is reported.
func TestCheckDiskWithWrite(t *testing.T) {
	dir := t.TempDir()
	d := CheckDiskWithWrite(dir)
	if left, _ := os.ReadDir(dir); d.Unwritable != nil || d.Free == 0 || len(left) > 0 {
		t.Errorf("%+v, with %v left", d, left)
	}
	if got := CheckDiskWithWrite(dir + "/none").Problems(); len(got) != 1 || got[0].Code != "disk-fails" {
		t.Errorf("%v", got)
	}
}
