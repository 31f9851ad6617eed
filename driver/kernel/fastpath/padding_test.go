//go:build kernel

package fastpath

import (
	"encoding/binary"
	"fmt"
	"io"
	"os"
	"testing"
	"time"

	"golang.org/x/sys/unix"

	"github.com/isthmus-net/isthmus/internal/lan/lantest"
)

// packetSocket returns a socket that sends and receives the frames of an interface.
func packetSocket(t *testing.T, s *lantest.Namespace, link string) *os.File {
	t.Helper()

	var fd int
	if err := s.In(func() (err error) {
		fd, err = unix.Socket(unix.AF_PACKET, unix.SOCK_RAW|unix.SOCK_NONBLOCK|unix.SOCK_CLOEXEC, 0)
		return err
	}); err != nil {
		t.Fatal(err)
	}

	socket := os.NewFile(uintptr(fd), link)
	t.Cleanup(func() { socket.Close() })

	allProtocols := binary.NativeEndian.Uint16([]byte{0, unix.ETH_P_ALL})
	if err := unix.Bind(fd, &unix.SockaddrLinklayer{Protocol: allProtocols, Ifindex: interfaceOf(t, s, link).Index}); err != nil {
		t.Fatal(err)
	}

	return socket
}

// copyPadded copies frames until a socket is closed. Its padding is not zero, so it would invalidate a checksum.
func copyPadded(to, from *os.File, minimum int) {
	frame := make([]byte, 1<<16)
	for {
		n, err := from.Read(frame)
		if err != nil {
			return
		}

		for ; n < minimum; n++ {
			frame[n] = 0xa5
		}

		_, _ = to.Write(frame[:n]) // fails while the other host's interface is down
	}
}

// paddingPair returns two hosts whose link pads frames to a minimum length. The receivers verify all checksums.
func paddingPair(t *testing.T, minimum int) (a, b *host) {
	t.Helper()

	between := lantest.NewNamespace(t)

	return pairWith(t, func(a, b *host) {
		for i, h := range []*host{a, b} {
			between.Sh("ip link add p%d up type veth peer name u0 netns %s", i, h.Path())
			h.Sh("ethtool -K u0 tx off")
		}

		p0, p1 := packetSocket(t, between, "p0"), packetSocket(t, between, "p1")
		go copyPadded(p0, p1, minimum)
		go copyPadded(p1, p0, minimum)
	})
}

// Padded frames take the fast path, and reach the container without their padding, as they do on the kernel path.
func TestPaddedFrames(t *testing.T) {
	for _, c := range []struct {
		name, network, to string
		minimum           int
		sizes             []int
	}{
		{"udp", "udp", "10.0.2.2:80", 60, []int{1}},
		{"udp-one-byte-of-padding", "udp", "10.0.2.2:80", 60, []int{17}},
		{"udp-among-long-packets", "udp", "10.0.2.2:80", 60, []int{100, 1}},
		{"tcp", "tcp", "10.0.2.2:80", 60, []int{1}},
		{"ipv6-trailer", "udp", "[fd00:2::2]:80", 80, []int{1}}, // Ethernet never needs to pad these frames
	} {
		t.Run(c.name, func(t *testing.T) {
			t.Parallel()

			a, b := paddingPair(t, c.minimum)
			a.container.Sh("echo 0 >/proc/sys/net/ipv4/tcp_timestamps") // segments with timestamps need no padding

			const ethernetHeader = 14
			b.container.Sh(`nft 'table netdev padded {
				chain c { type filter hook ingress device eth0 priority 0; meta length %d counter; }
			}'`, c.minimum-ethernetHeader)

			echo(t, b.container, c.to)
			echoTCP(t, b.container, c.to)
			conn := dial(t, a.container, c.network, c.to)

			const packets = 100
			lantest.Await(t, "the fast path", func() error {
				_, before := b.programs.PacketCounts()
				for n := range packets {
					if err := roundTripWithin(conn, c.sizes[n%len(c.sizes)], 10*time.Second); err != nil {
						t.Fatal(err)
					}
				}

				if _, after := b.programs.PacketCounts(); after-before < packets*3/4 {
					return fmt.Errorf("%d of %d packets arrived on the fast path", after-before, packets)
				}
				return nil
			})

			if n := counter(t, b.container, "netdev padded"); n > 0 {
				t.Errorf("%d packets reached the container with padding", n)
			}
			if n := statistic(t, b.container, "TcpInCsumErrors"); n > 0 {
				t.Errorf("%d checksum errors", n)
			}
		})
	}
}

// echoTCP starts a TCP echo server for one connection.
func echoTCP(t *testing.T, s *lantest.Namespace, at string) {
	t.Helper()

	l := listen(t, s, at)
	go func() {
		c, err := l.Accept()
		if err != nil {
			return
		}
		defer c.Close()

		_, _ = io.Copy(c, c)
	}()
}
