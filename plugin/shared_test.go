package plugin

import (
	"encoding/json"
	"fmt"
	"slices"
	"strings"
	"testing"

	"golang.org/x/sync/errgroup"

	"github.com/isthmus-net/isthmus/internal/cluster"
	"github.com/isthmus-net/isthmus/internal/engine"
)

// A sharedCluster has hosts with engines and two shared networks.
type sharedCluster struct {
	hosts []*host
	want  string // the shared networks before the test
}

func sharedNetwork(name, subnet string, options ...string) engine.Network {
	n := engine.Network{
		Name: name, Driver: "isthmus", Options: map[string]string{"everywhere": "on"},
		IPAM: engine.IPAM{Driver: "isthmus", Config: []engine.IPAMConfig{{Subnet: subnet}}},
	}

	for _, option := range options {
		key, value, _ := strings.Cut(option, "=")
		n.Options[key] = value
	}

	return n
}

// newSharedCluster starts a cluster whose first host is a voter, and whose last host creates the networks. If
// firstRefuses is set, the engine of the first host cannot create networks.
func newSharedCluster(t *testing.T, size int, firstRefuses bool) *sharedCluster {
	c := &sharedCluster{hosts: newHosts(t, size, "a secret of the cluster")}
	last := c.hosts[size-1]

	for _, h := range c.hosts {
		h.cfg.Forward = true
		h.cfg.Encrypt = h == last // The templates then lack an option that the definitions have.
		h.startEngine()
		h.engine.setRefuses(firstRefuses && h == c.hosts[0])
		h.start()
		h.awaitUp()
	}

	for _, n := range []engine.Network{sharedNetwork("overlay", "10.1.0.0/16"), sharedNetwork("routed", "10.2.0.0/16", "mode=host-gw")} {
		last.await("it has created "+n.Name, func() bool {
			_, err := last.engine.create(n)
			if err != nil {
				t.Log(err)
			}
			return err == nil
		})
	}

	for _, h := range c.hosts {
		h.awaitAlive(size)
		h.await("it knows the shared networks", func() bool { return len(h.clusterState().Shared()) == 2 })
	}

	c.want = last.describeShared()

	for i, h := range c.hosts {
		if i > 0 || !firstRefuses {
			c.awaitNetworks(h)
		}
	}

	return c
}

// clusterState returns the host's copy of the cluster state, which is empty while no instance runs.
func (h *host) clusterState() *cluster.State {
	if n, _ := h.gate.Current(); n != nil {
		return n.ledger.State()
	}

	return &cluster.State{}
}

// describeShared returns what must not change about the shared networks. This includes their IDs, which would show a
// network that was lost and shared again.
func (h *host) describeShared() string {
	state := h.clusterState()

	var out strings.Builder
	for _, n := range state.Shared() {
		json.NewEncoder(&out).Encode([]any{n.ID, n.Def, n.Shared, state.Pools[n.Pools[0]].Gateway})
	}

	return out.String()
}

// awaitNetworks lets the engine of a host create networks, and waits until it has the unchanged shared networks.
func (c *sharedCluster) awaitNetworks(h *host) {
	h.t.Helper()
	h.engine.setRefuses(false)

	h.await("it has the shared networks", func() bool {
		n, _ := h.gate.Current()
		if n == nil || !n.ledger.Fresh() || n.ledger.Sync(h.t.Context()) != nil {
			return false
		}

		if got := h.describeShared(); got != c.want {
			h.t.Fatalf("%s has the shared networks\n%swant\n%s", h.cfg.Name, got, c.want)
		}

		usable := slices.DeleteFunc(h.engine.list(), func(d engine.Network) bool { return !n.driver.HasNetwork(d.ID) })
		held := slices.DeleteFunc(n.ledger.State().Shared(), func(s cluster.Network) bool { return !s.HeldBy(n.id) })

		return len(usable) == 2 && len(held) == 2
	})
}

func (h *host) command(line string) error {
	_, err := runCommand(h.t, append([]string{"--socket", h.cfg.Socket}, strings.Fields(line)...)...)
	return err
}

// mustCommand runs a command. Like try, it repeats the command while the cluster is unavailable.
func (h *host) mustCommand(line string) {
	h.t.Helper()

	h.await("isthmus "+line+" succeeds", func() bool {
		err := h.command(line)
		if err != nil && !isTransient(err) {
			h.t.Fatalf("%s: isthmus %s: %v", h.cfg.Name, line, err)
		}
		return err == nil
	})
}

// isTransient reports whether a command failed because a host was starting or an election was in progress.
func isTransient(err error) bool {
	return slices.ContainsFunc([]string{"address blocks must wait", "isthmus is not ready", "nothing was changed: host", "plugin does not respond"}, func(text string) bool {
		return strings.Contains(err.Error(), text)
	})
}

// TestLastHoldersLeaveTogether checks that shared networks survive if each of two leaving hosts expects the other to stay.
func TestLastHoldersLeaveTogether(t *testing.T) {
	t.Parallel()
	c := newSharedCluster(t, 3, true)

	var group errgroup.Group
	for _, h := range c.hosts[1:] {
		group.Go(func() error { return h.command("leave") })
	}
	if err := group.Wait(); err != nil && !isTransient(err) {
		t.Fatal(err)
	}

	c.awaitNetworks(c.hosts[0])
}

// TestLeaderKeepsLastHolder sends the commands that would delete shared networks.
func TestLeaderKeepsLastHolder(t *testing.T) {
	t.Parallel()
	c := newSharedCluster(t, 2, true)
	other, _ := c.hosts[0].gate.Current()
	holder, _ := c.hosts[1].gate.Current()

	for sender, command := range map[*instance]cluster.Command{
		other:  {Forget: &cluster.Forget{Host: holder.id, Dead: true}},
		holder: {DetachNetwork: &cluster.DetachNetwork{Network: holder.ledger.State().Shared()[0].ID}},
	} {
		var err error
		c.hosts[0].await("the leader answers", func() bool {
			_, err = sender.ledger.Propose(t.Context(), command)
			return err == nil || !isTransient(err)
		})

		if !strings.Contains(fmt.Sprint(err), `would lose the network "overlay"`) {
			t.Errorf("command of %s: %v, want a refusal", sender.cfg.Name, err)
		}
	}

	c.awaitNetworks(c.hosts[0])
}

// TestForgetSharedNetwork checks that a user can remove a shared network that no engine can create, and no other one.
func TestForgetSharedNetwork(t *testing.T) {
	t.Parallel()
	c := newSharedCluster(t, 2, true)
	h := c.hosts[0]

	if err := h.command("networks forget 10.2.0.0/16"); err == nil {
		t.Error("a network that another host has was forgotten")
	}

	c.hosts[1].mustCommand("leave")
	h.mustCommand("networks forget 10.2.0.0/16")
	h.await("only the other network is left", func() bool {
		state := h.clusterState()
		return len(state.Networks) == 1 && len(state.Pools) == 1 && len(state.Shared()) == 1
	})
}

// TestRefusedLeaveChangesNothing checks that Docker's networks keep their IDs, to which stopped containers refer.
func TestRefusedLeaveChangesNothing(t *testing.T) {
	t.Parallel()
	h := newSharedCluster(t, 1, false).hosts[0]
	h.createNetwork(id64("ff"), "10.3.0.0/16")
	before := fmt.Sprint(h.engine.list())

	if err := h.command("leave"); !strings.Contains(fmt.Sprint(err), "`docker network rm ff0000000000`") {
		t.Errorf("leave: %v, want a refusal that names only the network that is not shared", err)
	}
	if after := fmt.Sprint(h.engine.list()); after != before {
		t.Errorf("the engine had %s, and has %s", before, after)
	}
}

// TestRedefineSharedNetwork removes a shared network from its only host and immediately creates it with other options,
// as Compose does.
func TestRedefineSharedNetwork(t *testing.T) {
	t.Parallel()
	h := newSharedCluster(t, 1, false).hosts[0]
	n, _ := h.gate.Current()
	h.await("gossip has converged", n.gossip.Converged)

	if err := h.engine.remove(h.engine.list()[0].ID); err != nil {
		t.Fatal(err)
	}
	if _, err := h.engine.create(sharedNetwork("overlay", "10.1.0.0/16", "mtu=1300")); err != nil {
		t.Fatal(err)
	}

	h.await("the changed network is shared", func() bool { return strings.Contains(h.describeShared(), `"mtu":1300`) })
}
