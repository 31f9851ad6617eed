package cli

import (
	"fmt"
	"net/netip"
	"slices"
	"strings"
	"testing"

	"github.com/isthmus-net/isthmus/driver"
)

// networkOnHosts returns a healthy network that spans the given number of hosts.
func networkOnHosts(hosts int) driver.NetworkStatus {
	n := sampleStatus().Networks[0]
	n.Pools = n.Pools[:1]
	n.Docker = []string{"77aa"}
	n.Names = map[string]string{"77aa": "app"}
	n.Problems = nil

	n.Hosts = nil
	for i := range hosts {
		n.Hosts = append(n.Hosts, fmt.Sprint("host", i+1))
	}
	return n
}

// networkOutput returns the output of isthmus networks on a terminal, or in a pipe if width is 0.
func networkOutput(n driver.NetworkStatus, width int) string {
	var out strings.Builder
	renderNetworkDetails(screen{&out, width}, []driver.NetworkStatus{n})
	return out.String()
}

// TestNetworksCountHosts checks that the height of the table does not depend on the size of the cluster.
func TestNetworksCountHosts(t *testing.T) {
	for _, hosts := range []int{7, 100, 1000} {
		out := networkOutput(networkOnHosts(hosts), 80)
		if lines := strings.Count(out, "\n"); lines > 4 {
			t.Errorf("%d hosts take %d lines", hosts, lines)
		}
		if !slices.Contains(strings.Fields(out), fmt.Sprint(hosts)) {
			t.Errorf("the output does not count %d hosts", hosts)
		}
	}
}

// TestNetworksNameHosts checks that pipes and wide terminals show all host names.
func TestNetworksNameHosts(t *testing.T) {
	for width, hosts := range map[int]int{0: 1000, 160: 7} {
		n := networkOnHosts(hosts)
		if !strings.Contains(networkOutput(n, width), strings.Join(n.Hosts, ",")) {
			t.Errorf("width %d: the output does not name all %d hosts", width, hosts)
		}
	}
}

// TestNetworksLimitRoutes checks that only a terminal omits routes, and that it omits direct routes first.
func TestNetworksLimitRoutes(t *testing.T) {
	n := networkOnHosts(1000)
	for _, host := range n.Hosts {
		n.Paths = append(n.Paths, driver.PathStatus{Host: host, By: "native", Via: netip.MustParseAddr("192.0.2.1"), Dev: "eth0"})
	}
	n.Paths[999].By = "vxlan"

	out := networkOutput(n, 80)
	if lines := strings.Count(out, "\n"); lines > 24 {
		t.Fatalf("the output takes %d lines", lines)
	}
	for _, want := range []string{"on host1000: via vxlan", "16 of 1000 routes"} {
		if !strings.Contains(out, want) {
			t.Errorf("the output lacks %q:\n%s", want, out)
		}
	}

	if routes := strings.Count(networkOutput(n, 0), " on host"); routes != 1000 {
		t.Errorf("a pipe receives %d routes, want 1000", routes)
	}
}
