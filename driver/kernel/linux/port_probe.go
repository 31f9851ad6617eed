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
	p := portProber{listeners: map[bool]unreachableListener{}}
	defer p.close()

	if err := sandbox.Enter(int(k.ns), func() error { return p.open(probes) }); err != nil {
		return nil, fmt.Errorf("open sockets to probe other hosts: %w", err)
	}

	return p.run(ctx, probes)
}

// portProber holds the sockets of one call of ProbePorts.
type portProber struct {
	sockets   []int                        // one per probe
	listeners map[bool]unreachableListener // the key is true for IPv4
}

func (p *portProber) open(probes []kernel.PortProbe) error {
	for _, probe := range probes {
		is4 := probe.Dst.Addr().Is4()

		family := unix.AF_INET6
		if is4 {
			family = unix.AF_INET
		}

		kind := unix.SOCK_STREAM
		if probe.UDP {
			kind = unix.SOCK_DGRAM
		}

		fd, err := unix.Socket(family, kind|unix.SOCK_NONBLOCK|unix.SOCK_CLOEXEC, 0)
		if err != nil {
			return err
		}

		p.sockets = append(p.sockets, fd)

		if _, listens := p.listeners[is4]; probe.UDP && !listens {
			listener, err := listenUnreachable(is4)
			if err != nil {
				return err
			}

			p.listeners[is4] = listener
		}
	}

	return nil
}

func (p *portProber) close() {
	for _, fd := range p.sockets {
		unix.Close(fd)
	}
	for _, l := range p.listeners {
		unix.Close(l.fd)
	}
}

func (p *portProber) run(ctx context.Context, probes []kernel.PortProbe) ([]kernel.PortState, error) {
	pending := 0
	polls := make([]unix.PollFd, len(probes))

	for i, probe := range probes {
		polls[i].Fd = -1 // poll ignores negative descriptors
		if sendProbe(p.sockets[i], probe) != nil {
			continue
		}

		pending++
		if !probe.UDP {
			polls[i] = unix.PollFd{Fd: int32(p.sockets[i]), Events: unix.POLLOUT}
		}
	}

	states := make([]kernel.PortState, len(probes))
	closed := map[netip.AddrPort]bool{}

	for isLast := false; pending > 0 && !isLast; {
		isLast = ctx.Err() != nil // Answers count even if this process was too busy to read them in time.

		if _, err := unix.Poll(polls, portPollMillis); err != nil && !errors.Is(err, unix.EINTR) {
			return nil, fmt.Errorf("wait for answers from other hosts: %w", err)
		}

		for _, l := range p.listeners {
			l.collect(closed)
		}

		for i, probe := range probes {
			switch {
			case probe.UDP && closed[probe.Dst]:
				states[i] = kernel.PortClosed
			case polls[i].Revents != 0:
				states[i] = portState(p.sockets[i])
				polls[i] = unix.PollFd{Fd: -1}
				pending--
			}
		}
	}

	return states, nil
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

// portState returns the answer that a TCP socket has received.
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
