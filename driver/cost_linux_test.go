//go:build kernel

package driver

import (
	"path/filepath"
	"testing"

	"github.com/docker/go-plugins-helpers/network"

	"github.com/isthmus-net/isthmus/driver/kernel/linux"
)

// TestInterfaceDumpsPerStart counts the dumps of all interfaces that the real kernel receives. The number of reconciles
// depends on timing, so TestWorkPerStart counts those.
func TestInterfaceDumpsPerStart(t *testing.T) {
	for _, mode := range []string{"vxlan", "host-gw"} {
		t.Run(mode, func(t *testing.T) {
			s := newNetnsLab(t)
			s.cable(false, false)
			s.sh("ip -n %H addr add 192.0.2.1/24 dev eth1; ip netns exec %H sysctl -w net.ipv4.ip_forward=1")

			s.restart(defaultIntervals)
			s.appWithGateway("mode=" + mode)
			s.ok(s.endpoint("web", "app", "10.1.0.2/16"))
			s.fast.apply(anyContext)

			k := s.driverKernel.(*linux.Kernel)
			reconciles := s.loop.Stats().Reconciles
			dumps := k.LinkDumps()

			j, err := s.Join(anyContext, &network.JoinRequest{EndpointID: "web", SandboxKey: filepath.Join(s.dir, "web")})
			s.ok(err)
			s.sh("ip -n %H link set " + j.InterfaceName.SrcName + " netns %W name eth0; ip -n %W link set eth0 up")
			s.await("the name is stored", func() bool { return s.store.Intent().Endpoints["web"].SandboxIfname == "eth0" })
			s.fast.apply(anyContext)

			// No reconcile that has begun may be missing from the count.
			dumps = k.LinkDumps() - dumps
			s.ok(s.Sync(anyContext, 0))
			reconciles = s.loop.Stats().Reconciles - reconciles - 1

			const forHairpin = 1
			if dumps == 0 || dumps > 2*reconciles+forHairpin {
				t.Errorf("%d dumps in %d reconciles, want two in each", dumps, reconciles)
			}
		})
	}
}
