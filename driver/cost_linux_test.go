//go:build kernel

package driver

import (
	"fmt"
	"math/rand/v2"
	"path/filepath"
	"testing"
	"time"

	"github.com/docker/go-plugins-helpers/network"

	"github.com/isthmus-net/isthmus/driver/kernel"
	"github.com/isthmus-net/isthmus/driver/kernel/linux"
	"github.com/isthmus-net/isthmus/driver/plan"
	"github.com/isthmus-net/isthmus/internal/cluster"
)

// TestInterfaceDumpsPerStart counts the dumps of all interfaces that the real kernel receives. The number of reconciles
// depends on timing, so TestWorkPerStart counts those.
func TestInterfaceDumpsPerStart(t *testing.T) {
	for _, mode := range []string{"vxlan", "host-gw"} {
		t.Run(mode, func(t *testing.T) {
			s := newNetnsLab(t)
			s.cable(false, false)
			s.sh("ip -n %H addr add 192.168.202.1/24 dev eth1; ip netns exec %H sysctl -w net.ipv4.ip_forward=1")

			s.restart(defaultIntervals)
			s.appWithGateway("mode=" + mode)
			s.await("the sandboxes are scanned", func() bool { return s.loop.Stats().Reconciles >= 2 })
			s.fast.apply(anyContext)

			k := s.driverKernel.(*linux.Kernel)
			reconciles := s.loop.Stats().Reconciles
			dumps := k.LinkDumps()

			s.startWeb()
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

// TestNotificationsSuffice mixes starts and stops with damage, without periodic reconciles. Although the loop ignores the
// expected notifications and skips unchanged networks, a complete reconcile must eventually have nothing to change.
func TestNotificationsSuffice(t *testing.T) {
	for seed, options := range []string{"mode=vxlan", "attach=bridge", "mode=host-gw", "mode=routed"} {
		t.Run(options, func(t *testing.T) {
			s := newNetnsLab(t)
			s.cable(false, false)
			s.sh("ip -n %H addr add 192.168.202.1/24 dev eth1; ip netns exec %H sysctl -w net.ipv4.ip_forward=1")

			rare := defaultIntervals
			rare.Resync = time.Hour
			rare.Batch = 20 * time.Millisecond
			rare.InterfacePoll = 20 * time.Millisecond
			s.restart(rare)
			s.appWithGateway(options)

			random := rand.New(rand.NewPCG(uint64(seed), 0))
			for step := range 40 {
				what := s.randomChange(random)

				var ops []kernel.Op
				for end := repairDeadline(); time.Now().Before(end); time.Sleep(5 * time.Millisecond) { // polling interval
					have, err := s.driverKernel.Dump(anyContext)
					s.ok(err)

					if ops = kernel.Diff(have, plan.Make(s.store.Intent(), s.planInputWithLeases()).State, kernel.Options{}); len(ops) == 0 {
						break
					}
				}

				if len(ops) > 0 {
					t.Fatalf("step %d, %s: a complete reconcile would apply %v", step, what, ops)
				}
			}
		})
	}
}

// randomChange starts, stops or damages something in the network app, and describes what it did.
func (s *netnsLab) randomChange(random *rand.Rand) string {
	e, isRunning := s.store.Intent().Endpoints["web"]

	switch n := random.IntN(8); {
	case !isRunning:
		s.startWeb()
		return "start"
	case n == 0:
		s.ok(s.Leave(anyContext, &network.LeaveRequest{EndpointID: "web"}))
		s.sh("ip -n %W link del eth0")
		s.ok(s.DeleteEndpoint(anyContext, &network.DeleteEndpointRequest{EndpointID: "web"}))

		return "stop"
	case n <= 2:
		db := remote(1, "db", "10.1.0.3", fmt.Sprint("02:00:00:00:02:0", random.IntN(2)))
		s.gossip.announce("host2", []cluster.Record{{Network: 1}, db}[:1+random.IntN(2)]...)

		return "remote change"
	}

	damage := []string{
		"ip route flush proto 105",
		"ip route replace blackhole 10.1.0.2 proto 105 metric 26995",
		"ip neigh flush to 10.1.0.0/16 nud permanent",
		"ip neigh replace 10.1.0.3 dev is-v4097 lladdr 02:00:00:00:09:09 nud permanent",
		"bridge fdb replace 02:00:00:00:02:00 dev is-v4097 dst 192.168.202.99 self permanent",
		"nft flush set inet isthmus sources4",
		"nft add element inet isthmus admitted4 '{ 192.168.202.99 }'",
		"nft add element inet isthmus sources4 '{ is-x . 10.1.0.99 }'",
		"ip link set down " + e.PeerName(),
		"ip link set nomaster " + e.PeerName(),
		"ip link set mtu 1300 " + e.PeerName(),
		"bridge link set isolated on dev " + e.PeerName(),
		"bridge link set hairpin off dev " + e.PeerName(),
		"ip link set " + e.PeerName() + " type bridge_slave flood off",
	}

	for { // Not every mode has each object.
		command := damage[random.IntN(len(damage))]
		if _, err := s.try("ip netns exec %H " + command); err == nil {
			return command
		}
	}
}

// startWeb performs all steps that Docker takes to start a container in the network app.
func (s *netnsLab) startWeb() {
	s.ok(s.endpoint("web", "app", "10.1.0.2/16"))

	j, err := s.Join(anyContext, &network.JoinRequest{EndpointID: "web", SandboxKey: filepath.Join(s.dir, "web")})
	s.ok(err)

	s.sh("ip -n %H link set " + j.InterfaceName.SrcName + " netns %W name eth0; ip -n %W link set eth0 up")
	s.await("the name is stored", func() bool { return s.store.Intent().Endpoints["web"].SandboxIfname == "eth0" })
}
