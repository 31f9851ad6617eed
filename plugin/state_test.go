package plugin

import (
	"fmt"
	"os"
	"os/exec"
	"path/filepath"
	"slices"
	"strings"
	"testing"

	"github.com/isthmus-net/isthmus/internal/cluster"
	"github.com/isthmus-net/isthmus/internal/problem"
	"github.com/isthmus-net/isthmus/plugin/cli"
	"github.com/isthmus-net/isthmus/plugin/config"
	"github.com/isthmus-net/isthmus/plugin/disk"
	"github.com/isthmus-net/isthmus/plugin/report"
	"github.com/isthmus-net/isthmus/plugin/stored"
)

// TestKeyOutlivesUpgrade checks that a host started without a key uses its stored copy and reports this, and that a
// reset deletes the copy.
func TestKeyOutlivesUpgrade(t *testing.T) {
	t.Parallel()
	h := newHosts(t, 1, "a secret of the cluster")[0]
	h.start()
	h.awaitUp()
	h.stop()
	h.cfg.Secret = nil
	h.start()
	h.awaitUp()
	if s := h.status(); !s.HasKey || len(s.Problems) != 1 || s.Problems[0].Code != problem.KeyKept {
		t.Errorf("encrypted: %t; problems: %v", s.HasKey, s.Problems)
	}
	old := h.status().Host
	if _, err := runCommand(t, "--socket", h.cfg.Socket, "reset"); err != nil {
		t.Fatal(err)
	}
	h.await("is a new host with a generated key", func() bool {
		s := h.status()
		return s.Ready && s.Host != old && h.key() != "a secret of the cluster" && len(s.Problems) == 0 // at first, status reports that it is starting
	})
}

// restartWith restarts the host with the secrets that the given settings currently yield.
func (h *host) restartWith(s config.Settings) {
	h.t.Helper()
	h.stop()
	s.NodeName, s.State = h.cfg.Name, h.cfg.State
	c, err := s.Check()
	if err != nil {
		h.t.Fatal(err)
	}
	h.cfg.Secret, h.cfg.KeyFile, h.cfg.Passwords, h.cfg.PasswordFile, h.cfg.BGP, h.cfg.Recheck = c.Secret, c.KeyFile, c.Passwords, c.PasswordFile, c.BGP, s.Check
	h.start()
	h.await("listens", func() bool {
		_, err := cli.Connect(h.t.Context(), h.cfg.Socket)
		return err == nil
	})
}

// runRemedy waits for a problem, runs the command of its remedy with the given input, and waits until the host is ready
// and the problem is resolved.
func (h *host) runRemedy(code problem.Code, ready bool, input string) {
	h.t.Helper()
	var p problem.Problem
	h.await("has "+string(code), func() (found bool) {
		s := h.status()
		p, found = problem.Find(s.Problems, code)
		return found && s.Ready == ready
	})
	sh := exec.CommandContext(h.t.Context(), "sh", "-c", p.Run)
	sh.Stdin = strings.NewReader(input)
	if out, err := sh.CombinedOutput(); err != nil {
		h.t.Fatalf("%s: %v: %s", p.Run, err, out)
	}
	h.await("is rid of "+string(code), func() bool {
		s := h.status()
		_, found := problem.Find(s.Problems, code)
		return s.Ready && !found
	})
}

// TestKeyFileMissing checks that a host uses its stored copy if the key file is missing, and waits for the file if it
// has no copy.
func TestKeyFileMissing(t *testing.T) {
	t.Parallel()
	const key = "a secret of the cluster"
	h, file := newHosts(t, 1, "")[0], filepath.Join(t.TempDir(), "the key")
	h.restartWith(config.Settings{KeyFile: file})
	h.await("waits for its key", func() bool {
		_, found := problem.Find(h.status().Problems, problem.KeyGone)
		return found
	})
	if disk.Exists(filepath.Join(h.cfg.State, stored.IdentityFile)) {
		t.Error("the host created an identity although its key is missing")
	}
	h.runRemedy(problem.KeyGone, false, key+"\n")

	if err := os.Remove(file); err != nil {
		t.Fatal(err)
	}
	h.restartWith(config.Settings{KeyFile: file})
	h.runRemedy(problem.FileGone, true, "")
	if b, err := os.ReadFile(file); string(b) != key || !h.status().HasKey {
		t.Errorf("the file has %q, %v; encrypted: %t", b, err, h.status().HasKey)
	}

	if err := os.Chmod(file, 0o644); err != nil {
		t.Fatal(err)
	}
	h.runRemedy(problem.KeyReadable, true, "")
}

// TestPasswordFileMissing checks the same for the BGP password file, and that the copy is deleted when no password is
// configured any more.
func TestPasswordFileMissing(t *testing.T) {
	h, file := newHosts(t, 1, "")[0], filepath.Join(t.TempDir(), "bgp")
	s := config.Settings{BGPPasswordFile: file, BGPAS: "65001", BGPPeers: fmt.Sprintf("127.0.1.9 as=65000 port=%d", freePort(t))}
	h.restartWith(s)
	h.runRemedy(problem.PasswordGone, false, "correct-horse\n")

	if err := os.Remove(file); err != nil {
		t.Fatal(err)
	}
	h.restartWith(s)
	if got := h.cfg.BGP.Peers[0].Password; got != "correct-horse" {
		t.Errorf("the password is %q", string(got))
	}
	h.runRemedy(problem.FileGone, true, "")

	h.restartWith(config.Settings{})
	h.awaitUp()
	if disk.Exists(filepath.Join(h.cfg.State, config.PasswordCopy)) {
		t.Error("it keeps a password that it has no use for")
	}
}

// TestPasswordFileEmpty checks that a file without a password is reported, unlike the default mount /dev/null.
func TestPasswordFileEmpty(t *testing.T) {
	h, file := newHosts(t, 1, "")[0], filepath.Join(t.TempDir(), "bgp")
	peers := fmt.Sprintf("127.0.1.9 as=65000 port=%d", freePort(t))

	for _, c := range []struct {
		file, text, peers string
		isReported        bool
	}{
		{file, "", peers, true},
		{file, " \n", peers, true},
		{file, "correct-horse\n", peers, false},
		{file, "", "", false},
		{os.DevNull, "", peers, false},
	} {
		if err := os.WriteFile(file, []byte(c.text), 0o600); err != nil {
			t.Fatal(err)
		}

		h.restartWith(config.Settings{BGPPasswordFile: c.file, BGPAS: "65001", BGPPeers: c.peers})
		h.awaitUp()

		if _, found := problem.Find(h.status().Problems, problem.PasswordEmpty); found != c.isReported {
			t.Errorf("%+v: reported: %t", c, found)
		}
	}
}

func (h *host) key() string {
	h.t.Helper()
	var k report.Key
	h.get("key", &k)
	return k.Key
}

// TestRotate rotates the key of a running cluster. A member that was offline can rejoin with the previous key, but a
// new host cannot join with it.
func TestRotate(t *testing.T) {
	t.Parallel()
	const secret = "a secret of the cluster"
	hosts := newHosts(t, 4, secret)
	members, newHost := hosts[:3], hosts[3]
	for i, h := range members {
		h.start()
		h.awaitUp()
		h.createNetwork(id64([]string{"01", "02", "03"}[i]), "10.1.0.0/16")
	}
	for _, h := range members {
		h.awaitAlive(3)
	}
	members[2].stop()
	members[0].await("host3 is reported as failed", func() bool {
		return slices.ContainsFunc(members[0].status().Members, func(m cluster.Member) bool { return m.Info.Name == "host3" && m.State == "failed" })
	})

	if out, err := runCommand(t, "--socket", members[0].cfg.Socket, "key", "rotate", "--keep", "10s"); err == nil || !strings.Contains(err.Error()+out, "too short") {
		t.Errorf("hosts have no time to change over: %v: %s", err, out)
	}
	for range 2 { // after the second rotation, both previous keys are valid
		before := members[0].key()
		out, err := runCommand(t, "--socket", members[0].cfg.Socket, "key", "rotate")
		if err != nil || !strings.Contains(out, "host3") {
			t.Fatalf("%v: %s", err, out)
		}
		for _, h := range members[:2] {
			h.awaitUp()
			h.await("it has a new key", func() bool { return h.key() != before && h.status().Rotated != nil })
			h.awaitAlive(2)
		}
		if a, b := members[0].key(), members[1].key(); a != b || a == secret {
			t.Errorf("keys %s and %s", a, b)
		}
	}

	members[2].start()
	members[2].awaitSocket()
	members[2].await("the host that was offline has the new key", func() bool {
		s := members[2].status()
		return s.Ready && members[2].key() == members[0].key()
	})
	for _, h := range members {
		h.awaitAlive(3)
	}
	newHost.start()
	newHost.awaitSocket()
	newHost.await("a new host learns that it has an old key", func() bool {
		return slices.ContainsFunc(newHost.status().Problems, func(p problem.Problem) bool { return strings.Contains(p.Cause, "key") })
	})
	members[0].stop()
	members[0].start() // its settings still contain the original key
	members[0].awaitUp()
	if members[0].key() != members[1].key() {
		t.Error("a restart takes the new key away")
	}
}

// TestRotateAndRestart checks that a host that restarts right after a rotation still renews its WireGuard keys.
func TestRotateAndRestart(t *testing.T) {
	t.Parallel()
	h := newHosts(t, 1, "a secret of the cluster")[0]
	h.start()
	h.awaitUp()
	h.createNetwork(id64("01"), "10.1.0.0/16")
	if out, err := runCommand(t, "--socket", h.cfg.Socket, "key", "rotate"); err != nil {
		t.Fatalf("%v: %s", err, out)
	}
	h.stop()
	h.start()
	h.await("it has new keys", func() bool { return h.kernel.Renewals() > 0 })
}
