//go:build e2e && machine

package e2e

import (
	"testing"

	"github.com/isthmus-net/isthmus/e2e/lab"
	"github.com/isthmus-net/isthmus/internal/problem"
)

// TestMachineUpdate updates networks that need ipvlan, GRE or the kernel's WireGuard.
func TestMachineUpdate(t *testing.T) {
	s := newSite(t, lab.Config{Hosts: 2})

	t.Run("ipvlan", func(t *testing.T) {
		n := newUpdatedNetwork(t, s, 1, "-o mode=ipvlan -o parent=eth0")
		n.changeServices(t)
		n.remove(t)
	})

	t.Run("wireguard", func(t *testing.T) {
		n := newUpdatedNetwork(t, s, 2, "")
		n.switchEncryption(t)
		n.remove(t)
	})

	t.Run("fallback", func(t *testing.T) {
		h := s.Host(2)
		for _, h := range s.Hosts() {
			sh(t, h, "iptables -t raw -I PREROUTING -i eth0 -d 10.48.3.0/24 -j DROP")
		}

		n := newUpdatedNetwork(t, s, 3, "-o mode=host-gw")
		n.update(t, "fallback=gre")
		awaitPrints(t, h, "isthmus networks", "via gre")
		n.checkTraffic(t, false)

		sh(t, s.Host(1), "iptables -t raw -I PREROUTING -p 47 -j DROP")
		lab.Must(t)("", runRemedy(t.Context(), awaitProblem(t, h, problem.TunnelCut, "GRE").Remedy, "isthmus networks update", h))
		n.checkTraffic(t, false)
	})
}
