//go:build kernel

package linux_test

import (
	"bytes"
	"errors"
	"fmt"
	"io"
	"net"
	"net/netip"
	"regexp"
	"slices"
	"strings"
	"testing"
	"time"

	"github.com/cilium/ebpf"
	"github.com/cilium/ebpf/asm"
	"github.com/cilium/ebpf/link"
	"github.com/vishvananda/netlink"
	"golang.org/x/sys/unix"

	"github.com/isthmus-net/isthmus/driver/kernel"
)

// programs returns the number of BPF programs at the ingress of an interface.
func (s *space) programs(name string) (n int) {
	s.t.Helper()
	if err := s.in(func() error {
		l, err := netlink.LinkByName(name)
		if err != nil {
			return err
		}
		found, err := link.QueryPrograms(link.QueryOptions{Target: l.Attrs().Index, Attach: ebpf.AttachTCXIngress})
		switch {
		case err == nil:
			n = len(found.Programs)
		case !errors.Is(err, unix.ENOENT): // kernels before 6.6 lack tcx
			filters, _ := netlink.FilterList(l, netlink.HANDLE_MIN_INGRESS) // an error means that there is no clsact qdisc
			n = len(slices.DeleteFunc(filters, func(f netlink.Filter) bool { return f.Type() != "bpf" }))
		}
		return nil
	}); err != nil {
		s.t.Fatal(err)
	}
	return n
}

// attach attaches a third-party program to the ingress of an interface, ahead of ours.
func attach(l netlink.Link, program *ebpf.Program, name string) error {
	err := link.RawAttachProgram(link.RawAttachProgramOptions{Target: l.Attrs().Index, Program: program, Attach: ebpf.AttachTCXIngress})
	if err == nil {
		return nil
	}
	if err := netlink.QdiscAdd(&netlink.Clsact{LinkIndex: l.Attrs().Index, Handle: netlink.MakeHandle(0xffff, 0), Parent: netlink.HANDLE_CLSACT}); err != nil {
		return err
	}
	return netlink.FilterAdd(&netlink.BpfFilter{
		LinkIndex: l.Attrs().Index, Parent: netlink.HANDLE_MIN_INGRESS, Priority: 1, Protocol: unix.ETH_P_ALL,
		Fd: program.FD(), Name: name, DirectAction: true,
	})
}

func TestLinuxFastLinks(t *testing.T) {
	t.Parallel()
	s := newSpace(t)
	s.parent()
	s.sh("ip link add is-p1 type veth peer name is-e1; ip link set is-p1 up")
	k := s.open()
	uplink, container := kernel.FastLink{Dev: "eth0"}, kernel.FastLink{Dev: "is-p1", Kind: kernel.Veth}
	set := func(k kernel.Kernel, links ...kernel.FastLink) {
		t.Helper()
		got, err := k.SetFastLinks(t.Context(), links)
		if err != nil || len(got) != len(links) {
			t.Fatalf("%v: %v", got, err)
		}
	}
	has := func(uplink, container int) {
		t.Helper()
		if a, b := s.programs("eth0"), s.programs("is-p1"); a != uplink || b != container {
			t.Errorf("%d and %d programs, not %d and %d", a, b, uplink, container)
		}
	}
	set(k, uplink, container)
	has(1, 1)
	set(k, uplink)
	has(1, 0)
	next := s.open() // has no state from the previous instance
	set(next, uplink, container)
	has(1, 1)
	set(s.open())
	has(0, 0)

	// Third-party qdiscs and filters disable the fast path on an interface if its packets would bypass them.
	box := newSpace(t)
	s.sh("ip link add is-g1 type bridge; ip link set is-p1 master is-g1; ip link set is-e1 netns %s", box.path())
	const limit, filter = " root tbf rate 8mbit burst 64k latency 50ms", " u32 match u32 0 0"
	setContainerMTU := "nsenter --net=" + box.path() + " ip link set is-e1 mtu "
	for _, c := range []struct{ do, undo, uplink, container string }{
		{"tc qdisc add dev is-p1" + limit, "tc qdisc del dev is-p1 root", "", "the qdisc tbf on is-p1"},
		{"tc qdisc add dev is-g1" + limit, "tc qdisc del dev is-g1 root", "", "the qdisc tbf on the bridge of is-p1"},
		{"tc qdisc add dev eth0" + limit, "tc qdisc del dev eth0 root", "", ""},
		{"tc qdisc add dev is-g1 ingress", "tc qdisc del dev is-g1 ingress", "", "the qdisc ingress on the bridge of is-p1"},
		{"tc qdisc replace dev eth0 clsact; tc filter add dev eth0 ingress" + filter, "tc qdisc del dev eth0 clsact", "a tc filter on eth0", ""},
		{"tc qdisc replace dev eth0 clsact; tc filter add dev eth0 egress" + filter, "tc qdisc del dev eth0 clsact", "", ""},
		{"tc qdisc replace dev is-p1 clsact; tc filter add dev is-p1 egress" + filter, "tc qdisc del dev is-p1 clsact", "", "a tc filter on is-p1"},
		{setContainerMTU + "1300", setContainerMTU + "1500", "", "the container attached to is-p1 has a lower MTU"},
	} {
		s.sh("%s", c.do)
		got, err := next.SetFastLinks(t.Context(), []kernel.FastLink{uplink, container})
		if err != nil || len(got) != 2 {
			t.Fatalf("%s: %v: %v", c.do, got, err)
		}
		for i, want := range []string{c.uplink, c.container} {
			if l := got[i]; !strings.HasPrefix(l.DisabledReason, want) || (want == "") != (s.programs(l.Dev) == 1) {
				t.Errorf("%s: %d programs at %+v", c.do, s.programs(l.Dev), l)
			}
		}
		s.sh("%s", c.undo)
		set(next, uplink, container)
		has(1, 1)
	}
	set(next)

	program, err := ebpf.NewProgram(&ebpf.ProgramSpec{Name: "theirs", Type: ebpf.SchedCLS, License: "GPL", Instructions: asm.Instructions{asm.Mov.Imm(asm.R0, -1), asm.Return()}})
	if err != nil {
		t.Fatal(err)
	}
	defer program.Close()
	if err := s.in(func() error {
		l, err := netlink.LinkByName("eth0")
		if err != nil {
			return err
		}
		return attach(l, program, "theirs")
	}); err != nil {
		t.Fatal(err)
	}
	if got, err := next.SetFastLinks(t.Context(), []kernel.FastLink{uplink}); err != nil || got[0].DisabledReason != `the BPF program "theirs" on eth0 must see every packet` {
		t.Errorf("%v: %v", got, err)
	}
	has(1, 0)
	set(s.open())
	has(1, 0)
}

// containerHost is a host with a container in an encrypted network.
type containerHost struct {
	*encryptedHost
	box *space
}

// encryptedOverlay returns two hosts whose containers have the addresses 10.33.N.2 and fd33:0:0:N::2 in an encrypted
// overlay.
func encryptedOverlay(t *testing.T) (a, b *containerHost) {
	t.Helper()
	first, second := encryptedPair(t)
	a, b = &containerHost{first, newSpace(t)}, &containerHost{second, newSpace(t)}
	for i, x := range []*containerHost{a, b} {
		n, other := i+1, 2-i
		x.want.Put(
			kernel.Link{Name: "is-v1", Kind: kernel.VXLAN, MAC: mac(byte(n)), MTU: 1370, VNI: 7, Local: tunnelAddr(n), Port: 8477, Proxy: true},
			kernel.Guard{Dev: "is-v1", Rule: kernel.DropInput},
			kernel.FDB{Dev: "is-v1", Dst: tunnelAddr(other)},
			kernel.FDB{Dev: "is-v1", MAC: containerMAC(other), Dst: tunnelAddr(other)},
			kernel.Neighbor{Dev: "is-v1", IP: addr(fmt.Sprintf("10.33.%d.2", other)), MAC: containerMAC(other)},
			kernel.Neighbor{Dev: "is-v1", IP: addr(fmt.Sprintf("fd33:0:0:%d::2", other)), MAC: containerMAC(other)},
		)
		x.allow(t, fmt.Sprintf("10.32.%[1]d.0/24,10.33.%[1]d.0/24,fd33:0:0:%[1]d::/64,%[2]s/128", other, tunnelAddr(other)))
		x.sh("ip link add m0 link is-v1 address %s mtu 1370 type macvlan mode bridge; ip link set m0 netns %s", containerMAC(n), x.box.path())
		x.box.sh("ip link set m0 name eth0; ip link set eth0 up; ip addr add 10.33.%[1]d.2/16 dev eth0; ip addr add fd33:0:0:%[1]d::2/32 dev eth0 nodad", n)
	}
	return a, b
}

// encryptedRouted returns two hosts that route encrypted traffic for their containers 10.32.N.2.
func encryptedRouted(t *testing.T) (a, b *containerHost) {
	t.Helper()
	first, second := encryptedPair(t)
	a, b = &containerHost{first, newSpace(t)}, &containerHost{second, newSpace(t)}
	for i, x := range []*containerHost{a, b} {
		n := i + 1
		x.sh("echo 1 > /proc/sys/net/ipv4/ip_forward; ip link add is-p1 type veth peer name eth0 netns %s; ip link set is-p1 up", x.box.path())
		x.sh("ip addr add 169.254.1.1/32 dev is-p1; ip route add 10.32.%d.2/32 dev is-p1", n)
		x.box.sh("ip link set eth0 up; ip addr add 10.32.%d.2/32 dev eth0; ip route add 169.254.1.1 dev eth0; ip route add default via 169.254.1.1", n)
		x.sh("iptables-nft -A FORWARD -m conntrack --ctstate INVALID -j DROP") // enables conntrack; the fast path handles only tracked connections
		x.want.Put(kernel.Gateway{Dev: "is-p1"})
		apply(t, x.k, x.want)
	}
	return a, b
}

// allow sets the allowed IPs of the host's WireGuard peer.
func (x *containerHost) allow(t *testing.T, prefixes string) {
	t.Helper()
	for _, o := range x.want {
		if p, is := o.(kernel.Peer); is {
			p.Allowed = prefixes
			x.want.Put(p)
		}
	}
	apply(t, x.k, x.want)
}

// enableFastPath attaches the programs to the interfaces that exist.
func (x *containerHost) enableFastPath(t *testing.T, more ...kernel.FastLink) {
	t.Helper()
	subnets := []netip.Prefix{netip.MustParsePrefix("10.33.0.0/16"), netip.MustParsePrefix("fd33::/32")}
	links := []kernel.FastLink{{Dev: "is-v1", Kind: kernel.VXLAN, Encrypted: subnets}, {Dev: "is-p1", Kind: kernel.Veth}, {Dev: kernel.WireGuardLink, Kind: kernel.WireGuard}}
	if got, err := x.k.SetFastLinks(t.Context(), append(links, more...)); err != nil || len(got) != 2+len(more) {
		t.Fatalf("%v: %v", got, err)
	}
}

// checkFastPath exchanges packets on c and returns an error unless the host used the fast path in both directions.
func (x *containerHost) checkFastPath(t *testing.T, c net.Conn) error {
	t.Helper()
	out, in := x.k.FastPackets()
	for range 50 {
		if err := roundTrip(c); err != nil {
			return err
		}
	}
	if nowOut, nowIn := x.k.FastPackets(); nowOut == out || nowIn == in {
		return fmt.Errorf("%d packets out and %d in by the fast path", nowOut-out, nowIn-in)
	}
	return nil
}

// roundTrip sends a message and verifies its echo.
func roundTrip(c net.Conn) error {
	text, got := []byte("hello"), make([]byte, 5)
	if err := c.SetDeadline(time.Now().Add(3 * time.Second)); err != nil {
		return err
	}
	_, err := c.Write(text)
	if err == nil {
		_, err = io.ReadFull(c, got)
	}
	if err == nil && !bytes.Equal(got, text) {
		err = errors.New("something else came back")
	}
	return err
}

// serveEcho starts a TCP and UDP echo server in the container and returns its address.
func (x *containerHost) serveEcho(t *testing.T, at string) string {
	t.Helper()
	var u net.PacketConn
	if err := x.box.in(func() (err error) { u, err = net.ListenPacket("udp", at); return err }); err != nil {
		t.Fatal(err)
	}
	t.Cleanup(func() { u.Close() })
	go func() {
		b := make([]byte, 100)
		for {
			n, from, err := u.ReadFrom(b)
			if err != nil {
				return
			}
			_, _ = u.WriteTo(b[:n], from)
		}
	}()
	var l net.Listener
	if err := x.box.in(func() (err error) { l, err = net.Listen("tcp", at); return err }); err != nil {
		t.Fatal(err)
	}
	t.Cleanup(func() { l.Close() })
	go func() {
		for {
			c, err := l.Accept()
			if err != nil {
				return
			}
			go func() { _, _ = io.Copy(c, c); c.Close() }()
		}
	}()
	return at
}

func (x *containerHost) dial(t *testing.T, network, to string) (c net.Conn) {
	t.Helper()
	await(t, "connect to "+to, func() error {
		return x.box.in(func() (err error) { c, err = net.DialTimeout(network, to, 5*time.Second); return err })
	})
	t.Cleanup(func() { c.Close() })
	return c
}

// keepTalking exchanges messages for the given duration and fails the test if any reply times out.
func keepTalking(t *testing.T, c net.Conn, during time.Duration) {
	t.Helper()
	for begun := time.Now(); time.Since(begun) < during; {
		if err := roundTrip(c); err != nil {
			t.Fatal(err)
		}
	}
}

// A host sends bare packets only to a host that accepts them, and falls back to VXLAN if they do not arrive.
func TestLinuxFastEncryptedFallback(t *testing.T) {
	t.Parallel()
	a, b := encryptedOverlay(t)
	a.enableFastPath(t)
	c := a.dial(t, "tcp", b.serveEcho(t, "10.33.2.2:81"))
	keepTalking(t, c, time.Second)
	if out, _ := a.k.FastPackets(); out > 0 {
		t.Errorf("%d bare packets to a host that lacks the programs", out)
	}

	b.enableFastPath(t)
	await(t, "the fast path", func() error { return a.checkFastPath(t, c) })
	b.reopen(t) // simulates a restart of the process
	b.enableFastPath(t)
	keepTalking(t, c, time.Second)
	await(t, "the fast path", func() error { return a.checkFastPath(t, c) })

	if _, err := b.k.SetFastLinks(t.Context(), nil); err != nil {
		t.Fatal(err)
	}
	keepTalking(t, c, time.Second)
	if a.checkFastPath(t, c) == nil {
		t.Error("bare packets are still sent")
	}

	b.enableFastPath(t)
	await(t, "the fast path", func() error { return a.checkFastPath(t, c) })
	b.allow(t, fmt.Sprintf("10.32.1.0/24,%s/128", tunnelAddr(1)))
	keepTalking(t, c, 5*time.Second)
	if a.checkFastPath(t, c) == nil {
		t.Error("bare packets are still sent")
	}
}

// Traffic between containers in encrypted networks bypasses the hosts' network stacks and, in overlays, the VXLAN
// devices.
func TestLinuxFastEncrypted(t *testing.T) {
	for _, c := range []struct {
		name string
		make func(t *testing.T) (a, b *containerHost)
		to   []string
	}{{"overlay", encryptedOverlay, []string{"10.33.2.2:81", "[fd33:0:0:2::2]:8477"}}, {"routed", encryptedRouted, []string{"10.32.2.2:81"}}} {
		t.Run(c.name, func(t *testing.T) {
			t.Parallel()
			a, b := c.make(t)
			a.enableFastPath(t)
			b.enableFastPath(t)
			for _, to := range c.to {
				b.serveEcho(t, to)
				for _, network := range []string{"tcp", "udp"} {
					talk := a.dial(t, network, to)
					for _, x := range []*containerHost{a, b} {
						await(t, "the fast path to "+to, func() error { return x.checkFastPath(t, talk) })
					}
				}
			}
		})
	}
}

// A bare packet whose source address does not belong to the sending host is dropped, even if VXLAN packets from that
// address have arrived.
func TestLinuxFastEncryptedForged(t *testing.T) {
	t.Parallel()
	a, b := encryptedOverlay(t)
	a.enableFastPath(t)
	b.enableFastPath(t)
	a.sh("ip addr add 10.33.1.2/32 dev lo; ip addr add 10.33.9.2/32 dev lo; ip route add 10.33.2.2/32 dev %s", kernel.WireGuardLink)
	a.box.sh("ip addr add 10.33.9.2/16 dev eth0")
	b.sh("ip neigh add 10.33.9.2 lladdr %s dev is-v1 nud permanent", containerMAC(1))
	to := b.serveEcho(t, "10.33.2.2:81")
	var other net.Conn
	if err := a.box.in(func() (err error) {
		other, err = (&net.Dialer{LocalAddr: net.TCPAddrFromAddrPort(netip.MustParseAddrPort("10.33.9.2:0"))}).Dial("tcp", to)
		return err
	}); err != nil {
		t.Fatal(err)
	}
	defer other.Close()
	keepTalking(t, other, time.Second)
	if out, in := a.k.FastPackets(); out+in > 0 {
		t.Errorf("%d and %d bare packets of an address that is not the host's", out, in)
	}

	// This connection starts after the count, because its handshake can already send bare packets.
	own := a.dial(t, "tcp", to)

	var heard net.PacketConn
	if err := b.box.in(func() (err error) { heard, err = net.ListenPacket("udp4", ":9"); return err }); err != nil {
		t.Fatal(err)
	}
	defer heard.Close()
	await(t, "a bare packet from the host's own address", func() error {
		for _, c := range []net.Conn{own, other} {
			if err := roundTrip(c); err != nil {
				return err
			}
		}
		for _, from := range []string{"10.33.9.2", "10.33.1.2"} {
			if err := a.in(func() error {
				c, err := net.DialUDP("udp4", net.UDPAddrFromAddrPort(netip.MustParseAddrPort(from+":0")), net.UDPAddrFromAddrPort(netip.MustParseAddrPort("10.33.2.2:9")))
				if err == nil {
					defer c.Close()
					_, err = c.Write([]byte("hello"))
				}
				return err
			}); err != nil {
				return err
			}
		}
		if err := heard.SetReadDeadline(time.Now().Add(time.Second)); err != nil {
			return err
		}
		_, from, err := heard.ReadFrom(make([]byte, 9))
		if err == nil && from.(*net.UDPAddr).IP.String() != "10.33.1.2" {
			t.Fatalf("one from %s arrives", from)
		}
		return err
	})
}

// A bare packet that no program handles is not forwarded unencrypted.
func TestLinuxFastEncryptedNoPlaintextLeak(t *testing.T) {
	t.Parallel()
	a, b := encryptedOverlay(t)
	a.sh("ip addr add 10.33.1.2/32 dev lo; ip route add 10.33.2.2/32 dev %s", kernel.WireGuardLink)
	b.sh("echo 1 > /proc/sys/net/ipv4/ip_forward; ip route add default via 192.0.2.1; ip route add 10.33.1.2/32 dev %s", kernel.WireGuardLink)
	stop := b.capture("u0")
	await(t, "it is dropped", func() error {
		if out, err := a.try("ping -c 1 -W 1 -I 10.33.1.2 10.33.2.2"); err == nil {
			return fmt.Errorf("somebody answers:\n%s", out)
		}
		if rules := b.sh("nft list chain inet isthmus forward"); !regexp.MustCompile(`iifname "is-w\*" counter packets [1-9]`).MatchString(rules) {
			return fmt.Errorf("the rule saw none:\n%s", rules)
		}
		return nil
	})
	for _, frame := range stop() {
		if bytes.Contains(frame, addr("10.33.2.2").AsSlice()) {
			t.Fatalf("it is seen on the wire: %x", frame)
		}
	}
}

// Containers that spoof the addresses of two other containers can neither receive nor block their packets, whether they
// are in the same network or in another one.
func TestLinuxFastEncryptedImpostors(t *testing.T) {
	for _, device := range []string{"is-v2", "is-v1"} {
		t.Run(device, func(t *testing.T) {
			t.Parallel()
			a, b := encryptedOverlay(t)
			var impostors []*containerHost
			for i, x := range []*containerHost{a, b} {
				n, other, box := i+1, 2-i, newSpace(t)
				x.want.Put(
					kernel.Link{Name: "is-v2", Kind: kernel.VXLAN, MAC: mac(byte(10 + n)), MTU: 1370, VNI: 8, Local: tunnelAddr(n), Port: 8477, Proxy: true},
					kernel.FDB{Dev: device, MAC: containerMAC(10 + other), Dst: tunnelAddr(other)},
				)
				apply(t, x.k, x.want)
				x.sh("ip link add m1 link %s address %s type macvlan mode bridge; ip link set m1 netns %s", device, containerMAC(10+n), box.path())
				box.sh("ip link set m1 up; ip addr add 10.33.%d.2/16 dev m1; ip neigh add 10.33.%d.2 lladdr %s dev m1", n, other, containerMAC(10+other))
				x.enableFastPath(t, kernel.FastLink{Dev: "is-v2", Kind: kernel.VXLAN, Encrypted: []netip.Prefix{netip.MustParsePrefix("10.34.0.0/16")}})
				impostors = append(impostors, &containerHost{x.encryptedHost, box})
			}
			own, theirs := a.dial(t, "udp", b.serveEcho(t, "10.33.2.2:81")), impostors[0].dial(t, "udp", impostors[1].serveEcho(t, "10.33.2.2:82"))
			await(t, "the impostors", func() error { return roundTrip(theirs) })
			if device == "is-v2" && a.checkFastPath(t, theirs) == nil {
				t.Error("packets with the addresses of another network are sent bare")
			}
			await(t, "the fast path", func() error { return a.checkFastPath(t, own) })
			done := make(chan error)
			for _, c := range []net.Conn{own, theirs} {
				go func() {
					var err error
					for n := 0; n < 3000 && err == nil; n++ {
						err = roundTrip(c)
					}
					done <- err
				}()
			}
			if err := errors.Join(<-done, <-done); err != nil {
				t.Error(err)
			}
		})
	}
}
