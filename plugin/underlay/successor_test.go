package underlay

import (
	"context"
	"net/netip"
	"strings"
	"testing"

	"github.com/isthmus-net/isthmus/driver/kernel"
	"github.com/isthmus-net/isthmus/plugin/config"
)

func underlayAt(text string) kernel.UnderlayLink {
	name, addr, _ := strings.Cut(text, " ")

	return kernel.UnderlayLink{Name: name, Addr: netip.MustParseAddr(addr)}
}

func TestSuccessor(t *testing.T) {
	for name, c := range map[string]struct{ was, link, want string }{
		"new lease":                 {"eth1 10.0.0.2", "eth1 10.0.0.7/24", "10.0.0.7"},
		"renumbered link":           {"eth1 10.0.0.2", "eth1 172.16.0.7/24", "172.16.0.7"},
		"new public lease":          {"eth0 192.0.2.2", "eth0 198.51.100.7/24", "198.51.100.7"},
		"added to a bridge":         {"eth1 10.0.0.2", "br0 10.0.0.7/24", "10.0.0.7"},
		"another private link":      {"eth1 10.0.0.2", "docker0 10.1.0.1/16", ""},
		"public link":               {"eth1 10.0.0.2", "eth0 192.0.2.2/24", ""},
		"public address, same link": {"eth0 10.0.0.2", "eth0 192.0.2.2/24", ""},
		"IPv6 is configured first":  {"eth1 10.0.0.2", "eth1 fd00::2/64", ""},
		"IPv4 is configured first":  {"eth1 fd00::2", "eth1 10.0.0.2/24", ""},
		"no DHCP server":            {"eth1 10.0.0.2", "eth1 169.254.3.4/16", ""},
	} {
		interfaceName, prefix, _ := strings.Cut(c.link, " ")
		links := []link{{name: interfaceName, addrs: []netip.Prefix{netip.MustParsePrefix(prefix)}}}
		want, _ := netip.ParseAddr(c.want)

		if u, err := successorAmong(links, underlayAt(c.was)); u.Addr != want || (err == nil) != want.IsValid() {
			t.Errorf("%s: got %+v, %v", name, u, err)
		}
	}
}

func TestStillSelects(t *testing.T) {
	for setting, want := range map[string]bool{"eth1": true, "10.0.0.0/8": true, "eth0": false, "192.0.2.0/24": false, "192.0.2.2": false} {
		advertise, err := config.ParseAdvertise(setting)
		if got := stillSelects(advertise, underlayAt("eth1 10.0.0.2")); err != nil || got != want {
			t.Errorf("ADVERTISE=%s: got %t, %v", setting, got, err)
		}
	}
}

// routing is a host with a default route, and a route to all other hosts.
type routing struct {
	LinkFinder
	byDefault, toPeers string
}

func (r routing) LinkTowards(_ context.Context, to netip.Addr) (kernel.UnderlayLink, error) {
	if to.IsValid() {
		return underlayAt(r.toPeers), nil
	}

	return underlayAt(r.byDefault), nil
}

// In each case, the other host answers only the source address of the route to it.
func TestFailoverBetweenLinks(t *testing.T) {
	const vpn, private, outside, backup = "tun0 10.8.0.2", "eth1 10.0.0.2", "eth0 192.0.2.2", "eth2 172.16.0.2"

	for name, c := range map[string]struct {
		now, byDefault, toPeers, peer string
		noLink, moves                 bool
	}{
		"first start with a VPN":       {vpn, vpn, private, "10.0.0.1", false, true},
		"the same in a public LAN":     {vpn, vpn, outside, "192.0.2.1", false, true},
		"private link has no route":    {private, backup, backup, "10.0.0.1", false, false},
		"default route has no carrier": {private, private, backup, "10.0.0.1", true, false},
		"public path to a private one": {private, private, outside, "10.0.0.1", false, false},
		"outage of the public link":    {outside, outside, private, "10.0.0.1", true, false},
	} {
		moved := false
		d := Failover{
			Kernel: routing{byDefault: c.byDefault, toPeers: c.toPeers},
			Moved:  func(Change) { moved = true },
			Instance: fakeInstance{
				now:     underlayAt(c.now),
				noLink:  c.noLink,
				entries: []netip.AddrPort{netip.MustParseAddrPort(c.peer + ":7950")},
				reaches: func(from netip.Addr, _ netip.AddrPort) bool { return from == underlayAt(c.toPeers).Addr },
			},
		}

		if d.check(t.Context()); moved != c.moves {
			t.Errorf("%s: moved: %t", name, moved)
		}
	}
}
