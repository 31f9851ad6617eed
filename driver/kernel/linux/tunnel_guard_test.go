//go:build kernel

package linux_test

import (
	"errors"
	"fmt"
	"net"
	"net/netip"
	"strings"
	"testing"
	"time"

	"github.com/isthmus-net/isthmus/driver/kernel"
)

// What a container sends by the protocol of a tunnel does not reach a host, whatever address it bears. It reaches the world,
// and a host on the same bridge, as a virtual machine is, reaches the others.
func TestLinuxContainersStayOutOfTunnels(t *testing.T) {
	t.Parallel()
	for _, c := range []struct {
		kind                 kernel.Kind
		network, wire, inner string
		bits                 int
	}{
		{kernel.IPIP, "ip4:4", "192.0.2.", "172.17.0.", 24}, {kernel.GRE, "ip4:47", "192.0.2.", "172.17.0.", 24}, {"", "ip4:17", "192.0.2.", "172.17.0.", 24},
		{kernel.IPIP, "ip6:41", "fd99::", "fd17::", 64}, {kernel.GRE, "ip6:47", "fd99::", "fd17::", 64}, {"", "ip6:17", "fd99::", "fd17::", 64},
	} {
		t.Run(c.network, func(t *testing.T) {
			box, host, far := newSpace(t), newSpace(t), newSpace(t)
			own, peer, third, world, container, guest := c.wire+"1", c.wire+"2", c.wire+"3", c.wire+"9", c.inner+"2", c.inner+"3"
			host.sh("ip link add docker0 type veth peer name u0 netns %s; ip link add u0 type veth peer name u0 netns %s", box.path(), far.path())
			give := func(s *space, dev string, all ...string) {
				for _, a := range all {
					s.sh("ip addr add %s/%d dev %s nodad; ip link set %[3]s up", a, c.bits, dev)
				}
				s.sh("sysctl -w net.ipv4.conf.all.rp_filter=0 net.ipv4.conf.%s.rp_filter=0", dev)
			}
			give(host, "docker0", c.inner+"1")
			give(host, "u0", own)
			give(far, "u0", peer, world)
			give(box, "u0", container, guest)
			box.sh("ip addr add %s dev u0 nodad; ip route add default via %s1", third, c.inner)
			host.sh("sysctl -w net.ipv4.ip_forward=1 net.ipv6.conf.all.forwarding=1")

			arrives := func(from, to string) error {
				var in, out net.PacketConn
				at := map[bool]*space{true: host, false: far}[to == own]
				if err := errors.Join(at.in(func() (err error) { in, err = net.ListenPacket(c.network, to); return err }),
					box.in(func() (err error) { out, err = net.ListenPacket(c.network, from); return err })); err != nil {
					t.Fatal(err)
				}
				defer in.Close()
				defer out.Close()
				if _, err := out.WriteTo([]byte{0, 9, 8475 >> 8, 8475 & 0xff, 0, 8, 0, 0}, &net.IPAddr{IP: net.ParseIP(to)}); err != nil {
					return err
				}
				_ = in.SetReadDeadline(time.Now().Add(100 * time.Millisecond))
				_, _, err := in.ReadFrom(make([]byte, 100))
				return err
			}
			allowed, forbidden := [][2]string{{container, world}, {guest, peer}, {guest, own}}, [][2]string{{container, peer}, {third, peer}, {third, own}}
			pass := func(ways [][2]string) {
				for _, way := range ways {
					await(t, fmt.Sprint(way), func() error { return arrives(way[0], way[1]) })
				}
			}
			pass(forbidden)
			want := stateOf(kernel.Guard{Rule: kernel.IsolateBridge, Dev: "docker0"}, kernel.Guard{Rule: kernel.DropUnknownVTEPs, Tunnel: netip.AddrPortFrom(addr(own), 8475)})
			if c.kind != "" {
				want.Put(kernel.Guard{Rule: kernel.NoTrack, Kind: c.kind, Tunnel: netip.AddrPortFrom(addr(own), 0)})
			}
			for _, a := range []string{peer, third, guest} {
				want.Put(kernel.Guard{Rule: kernel.AllowVTEP, Peer: addr(a)})
			}
			apply(t, host.open(), want)
			pass(allowed)
			for _, way := range forbidden {
				if arrives(way[0], way[1]) == nil {
					t.Errorf("a packet arrives from %s", strings.Join(way[:], " at "))
				}
			}
		})
	}
}
