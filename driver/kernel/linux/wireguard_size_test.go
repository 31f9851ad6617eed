//go:build kernel

package linux_test

import (
	"errors"
	"fmt"
	"io"
	"net"
	"os"
	"syscall"
	"testing"
	"time"

	"golang.org/x/sys/unix"

	"github.com/isthmus-net/isthmus/driver/kernel"
	"github.com/isthmus-net/isthmus/internal/cluster"
)

// pour sends 3 MB to the second host of a pair, in portions that overflow no queue, and returns what TCP counted at both ends.
// An mss of 0 leaves that to the route.
func (x *encryptedHost) pour(t *testing.T, y *encryptedHost, mss int) (sent, got *unix.TCPInfo) {
	t.Helper()
	must := func(err error) {
		t.Helper()
		if err != nil {
			t.Fatal(err)
		}
	}
	x.mustReach(t, "10.32.2.1:80")
	var l net.Listener
	must(y.in(func() (err error) { l, err = net.Listen("tcp", "10.32.2.1:0"); return err }))
	defer l.Close()
	dialer := net.Dialer{Control: func(_, _ string, c syscall.RawConn) (err error) {
		failed := c.Control(func(fd uintptr) { err = unix.SetsockoptInt(int(fd), unix.IPPROTO_TCP, unix.TCP_MAXSEG, mss) })
		return errors.Join(failed, err)
	}}
	var out net.Conn
	must(x.in(func() (err error) { out, err = dialer.Dial("tcp", l.Addr().String()); return err }))
	defer out.Close()
	in, err := l.Accept()
	must(err)
	defer in.Close()
	deadline := time.Now().Add(time.Minute)
	must(errors.Join(in.SetDeadline(deadline), out.SetDeadline(deadline)))
	portion := make([]byte, 60000)
	for range 50 {
		_, err := out.Write(portion)
		must(err)
		_, err = io.ReadFull(in, portion)
		must(err)
	}
	counted := func(c net.Conn) (info *unix.TCPInfo) {
		raw, err := c.(*net.TCPConn).SyscallConn()
		must(err)
		must(raw.Control(func(fd uintptr) { info, err = unix.GetsockoptTCPInfo(int(fd), unix.IPPROTO_TCP, unix.TCP_INFO) }))
		must(err)
		return info
	}
	return counted(out), counted(in)
}

// Packets are padded no further than the link carries, also after its MTU changed, and by a new process.
func TestLinuxWireGuardPadding(t *testing.T) {
	t.Parallel()
	a, b := encryptedPair(t)
	b.sh(`nft 'add table ip whole; add chain ip whole in { type filter hook prerouting priority -500; }; add rule ip whole in ip frag-off & 0x3fff != 0 drop'`)
	for _, link := range []int{1450, 9001, 1340, 1460, 1492} {
		t.Log("link of", link)
		for _, x := range []*encryptedHost{a, b} {
			x.sh("ip link set u0 mtu %d", link)
			x.want.Put(kernel.Link{Name: kernel.TunnelLink, Kind: kernel.WireGuard, MTU: link - 60, Port: 8476})
			apply(t, x.k, x.want)
		}
		a.pour(t, b, 0)
	}
	a.reopen(t)
	a.pour(t, b, 0)
}

// What is too large for the route to the other host gets there in fragments.
func TestLinuxWireGuardNarrowRoute(t *testing.T) {
	t.Parallel()
	a, b := encryptedPair(t)
	a.sh("ip route add 192.0.2.2 dev u0 mtu 1400")
	a.pour(t, b, 0)
}

// None is lost of the many small segments that the kernel hands over at once.
func TestLinuxWireGuardSmallSegments(t *testing.T) {
	t.Parallel()
	a, b := encryptedPair(t)
	a.sh("echo reno >/proc/sys/net/ipv4/tcp_congestion_control; echo 255 >/proc/sys/net/ipv4/tcp_min_tso_segs") // at any speed
	for _, mss := range []int{700, 536, 300} {
		// A busy machine may repeat segments in vain, or change their order: a loss shows as both.
		if sent, got := a.pour(t, b, mss); sent.Total_retrans > sent.Dsack_dups && got.Rcv_ooopack > 0 {
			t.Errorf("MSS %d: %d segments were sent again, %d of them in vain", mss, sent.Total_retrans, sent.Dsack_dups)
		}
	}
}

// A look at the device writes nothing to the disk, in whichever order it lists its peers.
func TestLinuxWireGuardLeavesItsFile(t *testing.T) {
	t.Parallel()
	a, _ := encryptedPair(t)
	for n := range byte(8) {
		a.want.Put(kernel.Peer{Public: cluster.TunnelKey{9, n}, Allowed: fmt.Sprintf("10.33.%d.0/24", n)})
	}
	apply(t, a.k, a.want)
	if err := os.RemoveAll(a.keys); err != nil {
		t.Fatal(err)
	}
	for range 20 {
		mustDump(t, a.k)
	}
	if _, err := os.Stat(a.keys); err == nil {
		t.Error("the file was written again")
	}
}

// A host sends from its new address at once, though the other one reached it at the old one last.
func TestLinuxWireGuardNewAddress(t *testing.T) {
	t.Parallel()
	a, b := encryptedPair(t)
	a.mustReach(t, "10.32.2.1:80")
	a.sh("ip addr del 192.0.2.1/24 dev u0; ip addr add 192.0.2.9/24 dev u0")
	a.sh("ping -c 1 -W 60 10.32.2.1")
	b.mustReach(t, "10.32.1.1:80")
}

// Packets pass whole where the device has more than the path or the link carries, with the MTUs that plans give to routes.
func TestLinuxWireGuardNarrowPath(t *testing.T) {
	t.Parallel()
	for _, c := range []struct{ link, path, device, route int }{{1500, 1400, 1440, 1328}, {1280, 1280, 1280, 1216}} {
		a, b := encryptedPair(t)
		a.sh("ip link set u0 mtu %d gso_max_segs 1", c.link)
		b.sh(`nft 'add table ip narrow; add chain ip narrow in { type filter hook prerouting priority -500; }
			add rule ip narrow in ip frag-off & 0x3fff != 0 drop; add rule ip narrow in iifname u0 meta length > %d drop'`, c.path)
		a.want.Put(
			kernel.Link{Name: kernel.TunnelLink, Kind: kernel.WireGuard, MTU: c.device, Port: 8476},
			kernel.Route{Dst: prefix("10.32.2.0/24"), Dev: kernel.TunnelLink, Src: addr("10.32.1.1"), MTU: c.route},
		)
		apply(t, a.k, a.want)
		a.pour(t, b, 0)
		a.sh("ping -c 1 -W 60 -s %d %s", c.route-48, tunnelAddr(2)) // as large as the packets of an overlay
	}
}
