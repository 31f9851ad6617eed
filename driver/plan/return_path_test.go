package plan_test

import (
	"net/netip"
	"reflect"
	"testing"

	"github.com/isthmus-net/isthmus/driver/intent"
	"github.com/isthmus-net/isthmus/driver/plan"
	"github.com/isthmus-net/isthmus/internal/cluster"
	"github.com/isthmus-net/isthmus/internal/returnpath"
)

func TestReturnPaths(t *testing.T) {
	const scenario = `self host1 vtep 192.0.2.1 mtu 1500
host host2 vtep 192.0.2.2 mtu 1500
record host2 network 1 ip 10.1.0.8
endpoint web network app ip 10.1.0.3/16 mac 02:00:00:00:01:03 sandbox /s/web inside eth0
endpoint db network app ip 10.1.0.4/16 mac 02:00:00:00:01:04 sandbox /s/db inside eth0
published web tcp 0.0.0.0:80 to 10.1.0.3:8080
network app pool 10.1.0.0/16 id 1 vni 4097 attach bridge gateway 10.1.0.1 `

	own, shared := intent.DeriveMAC("host1", "is-b4097"), intent.DeriveMAC("", "gateway 10.1.0.0/16")

	for options, mac := range map[string]cluster.MAC{
		"router host:host2 host 10.1.0.2":                    own,
		"router host:host1 host 10.1.0.2":                    shared,
		"router host:host2 host 10.1.0.2\ndeadgateway host2": shared,
		"router host:host2":                                  {},
		"router host:host2 host 10.1.0.2 internal yes":       {},
		"router distributed host 10.1.0.2":                   {},
	} {
		want := map[string][]returnpath.Path{}
		if !mac.IsZero() {
			want["/s/web"] = []returnpath.Path{{Network: 1, Addr: netip.MustParseAddr("10.1.0.3"), Via: netip.MustParseAddr("10.1.0.2"), MAC: mac}}
		}

		in, input := parseScenario(t, scenario+options)
		p := plan.Make(in, input)

		if got := p.ReturnPaths(in); !reflect.DeepEqual(got, want) {
			t.Errorf("%q: got %v, want %v", options, got, want)
		}
	}
}
