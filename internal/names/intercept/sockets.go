package intercept

import (
	"context"
	"encoding/binary"
	"errors"
	"fmt"
	"io"
	"net"
	"net/netip"
	"os"
	"strconv"
	"strings"
	"sync"

	"golang.org/x/sys/unix"

	"github.com/isthmus-net/isthmus/internal/sandbox"
)

var (
	// resolver is where Docker's resolver listens.
	resolver = [4]byte{127, 0, 0, 11}
	// own is where we do, at the same ports: answers must come from the port that was asked. What comes from here is for
	// Docker's resolver, so all isthmus plugins of a host must have the same address, or two would ask each other for ever.
	own = [4]byte{127, 0, 0, 12}
)

// Sockets receive what the containers of one sandbox ask, and ask Docker's resolver.
type Sockets struct {
	UDP    *net.UDPConn
	TCP    *net.TCPListener
	Docker *net.UDPConn // connected to Docker's resolver
	Ports  Ports        // of that

	ns       *os.File
	lead     io.Closer // what leads queries to the sockets, until it is closed
	released sync.Once
}

// Source has what is sent by UDP leave from the address that was asked.
var Source = unix.PktInfo4(&unix.Inet4Pktinfo{Spec_dst: resolver})

// Open makes sockets in a network namespace, in front of Docker's resolver. The namespace lives on as long as the sockets do.
func Open(ns *os.File, docker Ports) (*Sockets, error) {
	fd, err := unix.FcntlInt(ns.Fd(), unix.F_DUPFD_CLOEXEC, 0)
	if err != nil {
		return nil, fmt.Errorf("keep a sandbox: %w", err)
	}
	s := &Sockets{ns: os.NewFile(uintptr(fd), ns.Name()), Ports: docker}
	if err := sandbox.Enter(fd, s.open); err != nil {
		return nil, errors.Join(fmt.Errorf("intercept DNS queries: %w", err), s.Close())
	}
	return s, nil
}

// open runs inside the namespace.
func (s *Sockets) open() (err error) {
	if s.UDP, err = net.ListenUDP("udp4", net.UDPAddrFromAddrPort(at(own, s.Ports.UDP))); err != nil {
		return err
	}
	var listen net.ListenConfig
	listen.SetMultipathTCP(false) // which Go has on, and no map of sockets takes
	streams, err := listen.Listen(context.Background(), "tcp4", at(own, s.Ports.TCP).String())
	if err != nil {
		return err
	}
	s.TCP = streams.(*net.TCPListener)
	if s.Docker, err = net.DialUDP("udp4", net.UDPAddrFromAddrPort(at(own, 0)), net.UDPAddrFromAddrPort(at(resolver, s.Ports.UDP))); err != nil {
		return err
	}
	program, err := attach(s)
	if err == nil {
		s.lead = program
		return nil
	}
	rules, failed := openRules(s.Ports)
	if failed != nil {
		return errors.Join(err, failed)
	}
	s.lead = rules
	return nil
}

// DialDocker connects to Docker's resolver in the sandbox by TCP.
func (s *Sockets) DialDocker(ctx context.Context) (conn net.Conn, err error) {
	dialer := net.Dialer{LocalAddr: net.TCPAddrFromAddrPort(at(own, 0))}
	err = sandbox.Enter(int(s.ns.Fd()), func() error {
		conn, err = dialer.DialContext(ctx, "tcp4", at(resolver, s.Ports.TCP).String())
		return err
	})
	return conn, err
}

// Release has Docker's resolver asked again. The sockets still have what was asked before.
func (s *Sockets) Release() (err error) {
	s.released.Do(func() {
		if s.lead != nil {
			err = s.lead.Close()
		}
	})
	return err
}

// Close leaves the sandbox. Who serves the sockets may have closed them.
func (s *Sockets) Close() error {
	err := s.Release()
	if s.UDP != nil {
		_ = s.UDP.Close()
	}
	if s.TCP != nil {
		_ = s.TCP.Close()
	}
	if s.Docker != nil {
		_ = s.Docker.Close()
	}
	return errors.Join(err, s.ns.Close())
}

func at(a [4]byte, port uint16) netip.AddrPort { return netip.AddrPortFrom(netip.AddrFrom4(a), port) }

// ErrNone says that Docker's resolver is not in a sandbox: not yet, or not any more.
var ErrNone = errors.New("no resolver of Docker is there")

// Ports are those at which Docker's resolver listens in a sandbox. The kernel chose them.
type Ports struct{ UDP, TCP uint16 }

// Find looks once for Docker's resolver in a sandbox.
func Find(ns *os.File) (Ports, error) {
	f, err := NewFinder(ns)
	if err != nil {
		return Ports{}, err
	}
	defer f.Close()
	return f.Find()
}

// Finder looks for Docker's resolver in one sandbox. It enters that once: the files go on telling of its sockets.
type Finder struct{ udp, tcp *os.File }

// NewFinder returns a finder, which the caller closes.
func NewFinder(ns *os.File) (*Finder, error) {
	f := &Finder{}
	err := sandbox.Enter(int(ns.Fd()), func() (err error) {
		if f.udp, err = os.Open("/proc/thread-self/net/udp"); err == nil {
			f.tcp, err = os.Open("/proc/thread-self/net/tcp")
		}
		return err
	})
	if err != nil {
		return nil, errors.Join(fmt.Errorf("look for Docker's resolver: %w", err), f.Close())
	}
	return f, nil
}

// Find returns where Docker's resolver listens, or an ErrNone. Docker opens UDP first, and TCP a moment later.
func (f *Finder) Find() (p Ports, err error) {
	const unconnected, listening = "07", "0A"
	if p.UDP, err = listener(f.udp, unconnected); err == nil {
		p.TCP, err = listener(f.tcp, listening)
	}
	return p, err
}

// Close releases the sandbox.
func (f *Finder) Close() (err error) {
	for _, file := range []*os.File{f.udp, f.tcp} {
		if file != nil {
			err = errors.Join(err, file.Close())
		}
	}
	return err
}

// listener reads one of the kernel's tables of sockets (proc_net_tcp in the kernel's documentation), in which an address is a
// number in the order of the machine.
func listener(table *os.File, state string) (found uint16, err error) {
	text, err := io.ReadAll(io.NewSectionReader(table, 0, 1<<30))
	if err != nil {
		return 0, fmt.Errorf("look for Docker's resolver: %w", err)
	}
	at := fmt.Sprintf("%08X:", binary.NativeEndian.Uint32(resolver[:]))
	for line := range strings.Lines(string(text)) {
		const local, status, user = 1, 3, 7
		f := strings.Fields(line)
		if len(f) <= user || !strings.HasPrefix(f[local], at) || f[status] != state || f[user] != "0" {
			continue
		}
		if found != 0 {
			return 0, fmt.Errorf("several programs of root listen at %s, and one is Docker's resolver: which?", netip.AddrFrom4(resolver))
		}
		n, err := strconv.ParseUint(f[local][len(at):], 16, 16)
		if err != nil {
			return 0, fmt.Errorf("look for Docker's resolver in %q: %w", line, err)
		}
		found = uint16(n)
	}
	if found == 0 {
		return 0, ErrNone
	}
	return found, nil
}
