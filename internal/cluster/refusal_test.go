package cluster

import "testing"

func TestRefusalDisplay(t *testing.T) {
	for stored, want := range map[string]string{
		"nothing new is leased of pool 10.0.0.0/24: hosts a and b were not heard since the registry was rebuilt": "no new addresses can be leased from pool 10.0.0.0/24: hosts a and b have not reconnected since the cluster state was rebuilt",

		"leave -o mtu out, leave -o vni out":                "omit -o mtu, omit -o vni",
		"run `isthmus leave` on the hosts registry and out": "run `isthmus leave` on the hosts registry and out",
	} {
		r := Refuse(Invalid, "%s", stored)
		if r.Error() != want || r.Text != stored {
			t.Errorf("%q is displayed as %q, want %q", r.Text, r.Error(), want)
		}
	}
}
