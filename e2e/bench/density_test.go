package main

import (
	"os"
	"path/filepath"
	"strings"
	"testing"
	"time"
)

func TestDensityTables(t *testing.T) {
	starts := func(docker, plugin time.Duration, reconciles int64) usage {
		return usage{samples: 2, elapsed: 4 * time.Second, docker: 2 * docker, plugin: 2 * plugin, reconciles: 2 * reconciles}
	}

	const ms = time.Millisecond
	r := densityRun{containers: 100, groups: []*group{
		{kind: dockerBridge, smallStart: starts(200*ms, 0, 0), fullStart: starts(300*ms, 0, 0)},
		{
			kind:           "vxlan",
			smallStart:     starts(220*ms, 50*ms, 4),
			fullStart:      starts(240*ms, 60*ms, 3),
			remoteStart:    starts(0, 30*ms, 2),
			unrelatedStart: starts(0, 10*ms, 0),
			fullIdle:       usage{samples: 1, elapsed: 30 * time.Second, plugin: 230 * ms, reconciles: 3},
			emptyMemory:    10e6,
			lastMemory:     20e6,
			peakMemory:     25e6,
		},
	}}

	got := r.tables()
	for _, want := range []string{
		"| Docker's bridge | 1.00 (200 ms) | 1.50 (300 ms) | | | 1.50 |\n",
		"| vxlan: the plugin | 0.25 (50 ms) | 0.30 (60 ms) | 0.15 (30 ms) | 0.05 (10 ms) | 1.20 |\n",
		"| vxlan: the plugin | | 2.30 (460 ms) | | |\n",
		"| vxlan | 4.0 | 3.0 | 2.0 | 0.0 | 0.2 |\n",
		"|\n|---|---|---|---|\n| vxlan | 10.0 MB | 20.0 MB | 25.0 MB |\n",
	} {
		if !strings.Contains(got, want) {
			t.Errorf("the tables lack %q:\n%s", want, got)
		}
	}
}

func TestTimeWithChildren(t *testing.T) {
	file := filepath.Join(t.TempDir(), "stat")
	if err := os.WriteFile(file, []byte("18 (dockerd) S 1 18 18 0 -1 4194560 900 900 900 900 1 2 4 8 20 0 9\n"), 0o644); err != nil {
		t.Fatal(err)
	}

	if got, err := timeWithChildren(file, file); err != nil || got != 300*time.Millisecond {
		t.Errorf("got %s, want 300ms: %v", got, err)
	}
}
