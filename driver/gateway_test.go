package driver

import (
	"context"
	"errors"
	"fmt"
	"maps"
	"net/netip"
	"slices"
	"strings"
	"sync/atomic"
	"testing"

	"github.com/docker/go-plugins-helpers/network"

	"github.com/isthmus-net/isthmus/driver/intent"
	"github.com/isthmus-net/isthmus/driver/kernel"
	"github.com/isthmus-net/isthmus/driver/plan"
	"github.com/isthmus-net/isthmus/internal/cluster"
	"github.com/isthmus-net/isthmus/internal/container"
	"github.com/isthmus-net/isthmus/internal/engine"
	"github.com/isthmus-net/isthmus/internal/problem"
)

// A container may be in two networks that are connected with route_to, unless one of them is internal. Docker refuses
// to connect a container to a network that one of its routes covers.
func TestContainerInJoinedNetworks(t *testing.T) {
	const refused = "join: the container is already in network 10.1.0.0/16, which route_to joins with 10.2.0.0/16, and one of the two is internal; connect the container to only one of them"
	for _, c := range []struct {
		first, second []string
		refused       string
	}{
		{[]string{"mode=host-gw"}, []string{"mode=routed", "route_to=10.1.0.0/16"}, ""},
		{[]string{"gateway=distributed", "route_to=10.2.0.0/16"}, []string{"mode=host-gw"}, ""},
		{[]string{"mode=host-gw", "--internal"}, []string{"mode=host-gw"}, ""},
		{[]string{"mode=host-gw", "--internal"}, []string{"mode=routed", "route_to=10.1.0.0/16"}, refused},
		{[]string{"gateway=distributed"}, []string{"mode=host-gw", "route_to=10.1.0.0/16,10.2.0.0/16", "--internal"}, refused},
	} {
		h := startHost(t)
		for i, options := range [][]string{c.first, c.second} {
			r := request(fmt.Sprint("net", i+1), []string{fmt.Sprintf("10.%d.0.0/16", i+1)}, options...)
			r.IPv4Data[0].Gateway = fmt.Sprintf("10.%d.0.1/16", i+1)
			h.ok(h.CreateNetwork(anyContext, r))
		}
		for i := range 2 {
			h.ok(h.endpoint(fmt.Sprint("web", i+1), fmt.Sprint("net", i+1), fmt.Sprintf("10.%d.0.2/16", i+1)))
			answer, err := h.Join(anyContext, &network.JoinRequest{EndpointID: fmt.Sprint("web", i+1), SandboxKey: "/s/web"})
			if i == 1 && c.refused != "" {
				h.refused(err, c.refused)
				continue
			}
			h.ok(err)
			for _, r := range answer.StaticRoutes {
				if c.refused == "" && strings.HasPrefix(r.Destination, fmt.Sprintf("10.%d.", 2-i)) {
					t.Errorf("%v: a route leads to the other network: %s", c, r.Destination)
				}
			}
		}
	}
}

// A container in two internal networks that both route to a third network gets only one route to it.
func TestRoutesAreNotDuplicated(t *testing.T) {
	h := startHost(t)
	for i, options := range [][]string{{"mode=host-gw", "--internal", "route_to=10.9.0.0/16"}, {"mode=routed", "--internal", "route_to=10.9.0.0/16"}} {
		id, pool := fmt.Sprint("net", i), fmt.Sprintf("10.%d.0", i+1)
		r := request(id, []string{pool + ".0/16"}, options...)
		r.IPv4Data[0].Gateway = pool + ".1/16"
		h.ok(h.CreateNetwork(anyContext, r))
		h.ok(h.endpoint(fmt.Sprint("web", i), id, pool+".2/16"))
		answer, err := h.Join(anyContext, &network.JoinRequest{EndpointID: fmt.Sprint("web", i), SandboxKey: "/s/web"})
		h.ok(err)
		published := slices.ContainsFunc(answer.StaticRoutes, func(r *network.StaticRoute) bool { return r.Destination == "10.9.0.0/16" })
		if published != (i == 0) {
			t.Errorf("interface %d: told of 10.9.0.0/16: %t", i, published)
		}
	}
}

// The subnets of an overlay form one layer 2 segment, so every container reaches all of them directly.
func TestOverlayWithTwoSubnets(t *testing.T) {
	h := startHost(t)
	h.ok(h.create("big", []string{"10.1.0.0/24", "10.2.0.0/24", "fd01::/64"}))
	h.ok(h.endpoint("web", "big", "10.2.0.2/24 fd01::2/64"))
	answer, err := h.callJoin("web")
	h.ok(err)
	if len(answer.StaticRoutes) != 1 || *answer.StaticRoutes[0] != (network.StaticRoute{Destination: "10.1.0.0/24", RouteType: connected}) {
		t.Errorf("routes %v", answer.StaticRoutes)
	}
}

// pingCounter is a kernel that counts Ping calls and replies.
type pingCounter struct {
	kernel.Kernel
	calls, answers atomic.Int32
}

func (c *pingCounter) Ping(ctx context.Context, echoes []kernel.Echo) ([]bool, error) {
	answers, err := c.Kernel.Ping(ctx, echoes)
	c.calls.Add(1)
	for _, yes := range answers {
		if yes {
			c.answers.Add(1)
		}
	}
	return answers, err
}

// TestGatewayHostFailover checks that when the gateway host stops answering pings, another host takes over until it
// answers again, even though gossip still considers it alive.
func TestGatewayHostFailover(t *testing.T) {
	h := newHost(t, t.TempDir())
	wrapper := &pingCounter{Kernel: h.kernel}
	h.driverKernel = wrapper
	h.start(fastIntervals)
	defer func() { h.stop() }()
	h.kernel.SetDevice(nic("eth0", func(d *kernel.Device) { d.Addrs = prefixes("192.168.202.1/24") }))
	h.gossip.announce("host2", cluster.Record{Network: 1})
	r := request("app", []string{"10.1.0.0/16"}, "gateway=host:host2")
	r.IPv4Data[0].Gateway = "10.1.0.1/16"
	h.ok(h.CreateNetwork(anyContext, r))
	elsewhere, here := "neigh 10.1.0.1 dev is-v4097", "addr 10.1.0.1/32 dev is-b4097"
	h.awaitHas(elsewhere)
	h.lacks(here)
	h.await("host2 answers", func() bool { return wrapper.answers.Load() > 1 }) // a host that never replied may just be blocking pings
	h.kernel.SetUnanswered(netip.MustParseAddr("192.168.202.2"), true)
	h.awaitHas(here)
	h.lacks(elsewhere)
	h.kernel.SetUnanswered(netip.MustParseAddr("192.168.202.2"), false)
	h.awaitHas(elsewhere)
	h.lacks(here)
}

// TestBackupGatewayFailover checks that if the backup gateway also stops answering, the next host takes over without
// flapping.
func TestBackupGatewayFailover(t *testing.T) {
	h := newHost(t, t.TempDir())
	wrapper := &pingCounter{Kernel: h.kernel}
	h.driverKernel = wrapper
	h.start(fastIntervals)
	defer func() { h.stop() }()
	h.kernel.SetDevice(nic("eth0", func(d *kernel.Device) { d.Addrs = prefixes("192.168.202.1/24") }))
	for _, host := range []string{"host0", "host2"} {
		h.gossip.announce(host, cluster.Record{Network: 1})
	}
	r := request("app", []string{"10.1.0.0/16"}, "gateway=host:host2")
	r.IPv4Data[0].Gateway = "10.1.0.1/16"
	h.ok(h.CreateNetwork(anyContext, r))
	h.await("host2 answers", func() bool { return wrapper.answers.Load() > 1 })
	h.kernel.SetUnanswered(netip.MustParseAddr("192.168.202.2"), true)
	h.await("host0 stands in", h.problem(problem.GatewayOff, "host0 has taken over"))
	before := wrapper.answers.Load()
	h.await("host0 answers", func() bool { return wrapper.answers.Load() > before+1 })
	h.kernel.SetUnanswered(netip.MustParseAddr("192.168.202.0"), true)
	h.awaitHas("addr 10.1.0.1/32 dev is-b4097")
	h.kernel.ResetLog()
	requested := wrapper.calls.Load()
	h.await("it was asked again", func() bool { return wrapper.calls.Load() > requested+10 })
	h.ok(h.loop.Sync(anyContext, 0))
	if log := strings.Join(h.kernel.Log(), "\n"); strings.Contains(log, "addr 10.1.0.1/32") {
		t.Errorf("this host was the gateway, and was not:\n%s", log)
	}
	h.contains("addr 10.1.0.1/32 dev is-b4097")
}

// TestGatewayHostUnreachableAtStartup checks that if no other host responds after a boot, this host waits a while
// for the gateway host and then takes over.
func TestGatewayHostUnreachableAtStartup(t *testing.T) {
	h := newHost(t, t.TempDir())
	h.start(fastIntervals)
	defer func() { h.stop() }()
	h.kernel.SetDevice(nic("eth0", func(d *kernel.Device) { d.Addrs = prefixes("192.168.202.1/24") }))
	h.gossip.change(func() { h.gossip.converged = false })
	h.kernel.SetUnanswered(netip.MustParseAddr("192.168.202.2"), true)
	h.ledger.register(cluster.Host{ID: "host2", Name: "host2", Session: 1, VTEP: netip.MustParseAddr("192.168.202.2")})
	r := request("app", []string{"10.1.0.0/16"}, "gateway=host:host2")
	r.IPv4Data[0].Gateway = "10.1.0.1/16"
	h.ok(h.CreateNetwork(anyContext, r))
	h.ledger.update(func(reg *cluster.State) {
		reg.Networks = maps.Clone(reg.Networks)
		for id, n := range reg.Networks {
			n.Holders = append(slices.Clone(n.Holders), "host2")
			reg.Networks[id] = n
		}
	})
	h.stop()
	h.kernel.Delete(kernel.Link{Name: "is-v4097"}.Key(), kernel.Link{Name: "is-b4097"}.Key())
	h.start(fastIntervals)
	h.awaitHas("neigh 10.1.0.1 dev is-v4097")
	h.awaitHas("addr 10.1.0.1/32 dev is-b4097")
}

func TestHostAccess(t *testing.T) {
	for _, mode := range []string{"mode=macvlan", "mode=ipvlan", "mode=ipvlan ipvlan_mode=l3"} {
		t.Run(mode, func(t *testing.T) {
			h := startHost(t)
			options := append(strings.Fields(mode), "host_access=on")
			h.lan(options...)
			shim := plan.HostLink(pools("10.1.0.0/16", "fd01::/64"))
			h.contains("link " + shim + " type ")
			h.contains("addr 10.1.0.9/32 dev " + shim)
			h.contains("addr fd01::9/128 dev " + shim)
			pool, local := pools("10.1.0.0/16")[0], netip.MustParseAddr("10.1.0.9")
			h.check(h.AddressInUse(pool, local), "its address is free")
			h.check(!h.AddressInUse(pools("10.2.0.0/16")[0], local), "it is in another pool")
			h.run("web", "lan", "10.1.0.2/16")
			h.awaitHas("fib 10.1.0.2/32 dev " + shim + " src 10.1.0.9")
			if n := h.Networks()[0]; fmt.Sprint(n.Host) != "[10.1.0.9 fd01::9]" {
				t.Fatalf("status %+v", n)
			}
			// A restart allocates no new address, and a manually deleted interface is recreated.
			requested := h.hosts.requests
			h.hosts.fail(errors.New("no answer"))
			h.restart(fastIntervals)
			h.kernel.Delete(kernel.Link{Name: shim}.Key())
			h.awaitHas("fib 10.1.0.2/32 dev " + shim + " src 10.1.0.9")
			h.check(h.hosts.requests == requested, "it asked again")
			h.hosts.fail(nil)
			// Another Docker network with the same pools shares the address.
			h.ok(h.create("same", []string{"10.1.0.0/16", "fd01::/64"}, append([]string{"parent=eth1", "same_as=lan"}, options...)...))
			h.check(h.hosts.requests == requested, "it asked for a second address")
			h.stopContainer("web")
			h.lacks("fib ")
			h.ok(h.delete("lan"))
			h.contains("addr 10.1.0.9/32")
			h.check(h.hosts.held() == 2, "the address was given back")
			h.ok(h.delete("same"))
			h.clean()
			h.check(h.hosts.held() == 0, "the address was not given back")
			h.check(!h.AddressInUse(pool, local), "its address is still live")
		})
	}
}

// TestHostAddressIsAlwaysReleased checks that the host's address is released if the network is removed while the
// cluster is unreachable, if the network is forgotten, and if the host is reset.
func TestHostAddressIsAlwaysReleased(t *testing.T) {
	h := startHost(t)
	h.lan("mode=macvlan", "host_access=on")
	h.hosts.fail(errors.New("no answer"))
	h.ok(h.delete("lan"))
	h.check(!h.AddressInUse(pools("10.1.0.0/16")[0], netip.MustParseAddr("10.1.0.9")), "it is still live")
	h.hosts.fail(nil)
	h.lan("mode=macvlan", "host_access=on")
	_, err := h.Forget(anyContext, "10.1.0.0/16")
	h.ok(err)
	h.check(h.hosts.held() == 0, "it was not given back")
	h.clean()
	h.lan("mode=macvlan", "host_access=on", "parent=eth1.5")
	h.ok(h.Reset(anyContext))
	h.clean()
}

// TestHostAccessIsProbed checks that the LAN can be probed before the host's address is allocated, even on a VLAN that
// was created for the network. It also checks that the host gets its address after a crash.
func TestHostAccessIsProbed(t *testing.T) {
	h := startHost(t)
	var lan LAN
	h.hosts.onAllocate = func(p cluster.PoolKey) { lan, _ = h.LAN(p) }
	h.lan("mode=macvlan", "parent=eth1.50", "host_access=on")
	h.check(lan.Link == "eth1.50", "asked in the LAN of "+lan.Link)
	h.stop()
	h.edit(func(in *intent.Intent) {
		n := in.Networks["lan"]
		n.HostAddrs = nil
		in.Networks["lan"] = n
	})
	h.start(fastIntervals)
	h.await("the problem is reported", h.problem(problem.OwnAddressMissing))
	h.lan("mode=macvlan", "parent=eth1.50", "host_access=on") // Docker retries the call
	h.contains("addr 10.1.0.9/32")
	h.check(len(h.Status().Problems) == 0, "it still is a problem")
}

// TestHostLosesItsAddress checks that the host stops using an address that may have been reassigned.
func TestHostLosesItsAddress(t *testing.T) {
	h := startHost(t)
	h.lan("mode=macvlan", "host_access=on")
	h.run("web", "lan", "10.1.0.2/16 fd01::2/64")
	h.awaitHas("fib 10.1.0.2/32")
	before := h.kernel.String()
	h.addresses.lose("10.1.0.0/16", "10.1.0.9", "")
	h.awaitNot("addr 10.1.0.9/32")
	h.ok(h.loop.Sync(anyContext, 0))
	h.lacks("fib 10.1.0.2/32")
	h.contains("fib fd01::2/128")
	h.await("the problem is reported", h.problem(problem.OwnAddressLost, "10.1.0.9"))
	h.addresses.lose("", "", "")
	h.await("the previous state is restored", func() bool { return h.kernel.String() == before && len(h.Status().Problems) == 0 })
}

// TestHostReachesOneOfTwo checks that a problem is reported if two networks need conflicting routes in the host's
// single routing table.
func TestHostReachesOneOfTwo(t *testing.T) {
	h := startHost(t)
	h.kernel.SetDevice(nic("eth1"))
	in := func(id, space string) *network.CreateNetworkRequest {
		r := request(id, []string{"10.1.0.0/16"}, "mode=macvlan", "parent=eth1", "host_access=on")
		if space != "" {
			r.Options[genericKey].(map[string]any)["space"] = space
			h.addresses.spaces = append(h.addresses.spaces, space)
		}
		return r
	}
	h.ok(h.CreateNetwork(anyContext, in("a", "")))
	h.ok(h.CreateNetwork(anyContext, in("b", "other")))
	h.run("web", "a", "10.1.0.2/16")
	h.run("db", "b", "10.1.0.2/16")
	h.await("the problem is reported", h.problem(problem.RouteTwice, "10.1.0.2/32"))
	h.contains("fib 10.1.0.2/32 dev " + plan.HostLink(pools("10.1.0.0/16")))
}

// fakeContainers is an engine that is starting one container.
type fakeContainers struct {
	name     string
	bridge   bool
	networks []string
	err      error
}

func (s *fakeContainers) Name(cluster.PoolKey, netip.Addr) string { return s.name }

func (s *fakeContainers) SocketMasked() bool { return false }

func (s *fakeContainers) Attachments(context.Context) ([]container.Attachment, error) {
	return nil, nil
}

func (s *fakeContainers) Networks(context.Context) ([]engine.Network, error) { return nil, nil }

func (s *fakeContainers) Subnets(context.Context) ([]netip.Prefix, error) { return nil, s.err }

func (s *fakeContainers) PendingNetworks(context.Context, string) (out []container.Network, err error) {
	for _, id := range s.networks {
		out = append(out, container.Network{ID: id})
	}
	if s.bridge {
		out = append(out, container.Network{ID: "bridge", HasIPv4Gateway: true})
	}

	return out, s.err
}

// TestNamedInterface checks that Join returns the requested interface name, and disables docker_gwbridge only if
// another network will provide a gateway.
func TestNamedInterface(t *testing.T) {
	h, engine := newHost(t, t.TempDir()), &fakeContainers{}
	h.containers = engine
	h.start(fastIntervals)
	t.Cleanup(func() { h.stop() })
	h.app()
	h.ok(h.createWithGateway("lan", "10.2.0.0/16", "mode=macvlan", "parent=eth0"))
	silent := errors.New("no answer")
	for _, c := range []struct {
		what, ifname string
		engine       fakeContainers
		without      bool
	}{
		{"alone", "eth1", fakeContainers{name: "web", networks: []string{"app"}}, false},
		{"the engine starts, and nothing is known", "eth1", fakeContainers{name: "web", err: silent}, false},
		{"no name was asked for", "", fakeContainers{name: "web", bridge: true}, false},
		{"an engine before 29", "eth1", fakeContainers{bridge: true}, false},
		{"beside a bridge", "eth1", fakeContainers{name: "web", bridge: true}, true},
		{"the engine starts", "eth1", fakeContainers{name: "web", err: silent}, true},
		{"the engine starts another container", "eth1", fakeContainers{name: "db", err: silent}, false},
		{"beside a LAN", "lan5", fakeContainers{name: "web", networks: []string{"app", "lan"}}, true},
		{"alone again", "eth1", fakeContainers{name: "web", networks: []string{"app"}}, false},
		{"the engine starts after that", "eth1", fakeContainers{name: "web", err: silent}, false},
	} {
		*engine = c.engine
		h.restart(fastIntervals)
		r := &network.CreateEndpointRequest{NetworkID: "app", EndpointID: "web", Interface: &network.EndpointInterface{Address: "10.1.0.2/16"}}
		if c.ifname != "" {
			r.Options = map[string]any{ifnameKey: c.ifname}
		}
		_, err := h.CreateEndpoint(t.Context(), r)
		h.ok(err)
		got, err := h.callJoin("web")
		if h.ok(err); got.InterfaceName.DstName != c.ifname || got.DisableGatewayService != c.without {
			t.Errorf("%s: answered %+v", c.what, got)
		}
		h.ok(h.DeleteEndpoint(t.Context(), &network.DeleteEndpointRequest{EndpointID: "web"}))
	}
}

// TestNamedInterfacesInTwoOverlays checks that only the last overlay adds docker_gwbridge, which would otherwise take a name.
func TestNamedInterfacesInTwoOverlays(t *testing.T) {
	h, engine := newHost(t, t.TempDir()), &fakeContainers{}
	h.containers = engine
	h.start(fastIntervals)
	t.Cleanup(func() { h.stop() })
	h.app()
	h.ok(h.CreateNetwork(t.Context(), request("back", []string{"10.2.0.0/16"})))

	addresses := map[string]string{"app": "10.1.0.2/16", "back": "10.2.0.2/16"}
	both := fakeContainers{name: "web", networks: []string{"app", "back"}}
	booting := fakeContainers{name: "web", err: errors.New("no answer")}

	for _, c := range []struct {
		what, prefix string
		engine       fakeContainers
		order, want  string // the networks, and those that ask for docker_gwbridge
	}{
		{"first start", "eth", both, "app back", "back"},
		{"the other order", "eth", both, "back app", "app"},
		{"the engine starts", "eth", booting, "app back", "back"},
		{"the engine starts in the other order", "eth", booting, "back app", "app"},
		{"names that cannot collide", "lan", both, "app back", "app back"},
		{"one overlay", "eth", fakeContainers{name: "web", networks: []string{"app"}}, "app", "app"},
		{"the engine starts after that", "eth", booting, "app", "app"},
	} {
		*engine = c.engine
		h.restart(fastIntervals)

		var got []string
		for i, id := range strings.Fields(c.order) {
			_, err := h.CreateEndpoint(t.Context(), &network.CreateEndpointRequest{
				NetworkID: id, EndpointID: id, Interface: &network.EndpointInterface{Address: addresses[id]},
				Options: map[string]any{ifnameKey: fmt.Sprint(c.prefix, i)},
			})
			h.ok(err)

			answer, err := h.Join(t.Context(), &network.JoinRequest{NetworkID: id, EndpointID: id, SandboxKey: "/netns/web"})
			if h.ok(err); !answer.DisableGatewayService {
				got = append(got, id)
			}
		}

		if strings.Join(got, " ") != c.want {
			t.Errorf("%s: %v ask for docker_gwbridge, want %s", c.what, got, c.want)
		}

		for id := range strings.FieldsSeq(c.order) {
			h.ok(h.DeleteEndpoint(t.Context(), &network.DeleteEndpointRequest{EndpointID: id}))
		}
	}
}

func (*fakeContainers) IsBefore(context.Context, int) (bool, error) { return false, nil }
