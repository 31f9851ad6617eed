//go:build kernel

package returnpath_test

import (
	"bufio"
	"context"
	"fmt"
	"io"
	"net"
	"net/netip"
	"os"
	"path/filepath"
	"strings"
	"sync"
	"testing"
	"time"

	"github.com/isthmus-net/isthmus/internal/cluster"
	"github.com/isthmus-net/isthmus/internal/lan/lantest"
	"github.com/isthmus-net/isthmus/internal/returnpath"
	"github.com/isthmus-net/isthmus/internal/vpn"
)

// clients contains the address of the client by the published port that it connects to.
var clients = map[string]string{"192.0.2.1:80": "192.0.2.9", "[2001:db8::1]:80": "2001:db8::9"}

// A rig has an overlay with a container, its host and the gateway. The client reaches only the host, which publishes
// port 80. The gateway has its own server with the client's addresses.
type rig struct {
	*returnpath.Keeper
	t                                         *testing.T
	container, host, gateway, client, overlay *lantest.Namespace
	paths                                     []returnpath.Path
}

func newRig(t *testing.T) *rig {
	r := &rig{Keeper: returnpath.NewKeeper(t.TempDir()), t: t}
	for _, s := range []**lantest.Namespace{&r.container, &r.host, &r.gateway, &r.client, &r.overlay} {
		*s = lantest.NewNamespace(t)
		(*s).Sh("sysctl -w net.ipv6.conf.default.accept_dad=0 net.ipv4.conf.all.rp_filter=1")
	}

	r.overlay.Switch(r.host, r.gateway)
	r.gateway.Sh("ip addr add 10.1.0.1/24 dev eth0; ip addr add fd01::1/64 dev eth0; ip addr add 192.0.2.9/32 dev lo; ip addr add 2001:db8::9/128 dev lo")
	r.host.Sh(`ip link add eth1 up type veth peer name eth0 netns %s
		ip addr add 192.0.2.1/24 dev eth1; ip addr add 2001:db8::1/64 dev eth1
		sysctl -w net.ipv4.ip_forward=1 net.ipv6.conf.all.forwarding=1
		nft 'table ip host { chain ports { type nat hook prerouting priority -100; iifname eth1 dnat to 10.1.0.3; }; }'
		nft 'table ip6 host { chain ports { type nat hook prerouting priority -100; iifname eth1 dnat to fd01::3; }; }'`, r.client.Path())
	r.client.Sh("ip link set eth0 up; ip addr add 192.0.2.9/24 dev eth0; ip addr add 2001:db8::9/64 dev eth0")

	r.setHost(2)
	r.serve(r.container)
	r.serve(r.gateway)

	var running sync.WaitGroup
	running.Go(func() { _ = r.Run(t.Context()) })
	t.Cleanup(running.Wait)

	return r
}

// setHost gives the host the MAC and IP addresses that end with n.
func (r *rig) setHost(n byte) {
	mac := cluster.MAC{2, 5: n}
	four, six := netip.AddrFrom4([4]byte{10, 1, 0, n}), netip.AddrFrom16([16]byte{0xfd, 1, 15: n})

	r.host.Sh("ip addr flush dev eth0 scope global; ip link set eth0 address %s; ip addr add %s/24 dev eth0; ip addr add %s/64 dev eth0", mac, four, six)
	r.paths = []returnpath.Path{
		{Network: 7, Addr: netip.MustParseAddr("10.1.0.3"), Via: four, MAC: mac},
		{Network: 7, Addr: netip.MustParseAddr("fd01::3"), Via: six, MAC: mac},
	}
}

func (r *rig) addInterface() {
	r.overlay.Sh("ip link add c type veth peer name eth0 address 02:00:00:00:01:03 netns %s; ip link set c master br0 up", r.container.Path())
	r.container.Sh(`ip addr add 10.1.0.3/24 dev eth0; ip addr add fd01::3/64 dev eth0; ip link set eth0 up
		ip route add default via 10.1.0.1; ip route add default via fd01::1`)
}

func (r *rig) keep() {
	r.t.Helper()

	if errs := r.Keep(map[string][]returnpath.Path{r.container.Path(): r.paths}); len(errs) > 0 {
		r.t.Fatal(errs)
	}
}

// serve answers each line and each datagram to port 80 of any address with the address of the peer.
func (r *rig) serve(s *lantest.Namespace) {
	var streams net.Listener
	var datagrams net.PacketConn

	err := s.In(func() (err error) {
		if streams, err = net.Listen("tcp", ":80"); err == nil {
			datagrams, err = net.ListenPacket("udp", ":80")
		}
		return err
	})
	if err != nil {
		r.t.Fatal(err)
	}
	r.t.Cleanup(func() { streams.Close(); datagrams.Close() })

	go func() {
		for c, err := streams.Accept(); err == nil; c, err = streams.Accept() {
			context.AfterFunc(r.t.Context(), func() { c.Close() })

			go func() {
				for lines := bufio.NewScanner(c); lines.Scan(); {
					fmt.Fprint(c, c.RemoteAddr().(*net.TCPAddr).IP)
				}
			}()
		}
	}()
	go func() {
		for _, from, err := datagrams.ReadFrom(make([]byte, 9)); err == nil; _, from, err = datagrams.ReadFrom(make([]byte, 9)) {
			_, _ = datagrams.WriteTo([]byte(from.(*net.UDPAddr).IP.String()), from)
		}
	}()
}

// connect returns a connection on which the server has seen the address source.
func (r *rig) connect(s *lantest.Namespace, network, to, source string) (c net.Conn) {
	r.t.Helper()

	lantest.Await(r.t, network+" to "+to, func() error {
		if err := s.In(func() (err error) { c, err = net.DialTimeout(network, to, time.Second); return err }); err != nil {
			return err
		}

		opened := c
		r.t.Cleanup(func() { opened.Close() })

		return checkSource(c, source, time.Second)
	})

	return c
}

func checkSource(c net.Conn, want string, timeout time.Duration) error {
	_ = c.SetDeadline(time.Now().Add(timeout))
	if _, err := io.WriteString(c, "\n"); err != nil {
		return err
	}

	answer := make([]byte, 99)
	if n, err := c.Read(answer); err != nil || string(answer[:n]) != want {
		return fmt.Errorf("the server sees %q (%v), want %s", answer[:n], err, want)
	}

	return nil
}

func (r *rig) expectClients() {
	r.t.Helper()

	for port, client := range clients {
		r.connect(r.client, "tcp", port, client)
		r.connect(r.client, "udp", port, client)
	}
}

func (r *rig) objects() string {
	return r.container.Sh("nft list tables; (ip rule; ip -6 rule; ip route show table all) | grep 'proto 107' || true")
}

func TestOwnConnectionsUseTheGateway(t *testing.T) {
	r := newRig(t)
	r.addInterface()
	r.keep()
	r.expectClients()

	r.connect(r.container, "tcp", "192.0.2.9:80", "10.1.0.3")
	r.connect(r.container, "tcp", "[2001:db8::9]:80", "fd01::3")
	r.connect(r.gateway, "tcp", "10.1.0.3:80", "10.1.0.1")
}

// Engine 27 and earlier create the sandbox after they have published the ports.
func TestLateSandbox(t *testing.T) {
	r := newRig(t)

	path := filepath.Join(t.TempDir(), "sandbox")
	if errs := r.Keep(map[string][]returnpath.Path{path: r.paths}); len(errs) > 0 {
		t.Fatal(errs)
	}
	if err := os.Symlink(r.container.Path(), path); err != nil {
		t.Fatal(err)
	}

	r.addInterface()
	r.expectClients()
}

func TestRepair(t *testing.T) {
	r := newRig(t)
	r.addInterface()
	r.keep()

	r.container.Sh("ip link del eth0; nft flush ruleset; ip rule del pref 9")
	r.Expire()
	r.addInterface()
	r.expectClients()
}

// TestConnectionsSurvive opens connections that the host masquerades, as version 0.9.0 does. It then replaces the addresses
// of the host during other connections.
func TestConnectionsSurvive(t *testing.T) {
	r := newRig(t)
	r.addInterface()

	sources := map[net.Conn]string{}
	check := func() {
		t.Helper()

		for c, source := range sources {
			if err := checkSource(c, source, 15*time.Second); err != nil {
				t.Fatal(err)
			}
		}
	}

	r.host.Sh("nft 'table inet old { chain out { type nat hook postrouting priority 100; ct status dnat masquerade; }; }'")
	sources[r.connect(r.client, "tcp", "192.0.2.1:80", "10.1.0.2")] = "10.1.0.2"
	sources[r.connect(r.client, "tcp", "[2001:db8::1]:80", "fd01::2")] = "fd01::2"
	sources[r.connect(r.container, "tcp", "[2001:db8::9]:80", "fd01::3")] = "fd01::3"

	r.keep()
	r.host.Sh("nft flush table inet old")
	check()
	clear(sources)

	for port, client := range clients {
		sources[r.connect(r.client, "tcp", port, client)] = client
	}

	r.setHost(4)
	r.keep()
	check()
	r.expectClients()
}

// A VPN client marks the same connections, and routes all packets without its own mark to its gateway.
func TestVPNClient(t *testing.T) {
	r := newRig(t)
	r.addInterface()
	r.container.Sh("ip link add eth1 up type veth peer name peer; ip link set peer up; ip addr add 10.60.0.2/24 dev eth1")
	r.keep()

	k := vpn.NewKeeper(t.TempDir())
	e := vpn.Endpoint{Sandbox: r.container.Path(), IPv4: netip.MustParseAddr("10.60.0.2"), Gateway: netip.MustParseAddr("10.60.0.254")}

	if err := r.host.In(func() error { k.Keep(map[string]vpn.Endpoint{"e": e}); return k.StatusOf("e").Err }); err != nil {
		t.Fatal(err)
	}

	r.connect(r.client, "udp", "192.0.2.1:80", "192.0.2.9")

	for port, client := range clients {
		r.connect(r.client, "tcp", port, client)
	}
}

func TestRemoval(t *testing.T) {
	r := newRig(t)
	r.addInterface()

	r.paths = append(r.paths, r.paths...) // Two Docker networks can be the same cluster network.
	r.keep()
	r.Release(r.container.Path())
	r.Expire()
	r.keep()

	if got := r.objects(); strings.Count(got, "\n") != 5 {
		t.Errorf("want a table, two rules and two routes, got:\n%s", got)
	}
	if errs := r.Keep(nil); len(errs) > 0 || r.objects() != "" {
		t.Errorf("these objects remain (%v):\n%s", errs, r.objects())
	}

	earlier := returnpath.NewKeeper(t.TempDir())
	earlier.Keep(map[string][]returnpath.Path{r.container.Path(): r.paths})

	r.Keep(nil)
	r.expectClients() // The objects of an earlier process work, and remain until they are released.
	r.Release(r.container.Path())

	lantest.Await(t, "the removal", func() error {
		if got := r.objects(); got != "" {
			return fmt.Errorf("these objects remain:\n%s", got)
		}
		return nil
	})
}
