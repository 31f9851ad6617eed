package health

import (
	"context"
	"os"
	"testing"
	"time"

	"github.com/isthmus-net/isthmus/driver/kernel"
	"github.com/isthmus-net/isthmus/internal/engine"
	"github.com/isthmus-net/isthmus/plugin/report"
)

// What each fault is judged to be is in the table of plugin/doctor, which has these among its own.

type counting struct {
	natRules
	health kernel.Health
	looks  int
}

func (c *counting) Examine(context.Context, string) (kernel.Health, error) {
	c.looks++
	return c.health, nil
}

// TestWatch: a host that is well is looked at seldom, a fault shows within 15 s, and its end within one.
func TestWatch(t *testing.T) {
	k, now := &counting{}, time.Unix(0, 0)
	w := Watch{Kernel: k, Networks: func() []engine.Network { return nil }, State: t.TempDir()}
	for i, step := range []struct {
		after           time.Duration
		off             string
		problems, looks int
	}{
		{0, "", 0, 1},
		{14 * time.Second, "net.ipv4.ip_forward", 0, 1},
		{time.Second, "net.ipv4.ip_forward", 1, 2},
		{time.Second / 2, "", 1, 2},
		{time.Second / 2, "", 0, 3},
		{10 * time.Second, "", 0, 3},
	} {
		now, k.health.NotForwarding = now.Add(step.after), step.off
		if got := w.Problems(now, &report.Status{}); len(got) != step.problems || k.looks != step.looks {
			t.Errorf("step %d: %v after %d looks", i, got, k.looks)
		}
	}
}

// TestTryDisk leaves nothing behind, and says why it cannot write.
func TestTryDisk(t *testing.T) {
	dir := t.TempDir()
	d := CheckDiskWithWrite(dir)
	if left, _ := os.ReadDir(dir); d.Unwritable != nil || d.Free == 0 || len(left) > 0 {
		t.Errorf("%+v, with %v left", d, left)
	}
	if got := CheckDiskWithWrite(dir + "/none").Problems(); len(got) != 1 || got[0].Code != "disk-fails" {
		t.Errorf("%v", got)
	}
}
