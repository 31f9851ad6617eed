package plugin

import (
	"errors"
	"io/fs"
	"os"
	"path/filepath"
	"strings"
	"testing"
	"time"

	"github.com/isthmus-net/isthmus/internal/cluster"
)

func startKeyedCluster(t *testing.T, n int) []*host {
	t.Helper()
	hosts := newHosts(t, n, "a secret of the cluster")
	for _, h := range hosts {
		h.start()
		h.awaitUp()
		h.createNetwork(id64("01"), "10.1.0.0/16")
	}
	for _, h := range hosts {
		h.awaitAlive(n)
	}
	return hosts
}

func (h *host) hasPendingKey() bool {
	file, err := os.Stat(filepath.Join(h.cfg.State, nextFile))
	return !errors.Is(err, fs.ErrNotExist) && !file.IsDir()
}

// TestFailedRotation checks that no host keeps the new key if one host cannot store it.
func TestFailedRotation(t *testing.T) {
	t.Parallel()
	hosts := startKeyedCluster(t, 3)
	before := hosts[0].key()
	for _, broken := range []*host{hosts[2], hosts[0]} { // another host, and the one that runs the command
		obstacle := filepath.Join(broken.cfg.State, nextFile)
		if err := os.Mkdir(obstacle, 0o700); err != nil {
			t.Fatal(err)
		}
		if out, err := runCommand(t, "--socket", hosts[0].cfg.Socket, "key", "rotate"); err == nil || !strings.Contains(err.Error()+out, "nothing was changed") {
			t.Errorf("%s cannot store the key: %v: %s", broken.cfg.Name, err, out)
		}
		for _, h := range hosts {
			if h.hasPendingKey() || h.key() != before {
				t.Errorf("%s cannot store the key, but %s kept it", broken.cfg.Name, h.cfg.Name)
			}
		}
		if err := os.Remove(obstacle); err != nil {
			t.Fatal(err)
		}
	}
}

// TestInterruptedRotation covers a rotation that ends after one host has switched: the other host must switch as well.
func TestInterruptedRotation(t *testing.T) {
	t.Parallel()
	hosts := startKeyedCluster(t, 2)
	first, _ := hosts[0].gate.Current()
	second, _ := hosts[1].gate.Current()
	next, err := first.key.next(time.Hour, time.Now())
	if err = errors.Join(err, first.storePendingKey(next), second.storePendingKey(next), second.usePendingKey(next.version())); err != nil {
		t.Fatal(err)
	}
	if err := second.usePendingKey(next.version()); err != nil {
		t.Errorf("a second request to use the key: %v", err)
	}
	for _, h := range hosts {
		h.await("it uses the new key", func() bool { return h.key() == next.Key && !h.hasPendingKey() })
	}
}

// TestAbandonedKeyIsDeleted covers the file that a crash during a rotation leaves behind.
func TestAbandonedKeyIsDeleted(t *testing.T) {
	t.Parallel()
	h := startKeyedCluster(t, 1)[0]
	n, _ := h.gate.Current()
	next, err := n.key.next(time.Hour, time.Now())
	written := time.Now().Add(-2 * pendingKeyLifetime)
	if err = errors.Join(err, n.storePendingKey(next), os.Chtimes(filepath.Join(h.cfg.State, nextFile), written, written)); err != nil {
		t.Fatal(err)
	}
	h.await("the file is deleted", func() bool { return !h.hasPendingKey() })
}

func TestIsAbandoned(t *testing.T) {
	current, next := keyVersion{1, "b"}, keyVersion{2, "a"}
	for _, c := range []struct {
		name    string
		pending keyVersion
		age     time.Duration
		other   cluster.MemberState
		want    bool
	}{
		{"the rotation may still run", next, time.Second, cluster.Alive, false},
		{"all hosts still use the current key", next, time.Hour, cluster.Alive, true},
		{"the other host has left", next, time.Hour, cluster.Left, true},
		{"a failed host may have switched", next, time.Hour, cluster.Failed, false},
		{"the key is in use already", current, time.Second, cluster.Failed, true},
		{"a concurrent rotation won", keyVersion{1, "a"}, time.Second, cluster.Failed, true},
	} {
		if got := isAbandoned(c.pending, current, c.age, []cluster.Member{{State: cluster.Alive}, {State: c.other}}); got != c.want {
			t.Errorf("%s: got %t", c.name, got)
		}
	}
}
