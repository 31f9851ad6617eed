//go:build kernel

package linux_test

import (
	"context"
	"fmt"
	"io"
	"maps"
	"net"
	"net/netip"
	"os"
	"slices"
	"strings"
	"testing"
	"time"

	"github.com/isthmus-net/isthmus/driver/kernel"
	"github.com/isthmus-net/isthmus/driver/kernel/linux"
)

func TestLinuxUnderlay(t *testing.T) {
	t.Parallel()
	a, b := newSpace(t), newSpace(t)
	k := a.open()
	ctx := context.Background()
	if _, err := k.LinkTowards(ctx, netip.Addr{}); err == nil || !strings.Contains(err.Error(), "ADVERTISE") {
		t.Errorf("without a default route: %v", err)
	}
	join(a, b, "192.0.2.1/24", "192.0.2.2/24")
	a.sh(`ip link set u0 mtu 1400 address 02:00:00:00:00:0a
		ip addr add fd00::1/64 dev u0 nodad
		ip link add u1 type veth peer name u2; ip link set u1 up; ip link set u2 up; ip addr add 198.51.100.1/24 dev u1
		ip route add default via 192.0.2.2 metric 50
		ip route add default via 198.51.100.2 metric 100
		ip route add 203.0.113.0/24 via 192.0.2.2 mtu 1300`)
	for _, c := range []struct {
		to, name, addr string
		mtu            int
	}{
		{"", "u0", "192.0.2.1", 1400},
		{"192.0.2.2", "u0", "192.0.2.1", 1400},
		{"192.0.2.1", "u0", "192.0.2.1", 1400},
		{"198.51.100.1", "u1", "198.51.100.1", 1500},
		{"203.0.113.9", "u0", "192.0.2.1", 1300},
		{"fd00::2", "u0", "fd00::1", 1400},
	} {
		var to netip.Addr
		if c.to != "" {
			to = addr(c.to)
		}
		u, err := k.LinkTowards(ctx, to)
		if err != nil {
			t.Errorf("%s: %v", c.to, err)
			continue
		}
		hasWrongMAC := u.Name == "u0" && u.MAC != "02:00:00:00:00:0a"
		if u.Name != c.name || u.Addr != addr(c.addr) || u.MTU != c.mtu || hasWrongMAC {
			t.Errorf("%s: %+v", c.to, u)
		}
	}
	a.sh(`ip route del default; ip route del default; ip -6 route add default via fd00::2
		ip route add default via 198.51.100.2 proto 105 metric 26995`) // like a default route that isthmus imported by BGP
	if u, err := k.LinkTowards(ctx, netip.Addr{}); err != nil || u.Addr != addr("fd00::1") {
		t.Errorf("IPv6 default route beside an imported one: %+v, %v", u, err)
	}
	routes, err := k.Destinations(ctx)
	if err != nil {
		t.Fatal(err)
	}
	for _, p := range []string{"127.0.0.0/8", "192.0.2.0/24", "192.0.2.1/32", "198.51.100.0/24", "203.0.113.0/24", "fd00::/64", "fd00::1/128", "::1/128"} {
		if !slices.Contains(routes, netip.MustParsePrefix(p)) {
			t.Errorf("lacks %s in %s", p, routes)
		}
	}
	for _, p := range routes {
		if p.Bits() == 0 || p.Addr().IsLinkLocalUnicast() || p.Addr().IsMulticast() {
			t.Errorf("%s is not a route to avoid", p)
		}
	}
}

// ChangedLinks reports every change that removes entries from an interface, so the entries of other interfaces do not
// have to be dumped.
func TestLinuxChangedLinks(t *testing.T) {
	t.Parallel()
	s := newSpace(t)
	k, want := s.open(), networks("192.0.2.1", "192.0.2.9")
	apply(t, k, want)
	all, err := k.Dump(t.Context())
	if err != nil {
		t.Fatal(err)
	}
	for _, link := range []string{"is-v1", "is-v2"} {
		rest := maps.Clone(all)
		maps.DeleteFunc(rest, func(k kernel.Key, _ kernel.Object) bool { return k.IsEntry() && k.Dev == link })
		if got, err := k.DumpExcept(t.Context(), map[string]bool{link: true}); err != nil || render(got) != render(rest) || len(rest) == len(all) {
			t.Errorf("without the entries of %s: %v\n%s\nwant\n%s", link, err, render(got), render(rest))
		}
	}
	if _, known := k.ChangedLinks(); known {
		t.Error("known while nothing is watched")
	}
	w := watch(t, s, k)
	w.expectSignal("ip link set is-v1 mtu 1300")
	if _, known := k.ChangedLinks(); known {
		t.Error("known of the time before the watch")
	}
	for _, command := range []string{
		"bridge fdb del 02:00:00:00:00:09 dev is-v1 dst 192.0.2.9 self", "ip neigh del 10.0.0.9 dev is-v1", "ip -6 neigh del fd02::9 dev is-v1",
		"ip link set is-v1 address 02:00:00:00:01:01", "ip link set is-v1 down", "ip link del is-v1",
	} {
		apply(t, k, want)
		w.quiet()
		k.ChangedLinks()
		w.expectSignal(command)
		w.quiet()
		if links, known := k.ChangedLinks(); !known || !links["is-v1"] || links["is-v2"] {
			t.Errorf("%s: changed links %v, %v", command, links, known)
		}
	}
}

func TestLinuxWatch(t *testing.T) {
	t.Parallel()
	s := newSpace(t)
	k := s.open()
	want := networks("192.0.2.1", "192.0.2.9")
	s.sh(`ip link add u1 type veth peer name u2; ip link add other type bridge; ip link set other up
		nft add table inet other; iptables -N DOCKER-USER; iptables -A FORWARD -j DOCKER-USER`)
	apply(t, k, want)
	w := watch(t, s, k)
	for _, command := range []string{
		"bridge fdb del 02:00:00:00:00:09 dev is-v1 dst 192.0.2.9 self",
		"ip neigh del 10.0.0.9 dev is-v1",
		"ip -6 neigh del fd02::9 dev is-v1",
		"ip link set is-v1 mtu 1300",
		"ip link set is-v1 down",
		"ip link del is-v1",
		"nft flush chain inet isthmus prerouting",
		"nft delete element arp isthmus drop_links '{ is-v1 }'",
		"nft delete table inet isthmus",
		"iptables -F FORWARD",
		"iptables -t mangle -A OUTPUT -m limit --limit 1/s",
		"tc qdisc add dev lo ingress",
		"nft flush ruleset",
		"ip link set u1 mtu 1400",
		"ip addr add 198.51.100.1/24 dev u1; ip link set u1 up; ip link set u2 up",
		"ip route add default via 198.51.100.2",
	} {
		apply(t, k, want)
		w.expectSignal(command)
	}
	apply(t, k, want)
	s.sh("nft add table inet other")
	for _, command := range []string{
		"ip link add u3 type veth peer name u4; ip link set u3 up; ip link set u4 up; ip link set u3 master other; bridge fdb add 02:00:00:00:00:01 dev u3 master; ip link del u3",
		"nft add chain inet other c; nft delete chain inet other c",
		"ip neigh add 10.9.9.9 lladdr 02:00:00:00:00:01 dev u1; ip neigh del 10.9.9.9 dev u1",
		"ip route add 10.99.0.0/16 dev u1; ip route del 10.99.0.0/16 dev u1",
	} {
		w.expectNoSignal(command)
	}
}

// watcher receives the signals of Watch until the test ends.
type watcher struct {
	t       *testing.T
	s       *space
	changed chan struct{}
}

func watch(t *testing.T, s *space, k *linux.Kernel) *watcher {
	t.Helper()
	w := &watcher{t, s, make(chan struct{}, 1)}
	ctx, cancel := context.WithCancel(context.Background())
	ended := make(chan error)
	go func() { ended <- k.Watch(ctx, w.changed) }()
	t.Cleanup(func() {
		cancel()
		if err := <-ended; err != nil {
			t.Error(err)
		}
	})
	if !w.signaled(patience) {
		t.Fatal("not signaled at the start")
	}
	return w
}

// patience is the timeout for expected events. It is long enough for an emulated machine.
const patience = 20 * time.Second

func (w *watcher) signaled(within time.Duration) bool {
	select {
	case <-w.changed:
		return true
	case <-time.After(within):
		return false
	}
}

// unread reports whether the kernel has queued notifications that Watch has not read yet.
func (w *watcher) unread() bool {
	w.t.Helper()
	var table []byte
	err := w.s.in(func() (err error) { table, err = os.ReadFile("/proc/thread-self/net/netlink"); return err })
	if err != nil {
		w.t.Fatal(err)
	}
	for _, line := range strings.Split(string(table), "\n")[1:] {
		// sk Eth Pid Groups Rmem ...
		if f := strings.Fields(line); len(f) > 4 && f[3] != "00000000" && f[4] != "0" {
			return true
		}
	}
	return false
}

// quiet waits until Watch has read all notifications, and reports whether it signaled.
func (w *watcher) quiet() (signaled bool) {
	w.t.Helper()
	for end := time.Now().Add(patience); w.unread(); time.Sleep(time.Millisecond) { // poll
		if time.Now().After(end) {
			w.t.Fatal("notifications are never read")
		}
	}
	return w.signaled(30 * time.Millisecond) // allow for the delay between reading and signaling
}

// settle waits until Watch stops signaling.
func (w *watcher) settle() {
	w.t.Helper()
	for end := time.Now().Add(patience); w.quiet(); {
		if time.Now().After(end) {
			w.t.Fatal("the signals never stop")
		}
	}
}

// expectSignal runs a command and fails the test unless Watch signals.
func (w *watcher) expectSignal(command string) {
	w.t.Helper()
	w.settle()
	w.s.sh("%s", command)
	if !w.signaled(patience) {
		w.t.Errorf("not signaled by %s", command)
	}
}

// expectNoSignal runs a command and fails the test if Watch signals. A late notification for an earlier command can
// cause one spurious signal, so the command is retried and must be repeatable.
func (w *watcher) expectNoSignal(command string) {
	w.t.Helper()
	for range 4 {
		w.settle()
		w.s.sh("%s", command)
		if !w.quiet() {
			return
		}
	}
	w.t.Errorf("signaled by %s", command)
}

// If a tunnel's port is in use, the error names the owner and explains how to choose another port.
func TestLinuxPortInUse(t *testing.T) {
	t.Parallel()
	shared := kernel.Link{Name: "is-m1", Kind: kernel.VXLAN, MTU: 1400, VNI: 1, Local: addr("192.0.2.1"), Port: 4789, Learning: true}
	own := kernel.Link{Name: "is-v1", Kind: kernel.VXLAN, MTU: 1400, VNI: 1, Local: addr("192.0.2.1"), Port: 8475}
	encrypted := kernel.Link{Name: kernel.WireGuardLink, Kind: kernel.WireGuard, MTU: 1420, Port: 8476}
	for _, c := range []struct {
		link        kernel.Link
		device      string // device that uses the port; if empty, this process does
		who, remedy string
	}{
		{shared, "vxlan_sys_4789", "by Open vSwitch", "-o port="},
		{shared, "vx0", "by the VXLAN device vx0", "-o port="},
		{own, "", "(process ", "VXLAN_PORT"},
		{encrypted, "", "(process ", "VXLAN_PORT"},
	} {
		s := newSpace(t)
		var socket io.Closer
		if c.device != "" {
			s.sh("ip link add %[1]s type vxlan external dstport %[2]d; ip link set %[1]s up", c.device, c.link.Port)
		} else if err := s.in(func() (err error) { socket, err = net.ListenPacket("udp4", fmt.Sprint(":", c.link.Port)); return err }); err != nil {
			t.Fatal(err)
		}
		k := s.open()
		contains(t, fmt.Sprint(do(k, t, stateOf(c.link))), fmt.Sprintf("UDP port %d is in use", c.link.Port), c.who, c.remedy)
		if left := s.sh("ip -br link"); strings.Contains(left, "is-") {
			t.Errorf("left: %s", left)
		}
		if socket != nil {
			// A child process of a parallel test keeps the socket open until it executes its program.
			socket.Close()
			await(t, "the tunnel", func() error { return do(k, t, stateOf(c.link)) })
			apply(t, k, stateOf(c.link))
		}
	}
}

// The remedy for exceeding the default limit of 20 multicast groups works.
func TestLinuxManyGroups(t *testing.T) {
	t.Parallel()
	s := newSpace(t)
	s.parent()
	k, want := s.open(), stateOf()
	for i := range 21 {
		want.Put(kernel.Link{
			Name: fmt.Sprint("is-m", i+1), Kind: kernel.VXLAN, MTU: 1400, VNI: uint32(i + 1), Local: addr("192.0.2.1"), Port: 4789, Learning: true,
			Parent: "eth0", Group: addr(fmt.Sprint("239.1.2.", i+1)),
		})
	}
	runRemedy(t, s, do(k, t, want), "sysctl -w")
	apply(t, k, want)
}
