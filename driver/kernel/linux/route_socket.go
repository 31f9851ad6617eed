package linux

import (
	"errors"
	"fmt"
	"os"
	"sync"
	"syscall"

	"github.com/vishvananda/netlink/nl"
	"golang.org/x/sys/unix"
)

// routeSocket sends the rtnetlink queries whose number or size grows with the number of containers. It reuses one buffer,
// whereas the library allocates 64 KiB for each datagram that it receives.
type routeSocket struct {
	mu     sync.Mutex
	fd     int
	buffer []byte
}

// openRouteSocket opens a socket in the calling thread's network namespace.
func openRouteSocket() (*routeSocket, error) {
	fd, err := unix.Socket(unix.AF_NETLINK, unix.SOCK_RAW|unix.SOCK_CLOEXEC, unix.NETLINK_ROUTE)
	if err != nil {
		return nil, err
	}

	limit := unix.NsecToTimeval(timeout.Nanoseconds())
	if err := unix.SetsockoptTimeval(fd, unix.SOL_SOCKET, unix.SO_RCVTIMEO, &limit); err != nil {
		return nil, errors.Join(err, unix.Close(fd))
	}

	return &routeSocket{fd: fd, buffer: make([]byte, nl.RECEIVE_BUFFER_SIZE)}, nil
}

func (s *routeSocket) close() {
	s.mu.Lock()
	defer s.mu.Unlock()

	_ = unix.Close(s.fd)
	s.fd = -1
}

// query sends a request, and passes each reply to handle, which must not retain the reply. A dump is read to its end even
// after an error, because the kernel refuses another dump until then.
func (s *routeSocket) query(r *nl.NetlinkRequest, handle func(reply []byte) error) error {
	s.mu.Lock()
	defer s.mu.Unlock()

	if _, err := unix.Write(s.fd, r.Serialize()); err != nil {
		return err
	}

	var failed error
	for {
		messages, err := s.receive()
		if err != nil {
			return err
		}

		for _, m := range messages {
			if m.Header.Seq != r.Seq {
				continue // a reply to a request that timed out
			}
			if m.Header.Flags&unix.NLM_F_DUMP_INTR != 0 {
				failed = nl.ErrDumpInterrupted
			}
			if m.Header.Type == unix.NLMSG_DONE || m.Header.Type == unix.NLMSG_ERROR {
				return errors.Join(statusOf(m), failed)
			}

			if failed == nil {
				failed = handle(m.Data)
			}
			if m.Header.Flags&unix.NLM_F_MULTI == 0 {
				return failed
			}
		}
	}
}

// receive returns the messages of the next datagram from the kernel.
func (s *routeSocket) receive() ([]syscall.NetlinkMessage, error) {
	for {
		n, from, err := unix.Recvfrom(s.fd, s.buffer, unix.MSG_TRUNC)
		switch {
		case errors.Is(err, unix.EINTR):
			continue
		case errors.Is(err, unix.EAGAIN):
			return nil, os.ErrDeadlineExceeded
		case err != nil:
			return nil, err
		case n > len(s.buffer):
			return nil, fmt.Errorf("receive %d bytes from netlink: %w", n, unix.EMSGSIZE)
		}

		if sender, ok := from.(*unix.SockaddrNetlink); ok && sender.Pid == nl.PidKernel {
			return syscall.ParseNetlinkMessage(s.buffer[:n])
		}
	}
}

// statusOf returns the error in the last message of a reply.
func statusOf(m syscall.NetlinkMessage) error {
	if len(m.Data) < 4 || order.Uint32(m.Data) == 0 {
		return nil
	}

	return unix.Errno(-int32(order.Uint32(m.Data)))
}
