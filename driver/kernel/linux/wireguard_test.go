//go:build kernel

package linux_test

import (
	"bytes"
	"context"
	"encoding/binary"
	"errors"
	"fmt"
	"io"
	"maps"
	"net"
	"net/netip"
	"os"
	"slices"
	"strings"
	"syscall"
	"testing"
	"time"

	"golang.org/x/sys/unix"

	"github.com/isthmus-net/isthmus/driver/kernel"
	"github.com/isthmus-net/isthmus/driver/kernel/linux"
	"github.com/isthmus-net/isthmus/internal/cluster"
)

// encryptedHost is a host in an encrypted network, with the container address 10.32.N.1.
type encryptedHost struct {
	*space
	keys      string // path of the key file
	k         *linux.Kernel
	want      kernel.State
	keepAlive bool // enable keepalives to peers
}

func tunnelAddr(n int) netip.Addr { return cluster.WireGuardAddr(cluster.HostID(fmt.Sprint(n))) }

// encryptedPair returns two hosts that are each other's WireGuard peers.
func encryptedPair(t *testing.T) (a, b *encryptedHost) {
	t.Helper()
	a, b = encryptedHosts(t)
	a.setPeer(t, b, 2, kernel.Secret{7})
	b.setPeer(t, a, 1, kernel.Secret{7})
	b.echo("10.32.2.1:80")
	a.echo("10.32.1.1:80")
	return a, b
}

// encryptedHosts is like encryptedPair, but does not configure the peers.
func encryptedHosts(t *testing.T) (a, b *encryptedHost) {
	t.Helper()
	a, b = &encryptedHost{space: newSpace(t), keys: t.TempDir() + "/keys"}, &encryptedHost{space: newSpace(t), keys: t.TempDir() + "/keys"}
	join(a.space, b.space, "192.0.2.1/24", "192.0.2.2/24")
	for i, x := range []*encryptedHost{a, b} {
		n := i + 1
		x.sh("ip link set lo up; ip addr add 10.32.%d.1/32 dev lo", n)
		x.reopen(t)
		end := netip.AddrPortFrom(tunnelAddr(n), 8477)
		x.want = stateOf(
			kernel.Link{Name: kernel.WireGuardLink, Kind: kernel.WireGuard, MTU: 1440, Port: 8476},
			kernel.Addr{Dev: kernel.WireGuardLink, Prefix: netip.PrefixFrom(tunnelAddr(n), 128)},
			kernel.Route{Dst: cluster.WireGuardNet}, kernel.Route{Dst: prefix("10.32.0.0/16")},
			kernel.Guard{Rule: kernel.OnlyEncrypted, Tunnel: end},
			kernel.Route{Dst: netip.PrefixFrom(tunnelAddr(3-n), 128), Dev: kernel.WireGuardLink, Src: tunnelAddr(n)},
			kernel.Route{Dst: prefix(fmt.Sprintf("10.32.%d.0/24", 3-n)), Dev: kernel.WireGuardLink, Src: addr(fmt.Sprintf("10.32.%d.1", n))},
		)
		apply(t, x.k, x.want)
	}
	return a, b
}

// reopen simulates a restart of the process.
func (x *encryptedHost) reopen(t *testing.T) {
	t.Helper()
	if x.k != nil {
		_, userspace := x.k.WireGuardKey()
		x.k.Close()
		// A child process that another test has just forked holds our socket until it calls exec. The plugin itself
		// never forks.
		await(t, "the port is free", func() error {
			if held := x.sh("ss -Huan sport = :8476"); userspace && held != "" {
				return errors.New(held)
			}
			return nil
		})
	}
	x.k = x.openWith(linux.Config{Keys: x.keys})
}

// setPeer makes y, which is host n, the only peer of x.
func (x *encryptedHost) setPeer(t *testing.T, y *encryptedHost, n int, secret kernel.Secret) {
	t.Helper()
	for k, o := range x.want {
		if _, is := o.(kernel.Peer); is {
			delete(x.want, k)
		}
	}
	if _, err := y.k.Dump(t.Context()); err != nil {
		t.Fatal(err)
	}
	key, _ := y.k.WireGuardKey()
	x.want.Put(kernel.Peer{Public: key, Secret: secret, KeepAlive: x.keepAlive, Endpoint: netip.MustParseAddrPort(fmt.Sprintf("192.0.2.%d:8476", n)), Allowed: fmt.Sprintf("10.32.%d.0/24,%s/128", n, tunnelAddr(n))})
	apply(t, x.k, x.want)
}

func (x *encryptedHost) mustReach(t *testing.T, address string) {
	t.Helper()
	await(t, address+" is reached", func() error { return x.reach(address, time.Second) })
}

func (x *encryptedHost) mustNotReach(t *testing.T, address, why string) {
	t.Helper()
	if err := x.reach(address, 700*time.Millisecond); err == nil {
		t.Errorf("%s is reached although %s", address, why)
	}
}

// Encrypted traffic never appears in plaintext on the underlay, whatever happens to the device, and it resumes when the
// device is restored.
//
// Tests that renew the key do not run in parallel. Renewing binds the port again immediately, which fails while a child
// process of another test holds a copy of the old socket.
func TestLinuxWireGuard(t *testing.T) {
	a, b := encryptedPair(t)
	stop := b.capture("u0")
	a.mustReach(t, "10.32.2.1:80")
	if ops := apply(t, a.k, a.want); len(ops) != 0 {
		t.Errorf("the second time:\n%s", text(ops))
	}

	if _, err := a.openWith(linux.Config{Observer: true}).Dump(t.Context()); err != nil {
		t.Errorf("dump by a second process: %v", err)
	}
	a.mustReach(t, "10.32.2.1:80")

	a.keepAlive = true
	a.setPeer(t, b, 2, kernel.Secret{7})
	a.reopen(t) // as after an upgrade
	a.mustReach(t, "10.32.2.1:80")
	if ops := apply(t, a.k, a.want); len(ops) != 0 {
		t.Errorf("operations after a restart:\n%s", text(ops))
	}

	old, _ := a.k.WireGuardKey()
	if err := a.k.RenewWireGuardKey(t.Context()); err != nil {
		t.Fatal(err)
	}
	if now, _ := a.k.WireGuardKey(); now == old || now.IsZero() {
		t.Errorf("the key was %s, and is %s", old, now)
	}
	b.setPeer(t, a, 1, kernel.Secret{7})
	a.mustReach(t, "10.32.2.1:80")

	a.sh("ip link del %s", kernel.WireGuardLink)
	a.mustNotReach(t, "10.32.2.1:80", "the device is gone")
	a.sh("nft flush ruleset")
	a.mustNotReach(t, "10.32.2.1:80", "the device is gone, and all rules")
	apply(t, a.k, a.want)
	b.setPeer(t, a, 1, kernel.Secret{7}) // the recreated device has new keys
	a.setPeer(t, b, 2, kernel.Secret{7})
	a.mustReach(t, "10.32.2.1:80")

	for _, frame := range stop() {
		for _, inner := range []netip.Addr{addr("10.32.1.1"), addr("10.32.2.1"), tunnelAddr(1), tunnelAddr(2)} {
			if bytes.Contains(frame, inner.AsSlice()) {
				t.Fatalf("%s is seen on the wire: %x", inner, frame)
			}
		}
	}

	apply(t, a.k, kernel.State{})
	if left := a.sh("ip link; ip -4 route; ip -6 route; ls $(dirname %s)", a.keys); strings.Contains(left, "is-w") || strings.Contains(left, "keys") {
		t.Errorf("left behind:\n%s", left)
	}
}

// A host with a new key may send before its peer knows that key. The peer starts a handshake as soon as it learns the
// key, even if it has nothing to send, so that neither host waits for a retry.
func TestLinuxWireGuardHandshakesWithNewKey(t *testing.T) {
	a, b := encryptedPair(t)
	a.mustReach(t, "10.32.2.1:80")
	if err := a.k.RenewWireGuardKey(t.Context()); err != nil {
		t.Fatal(err)
	}
	// Ensure that only StartHandshake can start a handshake: drop a's initiations (message type 1), and block b's
	// leftover packets of the earlier connection.
	a.sh("nft 'add table ip mute; add chain ip mute out { type filter hook output priority 0; }; add rule ip mute out udp dport 8476 @th,64,8 1 drop'")
	b.sh("ip route add blackhole 10.32.1.1/32")
	b.setPeer(t, a, 1, kernel.Secret{7})
	if ops := apply(t, b.k, b.want); len(ops) != 0 {
		t.Errorf("StartHandshake changed the peer:\n%s", text(ops))
	}
	b.sh("nft 'add table ip heard; add chain ip heard in { type filter hook prerouting priority -300; }; add rule ip heard in ip saddr 10.32.1.1 counter'")
	await(t, "a packet arrives", func() error {
		_ = a.reach("10.32.2.1:80", 100*time.Millisecond) // the reply is blackholed
		if strings.Contains(b.sh("nft list table ip heard"), "packets 0 ") {
			return errors.New("none did")
		}
		return nil
	})
}

// A host can send only from its own addresses. It cannot send at all with the wrong preshared key, or after its public
// key was removed.
func TestLinuxWireGuardRefuses(t *testing.T) {
	t.Parallel()
	a, b := encryptedPair(t)
	a.mustReach(t, "10.32.2.1:80")

	a.sh("ip addr add 10.32.9.1/32 dev lo") // an address in another host's block
	b.sh("ip route add 10.32.9.0/24 dev %s", kernel.WireGuardLink)
	if out, err := a.try("ping -c 1 -W 1 -I 10.32.9.1 10.32.2.1"); err == nil {
		t.Errorf("it may use another host's address:\n%s", out)
	}

	a.sh("ip link del %s", kernel.WireGuardLink) // an existing session would remain valid for minutes
	apply(t, a.k, a.want)
	b.setPeer(t, a, 1, kernel.Secret{8})
	a.mustNotReach(t, "10.32.2.1:80", "the secrets differ")
	b.setPeer(t, a, 1, kernel.Secret{7})
	a.mustReach(t, "10.32.2.1:80")

	for k, o := range b.want {
		if _, is := o.(kernel.Peer); is {
			delete(b.want, k)
		}
	}
	apply(t, b.k, b.want)
	a.mustNotReach(t, "10.32.2.1:80", "its key was removed")
}

// Packets for the tunnel port of an encrypted network are dropped unless they arrive through WireGuard.
func TestLinuxOnlyEncrypted(t *testing.T) {
	t.Parallel()
	a, b := encryptedPair(t)
	a.mustReach(t, "10.32.2.1:80")
	b.sh("ip -6 addr add fd00::2/64 dev u0 nodad")
	a.sh("ip -6 addr add fd00::1/64 dev u0 nodad")
	dropped := func() string { return b.sh(`nft list chain inet isthmus input | grep 'iifname != "is-w"'`) }
	await(t, "a tunnel packet in the clear is dropped", func() error {
		if err := a.in(func() error {
			c, err := net.Dial("udp6", "[fd00::2]:8477")
			if err == nil {
				defer c.Close()
				_, err = c.Write([]byte("hello"))
			}
			return err
		}); err != nil {
			return err
		}
		if strings.Contains(dropped(), "counter packets 0") {
			return fmt.Errorf("it is not")
		}
		return nil
	})
}

// Replayed packets are not delivered and do not disrupt the session.
func TestLinuxWireGuardReplayed(t *testing.T) {
	t.Parallel()
	a, b := encryptedHosts(t)
	stop := b.capture("u0") // before any handshake is possible
	b.setPeer(t, a, 1, kernel.Secret{7})
	a.setPeer(t, b, 2, kernel.Secret{7})
	var in net.PacketConn
	err := b.in(func() (err error) {
		in, err = net.ListenPacket("udp4", "10.32.2.1:9")
		return err
	})
	if err != nil {
		t.Fatal(err)
	}
	defer in.Close()
	var out net.Conn
	err = a.in(func() (err error) {
		out, err = net.Dial("udp4", "10.32.2.1:9")
		return err
	})
	if err != nil {
		t.Fatal(err)
	}
	defer out.Close()
	say := func(text string) {
		t.Helper()
		if _, err := out.Write([]byte(text)); err != nil {
			t.Fatal(err)
		}
	}
	hears := func(want string) {
		t.Helper()
		if err := in.SetReadDeadline(time.Now().Add(time.Minute)); err != nil {
			t.Fatal(err)
		}
		heard := make([]byte, 100)
		n, _, err := in.ReadFrom(heard)
		if err != nil || string(heard[:n]) != want {
			t.Fatalf("it hears %q, not %q: %v", heard[:n], want, err)
		}
	}
	say("first")
	hears("first")

	// Either host can be the initiator, because a new device starts handshakes on its own.
	frames := stop()
	replayed := slices.Concat(a.replay(frames, addr("192.0.2.1")), b.replay(frames, addr("192.0.2.2")))

	const initiation, response, data = 1, 2, 4
	for _, want := range []byte{initiation, response, data} {
		if !slices.Contains(replayed, want) {
			t.Fatalf("the replayed messages have the types %v, and none has type %d", replayed, want)
		}
	}

	say("second") // follows the replayed packets on the same path
	hears("second")

	for _, x := range []*encryptedHost{a, b} {
		if counter := x.sh("nstat -asz UdpInCsumErrors"); strings.Fields(counter)[2] != "0" {
			t.Errorf("replayed packets were dropped before they reached WireGuard: %s", counter)
		}
	}
}

// replay sends the captured WireGuard messages of this host again, and returns their types.
func (x *encryptedHost) replay(frames [][]byte, source netip.Addr) (types []byte) {
	const (
		ipHeader  = 14
		udpHeader = ipHeader + 20
		message   = udpHeader + 8
	)

	for _, frame := range frames {
		isUDP := len(frame) > message && binary.BigEndian.Uint16(frame[12:]) == unix.ETH_P_IP && frame[ipHeader+9] == unix.IPPROTO_UDP
		if !isUDP || !bytes.HasPrefix(frame[ipHeader+12:], source.AsSlice()) {
			continue
		}

		clear(frame[udpHeader+6 : message]) // A veth pair leaves the checksum incomplete. Zero means that there is none.
		x.send("u0", frame)
		types = append(types, frame[message])
	}

	return types
}

// sendBulk sends 3 MB to the second host of a pair, in chunks small enough not to overflow a queue, and returns the TCP
// statistics of both ends. If mss is 0, the route determines the MSS.
func (x *encryptedHost) sendBulk(t *testing.T, y *encryptedHost, mss int) (sent, got *unix.TCPInfo) {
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

// Padding never makes a packet exceed the MTU, even after an MTU change or a restart.
func TestLinuxWireGuardPadding(t *testing.T) {
	t.Parallel()
	a, b := encryptedPair(t)
	b.sh(`nft 'add table ip whole; add chain ip whole in { type filter hook prerouting priority -500; }; add rule ip whole in ip frag-off & 0x3fff != 0 drop'`)
	for _, link := range []int{1450, 9001, 1340, 1460, 1492} {
		t.Log("link of", link)
		for _, x := range []*encryptedHost{a, b} {
			x.sh("ip link set u0 mtu %d", link)
			x.want.Put(kernel.Link{Name: kernel.WireGuardLink, Kind: kernel.WireGuard, MTU: link - 60, Port: 8476})
			apply(t, x.k, x.want)
		}
		a.sendBulk(t, b, 0)
	}
	a.reopen(t)
	a.sendBulk(t, b, 0)
}

// Packets that exceed the MTU of the route to the other host arrive as fragments.
func TestLinuxWireGuardLowRouteMTU(t *testing.T) {
	t.Parallel()
	a, b := encryptedPair(t)
	a.sh("ip route add 192.0.2.2 dev u0 mtu 1400")
	a.sendBulk(t, b, 0)
}

// No segment is lost when the kernel passes many small segments to the device at once.
func TestLinuxWireGuardSmallSegments(t *testing.T) {
	t.Parallel()
	a, b := encryptedPair(t)
	a.sh("echo reno >/proc/sys/net/ipv4/tcp_congestion_control; echo 255 >/proc/sys/net/ipv4/tcp_min_tso_segs") // force large GSO batches at any rate
	for _, mss := range []int{700, 536, 300} {
		// A busy machine can cause spurious retransmissions or reordering. Only real loss causes both necessary
		// retransmissions and out-of-order packets.
		if sent, got := a.sendBulk(t, b, mss); sent.Total_retrans > sent.Dsack_dups && got.Rcv_ooopack > 0 {
			t.Errorf("MSS %d: %d segments were sent again, %d of them in vain", mss, sent.Total_retrans, sent.Dsack_dups)
		}
	}
}

// Reading the device does not rewrite the key file, regardless of the order in which the device lists its peers.
func TestLinuxWireGuardReadKeepsKeyFile(t *testing.T) {
	t.Parallel()
	a, _ := encryptedPair(t)
	for n := range byte(8) {
		a.want.Put(kernel.Peer{Public: cluster.WireGuardKey{9, n}, Allowed: fmt.Sprintf("10.33.%d.0/24", n)})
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

// A host immediately sends from its new address, although its peer last reached it at the old one.
func TestLinuxWireGuardNewAddress(t *testing.T) {
	t.Parallel()
	a, b := encryptedPair(t)
	a.mustReach(t, "10.32.2.1:80")
	a.sh("ip addr del 192.0.2.1/24 dev u0; ip addr add 192.0.2.9/24 dev u0")
	a.sh("ping -c 1 -W 60 10.32.2.1")
	b.mustReach(t, "10.32.1.1:80")
}

// With the route MTUs that the plan uses, packets are not fragmented even if the device's MTU exceeds what the path or
// the underlay interface allows.
func TestLinuxWireGuardLowPathMTU(t *testing.T) {
	t.Parallel()
	for _, c := range []struct{ link, path, device, route int }{{1500, 1400, 1440, 1328}, {1280, 1280, 1280, 1216}} {
		a, b := encryptedPair(t)
		a.sh("ip link set u0 mtu %d gso_max_segs 1", c.link)
		b.sh(`nft 'add table ip narrow; add chain ip narrow in { type filter hook prerouting priority -500; }
			add rule ip narrow in ip frag-off & 0x3fff != 0 drop; add rule ip narrow in iifname u0 meta length > %d drop'`, c.path)
		a.want.Put(
			kernel.Link{Name: kernel.WireGuardLink, Kind: kernel.WireGuard, MTU: c.device, Port: 8476},
			kernel.Route{Dst: prefix("10.32.2.0/24"), Dev: kernel.WireGuardLink, Src: addr("10.32.1.1"), MTU: c.route},
		)
		apply(t, a.k, a.want)
		a.sendBulk(t, b, 0)
		a.sh("ping -c 1 -W 60 -s %d %s", c.route-48, tunnelAddr(2)) // the size of an overlay's packets
	}
}

// blocks returns routes to a thousand remote address blocks via one next hop.
func blocks(via string) kernel.State {
	want := kernel.State{}
	first := netip.MustParseAddr("10.40.0.0").As4()
	for i := range uint32(1000) {
		b := binary.BigEndian.AppendUint32(nil, binary.BigEndian.Uint32(first[:])+8*i)
		want.Put(kernel.Route{Dst: netip.PrefixFrom(netip.AddrFrom4([4]byte(b)), 29), Via: addr(via), Dev: "eth0", Src: addr("192.0.2.1")})
	}
	return want
}

// BenchmarkLinuxBlocks measures a reconcile on a host with routes to a thousand remote blocks. The cases are: all
// routes are new, all or one of them get a new next hop, and nothing has changed.
//
//	go test -tags kernel -run '^$' -bench Blocks ./driver/kernel/linux
func BenchmarkLinuxBlocks(b *testing.B) {
	s := newSpace(b)
	s.sh("ip link add eth0 type veth peer name sw; ip addr add 192.0.2.1/24 dev eth0; ip link set eth0 up; ip link set sw up")
	k := s.open()
	pass := func(want kernel.State) int {
		ops := kernel.Diff(mustDump(b, k), want, kernel.Options{})
		if err := k.Do(context.Background(), ops); err != nil {
			b.Fatal(err)
		}
		return len(ops)
	}
	expect := func(got, want int) {
		if got != want {
			b.Fatalf("%d operations, want %d", got, want)
		}
	}
	ways := []kernel.State{blocks("192.0.2.2"), blocks("192.0.2.3")}
	b.Run("new", func(b *testing.B) {
		for b.Loop() {
			b.StopTimer()
			pass(kernel.State{})
			b.StartTimer()
			expect(pass(ways[0]), 1000)
		}
	})
	b.Run("all-switch", func(b *testing.B) {
		pass(ways[0])
		for i := 1; b.Loop(); i++ {
			expect(pass(ways[i%2]), 1000)
		}
	})
	b.Run("one-switches", func(b *testing.B) {
		pass(ways[0])
		one := maps.Clone(ways[0])
		one.Put(ways[1][kernel.Route{Dst: netip.MustParsePrefix("10.40.0.0/29")}.Key()])
		for i := 1; b.Loop(); i++ {
			expect(pass([]kernel.State{ways[0], one}[i%2]), 1)
		}
	})
	b.Run("still", func(b *testing.B) {
		pass(ways[0])
		for b.Loop() {
			expect(pass(ways[0]), 0)
		}
	})
	apply(b, k, kernel.State{})
}
