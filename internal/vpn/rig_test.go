//go:build kernel

package vpn

import (
	"context"
	"fmt"
	"io"
	"net"
	"net/netip"
	"os"
	"strings"
	"testing"
	"time"

	"github.com/vishvananda/netlink"

	"github.com/isthmus-net/isthmus/internal/lan/lantest"
)

// The external addresses exist both at the provider and beyond the host.
const external4, external6 = "198.51.100.7", "2001:db8::7"

// A rig has a client and a gateway. Each has eth0 in the overlay, and eth1 with a default route to the host, which counts
// the packets for the external addresses. The gateway's tunnel leads to the provider.
type rig struct {
	*Keeper
	t                               *testing.T
	client, gateway, host, provider *lantest.Namespace
	clock                           time.Time
	want                            map[string]Endpoint
}

func newRig(t *testing.T) *rig {
	r := &rig{Keeper: NewKeeper(t.TempDir()), t: t, clock: time.Now()}
	r.now = func() time.Time { return r.clock }
	r.client, r.gateway, r.host, r.provider = lantest.NewNamespace(t), lantest.NewNamespace(t), lantest.NewNamespace(t), lantest.NewNamespace(t)

	gateway, subnets := netip.MustParseAddr("10.60.0.254"), []netip.Prefix{netip.MustParsePrefix("10.60.0.0/24")}
	r.want = map[string]Endpoint{
		"client":  {Sandbox: r.client.Path(), IPv4: netip.MustParseAddr("10.60.0.2"), Gateway: gateway, Subnets: subnets},
		"gateway": {Sandbox: r.gateway.Path(), IPv4: gateway, Gateway: gateway, Subnets: subnets, UsesHostDNS: true},
	}

	r.client.Sh("sysctl -w net.ipv4.conf.all.rp_filter=1")
	r.keep() // Docker adds the interfaces after Join.

	lantest.NewNamespace(t).Switch(r.client, r.gateway)
	r.client.Sh("ip addr add 10.60.0.2/24 dev eth0")
	r.gateway.Sh("ip addr add 10.60.0.254/24 dev eth0")

	for i, s := range []*lantest.Namespace{r.client, r.gateway} {
		r.host.Sh(`ip link add h%[1]d type veth peer name eth1 netns %[2]s; ip link set h%[1]d up
			ip addr add 172.18.%[1]d.1/24 dev h%[1]d; ip addr add fd18:%[1]d::1/64 dev h%[1]d nodad`, i, s.Path())
		s.Sh(`ip link set eth1 up; ip addr add 172.18.%[1]d.2/24 dev eth1; ip addr add fd18:%[1]d::2/64 dev eth1 nodad
			ip route add default via 172.18.%[1]d.1; ip route add default via fd18:%[1]d::1`, i)
	}

	r.host.Sh(`ip addr add 192.168.1.9/32 dev lo; ip addr add fd99::9/128 dev lo; nft 'table inet count { counter leaks {}
		chain in { type filter hook prerouting priority 0; ip daddr %s counter name leaks; ip6 daddr %s counter name leaks; }; }'`, external4, external6)
	r.provider.Sh("ip addr add %s/32 dev lo", external4)
	r.keep()

	return r
}

// keep lets the resync interval pass, and updates the sandboxes.
func (r *rig) keep() {
	r.t.Helper()

	r.clock = r.clock.Add(10 * time.Second)
	if err := r.host.In(func() error { r.Keep(r.want); return nil }); err != nil {
		r.t.Fatal(err)
	}

	for id, e := range r.want {
		if err := r.StatusOf(id).Err; err != nil && e.Sandbox != "" {
			r.t.Fatalf("%s: %v", id, err)
		}
	}
}

// startTunnel connects two TUN interfaces, and routes like wg-quick. The tunnel drops the packets that exceed its MTU.
func (r *rig) startTunnel() (stop func()) {
	const mtu = 1300

	open := func(s *lantest.Namespace) *os.File {
		tun := &netlink.Tuntap{Name: "tun0", Mode: netlink.TUNTAP_MODE_TUN, Flags: netlink.TUNTAP_NO_PI, Queues: 1, NonPersist: true}
		if err := s.In(func() error { return netlink.LinkAdd(tun) }); err != nil {
			r.t.Fatal(err)
		}

		s.Sh("sysctl -w net.ipv6.conf.tun0.disable_ipv6=1")

		return tun.Fds[0]
	}
	relay := func(from, to *os.File) {
		for packet := make([]byte, 2000); ; {
			n, err := from.Read(packet)
			if err != nil {
				return
			}
			if n <= mtu {
				_, _ = to.Write(packet[:n])
			}
		}
	}

	near, far := open(r.gateway), open(r.provider)
	go relay(near, far)
	go relay(far, near)

	stop = func() { near.Close(); far.Close() }
	r.t.Cleanup(stop)

	r.provider.Sh("ip link set tun0 up; ip route add 10.8.0.0/24 dev tun0 src %s", external4)
	r.gateway.Sh(`ip link set tun0 mtu %d up; ip addr add 10.8.0.2/32 dev tun0; ip route add default dev tun0 table 51820
		ip rule add not fwmark 51820 table 51820; ip rule add table main suppress_prefixlength 0`, mtu)

	return stop
}

// serve answers TCP and UDP on all addresses with the address of the peer. A TCP answer is padded to exceed any MTU.
func (r *rig) serve(s *lantest.Namespace, port int) {
	var streams net.Listener
	var datagrams net.PacketConn

	err := s.In(func() (err error) {
		if streams, err = net.Listen("tcp", fmt.Sprintf(":%d", port)); err == nil {
			datagrams, err = net.ListenPacket("udp", fmt.Sprintf(":%d", port))
		}
		return err
	})
	if err != nil {
		r.t.Fatal(err)
	}
	r.t.Cleanup(func() { streams.Close(); datagrams.Close() })

	go func() {
		for c, err := streams.Accept(); err == nil; c, err = streams.Accept() {
			fmt.Fprint(c, c.RemoteAddr().(*net.TCPAddr).IP, strings.Repeat(" ", 100_000))
			c.Close()
		}
	}()
	go func() {
		for _, from, err := datagrams.ReadFrom(make([]byte, 9)); err == nil; _, from, err = datagrams.ReadFrom(make([]byte, 9)) {
			_, _ = datagrams.WriteTo([]byte(from.(*net.UDPAddr).IP.String()), from)
		}
	}()
}

// ask returns the answer of serve. from may be empty.
func ask(s *lantest.Namespace, network, from, to string, timeout time.Duration) (string, error) {
	dialer := net.Dialer{Timeout: timeout}
	if from != "" {
		dialer.LocalAddr = &net.TCPAddr{IP: net.ParseIP(from)}
		if network == "udp" {
			dialer.LocalAddr = &net.UDPAddr{IP: net.ParseIP(from)}
		}
	}

	var c net.Conn
	if err := s.In(func() (err error) { c, err = dialer.DialContext(context.Background(), network, to); return err }); err != nil {
		return "", err
	}
	defer c.Close()

	_ = c.SetDeadline(time.Now().Add(timeout))

	if network == "tcp" {
		answer, err := io.ReadAll(c)
		return strings.TrimSpace(string(answer)), err
	}

	if _, err := c.Write([]byte("?")); err != nil {
		return "", err
	}

	answer := make([]byte, 99)
	n, err := c.Read(answer)

	return string(answer[:n]), err
}

// expect waits until a server sees the given source address.
func (r *rig) expect(s *lantest.Namespace, network, from, to, source string) {
	r.t.Helper()

	lantest.Await(r.t, network+" to "+to, func() error {
		if got, err := ask(s, network, from, to, 2*time.Second); err != nil || got != source {
			return fmt.Errorf("the server sees %q (%v), want %s", got, err, source)
		}
		return nil
	})
}

// leaks sends packets from each address of the client, and returns how many have reached the host since the last call.
func (r *rig) leaks() (packets int) {
	r.t.Helper()

	// These packets resolve the neighbors, so that the following ones are delivered before their system calls return.
	_, _ = r.client.Try("ping -c1 -W1 172.18.0.1; ping -c1 -W1 fd18::1; ping -c1 -W1 10.60.0.254")
	r.gateway.Sh("ping -c1 172.18.1.1")

	for _, network := range []string{"tcp", "udp"} {
		for from, to := range map[string]string{"": external4, "172.18.0.2": external4, "::": external6, "fd18::2": external6} {
			_, _ = ask(r.client, network, from, net.JoinHostPort(to, "81"), 10*time.Millisecond)
		}
	}

	_, count, _ := strings.Cut(r.host.Sh("nft reset counter inet count leaks"), "packets")
	if _, err := fmt.Sscan(count, &packets); err != nil {
		r.t.Fatal(err)
	}

	return packets
}

func (r *rig) expectNoLeak(when string) {
	r.t.Helper()

	if n := r.leaks(); n > 0 {
		r.t.Errorf("%s: %d packets have leaked", when, n)
	}
}

// objects lists everything that the package writes to a namespace, without the values of counters.
func objects(s *lantest.Namespace) string {
	return s.Sh("ip rule; ip -6 rule; (ip -4 route show table all; ip -6 route show table all) | grep 'table 122' || true; nft -s list ruleset")
}
