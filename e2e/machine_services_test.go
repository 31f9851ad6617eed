//go:build e2e && machine

package e2e

import (
	"strings"
	"testing"

	"github.com/isthmus-net/isthmus/e2e/lab"
)

// TestMachineServices tests service addresses in ipvlan networks, and with the kernel's WireGuard.
func TestMachineServices(t *testing.T) {
	const ipvlan = "mode=ipvlan -o parent=eth0 -o ipvlan_mode="

	s := newSite(t, lab.Config{Hosts: 2})
	for i, options := range []string{ipvlan + "l2", ipvlan + "l3", "encrypt=on"} {
		t.Run(options, func(t *testing.T) { balances(t, s, 40+i, options) })
	}

	_, err := createNetwork(t.Context(), s.Host(1), "bad", strings.Fields("--subnet 10.48.0.0/24 -o vip.web="+webAddr+" -o "+ipvlan+"l3s")...)
	if err == nil || !strings.Contains(err.Error(), "use ipvlan_mode=l3 or l2") {
		t.Errorf("l3s: got %v, want a refusal", err)
	}
}
