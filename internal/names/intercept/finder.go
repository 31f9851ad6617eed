package intercept

import (
	"bufio"
	"bytes"
	"encoding/binary"
	"errors"
	"fmt"
	"io"
	"net/netip"
	"os"
	"slices"
	"strconv"
	"strings"

	"github.com/isthmus-net/isthmus/internal/sandbox"
)

// ErrNoResolver indicates that Docker's resolver is not listening in a sandbox, because it has not started yet or has
// stopped. In a container that opens and closes dozens of sockets, the kernel can also omit the resolver from one
// listing, so callers check again.
var ErrNoResolver = errors.New("the container has no Docker DNS resolver")

// Ports are the ephemeral ports on which Docker's resolver listens in a sandbox.
type Ports struct{ UDP, TCP uint16 }

// Find returns the ports of Docker's resolver in a sandbox. To poll repeatedly, use a Finder.
func Find(ns *os.File) (Ports, error) {
	f, err := NewFinder(ns)
	if err != nil {
		return Ports{}, err
	}
	defer f.Close()
	return f.Find()
}

// Finder polls for Docker's resolver in one sandbox. It enters the sandbox only once, because the open tables continue
// to list the sockets of that namespace.
type Finder struct {
	counters *os.File
	udp, tcp socketTable
}

// socketTable lists the sockets of one protocol in the namespace in which it was opened.
type socketTable interface {
	// ports returns the ports on which root listens at the address of Docker's resolver.
	ports() ([]uint16, error)
	Close() error
}

// The kernel's socket states.
const (
	stateUnconnected = 7
	stateListening   = 10
)

// NewFinder returns a Finder for a network namespace. The caller must close it.
func NewFinder(ns *os.File) (*Finder, error) {
	f := &Finder{}
	if err := sandbox.Enter(int(ns.Fd()), f.open); err != nil {
		return nil, errors.Join(fmt.Errorf("find Docker's resolver: %w", err), f.Close())
	}

	return f, nil
}

// open runs inside the namespace.
func (f *Finder) open() (err error) {
	if f.counters, err = os.Open("/proc/thread-self/net/sockstat"); err != nil {
		return err
	}
	if f.udp, err = openProcTable("udp", stateUnconnected); err != nil {
		return err
	}

	if hasDiag() {
		f.tcp, err = openDiagTable()
	} else {
		f.tcp, err = openProcTable("tcp", stateListening)
	}

	return err
}

// Find returns the ports of Docker's resolver, or ErrNoResolver. Docker opens the UDP socket first, and the TCP socket
// shortly after.
func (f *Finder) Find() (p Ports, err error) {
	if f.lacksUDPSockets() {
		return p, ErrNoResolver
	}

	if p.UDP, err = resolverPort(f.udp); err != nil {
		return p, err
	}

	p.TCP, err = resolverPort(f.tcp)

	return p, err
}

// lacksUDPSockets reports whether the sandbox is known to have no bound UDP socket. Its counter is much cheaper to read
// than its table, for which the kernel scans the sockets of all namespaces.
func (f *Finder) lacksUDPSockets() bool {
	var text [256]byte
	n, _ := f.counters.ReadAt(text[:], 0) // After an error, the table decides.

	return bytes.Contains(text[:n], []byte("\nUDP: inuse 0 "))
}

// Close releases the sandbox.
func (f *Finder) Close() (err error) {
	if f.counters != nil {
		err = f.counters.Close()
	}

	for _, table := range []socketTable{f.udp, f.tcp} {
		if table != nil {
			err = errors.Join(err, table.Close())
		}
	}

	return err
}

func resolverPort(table socketTable) (uint16, error) {
	ports, err := table.ports()

	// A table is not a snapshot. The kernel repeats a row if the container opens a socket between two reads.
	ports = slices.Compact(ports)

	switch {
	case err != nil:
		return 0, fmt.Errorf("find Docker's resolver: %w", err)
	case len(ports) == 0:
		return 0, ErrNoResolver
	case len(ports) > 1:
		return 0, fmt.Errorf("cannot identify Docker's resolver: several sockets owned by root listen on %s", netip.AddrFrom4(dockerIP))
	}

	return ports[0], nil
}

// procTable is a socket table in /proc (see proc_net_tcp in the kernel documentation). It shows addresses as numbers in
// host byte order.
type procTable struct {
	*os.File
	state string
}

func openProcTable(protocol string, state int) (socketTable, error) {
	file, err := os.Open("/proc/thread-self/net/" + protocol)
	if err != nil {
		return nil, err
	}

	return procTable{file, fmt.Sprintf("%02X", state)}, nil
}

func (t procTable) ports() (out []uint16, err error) {
	const local, status, user = 1, 3, 7

	// Each read resumes at a row number, so a row is omitted if an earlier socket closes between two reads. The scanner
	// requests a whole page, which holds the table of most containers.
	lines := bufio.NewScanner(io.NewSectionReader(t, 0, 1<<30))
	at := fmt.Sprintf("%08X:", binary.NativeEndian.Uint32(dockerIP[:]))

	for lines.Scan() {
		f := strings.Fields(lines.Text())
		if len(f) <= user || !strings.HasPrefix(f[local], at) || f[status] != t.state || f[user] != "0" {
			continue
		}

		port, err := strconv.ParseUint(f[local][len(at):], 16, 16)
		if err != nil {
			return nil, fmt.Errorf("parse %q: %w", lines.Text(), err)
		}

		out = append(out, uint16(port))
	}

	return out, lines.Err()
}
