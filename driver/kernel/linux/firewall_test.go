//go:build kernel

package linux_test

import (
	"encoding/binary"
	"errors"
	"fmt"
	"net"
	"net/netip"
	"os"
	"slices"
	"strings"
	"syscall"
	"testing"
	"time"

	"github.com/isthmus-net/isthmus/driver/kernel"
	"github.com/isthmus-net/isthmus/driver/kernel/kerneltest"
	"github.com/isthmus-net/isthmus/driver/kernel/linux"
)

// site is a host that routes two networks on the bridges is-b1 and is-b2. It also has a third-party bridge, and its
// FORWARD policy is DROP.
type site struct {
	*space
	k            *linux.Kernel
	want         kernel.State
	external     *space // external network behind eth0
	one, sibling *space // in network 1, 10.1.0.0/16 and fd01::/64
	two          *space // in network 2, 10.2.0.0/16 and fd02::/64
	thirdParty   *space // on the third-party bridge, 172.17.0.0/16
}

const (
	externalPort = 7000
	replyTimeout = 250 * time.Millisecond // a reply that takes longer counts as dropped
)

// eachSite runs a test twice: with br_netfilter passing bridged frames to the firewall, and without.
func eachSite(t *testing.T, test func(t *testing.T, s *site)) {
	for name, value := range map[string]int{"br_netfilter": 1, "plain": 0} {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			s := newSite(t)
			s.sh("for f in iptables ip6tables; do echo %d > /proc/sys/net/bridge/bridge-nf-call-$f; done", value)
			apply(t, s.k, s.want)
			test(t, s)
		})
	}
}

// forward enables forwarding on an interface, as the user or Docker would. Before Linux 6.17, IPv6 forwarding can only
// be enabled globally.
func (s *space) forward(dev string) {
	s.t.Helper()
	s.sh("echo 1 > /proc/sys/net/ipv4/conf/%s/forwarding", dev)
	if forcesForwarding() {
		s.sh("echo 1 > /proc/sys/net/ipv6/conf/%s/force_forwarding", dev)
	} else {
		s.sh("echo 1 > /proc/sys/net/ipv6/conf/all/forwarding")
	}
}

func forcesForwarding() bool {
	_, err := os.Stat("/proc/sys/net/ipv6/conf/lo/force_forwarding")
	return err == nil
}

func newSite(t *testing.T) *site {
	s := &site{space: newSpace(t), external: newSpace(t), one: newSpace(t), sibling: newSpace(t), two: newSpace(t), thirdParty: newSpace(t)}
	s.sh("iptables-nft -P FORWARD DROP; ip6tables-nft -P FORWARD DROP; for t in iptables-nft ip6tables-nft; do $t -N DOCKER-USER; $t -A FORWARD -j DOCKER-USER; done")
	// The rules that Docker adds for one of its own networks.
	s.sh("iptables-nft -A FORWARD -o br0 -m conntrack --ctstate RELATED,ESTABLISHED -j ACCEPT; iptables-nft -A FORWARD -i br0 ! -o br0 -j ACCEPT")
	s.sh("ip link add eth0 type veth peer name eth0 netns %s; ip addr add 192.0.2.1/24 dev eth0; ip -6 addr add 2001:db8::1/64 dev eth0 nodad; ip link set eth0 up", s.external.path())
	s.external.sh("ip addr add 192.0.2.2/24 dev eth0; ip -6 addr add 2001:db8::2/64 dev eth0 nodad; ip link set eth0 up; ip route add 10.0.0.0/8 via 192.0.2.1; ip -6 route add fd00::/8 via 2001:db8::1")
	s.sh("ip route add default via 192.0.2.2; ip -6 route add default via 2001:db8::2")
	s.sh("echo 1 > /proc/sys/net/ipv4/conf/eth0/forwarding")
	s.k = s.open()
	s.want = stateOf(
		kernel.Link{Name: "is-b1", Kind: kernel.Bridge, MTU: 1500}, kernel.Link{Name: "is-b2", Kind: kernel.Bridge, MTU: 1500},
		kernel.Gateway{Dev: "is-b1", IPv6: true}, kernel.Gateway{Dev: "is-b2", IPv6: true}, kernel.Uplink{Dev: "eth0", IPv6: true},
		kernel.Pool{Prefix: prefix("10.1.0.0/16"), Network: 1, NAT: true}, kernel.Pool{Prefix: prefix("fd01::/64"), Network: 1, NAT: true},
		kernel.Pool{Prefix: prefix("10.2.0.0/16"), Network: 2, NAT: true}, kernel.Pool{Prefix: prefix("fd02::/64"), Network: 2, NAT: true},
		accept("is-b+", "is-b+"), accept("is-b+", "eth0"), accept("eth0", "is-b+"),
		kernel.Guard{Rule: kernel.NoTrack, Tunnel: netip.MustParseAddrPort("192.0.2.1:8475")}, kernel.Guard{Rule: kernel.IsolateBridge, Dev: "br0"},
	)
	apply(t, s.k, s.want)
	s.sh("ip addr add 10.1.0.1/16 dev is-b1; ip -6 addr add fd01::1/64 dev is-b1 nodad; ip addr add 10.2.0.1/16 dev is-b2; ip -6 addr add fd02::1/64 dev is-b2 nodad; ip addr add fe80::1/64 dev is-b1 nodad; ip addr add fe80::1/64 dev is-b2 nodad")
	for dev, a := range map[string][2]string{"is-b1": {"10.1.0.1/16", "fd01::1/64"}, "is-b2": {"10.2.0.1/16", "fd02::1/64"}} {
		s.want.Put(kernel.Addr{Dev: dev, Prefix: netip.MustParsePrefix(a[0])}, kernel.Addr{Dev: dev, Prefix: netip.MustParsePrefix(a[1])})
	}
	s.sh("ip link add br0 type bridge; ip addr add 172.17.0.1/16 dev br0; ip link set br0 up; echo 1 > /proc/sys/net/ipv4/conf/br0/forwarding")
	for _, c := range []struct {
		*space
		name, master, net4, net6 string
		n                        int
	}{{s.one, "one", "is-b1", "10.1.0", "fd01:", 2}, {s.sibling, "mate", "is-b1", "10.1.0", "fd01:", 3}, {s.two, "two", "is-b2", "10.2.0", "fd02:", 2}, {s.thirdParty, "theirs", "br0", "172.17.0", "fd17:", 2}} {
		s.sh("ip link add %s type veth peer name eth0 netns %s; ip link set %s master %s up", c.name, c.path(), c.name, c.master)
		c.sh("ip addr add %s.%d/16 dev eth0; ip -6 addr add %s:%d/64 dev eth0 nodad; ip link set eth0 up; ip route add default via %s.1; ip -6 route add default via %s:1", c.net4, c.n, c.net6, c.n, c.net4, c.net6)
	}
	return s
}

func accept(in, out string) kernel.Guard {
	return kernel.Guard{Rule: kernel.AcceptForward, Dev: in, Out: out}
}

func publish(proto, host, to string) kernel.PublishedPort {
	return kernel.PublishedPort{Proto: proto, Host: netip.MustParseAddrPort(host), To: netip.MustParseAddrPort(to)}
}

// whoami starts a TCP and UDP server on all addresses. It replies with name and the client's address.
func (s *space) whoami(name string, port int) {
	s.t.Helper()
	var l net.Listener
	var u net.PacketConn
	err := s.in(func() (err error) {
		if l, err = net.Listen("tcp", fmt.Sprintf("[::]:%d", port)); err == nil {
			u, err = net.ListenPacket("udp", fmt.Sprintf("[::]:%d", port))
		}
		return err
	})
	if err != nil {
		s.t.Fatal(err)
	}
	s.t.Cleanup(func() { l.Close(); u.Close() })
	answer := func(from string) []byte {
		return []byte(name + " " + netip.AddrPortFrom(netip.MustParseAddrPort(from).Addr().Unmap(), 0).Addr().String())
	}
	go func() {
		for {
			c, err := l.Accept()
			if err != nil {
				return
			}
			_, _ = c.Write(answer(c.RemoteAddr().String()))
			c.Close()
		}
	}()
	go func() {
		b := make([]byte, 100)
		for {
			_, from, err := u.ReadFrom(b)
			if err != nil {
				return
			}
			_, _ = u.WriteTo(answer(from.String()), from)
		}
	}()
}

// query returns the reply of a whoami server. dialer can set the local address.
func (s *space) query(network, address string, dialer net.Dialer) (answer string, err error) {
	err = s.in(func() error {
		dialer.Timeout = replyTimeout
		c, err := dialer.Dial(network, address)
		if err != nil {
			return err
		}
		defer c.Close()
		_ = c.SetDeadline(time.Now().Add(replyTimeout))
		if strings.HasPrefix(network, "udp") {
			if _, err := c.Write([]byte("who")); err != nil {
				return err
			}
		}
		b := make([]byte, 100)
		n, err := c.Read(b)
		answer = string(b[:n])
		return err
	})
	return answer, err
}

// expectReply fails the test unless the expected reply arrives. It retries, because the first packet may be delayed by
// neighbor resolution.
func (s *space) expectReply(network, address, want string) {
	s.t.Helper()
	await(s.t, network+" "+address, func() error {
		got, err := s.query(network, address, net.Dialer{})
		if err == nil && got != want {
			err = fmt.Errorf("answer %q, want %q", got, want)
		}
		return err
	})
}

// expectNoReply fails the test if a reply arrives.
func (s *space) expectNoReply(network, address string) {
	s.t.Helper()
	if got, err := s.query(network, address, net.Dialer{}); err == nil {
		s.t.Errorf("%s %s answers %q", network, address, got)
	}
}

// Although the FORWARD policy is DROP, containers reach external networks with the host's address and each other with
// their own. Different networks cannot reach each other.
func TestLinuxEgress(t *testing.T) {
	t.Parallel()
	eachSite(t, testEgress)
}

// Networks that are joined by an untracked Passage reach each other, including ports published on the host's addresses
// in those networks. Other containers cannot get in by spoofing their addresses.
func TestLinuxJoined(t *testing.T) {
	t.Parallel()
	eachSite(t, func(t *testing.T, s *site) {
		s.two.whoami("two", 80)
		s.want.Put(kernel.Passage{A: 1, B: 2, Untracked: true}, publish("tcp", "0.0.0.0:8080", "10.2.0.2:80"))
		apply(t, s.k, s.want)
		s.one.expectReply("tcp", "10.2.0.2:80", "two 10.1.0.2")
		s.one.expectReply("tcp", "[fd02::2]:80", "two fd01::2")
		if flows := s.sh("cat /proc/net/nf_conntrack"); strings.Contains(flows, "src=10.1.0.2 dst=10.2.0.2 ") {
			t.Errorf("tracked:\n%s", flows)
		}
		s.one.expectReply("tcp", "10.2.0.1:8080", "two 10.2.0.1")

		s.thirdParty.sh("ip addr add 10.1.0.2/32 dev eth0")
		s.sh("for f in all br0; do echo 0 > /proc/sys/net/ipv4/conf/$f/rp_filter; done")
		stop := s.two.capture("eth0")
		const forged = 4444
		for port, from := range map[int]*space{forged: s.thirdParty, forged + 1: s.one} {
			_, _ = from.query("udp", "10.2.0.2:80", net.Dialer{LocalAddr: &net.UDPAddr{IP: net.IPv4(10, 1, 0, 2), Port: port}})
		}
		seen := map[uint16]bool{}
		for _, f := range stop() {
			if len(f) > 42 && f[12] == 8 && f[13] == 0 && f[23] == 17 {
				seen[binary.BigEndian.Uint16(f[34:])] = true
			}
		}
		if seen[forged] || !seen[forged+1] {
			t.Errorf("a spoofed packet arrived, or the genuine one did not: %v", seen)
		}
	})
}

// A Passage between networks that have no address family in common can be applied without error.
func TestLinuxJoinedWithoutCommonFamily(t *testing.T) {
	t.Parallel()
	s := newSpace(t)
	apply(t, s.open(), stateOf(kernel.Pool{Prefix: prefix("10.1.0.0/16"), Network: 1}, kernel.Pool{Prefix: prefix("fd02::/64"), Network: 2}, kernel.Passage{A: 1, B: 2, Untracked: true}))
}

// A change of the NAT setting also applies to existing flows. Broadcasts keep the container's source address, although
// br_netfilter passes them to the firewall.
func TestLinuxNATChangeAppliesToExistingFlows(t *testing.T) {
	t.Parallel()
	eachSite(t, func(t *testing.T, s *site) {
		s.external.whoami("world", externalPort)
		flow := net.Dialer{LocalAddr: &net.UDPAddr{IP: net.IPv4(10, 1, 0, 2), Port: 4000}}
		s.want.Put(kernel.Guard{Rule: kernel.AllowVTEP, Peer: addr("192.0.2.2")})
		for _, c := range []struct {
			pool kernel.Pool
			as   string
		}{{kernel.Pool{}, "10.1.0.2"}, {kernel.Pool{NAT: true}, "192.0.2.1"}, {kernel.Pool{}, "10.1.0.2"}, {kernel.Pool{NATToHosts: true}, "192.0.2.1"}} {
			c.pool.Prefix, c.pool.Network = prefix("10.1.0.0/16"), 1
			s.want.Put(c.pool)
			apply(t, s.k, s.want)
			await(t, c.pool.String(), func() error {
				got, err := s.one.query("udp", "192.0.2.2:7000", flow)
				if err == nil && got != "world "+c.as {
					err = fmt.Errorf("answer %q, want the address %s", got, c.as)
				}
				return err
			})
		}
		s.want.Put(kernel.Pool{Prefix: prefix("10.1.0.0/16"), Network: 1, NAT: true})
		apply(t, s.k, s.want)
		stop := s.sibling.capture("eth0")
		_, _ = s.one.query("udp", "255.255.255.255:9", flow)
		var sources []string
		for _, f := range stop() {
			if len(f) > 42 && f[12] == 8 && f[13] == 0 && f[30] == 255 {
				sources = append(sources, netip.AddrFrom4([4]byte(f[26:])).String())
			}
		}
		if !slices.Equal(sources, []string{"10.1.0.2"}) {
			t.Errorf("a broadcast came from %v", sources)
		}
	})
}

// Packets to a container that acts as a router keep their source address, although br_netfilter passes them to the
// firewall. The reply would otherwise go to the host.
func TestLinuxRouterInContainer(t *testing.T) {
	t.Parallel()
	eachSite(t, func(t *testing.T, s *site) {
		for _, p := range []string{"10.1.0.0/16", "fd01::/64"} {
			s.want.Put(kernel.Pool{Prefix: prefix(p), Network: 1, NAT: true, Bridge: "is-b1"})
		}
		apply(t, s.k, s.want)
		s.external.whoami("world", externalPort)
		s.sibling.whoami("mate", 80)
		s.sibling.sh("ip addr add 10.99.0.1/32 dev lo; ip -6 addr add fd99::1/128 dev lo")
		s.one.sh("ip route add 10.99.0.0/24 via 10.1.0.3; ip -6 route add fd99::/64 via fd01::3")
		s.one.expectReply("tcp", "10.99.0.1:80", "mate 10.1.0.2")
		s.one.expectReply("tcp", "[fd99::1]:80", "mate fd01::2")
		s.one.expectReply("tcp", "192.0.2.2:7000", "world 192.0.2.1")
	})
}

func testEgress(t *testing.T, s *site) {
	s.external.whoami("world", externalPort)
	s.two.whoami("two", 80)
	s.sibling.whoami("mate", 80)
	s.thirdParty.whoami("theirs", 80)
	for _, network := range []string{"tcp", "udp"} {
		s.one.expectReply(network, "192.0.2.2:7000", "world 192.0.2.1")
		s.one.expectReply(network, "[2001:db8::2]:7000", "world 2001:db8::1")
		s.one.expectReply(network, "10.1.0.3:80", "mate 10.1.0.2")
		s.one.expectNoReply(network, "10.2.0.2:80")
		s.one.expectNoReply(network, "[fd02::2]:80")
		s.one.expectNoReply(network, "172.17.0.2:80") // Docker's own rules control access to its networks
		s.thirdParty.expectNoReply(network, "10.1.0.3:80")
	}
	// Replies to a masqueraded flow must not reach the tunnel socket.
	s.external.whoami("world", 8475)
	answer, err := s.one.query("udp", "192.0.2.2:8475", net.Dialer{LocalAddr: &net.UDPAddr{IP: net.IPv4(10, 1, 0, 2), Port: 8475}})
	if err != nil || answer != "world 192.0.2.1" {
		t.Errorf("from the tunnels' port: %q, %v", answer, err)
	}

	// A Passage lets two networks reach each other with their real addresses.
	s.want.Put(kernel.Passage{A: 1, B: 2})
	apply(t, s.k, s.want)
	s.one.expectReply("tcp", "10.2.0.2:80", "two 10.1.0.2")
	s.one.expectReply("tcp", "[fd02::2]:80", "two fd01::2")
	s.two.expectReply("tcp", "10.1.0.3:80", "mate 10.2.0.2")
	delete(s.want, kernel.Passage{A: 1, B: 2}.Key())

	// Without NAT, external networks see the container's address.
	s.want.Put(kernel.Pool{Prefix: prefix("10.1.0.0/16"), Network: 1})
	apply(t, s.k, s.want)
	s.one.expectReply("tcp", "192.0.2.2:7000", "world 10.1.0.2")
	s.external.expectReply("tcp", "10.1.0.3:80", "mate 192.0.2.2") // routed directly, because the external device has a route

	// An internal network can reach only itself, and cannot be reached from outside.
	s.want.Put(kernel.Pool{Prefix: prefix("10.1.0.0/16"), Network: 1, Internal: true}, publish("tcp", "0.0.0.0:8080", "10.1.0.3:80"))
	apply(t, s.k, s.want)
	s.one.expectReply("tcp", "10.1.0.3:80", "mate 10.1.0.2")
	s.one.expectNoReply("tcp", "192.0.2.2:7000")
	s.external.expectNoReply("tcp", "10.1.0.3:80")
	s.external.expectNoReply("tcp", "192.0.2.1:8080")

	// Manual changes to the rules are repaired.
	s.want.Put(kernel.Pool{Prefix: prefix("10.1.0.0/16"), Network: 1, NAT: true})
	apply(t, s.k, s.want)
	harm := []string{
		"nft flush ruleset; iptables-nft -P FORWARD DROP; iptables-nft -N DOCKER-USER; iptables-nft -A FORWARD -j DOCKER-USER",
		"iptables-nft -F FORWARD; iptables-nft -A FORWARD -j DOCKER-USER", "nft flush chain inet isthmus egress", "nft flush chain inet isthmus translate",
		"nft flush set inet isthmus pools4", "nft flush set inet isthmus gateways", "nft flush map inet isthmus links", "nft delete element inet isthmus uplinks '{ eth0 }'",
		"nft flush chain inet isthmus from_1", "nft flush set inet isthmus others", "nft flush chain inet isthmus across", "nft flush map inet isthmus every4", "nft delete table inet isthmus",
		"echo 0 > /proc/sys/net/ipv4/conf/is-b1/forwarding", "echo 0 > /proc/sys/net/ipv4/conf/is-b1/route_localnet",
		"echo 1 > /proc/sys/net/ipv6/conf/is-b1/accept_ra",
	}
	if forcesForwarding() {
		harm = append(harm, "echo 0 > /proc/sys/net/ipv6/conf/is-b1/force_forwarding")
	}
	for _, command := range harm {
		s.sh("%s", command)
		if ops := apply(t, s.k, s.want); len(ops) == 0 {
			t.Errorf("nothing to do after %s", command)
		}
		s.one.expectReply("tcp", "192.0.2.2:7000", "world 192.0.2.1")
	}

	// iptables-save and iptables-restore convert our comment to a different representation.
	s.sh("for t in iptables-nft ip6tables-nft; do $t-save | $t-restore; done")
	contains(t, s.sh("iptables-nft -S FORWARD"), "-A FORWARD -i is-b+ -o eth0 -m comment --comment \"isthmus is-b+ eth0\" -j ACCEPT")
	if ops := apply(t, s.k, s.want); len(ops) != 0 {
		t.Errorf("not recognized after restoring:\n%s", text(ops))
	}
	s.one.expectReply("tcp", "192.0.2.2:7000", "world 192.0.2.1")

	// Removing all objects leaves nothing behind.
	apply(t, s.k, stateOf())
	if out := s.sh("nft list ruleset"); strings.Contains(out, "isthmus") {
		t.Errorf("left:\n%s", out)
	}
}

// Published ports are reachable from every kind of client, but only on the addresses on which they are published.
func TestLinuxPublish(t *testing.T) {
	t.Parallel()
	eachSite(t, testPublish)
}

func testPublish(t *testing.T, s *site) {
	// A tunnel port must not use hairpin mode, or two hosts would reflect frames forever.
	s.want.Put(kernel.Link{Name: "is-v1", Kind: kernel.VXLAN, VNI: 1, Local: addr("192.0.2.1"), Port: 8475, MAC: mac(0x71), MTU: 1500, Master: "is-b1"}, kernel.Guard{Rule: kernel.DropUnknownVTEPs, Tunnel: netip.MustParseAddrPort("192.0.2.1:8475")})
	s.one.whoami("one", 80)
	s.sibling.whoami("mate", 80)
	// The container is also attached to network 2, and would reply to clients there directly.
	s.sh("ip link add one2 type veth peer name eth1 netns %s; ip link set one2 master is-b2 up", s.one.path())
	s.one.sh("ip addr add 10.2.0.9/16 dev eth1; ip -6 addr add fd02::9/64 dev eth1 nodad; ip link set eth1 up")
	s.want.Put(publish("tcp", "0.0.0.0:8080", "10.1.0.2:80"), publish("udp", "0.0.0.0:8080", "10.1.0.2:80"),
		publish("tcp", "[::]:8080", "[fd01::2]:80"), publish("udp", "[::]:8080", "[fd01::2]:80"),
		publish("tcp", "192.0.2.1:8081", "10.1.0.3:80"), publish("tcp", "127.0.0.1:8082", "10.1.0.2:80"), publish("tcp", "[2001:db8::1]:8081", "[fd01::3]:80"))
	apply(t, s.k, s.want)
	contains(t, s.sh("bridge -d link show dev is-v1"), "hairpin off")
	for _, network := range []string{"tcp", "udp"} {
		s.external.expectReply(network, "192.0.2.1:8080", "one 192.0.2.2")       // an external device
		s.external.expectReply(network, "[2001:db8::1]:8080", "one 2001:db8::2") // over IPv6
		s.expectReply(network, "192.0.2.1:8080", "one 192.0.2.1")                // the host itself
		s.expectReply(network, "127.0.0.1:8080", "one 10.1.0.1")                 // via loopback
		s.expectReply(network, "[2001:db8::1]:8080", "one 2001:db8::1")          // over IPv6
		s.two.expectReply(network, "192.0.2.1:8080", "one 10.1.0.1")             // another network
		s.two.expectReply(network, "[2001:db8::1]:8080", "one fd01::1")          // over IPv6
		s.sibling.expectReply(network, "192.0.2.1:8080", "one 10.1.0.1")         // a container in the same network
		s.one.expectReply(network, "192.0.2.1:8080", "one 10.1.0.1")             // the container itself
		s.two.expectReply(network, "10.2.0.1:8080", "one 10.1.0.1")              // via the client's gateway address
		s.thirdParty.expectReply(network, "192.0.2.1:8080", "one 172.17.0.2")    // a Docker network
	}
	s.external.expectReply("tcp", "192.0.2.1:8081", "mate 192.0.2.2")
	s.external.expectReply("tcp", "[2001:db8::1]:8081", "mate 2001:db8::2")
	s.two.expectNoReply("tcp", "10.2.0.1:8081") // not published on that address
	s.expectReply("tcp", "127.0.0.1:8082", "one 10.1.0.1")
	s.external.expectNoReply("tcp", "192.0.2.1:8082")
	if _, err := s.query("tcp", "[::1]:8080", net.Dialer{}); !errors.Is(err, syscall.ECONNREFUSED) {
		t.Errorf("[::1]: %v", err)
	}
	s.two.expectNoReply("tcp", "10.1.0.2:80") // no direct access that bypasses the published port

	// Containers cannot reach the host's loopback addresses, although route_localnet is enabled.
	s.whoami("host", 9000)
	s.one.sh("echo 1 > /proc/sys/net/ipv4/conf/eth0/route_localnet; ip addr del 127.0.0.1/8 dev lo; ip route del local 127.0.0.0/8 table local 2>/dev/null || true; ip route add 127.0.0.0/8 via 10.1.0.1")
	if got, err := s.one.query("udp", "127.0.0.1:9000", net.Dialer{LocalAddr: &net.UDPAddr{IP: net.IPv4(10, 1, 0, 2)}}); err == nil {
		t.Errorf("a container reaches the host's loopback: %q", got)
	}
	if !strings.Contains(s.sh("nft list chain inet isthmus sent"), "counter packets") || strings.Contains(s.sh("nft list chain inet isthmus sent"), "counter packets 0 ") {
		t.Errorf("no packet reached the rule, so the test proves nothing:\n%s", s.sh("nft list chain inet isthmus sent"))
	}

	// A UDP client that keeps sending from the same port immediately follows changes of the target, including its
	// removal and its return.
	client := net.Dialer{LocalAddr: &net.UDPAddr{IP: net.IPv4(192, 0, 2, 2), Port: 5000}}
	var c net.Conn
	if err := s.external.in(func() (err error) { c, err = client.Dial("udp", "192.0.2.1:8080"); return err }); err != nil {
		t.Fatal(err)
	}
	defer c.Close()
	answers := func(want string) {
		t.Helper()
		await(t, "answer "+want, func() error {
			b := make([]byte, 100)
			_ = c.SetDeadline(time.Now().Add(replyTimeout))
			if _, err := c.Write([]byte("who")); err != nil && !errors.Is(err, syscall.ECONNREFUSED) {
				return err
			}
			n, err := c.Read(b)
			if want == "" && (errors.Is(err, os.ErrDeadlineExceeded) || errors.Is(err, syscall.ECONNREFUSED)) {
				return nil
			}
			if err == nil && string(b[:n]) != want {
				err = fmt.Errorf("answer %q", b[:n])
			}
			return err
		})
	}
	answers("one 192.0.2.2")
	s.external.whoami("world", 8080)
	s.two.expectReply("udp", "192.0.2.2:8080", "world 192.0.2.1")
	s.want.Put(publish("udp", "0.0.0.0:8080", "10.1.0.3:80"))
	apply(t, s.k, s.want)
	if flows := s.sh("cat /proc/net/nf_conntrack"); !strings.Contains(flows, "dst=192.0.2.2 ") || strings.Contains(flows, "src=192.0.2.2 dst=192.0.2.1 sport=5000 dport=8080 src=10.1.0.2") {
		t.Errorf("a flow through this host is gone, or one to the old target is not:\n%s", flows)
	}
	answers("mate 192.0.2.2")
	delete(s.want, publish("udp", "0.0.0.0:8080", "10.1.0.3:80").Key())
	apply(t, s.k, s.want)
	answers("")
	s.want.Put(publish("udp", "0.0.0.0:8080", "10.1.0.2:80"))
	apply(t, s.k, s.want)
	answers("one 192.0.2.2")

	// A reply that the new target sends before the port leads to it must not leave a flow behind.
	const earlyReply = "src=10.1.0.2 dst=192.0.2.2 sport=81 dport=5001 "

	_, _ = s.one.query("udp", "192.0.2.2:5001", net.Dialer{LocalAddr: &net.UDPAddr{IP: net.IPv4(10, 1, 0, 2), Port: 81}})
	contains(t, s.sh("cat /proc/net/nf_conntrack"), earlyReply)

	s.want.Put(publish("udp", "0.0.0.0:8080", "10.1.0.2:81"))
	apply(t, s.k, s.want)

	if flows := s.sh("cat /proc/net/nf_conntrack"); strings.Contains(flows, earlyReply) {
		t.Errorf("the flow of an early reply remains:\n%s", flows)
	}
}

// A container can send only from its own addresses, and its TCP MSS is clamped to the route's MTU.
func TestLinuxSources(t *testing.T) {
	t.Parallel()
	eachSite(t, testSources)
}

func testSources(t *testing.T, s *site) {
	s.want.Put(kernel.Source{Dev: "is-b1", IP: addr("10.1.0.2")}, kernel.Source{Dev: "is-b1", IP: addr("fd01::2")})
	apply(t, s.k, s.want)
	s.external.whoami("world", externalPort)
	s.whoami("host", 9000)
	s.one.sh("ip addr add 10.1.0.77/16 dev eth0; ip addr add fd01::77/64 dev eth0 nodad")
	from := func(ip string) net.Dialer { return net.Dialer{LocalAddr: &net.TCPAddr{IP: net.ParseIP(ip)}} }
	for _, c := range []struct{ address, good, bad string }{
		{"192.0.2.2:7000", "10.1.0.2", "10.1.0.77"}, {"[2001:db8::2]:7000", "fd01::2", "fd01::77"},
		{"10.1.0.1:9000", "10.1.0.2", "10.1.0.77"}, {"[fd01::1]:9000", "fd01::2", "fd01::77"},
	} {
		await(t, c.good+" to "+c.address, func() error { _, err := s.one.query("tcp", c.address, from(c.good)); return err })
		if got, err := s.one.query("tcp", c.address, from(c.bad)); err == nil {
			t.Errorf("%s to %s: %q", c.bad, c.address, got)
		}
	}
	s.sibling.expectNoReply("tcp", "192.0.2.2:7000")

	// With a lower uplink MTU, both ends negotiate smaller segments.
	s.sh("ip link set eth0 mtu 1400")
	stop := s.external.capture("eth0")
	s.one.expectReply("tcp", "192.0.2.2:7000", "world 192.0.2.1")
	if _, err := s.one.query("tcp", "[2001:db8::2]:7000", from("fd01::2")); err != nil {
		t.Error(err)
	}
	sizes := map[int]bool{}
	for _, f := range stop() {
		header, tcp := 20, byte(0) // IP header length and protocol
		if len(f) > 78 && f[12] == 8 && f[13] == 0 {
			tcp = f[23]
		} else if len(f) > 78 && f[12] == 0x86 {
			header, tcp = 40, f[20]
		}
		if segment := f[14+header:]; tcp == 6 && segment[13]&0x12 == 2 && segment[20] == 2 {
			sizes[header+20+int(binary.BigEndian.Uint16(segment[22:]))] = true
		}
	}
	if !sizes[1400] || len(sizes) != 1 {
		t.Errorf("SYN whose segments make packets of %v bytes, want 1400", sizes)
	}
}

func TestLinuxInvalidFirewallObjects(t *testing.T) {
	t.Parallel()
	k := newSpace(t).open()
	contains(t, do(k, t, stateOf(kernel.Uplink{Dev: "eth9"})).Error(), "interface eth9 does not exist")
	contains(t, do(k, t, stateOf(kernel.Passage{A: 1, B: 2})).Error(), "networks 1 and 2 must be in ascending order and must both have a pool")
}

// The remedies work exactly as printed, even for VLAN devices with a dot in their name.
func TestLinuxRemedies(t *testing.T) {
	t.Parallel()
	for _, address := range []string{"", "192.0.2.7/24"} { // the loose rp_filter value depends on whether there is an address
		s := newSpace(t)
		s.sh("ip link add eth0.100 type veth peer name sw0; ip link set eth0.100 up")
		if address != "" {
			s.sh("ip addr add %s dev eth0.100", address)
		}
		s.sh("cd /proc/sys/net/ipv4/conf; echo 0 >eth0.100/forwarding; echo 1 >all/rp_filter; echo 1 >eth0.100/rp_filter")
		k, commands := s.open(), 0
		for ; commands < 5; commands++ {
			err := do(k, t, stateOf(kernel.Uplink{Dev: "eth0.100", IPv6: true, Loose: true}))
			if err == nil {
				break
			}
			runRemedy(t, s, err, "sysctl -w")
		}
		if commands == 0 || commands == 5 {
			t.Errorf("%d commands", commands)
		}
	}
}

// The remedies for conflicting interfaces and for parents that are down work exactly as printed.
func TestLinuxLinkRemedies(t *testing.T) {
	t.Parallel()
	s := newSpace(t)
	s.sh("ip link add is-b1 type bridge; ip link add eth0 type veth peer name sw0")
	k, want := s.open(), stateOf(kernel.Link{Name: "is-b1", Kind: kernel.Bridge, MTU: 1500})
	runRemedy(t, s, do(k, t, want), "ip link delete")
	apply(t, k, want)
	if supportsKind(t, k, kernel.VLAN) {
		want.Put(kernel.Link{Name: "eth0.7", Kind: kernel.VLAN, Parent: "eth0", VID: 7})
		runRemedy(t, s, do(k, t, want), "ip link set")
		apply(t, k, want)
	}
}

// A strict reverse-path filter on an uplink with asymmetric routing is loosened only if the user allows it. It is also
// corrected if the distribution sets it again later, including on one of our new interfaces.
func TestLinuxReversePathFilter(t *testing.T) {
	t.Parallel()
	s := newSpace(t)
	s.parent()
	s.forward("eth0")
	conf := "/proc/sys/net/ipv4/conf/"
	s.sh("echo 0 > %[1]sall/rp_filter; echo 1 > %[1]sdefault/rp_filter; echo 1 > %[1]seth0/rp_filter", conf)
	k := s.open()
	contains(t, do(k, t, stateOf(kernel.Uplink{Dev: "eth0", Loose: true})).Error(), "sysctl -w net.ipv4.conf.eth0.rp_filter=2")
	apply(t, k, stateOf(kernel.Uplink{Dev: "eth0"})) // without Loose, the filter does not matter

	s.sh("ip link add eth1 type veth peer name sw1; ip link set eth1 up") // eth1 has no address
	want := stateOf(kernel.Uplink{Dev: "eth0", Forward: true, Loose: true}, kernel.Uplink{Dev: "eth1", Forward: true, Loose: true},
		kernel.Uplink{Dev: "is-v1", Forward: true, Loose: true}, kernel.Addr{Dev: "is-v1", Prefix: prefix("10.1.0.2/32")},
		kernel.Link{Name: "is-v1", Kind: kernel.VXLAN, MTU: 1450, VNI: 7, Local: addr("192.0.2.1"), Port: vxlanPort})
	for _, by := range []string{"1", "2", "1"} { // the defaults of RHEL (1) and systemd (2)
		s.sh("for dev in default eth0 eth1; do echo %s > %s$dev/rp_filter; done", by, conf)
		apply(t, k, want)
		if got := s.sh("cat %[1]seth0/rp_filter %[1]sis-v1/rp_filter %[1]seth1/rp_filter", conf); got != "2\n2\n0\n" {
			t.Errorf("rp_filter values where they were %s: %q", by, got)
		}
	}
	s.sh("echo 2 > %sall/rp_filter", conf)
	s.sh("ip link add wan0 type veth peer name sw2; ip address add 198.51.100.1/24 dev wan0; echo 0 > %swan0/rp_filter", conf)
	contains(t, do(k, t, want).Error(), "sysctl -w net.ipv4.conf.eth1.rp_filter=0 net.ipv4.conf.all.rp_filter=0 net.ipv4.conf.wan0.rp_filter=2")
	s.sh("echo 0 > %sall/rp_filter", conf)
	apply(t, k, want)
	apply(t, k, stateOf())
	if got := s.sh("cat %[1]seth0/rp_filter %[1]seth1/rp_filter", conf); got != "1\n1\n" {
		t.Errorf("rp_filter values afterwards: %q", got)
	}
}

func do(k *linux.Kernel, t *testing.T, want kernel.State) error {
	return k.Do(t.Context(), kernel.Diff(mustDump(t, k), want, kernel.Options{}))
}

// The state of a typical host can be written and read back, nft can list it, and third-party rules are unchanged.
func TestLinuxRoutingReadsBack(t *testing.T) {
	t.Parallel()
	s := newSpace(t)
	s.sh("for d in eth0 eth1; do ip link add $d type veth peer name peer-$d; ip link set $d up; done")
	s.forward("eth0")
	s.sh("iptables-nft -t nat -A POSTROUTING -s 172.17.0.0/16 ! -o docker0 -j MASQUERADE; nft 'add table ip theirs; add set ip theirs gateways { type ipv4_addr; elements = { 10.1.0.1 } }'")
	theirs := s.sh("nft list ruleset")
	k := s.open()
	want := kerneltest.TypicalHost()
	for _, dev := range []string{"is-b1", "is-b2", "is-p0123456789a"} {
		want.Put(kernel.Link{Name: dev, Kind: kernel.Bridge, MTU: 1500})
	}
	for port := range uint16(1500) { // more than fit in one netlink message
		want.Put(kernel.PublishedPort{Proto: "tcp", Host: netip.AddrPortFrom(netip.IPv4Unspecified(), 20000+port), To: netip.AddrPortFrom(addr("10.1.0.2"), 20000+port)})
	}
	apply(t, k, want)
	// The output of nft matches testdata, except for ordering, counters and comments.
	table := s.sh("nft list table inet isthmus")
	for _, part := range []string{"10.2.0.0/16 : jump into_2", "iifname . ip saddr @sources4 goto sent", "\"is-v9\" : goto refused", "\"is-p0123456789a\" : goto checked", "iifname vmap @links", "dnat ip to ip daddr . meta l4proto . th dport map @ports4",
		"fib daddr type local dnat ip6 to meta l4proto . th dport map @every6", "tcp . 21499 : 10.1.0.2 . 21499", "127.0.0.1 . sctp . 3868 : 10.1.0.4 . 3868",
		`"is-p0123456789a" . 10.3.0.7`, "meta pkttype != host return", "255.255.0.0/16 : goto from_5", "iifname @others oifname != @others jump across",
		"ct state invalid,new,untracked ip daddr @pools4", "iifname @others ip saddr @admitted4 fib saddr . iif oif 0", `ip daddr 10.8.0.0/16 oifname != "is-b*"`} {
		contains(t, table, part)
	}
	delete(want, kernel.Source{Dev: "is-p0123456789a", IP: addr("10.3.0.7")}.Key())
	s.sh("nft flush table inet isthmus")
	apply(t, k, want)
	apply(t, k, stateOf())
	if left := s.sh("nft list ruleset"); left != theirs {
		t.Errorf("was\n%s\nis\n%s", theirs, left)
	}
}

// The host sends no ICMP redirects to containers, because the destination container may move to another host.
func TestLinuxNoRedirects(t *testing.T) {
	t.Parallel()
	s := newSpace(t)
	k := s.open()
	want := stateOf(kernel.Link{Name: "is-b1", Kind: kernel.Bridge, MTU: 1500}, kernel.Gateway{Dev: "is-b1"}, kernel.Addr{Dev: "is-b1", Prefix: prefix("10.1.0.1/32")},
		kernel.Route{Dst: prefix("10.1.0.2/32"), Dev: "is-b1"}, kernel.Route{Dst: prefix("10.1.0.3/32"), Dev: "is-b1"})
	apply(t, k, want)
	boxes := map[string]*space{"10.1.0.2": newSpace(t), "10.1.0.3": newSpace(t)}
	for ip, box := range boxes {
		end := "v" + ip[len(ip)-1:]
		s.sh("ip link add %s type veth peer name eth0 netns %s; ip link set %s master is-b1 up", end, box.path(), end)
		box.sh("ip link set eth0 up; ip addr add %s/32 dev eth0; ip route add 10.1.0.1 dev eth0; ip route add default via 10.1.0.1", ip)
	}
	apply(t, k, want)
	one := boxes["10.1.0.2"]
	await(t, "an answer", func() error { _, err := one.try("ping -c 1 -W 1 10.1.0.3"); return err })
	if out := s.sh("nft list chain inet isthmus output"); !strings.Contains(out, "icmp type redirect oifname @gateways counter packets") || strings.Contains(out, "icmp type redirect oifname @gateways counter packets 0 ") {
		t.Errorf("the kernel sent no redirect, so the test proves nothing:\n%s", out)
	}
	if out := one.sh("ip route get 10.1.0.3"); !strings.Contains(out, "via 10.1.0.1") {
		t.Errorf("the container followed a redirect: %s", out)
	}
}

// The tables can hold the state of a large cluster: many networks on other hosts, and a container with a large range of
// published ports.
func TestLinuxManyNetworksAndPorts(t *testing.T) {
	t.Parallel()
	s := newSpace(t)
	k := s.open()
	want := stateOf(kernel.Pool{Prefix: prefix("10.255.0.0/16"), Network: 1, NAT: true})
	for i := range 1000 {
		want.Put(kernel.Pool{Prefix: netip.PrefixFrom(netip.AddrFrom4([4]byte{10, byte(i / 256), byte(i), 0}), 24), Network: uint32(i + 2)})
	}
	for i := range 10000 {
		want.Put(kernel.PublishedPort{Proto: "udp", Host: netip.AddrPortFrom(netip.IPv4Unspecified(), uint16(i+20000)), To: netip.AddrPortFrom(addr("10.255.0.2"), uint16(i+20000))})
	}
	begin := time.Now()
	apply(t, k, want)
	t.Logf("written and read in %s", time.Since(begin).Round(time.Millisecond))
	want.Put(publish("tcp", "0.0.0.0:8080", "10.255.0.2:80"))
	begin = time.Now()
	apply(t, k, want)
	t.Logf("changed and read in %s", time.Since(begin).Round(time.Millisecond))
}
