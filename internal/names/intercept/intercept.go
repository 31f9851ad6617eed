// Package intercept leads the DNS queries of a container to the plugin.
//
// Docker's resolver listens in each sandbox at 127.0.0.11 and a random port, to
// which rules of NAT lead what is sent to port 53. All rules, Docker's and the
// container's own, see the same packets as without us. Only where a packet
// reaches the resolver's socket, ours gets it instead:
//
//	client ── 127.0.0.11:53 ── rules, Docker's NAT ── 127.0.0.11:PORT ──► 127.0.0.12:PORT, the plugin
//	                                Docker's resolver, 127.0.0.11:PORT ◄── from 127.0.0.12: what it does not know
//
// A program of type sk_lookup does that, which nobody sees in the container; on
// kernels before 5.9, and where they refuse it, a table of nftables behind
// Docker's. Both end with this process, however it ends. From that moment
// Docker's resolver is asked again, as if we had never been there.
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
	"syscall"

	"github.com/cilium/ebpf"
	"github.com/cilium/ebpf/asm"
	"github.com/cilium/ebpf/link"
	"golang.org/x/sys/unix"

	"github.com/isthmus-net/isthmus/internal/sandbox"
)

var (
	// dockerIP is where Docker's resolver listens.
	dockerIP = [4]byte{127, 0, 0, 11}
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
var Source = unix.PktInfo4(&unix.Inet4Pktinfo{Spec_dst: dockerIP})

// Open makes sockets in a network namespace, in front of Docker's resolver. The namespace lives on as long as the sockets do.
func Open(ns *os.File, docker Ports) (*Sockets, error) {
	fd, err := unix.FcntlInt(ns.Fd(), unix.F_DUPFD_CLOEXEC, 0)
	if err != nil {
		return nil, fmt.Errorf("keep the container's network namespace open: %w", err)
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
	if s.Docker, err = net.DialUDP("udp4", net.UDPAddrFromAddrPort(at(own, 0)), net.UDPAddrFromAddrPort(at(dockerIP, s.Ports.UDP))); err != nil {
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
		conn, err = dialer.DialContext(ctx, "tcp4", at(dockerIP, s.Ports.TCP).String())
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
var ErrNone = errors.New("the container has no Docker DNS resolver")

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
		return nil, errors.Join(fmt.Errorf("find Docker's resolver: %w", err), f.Close())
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
		return 0, fmt.Errorf("find Docker's resolver: %w", err)
	}
	at := fmt.Sprintf("%08X:", binary.NativeEndian.Uint32(dockerIP[:]))
	for line := range strings.Lines(string(text)) {
		const local, status, user = 1, 3, 7
		f := strings.Fields(line)
		if len(f) <= user || !strings.HasPrefix(f[local], at) || f[status] != state || f[user] != "0" {
			continue
		}
		if found != 0 {
			return 0, fmt.Errorf("cannot identify Docker's resolver: several sockets owned by root listen on %s", netip.AddrFrom4(dockerIP))
		}
		n, err := strconv.ParseUint(f[local][len(at):], 16, 16)
		if err != nil {
			return 0, fmt.Errorf("find Docker's resolver: parse %q: %w", line, err)
		}
		found = uint16(n)
	}
	if found == 0 {
		return 0, ErrNone
	}
	return found, nil
}

// Places in the map of sockets.
const (
	udpSocket = iota
	tcpSocket
	socketCount
)

// attach is replaced to test what older kernels need.
var attach = attachProgram

// attachProgram attaches a program to the namespace of the sockets. It chooses the socket for what arrives at Docker's
// resolver, behind all rules of NAT and firewall. It needs Linux 5.9 or later, and ends with this process. The link holds
// program and map, and must be referred to: the library closes what is garbage.
func attachProgram(s *Sockets) (link.Link, error) {
	sockets, err := ebpf.NewMap(&ebpf.MapSpec{Type: ebpf.SockMap, KeySize: 4, ValueSize: 8, MaxEntries: socketCount})
	if err != nil {
		return nil, fmt.Errorf("create socket map: %w", err)
	}
	defer sockets.Close()
	if err := errors.Join(put(sockets, udpSocket, s.UDP), put(sockets, tcpSocket, s.TCP)); err != nil {
		return nil, fmt.Errorf("add sockets to socket map: %w", err)
	}
	code, err := ebpf.NewProgram(&ebpf.ProgramSpec{Type: ebpf.SkLookup, AttachType: ebpf.AttachSkLookup, License: "GPL", Instructions: choose(sockets.FD(), s.Ports)})
	if err != nil {
		return nil, fmt.Errorf("load sk_lookup program: %w", err)
	}
	defer code.Close()
	l, err := link.AttachNetNs(int(s.ns.Fd()), code)
	if err != nil {
		return nil, fmt.Errorf("attach sk_lookup program: %w", err)
	}
	return l, nil
}

func put(sockets *ebpf.Map, key uint32, socket syscall.Conn) error {
	raw, err := socket.SyscallConn()
	if err != nil {
		return err
	}
	var failed error
	err = raw.Control(func(fd uintptr) { failed = sockets.Put(key, uint64(fd)) })
	return errors.Join(err, failed)
}

// choose is, in C:
//
//	if (ctx->local_ip4 == dockerIP && ctx->remote_ip4 != own) {
//		if (ctx->protocol == IPPROTO_UDP ? ctx->local_port == udp : ctx->local_port == tcp)
//			assign the socket of the protocol, if it is still open
//	}
//	return SK_PASS;
func choose(sockets int, docker Ports) asm.Instructions {
	const protocol, remoteIP4, localIP4, localPort = 12, 16, 40, 60 // in struct bpf_sk_lookup
	const key = -4                                                  // on the stack
	ip := func(a [4]byte) int32 { return int32(binary.NativeEndian.Uint32(a[:])) }
	return asm.Instructions{
		asm.Mov.Reg(asm.R6, asm.R1),
		asm.LoadMem(asm.R2, asm.R6, localIP4, asm.Word),
		asm.JNE.Imm(asm.R2, ip(dockerIP), "pass"),
		asm.LoadMem(asm.R2, asm.R6, remoteIP4, asm.Word),
		asm.JEq.Imm(asm.R2, ip(own), "pass"),
		asm.LoadMem(asm.R2, asm.R6, localPort, asm.Word),
		asm.LoadMem(asm.R3, asm.R6, protocol, asm.Word),
		asm.StoreImm(asm.R10, key, udpSocket, asm.Word),
		asm.JNE.Imm(asm.R3, unix.IPPROTO_UDP, "tcp"),
		asm.JEq.Imm(asm.R2, int32(docker.UDP), "ours"),
		asm.Ja.Label("pass"),
		asm.StoreImm(asm.R10, key, tcpSocket, asm.Word).WithSymbol("tcp"),
		asm.JNE.Imm(asm.R2, int32(docker.TCP), "pass"),
		asm.LoadMapPtr(asm.R1, sockets).WithSymbol("ours"),
		asm.Mov.Reg(asm.R2, asm.R10),
		asm.Add.Imm(asm.R2, key),
		asm.FnMapLookupElem.Call(),
		asm.JEq.Imm(asm.R0, 0, "pass"),
		asm.Mov.Reg(asm.R7, asm.R0),
		asm.Mov.Reg(asm.R1, asm.R6),
		asm.Mov.Reg(asm.R2, asm.R7),
		asm.Mov.Imm(asm.R3, 0),
		asm.FnSkAssign.Call(),
		asm.Mov.Reg(asm.R1, asm.R7),
		asm.FnSkRelease.Call(),
		asm.Mov.Imm(asm.R0, 1).WithSymbol("pass"),
		asm.Return(),
	}
}
