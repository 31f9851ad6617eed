package names

import (
	"fmt"
	"net/netip"
	"testing"

	"github.com/isthmus-net/isthmus/internal/cluster"
	"github.com/isthmus-net/isthmus/internal/vip"
)

func TestUnoccupied(t *testing.T) {
	const (
		unchanged = "db[10.0.0.8] web[10.0.0.9 fd00::9] "
		onlyIPv6  = "db[10.0.0.8] web[fd00::9] "
	)

	options := vip.Options("db=10.0.0.8 web=10.0.0.9,fd00::9")
	ip4, ip6 := netip.MustParseAddr("10.0.0.9"), netip.MustParseAddr("fd00::9")
	id := cluster.EndpointIDOf("squatter")

	for _, c := range []struct {
		what   string
		host   cluster.HostID
		record cluster.Record
		want   string
	}{
		{"another address", "other", cluster.Record{Network: 1, Endpoint: id, IPv4: ip4.Next()}, unchanged},
		{"another network", "own", cluster.Record{Network: 2, Endpoint: id, IPv4: ip4}, unchanged},
		{"remote container", "other", cluster.Record{Network: 1, Endpoint: id, IPv4: ip4, Names: "cache"}, onlyIPv6 + "10.0.0.9:other/cache/false "},
		{"local container without a name", "own", cluster.Record{Network: 1, Endpoint: id, IPv4: ip4}, onlyIPv6 + "10.0.0.9:own//false "},
		{"remote host", "other", cluster.Record{Network: 1, IPv4: ip4}, onlyIPv6 + "10.0.0.9:other//true "},
		{"both families", "other", cluster.Record{Network: 1, Endpoint: id, IPv4: ip4, IPv6: ip6}, "db[10.0.0.8] 10.0.0.9:other//false fd00::9:other//false "},
	} {
		g := &fakeGossip{}
		s := NewService(Config{Host: "own", Gossip: g, Publisher: &Publisher{Local: local{}, Gossip: g}, Local: local{}})

		describe := func() (text string) {
			s.syncDirectory()

			usable, occupants := s.Unoccupied(1, options.Services())
			for _, service := range usable {
				text += fmt.Sprintf("%s%v ", service.Name, service.Addrs)
			}
			for _, o := range occupants {
				text += fmt.Sprintf("%s:%s/%s/%t ", o.Addr, o.Host, o.Container, o.IsHost)
			}

			return text
		}

		if c.host == "own" {
			s.cfg.Publisher.Publish([]cluster.Record{c.record})
		} else {
			g.streams = []cluster.Stream{{Owner: c.host, Epoch: 1, Records: records{c.record.Key(): c.record}}}
		}

		if got := describe(); got != c.want {
			t.Errorf("%s: got %q, want %q", c.what, got, c.want)
		}

		s.cfg.Publisher.Publish(nil)
		g.streams = nil

		if got := describe(); got != unchanged {
			t.Errorf("%s: got %q after the address has become free", c.what, got)
		}
	}
}
