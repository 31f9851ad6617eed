package networks

import (
	"net/netip"
	"testing"

	"github.com/isthmus-net/isthmus/internal/cluster"
	"github.com/isthmus-net/isthmus/internal/everywhere"
)

func TestCompareOptions(t *testing.T) {
	type options = map[string]string

	for name, c := range map[string]struct {
		created, updates options
		want             everywhere.LostOptions
	}{
		"other spelling": {options{"allow_from": " web:80"}, options{"allow_from": "web:80", "encrypt": "off", "mtu": ""}, everywhere.LostOptions{}},
		"encryption":     {nil, options{"encrypt": "wireguard"}, everywhere.LostOptions{Restore: "encrypt=wireguard", Confirm: "encrypt=off", IsWeaker: true}},
		"service":        {nil, options{"vip.web": "10.1.0.9"}, everywhere.LostOptions{Restore: "vip.web=10.1.0.9", Confirm: "--unset vip.web"}},
		"mtu":            {nil, options{"mtu": "1300"}, everywhere.LostOptions{Restore: "mtu=1300", Confirm: "--unset mtu"}},
		"wider list": {
			options{"allow_from": "any:80"}, options{"allow_from": "web:80"},
			everywhere.LostOptions{Restore: "allow_from=web:80", Confirm: "allow_from=any:80", IsWeaker: true},
		},
		"reader is back": {
			options{"labels.proxy": "traefik"}, options{"labels.proxy": ""},
			everywhere.LostOptions{Restore: "--unset labels.proxy", Confirm: "labels.proxy=traefik", IsWeaker: true},
		},
	} {
		n := cluster.Network{
			Pools:  []cluster.PoolKey{{Prefix: netip.MustParsePrefix("10.1.0.0/24")}},
			Def:    cluster.Definition{Mode: "vxlan", Encrypt: "off"},
			Shared: &cluster.Shared{Options: c.created},
		}

		if got := CompareOptions(n, c.updates); got != c.want {
			t.Errorf("%s: got %+v, want %+v", name, got, c.want)
		}
	}
}
