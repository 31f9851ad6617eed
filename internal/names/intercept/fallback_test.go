//go:build kernel

package intercept

import (
	"os"
	"os/exec"
	"strings"
	"testing"
	"time"

	"github.com/isthmus-net/isthmus/internal/sandbox"
)

const patience = 30 * time.Second

// stall stops the heartbeats of the fallback, and returns a function that resumes them.
func stall(s *Sockets) (resume func()) {
	f := s.redirect.(*fallback)

	close(f.stop)
	f.running.Wait()
	f.stop = make(chan struct{})

	return func() { f.running.Go(f.keepAlive) }
}

// TestStalledFallback checks that Docker's resolver answers while the plugin is stalled, and only then.
func TestStalledFallback(t *testing.T) {
	useFallback(t)

	ns := dockerSandbox(t)
	steady := dial(t, ns, "udp")
	s := open(t, ns)

	resume := stall(s)
	awaitAnswers(t, ns, steady, "docker", patience)

	resume()
	awaitAnswers(t, ns, steady, "isthmus", patience)

	// The heartbeats must outlast the element that the first heartbeat has added.
	for end := time.After(stallLimit + time.Second); ; {
		select {
		case <-end:
			return
		case <-time.After(100 * time.Millisecond):
			awaitAnswers(t, ns, steady, "isthmus", 0)
		}
	}
}

// TestOwnRuleset checks that a container can save, restore and replace its ruleset, and that its rules see no heartbeats.
func TestOwnRuleset(t *testing.T) {
	useFallback(t)

	ns := dockerSandbox(t)
	steady := dial(t, ns, "udp")

	nft(t, ns, "table ip own { chain out { type filter hook output priority raw; ip saddr 127.0.0.12 counter; }\n}")
	original := listRuleset(t, ns)

	open(t, ns)

	saved := listRuleset(t, ns)
	if !strings.Contains(saved, "counter packets 0") {
		t.Errorf("a rule of the container has seen a heartbeat:\n%s", saved)
	}

	const dropHeartbeats = "table ip own { chain out { ip saddr 127.0.0.12 drop; }\n}"

	for _, rules := range []string{saved, original, original + dropHeartbeats} {
		nft(t, ns, "flush ruleset\n"+rules)
		awaitAnswers(t, ns, steady, "isthmus", patience)
	}
}

// TestLeftoverTable checks that the plugin replaces a table with other rules, and deletes the table when it stops.
func TestLeftoverTable(t *testing.T) {
	useFallback(t)

	ns := dockerSandbox(t)
	nft(t, ns, "table ip isthmus { chain queries { type filter hook input priority 300; drop; }\n}")

	s := open(t, ns)
	awaitAnswers(t, ns, dial(t, ns, "udp"), "isthmus", 0)

	if err := s.Close(); err != nil {
		t.Fatal(err)
	}

	if left := listRuleset(t, ns); strings.Contains(left, "isthmus") {
		t.Errorf("the table remains:\n%s", left)
	}
}

func listRuleset(t *testing.T, ns *os.File) string {
	t.Helper()

	var out []byte
	err := sandbox.Enter(int(ns.Fd()), func() (err error) {
		out, err = exec.Command("nft", "list", "ruleset").Output()
		return err
	})
	if err != nil {
		t.Fatal(err)
	}

	return string(out)
}
