package underlay

import (
	"context"
	"net/netip"
	"testing"

	"github.com/isthmus-net/isthmus/driver/kernel"
	"github.com/isthmus-net/isthmus/internal/cluster"
)

func TestDetour(t *testing.T) {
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
		d := Detour{
			Kernel: addressed{addrs: []string{other}}, Self: "a",
			Now:     func() kernel.UnderlayLink { return kernel.UnderlayLink{Addr: netip.MustParseAddr(c.now)} },
			Members: func() []cluster.Member { return c.members },
			Entries: func(context.Context) []netip.AddrPort { return []netip.AddrPort{peer} },
			Reaches: func(_ context.Context, from netip.Addr, to netip.AddrPort) bool {
				if to == neighbour {
					return true
				}
				tries++
				return c.answers(from.String(), tries)
			},
			Moved: func(m Move) { moved = m.To.Addr.String() == other },
		}
		if d.look(t.Context()); moved != c.moves {
			t.Errorf("%s: moved: %t", name, moved)
		}
	}
}
