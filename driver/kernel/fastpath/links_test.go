//go:build kernel

package fastpath

import (
	"encoding/binary"
	"errors"
	"fmt"
	"net"
	"slices"
	"strconv"
	"strings"
	"testing"
	"time"

	"github.com/vishvananda/netlink"
	"golang.org/x/sys/unix"

	"github.com/isthmus-net/isthmus/internal/lan/lantest"
)

// switchedTunnel returns two hosts with a tunnel, and the switch between them. The hosts are on the ports p0 and p1.
func switchedTunnel(t *testing.T) (a, b *host, between *lantest.Namespace) {
	t.Helper()

	between = lantest.NewNamespace(t)
	a, b = pairWith(t, func(a, b *host) {
		between.Switch(a.Namespace, b.Namespace)
		for _, h := range []*host{a, b} {
			h.Sh("ip link set eth0 down; ip link set eth0 name u0")
		}
	})

	for i, h := range []*host{a, b} {
		h.tunnel(t, i+1)
		h.container.Sh("ip link set m0 mtu 1450")
	}
	return a, b, between
}

// statistic returns a counter of the network stack, by the name that nstat shows.
func statistic(t *testing.T, s *lantest.Namespace, name string) int {
	t.Helper()

	n, err := strconv.Atoi(strings.TrimSpace(s.Sh("nstat -asz %s | awk 'NR == 2 { print $2 }'", name)))
	if err != nil {
		t.Fatal(err)
	}
	return n
}

// A flow has the same outer source port on both paths. Otherwise, bonds, ECMP and receive queues would split it.
func TestTunnelSourcePort(t *testing.T) {
	for _, portRange := range []string{"32768 60999", "10000 20000"} {
		t.Run(portRange, func(t *testing.T) {
			t.Parallel()

			a, b, between := switchedTunnel(t)
			a.Sh("echo %s >/proc/sys/net/ipv4/ip_local_port_range", portRange)
			between.Sh(`nft 'table netdev wire {
				set ports { type inet_service; flags dynamic; }
				chain c { type filter hook ingress device p0 priority 0; udp length 158 add @ports { udp sport }; }
			}'`)
			echo(t, b.container, "10.1.0.2:80")

			var flows []net.Conn
			for range 16 {
				c := dial(t, a.container, "udp", "10.1.0.2:80")
				awaitFastSend(t, c, a)
				flows = append(flows, c)
			}

			a.detach(t, "v0")
			for _, c := range flows {
				if err := roundTripWithin(c, 100, 10*time.Second); err != nil {
					t.Fatal(err)
				}
			}

			_, ports, found := strings.Cut(between.Sh("nft list set netdev wire ports"), "elements")
			if n := strings.Count(ports, ",") + 1; !found || n > len(flows) {
				t.Errorf("%d flows use %d source ports %s", len(flows), n, ports)
			}
		})
	}
}

// enableBigTCP raises the GSO limits of an interface. It reports whether the kernel supports that for IPv4, as Linux 6.3 does.
func enableBigTCP(t *testing.T, s *lantest.Namespace, name string) (ipv4 bool) {
	t.Helper()

	const limit = 185000
	if err := s.In(func() error {
		link, err := netlink.LinkByName(name)
		if err != nil {
			return err
		}

		ipv4 = link.Attrs().GSOIPv4MaxSize > 0
		return errors.Join(netlink.LinkSetGSOMaxSize(link, limit), netlink.LinkSetGSOIPv4MaxSize(link, limit))
	}); err != nil {
		t.Fatal(err)
	}
	return ipv4
}

// BIG TCP packets exceed the length fields of the outer headers, so the kernel must segment them first.
func TestTunnelBigTCP(t *testing.T) {
	t.Parallel()

	a, b := pair(t)
	a.tunnel(t, 1)
	b.tunnel(t, 2)
	b.bridge()
	enableBigTCP(t, b.Namespace, "u0")

	targets := []string{"[fd01::1]:80"}
	if ipv4 := enableBigTCP(t, b.container, "m0"); ipv4 {
		targets = append(targets, "10.1.0.1:80")
	}

	b.container.Sh("nft 'table inet big { chain c { type filter hook output priority 0; meta length > 65535 counter; }; }'")
	a.Sh("nft 'table netdev wrapped { chain c { type filter hook ingress device u0 priority 0; meta length > 65549 ip length != 0 counter; }; }'")

	for _, to := range targets {
		l := listen(t, a.container, to)
		before := counter(t, b.container, "inet big")
		lantest.Await(t, "BIG TCP packets", func() error {
			transfer(t, l, dial(t, b.container, "tcp", to))
			if n := counter(t, b.container, "inet big") - before; n < 10 {
				return fmt.Errorf("the container has sent only %d", n)
			}
			return nil
		})
	}

	if n := counter(t, a.Namespace, "netdev wrapped"); n > 0 {
		t.Errorf("%d packets have a truncated outer length", n)
	}
}

// The receiver merges the segments of a burst, regardless of the offloads of the sender and of its own network card.
func TestTunnelMergesSegments(t *testing.T) {
	for _, c := range []struct{ name, container, card string }{
		{"sender-without-tso", "tso off", "gro on"},
		{"card-without-gro", "tso on", "gro off"},
	} {
		t.Run(c.name, func(t *testing.T) {
			t.Parallel()

			a, b, between := switchedTunnel(t)
			between.Sh("ethtool -K p0 tx off")
			b.bridge()
			b.container.Sh("ethtool -K m0 %s", c.container)
			a.Sh("ethtool -K u0 %s", c.card)
			a.container.Sh("nft 'table inet data { chain c { type filter hook prerouting priority 0; meta length > 1000 counter; }; }'")

			const to = "10.1.0.1:80"
			transfer(t, listen(t, a.container, to), dial(t, b.container, "tcp", to))

			const segments = transferSize / 1400
			if packets := counter(t, a.container, "inet data"); packets > segments/2 {
				t.Errorf("%d segments arrived in %d packets", segments, packets)
			}
			if sent, _ := b.programs.PacketCounts(); sent == 0 {
				t.Error("the sender did not use the fast path")
			}
			if n := statistic(t, a.container, "TcpInCsumErrors"); n > 0 {
				t.Errorf("%d checksum errors", n)
			}
		})
	}
}

func interfaceOf(t *testing.T, s *lantest.Namespace, name string) (link *net.Interface) {
	t.Helper()

	if err := s.In(func() (err error) { link, err = net.InterfaceByName(name); return err }); err != nil {
		t.Fatal(err)
	}
	return link
}

// inject sends an Ethernet frame through an interface.
func inject(t *testing.T, s *lantest.Namespace, link string, frame []byte) {
	t.Helper()

	to := &unix.SockaddrLinklayer{Ifindex: interfaceOf(t, s, link).Index}
	if err := s.In(func() error {
		fd, err := unix.Socket(unix.AF_PACKET, unix.SOCK_RAW|unix.SOCK_CLOEXEC, 0)
		if err != nil {
			return err
		}
		defer unix.Close(fd)

		return unix.Sendto(fd, frame, 0, to)
	}); err != nil {
		t.Fatal(err)
	}
}

// tunnelFrame returns a VXLAN packet from the first host to the second. The inner frame has the EtherType 0x88b5.
func tunnelFrame(uplink, container net.HardwareAddr) []byte {
	source := []byte{2, 0, 0, 0, 0, 1}
	inner := slices.Concat([]byte(container), source, []byte{0x88, 0xb5}, make([]byte, 100))
	vxlan := []byte{0x08, 0, 0, 0, 0, 0, 7, 0}

	udp := make([]byte, 8)
	binary.BigEndian.PutUint16(udp[2:], 8475)
	binary.BigEndian.PutUint16(udp[4:], uint16(len(udp)+len(vxlan)+len(inner)))

	ip := []byte{0x45, 0, 0, 150, 0, 0, 0, 0, 64, unix.IPPROTO_UDP, 0xf6, 0x53, 192, 0, 2, 1, 192, 0, 2, 2}
	return slices.Concat([]byte(uplink), source, []byte{0x08, 0}, ip, udp, vxlan, inner)
}

// While a tunnel uses the fast path, unusual frames have the same fate as on the kernel path.
func TestTunnelUnusualFrames(t *testing.T) {
	unchanged := func(frame []byte) []byte { return frame }
	tagged := func(vid byte) func([]byte) []byte {
		return func(frame []byte) []byte { return slices.Insert(frame, 12, 0x81, 0, 0, vid) }
	}

	for _, c := range []struct {
		name, uplink string
		change       func([]byte) []byte
		delivered    bool
	}{
		{"ordinary", "u0", unchanged, true},
		{"priority-tag", "u0", tagged(0), true},
		{"trailer", "u0", func(frame []byte) []byte { return append(frame, 1, 2, 3, 4) }, true},
		{"other-vlan", "u0", tagged(100), false},
		{"truncated", "u0", func(frame []byte) []byte { return frame[:len(frame)-10] }, false},
		{"firewalled-uplink", "u1", unchanged, false},
	} {
		t.Run(c.name, func(t *testing.T) {
			t.Parallel()

			a, b := pair(t)
			a.tunnel(t, 1)
			b.tunnel(t, 2)
			a.Sh("ip link add u1 up type veth peer name u1 netns %s", b.Path())
			b.Sh("ip link set u1 up; nft 'table ip public { chain c { type filter hook input priority 0; iifname u1 drop; }; }'")
			second := interfaceOf(t, b.Namespace, "u1")
			if err := b.In(func() error { return b.programs.Attach(second.Index, Wire) }); err != nil {
				t.Fatal(err)
			}

			const count = "nft 'table netdev %s { chain c { type filter hook ingress device %s priority 0; meta protocol 0x88b5 %s counter; }; }'"
			b.Sh(count, "decapsulated", "v0", "")
			b.container.Sh(count, "intact", "m0", "meta length 100")
			echo(t, b.container, "10.1.0.2:80")
			flow := dial(t, a.container, "udp", "10.1.0.2:80")
			awaitFastPath(t, flow, a, b)

			const frames = 10
			frame := c.change(tunnelFrame(interfaceOf(t, b.Namespace, c.uplink).HardwareAddr, interfaceOf(t, b.container, "m0").HardwareAddr))
			for range frames {
				inject(t, a.Namespace, c.uplink, frame)
				if err := roundTripWithin(flow, 100, 10*time.Second); err != nil {
					t.Fatal(err)
				}
			}

			want := 0
			if c.delivered {
				want = frames
			}
			lantest.Await(t, "the frames", func() error {
				decapsulated := counter(t, b.Namespace, "netdev decapsulated")
				intact := counter(t, b.container, "netdev intact")
				if decapsulated != want || intact != want {
					return fmt.Errorf("%d were decapsulated and %d arrived intact, want %d", decapsulated, intact, want)
				}
				return nil
			})
		})
	}
}
