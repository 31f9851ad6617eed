package dhcp_test

import (
	"context"
	"errors"
	"fmt"
	"net/netip"
	"reflect"
	"slices"
	"strings"
	"testing"
	"testing/synctest"
	"time"

	"github.com/insomniacslk/dhcp/dhcpv4"

	"github.com/isthmus-net/isthmus/internal/cluster"
	"github.com/isthmus-net/isthmus/internal/lan"
	"github.com/isthmus-net/isthmus/internal/lan/dhcp"
	"github.com/isthmus-net/isthmus/internal/lan/lantest"
)

// fixture is a host on an in-memory LAN with one DHCP server. It runs on virtual time.
type fixture struct {
	*testing.T
	*lantest.Net
	*server
	dhcp.Client
	start time.Time
}

func bubble(t *testing.T, test func(b *fixture)) {
	t.Helper()
	synctest.Test(t, func(t *testing.T) {
		b := &fixture{T: t, Net: &lantest.Net{MAC: mac(100), Own: []netip.Addr{addr("192.0.2.100")}, Delay: time.Millisecond}, start: time.Now()}
		b.server = newServer(1, time.Hour, "192.0.2.10", "192.0.2.11", "192.0.2.12")
		b.Join(b.handleFrame)
		b.Client.Open = func(ifname string, also cluster.MAC) (lan.Wire, error) {
			if ifname != "eth0" {
				return nil, errors.New("no such interface")
			}
			return b.Net.Open(), nil
		}
		b.Client.Random = func() float64 { return 0 }
		test(b)
		if _, open := b.Wires(); open > 0 {
			t.Errorf("%d sockets stay open", open)
		}
	})
}

func requestFor(name string) dhcp.Request {
	return dhcp.Request{Interface: "eth0", ClientID: dhcp.Identity(name), MAC: mac(50), Hostname: name}
}

func (b *fixture) obtain(r dhcp.Request) dhcp.Lease {
	b.Helper()
	l, err := b.Obtain(b.Context(), r)
	if err != nil {
		b.Fatal(err)
	}
	return l
}

// wantReceived checks the messages that the server has received since the previous call.
func (b *fixture) wantReceived(want ...string) {
	b.Helper()
	if got := b.takeLog(); got != strings.Join(want, "\n") {
		b.Errorf("the server received\n%s\nwant\n%s", got, strings.Join(want, "\n"))
	}
}

func TestObtain(t *testing.T) {
	bubble(t, func(b *fixture) {
		l := b.obtain(requestFor("my_web"))
		b.wantReceived("DISCOVER from 02:00:00:00:00:32, called my-web",
			"REQUEST from 02:00:00:00:00:32, wants 192.0.2.10, of 192.0.2.1, called my-web")
		at := b.start.Add(time.Millisecond) // when the REQUEST was sent
		want := dhcp.Lease{
			Request: requestFor("my_web"), Prefix: netip.MustParsePrefix("192.0.2.10/24"), Router: addr("192.0.2.1"),
			DNS: []netip.Addr{addr("192.0.2.2"), addr("192.0.2.3")}, Domain: "example.org", MTU: 1400,
			Server: addr("192.0.2.1"), ServerMAC: mac(1),
			Granted: at, Renew: at.Add(30 * time.Minute), Rebind: at.Add(52*time.Minute + 30*time.Second), Expires: at.Add(time.Hour),
		}
		want.Addr = addr("192.0.2.10")
		if !reflect.DeepEqual(l, want) {
			b.Errorf("lease\n%+v\nwant\n%+v", l, want)
		}
		preferred := requestFor("db")
		preferred.Addr, preferred.MAC = addr("192.0.2.12"), cluster.MAC{}
		if l := b.obtain(preferred); l.Prefix.Addr() != preferred.Addr || l.MAC != b.Net.MAC {
			b.Errorf("lease of %s for %s", l.Prefix, l.MAC)
		}
		b.wantReceived("DISCOVER from 02:00:00:00:00:64, wants 192.0.2.12, called db",
			"REQUEST from 02:00:00:00:00:64, wants 192.0.2.12, of 192.0.2.1, called db")
	})
}

// Relay agents and switches forward a REQUEST only if it belongs to the transaction of a DISCOVER that they forwarded
// (RFC 2131, table 5 and section 3.1, step 3).
func TestRequestBelongsToOffer(t *testing.T) {
	bubble(t, func(b *fixture) {
		var sent []string
		b.ignore = func(m *dhcpv4.DHCPv4) bool {
			sent = append(sent, fmt.Sprint(m.MessageType(), m.TransactionID, m.NumSeconds))
			return len(sent) < 3 || len(sent) == 4 // two DISCOVERs and a REQUEST are lost
		}
		b.obtain(requestFor("web"))
		id := strings.TrimSuffix(strings.TrimPrefix(sent[0], "DISCOVER"), "0")
		if want := []string{"DISCOVER" + id + "0", "DISCOVER" + id + "1", "DISCOVER" + id + "3", "REQUEST" + id + "3", "REQUEST" + id + "3"}; !slices.Equal(sent, want) {
			b.Errorf("said %q, want %q", sent, want)
		}
	})
}

// Jitter keeps hosts that booted together from staying in lockstep.
func TestTimersAreJittered(t *testing.T) {
	bubble(t, func(b *fixture) {
		b.Client.Random = nil
		renew, rebind, silence := map[time.Duration]bool{}, map[time.Duration]bool{}, map[time.Duration]bool{}
		for range 20 {
			l := b.obtain(requestFor("web"))
			renew[l.Renew.Sub(l.Granted)], rebind[l.Rebind.Sub(l.Granted)] = true, true
			if t1 := l.Renew.Sub(l.Granted); t1 <= 27*time.Minute || t1 > 30*time.Minute || !l.Rebind.After(l.Renew) || l.Rebind.Sub(l.Granted) > 53*time.Minute {
				b.Errorf("lease %+v", l)
			}
			b.silent = true
			start := time.Now()
			if _, err := b.Reboot(b.Context(), l); !errors.Is(err, dhcp.ErrNoResponse) {
				b.Error(err)
			}
			silence[time.Since(start)] = true
			b.silent = false
		}
		if len(renew) < 10 || len(rebind) < 10 || len(silence) < 10 {
			b.Errorf("of 20, %d, %d and %d differ", len(renew), len(rebind), len(silence))
		}
	})
}

// All ipvlan interfaces on one parent share its MAC address.
func TestObtainOneMAC(t *testing.T) {
	bubble(t, func(b *fixture) {
		first, second := b.obtain(requestFor("a")), b.obtain(requestFor("b"))
		if first.Addr == second.Addr || b.obtain(requestFor("a")).Addr != first.Addr {
			b.Errorf("%s and %s", first.Addr, second.Addr)
		}
	})
}

// The client ignores replies to other clients and malformed replies.
func TestObtainIgnoresUnrelatedReplies(t *testing.T) {
	bubble(t, func(b *fixture) {
		b.mangle = func(m *dhcpv4.DHCPv4) (out []*dhcpv4.DHCPv4) {
			for _, change := range []func(m *dhcpv4.DHCPv4){
				func(m *dhcpv4.DHCPv4) { m.TransactionID[0]++ },
				func(m *dhcpv4.DHCPv4) { m.ClientHWAddr = append([]byte{}, 2, 0, 0, 0, 0, 51) },
				func(m *dhcpv4.DHCPv4) { m.UpdateOption(dhcpv4.OptClientIdentifier([]byte("another"))) },
				func(m *dhcpv4.DHCPv4) { m.OpCode = dhcpv4.OpcodeBootRequest },
				func(m *dhcpv4.DHCPv4) { m.UpdateOption(dhcpv4.OptMessageType(dhcpv4.MessageTypeInform)) },
			} {
				x, err := dhcpv4.FromBytes(m.ToBytes())
				if err != nil {
					b.Fatal(err)
				}
				change(x)
				x.YourIPAddr = []byte{192, 0, 2, 66}
				out = append(out, x)
			}
			return out
		}
		if l := b.obtain(requestFor("web")); l.Addr != addr("192.0.2.10") {
			b.Errorf("got the address of another: %s", l.Addr)
		}
	})
}

// With two servers, the client requests its address only from the server that offered first.
func TestObtainWithTwoServers(t *testing.T) {
	bubble(t, func(b *fixture) {
		other := newServer(2, time.Hour, "192.0.2.20")
		other.refuse = "not authoritative"
		b.Join(other.handleFrame)
		b.Delay = 0 // deliver the replies in order
		if l := b.obtain(requestFor("web")); l.Addr != addr("192.0.2.10") || l.Server != addr("192.0.2.1") {
			b.Errorf("lease of %s from %s", l.Addr, l.Server)
		}
	})
}

func TestObtainFails(t *testing.T) {
	bubble(t, func(b *fixture) {
		try := func(limit time.Duration, r dhcp.Request) (time.Duration, error) {
			ctx, cancel := context.WithTimeout(b.Context(), limit)
			defer cancel()
			start := time.Now()
			_, err := b.Obtain(ctx, r)
			return time.Since(start), err
		}
		b.silent = true
		took, err := try(time.Minute, requestFor("web"))
		if !errors.Is(err, dhcp.ErrNoResponse) || took != 30*time.Second || err.Error() != "obtain an address by DHCP on eth0: no DHCP server responded" {
			b.Errorf("without a server: %v after %s", err, took)
		}
		line := "DISCOVER from 02:00:00:00:00:32, called web"
		b.wantReceived(slices.Repeat([]string{line}, 7)...)
		sent := b.Sent()
		if !reflect.DeepEqual(sent[0].Frame[46:50], sent[2].Frame[46:50]) || sent[2].Frame[51] != 3 { // the xid and secs fields
			b.Error("a repeated DISCOVER is another exchange, or does not say since when")
		}
		if took, err := try(1500*time.Millisecond, requestFor("web")); !errors.Is(err, dhcp.ErrNoResponse) || !strings.HasSuffix(err.Error(), "responded (context deadline exceeded)") || took != 1500*time.Millisecond {
			b.Errorf("with a limit: %v after %s", err, took)
		}
		b.wantReceived(line, line)
		b.silent, b.free = false, nil
		if _, err := try(time.Minute, requestFor("web")); !errors.Is(err, dhcp.ErrNoResponse) {
			b.Errorf("without a free address: %v", err)
		}
		b.free = []netip.Addr{addr("192.0.2.100")}
		if _, err := try(time.Minute, requestFor("web")); !errors.Is(err, dhcp.ErrHostAddress) || !strings.Contains(err.Error(), "192.0.2.100") {
			b.Errorf("the host's own address: %v", err)
		}
		b.free, b.refuse = []netip.Addr{addr("192.0.2.10")}, "go away"
		b.takeLog()
		_, err = try(time.Minute, requestFor("web"))
		if nak := (*dhcp.NAK)(nil); !errors.As(err, &nak) || err.Error() != "obtain an address by DHCP on eth0: DHCP server 192.0.2.1 refused the address: go away" {
			b.Errorf("refused: %v", err)
		}
		if n := strings.Count(b.takeLog(), "DISCOVER"); n != 3 {
			b.Errorf("after a refusal %d DISCOVERs", n)
		}
		for want, r := range map[string]dhcp.Request{
			"no such interface": {Interface: "eth1", ClientID: dhcp.Identity("web")},
			"client identifier": {Interface: "eth0"},
		} {
			if _, err := try(time.Minute, r); err == nil || !strings.Contains(err.Error(), want) {
				b.Errorf("%v, want %q", err, want)
			}
		}
		down := errors.New("network is down")
		b.Fail(down)
		if _, err := try(time.Minute, requestFor("web")); !errors.Is(err, down) {
			b.Errorf("on a dead interface: %v", err)
		}
	})
}

func TestExtend(t *testing.T) {
	const from = " from 02:00:00:00:00:32"
	for _, c := range []struct {
		name  string
		up    bool // whether the container responds to ARP
		with  func(b *fixture, l dhcp.Lease) (dhcp.Lease, error)
		heard []string
		took  time.Duration
	}{
		{"renew", true, func(b *fixture, l dhcp.Lease) (dhcp.Lease, error) { return b.Renew(b.Context(), l) },
			[]string{"REQUEST" + from + " to me, in use 192.0.2.10, called web"}, 0},
		{"renew for a container that is down", false, func(b *fixture, l dhcp.Lease) (dhcp.Lease, error) { return b.Renew(b.Context(), l) },
			[]string{"REQUEST" + from + " to me, in use 192.0.2.10, called web", "REQUEST" + from + " to me, in use 192.0.2.10, called web",
				"REQUEST" + from + " to me, in use 192.0.2.10, called web", "REQUEST" + from + ", wants 192.0.2.10, called web"}, 6 * time.Second},
		{"rebind", true, func(b *fixture, l dhcp.Lease) (dhcp.Lease, error) { return b.Rebind(b.Context(), l) },
			[]string{"REQUEST" + from + ", in use 192.0.2.10, called web"}, 0},
		{"reboot", false, func(b *fixture, l dhcp.Lease) (dhcp.Lease, error) { return b.Reboot(b.Context(), l) },
			[]string{"REQUEST" + from + ", wants 192.0.2.10, called web"}, 0},
		{"regain", false, func(b *fixture, l dhcp.Lease) (dhcp.Lease, error) { return b.Reacquire(b.Context(), l) },
			[]string{"DISCOVER" + from + ", wants 192.0.2.10, called web", "REQUEST" + from + ", wants 192.0.2.10, of 192.0.2.1, called web"}, time.Millisecond},
	} {
		t.Run(c.name, func(t *testing.T) {
			bubble(t, func(b *fixture) {
				b.reaches = func(netip.Addr) bool { return c.up }
				old := b.obtain(requestFor("web"))
				b.takeLog()
				time.Sleep(40 * time.Minute)
				before := time.Now()
				l, err := c.with(b, old)
				if err != nil {
					b.Fatal(err)
				}
				b.wantReceived(c.heard...)
				want := old
				want.Granted = before.Add(c.took)
				want.Renew, want.Rebind, want.Expires = want.Granted.Add(30*time.Minute), want.Granted.Add(52*time.Minute+30*time.Second), want.Granted.Add(time.Hour)
				if !reflect.DeepEqual(l, want) {
					b.Errorf("lease\n%+v\nwant\n%+v", l, want)
				}
				delete(b.given, string(old.ClientID))
				b.refuse = "moved"
				var nak *dhcp.NAK
				if _, err := c.with(b, l); !errors.As(err, &nak) || nak.Server != addr("192.0.2.1") {
					b.Errorf("refused: %v", err)
				}
				b.silent = true
				if _, err := c.with(b, l); !errors.Is(err, dhcp.ErrNoResponse) || !strings.Contains(err.Error(), " address 192.0.2.10 by DHCP on eth0: no DHCP server responded") {
					b.Errorf("unanswered: %v", err)
				}
			})
		})
	}
}

func TestReacquireRejectsOtherAddress(t *testing.T) {
	bubble(t, func(b *fixture) {
		l := b.obtain(requestFor("web"))
		delete(b.given, string(l.ClientID))
		b.given["another"] = l.Addr
		b.takeLog()
		if _, err := b.Reacquire(b.Context(), l); err == nil || err.Error() != "reacquire address 192.0.2.10 by DHCP on eth0: DHCP server 192.0.2.1 refused the address: it offered 192.0.2.11 instead" {
			b.Error(err)
		}
		line := "REQUEST from 02:00:00:00:00:32, wants 192.0.2.10, of 192.0.2.1, called web"
		b.wantReceived("DISCOVER from 02:00:00:00:00:32, wants 192.0.2.10, called web", line, line, line)
	})
}

// A second server that does not know the lease sends a NAK before the right server replies. That NAK counts only if the
// right server does not reply at all.
func TestExtendWithSecondServer(t *testing.T) {
	bubble(t, func(b *fixture) {
		l := b.obtain(requestFor("web"))
		b.Delay = 2 * time.Millisecond
		b.reaches = func(netip.Addr) bool { return true }
		other := newServer(2, time.Hour, "192.0.2.20")
		other.refuse = "wrong network"
		b.Join(func(f []byte) [][]byte {
			for _, a := range other.handleFrame(f) {
				b.Deliver(a)
			}
			return nil
		})
		for name, extend := range map[string]func(context.Context, dhcp.Lease) (dhcp.Lease, error){"rebind": b.Rebind, "reboot": b.Reboot, "regain": b.Reacquire} {
			if fresh, err := extend(b.Context(), l); err != nil || fresh.Server != l.Server {
				b.Errorf("%s: from %s, %v", name, fresh.Server, err)
			}
		}
		b.silent = true
		for name, extend := range map[string]func(context.Context, dhcp.Lease) (dhcp.Lease, error){"rebind": b.Rebind, "reboot": b.Reboot} {
			start := time.Now()
			var nak *dhcp.NAK
			if _, err := extend(b.Context(), l); !errors.As(err, &nak) || nak.Server != addr("192.0.2.2") || time.Since(start) != 6*time.Second {
				b.Errorf("%s: %v after %s", name, err, time.Since(start))
			}
		}
		if _, err := b.Reacquire(b.Context(), l); err == nil || !strings.HasSuffix(err.Error(), "it offered 192.0.2.20 instead") {
			b.Errorf("regain: %v", err)
		}
	})
}

// TestReplies covers the contents of an ACK: routes (RFC 3442), overloaded fields, and replies that cannot be used.
func TestReplies(t *testing.T) {
	option := func(code dhcpv4.OptionCode, value ...byte) func(*dhcpv4.DHCPv4) {
		return func(m *dhcpv4.DHCPv4) { m.UpdateOption(dhcpv4.OptGeneric(code, value)) }
	}
	const routes = dhcpv4.OptionClasslessStaticRoute
	for _, c := range []struct {
		name   string
		change func(*dhcpv4.DHCPv4)
		want   string // expected router and routes, or the suffix of the expected error
	}{
		{"routes replace the router", option(routes, 16, 10, 1, 192, 0, 2, 7, 24, 10, 2, 3, 0, 0, 0, 0), "invalid IP [{10.1.0.0/16 192.0.2.7} {10.2.3.0/24 invalid IP}]"},
		{"default route", option(routes, 0, 192, 0, 2, 9, 25, 10, 1, 1, 255, 192, 0, 2, 7), "192.0.2.9 [{10.1.1.128/25 192.0.2.7}]"},
		{"truncated routes", option(routes, 16, 10, 1, 192), "192.0.2.1 []"},
		{"prefix longer than 32", option(routes, 33, 10, 1, 1, 1, 1, 192, 0, 2, 7), "192.0.2.1 []"},
		{"no router", func(m *dhcpv4.DHCPv4) { m.Options.Del(dhcpv4.OptionRouter) }, "invalid IP []"},
		{"options in the file field", func(m *dhcpv4.DHCPv4) {
			option(dhcpv4.OptionOptionOverload, 1)(m)
			m.BootFileName = string([]byte{121, 6, 8, 10, 192, 1, 2, 7, 255})
		}, "invalid IP [{10.0.0.0/8 192.1.2.7}]"},
		{"no lease time", func(m *dhcpv4.DHCPv4) { m.Options.Del(dhcpv4.OptionIPAddressLeaseTime) }, "contains no lease time"},
		{"no address", func(m *dhcpv4.DHCPv4) { m.YourIPAddr = nil }, "contains no address"},
		{"another address", func(m *dhcpv4.DHCPv4) { m.YourIPAddr = []byte{192, 0, 2, 12} }, "refused the address: it acknowledged 192.0.2.12 instead"},
	} {
		t.Run(c.name, func(t *testing.T) {
			bubble(t, func(b *fixture) {
				l := b.obtain(requestFor("web"))
				b.extra = c.change
				l, err := b.Reboot(b.Context(), l)
				got := fmt.Sprint(l.Router, l.Routes)
				if err != nil {
					got = err.Error()
				}
				if !strings.HasSuffix(got, c.want) {
					b.Errorf("got %s, want %s", got, c.want)
				}
			})
		})
	}
}

func TestReleaseAndDecline(t *testing.T) {
	bubble(t, func(b *fixture) {
		l := b.obtain(requestFor("web"))
		b.takeLog()
		if err := b.Release(b.Context(), l); err != nil {
			b.Error(err)
		}
		b.wantReceived("RELEASE from 02:00:00:00:00:32 to me, in use 192.0.2.10, of 192.0.2.1")
		if len(b.given) > 0 {
			b.Error("it is not released")
		}
		l = b.obtain(requestFor("web"))
		b.takeLog()
		if err := b.Decline(b.Context(), l, "in use"); err != nil {
			b.Error(err)
		}
		b.wantReceived("DECLINE from 02:00:00:00:00:32, wants 192.0.2.10, of 192.0.2.1: in use")
		if l := b.obtain(requestFor("web")); l.Addr != addr("192.0.2.11") {
			b.Errorf("after a DECLINE: %s", l.Addr)
		}
		down := errors.New("network is down")
		b.Fail(down)
		if err := b.Release(b.Context(), l); !errors.Is(err, down) || !strings.HasPrefix(err.Error(), "release address 192.0.2.10 by DHCP on eth0: ") {
			b.Errorf("on a dead interface: %v", err)
		}
	})
}
