package relay

import (
	"bytes"
	"crypto/ecdh"
	"crypto/rand"
	"fmt"
	"net"
	"net/netip"
	"sync/atomic"
	"testing"
	"time"

	"golang.zx2c4.com/wireguard/conn"
	"golang.zx2c4.com/wireguard/device"
	"golang.zx2c4.com/wireguard/tun/tuntest"

	"github.com/isthmus-net/isthmus/internal/cluster"
)

var secret = []byte("secret")

// relayHost is the relay, which the other hosts use as the WireGuard endpoint for each other.
type relayHost struct {
	socket     *net.UDPConn
	table      atomic.Pointer[Table]
	registered chan bool
	handshakes atomic.Int32 // number of handshakes that hosts have initiated
}

func startRelay(t *testing.T) *relayHost {
	b := &relayHost{socket: listen(t), registered: make(chan bool, 1)}
	b.table.Store(NewTable())
	ended := make(chan struct{})
	go func() {
		defer close(ended)
		b.run()
	}()
	t.Cleanup(func() {
		b.socket.Close()
		<-ended
	})
	return b
}

func (b *relayHost) run() {
	buf := make([]byte, 2000)
	for {
		n, from, err := b.socket.ReadFromUDPAddrPort(buf)
		if err != nil {
			return
		}
		table, got := b.table.Load(), buf[:n]
		if r, ok := ParseRegistration([][]byte{secret}, got); ok {
			b.registered <- table.Register(r, from, time.Now())
			continue
		}
		if !table.IsRegistered(from) {
			continue
		}
		if kindOf(got) == initiation {
			b.handshakes.Add(1)
		}
		for _, to := range table.Forward(got, from, time.Now()) {
			b.socket.WriteToUDPAddrPort(got, to)
		}
	}
}

func listen(t *testing.T) *net.UDPConn {
	c, err := net.ListenUDP("udp4", net.UDPAddrFromAddrPort(netip.MustParseAddrPort("127.0.0.1:0")))
	if err != nil {
		t.Fatal(err)
	}
	return c
}

// natHost simulates a host behind NAT. It has a WireGuard device and acts as the device's bind, which gets a new port
// each time it is opened.
type natHost struct {
	conn.Bind // provides the methods that need no socket
	t         *testing.T
	socket    atomic.Pointer[net.UDPConn]
	device    *device.Device
	tun       *tuntest.ChannelTUN
	private   *ecdh.PrivateKey
	addr      netip.Addr // address inside the tunnel
	count     uint64
}

func (h *natHost) Open(uint16) ([]conn.ReceiveFunc, uint16, error) {
	socket := listen(h.t)
	h.socket.Store(socket)
	receive := func(packets [][]byte, sizes []int, from []conn.Endpoint) (int, error) {
		n, at, err := socket.ReadFromUDPAddrPort(packets[0])
		if err != nil {
			return 0, err
		}
		sizes[0], from[0] = n, &conn.StdNetEndpoint{AddrPort: at}
		return 1, nil
	}
	return []conn.ReceiveFunc{receive}, h.port().Port(), nil
}

func (h *natHost) Close() error {
	if socket := h.socket.Load(); socket != nil {
		socket.Close() // may already be closed
	}
	return nil
}

func (h *natHost) Send(packets [][]byte, to conn.Endpoint) error {
	for _, b := range packets {
		if _, err := h.socket.Load().WriteToUDPAddrPort(b, to.(*conn.StdNetEndpoint).AddrPort); err != nil {
			return err
		}
	}
	return nil
}

func (h *natHost) BatchSize() int { return 1 }

func (h *natHost) port() netip.AddrPort { return h.socket.Load().LocalAddr().(*net.UDPAddr).AddrPort() }

func startNATHost(t *testing.T, addr string) *natHost {
	private, err := ecdh.X25519().GenerateKey(rand.Reader)
	if err != nil {
		t.Fatal(err)
	}
	h := &natHost{Bind: conn.NewStdNetBind(), t: t, tun: tuntest.NewChannelTUN(), private: private, addr: netip.MustParseAddr(addr)}
	h.device = device.NewDevice(h.tun.TUN(), h, device.NewLogger(device.LogLevelSilent, ""))
	t.Cleanup(h.device.Close)
	h.set("private_key=%x\n", private.Bytes())
	if err := h.device.Up(); err != nil {
		t.Fatal(err)
	}
	return h
}

func (h *natHost) set(format string, args ...any) {
	h.t.Helper()
	if err := h.device.IpcSet(fmt.Sprintf(format, args...)); err != nil {
		h.t.Fatal(err)
	}
}

func (h *natHost) addPeer(other *natHost, by *relayHost) {
	h.set("public_key=%x\nendpoint=%s\nallowed_ip=%s/32\n",
		other.private.PublicKey().Bytes(), by.socket.LocalAddr(), other.addr)
}

func (h *natHost) register(by *relayHost) {
	h.t.Helper()
	h.count++
	r := Registration{Key: cluster.WireGuardKey(h.private.PublicKey().Bytes()), Count: h.count}
	if _, err := h.socket.Load().WriteTo(r.Encode(secret), by.socket.LocalAddr()); err != nil {
		h.t.Fatal(err)
	}
	select {
	case ok := <-by.registered:
		if !ok {
			h.t.Fatal("the registration is refused")
		}
	case <-time.After(10 * time.Second):
		h.t.Fatal("the registration did not arrive")
	}
}

// wantPackets checks that a packet gets through in each direction.
func wantPackets(t *testing.T, a, b *natHost) {
	t.Helper()
	for _, way := range [][2]*natHost{{a, b}, {b, a}} {
		from, to := way[0], way[1]
		packet := tuntest.Ping(to.addr, from.addr)
		from.tun.Outbound <- packet
		select {
		case got := <-to.tun.Inbound:
			if !bytes.Equal(got, packet) {
				t.Errorf("% x arrived, not % x", got, packet)
			}
		case <-time.After(10 * time.Second):
			t.Fatalf("no packet from %s to %s", from.addr, to.addr)
		}
	}
}

// TestWireGuard connects two real WireGuard devices that can reach each other only through a relay.
func TestWireGuard(t *testing.T) {
	r := startRelay(t)
	a, b, other := startNATHost(t, "10.0.0.1"), startNATHost(t, "10.0.0.2"), startNATHost(t, "10.0.0.3")
	for _, h := range []*natHost{a, b, other} {
		h.register(r)
	}
	a.addPeer(b, r)
	b.addPeer(a, r)
	wantPackets(t, a, b)

	// The following steps must not require a new handshake, because packets would be lost until it completes.
	before := r.handshakes.Load()
	old := a.port()
	a.set("listen_port=0\n")
	if a.port() == old {
		t.Fatalf("the port is still %s", old)
	}
	a.register(r)
	wantPackets(t, a, b)

	r.table.Store(NewTable())
	for _, h := range []*natHost{a, b, other} {
		h.register(r)
	}
	wantPackets(t, a, b)
	if now := r.handshakes.Load(); now != before {
		t.Errorf("%d handshakes became %d", before, now)
	}
}
