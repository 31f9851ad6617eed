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

// Resolve resolves host[:port] entries to addresses. A host is a name, an IPv4 address or an IPv6 address. An IPv6
// address needs brackets only if a port follows. A name resolves to all of its A and AAAA records. Entries without a
// port use the given default port.
//
// Resolve returns the addresses that it could resolve, in the order of the entries and without duplicates, along with
// an error that lists every entry that failed. Names are looked up concurrently until ctx is canceled.
func Resolve(ctx context.Context, entries []string, port uint16) ([]netip.AddrPort, error) {
	return defaultResolver.resolveAll(ctx, entries, port)
}

// CheckEntry returns an error if an entry for Resolve is malformed.
func CheckEntry(entry string) error {
	_, _, err := splitEntry(entry, 0)
	return err
}

func (n hostResolver) resolveAll(ctx context.Context, entries []string, port uint16) ([]netip.AddrPort, error) {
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

func (n hostResolver) resolve(ctx context.Context, entry string, port uint16) ([]netip.AddrPort, error) {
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

// splitEntry splits host[:port]. An entry with several colons and no brackets is an IPv6 address without a port.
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

// isName reports whether host is a valid host name. A string of only digits and dots is treated as a malformed address
// instead.
func isName(host string) bool {
	digits := true
	for _, c := range host {
		switch {
		case c == '.', '0' <= c && c <= '9':
		case c == '-' || c == '_' || unicode.IsLetter(c):
			digits = false
		default:
			return false
		}
	}
	return !digits
}

// hostResolver resolves names with the host's current DNS configuration.
//
// Docker bind-mounts /etc/hosts and /etc/resolv.conf into a managed plugin as individual files. Editors and DHCP
// clients replace these files, but a file bind mount keeps showing the old version. The mount of the host's /etc
// directory shows the current files. A plugin that runs directly on the host has no such mount, and does not need it.
type hostResolver struct {
	root string                                                              // the directory that contains etc
	dial func(ctx context.Context, network, server string) (net.Conn, error) // connects to a DNS server
}

var defaultResolver = hostResolver{root: hostfs.Root, dial: new(net.Dialer).DialContext}

func (n hostResolver) lookup(ctx context.Context, host string) ([]netip.Addr, error) {
	if found := n.inHosts(host); len(found) > 0 {
		return found, nil
	}
	found, err := n.resolver().LookupNetIP(ctx, "ip", host)
	if e := (*net.DNSError)(nil); errors.As(err, &e) {
		// Do not wrap e, because callers would mistake its timeout for an unresponsive host.
		switch {
		case e.IsNotFound:
			err = errors.New("no such name; correct it, or add it to DNS or /etc/hosts")
		case e.IsTimeout, strings.HasSuffix(e.Err, "connection refused"):
			err = errors.New("no DNS server answers; correct /etc/resolv.conf, or use an address instead of the name")
		}
	}
	return found, err
}

// resolver returns a resolver that queries the current DNS servers. Go's resolver picks a server from the old
// resolv.conf, which is used only if it is still listed in the current file.
func (n hostResolver) resolver() *net.Resolver {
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

func (n hostResolver) inHosts(host string) (found []netip.Addr) {
	for f := range n.lines("hosts", "#") {
		a, err := netip.ParseAddr(f[0])
		if err == nil && slices.ContainsFunc(f[1:], func(name string) bool { return strings.EqualFold(name, strings.TrimSuffix(host, ".")) }) {
			found = append(found, a)
		}
	}
	return found
}

// lines returns the fields of each line of a file in /etc. It skips comments, and lines with fewer than two fields.
func (n hostResolver) lines(file, comment string) iter.Seq[[]string] {
	return func(yield func([]string) bool) {
		b, _ := os.ReadFile(hostfs.Path(n.root, "/etc/"+file)) // the file may be a symlink whose target is not mounted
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
