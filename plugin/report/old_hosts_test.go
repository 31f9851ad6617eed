package report

import (
	"testing"

	"github.com/isthmus-net/isthmus/internal/cluster"
)

func TestOldHosts(t *testing.T) {
	running := func(version string) cluster.Member {
		return cluster.Member{ID: "other", State: cluster.Alive, Info: cluster.HostInfo{Version: version}}
	}

	for version, isOld := range map[string]bool{
		"dev": true, "9081024": true, "b9477a86-dirty": true, "v0.7.0": true, "0.8.0": true, "0.8.0+1799033414.gaab5a6bb": true,
		"0.9.0": false, "0.9.0+1799410627.g0be22232": false, "0.9.0+unknown": false, "0.10.0-rc.1": false, "1.0.0": false, "10.0.1": false,
	} {
		if got := OldHosts([]cluster.Member{running(version)}, "self"); (len(got) > 0) != isOld {
			t.Errorf("version %s: got %v", version, got)
		}
	}

	// The upgrade in one step leaves old plugins stopped for a while.
	own, stopped, failed := running("0.8.0"), running("0.8.0"), running("0.8.0")
	own.ID = "self"
	stopped.Info.Stopped = true
	failed.State = cluster.Failed

	if got := OldHosts([]cluster.Member{own, stopped, failed}, "self"); len(got) > 0 {
		t.Errorf("got %v", got)
	}
}
