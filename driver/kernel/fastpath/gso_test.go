//go:build kernel

package fastpath

import (
	"bytes"
	"encoding/binary"
	"errors"
	"fmt"
	"net"
	"os"
	"regexp"
	"strconv"
	"strings"
	"testing"

	"golang.org/x/sys/unix"

	"github.com/isthmus-net/isthmus/internal/lan/lantest"
)

func TestProbeDecapGSO(t *testing.T) {
	if err := probeAdjustRoom(0); err != nil {
		t.Errorf("the probe fails without flags: %v", err)
	}
	if err := probeAdjustRoom(1 << 30); !errors.Is(err, unix.EINVAL) {
		t.Errorf("the probe of an unknown flag returns %v, not EINVAL", err)
	}
	// The kernel's type information is an independent source, but not every kernel has it.
	types, _ := os.ReadFile("/sys/kernel/btf/vmlinux")
	declared, err := bytes.Contains(types, []byte("BPF_F_ADJ_ROOM_DECAP_L4_UDP")), probeDecapGSO()
	t.Logf("the kernel declares the flag: %t; the probe returns: %v", declared, err)
	if declared && err != nil {
		t.Error("the probe misses a flag that the kernel declares")
	}
}

// counter returns the packet count of the first counter in an nftables table.
func counter(t *testing.T, s *lantest.Namespace, table string) int {
	t.Helper()
	rules := s.Sh("nft list table %s", table)
	m := regexp.MustCompile(`packets (\d+)`).FindStringSubmatch(rules)
	if m == nil {
		t.Fatalf("no counter in:\n%s", rules)
	}
	packets, _ := strconv.Atoi(m[1])
	return packets
}

// bridge connects the container of the second host to its VXLAN device through a bridge instead of macvlan. Without br_netfilter,
// the bridge transmits a packet with the header offsets that the decapsulation left in it.
func (h *host) bridge() {
	h.container.Sh("ip link del m0")
	h.Sh(`ip link add b0 up type bridge; ip link add p0 type veth peer name m0 netns %s
		ip link set p0 master b0 up; ip link set v0 master b0
		[ ! -d /proc/sys/net/bridge ] || sysctl -qw net.bridge.bridge-nf-call-iptables=0 net.bridge.bridge-nf-call-ip6tables=0`, h.container.Path())
	h.container.Sh("ip link set m0 mtu 1450 up; ip addr add 10.1.0.2/24 dev m0; ip addr add fd01::2/64 dev m0 nodad")
}

// routeOnward makes the container of b a router between the container of a and a new namespace, which has the addresses
// 10.2.0.2 and fd02::2. features are the ethtool settings for the router's interface to that namespace. If nested is
// true, the router uses its own VXLAN tunnel on that interface.
func routeOnward(t *testing.T, a, b *host, features string, nested bool) *lantest.Namespace {
	t.Helper()
	server, link := lantest.NewNamespace(t), "r0"
	b.container.Sh("ip link add r0 type veth peer name r0 netns %s; ethtool -K r0 %s", server.Path(), features)
	for i, s := range []*lantest.Namespace{b.container, server} {
		s.Sh("ip link set r0 up")
		if nested {
			link = "n0"
			s.Sh(`ip link set r0 mtu 1600; ip addr add 198.51.100.%[1]d/24 dev r0
				ip link add n0 mtu 1450 type vxlan id 9 local 198.51.100.%[1]d remote 198.51.100.%[2]d dstport 4789; ip link set n0 up`, i+1, 2-i)
		}
		s.Sh("ip addr add 10.2.0.%[1]d/24 dev %[2]s; ip addr add fd02::%[1]d/64 dev %[2]s nodad", i+1, link)
	}
	b.container.Sh("echo 1 > /proc/sys/net/ipv4/ip_forward; echo 1 > /proc/sys/net/ipv6/conf/all/forwarding")
	server.Sh("ip route add default via 10.2.0.1; ip route add default via fd02::1")
	a.container.Sh("ip route add 10.2.0.0/24 via 10.1.0.2; ip route add fd02::/64 via fd01::2")
	return server
}

// Bulk TCP arrives intact in a container, and behind a container that forwards it. It bypasses the VXLAN device if and
// only if the kernel can decapsulate GSO packets. A packet that kept its tunnel flags would be segmented by every
// interface without tunnel offload.
func TestTunnelGSO(t *testing.T) {
	const countGSO = "nft 'table inet gso { counter n { }; chain c { type filter hook prerouting priority 0; %s meta length > 1500 counter name n; }; }'"
	for _, uplink := range []struct {
		name             string
		sender, receiver string // features for ethtool
		kernelPathSender bool   // the VXLAN device sets different offsets and flags in a packet than the BPF program does
		olderKernel      bool
	}{
		{name: "unsegmented", sender: "tx on", receiver: "gro off"},
		{name: "kernel-path-sender", sender: "tx on", receiver: "gro off", kernelPathSender: true},
		{name: "gro", sender: "tx off", receiver: "gro on"},
		{name: "gro-list", sender: "tx off", receiver: "gro on rx-gro-list on"},
		{name: "older-kernel", sender: "tx on", receiver: "gro off", olderKernel: true},
	} {
		for _, onward := range []struct {
			name, features    string
			nested, segmented bool
			bridged           bool
		}{
			{name: "container"},
			{name: "bridged", bridged: true},
			{name: "forwarded", features: "tx-udp_tnl-segmentation off tx-udp_tnl-csum-segmentation off"},
			{name: "forwarded-without-offloads", features: "tx off", segmented: true},
			{name: "forwarded-into-tunnel", features: "tx on", nested: true},
		} {
			t.Run(uplink.name+"/"+onward.name, func(t *testing.T) {
				t.Parallel()
				a, b := pair(t)
				decap := probeDecapGSO() == nil && !uplink.olderKernel
				b.loadWith(t, decap)
				for i, h := range []*host{a, b} {
					h.tunnel(t, i+1)
					h.container.Sh("ip link set m0 mtu 1450")
				}
				if onward.bridged {
					b.bridge()
				}
				if uplink.kernelPathSender {
					a.detach(t, "u0", "v0")
				}
				a.Sh("ethtool -K u0 %s", uplink.sender)
				b.Sh("ethtool -K u0 %s", uplink.receiver)
				server, addresses := b.container, []string{"10.1.0.2:80", "[fd01::2]:80"}
				if onward.features != "" {
					server, addresses = routeOnward(t, a, b, onward.features, onward.nested), []string{"10.2.0.2:80", "[fd02::2]:80"}
					server.Sh(countGSO, "tcp dport 80")
				}
				b.Sh(countGSO, "udp dport 8475")
				b.container.Sh(countGSO, "tcp dport 80")
				for _, to := range addresses {
					l := listen(t, server, to)
					lantest.Await(t, "the expected path of GSO packets", func() error {
						for _, s := range []*lantest.Namespace{b.Namespace, b.container, server} {
							s.Sh("nft reset counters table inet gso")
						}
						transfer(t, l, dial(t, a.container, "tcp", to))
						device, container, served := counter(t, b.Namespace, "inet gso"), counter(t, b.container, "inet gso"), counter(t, server, "inet gso")
						bypassed, whole := device < container/4, served > container*3/4
						if container < 100 || bypassed != decap || (decap && whole == onward.segmented) {
							return fmt.Errorf("GSO packets: %d at the VXLAN device, %d in the container, %d at the server", device, container, served)
						}
						return nil
					})
				}
				// Retransmissions would hide damaged packets.
				for _, s := range []*lantest.Namespace{b.container, server} {
					for line := range strings.Lines(s.Sh("nstat -asz TcpInCsumErrors IpInHdrErrors IpFragFails Ip6InTooBigErrors")) {
						if f := strings.Fields(line); len(f) > 1 && f[1] != "0" {
							t.Errorf("the kernel counted errors: %s", line)
						}
					}
				}
			})
		}
	}
}

// A sender that uses UDP segmentation offload puts several frames into one GSO packet. Each of them arrives.
func TestTunnelSegmentedDatagram(t *testing.T) {
	t.Parallel()
	a, b := pair(t)
	a.tunnel(t, 1)
	b.tunnel(t, 2)
	b.container.Sh("nft 'table netdev box { chain c { type filter hook ingress device m0 priority 0; ip protocol tcp counter; }; }'")
	// A write to the payload moves the inner headers to where programs can read them, as many drivers do.
	a.Sh("nft 'table ip pull { chain c { type filter hook output priority 0; udp length > 400 @th,1024,8 set 0; }; }'")
	mac, err := net.ParseMAC(strings.TrimSpace(b.container.Sh("ip -br link show m0 | awk '{ print $3 }'")))
	if err != nil {
		t.Fatal(err)
	}
	const frames, ipLength = 4, 100
	datagram := make([]byte, 8+14+ipLength)
	datagram[0], datagram[6] = 0x08, 7 // the VXLAN flags and the VNI
	eth, ip := datagram[8:], datagram[8+14:]
	copy(eth, append(mac, 2, 0, 0, 0, 0, 1, 0x08, 0x00))
	ip[0], ip[9] = 0x45, unix.IPPROTO_TCP
	binary.BigEndian.PutUint16(ip[2:], ipLength)

	c := dial(t, a.Namespace, "udp", "192.0.2.2:8475")
	setSegmentSize(t, c, len(datagram))
	echo(t, b.container, "10.1.0.2:80")
	awaitFastPath(t, dial(t, a.container, "udp", "10.1.0.2:80"), a, b)
	if _, err := c.Write(bytes.Repeat(datagram, frames)); err != nil {
		t.Fatal(err)
	}
	lantest.Await(t, "all frames", func() error {
		if got := counter(t, b.container, "netdev box"); got != frames {
			return fmt.Errorf("%d of %d frames arrived", got, frames)
		}
		return nil
	})
}

// setSegmentSize makes a UDP socket send each write as one GSO packet, with datagrams of the given size.
func setSegmentSize(t *testing.T, c net.Conn, size int) {
	t.Helper()

	raw, err := c.(*net.UDPConn).SyscallConn()
	if err != nil {
		t.Fatal(err)
	}

	failed := raw.Control(func(fd uintptr) { err = unix.SetsockoptInt(int(fd), unix.SOL_UDP, unix.UDP_SEGMENT, size) })
	if err := errors.Join(failed, err); err != nil {
		t.Fatal(err)
	}
}
