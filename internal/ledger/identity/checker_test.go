package identity

import (
	"strings"
	"testing"

	"github.com/isthmus-net/isthmus/internal/cluster"
)

func TestMachineDifference(t *testing.T) {
	was := cluster.Machine{ID: "m1", UUID: "u1", MAC: "02:00:00:00:00:01"}
	for _, tt := range []struct {
		is   cluster.Machine
		says string
	}{
		{was, ""},
		{cluster.Machine{}, ""},
		{cluster.Machine{ID: "m2", UUID: "u1"}, "machine ID is m2, but was m1"},
		{cluster.Machine{ID: "m1", UUID: "u2"}, "product UUID is u2"},
		{cluster.Machine{ID: "m1", UUID: "u1", MAC: "02:00:00:00:00:02"}, "MAC address is 02:00:00:00:00:02"},
	} {
		if got := machineDifference(was, tt.is); !strings.Contains(got, tt.says) || (got == "") != (tt.says == "") {
			t.Errorf("%+v: %q", tt.is, got)
		}
	}
}
