package traffic

import (
	"context"
	"crypto/ed25519"
	"fmt"
	"net/netip"
	"slices"
	"sync"
	"testing"
	"testing/synctest"
	"time"

	"github.com/sirupsen/logrus/hooks/test"

	"github.com/isthmus-net/isthmus/driver"
	"github.com/isthmus-net/isthmus/internal/cluster"
	"github.com/isthmus-net/isthmus/internal/sandbox/nsprobe"
	"github.com/isthmus-net/isthmus/internal/transport"
	"github.com/isthmus-net/isthmus/internal/transport/memnet"
	"github.com/isthmus-net/isthmus/plugin/diagnosis/traffic/tap"
)

// A world is a cluster with one network in virtual time. One firewall sees all packets between its containers.
type world struct {
	t     *testing.T
	hosts []*simulatedHost

	mu         sync.Mutex
	containers []*container
	admits     func(packet) bool // the firewall, which counts the packets that it refuses
	loses      func(packet) bool // a fault
	corrupts   func(packet) bool
	refused    map[netip.Addr][]time.Time
	taps       []*simulatedTap
	isShielded bool
}

type container struct {
	host        int
	addr        netip.Addr
	ports       []uint16
	hasUDP      bool
	connections []nsprobe.Socket
	ownFirewall func(packet) bool // like world.admits
}

type packet struct {
	from, to *container
	probe
	isReply bool
}

type simulatedHost struct {
	*Checker
	world *world
	index int
}

func simulate(t *testing.T, hosts int, run func(w *world)) {
	synctest.Test(t, func(t *testing.T) {
		never := func(packet) bool { return false }
		w := &world{t: t, admits: func(packet) bool { return true }, loses: never, corrupts: never, refused: map[netip.Addr][]time.Time{}}

		log, _ := test.NewNullLogger()
		underlay := &memnet.Network{}
		byID := map[cluster.HostID]*simulatedHost{}

		for i := range hosts {
			_, identity, _ := ed25519.GenerateKey(nil)
			at := netip.AddrPortFrom(netip.AddrFrom4([4]byte{192, 0, 2, byte(i + 1)}), 7950)

			wire, err := transport.Listen(transport.Config{Address: at, Secret: []byte("secret"), Identity: identity, Cluster: transport.OpenCluster("c"), Log: log, Network: underlay})
			if err != nil {
				t.Fatal(err)
			}

			h := &simulatedHost{world: w, index: i}
			h.Checker = New(Config{
				Self: wire.Host(), Driver: h, Gossip: h, Transport: wire, OpenTap: w.openTap, SocketsOf: w.socketsOf, Log: log,
				Address:  func(id cluster.HostID) (netip.AddrPort, error) { return byID[id].Transport.Addr(), nil },
				HostName: func(id cluster.HostID) string { return fmt.Sprint("host", byID[id].index) },
			})

			byID[h.Self] = h
			w.hosts = append(w.hosts, h)
		}

		ctx, cancel := context.WithCancel(t.Context())

		var running sync.WaitGroup
		defer running.Wait()
		defer cancel()

		for _, h := range w.hosts {
			running.Go(func() { _ = h.Transport.Run(ctx) })
			running.Go(func() { _ = h.Run(ctx) })
		}

		run(w)
	})
}

func (w *world) change(change func()) {
	w.mu.Lock()
	defer w.mu.Unlock()

	change()
}

var lastAddr = addr("10.0.0.0")

// start adds a container that listens on TCP ports.
func (w *world) start(host int, ports ...uint16) *container {
	w.mu.Lock()
	defer w.mu.Unlock()

	lastAddr = lastAddr.Next()
	c := &container{host: host, addr: lastAddr, ports: ports}
	w.containers = append(w.containers, c)

	return c
}

func (w *world) stop(c *container) {
	w.change(func() {
		w.containers = slices.DeleteFunc(w.containers, func(other *container) bool { return other == c })
	})
}

// connect gives a client a connection to a server. Until it is established, only the client has a socket.
func (w *world) connect(client, server *container, port uint16, isEstablished bool) {
	w.change(func() {
		from, to := netip.AddrPortFrom(client.addr, 40000), netip.AddrPortFrom(server.addr, port)
		client.connections = append(client.connections, nsprobe.Socket{Local: from, Remote: to, IsConnecting: !isEstablished})

		if isEstablished {
			server.connections = append(server.connections, nsprobe.Socket{Local: to, Remote: from})
		}
	})
}

func (w *world) admit(admits func(packet) bool) { w.change(func() { w.admits = admits }) }
func (w *world) lose(loses func(packet) bool)   { w.change(func() { w.loses = loses }) }

func (w *world) find(a netip.Addr) *container {
	if i := slices.IndexFunc(w.containers, func(c *container) bool { return c.addr == a }); i >= 0 {
		return w.containers[i]
	}

	return &container{}
}

func (w *world) socketsOf(sandbox string) (s tap.Sockets) {
	w.mu.Lock()
	defer w.mu.Unlock()

	c := w.find(addr(sandbox))
	listener := func(port uint16) nsprobe.Socket {
		return nsprobe.Socket{Local: netip.AddrPortFrom(netip.IPv4Unspecified(), port)}
	}

	for _, port := range c.ports {
		s.TCP = append(s.TCP, listener(port))
	}
	if c.hasUDP {
		s.UDP = append(s.UDP, listener(53))
	}

	s.TCP = append(s.TCP, c.connections...)

	return s
}

// reports returns how many hosts report a loss.
func (w *world) reports() (n int) {
	for _, h := range w.hosts {
		if len(h.Problems()) > 0 {
			n++
		}
	}

	return n
}

// await fails unless the given number of hosts report a loss in time.
func (w *world) await(reports int, limit time.Duration) {
	w.t.Helper()

	for began := time.Now(); w.reports() != reports; time.Sleep(time.Second) {
		if time.Since(began) > limit {
			w.t.Fatalf("%d hosts report a loss after %s, want %d: %+v", w.reports(), limit, reports, w.hosts[0].Paths())
		}
	}
}

// stay fails if the number of hosts that report a loss changes.
func (w *world) stay(reports int, duration time.Duration) {
	w.t.Helper()

	for began := time.Now(); time.Since(began) < duration; time.Sleep(time.Second) {
		if w.reports() != reports {
			w.t.Fatalf("%d hosts report a loss after %s, want %d: %+v", w.reports(), time.Since(began), reports, w.hosts[0].Paths())
		}
	}
}

// mostRefused returns the highest number of refused packets of one source within a jail's window.
func (w *world) mostRefused() (most int) {
	w.mu.Lock()
	defer w.mu.Unlock()

	for _, times := range w.refused {
		for i, first := range times {
			within := slices.DeleteFunc(slices.Clone(times[i:]), func(at time.Time) bool { return at.Sub(first) >= jailWindow })
			most = max(most, len(within))
		}
	}

	return most
}

func (h *simulatedHost) TrafficEnds() (out []driver.TrafficEnd) {
	h.world.change(func() {
		for _, c := range h.world.containers {
			if c.host == h.index {
				out = append(out, driver.TrafficEnd{Network: 1, Addr: c.addr, Sandbox: c.addr.String(), IsShielded: h.world.isShielded})
			}
		}
	})

	return out
}

func (h *simulatedHost) ConnectedNetworks() map[uint32][]uint32   { return nil }
func (h *simulatedHost) NetworkText(uint32) string                { return "10.0.0.0/8" }
func (h *simulatedHost) PolicyTables(string) []driver.PolicyTable { return nil }

func (h *simulatedHost) Members() (out []cluster.Member) {
	for _, other := range h.world.hosts {
		out = append(out, cluster.Member{ID: other.Self, State: cluster.Alive})
	}

	return out
}

func (h *simulatedHost) Streams() (out []cluster.Stream) {
	for _, other := range h.world.hosts {
		s := cluster.Stream{Owner: other.Self, Records: map[cluster.RecordKey]cluster.Record{}}
		for i, e := range other.TrafficEnds() {
			r := cluster.Record{Network: 1, Endpoint: cluster.EndpointID{byte(i + 1)}, IPv4: e.Addr}
			s.Records[r.Key()] = r
		}

		if other != h {
			out = append(out, s)
		}
	}

	return out
}

type simulatedTap struct {
	world  *world
	config tap.Config
	seen   tap.Observation
}

func (w *world) openTap(c tap.Config) (Tap, error) {
	t := &simulatedTap{world: w, config: c}
	w.change(func() { w.taps = append(w.taps, t) })

	return t, nil
}

func (t *simulatedTap) MTU() int { return 1500 }

func (t *simulatedTap) Sockets() tap.Sockets {
	s := t.world.socketsOf(t.config.Sandbox)
	if !t.config.IsThorough {
		s = tap.Sockets{TCP: slices.DeleteFunc(s.TCP, func(s nsprobe.Socket) bool { return !s.IsListening() })}
	}

	return s
}

func (t *simulatedTap) Close() {
	t.world.change(func() {
		t.world.taps = slices.DeleteFunc(t.world.taps, func(other *simulatedTap) bool { return other == t })
	})
}

func (t *simulatedTap) Send(test tap.Test) error {
	w := t.world

	w.mu.Lock()
	defer w.mu.Unlock()

	receiver := &simulatedTap{}
	for _, other := range w.taps {
		if other.config.Token == t.config.Token && other.config.Addr == test.Peer {
			receiver = other
		}
	}

	for range test.Copies {
		for _, each := range (plan{Kinds: test.Kinds, Port: test.Port}).probes() {
			t.seen.Sent |= each.kind
			t.deliver(packet{from: w.find(t.config.Addr), to: w.find(test.Peer), probe: each}, &receiver.seen)
		}
	}

	return nil
}

func (t *simulatedTap) deliver(p packet, seen *tap.Observation) {
	w := t.world

	switch {
	case !w.admits(p):
		w.refused[p.from.addr] = append(w.refused[p.from.addr], time.Now())
	case w.loses(p):
	case w.corrupts(p):
		seen.Corrupt |= p.kind
	case p.to.ownFirewall != nil && !p.to.ownFirewall(p):
		w.refused[p.from.addr] = append(w.refused[p.from.addr], time.Now())
		seen.Arrived |= p.kind
		seen.Ignored |= p.kind
	default:
		seen.Arrived |= p.kind
		if p.kind == tap.Handshake {
			seen.Accepted = true
			t.seen.Connected = t.seen.Connected || !w.loses(packet{from: p.to, to: p.from, probe: p.probe, isReply: true})
		}
	}
}

func (t *simulatedTap) Observe(expected tap.Kinds, deadline time.Time) (seen tap.Observation) {
	time.Sleep(5 * time.Millisecond)
	t.world.change(func() { seen = t.seen })

	if seen.Arrived&expected != expected || (seen.Sent&tap.Handshake != 0 && !seen.Connected) {
		time.Sleep(time.Until(deadline))
	}

	return seen
}

// lostTest returns the containers that the remedy of a problem traces.
func (h *simulatedHost) lostTest() Test {
	h.mu.Lock()
	defer h.mu.Unlock()

	return h.schedule.confirmed()[0].Test
}
