package plugin

import (
	"context"
	"net"
	"net/netip"
	"testing"
	"time"

	"github.com/sirupsen/logrus/hooks/test"

	"github.com/isthmus-net/isthmus/driver/kernel"
	"github.com/isthmus-net/isthmus/internal/bgp"
	"github.com/isthmus-net/isthmus/internal/cluster"
	"github.com/isthmus-net/isthmus/internal/lan/dhcp"
	"github.com/isthmus-net/isthmus/internal/problem"
	"github.com/isthmus-net/isthmus/plugin/underlay"
)

// sourceFaults has one fault for each source of problems that can fail on loopback, by the code that only this source
// reports. A function gets two stopped hosts, and makes the first host report the problem.
var sourceFaults = map[problem.Code]func(h, other *host){
	problem.PluginOff: func(h, other *host) {
		startWithNetwork(h, other)
		h.awaitAlive(2)
		other.stop()
	},
	problem.ForwardOff: func(h, _ *host) {
		h.kernel.Health.NotForwarding = "net.ipv4.ip_forward"
		h.start()
	},
	problem.KeyReadable: func(h, _ *host) {
		h.cfg.Warnings = []problem.Problem{problem.New(problem.KeyReadable, problem.Facts{})}
		h.start()
	},
	problem.TunnelCut: func(h, other *host) { // The fake kernel delivers no VXLAN packets.
		startWithNetwork(h, other)
	},
	problem.ParentUnplugged: func(h, _ *host) {
		h.startOnLAN(nil)
		h.kernel.SetDevice(kernel.Device{Name: "eth1", Kind: "device", MTU: 1500, Up: true})
	},
	problem.BGPDown: func(h, _ *host) {
		router := bgp.Peer{Addr: netip.MustParseAddr("127.0.1.254"), AS: 65000, Port: freePort(h.t)}
		h.cfg.BGP = bgp.Config{
			AS: 65001, RouterID: netip.MustParseAddr("192.0.2.1"), Peers: []bgp.Peer{router},
			Hold: 9 * time.Second, Restart: time.Minute, ImportMax: 1000, ReceiveMax: 1000,
		}
		h.start()
	},
	problem.DNSListen: func(h, _ *host) {
		h.cfg.Names = true
		h.cfg.DNSListen = occupiedPort(h.t)
		h.start()
	},
	problem.EverywhereWithheld: func(h, other *host) {
		other.startEngine()
		for _, each := range []*host{h, other} {
			each.start()
			each.awaitUp()
		}

		other.await("it has created a shared network", func() bool {
			_, err := other.engine.create(sharedNetwork("app", "10.1.0.0/16"))
			return err == nil
		})
	},
	problem.DHCPLost: func(h, _ *host) {
		pool := h.startOnLAN(map[string]string{"dhcp": "on"})
		h.startContainer(id64("01"), pool, id64("e1"))
		h.stop()

		h.server.fail(&dhcp.NAK{})
		h.start()
	},
	problem.PagePort: func(h, _ *host) {
		h.cfg.Metrics = occupiedPort(h.t)
		h.start()
	},
	problem.ContainerDown: func(h, _ *host) {
		h.startEngine()
		h.engine.hasFailedContainer.Store(true)
		h.start()
	},
}

// TestProblemSources checks that the problems of each source reach the status. A source that is not connected would
// make a faulty host look healthy.
func TestProblemSources(t *testing.T) {
	t.Parallel()

	// TestDuplicateAddressSource covers one more source. In e2e, TestPluginMounts covers the system files, TestTraffic
	// the traffic check, and TestLateAddressConflict the addresses of LAN containers.
	tested := len(sourceFaults) + 4

	for code, provoke := range sourceFaults {
		t.Run(string(code), func(t *testing.T) {
			t.Parallel()

			hosts := newHosts(t, 2, "secret")
			h := hosts[0]
			provoke(h, hosts[1])
			h.awaitSocket()
			h.await("it is ready", func() bool { return h.status().Ready })

			n, err := h.gate.Current()
			if err != nil {
				t.Fatal(err)
			}
			if count := len(n.collector.Sources); count != tested {
				t.Fatalf("the status has %d sources of problems, but tests exist for %d", count, tested)
			}

			// Unlike the full status, the status for events and metrics has no networks that repeat their problems.
			h.await("it reports the problem", func() bool {
				status, _ := n.quickStatus()
				_, found := problem.Find(status.Problems, code)
				return found
			})
			h.awaitProblem(code)
		})
	}
}

// TestDuplicateAddressSource runs only the detector of an instance. The detector ignores loopback addresses, so it gets
// a simulated underlay.
func TestDuplicateAddressSource(t *testing.T) {
	t.Parallel()

	h := newHosts(t, 1, "secret")[0]
	h.cfg.State = t.TempDir()
	log, _ := test.NewNullLogger()

	n, err := newServer(h.cfg, nil, log).openInstance(h.cfg, h.kernel, kernel.UnderlayLink{Name: "eth0", Addr: netip.MustParseAddr("127.0.1.1")})
	if err != nil {
		t.Fatal(err)
	}
	defer n.discard()

	ctx, stop := context.WithTimeout(t.Context(), 2*time.Minute)
	defer stop()

	n.duplicateDetector.Instance = &duplicatedUnderlay{confirmed: stop}
	if err := n.duplicateDetector.Run(ctx); err != nil {
		t.Fatal(err)
	}

	problems := n.status().Problems
	if _, found := problem.Find(problems, problem.AddressTwice); !found {
		t.Errorf("the status lacks %s: %v", problem.AddressTwice, problems)
	}
}

// duplicatedUnderlay is an underlay whose address another machine also uses.
type duplicatedUnderlay struct {
	underlay.Instance
	probes    int
	confirmed func() // called at the second probe
}

func (*duplicatedUnderlay) Now() kernel.UnderlayLink {
	return kernel.UnderlayLink{Addr: netip.MustParseAddr("192.0.2.1"), MAC: "02:00:00:00:00:01"}
}

func (u *duplicatedUnderlay) FindDuplicate(context.Context, kernel.UnderlayLink) (cluster.MAC, error) {
	u.probes++
	if u.probes == 2 {
		u.confirmed()
	}

	return cluster.MAC{2, 0, 0, 0, 0, 2}, nil
}

// startWithNetwork starts hosts that have one vxlan network in common.
func startWithNetwork(hosts ...*host) {
	for _, h := range hosts {
		h.start()
		h.awaitUp()
		h.createNetwork(id64("01"), "10.32.0.0/16")
	}
}

// startOnLAN starts a host with a macvlan network on eth1, and returns the ID of the pool.
func (h *host) startOnLAN(ipamOptions map[string]string) string {
	h.lan.MAC = cluster.MAC{2, 0, 0, 0, 1, 1}
	h.kernel.SetDevice(kernel.Device{Name: "eth1", Kind: "device", MTU: 1500, MAC: h.lan.MAC, Up: true, Carrier: true})
	h.start()
	h.awaitUp()

	pool, err := h.create(id64("01"), "10.50.0.0/24", ipamOptions, map[string]string{"mode": "macvlan", "parent": "eth1"})
	if err != nil {
		h.t.Fatal(err)
	}
	return pool
}

// occupiedPort returns an address whose TCP port is in use until the test ends.
func occupiedPort(t *testing.T) netip.AddrPort {
	l, err := net.Listen("tcp", "127.0.0.1:0")
	if err != nil {
		t.Fatal(err)
	}
	t.Cleanup(func() { l.Close() })

	return l.Addr().(*net.TCPAddr).AddrPort()
}
