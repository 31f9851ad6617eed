package plugin

import (
	"crypto/ed25519"
	"net/netip"
	"os"
	"path/filepath"
	"strings"
	"testing"

	"github.com/isthmus-net/isthmus/internal/cluster"
	"github.com/isthmus-net/isthmus/internal/problem"
	"github.com/isthmus-net/isthmus/internal/transport"
	"github.com/isthmus-net/isthmus/plugin/config"
)

// startKeylessCluster gives n hosts the state of a cluster that an earlier release has bootstrapped without a key.
func startKeylessCluster(t *testing.T, n int) []*host {
	t.Helper()

	hosts := startKeyedCluster(t, n)
	for _, h := range hosts {
		h.await("knows all members", func() bool { i, _ := h.gate.Current(); return len(i.ledger.State().Hosts) == n })
	}

	for _, h := range hosts {
		h.stop()
		h.cfg.Secret = nil

		if err := os.Remove(filepath.Join(h.cfg.State, config.KeyCopy)); err != nil {
			t.Fatal(err)
		}
	}

	for _, h := range hosts {
		h.start()
	}
	for _, h := range hosts {
		h.awaitUp()
		h.awaitAlive(n)
	}

	return hosts
}

func (h *host) mustRun(args ...string) {
	h.t.Helper()

	if out, err := runCommand(h.t, append([]string{"--socket", h.cfg.Socket}, args...)...); err != nil {
		h.t.Fatalf("%s: %v: %v: %s", h.cfg.Name, args, err, out)
	}
}

// trustsAll is the view of a machine that connects to any host.
type trustsAll struct{ transport.OpenCluster }

func (trustsAll) Knows(cluster.HostID) bool { return true }

// accepts reports whether the host accepts a connection from a machine with the given identity and no key.
func (h *host) accepts(identity ed25519.PrivateKey) bool {
	h.t.Helper()

	machine, err := transport.Listen(transport.Config{Address: netip.MustParseAddrPort("127.0.1.9:0"), Identity: identity, Cluster: trustsAll{}, Log: quiet()})
	if err != nil {
		h.t.Fatal(err)
	}

	ended := make(chan error)
	go func() { ended <- machine.Run(h.t.Context()) }()
	h.t.Cleanup(func() { <-ended })

	state, _ := machine.CheckPort(h.t.Context(), h.status().Address)

	return state == transport.PortOpen
}

// TestGeneratedKey checks that a first host generates a key, that a second host needs it, and that a reset keeps it.
func TestGeneratedKey(t *testing.T) {
	t.Parallel()

	hosts := newHosts(t, 2, "")
	first, second := hosts[0], hosts[1]

	first.start()
	first.awaitUp()
	first.createNetwork(id64("01"), "10.1.0.0/16")

	second.start()
	second.awaitSocket()

	_, err := second.create(id64("01"), "10.1.0.0/16", nil, nil)
	if err == nil || !strings.Contains(err.Error(), "isthmus invite") {
		t.Errorf("create a network with JOIN and no key: %v", err)
	}
	if s := second.status(); s.Ready || s.Problems[0].Code != problem.KeyNeeded {
		t.Errorf("with JOIN and no key: ready %t, problems %v", s.Ready, s.Problems)
	}
	if s := first.status(); !s.HasKey || len(s.Problems) > 0 || len(s.Members) != 1 {
		t.Errorf("the first host: key %t, problems %v, members %v", s.HasKey, s.Problems, s.Members)
	}

	second.stop()
	second.cfg.Secret = config.Secret(first.key())
	second.start()
	second.awaitUp()
	first.awaitAlive(2)

	second.mustRun("key", "rotate")
	first.await("has the new key", func() bool { return first.key() == second.key() })

	first.mustRun("reset", "--force")
	if first.key() != second.key() {
		t.Error("the reset has changed the key")
	}
}

// TestOnlyMemberGetsKey checks that a cluster of one host needs no command to get a key.
func TestOnlyMemberGetsKey(t *testing.T) {
	t.Parallel()

	if s := startKeylessCluster(t, 1)[0].status(); !s.HasKey || len(s.Problems) > 0 || len(s.Networks) != 1 {
		t.Errorf("key %t, problems %v, networks %v", s.HasKey, s.Problems, s.Networks)
	}
}

// TestKeylessCluster checks that a cluster without a key is closed, and that it gets a key while a member is offline.
func TestKeylessCluster(t *testing.T) {
	t.Parallel()

	hosts := startKeylessCluster(t, 4)
	first, offline, leaving := hosts[0], hosts[2], hosts[3]
	running, _ := first.gate.Current()
	member, _ := offline.gate.Current()
	_, stranger, _ := ed25519.GenerateKey(nil)

	wantClosed := func(step string) {
		t.Helper()

		if first.accepts(stranger) || !first.accepts(member.identity) {
			t.Errorf("%s: accepts a stranger %t, a member %t", step, first.accepts(stranger), first.accepts(member.identity))
		}
	}

	if _, found := problem.Find(first.status().Problems, problem.ClusterKeyless); !found {
		t.Errorf("problems: %v", first.status().Problems)
	}
	if _, err := runCommand(t, "--socket", first.cfg.Socket, "invite"); err == nil || !strings.Contains(err.Error(), "isthmus key rotate") {
		t.Errorf("invite: %v", err)
	}
	if running.ledger.Admit(cluster.HostIDOf(stranger.Public().(ed25519.PublicKey))) == nil {
		t.Error("gossip admits a stranger")
	}

	wantClosed("without a key")

	if _, err := runCommand(t, "--socket", leaving.cfg.Socket, "reset"); err == nil || !strings.Contains(err.Error(), "no cluster key") {
		t.Errorf("reset: %v", err)
	}

	first.await("forgets the host that has left", func() bool { return len(first.status().Members) == 3 })

	offline.stop()
	first.awaitAlive(2)
	first.mustRun("key", "rotate")
	wantClosed("with the first key")

	offline.start()
	offline.awaitSocket()

	for _, h := range hosts[:3] {
		h.await("has the key", func() bool { return h.key() != "" && h.key() == first.key() })
	}
	for _, h := range hosts[:3] {
		h.awaitAlive(3)

		if p, found := problem.Find(h.status().Problems, problem.ClusterKeyless); found {
			t.Errorf("%s: %s", h.cfg.Name, p)
		}
	}
}
