package keys

import (
	"context"
	"errors"
	"io"
	"net/netip"
	"os"
	"path/filepath"
	"strings"
	"testing"
	"testing/synctest"
	"time"

	"github.com/sirupsen/logrus"

	"github.com/isthmus-net/isthmus/internal/cluster"
	"github.com/isthmus-net/isthmus/plugin/config"
	"github.com/isthmus-net/isthmus/plugin/disk"
)

// fakeCluster has one other host, which records the calls that it receives.
type fakeCluster struct {
	failing string // a method
	calls   []string
}

func (c *fakeCluster) Call(_ context.Context, _ cluster.HostID, method string, _, _ any) error {
	c.calls = append(c.calls, method)
	if method == c.failing {
		return errors.New("no response")
	}

	return nil
}

func (*fakeCluster) Addresses() map[cluster.HostID]netip.AddrPort { return nil }
func (*fakeCluster) Converged() bool                              { return true }
func (*fakeCluster) Members() []cluster.Member {
	return []cluster.Member{{ID: "other", State: cluster.Alive}}
}

func newRotator(t *testing.T, c *fakeCluster) *Rotator {
	return &Rotator{
		Key:    Key{Key: "first"},
		State:  t.TempDir(),
		Hosts:  c,
		Gossip: c,
		Stop:   func(error) { c.calls = append(c.calls, "stop") },
		Log:    &logrus.Logger{Out: io.Discard},
	}
}

// TestRotate checks that a failure undoes a rotation only until the first host may have switched.
func TestRotate(t *testing.T) {
	for failing, want := range map[string]string{
		"":             "key.take key.use stop",
		storeKeyMethod: "key.take key.drop",
		useKeyMethod:   "key.take key.use stop",
	} {
		c := &fakeCluster{failing: failing}
		r := newRotator(t, c)

		_, err := r.Rotate(t.Context(), time.Hour)
		if got := strings.Join(c.calls, " "); got != want {
			t.Errorf("%q fails: the steps are %q, want %q", failing, got, want)
		}

		stored, _ := readClusterKey(r.State, config.Secret("first"))
		hasRotated := stored.Number == 1
		if hasRotated != (err == nil) || hasRotated == (failing == storeKeyMethod) {
			t.Errorf("%q fails: got %v after %d rotations", failing, err, stored.Number)
		}
		if err := r.usePendingKey(stored.version()); hasRotated && err != nil {
			t.Errorf("a second request to use the key: %v", err)
		}
	}
}

// TestAbandonedKeyIsDeleted covers the file that a crash during a rotation leaves behind.
func TestAbandonedKeyIsDeleted(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		r := newRotator(t, &fakeCluster{})
		file := filepath.Join(r.State, nextFile)

		next, err := r.nextKey(time.Hour)
		if err := errors.Join(err, r.storePendingKey(next), os.Chtimes(file, time.Now(), time.Now())); err != nil {
			t.Fatal(err)
		}

		go r.Run(t.Context())

		for _, wantFile := range []bool{true, false} {
			time.Sleep(pendingKeyLifetime - time.Second)
			if disk.Exists(file) != wantFile {
				t.Errorf("the file exists: %t, want %t", !wantFile, wantFile)
			}
		}
	})
}
