package plugin

import (
	"context"
	"errors"
	"fmt"
	"io"
	"os"
	"path/filepath"
	"runtime"
	"slices"
	"strings"
	"testing"

	"github.com/sirupsen/logrus"

	"github.com/isthmus-net/isthmus/internal/cluster"
	"github.com/isthmus-net/isthmus/internal/problem"
	"github.com/isthmus-net/isthmus/plugin/cli"
	"github.com/isthmus-net/isthmus/plugin/disk"
	"github.com/isthmus-net/isthmus/plugin/environment"
	"github.com/isthmus-net/isthmus/plugin/membership"
	"github.com/isthmus-net/isthmus/plugin/stored"
)

// A breakpoint stops a command after one of the steps that the plugin logs.
type breakpoint struct {
	step    string
	kill    bool // the command does not continue afterwards
	reached chan struct{}
	release chan struct{}
}

// reach blocks if the host has a breakpoint at the step. It reports whether the plugin was killed there.
func (h *host) reach(step string) (killed bool) {
	b := h.breakpoint.Load()
	if b == nil || b.step != step || !h.breakpoint.CompareAndSwap(b, nil) {
		return false
	}

	close(b.reached)
	<-b.release

	return b.kill
}

// stepHook connects the log of a host to its breakpoint.
type stepHook struct{ *host }

func (stepHook) Levels() []logrus.Level { return logrus.AllLevels }

func (h stepHook) Fire(e *logrus.Entry) error {
	if h.reach(e.Message) {
		runtime.Goexit()
	}

	return nil
}

// An interruption cancels a command, or kills and restarts the plugin, after one step of the command.
type interruption struct {
	step  string
	kill  bool
	other *host // if set, this host is stopped instead, until the command has ended
}

// run runs a command on a host and interrupts it.
func (i interruption) run(h *host, line string) {
	h.t.Helper()

	b := &breakpoint{step: i.step, kill: i.kill, reached: make(chan struct{}), release: make(chan struct{})}
	h.breakpoint.Store(b)
	defer close(b.release)

	ctx, cancel := context.WithCancel(h.t.Context())
	defer cancel()

	args := append([]string{"--socket", h.cfg.Socket}, strings.Fields(line)...)
	ended := make(chan error, 1)

	h.await("the command reaches the step", func() bool {
		go func() { ended <- cli.Program{}.Run(ctx, io.Discard, args...) }()

		select {
		case <-b.reached:
			return true
		case err := <-ended:
			if err == nil || !isTransient(err) {
				h.t.Fatalf("isthmus %s ended before the step %q: %v", line, i.step, err)
			}
			return false
		}
	})

	if i.other != nil {
		i.other.stop()
		b.release <- struct{}{}
		h.t.Log("the command has ended:", <-ended)

		i.other.start()
		i.other.awaitUp()

		return
	}

	if i.kill {
		h.killed = true
		h.stop()
		h.start()
	}

	cancel()
	<-ended
	h.awaitSocket()
	h.status() // The plugin notices the closed connection while it answers.
}

// atEachStep runs a test for both kinds of interruption at each of the steps.
func atEachStep(t *testing.T, steps []string, test func(*testing.T, interruption)) {
	t.Parallel()

	for number, step := range steps {
		for name, kill := range map[string]bool{"cancel": false, "kill": true} {
			t.Run(fmt.Sprint(name, number+1), func(t *testing.T) { // A long name would exceed the length of a socket path.
				t.Parallel()
				t.Log("after the step:", step)
				test(t, interruption{step: step, kill: kill})
			})
		}
	}
}

// awaitOnlyHosts waits until nothing is left of the hosts that have gone.
func (h *host) awaitOnlyHosts(ids ...cluster.HostID) {
	h.t.Helper()

	h.await("it knows no other hosts", func() bool {
		state := h.clusterState()

		for id, other := range state.Hosts {
			remains := !other.Tombstone || len(slices.Collect(state.Leases.OfHost(id))) > 0
			if remains != slices.Contains(ids, id) {
				return false
			}
		}

		// JOIN still lists the hosts that have gone.
		return !slices.ContainsFunc(h.status().Problems, func(p problem.Problem) bool { return p.Code != problem.JoinSilent })
	})
}

// lastSteps are the steps that leave and reset have in common.
var lastSteps = []string{
	"released the networks of this host",
	"giving up the identity of this host",
	"announced that this host is leaving",
	"marked the state of this host for deletion",
}

// The host that goes is the only one that has the shared networks, in this test and in the next two.
func TestInterruptLeave(t *testing.T) {
	steps := append([]string{stepRemovalReceived, "removed the shared networks from this host"}, lastSteps...)

	atEachStep(t, steps, func(t *testing.T, i interruption) {
		c := newSharedCluster(t, 2, true)
		other := c.hosts[0]
		h := c.hosts[1]
		first := h.engine.list()[0].ID

		i.run(h, "leave")
		if i.step == stepRemovalReceived { // The user does not repeat the command at once.
			h.await("Docker has completed the removal", func() bool { return !strings.Contains(fmt.Sprint(h.engine.list()), first) })
			c.awaitNetworks(h)
		}

		h.mustCommand("leave")
		h.mustCommand("leave")

		if _, err := os.Stat(filepath.Join(h.cfg.State, "state.db")); err == nil || len(h.engine.list()) > 0 {
			t.Errorf("the host still has its state or its networks %v", h.engine.list())
		}

		c.awaitNetworks(other)
		other.awaitOnlyHosts(other.status().Host)
	})
}

func TestInterruptReset(t *testing.T) {
	steps := append([]string{"resetting this host", "removed the kernel objects of this host"}, lastSteps...)

	atEachStep(t, steps, func(t *testing.T, i interruption) {
		c := newSharedCluster(t, 2, true)
		other := c.hosts[0]
		h := c.hosts[1]
		was := h.status().Host

		i.run(h, "reset")
		h.mustCommand("reset")

		h.awaitNewIdentity(was, other)
		c.awaitNetworks(h)
		c.awaitNetworks(other)
		other.awaitOnlyHosts(other.status().Host, h.status().Host)
	})
}

func TestInterruptNodeRemoval(t *testing.T) {
	atEachStep(t, []string{"removing a host from the cluster", "host removed from the cluster"}, func(t *testing.T, i interruption) {
		c := newSharedCluster(t, 2, true)
		h := c.hosts[0]
		c.hosts[1].stop()

		i.run(h, "node rm host2 --dead --force")
		h.mustCommand("node rm host2 --dead --force")

		c.awaitNetworks(h)
		h.awaitOnlyHosts(h.status().Host)
	})
}

var rebuildSteps = []string{"replacing the Raft log", "wrote the new Raft log", "rebuilt the cluster state"}

// repeatRebuild repeats recover or restore, which must either rebuild the cluster state or say that this has happened.
func (h *host) repeatRebuild(line string) {
	h.t.Helper()

	h.await("the rebuild is complete", func() bool {
		err := h.command(line)
		if err == nil || strings.Contains(err.Error(), "an earlier rebuild has completed") {
			return true
		}
		if !isTransient(err) && !strings.Contains(err.Error(), "still has a leader") {
			h.t.Fatalf("isthmus %s: %v", line, err)
		}
		return false
	})
}

func TestInterruptRecover(t *testing.T) {
	atEachStep(t, rebuildSteps, func(t *testing.T, i interruption) {
		c := newSharedCluster(t, 2, false)
		h := c.hosts[1]
		id := h.status().Host
		leases := fmt.Sprint(slices.Collect(h.clusterState().Leases.OfHost(id)))

		c.hosts[0].stop()
		h.await("it has no leader", func() bool { return !h.status().Ledger.Reachable })

		i.run(h, "recover --force")
		h.repeatRebuild("recover --force")
		h.mustCommand("node rm host1 --dead --force")

		c.awaitNetworks(h)
		h.awaitOnlyHosts(id)

		if now := fmt.Sprint(slices.Collect(h.clusterState().Leases.OfHost(id))); now != leases {
			t.Errorf("the host had the leases %s, and has %s", leases, now)
		}
	})
}

func TestInterruptRestore(t *testing.T) {
	atEachStep(t, rebuildSteps, func(t *testing.T, i interruption) {
		c := newSharedCluster(t, 2, false)
		h := c.hosts[0]
		backup := filepath.Join(t.TempDir(), "backup")
		h.mustCommand("backup " + backup)
		former := h.clusterState().Hosts

		for _, lost := range c.hosts {
			lost.stop()
			if err := membership.ResetOffline(t.Context(), lost.kernel, lost.cfg.State); err != nil {
				t.Fatal(err)
			}
		}
		for _, reinstalled := range c.hosts {
			reinstalled.start()
			reinstalled.awaitUp()
		}

		i.run(h, "restore --force "+backup)
		h.repeatRebuild("restore --force " + backup)

		for id := range former {
			h.mustCommand("node rm --dead --force " + string(id))
		}

		c.awaitNetworks(h)
		c.awaitNetworks(c.hosts[1])
		h.awaitOnlyHosts(h.status().Host, c.hosts[1].status().Host)
	})
}

func TestInterruptRotation(t *testing.T) {
	steps := []string{
		"the other hosts have stored the new cluster key",
		"switching to the new cluster key",
		"rotated the cluster key; offline hosts can still rejoin with the previous key",
	}

	atEachStep(t, steps, func(t *testing.T, i interruption) {
		c := newSharedCluster(t, 2, false)
		h := c.hosts[0]
		other := c.hosts[1]
		before := h.key()

		i.run(h, "key rotate")
		h.mustCommand("key rotate")

		other.await("both hosts have the same new key", func() bool {
			key := h.key()
			return key != "" && key != before && key == other.key() && !h.hasPendingKey() && !other.hasPendingKey()
		})
		other.awaitAlive(2)
		c.awaitNetworks(other)
	})
}

func TestInterruptAdopt(t *testing.T) {
	steps := []string{"checking that the original machine is off", "this machine took over the identity of the host whose state it has"}

	atEachStep(t, steps, func(t *testing.T, i interruption) {
		h := newHosts(t, 1, "")[0]

		// The host first reports another machine, and then its real one. If the real machine has no ID, as in a
		// container, the other machine must not have one either, so that the cluster compares the MAC addresses.
		here := environment.ReadMachine("02:00:00:00:00:01")
		known := cluster.Machine{UUID: "old", MAC: "02:00:00:00:00:ff"}
		if here.ID != "" {
			known.ID = "old"
		}

		original := map[string]cluster.Machine{"Known": known, "Here": here}
		if err := errors.Join(os.Mkdir(h.cfg.State, 0o700), disk.WriteJSON(filepath.Join(h.cfg.State, "machine"), original)); err != nil {
			t.Fatal(err)
		}

		h.start()
		h.awaitUp()
		h.createNetwork(id64("01"), "10.1.0.0/16")
		id := h.status().Host
		h.stop()

		if err := os.Remove(filepath.Join(h.cfg.State, "machine")); err != nil {
			t.Fatal(err)
		}

		h.start()
		h.awaitSocket()
		h.await("it is rejected as a clone", func() bool { return h.status().Ledger.Refused == cluster.Clone })

		// A canceled query for the original must not count as proof that the original is off.
		canceled, cancel := context.WithCancel(t.Context())
		cancel()

		n, _ := h.gate.Current()
		if _, err := n.ledger.Adopt(canceled); err == nil {
			t.Error("a canceled adoption succeeds")
		}

		i.run(h, "adopt")
		h.mustCommand("adopt")

		h.awaitUp()
		h.awaitOnlyHosts(id)
	})
}

// TestInterruptedErasure checks that a new identity inherits nothing from a state that was only partly deleted.
func TestInterruptedErasure(t *testing.T) {
	t.Parallel()
	h := startKeyedCluster(t, 1)[0]
	was := h.status()
	h.stop()

	if err := errors.Join(stored.Discard(h.cfg.State), os.RemoveAll(filepath.Join(h.cfg.State, "raft"))); err != nil {
		t.Fatal(err)
	}

	h.start()
	h.awaitUp()

	if now := h.status(); now.Host == was.Host || now.Cluster != "" || len(now.Networks) > 0 {
		t.Errorf("the host kept a part of its state: %+v", now)
	}
}
