package plugin

import (
	"context"
	"errors"
	"fmt"
	"io"
	"net"
	"net/http"
	"net/netip"
	"path/filepath"
	"slices"
	"strings"
	"sync"
	"testing"
	"time"

	"github.com/sirupsen/logrus"
	"github.com/sirupsen/logrus/hooks/test"

	"github.com/isthmus-net/isthmus/driver"
	"github.com/isthmus-net/isthmus/driver/kernel"
	"github.com/isthmus-net/isthmus/internal/bgp"
	"github.com/isthmus-net/isthmus/internal/cluster"
	"github.com/isthmus-net/isthmus/internal/engine"
	"github.com/isthmus-net/isthmus/internal/engine/enginetest"
	"github.com/isthmus-net/isthmus/internal/race"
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
		"to join the existing network, leave -o mtu out; to change the options, first remove the network on those hosts. With Compose, run `docker compose up -d --force-recreate` on this host afterwards"
	if err := create(); err == nil || err.Error() != want {
		t.Errorf("got %v\nwant %s", err, want)
	}
	remove(other)
	creator.await("the network can be changed", func() bool { return create() == nil })
}

// TestTemplates checks that a network yields the same template regardless of the engine version and the driver name.
func TestTemplates(t *testing.T) {
	prefix, prefix6 := netip.MustParsePrefix("10.1.0.0/16"), netip.MustParsePrefix("fd01::/64")
	pool := cluster.PoolKey{Space: "x", Prefix: prefix}
	r := &cluster.State{Pools: map[cluster.PoolKey]cluster.Pool{pool: {Key: pool, Gateway: netip.MustParseAddr("10.1.0.1")}}}
	details := engine.Network{
		Name: "app", Driver: "isthmus:latest", EnableIPv6: true, Options: map[string]string{"space": "x", "parent.host1": "eth1"}, Labels: map[string]string{},
		IPAM: engine.IPAM{Driver: "isthmus:latest", Config: []engine.IPAMConfig{
			{Subnet: "10.1.0.0/16", IPRange: "10.1.1.0/24", AuxiliaryAddresses: map[string]string{"printer": "10.1.0.9"}},
			{Subnet: "fd01::/64", Gateway: "fd01::7"},
		}},
	}
	want := templateOf(details, "isthmus:latest", r)
	if got := want.Pools(); len(got) != 2 || got[0] != pool || got[1] != (cluster.PoolKey{Space: "x", Prefix: prefix6}) {
		t.Errorf("its pools are %v", got)
	}
	again := networkFromTemplate(want, "isthmus")
	if again.Driver != "isthmus" || again.IPAM.Driver != "isthmus" || again.IPAM.Config[1].Gateway != "fd01::7" {
		t.Errorf("on another host it is made from %+v", again)
	}
	again.EnableIPv4 = new(true)
	again.IPAM.Config[0].Gateway = "10.1.0.1" // engine 28 and later add the gateway
	again.IPAM.Config[1].Gateway = "fd01::7/64"
	if got := templateOf(again, "isthmus", r); !got.Equal(want) {
		t.Errorf("there it is %+v, not %+v", got, want)
	}
	if got := templateOf(details, "isthmus", r); got.IPAM != "isthmus:latest" {
		t.Errorf("another IPAM driver is lost: %+v", got)
	}
}

// TestCreateWithoutIPv4 checks that isthmus detects an engine that silently ignores the request to disable IPv4.
func TestCreateWithoutIPv4(t *testing.T) {
	enginetest.Run(t)
	socket := filepath.Join(t.TempDir(), "docker.sock")
	l, err := net.Listen("unix", socket)
	if err != nil {
		t.Fatal(err)
	}
	answer, removed := "", false
	srv := &http.Server{Handler: http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
		switch r.Method {
		case http.MethodPost:
			fmt.Fprint(w, `{"Id":"77aa"}`)
		case http.MethodDelete:
			removed = true
		default:
			fmt.Fprint(w, answer)
		}
	})}
	go srv.Serve(l)
	defer srv.Close()
	e := networkEngine{engine.New(socket), "/run/isthmus.sock", false, func() *cluster.State { return &cluster.State{} }, func([]engine.Network, string) {}, nil}
	for _, c := range []struct {
		answer  string
		refused bool
	}{{`[{"Id":"77aa","Name":"app","EnableIPv4":false}]`, false}, {`[{"Id":"77aa","Name":"app"}]`, true}} {
		answer, removed = c.answer, false
		if _, err := e.Create(t.Context(), cluster.Template{Name: "app", NoIPv4: true, IPv6: true}); (err != nil) != c.refused || removed != c.refused {
			t.Errorf("%s: %v; removed: %v", c.answer, err, removed)
		}
	}
}

// TestAnotherEngine checks that the network list of a second engine on the same host is not used.
func TestAnotherEngine(t *testing.T) {
	enginetest.Run(t)
	socket := filepath.Join(t.TempDir(), "docker.sock")
	l, err := net.Listen("unix", socket)
	if err != nil {
		t.Fatal(err)
	}
	plugins := ""
	srv := &http.Server{Handler: http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
		if r.URL.Path == "/plugins" {
			fmt.Fprint(w, plugins)
			return
		}
		fmt.Fprint(w, `[{"Id":"77aa","Name":"bridge"}]`)
	})}
	go srv.Serve(l)
	defer srv.Close()
	var n instance
	e := networkEngine{Client: engine.New(socket), socket: "/run/docker/plugins/isthmus.sock", managed: true, onList: n.updateNetworkList}
	for text, ours := range map[string]bool{
		`[]`: false,
		`[{"Name":"other:latest","Enabled":true,"Config":{"Interface":{"Socket":"other.sock"}}}]`:     false,
		`[{"Name":"isthmus:latest","Enabled":true,"Config":{"Interface":{"Socket":"isthmus.sock"}}}]`: true,
	} {
		plugins = text
		if listed, err := e.listNetworks(t.Context()); (err == nil) != ours || len(listed) > 0 != ours {
			t.Errorf("with the plugins %s: %v, %v", text, listed, err)
		}
	}
	if got := n.networkNames.addTo([]driver.NetworkStatus{{Docker: []string{"77aa", "88bb"}}, {Docker: []string{"88bb"}}}); got[0].Names["77aa"] != "bridge" || len(got[0].Names) != 1 || got[1].Names != nil {
		t.Errorf("the networks of a report are called %v", got)
	}
}

// TestMissingNamesProblem checks that the remedy suggests configuring the Docker socket only if the user has disabled
// it.
func TestMissingNamesProblem(t *testing.T) {
	for _, c := range []struct {
		withheld    bool
		err         error
		says, helps string
	}{
		{true, errors.New("not listed"), "no access to the Docker socket", "docker.source="},
		{false, errors.New("read the engine's events: EOF"), "events: EOF", ""},
		{false, nil, "Docker does not list them", "Start any container that is missing"},
	} {
		p := missingNamesProblem(2, c.withheld, c.err)
		if !strings.Contains(p.Cause, c.says) || !strings.Contains(p.Remedy, c.helps) || strings.Contains(p.Remedy, "docker.source=") != c.withheld {
			t.Errorf("withheld %t, error %v: %+v", c.withheld, c.err, p)
		}
	}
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

// TestMemberRoutes checks that the routes of all members are collected, including those of a member that has since
// failed, and that an unresponsive member does not block the call.
func TestMemberRoutes(t *testing.T) {
	log, _ := test.NewNullLogger()
	member := func(id string, last byte) cluster.Member {
		return cluster.Member{ID: cluster.HostID(id), State: cluster.Alive, Address: netip.AddrPortFrom(netip.AddrFrom4([4]byte{192, 0, 2, last}), 7950)}
	}
	members := []cluster.Member{member("self", 1), member("b", 2), member("c", 3)}
	prefix := netip.MustParsePrefix
	answers := map[netip.AddrPort][]netip.Prefix{
		members[1].Address: {prefix("172.20.0.0/16"), prefix("10.0.0.0/8")},
	}
	a := memberRoutes{
		localRoutes: func(context.Context) ([]netip.Prefix, error) { return []netip.Prefix{prefix("10.0.0.0/8")}, nil },
		members:     func() []cluster.Member { return members },
		fetch: func(ctx context.Context, at netip.AddrPort) ([]netip.Prefix, error) {
			if r, ok := answers[at]; ok {
				return r, nil
			}
			<-ctx.Done()
			return nil, ctx.Err()
		},
		self:    "self",
		timeout: 20 * time.Millisecond,
		log:     log,
	}
	want := []netip.Prefix{prefix("10.0.0.0/8"), prefix("172.20.0.0/16")}
	got, err := a.Routes(t.Context())
	if err != nil || !slices.Equal(got, want) {
		t.Errorf("avoids %v, %v; want %v", got, err, want)
	}
	members[1].State, members[2].State = cluster.Failed, cluster.Failed
	if got, err := a.Routes(t.Context()); err != nil || !slices.Equal(got, want) {
		t.Errorf("with the member down it avoids %v, %v; want %v", got, err, want)
	}
	a.localRoutes = func(context.Context) ([]netip.Prefix, error) { return nil, errors.New("no netlink") }
	if _, err := a.Routes(t.Context()); err == nil {
		t.Error("a host that cannot read its own routes picked a pool")
	}
}

// router is a BGP speaker on a loopback address that records the routes it receives.
type router struct {
	*bgp.Speaker
	mu       sync.Mutex
	received []bgp.Route
}

func startRouter(t *testing.T, at, host netip.AddrPort) *router {
	t.Helper()
	r := &router{}
	log := logrus.New()
	log.SetOutput(io.Discard)
	var err error
	r.Speaker, err = bgp.New(bgp.Config{
		AS: 65000, RouterID: netip.MustParseAddr("192.0.2.254"), Address: at.Addr(), Listen: at, Hold: 9 * time.Second, Restart: time.Minute, ImportMax: 100, ReceiveMax: 1000,
		Import: []bgp.Match{{Prefix: netip.MustParsePrefix("0.0.0.0/0"), Within: true}},
		Peers:  []bgp.Peer{{Addr: host.Addr(), AS: 65001, Port: host.Port(), Source: at.Addr(), Password: "correct-horse"}},
		Imported: func(imports []bgp.Import) {
			r.mu.Lock()
			defer r.mu.Unlock()
			r.received = nil
			for _, i := range imports {
				r.received = append(r.received, bgp.Route{Prefix: i.Prefix, NextHop: i.NextHops[0][0]})
			}
		},
	}, log)
	if err != nil {
		t.Fatal(err)
	}
	ctx, cancel := context.WithCancel(context.Background())
	done := make(chan error, 1)
	go func() { done <- r.Run(ctx) }()
	t.Cleanup(func() {
		cancel()
		if err := <-done; err != nil {
			t.Errorf("run router: %v", err)
		}
	})
	return r
}

// TestBGPAnnouncesBlocks checks that a router receives the blocks of a bgp=on network, that only the configured
// prefixes are imported, that status shows the session, and that a reset withdraws the routes.
func TestBGPAnnouncesBlocks(t *testing.T) {
	if race.Enabled {
		t.Skip("two speakers of one process share variables of the library")
	}
	h := newHosts(t, 1, "")[0]
	at := netip.AddrPortFrom(netip.MustParseAddr("127.0.1.254"), freePort(t))
	host := netip.AddrPortFrom(netip.MustParseAddr("127.0.1.1"), freePort(t))
	h.kernel.SetDevice(kernel.Device{Name: "eth0", Kind: "device", MTU: 1500, MAC: cluster.MAC{2, 0, 0, 0, 0, 1}, Up: true, Carrier: true, Addrs: []netip.Prefix{netip.PrefixFrom(host.Addr(), 24)}})
	h.cfg.BGP = bgp.Config{
		AS: 65001, RouterID: netip.MustParseAddr("192.0.2.1"), Listen: host, Hold: 9 * time.Second, Restart: time.Minute, ImportMax: 2, ReceiveMax: 1000,
		Import: []bgp.Match{{Prefix: netip.MustParsePrefix("203.0.113.0/24")}, {Prefix: netip.MustParsePrefix("2001:db8::/48")}},
		Peers:  []bgp.Peer{{Addr: at.Addr(), AS: 65000, Port: at.Port(), Source: host.Addr(), Password: "correct-horse"}},
	}
	r := startRouter(t, at, host)
	if err := r.Announce([]bgp.Route{
		{Prefix: netip.MustParsePrefix("203.0.113.0/24"), NextHop: at.Addr()},
		{Prefix: netip.MustParsePrefix("198.51.100.0/24"), NextHop: at.Addr()},
		{Prefix: netip.MustParsePrefix("2001:db8::/48"), NextHop: netip.MustParseAddr("fe80::1")},
	}); err != nil {
		t.Fatal(err)
	}
	h.start()
	h.awaitUp()
	network := id64("01")
	pool, err := h.create(network, "10.66.0.0/16", nil, map[string]string{"mode": "routed", "bgp": "on"})
	if err != nil {
		t.Fatal(err)
	}
	h.startContainer(network, pool, id64("e1"))
	receivedRoutes := func() []bgp.Route {
		r.mu.Lock()
		defer r.mu.Unlock()
		return slices.Clone(r.received)
	}
	h.await("the router knows the block, and the host's own address", func() bool {
		received := receivedRoutes()
		return len(received) == 2 && !slices.ContainsFunc(received, func(r bgp.Route) bool {
			return r.NextHop != host.Addr() || !netip.MustParsePrefix("10.66.0.0/16").Overlaps(r.Prefix)
		})
	})
	h.await("the imported prefix is routed to the router", func() bool { return strings.Contains(h.kernel.String(), "fib 203.0.113.0/24 via 127.0.1.254") })
	h.await("a link-local next hop is on the router's link", func() bool { return strings.Contains(h.kernel.String(), "fib 2001:db8::/48 via fe80::1 dev eth0") })
	if strings.Contains(h.kernel.String(), "198.51.100.0") {
		t.Error("a route was imported that BGP_IMPORT does not list")
	}
	h.await("the status has the session", func() bool {
		s := h.status()
		return s.BGP != nil && len(s.BGP.Sessions) == 1 && s.BGP.Sessions[0].State == bgp.Established
	})
	if out, err := runCommand(t, "--socket", h.cfg.Socket, "reset", "--force"); err != nil {
		t.Fatalf("reset: %v\n%s", err, out)
	}
	h.await("the routes are withdrawn", func() bool { return len(receivedRoutes()) == 0 })
}

func TestRouterID(t *testing.T) {
	for vtep, want := range map[string]string{"192.0.2.1": "192.0.2.1", "::ffff:192.0.2.1": "192.0.2.1", "fd00::1": "171.205.18.255"} {
		got, err := routerID(netip.MustParseAddr(vtep), "abcd12ff000000000000000000000000")
		if err != nil || got != netip.MustParseAddr(want) {
			t.Errorf("%s: %v, %v; want %s", vtep, got, err, want)
		}
	}
}
