//go:build kernel

package linux_test

import (
	"net"
	"regexp"
	"strings"
	"syscall"
	"testing"

	"golang.org/x/sys/unix"

	"github.com/isthmus-net/isthmus/driver/kernel"
)

// TestLinuxSavedSettings replaces the VXLAN device below a container that has configured its interface.
func TestLinuxSavedSettings(t *testing.T) {
	t.Parallel()

	a, b := newNodes(t, kernel.Macvlan, "192.0.2.")

	b.box.sh(`ip link set eth0 txqueuelen 77 promisc on allmulticast on
		echo 2 >/proc/sys/net/ipv4/conf/eth0/arp_announce
		echo 0 >/proc/sys/net/ipv6/conf/eth0/accept_ra
		echo 7 >/proc/sys/net/ipv4/neigh/eth0/ucast_solicit
		ip addr add 169.254.7.7/16 dev eth0
		ip addr add 10.32.0.99/24 dev eth0 label eth0:vip
		ip addr add 10.7.0.1 peer 10.7.0.2 dev eth0
		ip addr add fd07::1/64 dev eth0 nodad noprefixroute
		ip route add 10.9.0.1 dev eth0
		ip route add 10.8.0.0/16 via 10.9.0.1 src 10.32.0.99 metric 5 mtu 1200
		ip route add default via 10.6.0.1 dev eth0 onlink table 7
		ip route add fd08::/64 via fd32::1 src fd07::1
		ip neigh add 10.32.0.50 lladdr 02:00:00:00:00:50 dev eth0
		ip neigh add proxy fd32::51 dev eth0
		tc qdisc add dev eth0 root handle 1: htb default 11
		tc class add dev eth0 parent 1: classid 1:20 htb rate 90mbit quantum 9000
		tc class add dev eth0 parent 1:20 classid 1:11 htb rate 50mbit ceil 80mbit quantum 9000
		tc qdisc add dev eth0 parent 1:11 handle 2: tbf rate 40mbit burst 64k limit 100k`)

	volatile := regexp.MustCompile(`@if\d+| tentative| nodad| refcnt \d+| direct_packets_stat \d+| brd 10.32.0.255|state \w+`)
	describe := func() string {
		return volatile.ReplaceAllString(b.box.sh(`ip -o link; ip -o addr | sort; ip route show table all | grep -v kernel
			ip neigh show nud permanent; ip neigh show proxy; tc qdisc; tc class show dev eth0 | sort
			grep -s . /proc/sys/net/ipv?/*/eth0/* || true`), "")
	}

	listenOnDevice(t, b.box, ":81")
	mustReach(t, a.box, "10.32.0.12:81")
	before := describe()

	// Each round uses up an index in the sandbox, so one round is offered the saved index.
	for range 5 {
		replaceDevice(t, b)

		if after := describe(); after != before {
			t.Fatalf("these lines differ:\n%s", differentLines(before, after))
		}

		mustReach(t, a.box, "10.32.0.12:81", "[fd32::12]:81")
	}

	// A setting that does not apply any longer must not keep the container disconnected.
	b.h.Link.MTU = 1200
	replaceDevice(t, b)
	mustReach(t, a.box, "10.32.0.12:81")
	contains(t, b.box.sh("ip addr show dev eth0"), "169.254.7.7")
}

func replaceDevice(t *testing.T, x *node) {
	t.Helper()

	h := x.h

	var err error
	if h.Saved, err = x.k.SaveSettings(t.Context(), h); err != nil {
		t.Fatal(err)
	}

	x.sh("ip link del is-v1")
	apply(t, x.k, x.want)

	if made, err := x.k.RestoreInterface(t.Context(), h); !made || err != nil {
		t.Fatalf("restored: %v, %v", made, err)
	}
}

// listenOnDevice starts an echo server whose socket is bound to eth0.
func listenOnDevice(t *testing.T, s *space, address string) {
	config := net.ListenConfig{Control: func(_, _ string, c syscall.RawConn) (err error) {
		_ = c.Control(func(fd uintptr) { err = unix.BindToDevice(int(fd), "eth0") })
		return err
	}}

	s.echoWith(config, address)
}

func differentLines(before, after string) (out string) {
	for prefix, texts := range map[string][2]string{"- ": {before, after}, "+ ": {after, before}} {
		for line := range strings.Lines(texts[0]) {
			if !strings.Contains(texts[1], line) {
				out += prefix + line
			}
		}
	}

	return out
}
