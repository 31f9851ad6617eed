package nsprobe

import (
	"bufio"
	"context"
	"errors"
	"fmt"
	"math/rand/v2"
	"net"
	"net/netip"
	"os"
	"strconv"
	"strings"
	"syscall"
	"time"

	"github.com/miekg/dns"
	"github.com/vishvananda/netlink"
	"golang.org/x/net/icmp"
	"golang.org/x/net/ipv4"
	"golang.org/x/net/ipv6"
	"golang.org/x/sys/unix"

	"github.com/isthmus-net/isthmus/internal/sandbox"
)

// View describes the interfaces and the route that a namespace uses for packets from one of its addresses to a
// destination.
type View struct {
	Name   string // interface that has the source address; empty if none does
	Up     bool
	MTU    int
	Dev    string     // outgoing interface; empty if there is no route
	Via    netip.Addr // gateway of the route
	DevMTU int        // MTU of Dev
}

// Inspect returns the View for packets from one address to another in namespace ns.
func Inspect(ns *os.File, from, to netip.Addr) (v View, err error) {
	err = sandbox.Enter(int(ns.Fd()), func() error {
		in, err := netlink.NewHandle(unix.NETLINK_ROUTE)
		if err != nil {
			return err
		}
		defer in.Close()
		links, err := in.LinkList()
		if err != nil {
			return err
		}
		byIndex := map[int]netlink.LinkAttrs{}
		for _, l := range links {
			byIndex[l.Attrs().Index] = *l.Attrs()
			addrs, err := in.AddrList(l, netlink.FAMILY_ALL)
			if err != nil {
				return err
			}
			for _, a := range addrs {
				if addrOf(a.IP) == from {
					v.Name, v.Up, v.MTU = l.Attrs().Name, l.Attrs().Flags&net.FlagUp != 0, l.Attrs().MTU
				}
			}
		}
		routes, err := in.RouteGet(to.AsSlice())
		if err == nil && len(routes) > 0 { // an error means that there is no route
			dev := byIndex[routes[0].LinkIndex]
			v.Dev, v.DevMTU, v.Via = dev.Name, dev.MTU, addrOf(routes[0].Gw)
		}
		return nil
	})
	if err != nil {
		return v, fmt.Errorf("inspect network namespace: %w", err)
	}
	return v, nil
}

// Source returns the source address that namespace ns chooses for packets to an address.
func Source(ns *os.File, to netip.Addr) (from netip.Addr, err error) {
	err = sandbox.Enter(int(ns.Fd()), func() error {
		routes, err := netlink.RouteGet(to.AsSlice())
		if err == nil && len(routes) > 0 {
			from = addrOf(routes[0].Src)
		}
		return err
	})
	return from, err
}

func addrOf(ip net.IP) netip.Addr {
	a, _ := netip.AddrFromSlice(ip)
	return a.Unmap()
}

// retryInterval is how long Ping waits for a reply before it resends a request.
const retryInterval = 500 * time.Millisecond

// Ping sends ICMP echo requests to an address, one for each of the given IP packet sizes, with fragmentation disabled.
// It returns the round-trip time for each size, or 0 if no reply arrived in time. ctx must have a deadline.
func Ping(ctx context.Context, ns *os.File, to netip.Addr, sizes ...int) ([]time.Duration, error) {
	took := make([]time.Duration, len(sizes))
	family := familyOf(to)
	conn, err := family.open(ctx, ns)
	if err != nil {
		return took, fmt.Errorf("ping %s: %w", to, err)
	}
	defer conn.Close()
	defer context.AfterFunc(ctx, func() { _ = conn.SetDeadline(time.Now()) })()
	id, sent := rand.IntN(1<<16), time.Now()
	for round := 0; ctx.Err() == nil && round < 3; round++ {
		for i, size := range sizes {
			if took[i] == 0 {
				family.send(conn, to, id, i, size)
			}
		}
		if family.receive(conn, to, id, sent, time.Now().Add(retryInterval), took) {
			break
		}
	}
	return took, nil
}

// CountLost sends n small echo requests to an address without retries, and returns how many of them are still
// unanswered after wait.
func CountLost(ctx context.Context, ns *os.File, to netip.Addr, n int, wait time.Duration) (lost int, err error) {
	family := familyOf(to)
	conn, err := family.open(ctx, ns)
	if err != nil {
		return 0, fmt.Errorf("ping %s: %w", to, err)
	}
	defer conn.Close()
	const atOnce, pause = 10, 20 * time.Millisecond // pace the requests so that no queue overflows, including the socket's
	id, sent, took := rand.IntN(1<<16), time.Now(), make([]time.Duration, n)
	for i := 0; i < n && ctx.Err() == nil; i++ {
		family.send(conn, to, id, i, 64)
		if (i+1)%atOnce == 0 {
			family.receive(conn, to, id, sent, time.Now().Add(pause), took[:i+1])
		}
	}
	family.receive(conn, to, id, sent, time.Now().Add(wait), took)
	for _, t := range took {
		if t == 0 {
			lost++
		}
	}
	return lost, ctx.Err()
}

// open opens an ICMP socket in namespace ns.
func (f family) open(ctx context.Context, ns *os.File) (conn net.PacketConn, err error) {
	err = sandbox.Enter(int(ns.Fd()), func() (err error) {
		conn, err = (&net.ListenConfig{Control: f.control}).ListenPacket(ctx, f.network, f.any)
		return err
	})
	return conn, err
}

// send sends an echo request in an IP packet of the given size. Errors are ignored, so a request that cannot be sent
// counts as lost.
func (f family) send(conn net.PacketConn, to netip.Addr, id, seq, size int) {
	m := icmp.Message{Type: f.request, Body: &icmp.Echo{ID: id, Seq: seq, Data: make([]byte, max(0, size-f.headers))}}
	if b, err := m.Marshal(nil); err == nil { // the kernel computes the ICMPv6 checksum
		_, _ = conn.WriteTo(b, &net.IPAddr{IP: to.AsSlice()})
	}
}

// family holds the parameters that differ between ICMP and ICMPv6.
type family struct {
	network, any   string
	protocol       int
	headers        int // combined size of the IP and ICMP headers in bytes
	request, reply icmp.Type
	control        func(_, _ string, c syscall.RawConn) error
}

func familyOf(a netip.Addr) family {
	if a.Is4() {
		return family{"ip4:icmp", "0.0.0.0", 1, 20 + 8, ipv4.ICMPTypeEcho, ipv4.ICMPTypeEchoReply, dontFragment(unix.IPPROTO_IP, unix.IP_MTU_DISCOVER, unix.IP_PMTUDISC_PROBE)}
	}
	return family{"ip6:ipv6-icmp", "::", 58, 40 + 8, ipv6.ICMPTypeEchoRequest, ipv6.ICMPTypeEchoReply, dontFragment(unix.IPPROTO_IPV6, unix.IPV6_MTU_DISCOVER, unix.IPV6_PMTUDISC_PROBE)}
}

// dontFragment returns a socket control function that sets the given option to disable fragmentation.
func dontFragment(level, option, value int) func(_, _ string, c syscall.RawConn) error {
	return func(_, _ string, c syscall.RawConn) error {
		var failed error
		err := c.Control(func(fd uintptr) { failed = unix.SetsockoptInt(int(fd), level, option, value) })
		return errors.Join(err, failed)
	}
}

// receive records the round-trip times of replies in took until all replies have arrived or the deadline until has
// passed. It reports whether all replies arrived.
func (f family) receive(conn net.PacketConn, to netip.Addr, id int, sent, until time.Time, took []time.Duration) (all bool) {
	_ = conn.SetReadDeadline(until)
	b := make([]byte, 1<<16)
	for {
		left := 0
		for _, t := range took {
			if t == 0 {
				left++
			}
		}
		if left == 0 {
			return true
		}
		n, from, err := conn.ReadFrom(b)
		if errors.Is(err, os.ErrDeadlineExceeded) || errors.Is(err, net.ErrClosed) {
			return false
		}
		if err != nil {
			continue // the error concerns a single request, such as "message too long"
		}
		m, err := icmp.ParseMessage(f.protocol, b[:n])
		if err != nil || m.Type != f.reply {
			continue
		}
		e, ok := m.Body.(*icmp.Echo)
		if ip, is := from.(*net.IPAddr); ok && is && e.ID == id && e.Seq < len(took) && addrOf(ip.IP) == to && took[e.Seq] == 0 {
			took[e.Seq] = max(1, time.Since(sent))
		}
	}
}

// Listens reports whether a program in namespace ns listens on a TCP or UDP port. Sockets that are bound only to the
// loopback address do not count.
func Listens(ns *os.File, proto string, port uint16) (found bool, err error) {
	// The states are TCP_LISTEN and, for an unconnected UDP socket, TCP_CLOSE (include/net/tcp_states.h).
	state := map[string]string{"tcp": "0A", "udp": "07"}[proto]
	if state == "" {
		return false, fmt.Errorf("cannot list listening sockets for protocol %s", proto)
	}
	err = sandbox.Enter(int(ns.Fd()), func() error {
		for _, name := range []string{proto, proto + "6"} {
			f, err := os.Open("/proc/thread-self/net/" + name)
			if os.IsNotExist(err) { // IPv6 is disabled
				continue
			}
			if err != nil {
				return err
			}
			defer f.Close()
			for lines := bufio.NewScanner(f); lines.Scan(); {
				found = found || listens(lines.Text(), state, port)
			}
		}
		return nil
	})
	return found, err
}

// listens reports whether a line such as "0: 00000000:1F90 00000000:0000 0A ..." describes a non-loopback socket with
// the given state and port. See get_tcp4_sock in net/ipv4/tcp_ipv4.c for the format.
func listens(line, state string, port uint16) bool {
	words := strings.Fields(line)
	if len(words) < 4 || words[3] != state {
		return false
	}
	addr, digits, _ := strings.Cut(words[1], ":")
	at, err := strconv.ParseUint(digits, 16, 16)
	loopback := addr == "0100007F" || addr == "00000000000000000000000001000000"
	return err == nil && uint16(at) == port && !loopback
}

// Resolver is the address of Docker's embedded DNS server inside containers (moby,
// daemon/libnetwork/sandbox_dns_unix.go).
const Resolver = "127.0.0.11:53"

// Resolve looks up a name with the DNS server in a container's namespace. It returns no addresses and no error if the
// name exists but has no address of the requested family.
func Resolve(ctx context.Context, ns *os.File, name string, v6 bool) (out []netip.Addr, err error) {
	var conn net.Conn
	err = sandbox.Enter(int(ns.Fd()), func() (err error) {
		conn, err = new(net.Dialer).DialContext(ctx, "udp", Resolver)
		return err
	})
	if err != nil {
		return nil, fmt.Errorf("resolve %s: %w", name, err)
	}
	defer conn.Close()
	kind := dns.TypeA
	if v6 {
		kind = dns.TypeAAAA
	}
	query := new(dns.Msg).SetQuestion(dns.Fqdn(name), kind)
	answer, _, err := new(dns.Client).ExchangeWithConnContext(ctx, query, &dns.Conn{Conn: conn})
	if err != nil {
		return nil, fmt.Errorf("resolve %s: %w", name, err)
	}
	if answer.Rcode != dns.RcodeSuccess {
		return nil, fmt.Errorf("the resolver returned %s", dns.RcodeToString[answer.Rcode])
	}
	for _, r := range answer.Answer {
		switch r := r.(type) {
		case *dns.A:
			out = append(out, addrOf(r.A))
		case *dns.AAAA:
			out = append(out, addrOf(r.AAAA))
		}
	}
	return out, nil
}
