package networks

import (
	"net/netip"
	"testing"

	"github.com/isthmus-net/isthmus/internal/cluster"
)

func TestQualifySubnet(t *testing.T) {
	subnet := netip.MustParsePrefix("10.1.0.0/16")
	pools := []cluster.PoolKey{{Space: "a", Prefix: subnet}, {Space: "b", Prefix: subnet}, {Prefix: subnet}}

	for count, want := range map[int]string{1: pools[0].String(), 2: "", 3: subnet.String()} {
		if got, err := qualifySubnet(pools[:count], subnet.String()); got != want || (err != nil) != (want == "") {
			t.Errorf("%v: got %q, %v; want %q", pools[:count], got, err, want)
		}
	}
}
