package driver

import (
	"fmt"
	"maps"
	"slices"
	"strings"
	"testing"

	"github.com/isthmus-net/isthmus/internal/cluster"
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

// TestStoredUpdatesAndComposeLists reads the network names, updated options and Compose allow lists that release 0.7.0
// stored. The container shop-fresh-1 has never run, and shop-db-1 runs without its network.
func TestStoredUpdatesAndComposeLists(t *testing.T) {
	s, err := openStore(storedtest.Open(t, "../e2e/testdata/b9477a8/host2.tar.gz"))
	if err != nil {
		t.Fatal(err)
	}

	in := s.Intent()

	var got []string
	for _, n := range in.Networks {
		got = append(got,
			fmt.Sprintf("%s revision %d: from %q to %q", n.Name, n.Revision, n.Options.Allow.From, n.Options.Allow.To),
			fmt.Sprintf("%s encrypt=%s mtu=%d services %s", n.Name, n.Options.Encrypt, n.Options.MTU, n.Options.Services))
	}
	for _, l := range in.Saved {
		got = append(got,
			fmt.Sprintf("%s in %s: from %q to %q", l.Name, l.ComposeKey, l.Lists.From, l.Lists.To),
			fmt.Sprintf("%s known=%q started=%t unenforced=%t", l.Name, l.Known, l.Sandbox != "", l.Unenforced))
	}

	for _, want := range []string{
		`allguarded revision 358: from "" to "internet 10.0.0.0/8:123/udp"`,
		`changed revision 356: from "" to ""`,
		"changed encrypt=wireguard mtu=1300 services new=10.106.0.202",
		`shop-fresh-1 in shop/app: from "web:6379" to "none"`,
		`shop-fresh-1 known="shop/app" started=false unenforced=false`,
		`shop-db-1 in shop/app: from "web:5432" to ""`,
		`shop-db-1 known="" started=true unenforced=true`,
	} {
		if !slices.Contains(got, want) {
			t.Fatalf("the intent lacks %q:\n%s", want, strings.Join(got, "\n"))
		}
	}
}

// TestStoredPathMTUs reads the path MTU that two hosts of release 0.7.0 stored for each other.
func TestStoredPathMTUs(t *testing.T) {
	for host, want := range map[string]map[cluster.HostID]int{
		"host1": {"5487aa2964b8f289c494d7289d05d1be": 1460},
		"host2": {"4e622f03aed98ca2da61882fd106e0db": 1460},
	} {
		got, err := loadPathMTUs(storedtest.Open(t, "../e2e/testdata/b9477a8/"+host+".tar.gz"))
		if err != nil || !maps.Equal(got, want) {
			t.Errorf("the path MTUs of %s are %v, want %v: %v", host, got, want, err)
		}
	}
}
