//go:build kernel

package traffic

import (
	"fmt"
	"io"
	"net"
	"net/netip"
	"slices"
	"strings"
	"testing"

	"github.com/isthmus-net/isthmus/driver"
	"github.com/isthmus-net/isthmus/internal/lan/lantest"
	"github.com/isthmus-net/isthmus/plugin/report"
)

// routedPair is two containers with a router between them.
type routedPair struct {
	a, router, b *lantest.Namespace
	addrs        [2]netip.Addr
	hasAllowTo   bool
}

func newRoutedPair(t *testing.T, isIPv6 bool) routedPair {
	p := routedPair{a: lantest.NewNamespace(t), router: lantest.NewNamespace(t), b: lantest.NewNamespace(t)}
	p.router.Sh("sysctl -qw net.ipv4.ip_forward=1 net.ipv6.conf.all.forwarding=1 net.ipv6.conf.default.accept_dad=0")

	for i, container := range []*lantest.Namespace{p.a, p.b} {
		container.Sh("sysctl -qw net.ipv6.conf.default.accept_dad=0")
		p.router.Sh(`ip link add r%[1]d type veth peer name eth0 netns %[2]s; ip link set r%[1]d up
			ip address add 10.0.%[1]d.1/24 dev r%[1]d; ip address add fd00:%[1]d::1/64 dev r%[1]d nodad`, i+1, container.Path())
		container.Sh(`ip link set eth0 up; ip address add 10.0.%[1]d.2/24 dev eth0; ip address add fd00:%[1]d::2/64 dev eth0 nodad
			ip route add default via 10.0.%[1]d.1; ip route add default via fd00:%[1]d::1`, i+1)

		p.addrs[i] = addr(fmt.Sprintf("10.0.%d.2", i+1))
		if isIPv6 {
			p.addrs[i] = addr(fmt.Sprintf("fd00:%d::2", i+1))
		}
	}

	return p
}

func chain(hook, rules string) string {
	return fmt.Sprintf("nft 'table inet t { chain %s { type filter hook %[1]s priority 0; %s; }; }'", hook, rules)
}

// TestRealPackets changes the router or the containers, and checks the outcome of real test packets.
func TestRealPackets(t *testing.T) {
	const arrived, untested = report.Arrived, report.Untested

	closed := chain("input", "policy drop") + "; " + chain("output", "policy drop")

	// The kernel verifies no checksum that is left to the hardware, and this hook does not correct a checksum.
	const noOffload = "ethtool -K eth0 tx off >/dev/null"
	damage := func(rule string) string {
		return fmt.Sprintf("nft 'table netdev t { chain c { type filter hook ingress device r1 priority 0; %s; }; }'", rule)
	}

	for name, c := range map[string]struct {
		a, router, b string
		isListening  bool
		hasServer    bool // b listens on TCP port 80
		says         string
		out, in      report.Outcome
	}{
		"healthy":          {out: arrived, in: arrived},
		"one direction":    {router: chain("forward", "iifname r1 th dport 9 drop"), out: report.LostAll, in: arrived},
		"TCP":              {router: chain("forward", "meta l4proto tcp drop"), out: report.LostTCP, in: report.LostTCP},
		"one byte too big": {router: chain("forward", "meta length 1500 drop"), out: report.LostLarge, in: report.LostLarge},
		"silent next hop":  {router: "ip address flush dev r1 scope global; ip route add blackhole default", out: report.LostAll, in: report.LostAll},
		"SYN-ACK": {
			router: chain("forward", "tcp flags & (syn|ack) == syn|ack drop"), hasServer: true,
			out: arrived, in: report.LostTCP, says: "SYN-ACK from port 80",
		},
		"rejected port": {router: chain("forward", "tcp dport 80 reject with tcp reset"), hasServer: true, out: report.LostTCP, in: arrived},

		"no offloading":      {a: noOffload, b: noOffload, hasServer: true, out: arrived, in: arrived, says: "1500 bytes"},
		"wrong UDP checksum": {a: noOffload, router: damage("udp dport 9 @th,96,8 set 1"), out: report.LostLarge, in: arrived, says: "wrong checksums"},
		"wrong TCP checksum": {a: noOffload, router: damage("tcp dport 80 @th,112,16 set 1"), hasServer: true, out: report.LostTCP, in: arrived, says: "wrong checksums"},

		"only port 80": {
			router: chain("forward", "ct state established accept; tcp dport 80 accept; meta l4proto { tcp, udp } drop"), hasServer: true,
			out: arrived, in: arrived, says: "small test packets",
		},

		"ICMP is dropped":   {router: chain("forward", "meta l4proto { icmp, icmpv6 } drop"), out: arrived, in: arrived},
		"lower path MTU":    {router: "ip route change 10.0.2.0/24 dev r2 mtu 1400; ip route add fd00:2::2 dev r2 mtu lock 1400", out: arrived, in: arrived},
		"lower MTU":         {b: "ip link set eth0 mtu 1300", out: arrived, in: arrived},
		"masquerading":      {router: "nft 'table inet t { chain c { type nat hook postrouting priority 0; masquerade; }; }'", out: arrived, in: arrived},
		"random ports":      {router: "nft 'table inet t { chain c { type nat hook postrouting priority 0; masquerade fully-random; }; }'", hasServer: true, out: arrived, in: arrived},
		"own input filter":  {b: chain("input", "th dport 9 drop"), out: arrived, in: arrived},
		"own output filter": {a: chain("output", "th dport 9 drop"), out: untested, in: arrived},
		"own route":         {a: "ip route add blackhole 10.0.2.2; ip route add blackhole fd00:2::2", out: untested, in: arrived},
		"no neighbors":      {b: "ip link set eth0 arp off; " + closed, out: untested, in: untested},
		"interface down":    {b: "ip link set eth0 down", out: untested, in: untested},
		"port in use":       {isListening: true, out: untested, in: untested},
	} {
		for _, isIPv6 := range []bool{false, true} {
			t.Run(fmt.Sprintf("%s/IPv6=%t", name, isIPv6), func(t *testing.T) {
				t.Parallel()

				p := newRoutedPair(t, isIPv6)
				if c.hasServer {
					listen(t, p.b, func() (io.Closer, error) { return net.Listen("tcp", ":80") })
				}

				p.a.Sh("%s", c.a)
				p.router.Sh("%s", c.router)
				p.b.Sh("%s", c.b)

				if c.isListening {
					listen(t, p.b, func() (io.Closer, error) { return net.ListenPacket("udp", ":9") })
				}

				if r := p.await(t, c.out, c.in); !strings.Contains(fmt.Sprint(r.Out, r.In), c.says) {
					t.Errorf("got %q and %q, want %q", r.Out, r.In, c.says)
				}
			})
		}
	}
}

func listen(t *testing.T, ns *lantest.Namespace, open func() (io.Closer, error)) {
	err := ns.In(func() error {
		socket, err := open()
		if err == nil {
			t.Cleanup(func() { _ = socket.Close() })
		}

		return err
	})
	if err != nil {
		t.Fatal(err)
	}
}

// await traces the path until it has the expected outcome, because an overloaded machine can make a test inconclusive.
func (p routedPair) await(t *testing.T, out, in report.Outcome) (r Result) {
	t.Helper()

	caller, peer := newHosts(t, func(a, b *host) {
		a.setEnds(driver.TrafficEnd{Network: 1, Addr: p.addrs[0], Sandbox: p.a.Path(), Interface: "eth0", HasAllowTo: p.hasAllowTo})
		b.setEnds(driver.TrafficEnd{Network: 1, Addr: p.addrs[1], Sandbox: p.b.Path(), Interface: "eth0"})
	})

	test := Test{Peer: peer.Self, Network: 1, PeerNetwork: 1, IPv6: p.addrs[0].Is6(), Local: p.addrs[0], Remote: p.addrs[1]}

	lantest.Await(t, "the expected outcome", func() error {
		results, err := caller.testNow(t.Context(), peer.Self, []Test{test}, exchangeRequest{Locate: true, IsCertain: true})
		if err != nil {
			return err
		}

		if r = results[0]; r.Out.Outcome != out || r.In.Outcome != in {
			return fmt.Errorf("got %s and %s, want %s and %s", r.Out.Outcome, r.In.Outcome, out, in)
		}

		return nil
	})

	return r
}

// TestSilentNextHop checks that every trace finds the loss, at any point of the kernel's cycle of ARP requests.
func TestSilentNextHop(t *testing.T) {
	t.Parallel()

	p := newRoutedPair(t, false)
	p.router.Sh("for link in r1 r2; do ip link set $link arp off; done")

	caller, peer := newHosts(t, func(a, b *host) {
		a.setEnds(driver.TrafficEnd{Network: 1, Addr: p.addrs[0], Sandbox: p.a.Path(), Interface: "eth0"})
		b.setEnds(driver.TrafficEnd{Network: 1, Addr: p.addrs[1], Sandbox: p.b.Path(), Interface: "eth0"})
	})

	test := Test{Peer: peer.Self, Network: 1, PeerNetwork: 1, Local: p.addrs[0], Remote: p.addrs[1]}
	for range 3 {
		got, err := caller.Locate(t.Context(), test)
		if err != nil || !slices.ContainsFunc(got, func(d report.Delivery) bool { return strings.Contains(d.LastSeen, "MAC address") }) {
			t.Errorf("got %+v, %v", got, err)
		}
	}
}

// TestExemption checks that only the flows of test packets have the conntrack status that an allow list accepts.
func TestExemption(t *testing.T) {
	for _, isIPv6 := range []bool{false, true} {
		p := newRoutedPair(t, isIPv6)
		p.a.Sh("%s", chain("postrouting", "ct status & 0x400 != 0 accept; meta l4proto { tcp, udp } drop"))
		p.await(t, report.Untested, report.Arrived)

		p.hasAllowTo = true
		p.await(t, report.Arrived, report.Arrived)
	}
}

// TestNoConnection checks that an application gets no connection, although its port answers.
func TestNoConnection(t *testing.T) {
	t.Parallel()

	p := newRoutedPair(t, false)
	listen(t, p.b, func() (io.Closer, error) { return net.Listen("tcp", ":80") })
	listen(t, p.a, func() (io.Closer, error) { return net.Listen("tcp", ":9") })

	if r := p.await(t, report.Arrived, report.Arrived); !r.isServed {
		t.Errorf("no handshake was tested: %+v", r)
	}

	for _, container := range []*lantest.Namespace{p.a, p.b} {
		if counters := strings.Fields(container.Sh("nstat -asz TcpPassiveOpens")); counters[2] != "0" {
			t.Errorf("the application got connections: %s", counters)
		}
	}
}

// TestIgnoredPackets checks that a container's own firewall gets no further test packets after the first.
func TestIgnoredPackets(t *testing.T) {
	for _, isIPv6 := range []bool{false, true} {
		p := newRoutedPair(t, isIPv6)
		listen(t, p.b, func() (io.Closer, error) { return net.Listen("tcp", ":22") })
		listen(t, p.b, func() (io.Closer, error) { return net.Listen("tcp", ":5432") })
		p.b.Sh("%s", chain("input", "tcp dport 5432 accept; meta l4proto { tcp, udp } counter drop"))

		caller, _ := newHosts(t, func(a, b *host) {
			a.setEnds(driver.TrafficEnd{Network: 1, Addr: p.addrs[0], Sandbox: p.a.Path(), Interface: "eth0", IsShielded: true})
			b.setEnds(driver.TrafficEnd{Network: 1, Addr: p.addrs[1], Sandbox: p.b.Path(), Interface: "eth0", IsShielded: true})
		})

		var r Result
		for range 8 {
			r, _ = caller.test(t.Context(), exchangeRequest{IsRetest: true})
		}

		var refused int
		_, counter, _ := strings.Cut(p.b.Sh("nft list table inet t"), "packets ")
		if _, err := fmt.Sscan(counter, &refused); err != nil || refused == 0 || refused >= jailLimit || r.Out.Port != 5432 {
			t.Errorf("IPv6=%t: got %+v after %d refused packets (%v)", isIPv6, r, refused, err)
		}
	}
}
