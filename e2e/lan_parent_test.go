//go:build e2e

package e2e

import (
	"fmt"
	"slices"
	"strings"
	"testing"

	"github.com/isthmus-net/isthmus/e2e/lab"
	"github.com/isthmus-net/isthmus/internal/problem"
)

// TestParentChanges checks that macvlan containers recover from temporary changes to their parent.
func TestParentChanges(t *testing.T) {
	t.Parallel()

	l := &lan{site: newSite(t, lab.Config{Hosts: 2})}
	l.parentChanges(t, "macvlan", "")
}

// parentChanges changes the card lan0 of the first host in various ways. After each change, a container must have the
// same MTU, addresses and routes as before, and must be reachable. vlan is the suffix of the parent's name.
func (l *lan) parentChanges(t *testing.T, mode, vlan string) {
	const subnet4, subnet6 = "10.95.0.0/24", "fd95::/64"
	h := l.Host(1)

	shell := func(t *testing.T, script string) {
		t.Helper()
		lab.Must(t)(h.Exec(t.Context(), "sh", "-ec", script))
	}
	addCard := func(t *testing.T) {
		if err := l.AddLink(t.Context(), 1, "lan0"); err != nil {
			t.Fatal(err)
		}
	}
	addCard(t)
	defer shell(t, "ip link delete lan0")

	l.createNetwork(t, "parent", []string{
		"--subnet", subnet4, "--gateway", "10.95.0.1", "--ipv6", "--subnet", subnet6, "--gateway", "fd95::1",
		"-o", "mode=" + mode, "-o", "parent=eth0" + vlan, "-o", "parent.host1=lan0" + vlan,
	})
	boxes := l.boxes(t, "parent", "A", "C")
	defer l.drop(t, "parent", boxes, subnet4, subnet6)
	local, remote := boxes["A"], boxes["C"]

	configuration := func() string {
		out, _ := local.exec(t.Context(), "sh", "-c", `cat /sys/class/net/eth0/mtu /proc/sys/net/ipv6/conf/eth0/mtu
			ip -o address show eth0 scope global | awk '{ print $4 }'; ip route; ip -6 route | grep -v ^fe80`)
		return strings.Join(slices.Sorted(strings.SplitSeq(out, "\n")), "\n")
	}
	reachable := func() error { return execFunc(remote.exec).reaches(t, local.ip4, local.ip6) }
	eventually(t, repairTime, reachable)

	before := configuration()
	if !strings.Contains(before, "default via fd95::1") {
		t.Fatalf("the container has no IPv6 default route:\n%s", before)
	}

	lowerMTU := func(mtu string) func(*testing.T) {
		return func(t *testing.T) {
			shell(t, "ip link set lan0 mtu "+mtu)
			eventually(t, repairTime, func() error {
				if now := configuration(); strings.Contains(now, "1500") {
					return fmt.Errorf("the container has not followed the MTU:\n%s", now)
				}
				return nil
			})
			shell(t, "ip link set lan0 mtu 1500")
		}
	}

	for _, change := range []part{
		{"down", func(t *testing.T) {
			shell(t, "ip link set lan0 down")
			awaitProblem(t, h, problem.ParentDown)
			shell(t, "ip link set lan0 up")
		}},
		{"mtu-1400", lowerMTU("1400")},
		{"mtu-1200", lowerMTU("1200")},
		{"mac-address", func(t *testing.T) { shell(t, "ip link set lan0 address 02:95:00:00:00:01") }},
		{"replaced", func(t *testing.T) {
			shell(t, "ip link delete lan0")
			addCard(t)
		}},
		{"mtu-1200-between-reconciles", func(t *testing.T) {
			shell(t, "kill -STOP $(pidof isthmus); ip link set lan0 mtu 1200; ip link set lan0 mtu 1500; kill -CONT $(pidof isthmus)")
		}},
	} {
		t.Run(change.name, func(t *testing.T) {
			change.do(t)
			eventually(t, repairTime, func() error {
				if now := configuration(); now != before {
					return fmt.Errorf("the container had\n%s\nand has\n%s", before, now)
				}
				return reachable()
			})
		})
	}
}
