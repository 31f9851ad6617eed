package plugin

import (
	"errors"
	"net/netip"
	"slices"
	"strings"
	"testing"

	"github.com/isthmus-net/isthmus/internal/cluster"
)

// createDual makes the calls of docker network create --ipv6 with two subnets.
func (h *host) createDual(id, four, six string) error {
	h.t.Helper()
	request := map[string]any{"NetworkID": id, "Options": map[string]any{"com.docker.network.enable_ipv6": true, "com.docker.network.generic": nil}}
	var pools []string
	for _, of := range []struct{ data, subnet string }{{"IPv4Data", four}, {"IPv6Data", six}} {
		p, err := h.try("IpamDriver.RequestPool", map[string]any{"AddressSpace": "isthmus", "Pool": of.subnet, "V6": of.data == "IPv6Data"})
		if err != nil {
			return err
		}
		poolID := p["PoolID"].(string)
		pools = append(pools, poolID)
		gw := h.call("IpamDriver.RequestAddress", map[string]any{"PoolID": poolID, "Address": "", "Options": map[string]string{"RequestAddressType": "com.docker.network.gateway"}})
		request[of.data] = []any{map[string]any{"AddressSpace": "isthmus", "Pool": p["Pool"], "Gateway": gw["Address"]}}
	}
	_, err := h.try("NetworkDriver.CreateNetwork", request)
	for _, p := range pools {
		if err != nil {
			h.call("IpamDriver.ReleasePool", map[string]any{"PoolID": p})
		}
	}
	return err
}

// TestNetworkGetsAnotherSubnet removes a network on all hosts and recreates it with an additional IPv6 subnet. If an
// offline host still holds addresses of the old network, the error must explain how to release them.
func TestNetworkGetsAnotherSubnet(t *testing.T) {
	t.Parallel()
	hosts := newHosts(t, 2, "a secret of the cluster")
	remove := func(h *host, network, poolID string) {
		h.call("NetworkDriver.DeleteNetwork", map[string]any{"NetworkID": network})
		h.call("IpamDriver.ReleasePool", map[string]any{"PoolID": poolID})
	}
	for _, h := range hosts {
		h.start()
		h.awaitUp()
	}
	for i, subnet := range []string{"10.32.0.0/16", "10.33.0.0/16"} {
		var ids []string
		for _, h := range hosts {
			id, err := h.create(id64("0"+string(rune('1'+i))), subnet, nil, nil)
			if err != nil {
				t.Fatal(err)
			}
			ids = append(ids, id)
		}
		for j, h := range hosts {
			remove(h, id64("0"+string(rune('1'+i))), ids[j])
		}
	}
	for _, h := range hosts {
		if err := h.createDual(id64("03"), "10.32.0.0/16", "fd32::/64"); err != nil {
			t.Errorf("%s: the same network with another subnet: %v", h.cfg.Name, err)
		}
	}
	hosts[0].await("the cluster knows that nobody has the second one", func() bool {
		var backup struct{ Registry cluster.State }
		hosts[0].get("backup", &backup)
		n, _ := backup.Registry.NetworkOf([]cluster.PoolKey{pool("10.33.0.0/16")})
		return len(n.Pools) > 0 && len(n.Holders) == 0
	})
	hosts[1].stop()
	if err := hosts[0].createDual(id64("04"), "10.33.0.0/16", "fd33::/64"); err == nil || !strings.Contains(err.Error(), "run `isthmus networks forget 10.33.0.0/16` on host2") {
		t.Errorf("while a host keeps addresses: %v", err)
	}
	hosts[1].start()
	hosts[1].awaitUp()
	if _, err := runCommand(t, "--socket", hosts[1].cfg.Socket, "networks", "forget", "10.33.0.0/16"); err != nil {
		t.Errorf("forget it there: %v", err)
	}
	if err := hosts[0].createDual(id64("04"), "10.33.0.0/16", "fd33::/64"); err != nil {
		t.Errorf("after that: %v", err)
	}
}

// TestAddSubnetConcurrently checks that a host waits for another host that is making the same change.
func TestAddSubnetConcurrently(t *testing.T) {
	t.Parallel()
	hosts := newHosts(t, 2, "a secret of the cluster")
	for _, h := range hosts {
		h.start()
		h.awaitUp()
		h.createNetwork(id64("01"), "10.32.0.0/16")
	}
	for _, h := range hosts {
		h.call("NetworkDriver.DeleteNetwork", map[string]any{"NetworkID": id64("01")})
		h.call("IpamDriver.ReleasePool", map[string]any{"PoolID": "|10.32.0.0/16"})
	}
	registry := func() *cluster.State {
		var backup struct{ Registry cluster.State }
		hosts[0].get("backup", &backup)
		return &backup.Registry
	}
	old := pool("10.32.0.0/16")
	hosts[0].await("nobody has the network", func() bool { n, _ := registry().NetworkOf([]cluster.PoolKey{old}); return len(n.Holders) == 0 })
	late := hosts[1]
	late.call("IpamDriver.RequestPool", map[string]any{"AddressSpace": "isthmus", "Pool": old.Prefix.String()}) // its engine has started creating the network
	first := make(chan error)
	go func() { first <- hosts[0].createDual(id64("02"), "10.32.0.0/16", "fd32::/64") }()
	hosts[0].await("the first has given back its own", func() bool { return len(registry().LeasesOf(old, "")) < 2 })
	late.call("IpamDriver.ReleasePool", map[string]any{"PoolID": "|10.32.0.0/16"})
	if err := errors.Join(late.createDual(id64("02"), "10.32.0.0/16", "fd32::/64"), <-first); err != nil {
		t.Error(err)
	}
}

// TestMTUMismatch checks that the error names the hosts that currently have the network, and that its remedy works.
func TestMTUMismatch(t *testing.T) {
	t.Parallel()
	hosts := newHosts(t, 2, "a secret of the cluster")
	for _, h := range hosts {
		h.start()
		h.awaitUp()
		h.createNetwork(id64("01"), "10.32.0.0/16")
	}
	creator, other := hosts[0], hosts[1]
	remove := func(h *host) {
		h.call("IpamDriver.ReleasePool", map[string]any{"PoolID": "|10.32.0.0/16"})
		h.call("NetworkDriver.DeleteNetwork", map[string]any{"NetworkID": id64("01")})
	}
	create := func() error {
		_, err := creator.create(id64("02"), "10.32.0.0/16", nil, map[string]string{"mtu": "1400"})
		return err
	}
	// A host registers its network in the background, and status lists the host before that.
	creator.await("the cluster knows that both hosts have the network", func() bool {
		n, _ := creator.gate.Current()
		agreed, _ := n.ledger.State().NetworkOf([]cluster.PoolKey{{Prefix: netip.MustParsePrefix("10.32.0.0/16")}})
		return len(agreed.Holders) == 2
	})
	remove(creator)
	const want = "create network: network 10.32.0.0/16 uses mtu=computed on host2, but this request specifies mtu=1400; " +
		"to join the existing network, leave -o mtu out; to change the options, first remove the network on those hosts. With Compose, run `docker compose up -d --force-recreate --no-deps SERVICE...` on this host afterwards"
	if err := create(); err == nil || err.Error() != want {
		t.Errorf("got %v\nwant %s", err, want)
	}
	remove(other)
	creator.await("the network can be changed", func() bool { return create() == nil })
}

// TestStopIsAnnounced checks that other hosts learn when a plugin stops and when it starts again.
func TestStopIsAnnounced(t *testing.T) {
	t.Parallel()
	hosts := newHosts(t, 2, "a secret of the cluster")
	for _, h := range hosts {
		h.start()
		h.awaitUp()
		h.createNetwork(id64("01"), "10.32.0.0/16")
	}
	stopped := func() bool {
		return slices.ContainsFunc(hosts[0].status().Members, func(m cluster.Member) bool { return m.Info.Stopped })
	}
	hosts[0].await("learns of the other host's network", func() bool { return len(hosts[0].status().Networks[0].Hosts) == 2 })
	hosts[1].awaitAlive(2)
	hosts[1].stop()
	hosts[0].await("learns of the stop", stopped)
	hosts[1].start()
	hosts[0].await("learns of the start", func() bool { return !stopped() })
}
