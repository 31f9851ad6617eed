package portcheck

import (
	"context"
	"crypto/ed25519"
	"fmt"
	"net"
	"net/netip"
	"slices"
	"strings"
	"sync"
	"testing"
	"testing/synctest"
	"time"

	"github.com/sirupsen/logrus/hooks/test"

	"github.com/isthmus-net/isthmus/driver/kernel"
	"github.com/isthmus-net/isthmus/internal/cluster"
	"github.com/isthmus-net/isthmus/internal/transport"
	"github.com/isthmus-net/isthmus/internal/transport/memnet"
	"github.com/isthmus-net/isthmus/plugin/report"
)

const control, vxlan, wireGuard = 7950, 8475, 8476

// host is a Checker with a firewall, in virtual time. It is its own Socket.
type host struct {
	Checker
	memnet *memnet.Network
	other  *host
	closed []uint16
	delays []time.Duration // of the next connections

	mu      sync.Mutex
	seen    []uint16 // the ports of all datagrams that have reached the firewall
	arrived []uint16
}

func (h *host) Listen(at netip.AddrPort) (net.Listener, error) { return h.memnet.Listen(at) }

func (h *host) Dial(ctx context.Context, from netip.Addr, to netip.AddrPort) (net.Conn, error) {
	if len(h.delays) > 0 {
		time.Sleep(h.delays[0])
		h.delays = h.delays[1:]
	}

	return h.memnet.Dial(ctx, from, to)
}

func (h *host) open(*transport.Transport, netip.Addr, []byte, uint16) (Socket, error) {
	h.Receive()
	return h, nil
}

func (h *host) Send(_ context.Context, _ netip.Addr, ports ...uint16) {
	h.other.mu.Lock()
	defer h.other.mu.Unlock()

	for _, port := range ports {
		h.other.seen = append(h.other.seen, port)
		if !slices.Contains(h.other.closed, port) {
			h.other.arrived = append(h.other.arrived, port)
		}
	}
}

func (h *host) Receive() (ports []uint16) {
	h.mu.Lock()
	defer h.mu.Unlock()

	ports, h.arrived = h.arrived, nil

	return ports
}

func (h *host) Close() {}

// withHosts runs a test with two hosts. Each network is "overlay" or "encrypted", followed by the names of its holders.
func withHosts(t *testing.T, networks []string, run func(t *testing.T, a, b *host)) {
	synctest.Test(t, func(t *testing.T) {
		log, _ := test.NewNullLogger()
		state := &cluster.State{Networks: map[uint32]cluster.Network{}}
		hosts := map[string]*host{"a": {}, "b": {}}
		underlay := &memnet.Network{}

		ctx, cancel := context.WithCancel(t.Context())

		var running sync.WaitGroup
		defer running.Wait()
		defer cancel()

		var members []cluster.Member
		for name, h := range hosts {
			_, identity, _ := ed25519.GenerateKey(nil)
			at := netip.AddrPortFrom(netip.AddrFrom4([4]byte{192, 168, 2, name[0]}), control)
			h.memnet = underlay

			wire, err := transport.Listen(transport.Config{Address: at, Secret: []byte("secret"), Identity: identity, Cluster: transport.OpenCluster("c"), Log: log, Network: h})
			if err != nil {
				t.Fatal(err)
			}

			members = append(members, cluster.Member{ID: wire.Host(), Address: at, Info: cluster.HostInfo{VTEP: at.Addr()}})
			h.Checker = Checker{
				VXLANPort: vxlan, WireGuardPort: wireGuard, Name: name, Transport: wire, Open: h.open,
				Underlay: func() kernel.UnderlayLink { return kernel.UnderlayLink{} },
				State:    func() *cluster.State { return state },
				Members:  func() []cluster.Member { return members },
			}

			h.Serve(wire)
			running.Go(func() { _ = wire.Run(ctx) })
		}

		for i, text := range networks {
			words := strings.Fields(text)
			n := cluster.Network{Def: cluster.Definition{Mode: "vxlan"}.WithDefaults()}

			if words[0] == "encrypted" {
				n.Def.Encrypt = "wireguard"
			}
			for _, name := range words[1:] {
				n.Holders = append(n.Holders, hosts[name].Transport.Host())
			}

			slices.Sort(n.Holders)
			state.Networks[uint32(i)] = n
		}

		a, b := hosts["a"], hosts["b"]
		a.other, b.other = b, a

		run(t, a, b)
	})
}

// TestInvitationDatagrams checks all datagrams that the hosts get when host a has invited host b.
func TestInvitationDatagrams(t *testing.T) {
	const late = 700 * time.Millisecond

	both := []string{"overlay a b", "encrypted a b"}
	all := []uint16{control, vxlan, wireGuard}
	tunnels := all[1:]

	for name, c := range map[string]struct {
		networks         []string
		closedA, closedB []uint16
		delays           []time.Duration
		want, says       string // want contains the datagrams to a, those to b, and PortCheck.Lost
	}{
		"no network":          {closedA: all[2:], closedB: all[2:], want: "[7950 8475] [7950 8475] 0", says: "is open (UDP port 8475)."},
		"encrypted":           {networks: both[1:], want: "[7950 8476] [7950 8476] 0", says: "is open (UDP port 8476)."},
		"overlay of a":        {networks: []string{"overlay a"}, want: "[7950] [7950 8475] 0", says: "in one direction"},
		"overlay of b":        {networks: []string{"overlay b"}, want: "[7950 8475] [7950] 0", says: "in one direction"},
		"tunnels closed on a": {networks: both, closedA: tunnels, want: "[7950 8475 8476] [7950 8475 8476] 2", says: "8476 of a"},
		"tunnels closed on b": {networks: both, closedB: tunnels, want: "[7950 8476] [7950 8475 8476] 2", says: "8476 of this host"},
		"all closed on a":     {networks: both, closedA: all, want: "[7950 8475 8476] [7950 8475 8476] 3", says: "7950 of a"},
		"all closed on b":     {networks: both, closedB: all, want: "[] [7950 8475 8476] 3", says: "7950 of this host"},
		"high latency":        {delays: []time.Duration{late, late}, want: "[7950 8475] [7950 8475] 0", says: "is open"},
		"sent too early":      {delays: []time.Duration{0, late}, want: "[7950 8475] [7950 8475] 2", says: "not tested"},
		"sent too late":       {delays: []time.Duration{2 * late}, want: "[7950 8475] [7950 8475] 2", says: "not tested"},
	} {
		withHosts(t, c.networks, func(t *testing.T, a, b *host) {
			a.closed, b.closed = c.closedA, c.closedB
			b.delays = c.delays

			r, err := b.Check(t.Context(), report.PortCheckRequest{Inviter: a.Transport.Addr()})
			if got := fmt.Sprint(a.seen, b.seen, r.Lost); err != nil || got != c.want || !strings.Contains(fmt.Sprint(r), c.says) {
				t.Errorf("%s: got %s, %+v and %v, want %s with %q", name, got, r, err, c.want, c.says)
			}
		})
	}
}

// TestTunnel checks the verdict of host a, and the number of datagrams that each host gets.
func TestTunnel(t *testing.T) {
	onA, onB := []string{"overlay a", "encrypted a b"}, []string{"overlay b", "encrypted a b"}

	for name, c := range map[string]struct {
		networks    []string
		port        uint16
		closed, off string // the names of hosts
		delay       time.Duration
		want        Verdict
		toA, toB    int
	}{
		"open":                      {port: vxlan, want: Open, toA: 3, toB: 3},
		"closed on a":               {port: vxlan, closed: "a", want: Blocked, toA: 3, toB: 3},
		"closed on b":               {port: wireGuard, closed: "b", want: Blocked, toA: 1, toB: 3},
		"overlay of a":              {networks: onA, port: vxlan, closed: "a", want: Untestable, toB: 3},
		"overlay of b":              {networks: onB, port: vxlan, closed: "b", want: Untestable, toA: 3},
		"overlay of a, closed on b": {networks: onA, port: vxlan, closed: "ab", want: Blocked, toB: 3},
		"overlay of b, closed on a": {networks: onB, port: vxlan, closed: "ab", want: Blocked, toA: 3},
		"overlay of a, WireGuard":   {networks: onA, port: wireGuard, closed: "a", want: Blocked, toA: 3, toB: 3},
		"overlays of both":          {networks: slices.Concat(onA, onB), port: vxlan, closed: "a", want: Blocked, toA: 3, toB: 3},
		"TRAFFIC_CHECK=off on a":    {port: vxlan, closed: "ab", off: "a", want: Untestable},
		"TRAFFIC_CHECK=off on b":    {port: vxlan, closed: "ab", off: "b", want: Untestable},
		"sent too late":             {port: vxlan, closed: "b", delay: 2500 * time.Millisecond, want: Untestable, toA: 3, toB: 3},
	} {
		withHosts(t, c.networks, func(t *testing.T, a, b *host) {
			a.delays = []time.Duration{c.delay}

			for _, h := range []*host{a, b} {
				h.NoTrafficCheck = c.off == h.Name
				if strings.Contains(c.closed, h.Name) {
					h.closed = []uint16{c.port}
				}
			}

			if got := a.Test(t.Context(), b.Transport.Host(), c.port); got != c.want || len(a.seen) != c.toA || len(b.seen) != c.toB {
				t.Errorf("%s: got the verdict %d, with the datagrams %v to a and %v to b", name, got, a.seen, b.seen)
			}
		})
	}
}
