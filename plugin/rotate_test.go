package plugin

import (
	"encoding/json"
	"errors"
	"io/fs"
	"os"
	"path/filepath"
	"strings"
	"testing"

	"github.com/isthmus-net/isthmus/plugin/keys"
)

// nextFile contains the key of a rotation that has not been completed.
const nextFile = "rotated.next"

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

	// The first host stops before it tells any host to switch. The second host switches by hand.
	interruption{step: "switching to the new cluster key", kill: true}.run(hosts[0], "key rotate")
	hosts[1].stop()

	pending := filepath.Join(hosts[1].cfg.State, nextFile)
	text, err := os.ReadFile(pending)

	var next keys.Key
	if err := errors.Join(err, json.Unmarshal(text, &next), os.Rename(pending, strings.TrimSuffix(pending, ".next"))); err != nil {
		t.Fatal(err)
	}

	hosts[1].start()
	hosts[1].awaitSocket()

	for _, h := range hosts {
		h.await("it uses the new key", func() bool { return h.key() == next.Key && !h.hasPendingKey() })
	}
}
