package driver

import (
	"fmt"
	"slices"
	"strings"
	"testing"

	"github.com/isthmus-net/isthmus/plugin/stored/storedtest"
)

// TestStoredIntent reads the saved allow lists, service addresses and DHCP settings that release 0.6.0 stored.
func TestStoredIntent(t *testing.T) {
	s, err := openStore(storedtest.Open(t, "../e2e/testdata/2c40db0/host1.tar.gz"))
	if err != nil {
		t.Fatal(err)
	}

	in := s.Intent()

	var got []string
	for _, l := range in.Saved {
		got = append(got, fmt.Sprintf("%s %.12s in %s: from %q to %q lost=%t", l.Name, l.Container, l.NetworkName, l.Lists.From, l.Lists.To, l.Lost))
	}
	for _, n := range in.Networks {
		got = append(got, fmt.Sprintf("%s services %s", n.Pools[0], n.Options.Services), fmt.Sprintf("%s host %s", n.Pools[0], n.HostAddrs))
	}
	for _, e := range in.Endpoints {
		got = append(got, fmt.Sprintf("%s routes %v", e.IPv4, in.Networks[e.Network].TableRoutes(e)))
	}

	for _, want := range []string{
		`db1 0c60fe28554c in app: from "app2:5432 backup" to "none" lost=false`,
		`idle1 ea6f7f7b7dab in dual: from "" to "dual2:443" lost=false`,
		`lost1 2e9fbb89a058 in again: from "proxy:8080" to "internet" lost=true`,
		"10.99.0.0/24 services db.internal=10.99.0.3 web=10.99.0.200,fd00:99::200",
		"10.100.0.0/24 services api=10.100.0.200",
		"10.97.0.0/24 host [10.97.0.130]",
		"10.97.0.113/24 routes [{198.51.100.0/24 10.97.0.2}]",
	} {
		if !slices.Contains(got, want) {
			t.Fatalf("the intent lacks %q:\n%s", want, strings.Join(got, "\n"))
		}
	}
}
