//go:build kernel

package driver

import (
	"path/filepath"
	"testing"
	"time"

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

// TestDeletionInLargeNetwork checks that notifications alone restore entries, because a large network has few full resyncs.
func TestDeletionInLargeNetwork(t *testing.T) {
	s := newNetnsLab(t)

	rare := defaultIntervals
	rare.Resync = time.Hour
	s.restart(rare)

	s.ok(s.create("app", []string{"10.1.0.0/16"}))
	s.announceManyEndpoints()

	isComplete := `[ $(ip -4 -n %H neigh show dev is-v4097 nud permanent | wc -l) = 5000 ] &&
		[ $(bridge -n %H fdb show dev is-v4097 | grep -c ^02:00:00:01) = 5000 ]`

	for _, damage := range []string{
		"true",
		"bridge -n %H fdb del 02:00:00:01:00:07 dev is-v4097 self",
		"ip -n %H neigh del 10.1.20.135 dev is-v4097",
		"ip -n %H link set is-v4097 down; ip -n %H link set is-v4097 up",
		"ip -n %H link del is-v4097",
	} {
		s.sh(damage)
		s.until("all entries exist after "+damage, isComplete)
		s.ok(s.Sync(anyContext, 0))
	}
}
