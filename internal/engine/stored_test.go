package engine

import (
	"maps"
	"testing"
	"time"

	"golang.org/x/sys/unix"

	"github.com/isthmus-net/isthmus/plugin/stored/storedtest"
)

// TestStoredSignals reads the SIGTERM that release 0.7.0 stored for the draining container slow1.
func TestStoredSignals(t *testing.T) {
	const slow1 = "1ca200bb6ba91cb8aee497bb10744d3c1b35aa6a84e6b72555e65a13bf1cb513"

	c := &Containers{db: storedtest.Open(t, "../../e2e/testdata/b9477a8/host1.tar.gz")}
	if err := c.loadSignals(); err != nil {
		t.Fatal(err)
	}

	want := signals{int(unix.SIGTERM): time.Date(2027, time.January, 1, 16, 42, 55, 947659780, time.UTC)}
	if got := c.signals[slow1]; !maps.EqualFunc(got, want, time.Time.Equal) {
		t.Errorf("the signals of slow1 are %v, want %v", got, want)
	}
}
