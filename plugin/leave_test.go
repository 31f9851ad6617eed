package plugin

import (
	"context"
	"fmt"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"sync"
	"testing"

	"github.com/isthmus-net/isthmus/driver/kernel"
	"github.com/isthmus-net/isthmus/internal/cluster"
	"github.com/isthmus-net/isthmus/internal/ledger"
	"github.com/isthmus-net/isthmus/internal/problem"
	"github.com/isthmus-net/isthmus/plugin/cli"
	"github.com/isthmus-net/isthmus/plugin/membership"
	"github.com/isthmus-net/isthmus/plugin/report"
)

// TestReset checks that a reset is rejected while containers are attached, and that a forced reset removes everything
// and gives the host a new identity.
func TestReset(t *testing.T) {
	t.Parallel()
	hosts := newHosts(t, 2, "a secret of the cluster")
	for _, h := range hosts {
		h.start()
		h.awaitUp()
	}
	h := hosts[1]
	h.awaitAlive(2)
	h.createNetwork(id64("01"), "10.32.0.0/16")
	pool := h.call("IpamDriver.RequestPool", map[string]any{"AddressSpace": "isthmus", "Pool": "10.32.0.0/16"})["PoolID"].(string)
	h.startContainer(id64("01"), pool, id64("e1"))
	old := h.status().Host
	if _, err := runCommand(t, "--socket", h.cfg.Socket, "reset"); err == nil || !strings.Contains(err.Error(), "attached") {
		t.Errorf("reset with a container: %v", err)
	}
	if _, err := runCommand(t, "--socket", hosts[0].cfg.Socket, "reset"); err == nil || !strings.Contains(err.Error(), "only voter") {
		t.Errorf("reset of the voter: %v", err)
	}
	out, err := runCommand(t, "--socket", h.cfg.Socket, "reset", "--force")
	if err != nil || out != "This host was reset and has a new identity.\n" {
		t.Fatalf("reset --force: %v\n%s", err, out)
	}
	if s := h.status(); !s.Ready || s.Host == old {
		t.Errorf("it answered before there is a new host: %+v", s)
	}
	h.await("is a new host", func() bool { s := h.status(); return s.Ready && s.Host != old && s.Cluster != "" && s.Ledger.Fresh })
	if text := h.kernel.String(); strings.Contains(strings.ReplaceAll(text, "sandbox", ""), "link is-") && !strings.HasPrefix(text, "sandbox") {
		t.Errorf("left in the kernel:\n%s", text)
	}
	if s := h.status(); len(s.Networks) != 0 || s.Endpoints != 0 {
		t.Errorf("the new host has networks: %+v", s.Networks)
	}
	// The cluster releases everything that the old identity held.
	hosts[0].await("the cluster dropped the network", func() bool {
		var pools []report.Pool
		hosts[0].get("ipam", &pools)
		return len(pools) == 0
	})
}

// threeVoters starts a cluster of three hosts and waits until all of them see three healthy voters.
func threeVoters(t *testing.T) []*host {
	hosts := newHosts(t, 3, "a secret of the cluster")
	for _, h := range hosts {
		h.start()
		h.awaitUp()
	}
	hosts[0].createNetwork(id64("01"), "10.32.0.0/16")
	for _, h := range hosts {
		h.await("knows three voters", func() bool { st := h.status().Ledger; return st.Reachable && st.Quorum.Reachable == 3 })
	}
	return hosts
}

// TestResetVoters resets two voters at the same time. Each reset must either hand over the voter role before it
// returns, or be rejected.
func TestResetVoters(t *testing.T) {
	t.Parallel()
	hosts := threeVoters(t)
	var resets sync.WaitGroup
	var gone [2]cluster.HostID
	for i, h := range hosts[:2] {
		id := h.status().Host
		resets.Go(func() {
			if _, err := runCommand(t, "--socket", h.cfg.Socket, "reset"); err == nil {
				gone[i] = id
			} else if !strings.Contains(err.Error(), "voter") {
				t.Errorf("%s: %v", h.cfg.Name, err)
			}
		})
	}
	resets.Wait()
	if gone == [2]cluster.HostID{} {
		t.Error("both were refused")
	}
	rest := hosts[2]
	rest.await("has a leader, and no voter that was reset", func() bool {
		st := rest.status().Ledger
		return st.Reachable && !slices.ContainsFunc(st.Voters, func(v ledger.Server) bool { return slices.Contains(gone[:], v.Host) })
	})
}

// TestResetWithFailedVoter checks that the cluster remains usable if one of three voters is reset while another is
// down.
func TestResetWithFailedVoter(t *testing.T) {
	t.Parallel()
	hosts := threeVoters(t)
	hosts[2].stop()
	hosts[0].await("misses a voter", func() bool { st := hosts[0].status().Ledger; return st.Reachable && st.Quorum.Reachable == 2 })
	if _, err := runCommand(t, "--socket", hosts[0].cfg.Socket, "reset"); err != nil {
		t.Fatal(err)
	}
	hosts[0].stop()
	hosts[1].createNetwork(id64("02"), "10.33.0.0/16")
}

// TestResetWithCorruptState checks that a host reports corrupt state and can still be reset.
func TestResetWithCorruptState(t *testing.T) {
	t.Parallel()
	h := newHosts(t, 1, "")[0]
	h.start()
	h.awaitUp()
	h.createNetwork(id64("01"), "10.32.0.0/16")
	h.await("has a device", func() bool { return h.kernel.String() != "" })
	h.stop()
	if err := os.WriteFile(filepath.Join(h.cfg.State, "identity"), []byte("garbage"), 0o600); err != nil {
		t.Fatal(err)
	}
	h.start()
	h.await("says what is wrong", func() bool {
		_, err := cli.Connect(context.Background(), h.cfg.Socket)
		if err != nil {
			return false
		}
		s := h.status()
		return len(s.Problems) == 1 && strings.Contains(s.Problems[0].Cause, "isthmus reset")
	})
	if _, err := runCommand(t, "--socket", h.cfg.Socket, "reset"); err == nil || !strings.Contains(err.Error(), "--force") {
		t.Errorf("reset without --force: %v", err)
	}
	if out, err := runCommand(t, "--socket", h.cfg.Socket, "reset", "--force"); err != nil {
		t.Errorf("reset --force: %v\n%s", err, out)
	}
	h.awaitUp()
	if s := h.status(); len(s.Networks) != 0 || len(s.Problems) != 0 || h.kernel.String() != "" {
		t.Errorf("after the reset: %+v\n%s", s, h.kernel)
	}
}

// TestResetOffline checks that a reset without a running plugin clears the kernel and the state directory.
func TestResetOffline(t *testing.T) {
	t.Parallel()
	hosts := newHosts(t, 1, "a secret of the cluster")
	h := hosts[0]
	h.start()
	h.awaitUp()
	h.createNetwork(id64("01"), "10.32.0.0/16")
	h.await("has a device", func() bool { return h.kernel.String() != "" })
	h.stop()
	if err := membership.ResetOffline(context.Background(), h.kernel, h.cfg.State); err != nil {
		t.Fatal(err)
	}
	if text := h.kernel.String(); text != "" {
		t.Errorf("left in the kernel:\n%s", text)
	}
	if entries, err := filepath.Glob(filepath.Join(h.cfg.State, "*")); err != nil || len(entries) != 0 {
		t.Errorf("left on disk: %v, %v", entries, err)
	}
}

func (h *host) awaitProblem(code problem.Code) {
	h.t.Helper()
	h.await("says "+string(code), func() bool { _, ok := problem.Find(h.status().Problems, code); return ok })
}

// TestRecoverySafetyChecks checks that, without --force, the commands that treat a host as lost fail while that host's
// machine responds or while the local host is isolated.
func TestRecoverySafetyChecks(t *testing.T) {
	t.Parallel()
	hosts := newHosts(t, 2, "a secret of the cluster")
	for i, h := range hosts {
		h.start()
		h.awaitUp()
		h.createNetwork(id64(fmt.Sprint("0", i)), "10.32.0.0/16")
	}
	voter, h := hosts[0], hosts[1]
	run := func(line string) error {
		_, err := runCommand(t, append([]string{"--socket", h.cfg.Socket}, strings.Fields(line)...)...)
		return err
	}
	refused := func(why string, lines ...string) {
		t.Helper()
		for _, line := range lines {
			if err := run(line); err == nil || !strings.Contains(err.Error(), why) || !strings.Contains(err.Error(), "--force") {
				t.Errorf("isthmus %s: %v, want it refused with %q", line, err, why)
			}
		}
	}
	refused("host1 is still running", "node rm host1 --dead")

	voter.stop()
	h.awaitProblem(problem.PluginOff)
	h.awaitProblem(problem.VotersAway)
	backup := filepath.Join(t.TempDir(), "backup")
	if err := run("backup " + backup); err != nil {
		t.Fatal(err)
	}
	refused("host1 is still running", "recover", "restore "+backup)

	h.kernel.SetDevice(kernel.Device{Name: "eth0", Kind: "device", MTU: 1500, Up: true})
	refused("this host has lost connectivity", "recover", "restore "+backup)
	_, err := h.tryOnce("IpamDriver.RequestPool", map[string]any{"AddressSpace": "isthmus", "Pool": "10.33.0.0/16"})
	st := h.status()
	if causes, _ := problem.Causes(st.Problems); len(causes) != 1 || causes[0].Code != problem.LinkDown {
		t.Errorf("without a cable: %v", causes)
	}
	if said := fmt.Sprint(err, st.Problems, st.Ledger.Error); err == nil || strings.Contains(said, "isthmus recover") {
		t.Errorf("without a cable: %s", said)
	}
	if st.Ledger.Gen != 1 {
		t.Fatalf("generation %d after refusals", st.Ledger.Gen)
	}

	if err := run("recover --force"); err != nil || h.status().Ledger.Gen != 2 {
		t.Errorf("recover --force: %v, generation %d", err, h.status().Ledger.Gen)
	}
	if err := run("node rm host1 --dead --force"); err != nil {
		t.Error(err)
	}
}
