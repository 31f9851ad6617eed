//go:build e2e

package e2e

import (
	"errors"
	"fmt"
	"net/netip"
	"strings"
	"testing"
	"time"

	"github.com/isthmus-net/isthmus/e2e/lab"
)

// clientAddresses checks that the clients of published ports keep their addresses in a network with a single gateway.
func (r *routes) clientAddresses(t *testing.T) {
	h := r.Host(2)
	servers := r.startPublishing(t, r.Host(1), h)
	defer removeBoxes(t, servers...)

	server := servers[1]
	r.awaitClientAddresses(t, servers...)
	eventually(t, 10*time.Second, func() error { return checkEgressHost(server, r.Host(1)) })

	server.runInSandbox(t, "ip link del eth0")
	r.awaitClientAddresses(t, server)

	kill(t, h)
	r.awaitClientAddresses(t, server)

	docker(t, h, "network", "disconnect", "one", server.name)
	if left := server.runInSandbox(t, "nft list tables; ip rule; ip -6 rule"); strings.Contains(left, "isthmus_return") || strings.Contains(left, "fwmark") {
		t.Errorf("the container has left the network, but still has these objects:\n%s", left)
	}
}

// startPublishing runs box identify with a published port on each of the hosts, in the network with a single gateway.
func (r *routes) startPublishing(t *testing.T, hosts ...*lab.Host) (servers []*box) {
	for _, h := range hosts {
		servers = append(servers, runIdentify(t, h, "identify", "one", "-p", "8090:"+identifyPort, "-p", "8090:"+identifyPort+"/udp"))
	}

	return servers
}

// awaitClientAddresses waits until the servers see the addresses of the external machine, over TCP and UDP in both families.
func (r *routes) awaitClientAddresses(t *testing.T, servers ...*box) {
	t.Helper()

	for _, server := range servers {
		for client, host := range map[string]netip.Addr{outside: server.host.IP(), outside6: server.host.IP6()} {
			all := attempts{}
			all.add(host.String(), host.String(), func(string) string { return "8090" })

			eventually(t, 20*time.Second, func() (err error) {
				seen := onMachine(r.machine).try(t, all)
				for label := range all {
					if seen[label] != client {
						err = errors.Join(err, fmt.Errorf("%s: the server sees %q, want %s", label, seen[label], client))
					}
				}

				return err
			})
		}
	}
}
