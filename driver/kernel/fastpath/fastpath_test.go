//go:build kernel

package fastpath

import (
	"bytes"
	"crypto/rand"
	"errors"
	"fmt"
	"io"
	"net"
	"strings"
	"testing"
	"time"

	"github.com/sirupsen/logrus"
	"golang.org/x/net/ipv4"

	"github.com/isthmus-net/isthmus/internal/lan/lantest"
)

// host is a router with one container. Its firewall is as strict as real-world firewalls get.
type host struct {
	*lantest.Namespace
	container *lantest.Namespace
	programs  *Programs
}

const strict = `table inet strict {
	chain forward {
		type filter hook forward priority 0; policy drop;
		ct state invalid counter drop
		ct state established,related accept
		ct state new tcp flags & (syn | ack) != syn drop
		ct state new accept
	}
}`

// pair creates two connected hosts with the programs attached. Their containers have the addresses 10.0.1.2 (fd00:1::2)
// and 10.0.2.2 (fd00:2::2).
func pair(t testing.TB) (a, b *host) {
	t.Helper()
	return pairWith(t, func(a, b *host) { a.Sh("ip link add u0 type veth peer name u0 netns %s", b.Path()) })
}

// pairWith is like pair, but calls wire to create the interface u0 on both hosts.
func pairWith(t testing.TB, wire func(a, b *host)) (a, b *host) {
	t.Helper()
	hosts := make([]*host, 2)
	for i := range hosts {
		hosts[i] = &host{Namespace: lantest.NewNamespace(t), container: lantest.NewNamespace(t)}

		// A router resolves no neighbors for forwarded packets while its link-local address is tentative.
		hosts[i].Sh("echo 0 >/proc/sys/net/ipv6/conf/default/accept_dad")
	}
	a, b = hosts[0], hosts[1]
	wire(a, b)
	for i, h := range hosts {
		own, other := i+1, 2-i
		h.Sh(`ip addr add 192.0.2.%[1]d/24 dev u0; ip addr add fd00::%[1]d/64 dev u0 nodad; ip link set u0 up
			echo 1 > /proc/sys/net/ipv4/ip_forward; echo 1 > /proc/sys/net/ipv6/conf/all/forwarding
			ip route add 10.0.%[2]d.0/24 via 192.0.2.%[2]d; ip route add fd00:%[2]d::/64 via fd00::%[2]d
			nft -f - <<'END'
%[3]s
END`, own, other, strict)
		h.addContainer(own)
		h.load(t)
	}
	return a, b
}

// addContainer connects the host's container and assigns it addresses in subnet n.
func (h *host) addContainer(n int) {
	h.Sh(`ip link add c0 type veth peer name eth0 netns %[1]s; ip link set c0 up
		ip addr add 10.0.%[2]d.1/24 dev c0; ip addr add fd00:%[2]d::1/64 dev c0 nodad`, h.container.Path(), n)
	h.container.Sh(`ip addr add 10.0.%[1]d.2/24 dev eth0; ip addr add fd00:%[1]d::2/64 dev eth0 nodad; ip link set eth0 up
		ip route add default via 10.0.%[1]d.1; ip route add default via fd00:%[1]d::1`, n)
}

// load loads and attaches a new instance of the programs, as a new process would.
func (h *host) load(t testing.TB) {
	t.Helper()
	h.loadWith(t, probeDecapGSO() == nil)
}

// loadWith is like load, but overrides the result of probeDecapGSO.
func (h *host) loadWith(t testing.TB, decapGSO bool) {
	t.Helper()
	log := logrus.New()
	log.SetOutput(t.Output())
	if err := h.In(func() (err error) { h.programs, err = load(log, decapGSO); return err }); err != nil {
		t.Fatal(err)
	}
	t.Cleanup(h.programs.Close)
	h.attach(t)
}

func (h *host) attach(t testing.TB) {
	t.Helper()
	if err := h.In(func() error {
		for name, kind := range map[string]Kind{"u0": Wire, "c0": Veth, "v0": VXLAN} {
			link, err := net.InterfaceByName(name)
			if err != nil && name == "v0" {
				continue
			}
			if err != nil {
				return err
			}
			if err := h.programs.Attach(link.Index, kind); err != nil {
				return fmt.Errorf("%s: %w", name, err)
			}
		}
		return nil
	}); err != nil {
		t.Fatal(err)
	}
}

func (h *host) detach(t testing.TB, links ...string) {
	t.Helper()
	for _, link := range links {
		if err := h.In(func() error {
			l, err := net.InterfaceByName(link)
			if err != nil {
				return err
			}
			return Detach(l.Index)
		}); err != nil {
			t.Fatal(err)
		}
	}
}

// checkFastPath returns an error unless the fast path has forwarded packets in both directions.
func (h *host) checkFastPath() error {
	if out, in := h.programs.PacketCounts(); out == 0 || in == 0 {
		return fmt.Errorf("%d packets to the wire and %d from it took the fast path", out, in)
	}
	return nil
}

func listen(t testing.TB, s *lantest.Namespace, at string) (l net.Listener) {
	t.Helper()
	if err := s.In(func() (err error) { l, err = net.Listen("tcp", at); return err }); err != nil {
		t.Fatal(err)
	}
	t.Cleanup(func() { l.Close() })
	return l
}

// echo starts a UDP echo server.
func echo(t testing.TB, s *lantest.Namespace, at string) {
	t.Helper()
	var c net.PacketConn
	if err := s.In(func() (err error) { c, err = net.ListenPacket("udp", at); return err }); err != nil {
		t.Fatal(err)
	}
	t.Cleanup(func() { c.Close() })
	go func() {
		b := make([]byte, 1<<16)
		for {
			n, from, err := c.ReadFrom(b)
			if err != nil {
				return
			}
			_, _ = c.WriteTo(b[:n], from)
		}
	}()
}

func dial(t *testing.T, s *lantest.Namespace, network, to string) (c net.Conn) {
	t.Helper()
	if err := s.In(func() (err error) { c, err = net.DialTimeout(network, to, 5*time.Second); return err }); err != nil {
		t.Fatal(err)
	}
	t.Cleanup(func() { c.Close() })
	return c
}

// roundTrip sends a packet of the given size and waits for its echo.
func roundTrip(c net.Conn, size int) error { return roundTripWithin(c, size, 300*time.Millisecond) }

func roundTripWithin(c net.Conn, size int, wait time.Duration) error {
	sent, got := make([]byte, size), make([]byte, 1<<16)
	_, _ = rand.Read(sent)
	if err := c.SetDeadline(time.Now().Add(wait)); err != nil {
		return err
	}
	if _, err := c.Write(sent); err != nil {
		return err
	}
	for { // skip late replies to earlier packets
		n, err := c.Read(got)
		if err != nil || bytes.Equal(sent, got[:n]) {
			return err
		}
	}
}

const transferSize = 16 << 20

// transfer sends transferSize bytes through a TCP echo server and verifies the data that comes back.
func transfer(t *testing.T, l net.Listener, c net.Conn) {
	t.Helper()
	data := make([]byte, transferSize)
	_, _ = rand.Read(data)
	echoed := make(chan error, 1)
	go func() {
		back, err := l.Accept()
		if err == nil {
			_, err = io.Copy(back, back) // until the client closes the connection
			back.Close()
		}
		echoed <- err
	}()
	if err := c.SetDeadline(time.Now().Add(30 * time.Second)); err != nil {
		t.Fatal(err)
	}
	go func() {
		if _, err := c.Write(data); err != nil {
			t.Error(err)
		}
		_ = c.(*net.TCPConn).CloseWrite()
	}()
	got, err := io.ReadAll(c)
	if err = errors.Join(err, <-echoed); err != nil || !bytes.Equal(got, data) {
		t.Fatalf("%d bytes came back: %v", len(got), err)
	}
}

func TestTCP(t *testing.T) {
	for _, to := range []string{"10.0.2.2:80", "[fd00:2::2]:80"} {
		t.Run(to, func(t *testing.T) {
			t.Parallel()
			a, b := pair(t)
			l := listen(t, b.container, to)
			lantest.Await(t, "the fast path", func() error {
				transfer(t, l, dial(t, a.container, "tcp", to))
				return errors.Join(a.checkFastPath(), b.checkFastPath())
			})
			for _, h := range []*host{a, b} {
				if rules := h.Sh("nft list chain inet strict forward"); !strings.Contains(rules, "invalid counter packets 0") {
					t.Errorf("connection tracking considers packets invalid:\n%s", rules)
				}
			}
		})
	}
}

// awaitFastPath exchanges UDP packets until all given hosts use the fast path in both directions.
func awaitFastPath(t *testing.T, c net.Conn, hosts ...*host) {
	t.Helper()
	lantest.Await(t, "the fast path", func() error {
		for range 100 {
			if err := roundTrip(c, 100); err != nil {
				return err
			}
		}
		for _, h := range hosts {
			if err := h.checkFastPath(); err != nil {
				return err
			}
		}
		return nil
	})
}

func TestUDP(t *testing.T) {
	for _, to := range []string{"10.0.2.2:53", "[fd00:2::2]:53"} {
		t.Run(to, func(t *testing.T) {
			t.Parallel()
			a, b := pair(t)
			echo(t, b.container, to)
			c := dial(t, a.container, "udp", to)
			awaitFastPath(t, c, a, b)
			for _, size := range []int{1, 1400, 8000, 100} { // 8000 bytes require fragmentation
				if err := roundTrip(c, size); err != nil {
					t.Errorf("%d bytes: %v", size, err)
				}
			}
		})
	}
}

// tunnel adds a VXLAN device to the host, with a new container that has the address 10.1.0.1 (fd01::1) or 10.1.0.2
// (fd01::2).
func (h *host) tunnel(t *testing.T, own int) {
	t.Helper()
	h.container = lantest.NewNamespace(t)
	h.Sh(`ip link add v0 type vxlan id 7 local 192.0.2.%[1]d remote 192.0.2.%[2]d dstport 8475 udpcsum; ip link set v0 up
		ip link add m0 link v0 type macvlan mode bridge; ip link set m0 netns %[3]s`, own, 3-own, h.container.Path())
	h.container.Sh("ip link set m0 up; ip addr add 10.1.0.%[1]d/24 dev m0; ip addr add fd01::%[1]d/64 dev m0 nodad", own)
	h.attach(t)
}

func TestTunnel(t *testing.T) {
	for _, to := range []string{"10.1.0.2:80", "[fd01::2]:80"} {
		t.Run(to, func(t *testing.T) {
			t.Parallel()
			a, b := pair(t)
			a.tunnel(t, 1)
			b.tunnel(t, 2)
			echo(t, b.container, to)
			awaitFastPath(t, dial(t, a.container, "udp", to), a, b)
			transfer(t, listen(t, b.container, to), dial(t, a.container, "tcp", to))
			b.Sh("ip link del v0")
			lantest.Await(t, "the end of the tunnel", func() error {
				if roundTrip(dial(t, a.container, "udp", to), 100) == nil {
					return errors.New("it still answers")
				}
				return nil
			})
		})
	}
}

// If the path MTU is lower than the interface MTU, long tunnel packets are fragmented and short ones are not.
func TestTunnelLowPathMTU(t *testing.T) {
	t.Parallel()
	a, b := pair(t)
	for i, h := range []*host{a, b} {
		h.tunnel(t, i+1)
		h.Sh("ip route add 192.0.2.%d dev u0 mtu 1400", 2-i)
	}
	echo(t, b.container, "10.1.0.2:80")
	c := dial(t, a.container, "udp", "10.1.0.2:80")
	awaitFastPath(t, c, a, b)
	for n := range 200 {
		if size := []int{1400, 60}[n%2]; roundTripWithin(c, size, 10*time.Second) != nil {
			t.Fatalf("packet %d, of %d bytes, is lost", n, size)
		}
	}
}

// The outer header copies the ECN field of each inner packet, and a router's congestion mark is copied back to the
// inner packet (RFC 6040).
func TestTunnelECN(t *testing.T) {
	t.Parallel()
	a, b, between := switchedTunnel(t)
	const to, notECT, ect1, ect0, ce = "10.1.0.2:80", 0, 1, 2, 3
	echo(t, b.container, to)
	c := dial(t, a.container, "udp", to)
	awaitFastPath(t, c, a, b)
	between.Sh("nft 'table netdev router { chain c { type filter hook ingress device p0 priority 0; ip ecn ect0 ip ecn set ce; }; }'")
	b.container.Sh("nft 'table ip t { chain c { type filter hook input priority 0; }; }'")
	arrives := map[int]int{notECT: notECT, ect1: ect1, ect0: ce, ce: ce}
	for sent, want := range arrives { // the packet length encodes the ECN value that was sent
		b.container.Sh("nft add rule ip t c udp length %d ip ecn != %d drop", 8+50+sent, want)
	}
	for n := range 400 {
		sent := n % 4
		if err := errors.Join(ipv4.NewConn(c).SetTOS(sent), roundTripWithin(c, 50+sent, 10*time.Second)); err != nil {
			t.Fatalf("packet %d with ECN %d did not arrive with %d: %v", n, sent, arrives[sent], err)
		}
	}
}

// A new firewall rule takes effect within 2 s for flows that are already on the fast path.
func TestNewRuleAppliesToFastFlows(t *testing.T) {
	t.Parallel()
	a, b := pair(t)
	echo(t, b.container, "10.0.2.2:53")
	c := dial(t, a.container, "udp", "10.0.2.2:53")
	for _, h := range []*host{a, b} {
		awaitFastPath(t, c, a, b)
		h.Sh("nft insert rule inet strict forward udp dport 53 drop")
		begun, last := time.Now(), time.Now()
		for time.Since(last) < time.Second {
			if roundTrip(c, 100) == nil {
				last = time.Now()
			}
			if time.Since(begun) > 2*time.Second {
				t.Fatal("packets still pass after 2 s")
			}
		}
		h.Sh("nft flush chain inet strict forward; nft add rule inet strict forward accept")
	}
	awaitFastPath(t, c, a, b)
}

// A container that reuses the address of a removed container is reachable, even for flows that were opened to its
// predecessor.
func TestAddressReuse(t *testing.T) {
	t.Parallel()
	a, b := pair(t)
	echo(t, b.container, "10.0.2.2:53")
	c := dial(t, a.container, "udp", "10.0.2.2:53")
	awaitFastPath(t, c, a, b)
	b.Sh("ip link del c0")
	b.container = lantest.NewNamespace(t)
	b.addContainer(2)
	echo(t, b.container, "10.0.2.2:53")
	lantest.Await(t, "the new container", func() error { return roundTrip(c, 100) })
}

// A new process replaces the programs that the previous process attached.
func TestNewProcessReplacesPrograms(t *testing.T) {
	for _, old := range []bool{false, true} {
		t.Run(map[bool]string{false: "tcx", true: "clsact"}[old], func(t *testing.T) {
			oldKernel = old
			defer func() { oldKernel = false }()
			a, b := pair(t)
			echo(t, b.container, "10.0.2.2:53")
			c := dial(t, a.container, "udp", "10.0.2.2:53")
			awaitFastPath(t, c, a, b)
			previous := a.programs
			a.load(t)
			awaitFastPath(t, c, a, b)
			before, _ := previous.PacketCounts()
			awaitFastPath(t, c, a, b)
			if after, _ := previous.PacketCounts(); after != before {
				t.Errorf("%d packets more by the former programs", after-before)
			}
			a.detach(t, "u0", "c0")
			before, _ = a.programs.PacketCounts()
			for range 100 {
				lantest.Await(t, "an answer", func() error { return roundTrip(c, 100) })
			}
			if after, _ := a.programs.PacketCounts(); after != before {
				t.Errorf("%d packets more after the programs were detached", after-before)
			}
			if left := a.Sh("tc qdisc show dev u0"); strings.Contains(left, "clsact") {
				t.Errorf("this is left:\n%s", left)
			}
		})
	}
}
