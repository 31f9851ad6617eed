package reconcile

import (
	"net/netip"
	"testing"
	"time"

	"github.com/isthmus-net/isthmus/driver/kernel"
)

func TestForeignAddresses(t *testing.T) {
	own := kernel.Addr{Dev: "is-v5", Prefix: netip.MustParsePrefix("10.5.0.1/32")}
	foreign := kernel.Addr{Dev: "is-v5", Prefix: netip.MustParsePrefix("169.254.3.4/16")}
	second := kernel.Addr{Dev: "is-v5", Prefix: netip.MustParsePrefix("169.254.3.5/16")}

	planned := kernel.State{}
	planned.Put(own)

	for name, tt := range map[string]struct {
		previous kernel.State
		removed  []kernel.Addr
		seconds  []int // times of the reconciles that remove the addresses
		quiet    int   // time of a last reconcile that removes nothing
		reported bool
	}{
		"repeatedly":             {planned, []kernel.Addr{foreign}, []int{0, 10, 20}, 30, true},
		"once a minute":          {planned, []kernel.Addr{foreign}, []int{0, 70, 140}, 200, true},
		"no longer":              {planned, []kernel.Addr{foreign}, []int{0, 10, 20}, 120, false},
		"rarely":                 {planned, []kernel.Addr{foreign}, []int{0, 600, 1200}, 1210, false},
		"several at a time":      {planned, []kernel.Addr{foreign, second}, []int{0, 10}, 20, false},
		"changes of the plan":    {planned, []kernel.Addr{own}, []int{0, 10, 20}, 30, false},
		"retries after failures": {nil, []kernel.Addr{own}, []int{0, 10, 20}, 30, false},
	} {
		var ops []kernel.Op
		for _, addr := range tt.removed {
			ops = append(ops, kernel.Op{Action: kernel.Remove, Object: addr})
		}

		f := foreignAddresses{}
		for _, at := range tt.seconds {
			f.observe(time.Unix(int64(at), 0), tt.previous, ops)
		}
		f.observe(time.Unix(int64(tt.quiet), 0), tt.previous, nil)

		if got := f.problems(); (len(got) > 0) != tt.reported {
			t.Errorf("%s: the problems are %v", name, got)
		}
	}
}
