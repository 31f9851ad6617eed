package transport

import (
	"context"
	"errors"
	"fmt"
	"net"
	"net/netip"
	"os"
	"path/filepath"
	"slices"
	"testing"
	"time"

	"golang.org/x/net/dns/dnsmessage"
)

// etcWith returns a host root whose files in /etc are absolute symbolic links, as configuration managers create them.
func etcWith(t *testing.T, files map[string]string) string {
	t.Helper()
	dir := t.TempDir()
	if err := os.MkdirAll(filepath.Join(dir, "etc/static"), 0o700); err != nil {
		t.Fatal(err)
	}
	for name, text := range files {
		if err := errors.Join(os.WriteFile(filepath.Join(dir, "etc/static", name), []byte(text), 0o600), os.Symlink("/etc/static/"+name, filepath.Join(dir, "etc", name))); err != nil {
			t.Fatal(err)
		}
	}
	return dir
}

// dnsServer starts a DNS server on loopback that resolves host1. to 10.9.0.1 and returns NXDOMAIN for other names. If
// mute is set, it never replies. The returned dial function connects to it instead of the server in resolv.conf.
func dnsServer(t *testing.T, want string, mute bool) func(context.Context, string, string) (net.Conn, error) {
	t.Helper()
	l, err := net.ListenPacket("udp", "127.0.0.1:0")
	if err != nil {
		t.Fatal(err)
	}
	t.Cleanup(func() { l.Close() })
	go func() {
		buf := make([]byte, 1500)
		for {
			n, from, err := l.ReadFrom(buf)
			if err != nil {
				return
			}
			var m dnsmessage.Message
			if mute || m.Unpack(buf[:n]) != nil {
				continue
			}
			q := m.Questions[0]
			m.Response, m.Additionals = true, nil
			switch {
			case q.Name.String() != "host1.":
				m.RCode = dnsmessage.RCodeNameError
			case q.Type == dnsmessage.TypeA:
				m.Answers = []dnsmessage.Resource{{Header: dnsmessage.ResourceHeader{Name: q.Name, Type: q.Type, Class: q.Class, TTL: 1}, Body: &dnsmessage.AResource{A: [4]byte{10, 9, 0, 1}}}}
			}
			b, err := m.Pack()
			if err == nil {
				_, err = l.WriteTo(b, from)
			}
			if err != nil {
				t.Error(err)
			}
		}
	}()
	return func(ctx context.Context, _, server string) (net.Conn, error) {
		if server != want {
			return nil, errors.New("asked " + server + ", want " + want)
		}
		conn, err := new(net.Dialer).DialContext(ctx, "udp", l.LocalAddr().String())
		if err == nil { // a lookup continues in the background after its caller gives up
			context.AfterFunc(t.Context(), func() { conn.Close() })
		}
		return conn, err
	}
}

// TestNamesFollowTheHost checks that lookups use the host's current files instead of /etc, which a managed plugin sees
// as it was at startup.
func TestNamesFollowTheHost(t *testing.T) {
	t.Parallel()
	n := hostResolver{dial: dnsServer(t, "192.0.2.53:53", false), root: etcWith(t, map[string]string{
		"hosts":       "127.0.0.1 localhost\n10.9.0.7\thost7.lab Host7 # the newest\nfd00::7 host7\n# 10.9.0.8 host8\nnonsense host9\n",
		"resolv.conf": "# by hand\nsearch lab\nnameserver 192.0.2.53 ; the new one\nnameserver\n",
	})}
	for host, want := range map[string]string{
		"host7": "[10.9.0.7 fd00::7]", "HOST7.lab.": "[10.9.0.7]", "host1.": "[10.9.0.1]",
		"host8.": "no such name; correct it, or add it to DNS or /etc/hosts",
	} {
		found, err := n.lookup(within(t, 10*time.Second), host)
		got := textOf(found)
		if err != nil {
			got = err.Error()
		}
		if got != want {
			t.Errorf("%s: %s, want %s", host, got, want)
		}
	}
}

// TestNoDNSServer checks that a DNS timeout cannot be mistaken for a host behind a firewall.
func TestNoDNSServer(t *testing.T) {
	t.Parallel()
	etc := etcWith(t, map[string]string{"resolv.conf": "nameserver 192.0.2.53\n"})
	off, err := net.ListenPacket("udp", "127.0.0.1:0")
	if err != nil {
		t.Fatal(err)
	}
	off.Close()
	for what, n := range map[string]hostResolver{
		"mute": {root: etc, dial: dnsServer(t, "192.0.2.53:53", true)},
		"off": {root: etc, dial: func(ctx context.Context, _, _ string) (net.Conn, error) {
			return new(net.Dialer).DialContext(ctx, "udp", off.LocalAddr().String())
		}},
	} {
		_, err := n.resolveAll(within(t, 100*time.Millisecond), []string{"host1."}, 7950)
		if err == nil || err.Error() != `resolve "host1.": no DNS server answers; correct /etc/resolv.conf, or use an address instead of the name` || errors.Is(err, context.DeadlineExceeded) {
			t.Errorf("%s: %v", what, err)
		}
	}
}

func textOf[T any](list []T) string { return fmt.Sprint(list) }

func TestResolveLiterals(t *testing.T) {
	t.Parallel()
	got, err := Resolve(t.Context(), []string{
		" 10.0.0.1 ", "10.0.0.1:7950", "10.0.0.2:99", "::1", "[::1]", "[::1]:99", "fe80::1%eth0", "[fe80::1%eth0]:99", "::ffff:10.0.0.3", "",
	}, 7950)
	want := []string{
		"10.0.0.1:7950", "10.0.0.2:99", "[::1]:7950", "[::1]:99", "[fe80::1%eth0]:7950", "[fe80::1%eth0]:99", "10.0.0.3:7950",
	}
	if err != nil || textOf(got) != textOf(want) {
		t.Errorf("Resolve = %v, %v", got, err)
	}
	if got, err := Resolve(t.Context(), nil, 7950); got != nil || err != nil {
		t.Errorf("Resolve of nothing = %v, %v", got, err)
	}
}

func TestResolveNames(t *testing.T) {
	t.Parallel()
	got, err := Resolve(t.Context(), []string{"localhost:99"}, 7950)
	if err != nil || !slices.Contains(got, netip.MustParseAddrPort("127.0.0.1:99")) {
		t.Errorf("Resolve = %v, %v", got, err)
	}
}

func TestResolveNamesWhatFails(t *testing.T) {
	t.Parallel()
	n := hostResolver{dial: dnsServer(t, "192.0.2.53:53", false), root: etcWith(t, map[string]string{"resolv.conf": "nameserver 192.0.2.53\n"})}
	bad := []string{"host.invalid.", "10.0.0.1;10.0.0.2", "10.0.0.256", "tcp://host1", "host one", "10.0.0.1:0", "10.0.0.1:http", "10.0.0.1:70000", ":7950", "[::1", "[::1]x", "[host]:1", "1:2:3", "a b:c:d"}
	got, err := n.resolveAll(within(t, 5*time.Second), append(bad, "10.0.0.9"), 7950)
	if len(got) != 1 || got[0] != netip.MustParseAddrPort("10.0.0.9:7950") {
		t.Errorf("the good entry gave %v", got)
	}
	if err == nil {
		t.Fatal("no error")
	}
	for _, entry := range bad {
		wantText(t, "error", err.Error(), `resolve "`+entry+`": `)
	}
	ctx, cancel := context.WithCancel(t.Context())
	cancel()
	if got, err := n.resolveAll(ctx, []string{"host.invalid.", "::1"}, 7950); err == nil || len(got) != 1 {
		t.Errorf("with an ended context: %v, %v", got, err)
	}
}
