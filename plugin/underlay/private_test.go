package underlay

import (
	"context"
	"net/netip"
	"strings"
	"testing"

	"github.com/isthmus-net/isthmus/driver/kernel"
)

// dualHomed is a host with a default route on eth0, a private link on eth1, and a route to a public subnet through a VPN.
type dualHomed struct {
	LinkFinder
	fakeInstance
	advertised string // by the other hosts
}

func (dualHomed) LinkTowards(_ context.Context, to netip.Addr) (kernel.UnderlayLink, error) {
	switch {
	case netip.MustParsePrefix("10.0.0.0/24").Contains(to):
		return kernel.UnderlayLink{Name: "eth1", Addr: netip.MustParseAddr("10.0.0.2")}, nil
	case netip.MustParsePrefix("203.0.113.0/24").Contains(to):
		return kernel.UnderlayLink{Name: "tun0", Addr: netip.MustParseAddr("10.8.0.2")}, nil
	}

	return kernel.UnderlayLink{Name: "eth0", Addr: netip.MustParseAddr("192.0.2.2")}, nil
}

func (h dualHomed) QueryAdvertisedAddr(context.Context, netip.AddrPort) (netip.AddrPort, error) {
	return netip.ParseAddrPort(h.advertised + ":7950")
}

func TestPrivateLink(t *testing.T) {
	for name, c := range map[string]struct {
		now, join, advertised string
		moves                 bool
	}{
		"private link":                 {"192.0.2.2", "10.0.0.1 127.0.1.1 10.0.0.3", "10.0.0.3", true},
		"the cluster uses other links": {"192.0.2.2", "10.0.0.1", "192.0.2.1", false},
		"only some hosts use the link": {"192.0.2.2", "172.16.0.1 10.0.0.1", "10.0.0.1", false},
		"no answer":                    {"192.0.2.2", "10.0.0.1", "", false},
		"public host through a VPN":    {"192.0.2.2", "203.0.113.1", "203.0.113.1", false},
		"default route":                {"192.0.2.2", "172.16.0.1", "172.16.0.1", false},
		"an address chosen earlier":    {"192.0.2.9", "10.0.0.1", "10.0.0.1", false},
		"no JOIN":                      {"192.0.2.2", "", "", false},
	} {
		h := dualHomed{advertised: c.advertised}
		h.now.Addr = netip.MustParseAddr(c.now)
		h.reaches = func(netip.Addr, netip.AddrPort) bool { return true }

		for entry := range strings.FieldsSeq(c.join) {
			h.entries = append(h.entries, netip.MustParseAddrPort(entry+":7950"))
		}

		if change, moves := PrivateLink(t.Context(), h, h, h.entries); moves != c.moves || moves != (change.To.Name == "eth1") {
			t.Errorf("%s: moves: %t, to %+v", name, moves, change.To)
		}
	}
}
