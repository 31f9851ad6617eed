//go:build e2e

package e2e

import (
	"testing"

	"github.com/isthmus-net/isthmus/e2e/lab"
	"github.com/isthmus-net/isthmus/internal/problem"
)

// TestFirewalldControlPort checks that a host reports a closed control port while its connections are still established,
// and that a rebooted peer can create networks after the remedy.
func TestFirewalldControlPort(t *testing.T) {
	t.Parallel()
	s := newSite(t, lab.Config{Hosts: 2})
	leader := s.Host(1)
	peer := s.Host(2)
	s.createNetwork(t, "first", []string{"--subnet", "10.64.0.0/24"}, leader)
	s.removeNetwork(t, "first", leader)
	s.startFirewalld(t, leader)

	for _, port := range []string{"7950/tcp", "7950/udp"} {
		sh(t, leader, "firewall-cmd --permanent --remove-port="+port+"; firewall-cmd --reload")
		awaitProblem(t, leader, problem.FirewalldDrops, "drops port "+port, "--add-port=7950/tcp --add-port=7950/udp")

		if err := runStatusRemedy(t.Context(), leader, "drops port "+port, "firewall-cmd", leader); err != nil {
			t.Fatal(err)
		}
	}

	if err := peer.Reboot(t.Context()); err != nil {
		t.Fatal(err)
	}
	s.awaitMembers(t, 2)
	s.createNetwork(t, "second", []string{"--subnet", "10.65.0.0/24"}, peer)
}
