//go:build e2e

package e2e

import (
	"encoding/json"
	"errors"
	"fmt"
	"io"
	"math/rand/v2"
	"net/netip"
	"os"
	"os/exec"
	"path/filepath"
	"slices"
	"testing"
	"time"
)

// treeRelease is the release whose leader sends entries to 32 followers, the parents, which relay them to all other followers.
const treeRelease = "ab21344"

// parentAccessor is added to the source of treeRelease, so that a host can report its parent.
const parentAccessor = `package ledger

import "net/netip"

func (l *Ledger) Parent() netip.AddrPort { at, _ := l.client.Parent(); return at }
`

// buildLedgerHosts builds testdata/ledgerhost from the unpacked source of treeRelease and from the current tree.
func buildLedgerHosts(t *testing.T, source string) (old, current string) {
	t.Helper()
	const pkg = "e2e/testdata/ledgerhost"
	if err := errors.Join(
		os.CopyFS(filepath.Join(source, pkg), os.DirFS(filepath.Join("..", pkg))),
		os.WriteFile(filepath.Join(source, "internal/ledger/parent.go"), []byte(parentAccessor), 0o600),
	); err != nil {
		t.Fatal(err)
	}
	build := func(root string) string {
		program := filepath.Join(t.TempDir(), "ledgerhost")
		cmd := exec.CommandContext(t.Context(), "go", "build", "-o", program, "./"+pkg)
		cmd.Dir = root
		if out, err := cmd.CombinedOutput(); err != nil {
			t.Fatalf("build %s in %s: %v: %s", pkg, root, err, out)
		}
		return program
	}
	return build(source), build("..")
}

// ledgerHost is a process of testdata/ledgerhost.
type ledgerHost struct {
	t       *testing.T
	name    string
	address netip.AddrPort
	args    []string
	cmd     *exec.Cmd
	in      io.WriteCloser
	out     *json.Decoder
}

type ledgerReply struct {
	Status struct {
		Role             string
		Fresh, Reachable bool
		Index            uint64
		Quorum           struct{ Reachable int }
	}
	Leads     bool
	Parent    netip.AddrPort
	Committed uint64
}

func (h *ledgerHost) start(program string) {
	h.t.Helper()
	h.cmd = exec.Command(program, h.args...)
	in, inErr := h.cmd.StdinPipe()
	out, outErr := h.cmd.StdoutPipe()
	if err := errors.Join(inErr, outErr, h.cmd.Start()); err != nil {
		h.t.Fatal(err)
	}
	h.in, h.out = in, json.NewDecoder(out)
}

func (h *ledgerHost) stop() {
	h.in.Close()
	_ = h.cmd.Wait()
}

func (h *ledgerHost) kill() {
	if h.cmd.Process != nil {
		_ = h.cmd.Process.Kill()
		_ = h.cmd.Wait()
	}
}

// await repeats a request until the reply satisfies ok.
func (h *ledgerHost) await(request, what string, within time.Duration, ok func(ledgerReply) bool) (reply ledgerReply) {
	h.t.Helper()
	eventually(h.t, within, func() error {
		if reply = h.ask(request); !ok(reply) {
			return fmt.Errorf("%s: wait until %s: %+v", h.name, what, reply)
		}
		return nil
	})
	return reply
}

func (h *ledgerHost) ask(request string) (reply ledgerReply) {
	h.t.Helper()
	_, err := fmt.Fprintln(h.in, request)
	if err = errors.Join(err, h.out.Decode(&reply)); err != nil {
		h.t.Fatalf("%s: %v", h.name, err)
	}
	return reply
}

func (h *ledgerHost) awaitJoined() {
	h.t.Helper()
	h.await("status", "it has joined", time.Minute, func(r ledgerReply) bool { return r.Status.Fresh && r.Status.Reachable })
}

// upgradesRelayTree upgrades a cluster of treeRelease that is large enough for its leader to assign parents. Every host receives
// every change at each stage. source is the unpacked release.
func upgradesRelayTree(t *testing.T, source string) {
	old, current := buildLedgerHosts(t, source)
	loopback := netip.AddrFrom4([4]byte{127, byte(1 + rand.IntN(250)), byte(rand.IntN(250)), 1})
	var hosts []*ledgerHost
	add := func(program string) *ledgerHost {
		h := &ledgerHost{t: t, name: fmt.Sprint("host", len(hosts)+1), address: netip.AddrPortFrom(loopback, uint16(20000+len(hosts)))}
		if h.args = []string{t.TempDir(), h.name, h.address.String()}; len(hosts) > 0 {
			h.args = append(h.args, hosts[0].address.String())
		}
		hosts = append(hosts, h)
		h.start(program)
		t.Cleanup(h.kill)
		return h
	}
	change := func() uint64 {
		return hosts[0].await("change", "a change is committed", time.Minute, func(r ledgerReply) bool { return r.Committed > 0 }).Committed
	}
	allReceive := func(stage string) {
		t.Helper()

		// A host whose stream delivers nothing reconnects after 10 s, and then gets the change anyway. That timer may be about
		// to expire at the first change, but not at the second.
		for range 2 {
			index, began := change(), time.Now()
			for _, h := range hosts {
				h.await("status", "it has the change", 5*time.Second, func(r ledgerReply) bool { return r.Status.Index >= index })
			}

			took := time.Since(began).Round(time.Millisecond)
			if took > 8*time.Second {
				t.Errorf("%s: the change may have arrived only because an idle stream timed out", stage)
			}

			t.Logf("%s: %d hosts had the change after %v", stage, len(hosts), took)
		}
	}
	find := func(match func(ledgerReply) bool) []*ledgerHost {
		return slices.DeleteFunc(slices.Clone(hosts), func(h *ledgerHost) bool { return !match(h.ask("status")) })
	}
	hasParent := func(r ledgerReply) bool { return r.Parent.IsValid() }

	add(old)
	change()
	for len(hosts) < 7 {
		add(old).awaitJoined()
	}
	hosts[0].await("status", "there are five voters", time.Minute, func(r ledgerReply) bool { return r.Status.Quorum.Reachable == 5 })
	for len(hosts) < 5+32 || len(find(hasParent)) < 8 {
		if add(old).awaitJoined(); len(hosts) > 80 {
			t.Fatal("the old leader assigns too few parents")
		}
	}
	allReceive("all hosts are old")
	add(current).awaitJoined()
	allReceive("a new follower joined the old leader")

	for how, end := range map[string]func(*ledgerHost){"stopped": (*ledgerHost).stop, "killed": (*ledgerHost).kill} {
		children := find(hasParent)
		if len(children) == 0 {
			t.Fatal("no host has a parent any more")
		}
		at := children[0].ask("status").Parent
		parent := hosts[slices.IndexFunc(hosts, func(h *ledgerHost) bool { return h.address == at })]
		end(parent)
		parent.start(current)
		allReceive("a parent was " + how + " and upgraded")
	}

	// An old host may take the place of a voter that is being upgraded.
	upgraded := map[*ledgerHost]bool{}
	eventually(t, 2*time.Minute, func() error {
		for _, h := range find(func(r ledgerReply) bool { return r.Status.Role == "voter" }) {
			if !upgraded[h] {
				h.stop()
				h.start(current)
				h.awaitJoined()
				upgraded[h] = true
			}
		}
		if leaders := find(func(r ledgerReply) bool { return r.Leads }); len(leaders) != 1 || !upgraded[leaders[0]] {
			return errors.New("no upgraded host leads")
		}
		return nil
	})
	for _, h := range hosts {
		h.await("status", "it follows the new leader directly", time.Minute, func(r ledgerReply) bool { return r.Status.Reachable && !hasParent(r) })
	}
	allReceive("the leader is new")
}
