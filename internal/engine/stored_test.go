package engine

import (
	"maps"
	"testing"
	"time"

	"golang.org/x/sys/unix"

	"github.com/isthmus-net/isthmus/plugin/stored/storedtest"
)

// TestStoredSignals reads the SIGTERM that releases since 0.7.0 stored for the draining container slow1.
func TestStoredSignals(t *testing.T) {
	for _, stored := range []struct {
		commit, slow1 string
		at            time.Time
	}{
		{"b9477a8", "1ca200bb6ba91cb8aee497bb10744d3c1b35aa6a84e6b72555e65a13bf1cb513", time.Date(2027, time.January, 1, 16, 42, 55, 947659780, time.UTC)},
		{"aab5a6b", "23ce7756de15e9b1bb83260307f694bd5551320aecf1cbd3414b03f837d60919", time.Date(2027, time.January, 4, 5, 22, 13, 627268603, time.UTC)},
		{"0be2223", "7181aa1a403d3ee489cf446c18f2c64e1521a3dab27704b47bd5338146d0d920", time.Date(2027, time.January, 8, 14, 24, 42, 986527188, time.UTC)},
	} {
		c := &Mirror{db: storedtest.Open(t, "../../e2e/testdata/"+stored.commit+"/host1.tar.gz")}
		if err := c.loadSignals(); err != nil {
			t.Fatal(err)
		}

		want := signals{int(unix.SIGTERM): stored.at}
		if got := c.signals[stored.slow1]; !maps.EqualFunc(got, want, time.Time.Equal) {
			t.Errorf("the signals of slow1 in %s are %v, want %v", stored.commit, got, want)
		}
	}
}
