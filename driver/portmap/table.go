package portmap

import (
	"errors"
	"fmt"
	"maps"
	"net/netip"
	"slices"
	"sync"

	"golang.org/x/sys/unix"

	"github.com/isthmus-net/isthmus/driver/kernel"
)

// Table reserves the published ports of the host. Each port has a socket that is bound but never read, so that no other
// program can bind the port. The sockets are closed when the process exits, and the next process binds them again from
// the stored state.
//
// A Table is safe for concurrent use. The zero value is an empty table.
type Table struct {
	mu     sync.Mutex
	bound  map[string][]binding // keyed by owner
	byPort portIndex            // the same bindings, keyed by host port
	closed bool
}

// binding is a published port and the socket that reserves it.
type binding struct {
	kernel.PublishedPort
	socket socket
	owner  string
}

// portIndex indexes bindings by host port, because one container may publish tens of thousands of ports.
type portIndex map[uint16][]binding

func (x portIndex) add(h binding) { x[h.Host.Port()] = append(x[h.Host.Port()], h) }

func (x portIndex) remove(h binding) {
	port := h.Host.Port()
	if x[port] = slices.DeleteFunc(x[port], func(other binding) bool { return other == h }); len(x[port]) == 0 {
		delete(x, port)
	}
}

// Reserve replaces the ports of owner with the requested ports. It either reserves all of them or changes nothing.
// addrs contains the container's addresses, at most one per family. A request without a host address is bound in each
// family that both the container and the host support.
//
// Reserve returns the sorted ports to publish. To get the same ports after a restart, pass that result as before.
func (t *Table) Reserve(owner string, requests []Request, addrs []netip.Addr, before []kernel.PublishedPort) ([]kernel.PublishedPort, error) {
	t.mu.Lock()
	defer t.mu.Unlock()
	if t.closed {
		return nil, errors.New("isthmus is restarting")
	}
	previous := map[uint16][]kernel.PublishedPort{} // keyed by container port
	for _, b := range before {
		previous[b.To.Port()] = append(previous[b.To.Port()], b)
	}
	pending := portIndex{}
	var fresh, all []binding
	for _, w := range requests {
		got, err := t.bindRequest(owner, w, addrs, previous[w.Port], pending)
		for _, h := range got {
			all = append(all, h)
			pending.add(h)
			if !t.owns(h) {
				fresh = append(fresh, h)
			}
		}
		if err != nil {
			release(fresh)
			return nil, fmt.Errorf("publish %s: %w", w, err)
		}
	}
	t.replace(owner, all)
	out := make([]kernel.PublishedPort, 0, len(all))
	for _, h := range all {
		out = append(out, h.PublishedPort)
	}
	slices.SortFunc(out, func(a, b kernel.PublishedPort) int { return kernel.CompareKeys(a.Key(), b.Key()) })
	return out, nil
}

// Rebind replaces the ports of owner with the ports that it reserved earlier, in this or a previous process. lost
// contains the error for each port that is no longer available.
func (t *Table) Rebind(owner string, before []kernel.PublishedPort) (lost map[kernel.PublishedPort]error) {
	t.mu.Lock()
	defer t.mu.Unlock()
	if t.closed {
		return nil
	}
	have := map[kernel.PublishedPort]socket{}
	for _, h := range t.bound[owner] {
		have[h.PublishedPort] = h.socket
	}
	lost = map[kernel.PublishedPort]error{}
	var all []binding
	for _, b := range before {
		s, ok := have[b]
		if !ok {
			var err error
			if s, err = t.socketFor(owner, b, nil); err != nil {
				lost[b] = err
				continue
			}
		}
		all = append(all, binding{b, s, owner})
	}
	t.replace(owner, all)
	return lost
}

// Release releases all ports of owner.
func (t *Table) Release(owner string) {
	t.mu.Lock()
	defer t.mu.Unlock()
	t.replace(owner, nil)
}

// Owners returns the sorted list of owners that have reserved ports.
func (t *Table) Owners() []string {
	t.mu.Lock()
	defer t.mu.Unlock()
	return slices.Sorted(maps.Keys(t.bound))
}

// Close releases all ports. After Close, Reserve and Rebind bind no ports.
func (t *Table) Close() {
	t.mu.Lock()
	defer t.mu.Unlock()
	for _, held := range t.bound {
		release(held)
	}
	t.bound, t.byPort, t.closed = nil, nil, true
}

// bindRequest binds the port for one request in one or both address families. pending contains the bindings for the
// earlier requests in the same Reserve call.
func (t *Table) bindRequest(owner string, w Request, addrs []netip.Addr, before []kernel.PublishedPort, pending portIndex) ([]binding, error) {
	pairs, err := addressPairs(w, addrs)
	if err != nil {
		return nil, err
	}
	var first error
	for _, port := range w.candidates(pairs, before) {
		got, err := t.bindPort(owner, port, pairs, pending)
		if err == nil {
			return got, nil
		}
		if first == nil {
			first = err
		}
	}
	if w.First != w.Last {
		return nil, fmt.Errorf("no port in the range is free; error for the first port: %w", first)
	}
	return nil, first
}

// bindPort binds one port number on all given host addresses. It skips IPv6 if the host does not support it, unless the
// request specifies an IPv6 address.
func (t *Table) bindPort(owner string, port uint16, pairs []kernel.PublishedPort, pending portIndex) (out []binding, err error) {
	defer func() {
		if err != nil {
			release(slices.DeleteFunc(out, t.owns))
			out = nil
		}
	}()
	for _, e := range pairs {
		e.Host = netip.AddrPortFrom(e.Host.Addr(), port)
		s, err := t.socketFor(owner, e, pending)
		if errors.Is(err, errNoIPv6) && e.Host.Addr().IsUnspecified() && len(pairs) > 1 {
			continue
		}
		if err != nil {
			return out, err
		}
		if port == 0 {
			port = s.port()
			e.Host = netip.AddrPortFrom(e.Host.Addr(), port)
		}
		out = append(out, binding{e, s, owner})
	}
	return out, nil
}

// socketFor returns a socket for the host port of e. It reuses the owner's socket if the owner has already reserved the
// port.
func (t *Table) socketFor(owner string, e kernel.PublishedPort, pending portIndex) (socket, error) {
	for _, h := range pending[e.Host.Port()] {
		if overlaps(h.PublishedPort, e) {
			return nil, fmt.Errorf("%s is published twice, for container ports %d and %d", e.Host, h.To.Port(), e.To.Port())
		}
	}
	for _, h := range t.byPort[e.Host.Port()] {
		switch {
		case h.owner == owner && h.Proto == e.Proto && h.Host == e.Host:
			return h.socket, nil
		case h.owner != owner && overlaps(h.PublishedPort, e):
			return nil, fmt.Errorf("%s is already published for container endpoint %s on %s; choose another host port, or stop that container", e.Host, h.owner, h.To.Addr())
		}
	}
	s, err := bind(e.Proto, e.Host)
	if errors.Is(err, errPortInUse) {
		return nil, fmt.Errorf("%s is in use %s; choose another host port, or stop that program", e.Host, DescribeOwner(e.Proto, e.Host))
	}
	return s, err
}

// overlaps reports whether two published ports conflict, so that they cannot both be bound.
func overlaps(a, b kernel.PublishedPort) bool {
	return a.Proto == b.Proto && a.Host.Port() == b.Host.Port() && a.Host.Port() != 0 && a.Host.Addr().Is4() == b.Host.Addr().Is4() &&
		(a.Host.Addr() == b.Host.Addr() || a.Host.Addr().IsUnspecified() || b.Host.Addr().IsUnspecified())
}

// owns reports whether the table already contains the socket of h.
func (t *Table) owns(h binding) bool {
	return slices.ContainsFunc(t.byPort[h.Host.Port()], func(held binding) bool { return held.owner == h.owner && held.socket == h.socket })
}

// replace sets the bindings of owner and closes the sockets of its other bindings.
func (t *Table) replace(owner string, all []binding) {
	if t.bound == nil {
		t.bound, t.byPort = map[string][]binding{}, portIndex{}
	}
	for _, h := range t.bound[owner] {
		t.byPort.remove(h)
	}
	kept := map[socket]bool{}
	for _, h := range all {
		t.byPort.add(h)
		kept[h.socket] = true
	}
	release(slices.DeleteFunc(t.bound[owner], func(h binding) bool { return kept[h.socket] }))
	t.bound[owner] = all
	if len(all) == 0 {
		delete(t.bound, owner)
	}
}

func release(list []binding) {
	for _, h := range list {
		h.socket.Close()
	}
}

// socket reserves a port so that other programs cannot bind it.
type socket interface {
	port() uint16
	Close()
}

var (
	errPortInUse = errors.New("port is in use")
	errNoIPv6    = errors.New("IPv6 is not available on this host")
)

// bind binds a host port in the network namespace of the calling process. If the port is 0, the kernel chooses one. The
// socket never accepts connections. bind returns errPortInUse if another program has bound the port.
func bind(proto string, at netip.AddrPort) (socket, error) {
	f, err := openSocket(proto, at, false)
	if proto == "tcp" && errors.Is(err, unix.EADDRINUSE) {
		// Closed connections may still occupy the port in TIME_WAIT. SO_REUSEADDR ignores them but still conflicts with
		// a listening program. The socket then has to listen, which prevents other sockets from binding the port.
		f, err = openSocket(proto, at, true)
	}
	switch {
	case err == nil:
		return f, nil
	case errors.Is(err, unix.EADDRINUSE):
		return nil, errPortInUse
	case errors.Is(err, unix.EAFNOSUPPORT), errors.Is(err, unix.EADDRNOTAVAIL) && at.Addr() == netip.IPv6Unspecified():
		return nil, errNoIPv6
	case errors.Is(err, unix.EADDRNOTAVAIL):
		return nil, fmt.Errorf("%s is not an address of this host", at.Addr())
	case errors.Is(err, unix.EPROTONOSUPPORT) && proto == "sctp":
		if at.Port() == 0 {
			return nil, errors.New("the kernel has no SCTP support and cannot choose a port; specify a host port")
		}
		return unbound(at.Port()), nil
	}
	return nil, fmt.Errorf("bind %s %s: %w", proto, at, err)
}

func openSocket(proto string, at netip.AddrPort, listen bool) (fd, error) {
	family, typ, number := unix.AF_INET, unix.SOCK_STREAM, unix.IPPROTO_TCP
	switch proto {
	case "udp":
		typ, number = unix.SOCK_DGRAM, unix.IPPROTO_UDP
	case "sctp":
		number = unix.IPPROTO_SCTP
	}
	var name unix.Sockaddr = &unix.SockaddrInet4{Port: int(at.Port()), Addr: [4]byte(at.Addr().AsSlice())}
	if at.Addr().Is6() {
		family, name = unix.AF_INET6, &unix.SockaddrInet6{Port: int(at.Port()), Addr: at.Addr().As16()}
	}
	n, err := unix.Socket(family, typ|unix.SOCK_CLOEXEC, number)
	if err != nil {
		return 0, err
	}
	if family == unix.AF_INET6 {
		err = unix.SetsockoptInt(n, unix.IPPROTO_IPV6, unix.IPV6_V6ONLY, 1)
	}
	if err == nil && listen {
		err = unix.SetsockoptInt(n, unix.SOL_SOCKET, unix.SO_REUSEADDR, 1)
	}
	if err == nil && typ == unix.SOCK_DGRAM {
		_ = unix.SetsockoptInt(n, unix.SOL_SOCKET, unix.SO_RCVBUF, 0) // use the minimum, because the socket is never read
	}
	if err == nil {
		err = unix.Bind(n, name)
	}
	if err == nil && listen {
		err = unix.Listen(n, 0)
	}
	if err != nil {
		_ = unix.Close(n)
		return 0, err
	}
	return fd(n), nil
}

// fd is the file descriptor of a bound socket.
type fd int

func (f fd) port() uint16 {
	at, err := unix.Getsockname(int(f))
	if err != nil {
		return 0
	}
	switch at := at.(type) {
	case *unix.SockaddrInet4:
		return uint16(at.Port)
	case *unix.SockaddrInet6:
		return uint16(at.Port)
	}
	return 0
}

func (f fd) Close() { _ = unix.Close(int(f)) }

// unbound is a placeholder for an SCTP port on a kernel without SCTP support. No program can bind such a port, but the
// kernel still forwards its packets.
type unbound uint16

func (n unbound) port() uint16 { return uint16(n) }

func (n unbound) Close() {}
