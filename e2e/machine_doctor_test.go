//go:build e2e && machine

package e2e

import (
	"os"
	"strings"
	"testing"

	"github.com/isthmus-net/isthmus/e2e/lab"
)

// TestMachineDoctor checks that doctor loads no module on a stock kernel, both without and with a running plugin.
func TestMachineDoctor(t *testing.T) {
	s := &site{Lab: lab.New(t, lab.Config{Hosts: 1})}
	h := s.Host(1)

	binary, err := os.ReadFile(program(t))
	if err != nil {
		t.Fatal(err)
	}
	lab.Must(t)("", h.WriteFile("/root/isthmus", string(binary), 0o755))

	// Earlier tests may have loaded the modules that doctor must not load. Kernels for clouds have no cfg80211.
	lab.Must(t)(runLocal(t, "sh", "-c", "modprobe -qr cfg80211; modprobe -ra ipip ip_gre"))

	// With a bridge as the uplink, doctor lists all interfaces, and checks which of them are wireless.
	sh(t, h, "ip link add br9 up type bridge; ip route replace default dev br9")
	out := wantDoctorChangesNothing(t, h, "/root/isthmus")
	if !strings.Contains(out, "The kernel supports all features") {
		t.Errorf("doctor does not find the modules that are not loaded:\n%s", out)
	}

	sh(t, h, "ip link delete br9; ip route add default dev eth0")
	s.ref = lab.Must(t)(s.StorePlugin(pluginDir(t)))
	lab.Must(t)("", s.install(t.Context(), h))
	s.awaitMembers(t, 1)

	sh(t, h, "isthmus status || true") // The plugin has then made its own checks.
	wantDoctorChangesNothing(t, h, "isthmus")
}
