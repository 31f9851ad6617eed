package driver

import (
	"net/netip"
	"strings"
	"sync/atomic"
	"testing"

	"github.com/docker/go-plugins-helpers/network"

	"github.com/isthmus-net/isthmus/driver/intent"
	"github.com/isthmus-net/isthmus/driver/kernel"
	"github.com/isthmus-net/isthmus/driver/portmap"
	"github.com/isthmus-net/isthmus/internal/container"
	"github.com/isthmus-net/isthmus/internal/defaultroute"
	"github.com/isthmus-net/isthmus/internal/engine"
	"github.com/isthmus-net/isthmus/internal/problem"
)

// createWithGateway creates a network for which Docker has requested the first address as the gateway.
func (h *host) createWithGateway(id, subnet string, options ...string) error {
	p := netip.MustParsePrefix(subnet)

	r := request(id, []string{subnet}, options...)
	r.IPv4Data[0].Gateway = netip.PrefixFrom(p.Addr().Next(), p.Bits()).String()

	return h.CreateNetwork(anyContext, r)
}

// onGwbridgeWith returns the sandbox of a container that has an address and Docker's route through docker_gwbridge.
func onGwbridgeWith(addr string) defaultroute.State {
	spare := netip.MustParseAddr("172.18.0.2")

	return defaultroute.State{
		Addrs:  []netip.Addr{netip.MustParseAddr(addr), spare},
		Docker: defaultroute.Families[defaultroute.Route]{{Source: spare, IsVeth: true, IsGwbridge: true}},
	}
}

func TestLocalGateway(t *testing.T) {
	var report atomic.Pointer[container.Publication]

	h := newHost(t, t.TempDir())
	h.publication = func(string) (container.Publication, bool) {
		if p := report.Load(); p != nil {
			return *p, true
		}

		return container.Publication{}, false
	}

	h.start(fastIntervals)
	t.Cleanup(func() { h.stop() })

	h.ok(h.createWithGateway("shop", "10.1.0.0/16"))
	h.contains("addr 10.1.0.1/32 dev is-b")
	h.contains("guard only-published 10.1.0.0/16")
	h.contains("guard host-access dev is-b")
	h.check(h.Networks()[0].Gateway == intent.GatewayLocal && h.Networks()[0].Attach == "macvlan", "the status shows another gateway")

	h.ok(h.endpoint("web", "shop", "10.1.0.2/16"))

	options := map[string]any{portmap.PortMapKey: []any{binding(6, "192.168.202.1", 80, 0), binding(6, "", 0, 0)}}
	joined, err := h.Join(anyContext, &network.JoinRequest{EndpointID: "web", SandboxKey: "/s/web", Options: options})
	h.ok(err)
	h.check(joined.Gateway == "" && !joined.DisableGatewayService, "Docker would not list the ports")

	h.routes.set("/s/web", onGwbridgeWith("10.1.0.2"))

	_, err = h.EndpointOperInfo(anyContext, &network.InfoRequest{EndpointID: "web"})
	h.ok(err)
	h.check(h.routes.gateway("/s/web").String() == "10.1.0.1", "the container would start with Docker's route")
	h.awaitHas("publish tcp 192.168.202.1:80 to 10.1.0.2:")
	h.awaitHas("guard spare peer 172.18.0.2")
	h.awaitHas("172.18.0.2/32 unreachable")

	report.Store(&container.Publication{Bound: []container.Binding{{Proto: "tcp", Port: 81, First: 40000, Last: 40000}}})
	h.egress.wake()
	h.awaitHas("publish tcp 0.0.0.0:40000 to 10.1.0.2:81")
	h.awaitNot("172.18.0.2/32 unreachable")

	// A new process keeps the port until the engine has reported the container again.
	report.Store(nil)
	h.restart(fastIntervals)

	_, err = h.EndpointOperInfo(anyContext, &network.InfoRequest{EndpointID: "web"})
	h.ok(err)
	h.ok(h.loop.Sync(anyContext, 0))
	h.contains("publish tcp 0.0.0.0:40000 to 10.1.0.2:81")

	h.ok(h.Leave(anyContext, &network.LeaveRequest{EndpointID: "web"}))
	h.check(!h.routes.gateway("/s/web").IsValid(), "the container keeps a route to a network that it has left")
	h.lacks("publish tcp")
	h.lacks("spare")
}

func TestOverlayReachesMachineBridges(t *testing.T) {
	h := startHost(t)

	for name, subnet := range map[string]string{"vmbr1": "10.8.0.1/24", "br-0123456789ab": "10.9.0.1/24"} {
		h.kernel.SetDevice(nic(name, func(d *kernel.Device) { d.Kind, d.Addrs = kernel.Bridge, prefixes(subnet) }))
	}

	h.ok(h.createWithGateway("shop", "10.1.0.0/16"))
	h.contains("guard accept-forward dev is-b+ out vmbr1")
	h.lacks("out br-")
}

func TestRouteOwner(t *testing.T) {
	const exposed = intent.DockerPrefix + "endpoint.exposedports"

	fixed, random := []portmap.Request{{First: 80, Last: 80}}, []portmap.Request{{}}

	for name, c := range map[string]struct {
		options       string
		requests      []portmap.Request
		isOld, hasAPI bool
		isExposed     bool
		want          intent.RouteOwner
	}{
		"default":                       {isOld: true, want: intent.ByDriver},
		"gateway=docker":                {options: onGwbridge, want: intent.Inherited},
		"internal":                      {options: "mode=routed --internal", want: intent.Inherited},
		"no ports, Engine 28":           {options: "mode=routed", isOld: true, want: intent.ByDocker},
		"no ports, Engine 29":           {options: "mode=routed", want: intent.ByDriver},
		"exposed ports":                 {options: "mode=routed", isOld: true, isExposed: true, want: intent.ByDriver},
		"published ports":               {options: "mode=routed", isOld: true, requests: fixed, want: intent.ByDriver},
		"a default address":             {options: onLoopback, requests: fixed, want: intent.ByDocker},
		"a random port":                 {requests: random, hasAPI: true, want: intent.ByDriver},
		"a random port, without socket": {requests: random, want: intent.ByDocker},
	} {
		h := newHost(t, t.TempDir())
		if c.isOld {
			h.containers = &oldEngine{}
		}
		if c.hasAPI {
			h.publication = func(string) (container.Publication, bool) { return container.Publication{}, false }
		}

		h.start(fastIntervals)
		h.ok(h.createWithGateway("shop", "10.1.0.0/16", strings.Fields(c.options)...))

		options := map[string]any{}
		if c.isExposed {
			options[exposed] = []any{map[string]any{"Proto": 6, "Port": 80}}
		}

		if got := h.routeOwner(anyContext, h.store.Intent().Networks["shop"], c.requests, options); got != c.want {
			t.Errorf("%s: got %q, want %q", name, got, c.want)
		}

		h.stop()
	}
}

func TestHeldGateway(t *testing.T) {
	h := startHost(t)

	h.kernel.SetGatewayObstacles(problem.New(problem.GatewayOverlap, problem.Facts{Seen: "a rule"}))
	h.ok(h.createWithGateway("shop", "10.1.0.0/16"))
	h.await("the obstacle is reported", h.problem(problem.GatewayOverlap, "a rule"))
	h.lacks("10.1.0.1/32")

	// docker_gwbridge could not apply the option.
	h.refusedWith(h.createWithGateway("twin", "10.1.0.0/16", onLoopback), "uses docker_gwbridge")
	h.ok(h.createWithGateway("bound", "10.2.0.0/16", onLoopback))
	h.contains("10.2.0.1/32")

	h.kernel.SetOtherRoutes(kernel.OtherRoute{Dst: netip.MustParsePrefix("10.1.7.0/24"), Dev: "eth0"})
	h.kernel.SetGatewayObstacles()
	h.await("the route is reported", h.problem(problem.GatewayOverlap, "10.1.7.0/24"))
	h.lacks("10.1.0.1/32")

	h.kernel.SetOtherRoutes(kernel.OtherRoute{Dst: netip.MustParsePrefix("10.0.0.0/8"), Dev: "eth0"})
	h.awaitHas("10.1.0.1/32")
	h.await("the report ends", func() bool { return !h.problem(problem.GatewayOverlap)() })
}

// Releases up to 0.9.0 have stored inbound=all like the default, and some also gateway=docker.
func TestStoredNetworksGetNewDefaults(t *testing.T) {
	listed := []engine.Network{
		{ID: "plain", Name: "plain"},
		{ID: "docker", Name: "docker", Options: map[string]string{"gateway": "Docker"}},
		{ID: "closed", Name: "closed"},
		{ID: "open", Name: "open", Options: map[string]string{"inbound": "all"}},
	}

	h := startHost(t)
	h.ok(h.createWithGateway("plain", "10.1.0.0/16"))
	h.ok(h.createWithGateway("docker", "10.2.0.0/16"))
	h.ok(h.create("closed", []string{"10.3.0.0/16"}, "mode=routed"))
	h.ok(h.create("open", []string{"10.4.0.0/16"}, "mode=routed"))

	h.stop()
	h.edit(func(in *intent.Intent) {
		for id, n := range in.Networks {
			n.HasKnownGateway, n.HasLocalGateway = false, false
			in.Networks[id] = n
		}
	})

	// Without the engine's list, no choice of the user may be overridden.
	h.start(fastIntervals)
	h.awaitNot("only-published")
	h.lacks("10.1.0.1/32")
	h.check(h.hasNotice("not yet checked"), "the unknown options cause no notice")

	h.containers = &listingEngine{listed: listed}
	h.restart(fastIntervals)

	h.awaitHas("10.1.0.1/32")
	h.awaitHas("only-published 10.3.0.0/16")
	h.lacks("10.2.0.1/32")
	h.lacks("only-published 10.4.0.0/16")
}
