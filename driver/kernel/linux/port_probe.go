package linux

import (
	"context"
	"errors"
	"fmt"
	"net/netip"

	"golang.org/x/sys/unix"

	"github.com/isthmus-net/isthmus/driver/kernel"
	"github.com/isthmus-net/isthmus/internal/sandbox"
)

// portPollMillis limits how late ProbePorts notices the end of its context.
const portPollMillis = 50

// ProbePorts implements Kernel. It polls nonblocking sockets, because a net.Dialer would occupy one thread per probe in the
// host's network namespace.
func (k *Kernel) ProbePorts(ctx context.Context, probes []kernel.PortProbe) ([]kernel.PortState, error) {
	sockets, err := k.openProbeSockets(probes)
	for _, fd := range sockets {
		defer unix.Close(fd)
	}
	if err != nil {
		return nil, fmt.Errorf("probe the ports of other hosts: %w", err)
	}

	pending := 0
	polls := make([]unix.PollFd, len(probes))

	for i, p := range probes {
		polls[i].Fd = -1 // poll ignores negative descriptors
		if sendProbe(sockets[i], p) != nil {
			continue
		}

		pending++
		polls[i].Fd = int32(sockets[i])
		if !p.UDP {
			polls[i].Events = unix.POLLOUT
		}
	}

	states := make([]kernel.PortState, len(probes))

	for isLast := false; pending > 0 && !isLast; {
		isLast = ctx.Err() != nil // Answers count even if this process was too busy to read them in time.

		if _, err := unix.Poll(polls, portPollMillis); err != nil && !errors.Is(err, unix.EINTR) {
			return nil, fmt.Errorf("probe the ports of other hosts: %w", err)
		}

		for i, p := range polls {
			if p.Revents != 0 {
				states[i] = portState(sockets[i])
				polls[i] = unix.PollFd{Fd: -1}
				pending--
			}
		}
	}

	return states, nil
}

// openProbeSockets opens one socket per probe. The caller must close the sockets, even after an error.
func (k *Kernel) openProbeSockets(probes []kernel.PortProbe) (sockets []int, err error) {
	err = sandbox.Enter(int(k.ns), func() error {
		for _, p := range probes {
			family := unix.AF_INET6
			if p.Dst.Addr().Is4() {
				family = unix.AF_INET
			}

			kind := unix.SOCK_STREAM
			if p.UDP {
				kind = unix.SOCK_DGRAM
			}

			fd, err := unix.Socket(family, kind|unix.SOCK_NONBLOCK|unix.SOCK_CLOEXEC, 0)
			if err != nil {
				return err
			}

			sockets = append(sockets, fd)
		}

		return nil
	})

	return sockets, err
}

func sendProbe(fd int, p kernel.PortProbe) error {
	if p.Src.IsValid() {
		if err := unix.Bind(fd, socketAddr(netip.AddrPortFrom(p.Src, 0))); err != nil {
			return err
		}
	}

	if err := unix.Connect(fd, socketAddr(p.Dst)); err != nil && !errors.Is(err, unix.EINPROGRESS) {
		return err
	}

	if p.UDP {
		return unix.Send(fd, nil, 0)
	}

	return nil
}

// portState returns the answer that a socket has received.
func portState(fd int) kernel.PortState {
	code, err := unix.GetsockoptInt(fd, unix.SOL_SOCKET, unix.SO_ERROR)

	switch {
	case err == nil && code == 0:
		return kernel.PortOpen
	case err == nil && unix.Errno(code) == unix.ECONNREFUSED:
		return kernel.PortClosed
	}

	return kernel.PortSilent
}

func socketAddr(a netip.AddrPort) unix.Sockaddr {
	if a.Addr().Is4() {
		return &unix.SockaddrInet4{Addr: a.Addr().As4(), Port: int(a.Port())}
	}

	return &unix.SockaddrInet6{Addr: a.Addr().As16(), Port: int(a.Port())}
}
