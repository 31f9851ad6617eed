package nsprobe

import (
	"bufio"
	"encoding/binary"
	"encoding/hex"
	"fmt"
	"net/netip"
	"os"
	"slices"
	"strconv"
	"strings"

	"golang.org/x/sys/unix"

	"github.com/isthmus-net/isthmus/internal/sandbox"
)

// Socket is a TCP or UDP socket.
type Socket struct {
	Local, Remote netip.AddrPort
	IsConnecting  bool // a TCP socket that waits for the answer to its SYN
}

// IsListening reports whether the socket accepts packets from other namespaces without being connected.
func (s Socket) IsListening() bool { return s.Remote.Port() == 0 && !s.Local.Addr().IsLoopback() }

// Listens reports whether a program in namespace ns listens on a TCP or UDP port, or on any port if port is 0. Sockets
// that are bound only to a loopback address do not count.
func Listens(ns *os.File, proto string, port uint16) (found bool, err error) {
	if proto != "tcp" && proto != "udp" {
		return false, fmt.Errorf("cannot list listening sockets for protocol %s", proto)
	}

	matches := func(s Socket) bool { return s.IsListening() && (port == 0 || s.Local.Port() == port) }

	err = sandbox.Enter(int(ns.Fd()), func() error {
		sockets, err := Sockets(proto, 0)
		found = slices.ContainsFunc(sockets, matches)

		return err
	})

	return found, err
}

// Sockets returns the "tcp" or "udp" sockets in the namespace of the calling thread. For each address family, it returns
// at most maxConnections of the TCP connections, which the kernel lists after the listening sockets.
func Sockets(proto string, maxConnections int) ([]Socket, error) {
	if proto == "tcp" {
		if sockets, err := diagTCP(maxConnections); err == nil {
			return sockets, nil
		}
	}

	return readSockets(proto, maxConnections)
}

// readSockets reads the sockets from /proc.
func readSockets(proto string, maxConnections int) (out []Socket, err error) {
	for _, name := range []string{proto, proto + "6"} {
		f, err := os.Open("/proc/thread-self/net/" + name)
		if os.IsNotExist(err) { // IPv6 is disabled.
			continue
		}
		if err != nil {
			return nil, err
		}
		defer f.Close()

		connections := 0
		for lines := bufio.NewScanner(f); lines.Scan(); {
			s, ok := parseSocket(lines.Text())
			if proto == "tcp" && s.Remote.Port() != 0 {
				connections++
			}
			if connections > maxConnections {
				break
			}
			if ok {
				out = append(out, s)
			}
		}
	}

	return out, nil
}

// parseSocket parses a line such as "0: 00000000:1F90 00000000:0000 0A ...". See get_tcp4_sock in net/ipv4/tcp_ipv4.c.
func parseSocket(line string) (Socket, bool) {
	words := strings.Fields(line)
	if len(words) < 4 {
		return Socket{}, false
	}

	state, _ := strconv.ParseUint(words[3], 16, 8)
	s := Socket{Local: parseEnd(words[1]), Remote: parseEnd(words[2]), IsConnecting: state == unix.BPF_TCP_SYN_SENT}

	return s, s.Local.IsValid() && s.Remote.IsValid()
}

// parseEnd parses an address and a port. The kernel prints the address as 32-bit numbers in the byte order of the host.
func parseEnd(text string) netip.AddrPort {
	addrDigits, portDigits, _ := strings.Cut(text, ":")
	numbers, _ := hex.DecodeString(addrDigits)
	port, _ := strconv.ParseUint(portDigits, 16, 16)

	var bytes []byte
	for ; len(numbers) >= 4; numbers = numbers[4:] {
		bytes = binary.NativeEndian.AppendUint32(bytes, binary.BigEndian.Uint32(numbers))
	}

	addr, _ := netip.AddrFromSlice(bytes)

	return netip.AddrPortFrom(addr.Unmap(), uint16(port))
}
