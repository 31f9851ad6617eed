//go:build e2e && machine

package e2e

import (
	"fmt"
	"strings"
	"testing"

	"github.com/isthmus-net/isthmus/e2e/lab"
	"github.com/isthmus-net/isthmus/internal/problem"
)

// TestMachineParents tests LAN networks on the parents of real servers: VLANs, bonds and bridges.
func TestMachineParents(t *testing.T) {
	l := &lan{site: &site{Lab: lab.New(t, lab.Config{Hosts: 2})}}
	l.serveBinary(t, "--join", "host1,host2")

	t.Run("ipvlan", func(t *testing.T) { l.parentChanges(t, "ipvlan", "") })
	t.Run("macvlan-on-vlan", func(t *testing.T) { l.parentChanges(t, "macvlan", ".50") })

	for _, card := range []string{"lan1", "lan2", "lan3"} {
		if err := l.AddLink(t.Context(), 1, card); err != nil {
			t.Fatal(err)
		}
	}
	t.Run("bond-failover", l.bondFailover)
	t.Run("filtering-bridge", l.filteringBridge)
	t.Run("shared-vlan", l.sharedVLAN)
}

// bondFailover checks that neighbors learn the new MAC address of ipvlan containers, without sending to them first.
func (l *lan) bondFailover(t *testing.T) {
	const subnet = "10.96.0.0/24"
	h := l.Host(1)

	lab.Must(t)(h.Exec(t.Context(), "sh", "-ec", `ip link add bond1 up type bond mode active-backup fail_over_mac active miimon 100
		for card in lan1 lan2; do ip link set $card down; ip link set $card master bond1; done`))
	l.createNetwork(t, "bond", []string{"--subnet", subnet, "-o", "mode=ipvlan", "-o", "parent=eth0.60", "-o", "parent.host1=bond1.60"})
	boxes := l.boxes(t, "bond", "A", "C")
	defer l.drop(t, "bond", boxes, subnet)

	reachable := func() error { return execFunc(boxes["C"].exec).reaches(t, boxes["A"].ip4) }
	for _, card := range []string{"lan2", "lan1"} {
		eventually(t, repairTime, reachable)
		lab.Must(t)(h.Exec(t.Context(), "ip", "link", "set", "bond1", "type", "bond", "active_slave", card))

		mac := lab.Must(t)(h.Exec(t.Context(), "cat", "/sys/class/net/"+card+"/address"))
		eventually(t, repairTime, func() error {
			if neighbors := boxes["C"].must(t, "ip", "-4", "neigh"); !strings.Contains(neighbors, mac) {
				return fmt.Errorf("the neighbor does not know %s:\n%s", mac, neighbors)
			}
			return nil
		})
	}
	eventually(t, repairTime, reachable)
}

// filteringBridge checks that status and trace report a VLAN that a bridge drops, and that the remedies work.
func (l *lan) filteringBridge(t *testing.T) {
	const subnet = "10.97.0.0/24"
	h := l.Host(1)

	lab.Must(t)(h.Exec(t.Context(), "sh", "-ec", "ip link add vmbr0 up type bridge vlan_filtering 1; ip link set lan3 master vmbr0"))
	l.createNetwork(t, "filtered", []string{"--subnet", subnet, "-o", "mode=macvlan", "-o", "parent=eth0.50", "-o", "parent.host1=vmbr0.50"})
	boxes := l.boxes(t, "filtered", "A", "C")
	defer l.drop(t, "filtered", boxes, subnet)

	awaitConclusion(t, h, []string{boxes["A"].ip4, boxes["C"].ip4}, problem.BridgeVLANMissing)
	p := awaitProblem(t, h, problem.BridgeVLANMissing)
	if err := runRemedy(t.Context(), p.Remedy, "bridge vlan add", h); err != nil {
		t.Fatal(err)
	}

	awaitProblem(t, h, problem.PortVLANMissing)
	lab.Must(t)(h.Exec(t.Context(), "bridge", "vlan", "add", "dev", "lan3", "vid", "50"))

	eventually(t, repairTime, func() error { return execFunc(boxes["C"].exec).reaches(t, boxes["A"].ip4) })
	awaitAllWell(t, l.Hosts())
}

// sharedVLAN checks that removing a network keeps its VLAN interface for an address of the administrator, and for a
// container of Docker's macvlan driver.
func (l *lan) sharedVLAN(t *testing.T) {
	const subnet, administrator = "10.98.0.0/24", "10.98.70.1"

	l.createNetwork(t, "shared", []string{"--subnet", subnet, "-o", "mode=macvlan", "-o", "parent=eth0.70"})
	lab.Must(t)(l.Host(1).Exec(t.Context(), "ip", "address", "add", administrator+"/24", "dev", "eth0.70"))
	docker(t, l.Host(2), "network", "create", "-d", "macvlan", "--subnet", "10.98.70.0/24", "-o", "parent=eth0.70", "other")
	other := run(t, l.Host(2), "other", "other")

	l.drop(t, "shared", nil, subnet)
	each(t, l.Hosts(), func(h *lab.Host) error { return runOn(h, "ip link show eth0.70 | grep 'group default'") })
	eventually(t, repairTime, func() error { return execFunc(other.exec).reaches(t, administrator) })
}
