package plugin

import (
	"strings"
	"testing"

	"github.com/isthmus-net/isthmus/driver/intent"
	"github.com/isthmus-net/isthmus/internal/problem"
)

// TestRemovedNetworkIsRemembered repeats the original command after a removal, and restarts a host in between.
func TestRemovedNetworkIsRemembered(t *testing.T) {
	t.Parallel()

	hosts := newUpdateCluster(t, 2)
	h, remover := hosts[0], hosts[1]
	h.mustCommand(updateApp + "--skip-tests encrypt=wireguard vip.web=10.1.0.200")

	remove := func() {
		if err := remover.engine.remove(remover.engine.list()[0].ID); err != nil {
			t.Fatal(err)
		}

		for _, h := range hosts {
			h.await("the network is gone", func() bool { return h.options() == "no network" && len(h.engine.list()) == 0 })
		}
	}

	create := func() {
		h.await("it has created app again", func() bool {
			_, err := h.engine.create(sharedNetwork("app", "10.1.0.0/16", "mode=host-gw"))
			return err == nil
		})

		for _, h := range hosts {
			h.await("it reports the loss", func() bool {
				p, _ := problem.Find(h.status().Problems, problem.OptionsLost)
				return p.Run == "isthmus networks update app encrypt=wireguard vip.web=10.1.0.200" && strings.Contains(p.Cause, "removed on host2")
			})
		}

		awaitOptions(hosts, "")
	}

	remove()

	h.stop()
	h.start()
	h.awaitUp()

	out, err := runCommand(t, "--socket", h.cfg.Socket, "networks", "export", "app")
	if err != nil || !strings.HasSuffix(out, "--subnet 10.1.0.0/16 -o encrypt=wireguard -o everywhere=on -o mode=host-gw -o vip.web=10.1.0.200 app\n") {
		t.Errorf("export: %q, %v", out, err)
	}

	// The report survives the removal of the weaker network.
	create()
	remove()
	create()

	h.mustCommand(updateApp + "encrypt=off")

	for _, h := range hosts {
		h.await("the report ends", func() bool {
			_, isReported := problem.Find(h.status().Problems, problem.OptionsLost)
			return !isReported
		})
	}
}

// TestUpdateKeepsChoiceOfPlaintext checks that encrypt=off from the creation of a network still counts after an unrelated update.
func TestUpdateKeepsChoiceOfPlaintext(t *testing.T) {
	t.Parallel()

	h := newUpdateCluster(t, 1)[0]
	if _, err := h.engine.create(sharedNetwork("chosen", "10.2.0.0/16", "mode=host-gw", "encrypt=off")); err != nil {
		t.Fatal(err)
	}

	isChosen := func(name string) bool {
		running, _ := h.gate.Current()

		for _, n := range running.ledger.State().Shared() {
			if local, err := intent.FromShared(n); n.Shared.Name == name && err == nil {
				return !local.IsPlaintextByDefault()
			}
		}

		t.Fatalf("%s is not shared", name)

		return false
	}

	h.mustCommand("networks update chosen --skip-tests nat=off")
	h.mustCommand(updateApp + "--skip-tests nat=off")

	if !isChosen("chosen") || isChosen("app") {
		t.Errorf("plaintext counts as chosen: %t with encrypt=off, and %t without it", isChosen("chosen"), isChosen("app"))
	}

	if h.mustCommand(updateApp + "--skip-tests encrypt=off"); !isChosen("app") {
		t.Error("an update with encrypt=off is not recorded")
	}
}
