package transport

import (
	"bufio"
	"bytes"
	"context"
	"errors"
	"fmt"
	"iter"
	"net"
	"net/netip"
	"os"
	"slices"
	"strconv"
	"strings"
	"sync"
	"unicode"

	"github.com/isthmus-net/isthmus/internal/hostfs"
)

// Resolve turns host[:port] entries into addresses. A host is a name, an IPv4
// or an IPv6 address; an IPv6 address needs brackets only before a port. A
// name stands for all its A and AAAA records. The default port is used where
// an entry has none.
//
// What can be resolved is returned, without duplicates and in the order of the
// entries, together with an error that names each entry that could not. Names
// are looked up at the same time, bounded by ctx.
func Resolve(ctx context.Context, entries []string, port uint16) ([]netip.AddrPort, error) {
	return hostNames.resolveAll(ctx, entries, port)
}

// CheckEntry says why an entry can never be resolved.
func CheckEntry(entry string) error {
	_, _, err := splitEntry(entry, 0)
	return err
}

func (n names) resolveAll(ctx context.Context, entries []string, port uint16) ([]netip.AddrPort, error) {
	found := make([][]netip.AddrPort, len(entries))
	errs := make([]error, len(entries))
	var wg sync.WaitGroup
	for i, entry := range entries {
		entry = strings.TrimSpace(entry)
		if entry == "" {
			continue
		}
		wg.Go(func() {
			var err error
			if found[i], err = n.resolve(ctx, entry, port); err != nil {
				errs[i] = fmt.Errorf("resolve %q: %w", entry, err)
			}
		})
	}
	wg.Wait()

	var out []netip.AddrPort
	seen := map[netip.AddrPort]bool{}
	for _, addrs := range found {
		for _, a := range addrs {
			if !seen[a] {
				seen[a] = true
				out = append(out, a)
			}
		}
	}
	return out, errors.Join(errs...)
}

func (n names) resolve(ctx context.Context, entry string, port uint16) ([]netip.AddrPort, error) {
	host, port, err := splitEntry(entry, port)
	if err != nil {
		return nil, err
	}
	if addr, err := netip.ParseAddr(host); err == nil {
		return []netip.AddrPort{netip.AddrPortFrom(addr.Unmap(), port)}, nil
	}
	addrs, err := n.lookup(ctx, host)
	if err != nil {
		return nil, err
	}
	var out []netip.AddrPort
	for _, a := range addrs {
		out = append(out, netip.AddrPortFrom(a.Unmap(), port))
	}
	return out, nil
}

// splitEntry parts host[:port]. More than one colon without brackets is a bare
// IPv6 address.
func splitEntry(entry string, port uint16) (string, uint16, error) {
	host := entry
	if strings.HasPrefix(entry, "[") || strings.Count(entry, ":") == 1 {
		if h, ok := strings.CutPrefix(entry, "["); ok && strings.HasSuffix(h, "]") {
			host = strings.TrimSuffix(h, "]")
		} else {
			h, p, err := net.SplitHostPort(entry)
			if err != nil {
				return "", 0, errors.New("expected host, host:port or [IPv6]:port")
			}
			n, err := strconv.ParseUint(p, 10, 16)
			if err != nil || n == 0 {
				return "", 0, fmt.Errorf("port %q: expected a number from 1 to 65535", p)
			}
			host, port = h, uint16(n)
		}
		if strings.Contains(host, ":") {
			if _, err := netip.ParseAddr(host); err != nil {
				return "", 0, errors.New("the brackets do not contain an IPv6 address")
			}
		}
	} else if strings.Contains(entry, ":") {
		if _, err := netip.ParseAddr(entry); err != nil {
			return "", 0, errors.New("expected host, host:port or [IPv6]:port")
		}
	}
	if host == "" {
		return "", 0, errors.New("no host before the port")
	}
	if _, err := netip.ParseAddr(host); err != nil && !isName(host) {
		return "", 0, fmt.Errorf("%q is neither an address nor a host name", host)
	}
	return host, port, nil
}

// isName reports whether a host may be called so. Only digits and dots are an
// address that is wrong.
func isName(host string) bool {
	digits := true
	for _, c := range host {
		switch {
		case c == '.' || c >= '0' && c <= '9':
		case c == '-' || c == '_' || unicode.IsLetter(c):
			digits = false
		default:
			return false
		}
	}
	return !digits
}

// names looks up hosts as the machine does now.
//
// Docker gives a managed plugin /etc/hosts and /etc/resolv.conf as mounts of single
// files. Editors and DHCP clients put a new file in the place of the old one, and
// such a mount keeps the old. The mounted directory etc has the new files. A plain
// install has no such directory, and needs none.
type names struct {
	root string                                                              // contains etc
	dial func(ctx context.Context, network, server string) (net.Conn, error) // to a DNS server
}

var hostNames = names{root: hostfs.Root, dial: new(net.Dialer).DialContext}

func (n names) lookup(ctx context.Context, host string) ([]netip.Addr, error) {
	if found := n.inHosts(host); len(found) > 0 {
		return found, nil
	}
	found, err := n.resolver().LookupNetIP(ctx, "ip", host)
	if e := (*net.DNSError)(nil); errors.As(err, &e) {
		// Neither wraps e: callers would take its timeout for that of a host.
		switch {
		case e.IsNotFound:
			err = errors.New("no such name; correct it, or add it to DNS or /etc/hosts")
		case e.IsTimeout, strings.HasSuffix(e.Err, "connection refused"):
			err = errors.New("no DNS server answers; correct /etc/resolv.conf, or use an address instead of the name")
		}
	}
	return found, err
}

// resolver asks the present DNS servers. Go's own resolver knows the old ones, which
// count as long as they are among the present.
func (n names) resolver() *net.Resolver {
	var servers []string
	for f := range n.lines("resolv.conf", "#;") {
		if f[0] == "nameserver" {
			servers = append(servers, net.JoinHostPort(f[1], "53"))
		}
	}
	if len(servers) == 0 {
		return net.DefaultResolver
	}
	return &net.Resolver{PreferGo: true, Dial: func(ctx context.Context, network, server string) (net.Conn, error) {
		if !slices.Contains(servers, server) {
			server = servers[0]
		}
		return n.dial(ctx, network, server)
	}}
}

func (n names) inHosts(host string) (found []netip.Addr) {
	for f := range n.lines("hosts", "#") {
		a, err := netip.ParseAddr(f[0])
		if err == nil && slices.ContainsFunc(f[1:], func(name string) bool { return strings.EqualFold(name, strings.TrimSuffix(host, ".")) }) {
			found = append(found, a)
		}
	}
	return found
}

// lines splits the lines of a file into words, without comments and without lines
// of less than two words.
func (n names) lines(file, comment string) iter.Seq[[]string] {
	return func(yield func([]string) bool) {
		b, _ := os.ReadFile(hostfs.Path(n.root, "/etc/"+file)) // it may be a link that leads nowhere here
		for s := bufio.NewScanner(bytes.NewReader(b)); s.Scan(); {
			line := s.Text()
			if i := strings.IndexAny(line, comment); i >= 0 {
				line = line[:i]
			}
			if f := strings.Fields(line); len(f) > 1 && !yield(f) {
				return
			}
		}
	}
}
