//go:build kernel

package linux_test

import (
	"context"
	"encoding/binary"
	"fmt"
	"hash/crc32"
	"maps"
	"net"
	"net/netip"
	"slices"
	"strings"
	"testing"
	"time"

	"golang.org/x/sys/unix"

	"github.com/isthmus-net/isthmus/driver/kernel"
	"github.com/isthmus-net/isthmus/driver/kernel/kerneltest"
	"github.com/isthmus-net/isthmus/driver/kernel/linux"
	"github.com/isthmus-net/isthmus/internal/cluster"
)

// node is a host with one container.
type node struct {
	*space
	k    *linux.Kernel
	box  *space
	want kernel.State
	h    kernel.Interface
}

const vxlanPort = 8475

func containerMAC(n int) cluster.MAC { return mac(0x10 + byte(n)) }

// newNodes creates two hosts that share a VXLAN network. All tests use the same device name, VNI and addresses: host n
// (1 or 2) has the VTEP MAC address mac(n), and its container has 10.32.0.1n and fd32::1n. Each host first runs the
// setup commands.
func newNodes(t *testing.T, kind kernel.Kind, underlay string, setup ...string) (a, b *node) {
	t.Helper()
	a = &node{space: newSpace(t), box: newSpace(t)}
	b = &node{space: newSpace(t), box: newSpace(t)}
	bits, mtu := 24, 1450
	if strings.Contains(underlay, ":") {
		bits, mtu = 64, 1430
	}
	vtep := func(n int) netip.Addr { return addr(fmt.Sprint(underlay, n)) }
	join(a.space, b.space, fmt.Sprintf("%s/%d", vtep(1), bits), fmt.Sprintf("%s/%d", vtep(2), bits))
	for i, x := range []*node{a, b} {
		n, other := i+1, 2-i
		x.sh("echo 0 > /proc/sys/net/ipv4/conf/all/rp_filter; echo 0 > /proc/sys/net/ipv4/conf/default/rp_filter")
		for _, command := range setup {
			x.sh("%s", command)
		}
		x.k = x.open()
		v := kernel.Link{Name: "is-v1", Kind: kernel.VXLAN, MAC: mac(byte(n)), MTU: mtu, VNI: 7, Local: vtep(n), Port: vxlanPort, Proxy: true}
		x.h = kernel.Interface{
			Link:    kernel.Link{Name: "is-c1", Kind: kind, MAC: containerMAC(n), MTU: mtu},
			Sandbox: x.box.path(), Name: "eth0",
			Addrs: []netip.Prefix{prefix(fmt.Sprintf("10.32.0.1%d/24", n)), prefix(fmt.Sprintf("fd32::1%d/64", n))},
		}
		x.want = stateOf(
			kernel.Guard{Rule: kernel.NoTrack, Tunnel: netip.AddrPortFrom(vtep(n), vxlanPort)},
			kernel.Guard{Rule: kernel.DropUnknownVTEPs, Tunnel: netip.AddrPortFrom(vtep(n), vxlanPort)},
			kernel.Guard{Rule: kernel.AllowVTEP, Peer: vtep(other)},
			kernel.FDB{Dev: v.Name, Dst: vtep(other)},
			kernel.FDB{Dev: v.Name, MAC: containerMAC(other), Dst: vtep(other)},
			kernel.FDB{Dev: v.Name, MAC: mac(byte(other)), Dst: vtep(other)}, // so that frames to the VTEP's MAC arrive
			kernel.Neighbor{Dev: v.Name, IP: addr(fmt.Sprintf("10.32.0.1%d", other)), MAC: containerMAC(other)},
			kernel.Neighbor{Dev: v.Name, IP: addr(fmt.Sprintf("fd32::1%d", other)), MAC: containerMAC(other)},
			kernel.Neighbor{Dev: v.Name, IP: addr(fmt.Sprintf("fe80::ff:fe00:1%d", other)), MAC: containerMAC(other)},
		)
		if kind == kernel.Macvlan {
			x.h.Link.Parent = v.Name
			x.want.Put(kernel.Link{Name: "is-a1", Kind: kernel.Macvlan, MAC: mac(0x40 + byte(n)), MTU: mtu, Parent: v.Name},
				kernel.Guard{Dev: "is-v1", Rule: kernel.DropInput}, kernel.Guard{Dev: "is-a1", Rule: kernel.DropInput})
		} else {
			v.Master = "is-b1"
			x.h.Host = kernel.Link{Name: "is-h1", Kind: kernel.Veth, Ownership: kernel.Adopted, MTU: mtu, Master: "is-b1"}
			x.want.Put(kernel.Link{Name: "is-b1", Kind: kernel.Bridge, MAC: mac(byte(n)), MTU: mtu}, x.h.Host,
				kernel.Guard{Dev: "is-b1", Rule: kernel.DropBridgeInput}, kernel.Guard{Dev: "is-b1", Rule: kernel.AcceptForward})
		}
		x.want.Put(v)
		apply(t, x.k, x.want)
		x.start(t)
	}
	b.box.echo(":80")
	return a, b
}

// start simulates Docker starting the container.
func (x *node) start(t *testing.T) {
	t.Helper()
	if err := x.k.CreateInterface(context.Background(), x.h); err != nil {
		t.Fatal(err)
	}
	moveToSandbox(x.space, x.box, x.h.Link.Name, "eth0", x.h.Addrs[0].String(), x.h.Addrs[1].String())
}

// unguarded returns the desired state without guards.
func (x *node) unguarded() kernel.State {
	s := kernel.State{}
	for k, o := range x.want {
		if k.Type != "guard" {
			s[k] = o
		}
	}
	return s
}

var containerB = []string{"10.32.0.12:80", "[fd32::12]:80"}

func mustReach(t *testing.T, from *space, addresses ...string) {
	t.Helper()
	for _, a := range addresses {
		await(t, "reach "+a, func() error { return from.reach(a, time.Second) })
	}
}

// inner returns the inner frames of the VXLAN packets in frames.
func inner(frames [][]byte) (out [][]byte) {
	for _, f := range frames {
		at := 0
		switch {
		case len(f) > 42 && binary.BigEndian.Uint16(f[12:]) == unix.ETH_P_IP && f[23] == unix.IPPROTO_UDP:
			at = 14 + int(f[14]&15)*4
		case len(f) > 62 && binary.BigEndian.Uint16(f[12:]) == unix.ETH_P_IPV6 && f[20] == unix.IPPROTO_UDP:
			at = 54
		default:
			continue
		}
		if len(f) > at+16+14 && binary.BigEndian.Uint16(f[at+2:]) == vxlanPort {
			out = append(out, f[at+16:])
		}
	}
	return out
}

// isResolution reports whether f is an ARP packet, a neighbor solicitation or a neighbor advertisement.
func isResolution(f []byte) bool {
	switch binary.BigEndian.Uint16(f[12:]) {
	case unix.ETH_P_ARP:
		return true
	case unix.ETH_P_IPV6:
		return len(f) > 54 && f[20] == unix.IPPROTO_ICMPV6 && (f[54] == 135 || f[54] == 136)
	}
	return false
}

func TestLinuxTraffic(t *testing.T) {
	t.Parallel()
	for i, underlay := range []string{"192.0.2.", "fd99::"} {
		kinds := []kernel.Kind{kernel.Macvlan, kernel.Veth}
		for _, kind := range fullOrShort(kinds, kinds[i:i+1]) {
			t.Run(string(kind)+" "+underlay, func(t *testing.T) {
				a, b := newNodes(t, kind, underlay)
				stop := b.capture("u0")
				mustReach(t, a.box, containerB...)
				frames := inner(stop())
				if len(frames) < 10 {
					t.Errorf("only %d frames passed the wire", len(frames))
				}
				if i := slices.IndexFunc(frames, isResolution); i >= 0 {
					t.Errorf("address resolution on the wire: %x", frames[i])
				}

				// Delete the VXLAN device, then recreate it and the container interface.
				a.sh("ip link del is-v1")
				if kind == kernel.Veth {
					a.sh("ip link del is-h1")
				}
				ops := apply(t, a.k, a.want)
				if !slices.Contains(kerneltest.Recreated(ops), "is-v1") {
					t.Errorf("recreated %q", kerneltest.Recreated(ops))
				}
				if made, err := a.k.RestoreInterface(context.Background(), a.h); !made || err != nil {
					t.Fatalf("restore: %v, %v", made, err)
				}
				apply(t, a.k, a.want)
				mustReach(t, a.box, containerB...)
			})
		}
	}
}

// Containers can use IPv6 on a host that has it disabled, and neighbor solicitations are answered locally.
func TestLinuxTrafficWithIPv6Off(t *testing.T) {
	t.Parallel()
	for _, kind := range []kernel.Kind{kernel.Macvlan, kernel.Veth} {
		t.Run(string(kind), func(t *testing.T) {
			a, b := newNodes(t, kind, "192.0.2.", "echo 1 > /proc/sys/net/ipv6/conf/all/disable_ipv6; echo 1 > /proc/sys/net/ipv6/conf/default/disable_ipv6")
			stop := b.capture("u0")
			mustReach(t, a.box, containerB...)
			if i := slices.IndexFunc(inner(stop()), isResolution); i >= 0 {
				t.Error("address resolution on the wire")
			}
		})
	}
}

func TestLinuxTunnelFollowsLocal(t *testing.T) {
	t.Parallel()
	a, b := newNodes(t, kernel.Macvlan, "192.0.2.")
	mustReach(t, a.box, containerB...)
	a.sh("ip addr add 192.0.2.77/24 dev u0")
	v := a.want[kernel.Link{Name: "is-v1"}.Key()].(kernel.Link)
	v.Local = addr("192.0.2.77")
	a.want.Put(v, kernel.Guard{Rule: kernel.DropUnknownVTEPs, Tunnel: netip.AddrPortFrom(v.Local, vxlanPort)})
	apply(t, a.k, a.want)
	b.want.Put(kernel.Guard{Rule: kernel.AllowVTEP, Peer: v.Local})
	for _, k := range []kernel.FDB{{Dev: "is-v1", MAC: containerMAC(1)}, {Dev: "is-v1", MAC: mac(1)}} {
		k.Dst = v.Local
		b.want.Put(k)
	}
	apply(t, b.k, b.want)
	a.sh("ip addr del 192.0.2.1/24 dev u0; ip addr add 192.0.2.77/24 dev u0 2>/dev/null || true")
	mustReach(t, a.box, containerB...)
}

func TestLinuxAnnounce(t *testing.T) {
	t.Parallel()
	for _, kind := range []kernel.Kind{kernel.Macvlan, kernel.Veth} {
		t.Run(string(kind), func(t *testing.T) {
			a, b := newNodes(t, kind, "192.0.2.")
			mustReach(t, a.box, containerB...)
			dev := "is-a1"
			if kind == kernel.Veth {
				dev = "is-b1"
			}
			for _, ip := range []string{"10.32.0.12", "fd32::12"} {
				contains(t, a.box.sh("ip neigh show %s dev eth0", ip), containerMAC(2).String())
			}

			a.box.sh("ip neigh add 10.32.0.50 lladdr %s dev eth0; ip neigh add 10.32.0.51 dev eth0 nud failed", mac(0x50))
			cache, err := a.k.CachedNeighbors(t.Context(), a.h)
			maps.DeleteFunc(cache, func(ip netip.Addr, _ cluster.MAC) bool { return ip.IsLinkLocalUnicast() })
			if !maps.Equal(cache, map[netip.Addr]cluster.MAC{addr("10.32.0.12"): containerMAC(2), addr("fd32::12"): containerMAC(2)}) {
				t.Errorf("the neighbor cache is %v (%v)", cache, err)
			}

			stop := b.capture("u0")
			moved := mac(0x77)
			err = a.k.Announce(context.Background(), []kernel.Announcement{
				{Dev: dev, To: containerMAC(1), IP: addr("10.32.0.12"), MAC: moved},
				{Dev: dev, To: containerMAC(1), IP: addr("fd32::12"), MAC: moved},
			})
			if err != nil {
				t.Fatal(err)
			}
			for _, ip := range []string{"10.32.0.12", "fd32::12"} {
				await(t, "announce "+ip, func() error {
					if out := a.box.sh("ip neigh show %s dev eth0", ip); !strings.Contains(out, moved.String()) {
						return fmt.Errorf("still %s", out)
					}
					return nil
				})
			}
			if i := slices.IndexFunc(inner(stop()), isResolution); i >= 0 {
				t.Errorf("an announcement reached the wire")
			}
			err = a.k.Announce(context.Background(), []kernel.Announcement{{Dev: "is-none", To: moved, IP: addr("10.32.0.12"), MAC: moved}})
			if err == nil || !strings.Contains(err.Error(), "announce from is-none") {
				t.Errorf("from a missing link: %v", err)
			}
		})
	}
}

// Chunk types from RFC 9260, section 3.2.
const (
	sctpInit    = 1
	sctpInitAck = 2
)

// sctpPacket returns an SCTP packet with one chunk and a valid checksum (RFC 9260, section 6.8 and appendix A).
func sctpPacket(from, to uint16, tag uint32, chunk byte, cookie string) []byte {
	b := binary.BigEndian.AppendUint16(nil, from)
	b = binary.BigEndian.AppendUint16(b, to)
	b = binary.BigEndian.AppendUint32(b, tag)
	b = append(b, 0, 0, 0, 0)
	var parameter []byte
	if cookie != "" { // state cookie, section 3.3.3.1
		parameter = binary.BigEndian.AppendUint16([]byte{0, 7}, uint16(4+len(cookie)))
		parameter = append(parameter, cookie...)
	}
	b = append(b, chunk, 0)
	b = binary.BigEndian.AppendUint16(b, uint16(20+len(parameter)))
	b = append(b, 0, 0, 0, chunk, 0, 1, 0, 0, 0, 1, 0, 1, 0, 0, 0, 1) // initiate tag, receive window, stream counts and initial TSN
	b = append(b, parameter...)
	for len(b)%4 != 0 {
		b = append(b, 0)
	}
	binary.LittleEndian.PutUint32(b[8:], crc32.Checksum(b, crc32.MakeTable(crc32.Castagnoli)))
	return b
}

// readSCTP parses a packet that sctpPacket built.
func readSCTP(b []byte) (from, to uint16, chunk byte, cookie string, err error) {
	if len(b) < 32 {
		return 0, 0, 0, "", fmt.Errorf("%d bytes", len(b))
	}
	zeroed := slices.Clone(b)
	clear(zeroed[8:12])
	if got, want := binary.LittleEndian.Uint32(b[8:]), crc32.Checksum(zeroed, crc32.MakeTable(crc32.Castagnoli)); got != want {
		return 0, 0, 0, "", fmt.Errorf("checksum %#x, want %#x", got, want)
	}
	if end := 12 + int(binary.BigEndian.Uint16(b[14:])); end > 36 && end <= len(b) {
		cookie = string(b[36:end])
	}
	return binary.BigEndian.Uint16(b), binary.BigEndian.Uint16(b[2:]), b[12], cookie, nil
}

// sctp is the SCTP equivalent of whoami: it answers INIT chunks on a port. Both ends use raw sockets, because the
// kernel may not support SCTP.
func (s *space) sctp(name string, port uint16) {
	s.t.Helper()
	for _, network := range []string{"ip4:132", "ip6:132"} {
		var c net.PacketConn
		if err := s.in(func() (err error) { c, err = net.ListenPacket(network, ""); return err }); err != nil {
			s.t.Fatal(err)
		}
		s.t.Cleanup(func() { c.Close() })
		go func() {
			b := make([]byte, 1500)
			for {
				n, peer, err := c.ReadFrom(b)
				if err != nil {
					return
				}
				if from, to, chunk, _, err := readSCTP(b[:n]); err == nil && to == port && chunk == sctpInit {
					_, _ = c.WriteTo(sctpPacket(port, from, sctpInit, sctpInitAck, name+" "+peer.String()), peer)
				}
			}
		}()
	}
}

// expectSCTPReply fails the test unless an sctp server sends the expected reply.
func (s *space) expectSCTPReply(address, want string) {
	s.t.Helper()
	to := netip.MustParseAddrPort(address)
	network := "ip4:132"
	if to.Addr().Is6() {
		network = "ip6:132"
	}
	const port = 5000
	await(s.t, "sctp "+address, func() error {
		return s.in(func() error {
			c, err := net.Dial(network, to.Addr().String())
			if err != nil {
				return err
			}
			defer c.Close()
			_ = c.SetDeadline(time.Now().Add(replyTimeout))
			if _, err := c.Write(sctpPacket(port, to.Port(), 0, sctpInit, "")); err != nil {
				return err
			}
			b := make([]byte, 1500)
			for {
				n, _, err := c.(*net.IPConn).ReadFrom(b) // unlike Read, this strips the IPv4 header
				if err != nil {
					return err
				}
				from, back, chunk, cookie, err := readSCTP(b[:n])
				switch {
				case err != nil:
					return err
				case chunk != sctpInitAck:
					continue // our own INIT, if both ends are in the same namespace
				case from != to.Port() || back != port || cookie != want:
					return fmt.Errorf("%q from port %d to %d, want %q", cookie, from, back, want)
				}
				return nil
			}
		})
	})
}

// SCTP ports can be published like TCP and UDP ports.
func TestLinuxPublishSCTP(t *testing.T) {
	t.Parallel()
	eachSite(t, func(t *testing.T, s *site) {
		s.one.sctp("one", 80)
		s.want.Put(publish("sctp", "0.0.0.0:8080", "10.1.0.2:80"), publish("sctp", "[::]:8080", "[fd01::2]:80"))
		apply(t, s.k, s.want)
		s.external.expectSCTPReply("192.0.2.1:8080", "one 192.0.2.2")       // an external device
		s.external.expectSCTPReply("[2001:db8::1]:8080", "one 2001:db8::2") // over IPv6
		s.expectSCTPReply("192.0.2.1:8080", "one 192.0.2.1")                // the host itself
		s.two.expectSCTPReply("192.0.2.1:8080", "one 10.1.0.1")             // another network
		s.sibling.expectSCTPReply("192.0.2.1:8080", "one 10.1.0.1")         // a container in the same network
		delete(s.want, publish("sctp", "0.0.0.0:8080", "10.1.0.2:80").Key())
		apply(t, s.k, s.want)
		await(t, "no answer", func() error {
			return s.external.in(func() error {
				c, err := net.Dial("ip4:132", "192.0.2.1")
				if err != nil {
					return err
				}
				defer c.Close()
				_ = c.SetDeadline(time.Now().Add(replyTimeout))
				if _, err := c.Write(sctpPacket(5000, 8080, 0, sctpInit, "")); err != nil {
					return err
				}
				if n, err := c.Read(make([]byte, 1500)); err == nil {
					return fmt.Errorf("answered with %d bytes", n)
				}
				return nil
			})
		})
	})
}

// LastSent reports when containers last sent traffic to a host through an overlay's VXLAN device. FDB entries for
// probes do not trigger Watch.
func TestLinuxLastSent(t *testing.T) {
	t.Parallel()
	s, other := newSpace(t), newSpace(t)
	join(s, other, "192.0.2.1/24", "192.0.2.9/24")
	k := s.open()
	vx := kernel.Link{Name: "is-v300", Kind: kernel.VXLAN, MAC: mac(1), MTU: 1400, VNI: 300, Local: addr("192.0.2.1"), Port: 8475}
	want := stateOf(vx, kernel.FDB{Dev: vx.Name, MAC: mac(9), Dst: addr("192.0.2.9")}, kernel.FDB{Dev: vx.Name, Dst: addr("192.0.2.8")})
	apply(t, k, want)
	sent := func() time.Time {
		mustDump(t, k)
		if _, flooded := k.LastSent()[addr("192.0.2.8")]; flooded {
			t.Error("an entry that floods counts")
		}
		return k.LastSent()[addr("192.0.2.9")]
	}
	made := sent()
	if time.Since(made) > time.Minute {
		t.Fatalf("an entry was used at %s", made)
	}
	s.sh("ip addr add 10.77.0.1/24 dev is-v300; ip neigh replace 10.77.0.9 lladdr %s dev is-v300", mac(9))
	for begun := time.Now(); sent().Sub(made) < time.Second; time.Sleep(100 * time.Millisecond) {
		if time.Since(begun) > patience {
			t.Fatalf("packets change nothing: %s, %s", made, sent())
		}
		s.try("ping -c1 -W1 10.77.0.9")
	}
	s.sh("ip addr del 10.77.0.1/24 dev is-v300")

	w := watch(t, s, k)
	for w.signaled(time.Second) { // drain the signals caused by the steps above
	}
	s.sh("bridge fdb append 01:80:c2:00:00:0e dev is-v300 dst 192.0.2.9 dynamic; bridge fdb del 01:80:c2:00:00:0e dev is-v300 dst 192.0.2.9")
	if w.signaled(time.Second) {
		t.Error("the FDB entry of a probe triggered a signal")
	}
	s.sh("bridge fdb del %s dev is-v300 dst 192.0.2.9", mac(9))
	if !w.signaled(patience) {
		t.Error("the removal of an entry triggered no signal")
	}
}
