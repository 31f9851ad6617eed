package intent

import (
	"fmt"
	"net/netip"
	"strings"
	"testing"
)

func TestCandidates(t *testing.T) {
	const file = `{"default-address-pools": [{"base": "10.8.0.0/14", "size": 24}, {"base": "fd00::/48", "size": 64}]}`

	for _, c := range []struct{ file, flags, subnet, want string }{
		{"", "", "172.18.0.0/16", "[172.18.0.0]"},
		{"", "", "172.18.5.0/24", "[172.18.5.0]"},
		{"", "", "172.16.0.0/14", "[172.17.0.0 172.18.0.0 172.19.0.0]"},
		{"", "", "192.168.32.0/19", "[192.168.32.0 192.168.48.0]"},
		{"", "", "10.8.0.0/23", "[]"},
		{file, "", "10.8.0.0/23", "[10.8.0.0 10.8.1.0]"},
		{file, "", "172.18.0.0/16", "[]"},
		{"", "--default-address-pool size=25,base=10.8.0.0/14", "10.9.0.0/24", "[10.9.0.0 10.9.0.128]"},
	} {
		d, err := ParseDaemon([]byte(c.file), strings.Fields(c.flags))
		if got := fmt.Sprint(d.Candidates(netip.MustParsePrefix(c.subnet))); err != nil || got != c.want {
			t.Errorf("%+v: got %s, %v", c, got, err)
		}
	}

	d, _ := ParseDaemon([]byte(file), nil)
	if got := d.Candidates(netip.MustParsePrefix("10.0.0.0/8")); len(got) != 256 {
		t.Errorf("a large subnet has %d candidates", len(got))
	}
}
