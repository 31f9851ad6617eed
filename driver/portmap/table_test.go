package portmap_test

import (
	"encoding/json"
	"fmt"
	"net"
	"net/netip"
	"slices"
	"strings"
	"testing"

	"github.com/isthmus-net/isthmus/driver/kernel"
	"github.com/isthmus-net/isthmus/driver/portmap"
)

// portOptions decodes JSON options in the same way as the plugin SDK.
func portOptions(t *testing.T, text string) map[string]any {
	t.Helper()
	var out map[string]any
	if err := json.Unmarshal([]byte(text), &out); err != nil {
		t.Fatal(err)
	}
	return out
}

func TestParsePorts(t *testing.T) {
	local := netip.MustParseAddr("127.0.0.1")
	for _, c := range []struct {
		name, list string
		want       []portmap.Request
		err        string
	}{
		{"none", `null`, nil, ""},
		{"empty", `[]`, nil, ""},
		{"as engine 26 sends it", `[{"Proto":6,"IP":"","Port":80,"HostIP":"","HostPort":8080,"HostPortEnd":8080}]`, []portmap.Request{{Proto: "tcp", Port: 80, First: 8080, Last: 8080}}, ""},
		{"any port", `[{"Proto":17,"Port":53,"HostIP":"","HostPort":0,"HostPortEnd":0}]`, []portmap.Request{{Proto: "udp", Port: 53}}, ""},
		{"without an end", `[{"Proto":132,"Port":1,"HostPort":2}]`, []portmap.Request{{Proto: "sctp", Port: 1, First: 2, Last: 2}}, ""},
		{"one of a range", `[{"Proto":6,"Port":80,"HostPort":8000,"HostPortEnd":8010}]`, []portmap.Request{{Proto: "tcp", Port: 80, First: 8000, Last: 8010}}, ""},
		{"host address", `[{"Proto":6,"Port":80,"HostIP":"127.0.0.1","HostPort":80}]`, []portmap.Request{{Proto: "tcp", Port: 80, Host: local, First: 80, Last: 80}}, ""},
		{"IPv6", `[{"Proto":6,"Port":80,"HostIP":"::","HostPort":80}]`, []portmap.Request{{Proto: "tcp", Port: 80, Host: netip.IPv6Unspecified(), First: 80, Last: 80}}, ""},
		{"IPv4 as IPv6", `[{"Proto":6,"Port":80,"HostIP":"::ffff:127.0.0.1","HostPort":80}]`, []portmap.Request{{Proto: "tcp", Port: 80, Host: local, First: 80, Last: 80}}, ""},
		{"twice", `[{"Proto":6,"Port":80,"HostPort":80},{"Proto":6,"Port":80,"HostPort":80}]`, []portmap.Request{{Proto: "tcp", Port: 80, First: 80, Last: 80}}, ""},
		{"unknown field", `[{"Proto":6,"Port":80,"HostPort":80,"Colour":"red"}]`, []portmap.Request{{Proto: "tcp", Port: 80, First: 80, Last: 80}}, ""},
		{"protocol", `[{"Proto":1,"Port":80,"HostPort":80}]`, nil, "protocol 1 is not tcp"},
		{"no port", `[{"Proto":6,"HostPort":80}]`, nil, "tcp/80 has no container port"},
		{"backwards", `[{"Proto":6,"Port":80,"HostPort":80,"HostPortEnd":79}]`, nil, "invalid port range 80-79"},
		{"range without a start", `[{"Proto":6,"Port":80,"HostPortEnd":79}]`, nil, "invalid port range 0-79"},
		{"no address", `[{"Proto":6,"Port":80,"HostIP":"localhost","HostPort":80}]`, nil, `invalid host address "localhost"`},
		{"zone", `[{"Proto":6,"Port":80,"HostIP":"fe80::1%eth0","HostPort":80}]`, nil, "invalid host address"},
		{"too large", `[{"Proto":6,"Port":70000,"HostPort":80}]`, nil, "read option com.docker.network.portmap"},
		{"fraction", `[{"Proto":6,"Port":80.5,"HostPort":80}]`, nil, "read option com.docker.network.portmap"},
		{"text", `"80:80"`, nil, "read option com.docker.network.portmap"},
		{"object", `{"80/tcp":[]}`, nil, "read option com.docker.network.portmap"},
	} {
		t.Run(c.name, func(t *testing.T) {
			got, err := portmap.ParseRequests(portOptions(t, `{"com.docker.network.portmap":`+c.list+`}`))
			if !slices.Equal(got, c.want) {
				t.Errorf("got %v, want %v", got, c.want)
			}

			hasWantedError := err != nil && strings.Contains(err.Error(), c.err)
			if (c.err == "" && err != nil) || (c.err != "" && !hasWantedError) {
				t.Errorf("error %v, want %q", err, c.err)
			}
		})
	}
	if got, err := portmap.ParseRequests(nil); got != nil || err != nil {
		t.Errorf("without the option: %v, %v", got, err)
	}
}

var (
	loopback  = netip.MustParseAddr("127.0.0.1")
	container = []netip.Addr{netip.MustParseAddr("10.1.0.2"), netip.MustParseAddr("fd01::2")}
)

func request(proto string, host netip.Addr, first, last uint16) portmap.Request {
	return portmap.Request{Proto: proto, Port: 80, Host: host, First: first, Last: last}
}

// mustReserve reserves ports and returns them together with the first host port.
func mustReserve(t *testing.T, p *portmap.Table, owner string, before []kernel.PublishedPort, wants ...portmap.Request) ([]kernel.PublishedPort, uint16) {
	t.Helper()
	got, err := p.Reserve(owner, wants, container, before)
	if err != nil {
		t.Fatal(err)
	}
	t.Cleanup(func() { p.Release(owner) })
	return got, got[0].Host.Port()
}

// free reports whether another program can listen on the port.
func free(network string, port uint16) bool {
	if network == "udp" {
		c, err := net.ListenPacket(network, fmt.Sprintf("127.0.0.1:%d", port))
		if err == nil {
			c.Close()
		}
		return err == nil
	}
	l, err := net.Listen(network, fmt.Sprintf("127.0.0.1:%d", port))
	if err == nil {
		l.Close()
	}
	return err == nil
}

// No other program can bind a published port until it is released.
func TestPortsReserve(t *testing.T) {
	for _, proto := range []string{"tcp", "udp"} {
		t.Run(proto, func(t *testing.T) {
			var p portmap.Table
			got, port := mustReserve(t, &p, "one", nil, request(proto, loopback, 0, 0))
			want := kernel.PublishedPort{Proto: proto, Host: netip.AddrPortFrom(loopback, port), To: netip.MustParseAddrPort("10.1.0.2:80")}
			if len(got) != 1 || got[0] != want || port == 0 {
				t.Fatalf("got %v, want %v", got, want)
			}
			if free(proto, port) {
				t.Error("another program gets the port")
			}
			// Repeating the request with the previous result returns the same ports.
			again, _ := mustReserve(t, &p, "one", got, request(proto, loopback, 0, 0))
			if !slices.Equal(got, again) {
				t.Errorf("got %v, then %v", got, again)
			}
			// Another owner cannot reserve the port on any overlapping address.
			for _, host := range []netip.Addr{loopback, {}, netip.IPv4Unspecified()} {
				_, err := p.Reserve("two", []portmap.Request{request(proto, host, port, port)}, container, nil)
				if err == nil || !strings.Contains(err.Error(), "is already published for container endpoint one on 10.1.0.2") {
					t.Errorf("by %v: %v", host, err)
				}
			}
			if got := p.Owners(); !slices.Equal(got, []string{"one"}) {
				t.Errorf("owners %v", got)
			}
			p.Release("one")
			p.Release("one")
			if !free(proto, port) {
				t.Error("still held")
			}
		})
	}
}

// If another program has bound a port, the error names that program, and none of the requested ports is reserved.
func TestPortsConflict(t *testing.T) {
	l, err := net.Listen("tcp", "127.0.0.1:0")
	if err != nil {
		t.Fatal(err)
	}
	defer l.Close()
	taken := netip.MustParseAddrPort(l.Addr().String()).Port()
	var p portmap.Table
	kept, port := mustReserve(t, &p, "one", nil, request("tcp", loopback, 0, 0))
	_, err = p.Reserve("one", []portmap.Request{request("udp", loopback, port, port), request("tcp", loopback, taken, taken)}, container, nil)
	want := fmt.Sprintf("publish 127.0.0.1 port %d/tcp for container port 80: 127.0.0.1:%d is in use by portmap.test (process ", taken, taken)
	if err == nil || !strings.HasPrefix(err.Error(), want) || !strings.HasSuffix(err.Error(), "choose another host port, or stop that program") {
		t.Errorf("error %v, want %s...", err, want)
	}
	if !free("udp", port) {
		t.Error("half of what failed is held")
	}
	if free("tcp", port) {
		t.Error("what was held before is not any more")
	}
	if again, _ := mustReserve(t, &p, "one", nil, request("tcp", loopback, port, port)); !slices.Equal(again, kept) {
		t.Errorf("got %v, want %v", again, kept)
	}
	// For a range, the next free port is used. If there is none, the error says so.
	if taken < 65535 && free("tcp", taken+1) {
		got, err := p.Reserve("two", []portmap.Request{request("tcp", loopback, taken, taken+1)}, container, nil)
		if err != nil || got[0].Host.Port() != taken+1 {
			t.Errorf("of a range: %v, %v", got, err)
		}
		if _, err := p.Reserve("three", []portmap.Request{request("tcp", loopback, taken, taken+1)}, container, nil); err == nil || !strings.Contains(err.Error(), "no port in the range is free") {
			t.Errorf("of a full range: %v", err)
		}
		p.Release("two")
	}
}

// A second request replaces the ports of the first one.
func TestPortsReplace(t *testing.T) {
	var p portmap.Table
	_, first := mustReserve(t, &p, "one", nil, request("tcp", loopback, 0, 0))
	_, second := mustReserve(t, &p, "one", nil, request("udp", loopback, 0, 0))
	if !free("tcp", first) || free("udp", second) {
		t.Error("the old port is held, or the new one is not")
	}
	if got, err := p.Reserve("one", nil, container, nil); err != nil || len(got) != 0 || len(p.Owners()) != 0 || !free("udp", second) {
		t.Errorf("nothing: %v, %v, %v", got, err, p.Owners())
	}
}

// Every reconcile rebinds all ports, so Rebind must be cheap.
func BenchmarkRebind(b *testing.B) {
	var p portmap.Table
	var wants []portmap.Request
	for port := range uint16(10000) {
		wants = append(wants, portmap.Request{Proto: "udp", Port: port + 20000, Host: loopback, First: port + 20000, Last: port + 20000})
	}
	got, err := p.Reserve("one", wants, container, nil)
	if err != nil {
		b.Fatal(err)
	}
	defer p.Release("one")
	for b.Loop() {
		if lost := p.Rebind("one", got); len(lost) > 0 {
			b.Fatal(lost)
		}
	}
}

// A request without an address binds the same port on all addresses, in each address family of the container.
func TestPortsFamilies(t *testing.T) {
	var p portmap.Table
	got, port := mustReserve(t, &p, "one", nil, request("tcp", netip.Addr{}, 0, 0))
	if got[0].Host.Port() != port || got[len(got)-1].Host.Port() != port {
		t.Errorf("different ports: %v", got)
	}
	if got[0].Host.Addr() != netip.IPv4Unspecified() || got[0].To != netip.MustParseAddrPort("10.1.0.2:80") {
		t.Errorf("IPv4: %v", got)
	}
	l, err := net.Listen("tcp6", "[::1]:0")
	if err == nil { // the test machine supports IPv6
		l.Close()
		if len(got) != 2 || got[1].Host.Addr() != netip.IPv6Unspecified() || got[1].To != netip.MustParseAddrPort("[fd01::2]:80") {
			t.Errorf("IPv6: %v", got)
		}
	}
	for _, c := range []struct {
		request portmap.Request
		addrs   []netip.Addr
		want    string
	}{
		{request("tcp", loopback, 0, 0), container[1:], "the container has no ipv4 address in this network"},
		{request("tcp", netip.IPv6Unspecified(), 0, 0), container[:1], "the container has no ipv6 address in this network"},
		{request("tcp", netip.MustParseAddr("198.51.100.7"), 0, 0), container, "198.51.100.7 is not an address of this host"},
	} {
		if _, err := p.Reserve("two", []portmap.Request{c.request}, c.addrs, nil); err == nil || !strings.Contains(err.Error(), c.want) {
			t.Errorf("%v: %v, want %s", c.request, err, c.want)
		}
	}
	other := request("tcp", loopback, port, port)
	other.Port = 81
	if _, err := p.Reserve("one", []portmap.Request{request("tcp", netip.Addr{}, port, port), other}, container, nil); err == nil || !strings.Contains(err.Error(), "is published twice, for container ports 80 and 81") {
		t.Errorf("one port for two: %v", err)
	}
}

// SCTP ports are published regardless of whether the kernel supports SCTP sockets.
func TestPortsSCTP(t *testing.T) {
	var p portmap.Table
	got, _ := mustReserve(t, &p, "one", nil, request("sctp", loopback, 45678, 45678))
	if len(got) != 1 || got[0].Host.Port() != 45678 {
		t.Errorf("got %v", got)
	}
	if _, err := p.Reserve("two", []portmap.Request{request("sctp", loopback, 45678, 45678)}, container, nil); err == nil {
		t.Error("held twice")
	}
}
