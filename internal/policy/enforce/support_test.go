//go:build kernel

package enforce

import (
	"encoding/binary"
	"errors"
	"net"
	"net/netip"
	"os"
	"slices"
	"testing"
	"time"

	"github.com/sirupsen/logrus/hooks/test"
	"golang.org/x/sys/unix"

	"github.com/isthmus-net/isthmus/internal/lan/lantest"
	"github.com/isthmus-net/isthmus/internal/policy"
)

var (
	addr   = netip.MustParseAddr
	prefix = netip.MustParsePrefix

	own4, own6   = addr("10.201.0.2"), addr("fd20:1::2")
	peer4, peer6 = addr("10.201.0.3"), addr("fd20:1::3")
	ownMAC       = []byte{2, 0, 0, 0, 0, 2}
)

const id = "0123456789abcdef"

// A rig is a container with the interfaces eth0, which is in the endpoint's network, and eth1. Both lead to a peer.
type rig struct {
	*Enforcer
	t               *testing.T
	container, peer *lantest.Namespace
}

func newRig(t *testing.T) *rig {
	r := &rig{t: t, container: lantest.NewNamespace(t), peer: lantest.NewNamespace(t)}
	r.restart()
	t.Cleanup(func() { r.Close() })
	return r
}

// restart replaces the enforcer, as a restart of the plugin does.
func (r *rig) restart() {
	if r.Enforcer != nil {
		r.Close()
	}
	log, _ := test.NewNullLogger()
	r.Enforcer = New("/nonexistent", log)
}

// connect adds the interfaces in the order in which Docker configures them.
func (r *rig) connect() *rig {
	for _, n := range []string{"1", "2"} {
		r.container.Sh(`sysctl -qw net.ipv4.conf.all.rp_filter=0 net.ipv4.conf.default.rp_filter=0 net.ipv6.conf.default.accept_dad=0
			dev=eth$((%[1]s-1)); ip link add $dev address 02:00:00:00:00:02 type veth peer name $dev netns %[2]s
			ip addr add 10.20%[1]s.0.2/24 dev $dev; ip addr add fd20:%[1]s::2/64 dev $dev nodad; ip link set $dev up`, n, r.peer.Path())
		r.peer.Sh(`sysctl -qw net.ipv6.conf.eth$((%[1]s-1)).accept_dad=0; dev=eth$((%[1]s-1))
			ip addr add 10.20%[1]s.0.3/24 dev $dev; ip addr add fd20:%[1]s::3/64 dev $dev nodad; ip link set $dev up`, n)
	}
	r.container.Sh("ip route add default via %s; ip route add default via %s", peer4, peer6)
	return r
}

// named returns a complete directory in which the addresses belong to one container with the given name.
func named(name, endpoint string, addrs ...netip.Addr) *policy.Directory {
	d := &policy.Directory{Complete: true}
	for _, a := range addrs {
		d.Add(policy.Member{Addr: a, Endpoint: endpoint}, []string{name}, true)
	}
	return d
}

func (r *rig) endpoint(lists policy.Lists, d *policy.Directory) policy.Endpoint {
	return policy.Endpoint{
		Lists: lists, Sandbox: r.container.Path(), Directory: d,
		Addrs: []netip.Addr{own4, own6}, Subnets: []netip.Prefix{prefix("10.201.0.0/24"), prefix("fd20:1::/64")},
	}
}

func (r *rig) enforce(e policy.Endpoint) policy.Table {
	r.t.Helper()
	r.Apply(map[string]policy.Endpoint{id: e})
	s := r.Status(id)
	if s.Err != nil {
		r.t.Fatal(s.Err)
	}
	return s.Table
}

func eventually(t *testing.T, what string, done func() bool) {
	t.Helper()
	for deadline := time.Now().Add(30 * time.Second); !done(); time.Sleep(time.Millisecond) {
		if time.Now().After(deadline) {
			t.Fatalf("timed out waiting until %s", what)
		}
	}
}

// socket opens a nonblocking socket in a namespace.
func socket(t *testing.T, ns *lantest.Namespace, domain, kind, protocol int) (fd int) {
	t.Helper()
	if err := ns.In(func() (err error) {
		fd, err = unix.Socket(domain, kind|unix.SOCK_NONBLOCK|unix.SOCK_CLOEXEC, protocol)
		return err
	}); err != nil {
		t.Fatal(os.NewSyscallError("socket", err))
	}
	t.Cleanup(func() { unix.Close(fd) })
	return fd
}

func domainOf(a netip.Addr) int {
	if a.Is4() {
		return unix.AF_INET
	}
	return unix.AF_INET6
}

func sockaddr(a netip.Addr, port int) unix.Sockaddr {
	if a.Is4() {
		return &unix.SockaddrInet4{Addr: a.As4(), Port: port}
	}
	return &unix.SockaddrInet6{Addr: a.As16(), Port: port}
}

func indexOf(t *testing.T, ns *lantest.Namespace, name string) int {
	t.Helper()
	var i *net.Interface
	if err := ns.In(func() (err error) { i, err = net.InterfaceByName(name); return err }); err != nil {
		t.Fatal(err)
	}
	return i.Index
}

var order = binary.BigEndian

func checksum(b []byte) uint16 {
	sum := 0
	for i := 0; i < len(b); i += 2 {
		sum += int(order.Uint16(b[i:]))
	}
	for sum > 0xffff {
		sum = sum&0xffff + sum>>16
	}
	return ^uint16(sum)
}

// packet returns an IP packet. The checksum of the payload, whose length must be even, is written at the offset sumAt.
func packet(from, to netip.Addr, protocol byte, payload []byte, sumAt int) []byte {
	addrs, size := slices.Concat(from.AsSlice(), to.AsSlice()), order.AppendUint16(nil, uint16(len(payload)))
	pseudo := slices.Concat(addrs, []byte{0, protocol}, size)
	if protocol == unix.IPPROTO_ICMP {
		pseudo = nil
	}
	order.PutUint16(payload[sumAt:], checksum(slices.Concat(pseudo, payload)))
	if from.Is6() {
		return slices.Concat([]byte{0x60, 0, 0, 0}, size, []byte{protocol, 255}, addrs, payload)
	}
	header := slices.Concat([]byte{0x45, 0}, order.AppendUint16(nil, uint16(20+len(payload))), []byte{0, 0, 0, 0, 64, protocol, 0, 0}, addrs)
	order.PutUint16(header[10:], checksum(header))
	return append(header, payload...)
}

const otherProtocol = 253 // reserved for experiments (RFC 3692)

// firstPacket returns the first packet of a connection, which ends in the marker.
func firstPacket(from, to netip.Addr, protocol policy.Protocol, clientPort, port uint16, marker string) []byte {
	ports := order.AppendUint16(order.AppendUint16(nil, clientPort), port)
	switch protocol {
	case policy.TCP:
		return packet(from, to, unix.IPPROTO_TCP, slices.Concat(ports, []byte{0, 0, 0, 1, 0, 0, 0, 0, 0x50, 2, 1, 0, 0, 0, 0, 0}, []byte(marker)), 16)
	case policy.UDP:
		return packet(from, to, unix.IPPROTO_UDP, slices.Concat(ports, []byte{0, byte(8 + len(marker)), 0, 0}, []byte(marker)), 6)
	case policy.Ping:
		if from.Is6() {
			return packet(from, to, unix.IPPROTO_ICMPV6, slices.Concat([]byte{128, 0, 0, 0}, ports, []byte(marker)), 2)
		}
		return packet(from, to, unix.IPPROTO_ICMP, slices.Concat([]byte{8, 0, 0, 0}, ports, []byte(marker)), 2)
	}
	return packet(from, to, byte(protocol), slices.Concat(ports, []byte{0, 0}, []byte(marker)), 4)
}

func frame(to, from, ip []byte) []byte {
	etherType := []byte{0x08, 0}
	if ip[0]>>4 == 6 {
		etherType = []byte{0x86, 0xdd}
	}
	return slices.Concat(to, from, etherType, ip)
}

// passed reports whether a send succeeded. The kernel returns EPERM or ENOBUFS for a packet that a hook has dropped.
func passed(t *testing.T, err error) bool {
	t.Helper()
	if err != nil && !errors.Is(err, unix.EPERM) && !errors.Is(err, unix.ENOBUFS) {
		t.Fatal(err)
	}
	return err == nil
}
