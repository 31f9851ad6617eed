package driver

import (
	"context"
	"errors"
	"fmt"
	"net/netip"
	"strings"
	"sync"
	"testing"

	"github.com/docker/go-plugins-helpers/network"

	"github.com/isthmus-net/isthmus/driver/kernel"
	"github.com/isthmus-net/isthmus/internal/cluster"
	"github.com/isthmus-net/isthmus/internal/problem"
)

var anyContext = context.Background()

func TestContainerLifecycle(t *testing.T) {
	for _, attach := range []string{"macvlan", "bridge"} {
		t.Run(attach, func(t *testing.T) {
			h := startHost(t)
			h.app("attach=" + attach)
			h.contains("link is-v4097 type vxlan id 4097 local 192.168.202.1 dstport 8475 proxy")
			h.run("web", "app", "10.1.0.2/16 fd01::2/64")
			in, ok := h.kernel.Interface("/s/web", "eth0")
			if !ok || in.Link.MAC.String() != h.mac("web") || in.Link.MTU != 1450 || fmt.Sprint(in.Addrs) != "[10.1.0.2/16 fd01::2/64]" {
				t.Fatalf("inside: %+v", in)
			}
			if published := h.gossip.summary(); published != "net 1, 10.1.0.2" {
				t.Fatalf("published %s", published)
			}
			h.stopContainer("web")
			if published := h.gossip.summary(); published != "net 1" {
				t.Fatalf("published %s", published)
			}
			h.lacks("is-e")
			h.lacks("is-p")
			h.ok(h.delete("app"))
			if left := h.kernel.String(); left != "" {
				t.Fatalf("left in the kernel:\n%s", left)
			}
			h.await("the cluster state is updated", func() bool { return !h.ledger.holds() })
			if published := h.gossip.summary(); published != "" {
				t.Fatalf("published %s", published)
			}
		})
	}
}

func TestJoinResponse(t *testing.T) {
	for _, c := range []struct {
		options []string
		disable bool
	}{
		{nil, false},
		{[]string{"gateway=docker"}, false},
		{[]string{"gateway=none"}, true},
		{[]string{"--internal"}, true},
	} {
		t.Run(strings.Join(c.options, " "), func(t *testing.T) {
			h := startHost(t)
			h.app(c.options...)
			h.ok(h.endpoint("00112233445566778899aabbccddeeff00112233445566778899aabbccddeeff", "app", "10.1.0.2/16"))
			r, err := h.Join(anyContext, &network.JoinRequest{EndpointID: "00112233445566778899aabbccddeeff00112233445566778899aabbccddeeff", SandboxKey: "/s/x"})
			h.ok(err)
			if r.InterfaceName.SrcName != "is-e0011223344" || r.InterfaceName.DstPrefix != "eth" || r.Gateway != "" || r.GatewayIPv6 != "" || len(r.StaticRoutes) != 0 || r.DisableGatewayService != c.disable {
				t.Fatalf("answer %+v", r)
			}
		})
	}
}

func TestCallsAreIdempotent(t *testing.T) {
	h := startHost(t)
	h.app()
	h.app()
	h.run("web", "app", "10.1.0.2/16")
	mac, before := h.mac("web"), h.kernel.String()
	r, err := h.CreateEndpoint(anyContext, &network.CreateEndpointRequest{NetworkID: "app", EndpointID: "web", Interface: &network.EndpointInterface{Address: "10.1.0.2/16"}})
	h.ok(err)
	if r.Interface.MacAddress != mac {
		t.Fatalf("a repeated CreateEndpoint answers %s, the first one %s", r.Interface.MacAddress, mac)
	}
	_, err = h.callJoin("web")
	h.ok(err)
	if after := h.kernel.String(); after != before {
		t.Fatalf("a repeated Join changed the kernel:\n%s\nbefore:\n%s", after, before)
	}
	for range 2 {
		h.stopContainer("web")
		h.ok(h.delete("app"))
	}
	if left := h.kernel.String(); left != "" {
		t.Fatalf("left in the kernel:\n%s", left)
	}
}

// TestUnknownIDs checks calls for networks and endpoints that the plugin does not know, as happens after its state was
// lost.
func TestUnknownIDs(t *testing.T) {
	h := startHost(t)
	h.ok(h.Leave(anyContext, &network.LeaveRequest{EndpointID: "x"}))
	h.ok(h.DeleteEndpoint(anyContext, &network.DeleteEndpointRequest{EndpointID: "x"}))
	h.ok(h.delete("x"))
	_, err := h.callJoin("0123456789abcdef")
	h.refused(err, "join: endpoint 0123456789ab is unknown to the plugin; start the container again")
	h.refused(h.endpoint("e", "0123456789abcdef", "10.1.0.2/16"), "create endpoint: network 0123456789ab is unknown to the plugin because the plugin's state was lost; remove the network and create it again")
	info, err := h.EndpointOperInfo(anyContext, &network.InfoRequest{EndpointID: "x"})
	if err != nil || info.Value == nil {
		t.Fatalf("got %+v, %v", info, err)
	}
}

// An interface with an MTU below 1280 has no IPv6, and the MTU of the fallback tunnel is lower than that of the
// network.
func TestFallbackCarriesIPv6(t *testing.T) {
	for _, c := range []struct {
		options []string
		err     string
	}{
		{[]string{"mtu=1280"}, "create network: mtu=1280 is too small for IPv6 with fallback=vxlan, which needs 1330; use -o mtu=1330 or more if the underlay allows it, or use -o fallback=none"},
		{[]string{"mtu=1280", "fallback=gre"}, "create network: mtu=1280 is too small for IPv6 with fallback=gre, which needs 1304; use -o mtu=1304 or more if the underlay allows it, or use -o fallback=none"},
		{[]string{"mtu=1280", "fallback=none"}, ""},
		{[]string{"mtu=1330"}, ""},
	} {
		h := startHost(t)
		r := request("n", []string{"fd01::/64"}, append(c.options, "mode=host-gw")...)
		r.IPv6Data[0].Gateway = "fd01::1/64"
		if err := h.CreateNetwork(anyContext, r); c.err != "" {
			h.refused(err, c.err)
		} else {
			h.ok(err)
		}
	}
}

func TestCreateNetworkRefusals(t *testing.T) {
	for _, c := range []struct {
		name  string
		setup func(h *host)
		pools []string
		opts  []string
		err   string
	}{
		{"unknown option", nil, []string{"10.1.0.0/16"}, []string{"attach=ipvlan"}, "create network: option attach=ipvlan is invalid; valid values are auto, macvlan, bridge"},
		{"foreign IPAM", nil, []string{"LocalDefault|10.1.0.0/16"}, nil, "create network: addresses in 10.1.0.0/16 come from another IPAM driver, which does not know which addresses other hosts use; add --ipam-driver ISTHMUS_PLUGIN (or add -o ipam=foreign and make sure that no two hosts use the same address)"},
		{"foreign but ours", nil, []string{"10.1.0.0/16"}, []string{"ipam=foreign"}, "create network: option ipam=foreign is set, but the IPAM driver is isthmus; omit the option, or choose another --ipam-driver"},
		{"null IPAM", nil, []string{"null|0.0.0.0/0"}, nil, "create network: the network has no subnet; add --ipam-driver ISTHMUS_PLUGIN"},
		{"no pool", nil, nil, nil, "create network: the network has no subnet; add --ipam-driver ISTHMUS_PLUGIN"},
		{"space on one side", nil, []string{"10.1.0.0/16"}, []string{"space=blue"}, "create network: pool 10.1.0.0/16 in space blue was not allocated by isthmus; pass the same NAME to --ipam-opt space=NAME and -o space=NAME, or omit both"},
		{"mtu too large", nil, []string{"10.1.0.0/16"}, []string{"mtu=1500"}, "create network: mtu=1500 needs packets of 1550 bytes, but the underlay MTU is 1500; use -o mtu=1450 or less, or omit the option"},
		{"Docker's mtu too large", nil, []string{"10.1.0.0/16"}, []string{"com.docker.network.driver.mtu=9000"}, "create network: mtu=8950 needs packets of 9000 bytes, but the underlay MTU is 1500; use -o mtu=1450 or less, or omit the option"},
		{"mtu too small for IPv6", nil, []string{"fd01::/64"}, []string{"mtu=1200"}, "create network: mtu=1200 is too small for IPv6, which needs 1280; use -o mtu=1280 or more, or omit the IPv6 subnet"},
		{"underlay too small for IPv6", func(h *host) { h.ok(h.SetUnderlay(netip.Addr{}, 1280)) }, []string{"fd01::/64"}, nil, "create network: the underlay MTU is 1280, but IPv6 in this network needs 1330; raise the underlay MTU, or omit the IPv6 subnet"},
		{"mtu of another host", func(h *host) { h.createOnHost2(cluster.Definition{Mode: "vxlan", MTU: 8000}) }, []string{"10.1.0.0/16"}, nil, "create network: host2 created the network, and its mtu=8000 needs packets of 8050 bytes, but the underlay MTU is 1500; remove the network on all hosts and create it with -o mtu=1450 or less"},
		{"contradiction", func(h *host) { h.createOnHost2(cluster.Definition{Mode: "vxlan", ARP: "flood"}) }, []string{"10.1.0.0/16"}, []string{"arp=suppress"}, "create network: attach network 10.1.0.0/16: network 10.1.0.0/16 is {Mode:vxlan VNI:4097 MTU:0 ARP:flood BUM:replicate Encrypt:off Underlay: Submode: Flag: VLAN: Fallback: Gateway:docker RouteTo:}"},
		{"encrypted without a key", nil, []string{"10.1.0.0/16"}, []string{"encrypted="}, "create network: encrypt=wireguard: the cluster has no key, so any machine could join it and read the traffic; give it a key with `isthmus key rotate`"},
		{"no answer", func(h *host) { h.ledger.setUnreachable(true) }, []string{"10.1.0.0/16"}, nil, "create network: attach network 10.1.0.0/16: ask the cluster: host9 does not answer"},
		{"no addresses", func(h *host) { h.addresses.fail(errors.New("pool is full")) }, []string{"10.1.0.0/16"}, nil, "create network: pool is full"},
		{"device in the way", func(h *host) { h.kernel.Fail(-1, "add link is-v4097", errors.New("VNI is in use")) }, []string{"10.1.0.0/16"}, nil, "create network: add link is-v4097: VNI is in use\nadd link is-a4097: no such parent is-v4097"},
		{"kernel unreadable", func(h *host) { h.kernel.Fail(-1, "dump", errors.New("no netlink")) }, []string{"10.1.0.0/16"}, nil, "create network: read kernel state: no netlink"},
		{"guard refused", func(h *host) { h.kernel.Fail(-1, "add guard", errors.New("no nftables")) }, []string{"10.1.0.0/16"}, nil, "create network: add guard is-a4097 drop-input: no nftables\nadd guard is-v4097 drop-input: no nftables"},
	} {
		t.Run(c.name, func(t *testing.T) {
			h := startHost(t)
			if c.setup != nil {
				c.setup(h)
			}
			h.refused(h.create("n", c.pools, c.opts...), c.err)
			// Once the fault is cleared, no partially created objects remain.
			h.kernel.ClearFaults()
			h.ledger.setUnreachable(false)
			h.await("nothing is left", func() bool { return h.kernel.String() == "" && !h.ledger.holds() })
			if n := len(h.store.Intent().Networks); n != 0 {
				t.Fatalf("%d networks are stored", n)
			}
		})
	}
}

// createOnHost2 makes host2 create a network with the given subnets, or with 10.1.0.0/16 by default.
func (h *host) createOnHost2(def cluster.Definition, subnets ...string) {
	h.t.Helper()
	if len(subnets) == 0 {
		subnets = []string{"10.1.0.0/16"}
	}
	_, err := h.ledger.propose(anyContext, cluster.Command{Host: "host2", AttachNetwork: &cluster.AttachNetwork{Pools: pools(subnets...), Def: def}})
	h.ok(err)
}

func TestTwoDockerNetworksAreOne(t *testing.T) {
	h := startHost(t)
	h.app("attach=bridge")
	h.ok(h.create("again", []string{"fd01::/64", "10.1.0.0/16"}, "attach=bridge", "same_as=app"))
	h.refused(h.create("third", []string{"10.1.0.0/16", "fd01::/64"}, "mode=host-gw"), "create network: networks again and third on this host have the same subnets (10.1.0.0/16 + fd01::/64) and are therefore one network, but the first has mode=vxlan and the second has mode=host-gw; use the same value or different subnets")
	h.refused(h.create("third", []string{"10.1.0.0/16", "fd01::/64"}, "attach=macvlan"), "create network: networks again and third on this host have the same subnets (10.1.0.0/16 + fd01::/64) and are therefore one network, but the first has attach=bridge and the second has attach=macvlan; use the same value or different subnets")
	h.refused(h.create("third", []string{"10.1.0.0/16", "fd01::/64"}, "attach=bridge", "--internal"), "create network: networks again and third on this host have the same subnets (10.1.0.0/16 + fd01::/64) and are therefore one network, but the first has internal=false and the second has internal=true; use the same value or different subnets")
	h.run("web", "app", "10.1.0.2/16")
	h.run("db", "again", "10.1.0.3/16")
	h.stopContainer("web")
	h.ok(h.delete("app"))
	h.contains("is-b4097")
	if _, ok := h.kernel.Interface("/s/db", "eth0"); !ok {
		t.Fatal("removing one of two Docker networks took a container off the other")
	}
	h.stopContainer("db")
	h.ok(h.delete("again"))
	if left := h.kernel.String(); left != "" {
		t.Fatalf("left in the kernel:\n%s", left)
	}
}

// TestWithoutTheCluster checks that a network in the local copy of the cluster state can be removed and recreated while
// the cluster is unreachable.
func TestWithoutTheCluster(t *testing.T) {
	h := startHost(t)
	h.app()
	h.ledger.setUnreachable(true)
	h.run("web", "app", "10.1.0.2/16")
	h.stopContainer("web")
	h.ok(h.delete("app"))
	h.app()
	h.run("web2", "app", "10.1.0.2/16")
	h.stopContainer("web2")
	h.ok(h.delete("app"))
	h.restart(fastIntervals)
	h.await("it keeps asking", func() bool { return h.ledger.count() > 3 })
	h.ledger.setUnreachable(false)
	h.await("the cluster knows in the end", func() bool { return !h.ledger.holds() })
}

// TestRedefine checks that a network that no host uses can be recreated with different options immediately after its
// removal. While the cluster is unreachable, it can be recreated only with the same options.
func TestRedefine(t *testing.T) {
	h := startHost(t)
	for _, c := range []struct {
		options []string
		want    string
	}{
		{[]string{"arp=flood"}, "dstport 8475 address"},
		{nil, "dstport 8475 proxy address"},
		{[]string{"mtu=1300"}, "mtu 1300"},
		{nil, "mtu 1450"},
	} {
		h.ok(h.create("n", []string{"10.1.0.0/16"}, c.options...))
		h.contains(c.want)
		h.ok(h.delete("n"))
	}
	h.ok(h.create("n", []string{"10.1.0.0/16"}))
	h.ledger.setUnreachable(true)
	h.ok(h.delete("n"))
	h.refused(h.create("n", []string{"10.1.0.0/16"}, "arp=flood"), "create network: redefine network 10.1.0.0/16: ask the cluster: host9 does not answer")
	h.ok(h.create("n", []string{"10.1.0.0/16"}, "arp=suppress"))
}

// TestAttachInBackground checks that a network that exists on other hosts is usable before this host is registered as a
// holder.
func TestAttachInBackground(t *testing.T) {
	h := startHost(t)
	h.createOnHost2(cluster.Definition{Mode: "vxlan", Underlay: "ipv4"})
	h.ledger.setUnreachable(true)
	h.ok(h.create("n", []string{"10.1.0.0/16"}))
	h.contains("is-v4097")
	if h.ledger.holds() {
		t.Fatal("the cluster was asked")
	}
	h.await("it is a problem meanwhile", func() bool { return len(h.Networks()[0].Problems) == 1 })
	h.ledger.setUnreachable(false)
	h.await("the cluster state is updated", h.ledger.holds)
	h.await("it is no problem any more", func() bool { return len(h.Networks()[0].Problems) == 0 })
}

// TestClusterStateRebuilt checks that the driver follows when the cluster state loses a network and assigns it a new
// ID.
func TestClusterStateRebuilt(t *testing.T) {
	h := startHost(t)
	h.app()
	h.run("web", "app", "10.1.0.2/16")
	h.ledger.mu.Lock()
	reg := *h.ledger.reg
	reg.Networks, reg.NextNet, reg.Gen = map[uint32]cluster.Network{}, 9, 1
	reg.Index++
	h.ledger.reg = &reg
	h.ledger.mu.Unlock()
	h.registrar.wake()
	h.await("records carry the new number", func() bool { return h.gossip.summary() == "net 9, 10.1.0.2" })
	h.contains("is-v4097") // the VNI is unchanged, so the device is not recreated
	if log := strings.Join(h.kernel.Log(), "\n"); strings.Contains(log, "del link is-v4097") {
		t.Fatalf("the device was recreated:\n%s", log)
	}
}

func TestForeignIPAM(t *testing.T) {
	h := startHost(t)
	h.ok(h.create("n", []string{"LocalDefault|10.1.0.0/16"}, "ipam=foreign"))
	if !h.ledger.holds() || len(h.ledger.State().Pools) != 1 {
		t.Fatal("the pool was not attached")
	}
	h.gossip.announce("host2", remote(1, "db", "10.1.0.3", "02:00:00:00:02:03"))
	h.refused(h.endpoint("web", "n", "10.1.0.3/16"), "create endpoint: address 10.1.0.3 is in use by a container on host2; give each host its own --ip-range, or use --ipam-driver ISTHMUS_PLUGIN")
	h.ok(h.endpoint("web", "n", "10.1.0.4/16"))
	if lease := h.store.Intent().Endpoints["web"].Lease4; lease != 0 {
		t.Fatalf("lease %d for an address of another IPAM", lease)
	}
	h.ledger.setUnreachable(true)
	h.ok(h.delete("n"))
	h.restart(fastIntervals)
	h.ledger.setUnreachable(false)
	h.await("pool and network are given back", func() bool { return !h.ledger.holds() })
	h.await("and that is remembered", func() bool { return len(h.store.Intent().Detaching) == 0 })
}

func TestCreateEndpointRefusals(t *testing.T) {
	h := startHost(t)
	h.app()
	h.run("0123456789abcdef", "app", "10.1.0.2/16")
	ask := func(i *network.EndpointInterface, options map[string]any) error {
		_, err := h.CreateEndpoint(anyContext, &network.CreateEndpointRequest{NetworkID: "app", EndpointID: "e", Interface: i, Options: options})
		return err
	}
	for _, c := range []struct {
		name    string
		i       *network.EndpointInterface
		options map[string]any
		err     string
	}{
		{"nothing", nil, nil, "create endpoint: the request has no endpoint ID or no interface"},
		{"no address", &network.EndpointInterface{}, nil, "create endpoint: the endpoint has no IP address"},
		{"outside", &network.EndpointInterface{Address: "10.2.0.2/16"}, nil, "create endpoint: address 10.2.0.2 is outside the network's subnets (10.1.0.0/16 + fd01::/64)"},
		{"in use", &network.EndpointInterface{Address: "10.1.0.2/16"}, nil, "create endpoint: address 10.1.0.2 is in use by another container on this host (endpoint 0123456789ab)"},
		{"MAC in use", &network.EndpointInterface{Address: "10.1.0.3/16", MacAddress: h.mac("0123456789abcdef")}, nil, "create endpoint: MAC address " + h.mac("0123456789abcdef") + " is in use by another container on this host (endpoint 0123456789ab); choose another --mac-address"},
		{"multicast MAC", &network.EndpointInterface{Address: "10.1.0.3/16", MacAddress: "01:00:5e:00:00:01"}, nil, "create endpoint: MAC address 01:00:5e:00:00:01 is not a valid unicast address; choose another --mac-address"},
		{"bad MAC", &network.EndpointInterface{Address: "10.1.0.3/16", MacAddress: "x"}, nil, `create endpoint: parse MAC address "x": need six hexadecimal pairs`},
		{"mistyped option", &network.EndpointInterface{Address: "10.1.0.3/16"}, map[string]any{"allow-to": "db"}, "create endpoint: unknown endpoint option allow-to (did you mean allow_to?); the supported options are allow_from, allow_to and Docker's own endpoint options"},
		{"option", &network.EndpointInterface{Address: "10.1.0.3/16"}, map[string]any{"ingress": "1"}, "create endpoint: unknown endpoint option ingress; the supported options are allow_from, allow_to and Docker's own endpoint options"},
		{"name", &network.EndpointInterface{Address: "10.1.0.3/16"}, map[string]any{ifnameKey: "is-1"}, `create endpoint: interface name "is-1" starts with "is-", which is reserved for the interfaces of isthmus; choose another name`},
	} {
		t.Run(c.name, func(t *testing.T) { h.refused(ask(c.i, c.options), c.err) })
	}
	r, err := h.CreateEndpoint(anyContext, &network.CreateEndpointRequest{NetworkID: "app", EndpointID: "e", Interface: &network.EndpointInterface{Address: "10.1.0.3/16", MacAddress: "02:00:00:00:00:09"}, Options: map[string]any{ifnameKey: "vpn0", "com.docker.network.portmap": []any{}}})
	h.ok(err)
	if *r.Interface != (network.EndpointInterface{}) {
		t.Fatalf("answered %+v though Docker gave all", r.Interface)
	}
	j, err := h.callJoin("e")
	h.ok(err)
	if j.InterfaceName.DstPrefix != "vpn" {
		t.Fatalf("named %q", j.InterfaceName.DstPrefix)
	}
}

// TestJoinFails checks the cleanup when Join fails with a kernel error and Docker then deletes the endpoint.
func TestJoinFails(t *testing.T) {
	h := startHost(t)
	h.app()
	h.ok(h.endpoint("web", "app", "10.1.0.2/16"))
	h.kernel.Fail(-1, "make", errors.New("no memory"))
	_, err := h.callJoin("web")
	h.refused(err, "join: no memory")
	h.check(problem.IsTemporary(err), "a kernel error is permanent")
	h.kernel.ClearFaults()
	h.kernel.Fail(-1, "link is-v4097", errors.New("no memory"))
	h.kernel.Delete(kernel.Link{Name: "is-v4097"}.Key())
	_, err = h.callJoin("web")
	h.refused(err, "join: add link is-v4097: no memory\nadd link is-a4097: no memory")
	if published := h.gossip.summary(); strings.Contains(published, "10.1.0.2") {
		t.Fatalf("published %s", published)
	}
	h.ok(h.DeleteEndpoint(anyContext, &network.DeleteEndpointRequest{EndpointID: "web"}))
	h.kernel.ClearFaults()
	h.ok(h.delete("app"))
	h.await("nothing is left", func() bool { return h.kernel.String() == "" })
}

// TestJoinRecreatesMissingDevice checks that Join succeeds if the VXLAN device was deleted just before the call.
func TestJoinRecreatesMissingDevice(t *testing.T) {
	h := startHost(t)
	h.app()
	h.ok(h.endpoint("web", "app", "10.1.0.2/16"))
	h.kernel.Delete(kernel.Link{Name: "is-v4097"}.Key())

	// The loop may recreate the device before Join runs, so the first attempt is made to fail in any case.
	h.kernel.Fail(1, "make is-e7765620000", errors.New("no such device"))

	_, err := h.callJoin("web")
	h.ok(err)
	h.contains("link is-v4097")
	h.contains("link is-e7765620000 type macvlan")
}

// TestJoinIgnoresRemoteEntries checks that a local container can start even if the kernel rejects an entry for a remote
// endpoint.
func TestJoinIgnoresRemoteEntries(t *testing.T) {
	h := startHost(t)
	h.app()
	h.kernel.Fail(-1, "add neigh 10.1.0.3", errors.New("table overflow"))
	h.gossip.announce("host2", remote(1, "db", "10.1.0.3", "02:00:00:00:02:03"))
	h.run("web", "app", "10.1.0.2/16")
	h.await("status says so", func() bool { return strings.Contains(h.Status().Error, "table overflow") })
	h.kernel.ClearFaults()
	h.awaitHas("neigh 10.1.0.3")
	h.await("status is well", func() bool { return h.Status().Error == "" })
}

// TestConcurrentStarts starts and stops containers concurrently on two networks.
func TestConcurrentStarts(t *testing.T) {
	h := startHost(t)
	h.app()
	h.ok(h.create("second", []string{"10.2.0.0/16"}, "attach=bridge"))
	var wait sync.WaitGroup
	for i := range 40 {
		wait.Go(func() {
			id, net := fmt.Sprintf("%02d-container", i), "app"
			if i%2 == 1 {
				net = "second"
			}
			h.run(id, net, fmt.Sprintf("10.%d.0.%d/16", 1+i%2, 2+i))
			if i%4 < 2 {
				h.stopContainer(id)
			}
		})
	}
	wait.Wait()
	if n := strings.Count(h.gossip.summary(), "10."); n != 20 {
		t.Fatalf("%d endpoints published, want 20: %s", n, h.gossip.summary())
	}
	if n := strings.Count(h.kernel.String(), "sandbox "); n != 20 {
		t.Fatalf("%d containers have an interface, want 20:\n%s", n, h.kernel)
	}
}

func TestSwarmCalls(t *testing.T) {
	h := startHost(t)
	r, err := h.AllocateNetwork(anyContext, &network.AllocateNetworkRequest{Options: map[string]string{"attach": "bridge"}})
	if err != nil || r.Options["attach"] != "bridge" {
		t.Fatalf("got %+v, %v", r, err)
	}
	_, err = h.AllocateNetwork(anyContext, &network.AllocateNetworkRequest{Options: map[string]string{"host_access": "on"}})
	h.refused(err, "allocate network: option host_access=on does not apply to mode vxlan; omit it, because each host reaches its own containers, and all containers with gateway=distributed")
	h.ok(h.FreeNetwork(anyContext, &network.FreeNetworkRequest{}))
	h.ok(h.DiscoverNew(anyContext, &network.DiscoveryNotification{}))
	h.ok(h.DiscoverDelete(anyContext, &network.DiscoveryNotification{}))
	h.ok(h.ProgramExternalConnectivity(anyContext, &network.ProgramExternalConnectivityRequest{}))
	h.ok(h.RevokeExternalConnectivity(anyContext, &network.RevokeExternalConnectivityRequest{}))
}

func TestIfname(t *testing.T) {
	for _, c := range []struct{ in, whole, prefix, err string }{
		{"lan5", "lan5", "lan", ""},
		{"wan", "wan", "wan", ""},
		{"7", "7", "", ""},
		{"fifteen-letters", "fifteen-letters", "fifteen-lett", ""},
		{"vpn1234567890123", "", "vpn", ""},
		{"is-v1", "", "", "reserved for the interfaces of isthmus"},
		{"averyverylongname0", "", "", "use up to 15"},
		{"", "", "", "use up to 15"},
		{"..", "", "", "use up to 15"},
		{"a b", "", "", "use up to 15"},
		{"a/b", "", "", "use up to 15"},
		{"eth0:1", "", "", "use up to 15"},
		{"eth%d", "", "", "use up to 15"},
	} {
		whole, prefix, err := parseIfname(c.in)
		if whole != c.whole || prefix != c.prefix || (err == nil) != (c.err == "") || !strings.Contains(errorText(err), c.err) {
			t.Errorf("ifname(%q) = %q, %q, %v; want %+v", c.in, whole, prefix, err, c)
		}
	}
}

// TestJoinOutlastsTimeouts checks that Join succeeds although requests to the kernel time out, as they do in a stall.
func TestJoinOutlastsTimeouts(t *testing.T) {
	h := startHost(t)
	h.app()
	h.ok(h.endpoint("web", "app", "10.1.0.2/16"))
	h.kernel.Fail(3, "make", context.DeadlineExceeded)

	_, err := h.callJoin("web")
	h.ok(err)
}
