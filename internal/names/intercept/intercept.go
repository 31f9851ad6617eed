// Package intercept redirects a container's DNS queries to the plugin.
//
// In each sandbox, Docker's resolver listens on 127.0.0.11 at a random port, and NAT rules redirect port 53 to that
// port. All firewall rules, both Docker's and the container's own, see the same packets as they would without isthmus.
// The redirection happens at the last step, where a packet would be delivered to the resolver's socket:
//
//	client ── 127.0.0.11:53 ── rules, Docker's NAT ── 127.0.0.11:PORT ──► 127.0.0.12:PORT, the plugin
//	                            Docker's resolver, 127.0.0.11:PORT ◄── from 127.0.0.12: forwarded queries
//
// The redirection uses a BPF sk_lookup program, which is invisible inside the container. If the kernel rejects the
// program, as it does in a user namespace or with a low MEMLOCK, an nftables table selects the socket instead
// (fallback.go). Either mechanism stops when this process exits, even if it crashes, and while this process is stalled
// (watchdog.go). Queries then reach Docker's resolver directly again.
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
	"slices"
	"sync"
	"syscall"

	"github.com/cilium/ebpf"
	"github.com/cilium/ebpf/asm"
	"github.com/cilium/ebpf/link"
	"golang.org/x/sys/unix"

	"github.com/isthmus-net/isthmus/internal/confinement"
	"github.com/isthmus-net/isthmus/internal/sandbox"
)

var (
	// dockerIP is the address of Docker's resolver.
	dockerIP = [4]byte{127, 0, 0, 11}
	// pluginIP is the address on which the plugin listens. It uses the same ports as Docker's resolver, because a reply
	// must come from the port that was queried. Packets from this address are not redirected. All isthmus plugins on a
	// host must therefore use the same address, or two of them would forward queries to each other forever.
	pluginIP = [4]byte{127, 0, 0, 12}
)

// Sockets are the sockets in one sandbox that receive the containers' queries and forward queries to Docker's resolver.
type Sockets struct {
	UDP    *net.UDPConn
	TCP    *net.TCPListener
	Docker *net.UDPConn // connected to Docker's resolver
	Ports  Ports        // ports of Docker's resolver

	ns       *os.File
	redirect io.Closer // redirects queries to the sockets until it is closed
	released sync.Once
}

// Source is the control message that makes UDP replies come from the address that the client queried.
var Source = unix.PktInfo4(&unix.Inet4Pktinfo{Spec_dst: dockerIP})

// Open creates the sockets in a network namespace and starts intercepting queries to Docker's resolver. The sockets
// keep the namespace alive until they are closed.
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
	if s.UDP, err = net.ListenUDP("udp4", net.UDPAddrFromAddrPort(at(pluginIP, s.Ports.UDP))); err != nil {
		return err
	}
	var listen net.ListenConfig
	listen.SetMultipathTCP(false) // Go enables MPTCP by default, but socket maps do not accept it
	streams, err := listen.Listen(context.Background(), "tcp4", at(pluginIP, s.Ports.TCP).String())
	if err != nil {
		return err
	}
	s.TCP = streams.(*net.TCPListener)
	if s.Docker, err = net.DialUDP("udp4", net.UDPAddrFromAddrPort(at(pluginIP, 0)), net.UDPAddrFromAddrPort(at(dockerIP, s.Ports.UDP))); err != nil {
		return err
	}
	// The fallback needs this option, and the rules of a network policy recognize the sockets by it.
	if err := errors.Join(makeTransparent(s.UDP), makeTransparent(s.TCP)); err != nil {
		return fmt.Errorf("set IP_TRANSPARENT: %w", err)
	}
	program, err := attach(s)
	if err == nil {
		s.redirect = program
		return nil
	}
	redirect, failed := openFallback(s)
	if failed != nil {
		return fmt.Errorf("%w; %w", confinement.ExplainBPF(err), failed)
	}
	s.redirect = redirect
	return nil
}

// DialDocker opens a connection to Docker's resolver in the sandbox. network is "tcp4" or "udp4".
func (s *Sockets) DialDocker(ctx context.Context, network string) (conn net.Conn, err error) {
	dialer, port := net.Dialer{LocalAddr: net.TCPAddrFromAddrPort(at(pluginIP, 0))}, s.Ports.TCP
	if network == "udp4" {
		dialer.LocalAddr, port = net.UDPAddrFromAddrPort(at(pluginIP, 0)), s.Ports.UDP
	}
	err = sandbox.Enter(int(s.ns.Fd()), func() error {
		conn, err = dialer.DialContext(ctx, network, at(dockerIP, port).String())
		return err
	})
	return conn, err
}

// Release stops the interception, so that new queries reach Docker's resolver directly. Queries that were already
// received can still be read from the sockets.
func (s *Sockets) Release() (err error) {
	s.released.Do(func() {
		if s.redirect != nil {
			err = s.redirect.Close()
		}
	})
	return err
}

// Close releases all resources in the sandbox. It is safe to call even if the server has already closed the sockets.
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

// Keys in the socket map.
const (
	udpSocket = iota
	tcpSocket
	socketCount
)

// attach is a variable so that tests can simulate older kernels.
var attach = attachProgram

// attachProgram attaches an sk_lookup program to the sockets' namespace. The program selects the socket for packets
// that are addressed to Docker's resolver, after all NAT and firewall rules have run. It requires Linux 5.9 or later,
// and is detached when this process exits. The returned link holds the program and the map. The caller must keep a
// reference to it, because the library closes links when they are garbage collected.
func attachProgram(s *Sockets) (link.Link, error) {
	confinement.RaiseMemlock()

	stalls, err := watchdog()
	if err != nil {
		return nil, err
	}
	sockets, err := ebpf.NewMap(&ebpf.MapSpec{Type: ebpf.SockMap, KeySize: 4, ValueSize: 8, MaxEntries: socketCount})
	if err != nil {
		return nil, fmt.Errorf("create socket map: %w", err)
	}
	defer sockets.Close()
	if err := errors.Join(put(sockets, udpSocket, s.UDP), put(sockets, tcpSocket, s.TCP)); err != nil {
		return nil, fmt.Errorf("add sockets to socket map: %w", err)
	}
	code, err := ebpf.NewProgram(&ebpf.ProgramSpec{Type: ebpf.SkLookup, AttachType: ebpf.AttachSkLookup, License: "GPL", Instructions: lookupProgram(sockets.FD(), stalls.FD(), s.Ports)})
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
	return control(socket, func(fd uintptr) error { return sockets.Put(key, uint64(fd)) })
}

func makeTransparent(socket syscall.Conn) error {
	return control(socket, func(fd uintptr) error { return unix.SetsockoptInt(int(fd), unix.SOL_IP, unix.IP_TRANSPARENT, 1) })
}

// control calls fn with the file descriptor of a socket.
func control(socket syscall.Conn, fn func(fd uintptr) error) error {
	raw, err := socket.SyscallConn()
	if err != nil {
		return err
	}
	var failed error
	err = raw.Control(func(fd uintptr) { failed = fn(fd) })
	return errors.Join(err, failed)
}

// lookupProgram returns the BPF equivalent of this C code:
//
//	if (ctx->local_ip4 == dockerIP && ctx->remote_ip4 != pluginIP) {
//		if (ctx->protocol == IPPROTO_UDP ? ctx->local_port == udp : ctx->local_port == tcp)
//			assign the socket of the protocol, if it is still open and this process has not stalled
//	}
//	return SK_PASS;
func lookupProgram(sockets, watchdog int, docker Ports) asm.Instructions {
	const protocol, remoteIP4, localIP4, localPort = 12, 16, 40, 60 // offsets in struct bpf_sk_lookup
	const key = -4                                                  // stack offset
	ip := func(a [4]byte) int32 { return int32(binary.NativeEndian.Uint32(a[:])) }
	match := asm.Instructions{
		asm.Mov.Reg(asm.R6, asm.R1),
		asm.LoadMem(asm.R2, asm.R6, localIP4, asm.Word),
		asm.JNE.Imm(asm.R2, ip(dockerIP), "pass"),
		asm.LoadMem(asm.R2, asm.R6, remoteIP4, asm.Word),
		asm.JEq.Imm(asm.R2, ip(pluginIP), "pass"),
		asm.LoadMem(asm.R2, asm.R6, localPort, asm.Word),
		asm.LoadMem(asm.R3, asm.R6, protocol, asm.Word),
		asm.StoreImm(asm.R10, key, udpSocket, asm.Word),
		asm.JNE.Imm(asm.R3, unix.IPPROTO_UDP, "tcp"),
		asm.JEq.Imm(asm.R2, int32(docker.UDP), "ours"),
		asm.Ja.Label("pass"),
		asm.StoreImm(asm.R10, key, tcpSocket, asm.Word).WithSymbol("tcp"),
		asm.JNE.Imm(asm.R2, int32(docker.TCP), "pass"),
	}
	assign := asm.Instructions{
		asm.LoadMapPtr(asm.R1, sockets).WithSymbol("assign"),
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
	return slices.Concat(match, passIfStalled(watchdog), assign)
}
