//go:build kernel

package vpn

import (
	"io"
	"net"
	"testing"
	"time"

	"github.com/isthmus-net/isthmus/internal/lan/lantest"
)

// TestEarlierConnections makes a running container a client. Like a container in Docker's default bridge network, the
// container has no connection tracking, and its host masquerades it. The server sends the next packet of each connection.
func TestEarlierConnections(t *testing.T) {
	r := newRigWith(t, "gateway")

	r.host.Sh(`ip link add wan type veth peer name wan netns %s; ip link set wan up
		ip addr add 198.51.100.1/24 dev wan; ip addr add 2001:db8::1/64 dev wan nodad
		sysctl -w net.ipv4.ip_forward=1 net.ipv6.conf.all.forwarding=1
		nft 'table inet docker { chain out { type nat hook postrouting priority 100; oifname wan masquerade; }; }'`, r.provider.Path())
	r.provider.Sh(`ip link set wan up; ip addr add %s/64 dev wan nodad; ip route add 198.51.100.0/24 dev wan
		ip route add 172.18.0.0/24 via 198.51.100.1`, external6)

	outgoing := map[string]connection{
		"TCP over IPv4": r.connectTCP(r.client, r.provider, external4),
		"TCP over IPv6": r.connectTCP(r.client, r.provider, external6),
		"UDP over IPv4": r.connectUDP(r.client, r.provider, external4),
		"UDP over IPv6": r.connectUDP(r.client, r.provider, external6),
	}
	permitted := map[string]connection{
		"a connection to the host":         r.connectTCP(r.client, r.host, "172.18.0.1"),
		"a connection to a published port": r.connectTCP(r.provider, r.client, "172.18.0.2").reversed(),
		"a connection of the gateway":      r.connectTCP(r.gateway, r.provider, external4),
	}

	r.want["client"] = r.all["client"]
	r.keep()

	for name, c := range outgoing {
		if c.echoes(200 * time.Millisecond) {
			t.Errorf("%s continues outside the VPN", name)
		}
	}

	for name, c := range permitted {
		if !c.echoes(10 * time.Second) {
			t.Errorf("%s has ended", name)
		}
	}
}

// An end is one socket of a connection.
type end interface {
	io.ReadWriter
	SetDeadline(time.Time) error
}

type connection struct{ client, server end }

func (c connection) reversed() connection { return connection{c.server, c.client} }

// echoes reports whether one byte passes from the server to the client, and another byte back.
func (c connection) echoes(timeout time.Duration) bool {
	passes := func(from, to end) bool {
		_ = to.SetDeadline(time.Now().Add(timeout))
		_, _ = from.Write([]byte("?"))
		_, err := to.Read(make([]byte, 1))

		return err == nil
	}

	return passes(c.server, c.client) && passes(c.client, c.server)
}

// open creates a socket in a namespace, and closes that socket when the test ends.
func open[S io.Closer](r *rig, s *lantest.Namespace, create func() (S, error)) (socket S) {
	r.t.Helper()

	if err := s.In(func() (err error) { socket, err = create(); return err }); err != nil {
		r.t.Fatal(err)
	}
	r.t.Cleanup(func() { socket.Close() })

	return socket
}

func (r *rig) connectTCP(client, server *lantest.Namespace, address string) connection {
	r.t.Helper()

	listener := open(r, server, func() (net.Listener, error) { return net.Listen("tcp", net.JoinHostPort(address, "0")) })

	return connection{
		client: open(r, client, func() (net.Conn, error) { return net.DialTimeout("tcp", listener.Addr().String(), 10*time.Second) }),
		server: open(r, server, listener.Accept),
	}
}

// datagramEnd is an unconnected UDP socket, such as that of a peer-to-peer program.
type datagramEnd struct {
	*net.UDPConn
	peer net.Addr
}

func (d datagramEnd) Write(data []byte) (int, error) { return d.WriteTo(data, d.peer) }

func (r *rig) connectUDP(client, server *lantest.Namespace, address string) connection {
	r.t.Helper()

	far := datagramEnd{UDPConn: open(r, server, func() (*net.UDPConn, error) { return net.ListenUDP("udp", &net.UDPAddr{IP: net.ParseIP(address)}) })}
	near := datagramEnd{open(r, client, func() (*net.UDPConn, error) { return net.ListenUDP("udp", nil) }), far.LocalAddr()}

	_, err := near.Write([]byte("?"))
	if err == nil {
		_ = far.SetDeadline(time.Now().Add(10 * time.Second))
		_, far.peer, err = far.ReadFrom(make([]byte, 1))
	}
	if err != nil {
		r.t.Fatal(err)
	}

	return connection{near, far}
}
