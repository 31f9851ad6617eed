//go:build kernel

package nsprobe

import (
	"context"
	"net"
	"net/netip"
	"os"
	"slices"
	"testing"
	"time"

	"github.com/miekg/dns"

	"github.com/isthmus-net/isthmus/internal/lan/lantest"
)

var localAddr, peerAddr = netip.MustParseAddr("192.0.2.1"), netip.MustParseAddr("192.0.2.2")

// pair returns two namespaces on the same switch and the namespace file of the first.
func pair(t *testing.T) (a, b *lantest.Namespace, ns *os.File) {
	a, b = lantest.NewNamespace(t), lantest.NewNamespace(t)
	lantest.NewNamespace(t).Switch(a, b)
	a.Sh("ip addr add %s/24 dev eth0; ip -6 addr add 2001:db8::1/64 dev eth0 nodad", localAddr)
	b.Sh("ip addr add %s/24 dev eth0; ip -6 addr add 2001:db8::2/64 dev eth0 nodad", peerAddr)
	ns, err := os.Open(a.Path())
	if err != nil {
		t.Fatal(err)
	}
	t.Cleanup(func() { ns.Close() })
	return a, b, ns
}

func TestInspect(t *testing.T) {
	a, _, ns := pair(t)
	far := netip.MustParseAddr("198.51.100.1")
	for _, c := range []struct {
		change   string
		from, to netip.Addr
		want     View
	}{
		{"true", localAddr, peerAddr, View{Name: "eth0", Up: true, MTU: 1500, Dev: "eth0", DevMTU: 1500}},
		{"true", localAddr, far, View{Name: "eth0", Up: true, MTU: 1500}},
		{"ip route add default via 192.0.2.9", localAddr, far, View{Name: "eth0", Up: true, MTU: 1500, Dev: "eth0", DevMTU: 1500, Via: netip.MustParseAddr("192.0.2.9")}},
		{"true", netip.MustParseAddr("192.0.2.7"), peerAddr, View{Dev: "eth0", DevMTU: 1500}},
		{"ip link add overlay mtu 1450 type veth; ip link set overlay up; ip route add 198.51.100.0/24 dev overlay", localAddr, far,
			View{Name: "eth0", Up: true, MTU: 1500, Dev: "overlay", DevMTU: 1450}},
		{"ip link set eth0 mtu 1400 down", localAddr, peerAddr, View{Name: "eth0", MTU: 1400}},
	} {
		a.Sh("%s", c.change)
		if got, err := Inspect(ns, c.from, c.to); err != nil || got != c.want {
			t.Errorf("%s, from %s to %s: %+v, %v, want %+v", c.change, c.from, c.to, got, err, c.want)
		}
	}
}

// TestPing checks that a packet that exceeds the MTU is not fragmented and does not affect the other packets.
func TestPing(t *testing.T) {
	a, b, ns := pair(t)
	ask := func(to netip.Addr, sizes ...int) (answered []bool) {
		t.Helper()
		ctx, cancel := context.WithTimeout(t.Context(), 2*time.Second)
		defer cancel()
		took, err := Ping(ctx, ns, to, sizes...)
		if err != nil {
			t.Fatal(err)
		}
		for _, d := range took {
			answered = append(answered, d > 0)
		}
		return answered
	}
	for _, to := range []netip.Addr{peerAddr, netip.MustParseAddr("2001:db8::2")} {
		if got := ask(to, 64, 1500, 1501); !slices.Equal(got, []bool{true, true, false}) {
			t.Errorf("%s answers %v", to, got)
		}
	}
	b.Sh("ip link set eth0 mtu 1300")
	if got := ask(peerAddr, 64, 1500); !slices.Equal(got, []bool{true, false}) {
		t.Errorf("a narrow end answers %v", got)
	}
	a.Sh("ip link set eth0 down")
	if got := ask(peerAddr, 64); got[0] {
		t.Error("got a reply although the interface is down")
	}
}

func TestListens(t *testing.T) {
	a, _, ns := pair(t)
	var open []interface{ Close() error }
	err := a.In(func() error {
		for _, at := range []string{"0.0.0.0:80", "[::]:81", "127.0.0.1:82"} {
			l, err := net.Listen("tcp", at)
			if err != nil {
				return err
			}
			open = append(open, l)
		}
		c, err := net.ListenPacket("udp", "0.0.0.0:53")
		open = append(open, c)
		return err
	})
	if err != nil {
		t.Fatal(err)
	}
	defer func() {
		for _, o := range open {
			o.Close()
		}
	}()
	for _, c := range []struct {
		proto string
		port  uint16
		want  bool
	}{{"tcp", 80, true}, {"tcp", 81, true}, {"tcp", 82, false}, {"tcp", 53, false}, {"udp", 53, true}, {"udp", 80, false}} {
		if got, err := Listens(ns, c.proto, c.port); err != nil || got != c.want {
			t.Errorf("%s %d: %t, %v, want %t", c.proto, c.port, got, err, c.want)
		}
	}
	if _, err := Listens(ns, "sctp", 80); err == nil {
		t.Error("got no error for sctp")
	}
}

func TestResolve(t *testing.T) {
	a, _, ns := pair(t)
	var conn net.PacketConn
	if err := a.In(func() (err error) { conn, err = net.ListenPacket("udp", Resolver); return err }); err != nil {
		t.Fatal(err)
	}
	server := &dns.Server{PacketConn: conn, Handler: dns.HandlerFunc(func(w dns.ResponseWriter, q *dns.Msg) {
		reply := new(dns.Msg).SetReply(q)
		if q.Question[0].Name != "db." {
			reply.Rcode = dns.RcodeNameError
		} else if q.Question[0].Qtype == dns.TypeA {
			reply.Answer = []dns.RR{&dns.A{Hdr: dns.RR_Header{Name: "db.", Rrtype: dns.TypeA, Class: dns.ClassINET}, A: peerAddr.AsSlice()}}
		}
		_ = w.WriteMsg(reply)
	})}
	go func() { _ = server.ActivateAndServe() }()
	defer func() { _ = server.Shutdown() }()
	ctx, cancel := context.WithTimeout(t.Context(), 10*time.Second)
	defer cancel()
	if got, err := Resolve(ctx, ns, "db", false); err != nil || !slices.Equal(got, []netip.Addr{peerAddr}) {
		t.Errorf("db is %v, %v", got, err)
	}
	if got, err := Resolve(ctx, ns, "db", true); err != nil || len(got) > 0 {
		t.Errorf("db has IPv6: %v, %v", got, err)
	}
	if _, err := Resolve(ctx, ns, "nobody", false); err == nil {
		t.Error("got no error for an unknown name")
	}
}

// TestCountLost checks that each ping is sent only once, so that lost pings are counted.
func TestCountLost(t *testing.T) {
	_, b, ns := pair(t)
	if _, err := Ping(t.Context(), ns, peerAddr, 64); err != nil { // resolves the MAC addresses in advance
		t.Fatal(err)
	}
	for _, c := range []struct {
		change string
		want   int
	}{
		{"true", 0},
		{"nft 'add table ip lossy; add chain ip lossy in { type filter hook input priority 0; }; add rule ip lossy in icmp type echo-request numgen inc mod 10 0 drop'", 10},
	} {
		b.Sh("%s", c.change)
		if lost, err := CountLost(t.Context(), ns, peerAddr, 100, time.Second); err != nil || lost != c.want {
			t.Errorf("%s: %d lost, %v, want %d", c.change, lost, err, c.want)
		}
	}
}

func TestSockets(t *testing.T) {
	a, _, _ := pair(t)

	err := a.In(func() error {
		for _, at := range []string{"127.0.0.1:80", "[::1]:81"} {
			l, err := net.Listen("tcp", at)
			if err != nil {
				return err
			}
			defer l.Close()

			c, err := net.Dial("tcp", at)
			if err != nil {
				return err
			}
			defer c.Close()

			client := Socket{Local: netip.MustParseAddrPort(c.LocalAddr().String()), Remote: netip.MustParseAddrPort(at)}
			isListener := func(s Socket) bool { return s.Local == client.Remote && s.Remote.Port() == 0 }

			for _, maxConnections := range []int{0, 10} {
				for _, list := range []func(string, int) ([]Socket, error){Sockets, readSockets} {
					got, err := list("tcp", maxConnections)
					if err != nil || !slices.ContainsFunc(got, isListener) || slices.Contains(got, client) != (maxConnections > 0) {
						t.Errorf("%s with up to %d connections: got %v, %v", at, maxConnections, got, err)
					}
				}
			}
		}

		return nil
	})
	if err != nil {
		t.Fatal(err)
	}
}
