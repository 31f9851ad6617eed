package traffic

import (
	"context"
	"encoding/binary"
	"errors"
	"fmt"
	"math/rand/v2"
	"net"
	"net/netip"
	"time"

	"golang.org/x/net/bpf"
	"golang.org/x/net/ipv4"
	"golang.org/x/net/ipv6"
	"golang.org/x/sys/unix"

	"github.com/isthmus-net/isthmus/internal/cluster"
	"github.com/isthmus-net/isthmus/internal/transport"
	"github.com/isthmus-net/isthmus/plugin/diagnosis/traffic/tap"
)

// A port test has the same steps as an exchange. It uses raw sockets, which receive a datagram after the host's firewall
// has accepted it, whether or not a tunnel device occupies the port.
const portMethod = "traffic.port"

const (
	portCopies    = 5
	firstHighPort = 49152 // of the dynamic ports (RFC 6335)
)

type portRequest struct {
	Port       uint16    `json:"port"`
	SourcePort uint16    `json:"sourcePort"`
	Token      tap.Token `json:"token"`
}

// portReply is sent once when the peer listens, and once with the result.
type portReply struct {
	IsResult   bool `json:"result,omitempty"`
	HasArrived bool `json:"arrived,omitempty"`
}

// IsPortBlocked reports whether a tunnel on a UDP port would lose its packets between this host and another host.
// isSymmetric means that the tunnel also sends from that port, as WireGuard does, so that a stateful firewall treats the
// packets of one host as replies. An error means that the test cannot tell.
func (c *Checker) IsPortBlocked(ctx context.Context, peer cluster.HostID, port uint16, isSymmetric bool) (bool, error) {
	if c.IsOff {
		return false, ErrOff
	}

	ctx, cancel := context.WithTimeout(ctx, exchangeTimeout)
	defer cancel()

	req := portRequest{Port: port, SourcePort: port, Token: tap.Token(rand.Uint32())}
	if !isSymmetric {
		req.SourcePort = firstHighPort + rand.N[uint16](1<<16-firstHighPort)
	}

	at, err := c.Address(peer)
	if err != nil {
		return false, err
	}

	socket, err := c.openPort(peer, req)
	if err != nil {
		return false, err
	}
	defer socket.Close()

	var result portReply
	var sent time.Time

	called := time.Now()
	err = transport.CallStream(ctx, c.Transport, at, portMethod, req, func(reply portReply) error {
		if result = reply; !reply.IsResult {
			socket.send()
			sent = time.Now()
		}

		return nil
	})

	switch {
	case err != nil:
		return false, err
	case !result.IsResult:
		return false, errIncomplete
	case !result.HasArrived && sent.Sub(called) > listenTime-minTravelTime:
		return false, errors.New("the datagrams were sent too late")
	}

	return !result.HasArrived || !socket.receive(minTravelTime), nil
}

func (c *Checker) servePort(_ context.Context, caller cluster.HostID, req portRequest, reply func(any) error) error {
	release, err := c.admit(1)
	if err != nil {
		return err
	}
	defer release()

	socket, err := c.openPort(caller, req)
	if err != nil {
		return err
	}
	defer socket.Close()

	socket.send()

	if err := reply(portReply{}); err != nil {
		return err
	}

	hasArrived := socket.receive(listenTime)
	socket.send() // The caller's firewall may accept only replies.

	return reply(portReply{IsResult: true, HasArrived: hasArrived})
}

// portSocket sends and receives the datagrams of one port test.
type portSocket struct {
	*net.IPConn
	peer    *net.IPAddr
	request portRequest
}

func (c *Checker) openPort(peer cluster.HostID, req portRequest) (*portSocket, error) {
	own := c.underlayAddr(c.Self)
	other := c.underlayAddr(peer)
	if !own.IsValid() || !other.IsValid() || own.Is4() != other.Is4() {
		return nil, errors.New("the hosts have no direct path")
	}

	network := "ip6:17"
	if own.Is4() {
		network = "ip4:17"
	}

	conn, err := net.ListenIP(network, &net.IPAddr{IP: own.AsSlice()})
	if err != nil {
		return nil, fmt.Errorf("open raw socket: %w", err)
	}

	s := &portSocket{IPConn: conn, peer: &net.IPAddr{IP: other.AsSlice()}, request: req}
	if err := s.configure(own.Is4()); err != nil {
		return nil, errors.Join(fmt.Errorf("configure raw socket: %w", err), conn.Close())
	}

	return s, nil
}

// underlayAddr returns the address at which a host receives tunnel packets. It is invalid for a relayed host.
func (c *Checker) underlayAddr(host cluster.HostID) netip.Addr {
	for _, m := range c.Gossip.Members() {
		if m.ID == host && !cluster.Relayed(m.Info.VTEP) {
			return m.Info.VTEP.Unmap()
		}
	}

	return netip.Addr{}
}

// configure filters the socket, and discards the tunnel packets that it has received before.
func (s *portSocket) configure(isIPv4 bool) error {
	const checksumOffset = 6

	filter, err := bpf.Assemble(tap.TrailerFilter(s.request.Token))
	if err != nil {
		return err
	}

	if isIPv4 { // IPv4 allows a UDP checksum of zero.
		err = ipv4.NewPacketConn(s.IPConn).SetBPF(filter)
	} else {
		conn := ipv6.NewPacketConn(s.IPConn)
		err = errors.Join(conn.SetBPF(filter), conn.SetChecksum(true, checksumOffset))
	}
	if err != nil {
		return err
	}

	for s.readQueued() {
	}

	return nil
}

// send ignores errors, because a datagram that the local firewall refuses is lost.
func (s *portSocket) send() {
	const length = 40 // The zeros are neither a valid VXLAN header nor a WireGuard message.

	datagram := make([]byte, length)
	binary.BigEndian.PutUint16(datagram[0:], s.request.SourcePort)
	binary.BigEndian.PutUint16(datagram[2:], s.request.Port)
	binary.BigEndian.PutUint16(datagram[4:], length)
	binary.BigEndian.PutUint32(datagram[length-4:], uint32(s.request.Token))

	for range portCopies {
		_, _ = s.WriteToIP(datagram, s.peer)
	}
}

// receive reports whether a datagram of the other host arrives in time.
func (s *portSocket) receive(wait time.Duration) bool {
	_ = s.SetReadDeadline(time.Now().Add(wait)) // This fails only for a closed socket.
	_, _, err := s.ReadFromIP(make([]byte, 128))

	return err == nil || s.readQueued() // An overloaded host can miss the deadline.
}

// readQueued removes one datagram from the socket's queue, and reports whether there was one.
func (s *portSocket) readQueued() (wasQueued bool) {
	conn, err := s.SyscallConn()
	if err != nil {
		return false
	}

	_ = conn.Control(func(fd uintptr) {
		_, _, err := unix.Recvfrom(int(fd), make([]byte, 1), unix.MSG_DONTWAIT)
		wasQueued = err == nil
	})

	return wasQueued
}
