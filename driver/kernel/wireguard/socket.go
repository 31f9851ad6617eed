package wireguard

import (
	"errors"

	"golang.org/x/sys/unix"
	"golang.zx2c4.com/wireguard/conn"
)

// socket gets packets out that the library would give up, as the kernel's WireGuard does.
type socket struct{ conn.Bind }

// Send falls back to single packets. The library sends several as the segments of one, which the kernel does not fragment but
// refuses if the route carries less: with EMSGSIZE, older ones with EINVAL (udp_send_skb in net/ipv4/udp.c). The peer drops
// what it gets twice.
func (s socket) Send(packets [][]byte, to conn.Endpoint) error {
	err := s.Bind.Send(packets, to)
	if !errors.Is(err, unix.EMSGSIZE) && !sourceGone(err) {
		return err
	}
	for i := range packets {
		err := s.Bind.Send(packets[i:i+1], to)
		if sourceGone(err) { // the library watches routes only for its own kind of socket (device/sticky_linux.go)
			if to, err = s.ParseEndpoint(to.DstToString()); err == nil {
				err = s.Bind.Send(packets[i:i+1], to)
			}
		}
		if err != nil {
			return err
		}
	}
	return nil
}

// sourceGone reports whether an error may mean that this host lost the address or the link at which the peer reached it last.
func sourceGone(err error) bool {
	return errors.Is(err, unix.EINVAL) || errors.Is(err, unix.ENETUNREACH) || errors.Is(err, unix.ENODEV)
}
