package underlay

import (
	"context"
	"errors"
	"fmt"
	"net/netip"
	"slices"
	"strconv"
	"strings"
	"testing"

	"github.com/sirupsen/logrus/hooks/test"

	"github.com/isthmus-net/isthmus/driver/kernel"
	"github.com/isthmus-net/isthmus/driver/kernel/kerneltest"
	"github.com/isthmus-net/isthmus/internal/cluster"
	"github.com/isthmus-net/isthmus/plugin/config"
)

func TestPickUnderlay(t *testing.T) {
	prefixes := func(s string) (out []netip.Prefix) {
		for p := range strings.FieldsSeq(s) {
			out = append(out, netip.MustParsePrefix(p))
		}
		return out
	}
	links := []link{
		{name: "lo", mtu: 65536, loopback: true, addrs: prefixes("127.0.0.1/8 ::1/128")},
		{name: "eth0", mtu: 1500, mac: "02:00:00:00:00:01", addrs: prefixes("fe80::1/64 fd00::1/64 10.0.0.1/24 10.0.0.9/24")},
		{name: "eth1", mtu: 9000, mac: "02:00:00:00:00:02", addrs: prefixes("192.168.7.1/24")},
		{name: "eth2", mtu: 1500, addrs: prefixes("fe80::2/64 fd01::1/64")},
	}
	tests := []struct{ name, advertise, current, want string }{
		{"address", "192.168.7.1", "", "eth1 9000 192.168.7.1"},
		{"IPv6 address", "fd00::1", "", "eth0 1500 fd00::1"},
		{"address within loopback's network", "127.0.0.7", "", "lo 65536 127.0.0.7"},
		{"address of another host", "10.0.0.2", "", "no address of this host matches ADVERTISE=10.0.0.2"},
		{"interface, IPv4 first", "eth0", "", "eth0 1500 10.0.0.1"},
		{"interface, the one in use kept", "eth0", "10.0.0.9", "eth0 1500 10.0.0.9"},
		{"interface, the one in use gone", "eth0", "10.0.0.77", "eth0 1500 10.0.0.1"},
		{"interface with IPv6 only", "eth2", "", "eth2 1500 fd01::1"},
		{"no such interface", "eth9", "", "no address of this host matches ADVERTISE=eth9"},
		{"prefix", "192.168.0.0/16", "", "eth1 9000 192.168.7.1"},
		{"IPv6 prefix", "fd00::/16", "", "eth0 1500 fd00::1"},
		{"prefix of nothing", "172.16.0.0/12", "", "no address of this host matches ADVERTISE=172.16.0.0/12"},
		{"link-local is never picked", "fe80::/10", "", "no address of this host matches"},
	}
	for _, tt := range tests {
		t.Run(tt.name, func(t *testing.T) {
			advertise, err := config.ParseAdvertise(tt.advertise)
			if err != nil {
				t.Fatal(err)
			}
			current, _ := netip.ParseAddr(tt.current)
			u, err := pick(advertise, links, current)
			got := strings.TrimSpace(strings.Join([]string{u.Name, strconv.Itoa(u.MTU), u.Addr.String()}, " "))
			if err != nil {
				got = err.Error()
			}
			if !strings.Contains(got, tt.want) {
				t.Errorf("got %q, want %q", got, tt.want)
			}
		})
	}
}

func TestFindUnderlayOnThisHost(t *testing.T) {
	u, err := Find(context.Background(), kerneltest.New(), config.Advertise{Interface: "lo"}, kernel.UnderlayLink{})
	if err != nil || !u.Addr.IsLoopback() || u.MTU > 9000 {
		t.Errorf("got %+v, %v", u, err)
	}
}

// routeless simulates a host whose network is not up yet.
type routeless struct{ kernel.Kernel }

func (routeless) LinkTowards(context.Context, netip.Addr) (kernel.UnderlayLink, error) {
	return kernel.UnderlayLink{}, errors.New("network is unreachable")
}

// TestFindUnderlayOnLoopback checks that an address on lo is paired with the outgoing interface, and keeps that
// interface while there is no default route.
func TestFindUnderlayOnLoopback(t *testing.T) {
	was := kernel.UnderlayLink{Name: "fake0", MTU: 1500, Addr: netip.MustParseAddr("127.0.0.7")}
	advertise := config.Advertise{Addr: was.Addr}
	if u, err := Find(context.Background(), addressed{addrs: []string{"192.0.2.1"}}, advertise, kernel.UnderlayLink{}); err != nil || u != was {
		t.Errorf("got %+v, %v", u, err)
	}
	if u, err := Find(context.Background(), routeless{}, advertise, was); err != nil || u != was {
		t.Errorf("without a default route: %+v, %v", u, err)
	}
	if _, err := Find(context.Background(), routeless{}, advertise, kernel.UnderlayLink{}); err == nil || !strings.Contains(err.Error(), "127.0.0.7 is on lo") {
		t.Errorf("without one from the start: %v", err)
	}
}

func TestFindUnderlayWithoutRoute(t *testing.T) {
	_, err := Find(context.Background(), routeless{}, config.Advertise{}, kernel.UnderlayLink{})
	if err == nil || !strings.Contains(err.Error(), "set ADVERTISE") {
		t.Errorf("got %v, want the remedy", err)
	}
}

// addressed simulates a host with addresses on fake0. The default route uses the first address.
type addressed struct {
	kernel.Kernel
	addrs []string
}

func (a addressed) LinkTowards(_ context.Context, to netip.Addr) (kernel.UnderlayLink, error) {
	u := kernel.UnderlayLink{Name: "fake0", MTU: 1500, Addr: netip.MustParseAddr(a.addrs[0])}
	if to.IsValid() && slices.Contains(a.addrs, to.String()) {
		u.Addr = to
	}
	return u, nil
}

func (a addressed) LinksWithAddr(_ context.Context, addr netip.Addr) ([]kernel.Device, error) {
	if !slices.Contains(a.addrs, addr.String()) {
		return nil, nil
	}

	return []kernel.Device{{Name: "fake0", MTU: 1500, Up: true}}, nil
}

// TestFindUnderlayAgain checks that the current address is kept as long as it exists, and that its address family is
// kept even after that.
func TestFindUnderlayAgain(t *testing.T) {
	for _, c := range []struct{ now, current, want string }{
		{"192.0.2.1", "", "192.0.2.1"},
		{"192.0.2.9", "192.0.2.1", "192.0.2.9"},
		{"2001:db8::100 2001:db8::1", "2001:db8::1", "2001:db8::1"},
		{"2001:db8::100", "2001:db8::1", "2001:db8::100"},
		{"2001:db8::1", "192.0.2.1", "set ADVERTISE"},
		{"192.0.2.1", "2001:db8::1", "set ADVERTISE"},
		{"192.0.2.1", "10.0.0.2", "set ADVERTISE"},
		{"10.0.0.2", "169.254.0.1", "10.0.0.2"},
	} {
		current, _ := netip.ParseAddr(c.current)
		u, err := Find(context.Background(), addressed{addrs: strings.Fields(c.now)}, config.Advertise{}, kernel.UnderlayLink{Name: "fake0", Addr: current})
		if got := fmt.Sprint(u.Addr, err); !strings.Contains(got, c.want) {
			t.Errorf("host with %s, before %s: got %s, want %s", c.now, c.current, got, c.want)
		}
	}
}

func TestLastUnderlay(t *testing.T) {
	dir := t.TempDir()
	if _, ok := Last(dir); ok {
		t.Error("a new host knows an underlay")
	}
	want := kernel.UnderlayLink{Name: "eth0", MTU: 1500, Addr: netip.MustParseAddr("10.0.0.1"), MAC: "02:00:00:00:00:01"}
	if err := Store(dir, want); err != nil {
		t.Fatal(err)
	}
	if got, ok := Last(dir); !ok || got != want {
		t.Errorf("got %+v, %t", got, ok)
	}
}

func TestBehindNAT(t *testing.T) {
	for _, c := range []struct {
		own, address string
		want         bool
	}{
		{"10.0.0.2", "203.0.113.2", true},
		{"100.64.0.1", "203.0.113.2", true},
		{"fd00::2", "2001:db8::1", true},
		{"198.51.100.7", "203.0.113.2", false},
		{"10.0.0.2", "2001:db8::1", false},
		{"10.0.0.2", "10.0.0.3", false},
		{"10.0.0.2", "100.64.0.1", false},
		{"10.0.0.2", "169.254.0.1", false},
		{"", "203.0.113.2", false},
	} {
		own, _ := netip.ParseAddr(c.own)
		if got := behindNAT(own, netip.MustParseAddr(c.address)); got != c.want {
			t.Errorf("%q as %s: %t", c.own, c.address, got)
		}
	}
}

func TestFailover(t *testing.T) {
	const old, other = "192.0.2.1", "198.51.100.1"
	peer := netip.MustParseAddrPort("203.0.113.2:7950")
	neighbour := netip.MustParseAddrPort("192.0.2.3:7950")
	failed, alive := []cluster.Member{{ID: "b", Address: peer, State: cluster.Failed}}, []cluster.Member{{ID: "b", Address: peer, State: cluster.Alive}}
	onlyOther := func(from string, _ int) bool { return from == other }
	for name, c := range map[string]struct {
		now     string
		members []cluster.Member
		answers func(from string, try int) bool
		moves   bool
	}{
		"only the other address is answered": {old, failed, onlyOther, true},
		"before it joined":                   {old, nil, onlyOther, true},
		"IPv6 came first at boot":            {"2001:db8::1", alive, onlyOther, true},
		"it is heard at a former address":    {old, alive, onlyOther, true},
		"a neighbour answers":                {old, append(failed, cluster.Member{ID: "c", Address: neighbour}), onlyOther, false},
		"both are answered":                  {old, failed, func(string, int) bool { return true }, false},
		"the others are down":                {old, failed, func(string, int) bool { return false }, false},
		"the other host just goes":           {old, failed, func(_ string, try int) bool { return try == 2 }, false},
		"the other host just comes":          {old, failed, func(_ string, try int) bool { return try > 1 }, false},
	} {
		tries, moved := 0, false
		d := Failover{
			Kernel: addressed{addrs: []string{other}}, Self: "a",
			Instance: fakeInstance{
				now: kernel.UnderlayLink{Name: "fake0", Addr: netip.MustParseAddr(c.now)}, members: c.members, entries: []netip.AddrPort{peer},
				reaches: func(from netip.Addr, to netip.AddrPort) bool {
					if to == neighbour {
						return true
					}
					tries++
					return c.answers(from.String(), tries)
				},
			},
			Moved: func(m Change) { moved = m.To.Addr.String() == other },
		}
		if d.check(t.Context()); moved != c.moves {
			t.Errorf("%s: moved: %t", name, moved)
		}
	}
}

// TestDuplicateAddressDetector checks that two consecutive replies raise the problem, and that two consecutive checks
// without a reply clear it.
func TestDuplicateAddressDetector(t *testing.T) {
	log, _ := test.NewNullLogger()
	u := kernel.UnderlayLink{Name: "eth0", MAC: "02:00:00:00:00:01", Addr: netip.MustParseAddr("192.0.2.1")}
	other, none := cluster.MAC{2, 0, 0, 0, 0, 9}, cluster.MAC{}
	var answer cluster.MAC
	var failed error
	host := &fakeInstance{now: u, rival: func() (cluster.MAC, error) { return answer, failed }}
	w := DuplicateAddressDetector{Log: log, Instance: host}
	for i, step := range []struct {
		answer  cluster.MAC
		failed  error
		again   bool
		problem bool
	}{
		{none, nil, false, false},
		{other, nil, true, false},
		{other, nil, false, true},
		{none, errors.New("no socket"), false, true},
		{none, nil, true, true},
		{none, nil, false, false},
	} {
		answer, failed = step.answer, step.failed
		if again := w.check(t.Context()); again != step.again || (len(w.Problems()) > 0) != step.problem {
			t.Errorf("step %d: %v, %v", i, again, w.Problems())
		}
		for _, p := range w.Problems() {
			if !strings.Contains(p.Cause, other.String()) || !strings.Contains(p.Cause, "192.0.2.1") {
				t.Error(p)
			}
		}
	}
	host.now.Addr = netip.MustParseAddr("2001:db8::1")
	answer = other
	if w.check(t.Context()) {
		t.Error("asked by ARP for an address of IPv6")
	}
}
