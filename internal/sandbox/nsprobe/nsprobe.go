package nsprobe

import (
	"context"
	"fmt"
	"net"
	"net/netip"
	"os"
	"slices"
	"time"

	"github.com/miekg/dns"
	"github.com/vishvananda/netlink"
	"golang.org/x/sys/unix"

	"github.com/isthmus-net/isthmus/internal/ipconv"
	"github.com/isthmus-net/isthmus/internal/sandbox"
	"github.com/isthmus-net/isthmus/internal/sandbox/echo"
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
				if ipconv.Addr(a.IP) == from {
					v.Name, v.Up, v.MTU = l.Attrs().Name, l.Attrs().Flags&net.FlagUp != 0, l.Attrs().MTU
				}
			}
		}
		routes, err := in.RouteGet(to.AsSlice())
		if err == nil && len(routes) > 0 { // an error means that there is no route
			dev := byIndex[routes[0].LinkIndex]
			v.Dev, v.DevMTU, v.Via = dev.Name, dev.MTU, ipconv.Addr(routes[0].Gw)
		}
		return nil
	})
	if err != nil {
		return v, fmt.Errorf("inspect network namespace: %w", err)
	}
	return v, nil
}

// Source returns the source address that namespace ns chooses for packets to an address.
func Source(ns *os.File, to netip.Addr) (netip.Addr, error) { return MarkedSource(ns, to, 0) }

// MarkedSource is like Source for packets with a firewall mark.
func MarkedSource(ns *os.File, to netip.Addr, mark uint32) (from netip.Addr, err error) {
	err = sandbox.Enter(int(ns.Fd()), func() error {
		routes, err := netlink.RouteGetWithOptions(to.AsSlice(), &netlink.RouteGetOptions{Mark: mark})
		if err == nil && len(routes) > 0 {
			from = ipconv.Addr(routes[0].Src)
		}
		return err
	})
	return from, err
}

// retryInterval is how long Ping waits for a reply before it resends a request.
const retryInterval = 500 * time.Millisecond

// Ping sends ICMP echo requests to an address, one for each of the given IP packet sizes, with fragmentation disabled.
// It returns the round-trip time for each size, or 0 if no reply arrived in time. ctx must have a deadline.
func Ping(ctx context.Context, ns *os.File, to netip.Addr, sizes ...int) ([]time.Duration, error) {
	session, err := openEcho(ns, to, sizes)
	if err != nil {
		return make([]time.Duration, len(sizes)), err
	}
	defer session.Close()
	defer context.AfterFunc(ctx, func() { _ = session.Close() })()

	for range 3 {
		session.Exchange(0, len(sizes), retryInterval)
	}

	return session.Took, nil
}

func openEcho(ns *os.File, to netip.Addr, sizes []int) (*echo.Session, error) {
	var requests []echo.Request
	for _, size := range sizes {
		requests = append(requests, echo.Request{Dst: to, Data: echo.Padding(to, size)})
	}

	session, err := echo.Open(int(ns.Fd()), requests)
	if err != nil {
		return nil, fmt.Errorf("ping %s: %w", to, err)
	}

	return session, nil
}

// CountLost sends n small echo requests to an address without retries, and returns how many of them are still
// unanswered after wait.
func CountLost(ctx context.Context, ns *os.File, to netip.Addr, n int, wait time.Duration) (lost int, err error) {
	session, err := openEcho(ns, to, slices.Repeat([]int{64}, n))
	if err != nil {
		return 0, err
	}
	defer session.Close()
	defer context.AfterFunc(ctx, func() { _ = session.Close() })()

	const atOnce, pause = 10, 20 * time.Millisecond // pace the requests so that no queue overflows
	for first := 0; first < n; first += atOnce {
		session.Exchange(first, min(first+atOnce, n), pause)
	}

	return session.Exchange(n, n, wait), ctx.Err()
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
			out = append(out, ipconv.Addr(r.A))
		case *dns.AAAA:
			out = append(out, ipconv.Addr(r.AAAA))
		}
	}
	return out, nil
}
