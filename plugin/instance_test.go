package plugin

import (
	"bytes"
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"math/rand/v2"
	"net"
	"net/http"
	"net/netip"
	"path/filepath"
	"runtime/pprof"
	"slices"
	"strings"
	"sync"
	"sync/atomic"
	"testing"
	"time"

	"github.com/sirupsen/logrus"
	"go.etcd.io/bbolt"

	"github.com/isthmus-net/isthmus/driver"
	"github.com/isthmus-net/isthmus/driver/kernel"
	"github.com/isthmus-net/isthmus/driver/kernel/kerneltest"
	"github.com/isthmus-net/isthmus/internal/cluster"
	"github.com/isthmus-net/isthmus/internal/lan"
	"github.com/isthmus-net/isthmus/internal/lan/lantest"
	"github.com/isthmus-net/isthmus/internal/problem"
	"github.com/isthmus-net/isthmus/plugin/cli"
	"github.com/isthmus-net/isthmus/plugin/config"
	"github.com/isthmus-net/isthmus/plugin/report"
)

// host runs a complete plugin inside the test process. The components are real and communicate over loopback. The
// kernel is an in-memory fake, and the test plays the role of the engine.
type host struct {
	t      *testing.T
	cfg    config.Config
	kernel *kerneltest.Fake
	lan    *lantest.Net    // the LAN to which its interfaces are connected
	server *fakeDHCPServer // the DHCP server on that LAN
	gate   *gate           // gate of the running plugin
	stop   func()
	socket http.Client

	engine     *fakeEngine // nil unless startEngine was called
	breakpoint atomic.Pointer[breakpoint]
	killed     bool // a request was in progress when the plugin stopped
}

// ports counts the ports allocated to tests. They start at a random offset, to avoid collisions with a concurrent test
// run.
var ports, firstPort = atomic.Uint32{}, 20000 + 500*rand.Uint32N(24)

// freePort returns a port that is free for both TCP and UDP. The port stays free while its host is stopped, because no
// other test gets it and it is below the ephemeral port range.
func freePort(t *testing.T) uint16 {
	t.Helper()
	for range 100 {
		port := firstPort + ports.Add(1)%500
		l, err := net.Listen("tcp", fmt.Sprintf("127.0.1.1:%d", port))
		if err != nil {
			continue
		}
		l.Close()
		if u, err := net.ListenPacket("udp", fmt.Sprintf("127.0.1.1:%d", port)); err == nil {
			u.Close()
			return uint16(port)
		}
	}
	t.Fatal("found no free port")
	return 0
}

// newHosts creates n hosts without starting them. All but the first have the same JOIN list.
func newHosts(t *testing.T, n int, secret string) []*host {
	t.Helper()
	var hosts []*host
	var join []string
	for i := 1; i <= n; i++ {
		join = append(join, fmt.Sprintf("127.0.1.%d:%d", i, freePort(t)))
	}
	for i := 1; i <= n; i++ {
		dir := t.TempDir()
		h := &host{t: t, kernel: kerneltest.New(), lan: &lantest.Net{}, server: &fakeDHCPServer{leases: map[string]netip.Addr{}}, stop: func() {}}
		h.cfg = config.Config{
			Name: fmt.Sprintf("host%d", i), Secret: config.Secret(secret), GossipPort: netip.MustParseAddrPort(join[i-1]).Port(), VXLANPort: 8475,
			DockerSocket: "/dev/null", Socket: filepath.Join(dir, "isthmus.sock"), State: filepath.Join(dir, "state"),
		}
		if i > 1 {
			h.cfg.Join = join
		}
		h.kernel.SetUnderlayLink(kernel.UnderlayLink{Name: "eth0", MTU: 1500, Addr: netip.MustParseAddr(fmt.Sprintf("127.0.1.%d", i)), MAC: fmt.Sprintf("02:00:00:00:00:%02x", i)})
		dial := func(ctx context.Context, _, _ string) (net.Conn, error) {
			return new(net.Dialer).DialContext(ctx, "unix", h.cfg.Socket)
		}
		h.socket = http.Client{Transport: &http.Transport{DialContext: dial, DisableKeepAlives: true}, Timeout: 15 * time.Second}
		t.Cleanup(func() { h.stop() })
		hosts = append(hosts, h)
	}
	return hosts
}

func (h *host) start() {
	h.t.Helper()
	log := logrus.New()
	log.SetOutput(newTestWriter(h.t, h.cfg.Name))
	log.AddHook(stepHook{h})
	s := newServer(h.cfg, func() (kernel.Kernel, error) { return h.kernel, nil }, log)
	h.gate = s.gate
	s.underlayInterval = 100 * time.Millisecond
	s.sockets.lan = func(string, ...cluster.MAC) (lan.Wire, error) { return h.lan.Open(), nil }
	s.sockets.dhcp, s.sockets.linger = h.server, 500*time.Millisecond
	ctx, cancel := context.WithCancel(context.Background())
	done := make(chan error, 1)
	go func() { done <- s.Run(ctx, nil) }()
	h.stop = func() {
		h.stop = func() {}
		cancel()
		select {
		case err := <-done:
			if err != nil && !h.killed {
				h.t.Errorf("%s: %v", h.cfg.Name, err)
			}
		case <-time.After(time.Minute):
			var stacks strings.Builder
			_ = pprof.Lookup("goroutine").WriteTo(&stacks, 1)
			h.t.Fatalf("%s does not stop:\n%s", h.cfg.Name, &stacks)
		}
	}
}

// testWriter writes to the test log until the test ends. It discards later output, because memberlist timers outlive a
// host.
type testWriter struct {
	t    *testing.T
	name string

	mu    sync.Mutex
	ended bool
}

func newTestWriter(t *testing.T, name string) *testWriter {
	w := &testWriter{t: t, name: name}
	t.Cleanup(func() {
		w.mu.Lock()
		defer w.mu.Unlock()
		w.ended = true
	})
	return w
}

func (w *testWriter) Write(b []byte) (int, error) {
	w.mu.Lock()
	defer w.mu.Unlock()
	if !w.ended {
		w.t.Logf("%s %s", w.name, bytes.TrimSpace(b))
	}
	return len(b), nil
}

// call makes one plugin call as the engine would, and fails the test on an error. Use try to get the error instead.
func (h *host) call(method string, req map[string]any) map[string]any {
	h.t.Helper()
	resp, err := h.try(method, req)
	if err != nil {
		h.t.Fatalf("%s: %s %v: %v", h.cfg.Name, method, req, err)
	}
	return resp
}

// try makes a plugin call and repeats it while the cluster is unavailable, as the error message advises users to do.
// The hosts of all tests share one machine, so an election or a join can take longer than the five seconds that a call
// waits.
func (h *host) try(method string, req map[string]any) (resp map[string]any, err error) {
	h.t.Helper()
	h.await("the cluster answers "+method, func() bool {
		resp, err = h.tryOnce(method, req)
		if err != nil && strings.Contains(err.Error(), "networks and address blocks must wait") {
			h.t.Logf("%s: %s: %v", h.cfg.Name, method, err)
			return false
		}
		return true
	})
	return resp, err
}

func (h *host) tryOnce(method string, req map[string]any) (map[string]any, error) {
	h.t.Helper()
	body, _ := json.Marshal(req)
	resp, err := h.socket.Post("http://plugin/"+method, "application/json", bytes.NewReader(body))
	if err != nil {
		return nil, err
	}
	defer resp.Body.Close()
	out := map[string]any{}
	if err := json.NewDecoder(resp.Body).Decode(&out); err != nil {
		return nil, err
	}
	if e, _ := out["Err"].(string); e != "" {
		return nil, fmt.Errorf("%s", e)
	}
	return out, nil
}

// createNetwork makes the calls of docker network create.
func (h *host) createNetwork(id, subnet string) {
	h.t.Helper()
	if _, err := h.create(id, subnet, nil, nil); err != nil {
		h.t.Fatal(err)
	}
}

// create is like createNetwork, but accepts --ipam-opt and -o options and returns the pool ID.
func (h *host) create(id, subnet string, ipamOptions, options map[string]string) (poolID string, err error) {
	h.t.Helper()
	p, err := h.try("IpamDriver.RequestPool", map[string]any{"AddressSpace": "isthmus", "Pool": subnet, "SubPool": "", "Options": ipamOptions, "V6": false})
	if err != nil {
		return "", err
	}
	poolID = p["PoolID"].(string)
	gw := h.call("IpamDriver.RequestAddress", map[string]any{"PoolID": poolID, "Address": "", "Options": map[string]string{"RequestAddressType": "com.docker.network.gateway"}})
	_, err = h.try("NetworkDriver.CreateNetwork", map[string]any{
		"NetworkID": id,
		"Options":   map[string]any{"com.docker.network.enable_ipv6": false, "com.docker.network.generic": options},
		"IPv4Data":  []any{map[string]any{"AddressSpace": "isthmus", "Pool": p["Pool"], "Gateway": gw["Address"]}},
		"IPv6Data":  []any{},
	})
	if err != nil {
		h.call("IpamDriver.ReleasePool", map[string]any{"PoolID": poolID})
	}
	return poolID, err
}

// endpoint describes the endpoint of a started container.
type endpoint struct{ id, addr, pool, link, gateway string }

// startContainer makes the calls of docker run.
func (h *host) startContainer(network, poolID, id string) endpoint {
	h.t.Helper()
	return h.startNamed(network, poolID, id, "")
}

// startNamed is like startContainer, for an engine that sends the container name.
func (h *host) startNamed(network, poolID, id, name string) endpoint {
	h.t.Helper()
	options := map[string]string{}
	if name != "" {
		options["com.docker.network.endpoint.name"] = name
	}
	a := h.call("IpamDriver.RequestAddress", map[string]any{"PoolID": poolID, "Address": "", "Options": options})
	addr := a["Address"].(string)
	made := h.call("NetworkDriver.CreateEndpoint", map[string]any{
		"NetworkID": network, "EndpointID": id, "Interface": map[string]any{"Address": addr, "AddressIPv6": "", "MacAddress": ""},
		"Options": map[string]any{"com.docker.network.endpoint.exposedports": []any{}, "com.docker.network.portmap": []any{}},
	})
	if iface, _ := made["Interface"].(map[string]any); iface == nil || iface["MacAddress"] == "" || iface["Address"] != "" {
		h.t.Errorf("CreateEndpoint answered %v; want only a MAC address", made)
	}
	sandbox := "/var/run/docker/netns/" + id[:12]
	joined := h.call("NetworkDriver.Join", map[string]any{"NetworkID": network, "EndpointID": id, "SandboxKey": sandbox, "Options": map[string]any{}})
	link := joined["InterfaceName"].(map[string]any)["SrcName"].(string)
	if err := h.kernel.MoveToSandbox(link, sandbox, "eth0"); err != nil {
		h.t.Errorf("%s: Docker cannot take the interface: %v", h.cfg.Name, err)
	}
	h.call("NetworkDriver.ProgramExternalConnectivity", map[string]any{"NetworkID": network, "EndpointID": id, "Options": map[string]any{}})
	gateway, _ := joined["Gateway"].(string)
	return endpoint{id: id, addr: addr, pool: poolID, link: link, gateway: gateway}
}

// stopContainer makes the calls of docker rm -f.
func (h *host) stopContainer(network string, e endpoint) {
	h.t.Helper()
	h.call("NetworkDriver.RevokeExternalConnectivity", map[string]any{"NetworkID": network, "EndpointID": e.id})
	h.call("NetworkDriver.Leave", map[string]any{"NetworkID": network, "EndpointID": e.id})
	if err := h.kernel.MoveToHost("/var/run/docker/netns/"+e.id[:12], "eth0"); err != nil {
		h.t.Errorf("%s: Docker cannot give the interface back: %v", h.cfg.Name, err)
	}
	h.call("NetworkDriver.DeleteEndpoint", map[string]any{"NetworkID": network, "EndpointID": e.id})
	h.call("IpamDriver.ReleaseAddress", map[string]any{"PoolID": e.pool, "Address": strings.Split(e.addr, "/")[0]})
}

func (h *host) get(name string, out any) {
	h.t.Helper()
	ctx := context.Background()
	c, err := cli.Connect(ctx, h.cfg.Socket)
	if err == nil {
		err = c.Get(ctx, name, out)
	}
	if err != nil {
		h.t.Fatalf("%s: %s: %v", h.cfg.Name, name, err)
	}
}

func (h *host) status() report.Status {
	h.t.Helper()
	var s report.Status
	h.get("status", &s)
	return s
}

// await waits for cond. On timeout, it fails the test with the description and a dump of the host's state.
func (h *host) await(what string, cond func() bool) {
	h.t.Helper()
	for deadline := time.Now().Add(2 * time.Minute); !cond(); time.Sleep(20 * time.Millisecond) {
		if time.Now().After(deadline) {
			s, _ := json.MarshalIndent(h.status(), "", " ")
			h.t.Fatalf("%s: timed out waiting for: %s\n%s\n%s", h.cfg.Name, what, h.kernel, s)
		}
	}
}

func (h *host) awaitSocket() {
	h.t.Helper()
	h.await("the socket is there", func() bool { _, err := cli.Connect(context.Background(), h.cfg.Socket); return err == nil })
}

func (h *host) awaitUp() {
	h.t.Helper()
	h.awaitSocket()
	h.await("belongs to a cluster, or is ready to bootstrap one", func() bool {
		s := h.status()
		isMember := s.Cluster != "" && s.Ledger.Fresh
		canBootstrap := s.Ledger.Bootstrap != "" && s.Ledger.Error == ""

		return s.Ready && (isMember || canBootstrap)
	})
}

func (h *host) awaitAlive(n int) {
	h.t.Helper()
	h.await(fmt.Sprintf("%d members alive", n), func() bool {
		alive := 0
		for _, m := range h.status().Members {
			if m.State == cluster.Alive || m.State == cluster.Waiting {
				alive++
			}
		}
		return alive == n
	})
}

// runCommand runs an isthmus command and returns its output.
func runCommand(t *testing.T, args ...string) (string, error) {
	t.Helper()
	var out bytes.Buffer
	err := cli.Program{}.Run(t.Context(), &out, args...)
	return out.String(), err
}

func pool(s string) cluster.PoolKey { return cluster.PoolKey{Prefix: netip.MustParsePrefix(s)} }

func id64(prefix string) string { return (prefix + strings.Repeat("0", 64))[:64] }

// vtep returns the underlay address of the host's tunnels.
func (h *host) vtep() string {
	u, _ := h.kernel.LinkTowards(context.Background(), netip.Addr{})
	return u.Addr.String()
}

// TestThreeHosts covers the life cycle of a network on three hosts: creation, starting containers and discovering them
// from other hosts, a plugin restart, a host working without its peers, and removal.
func TestThreeHosts(t *testing.T) {
	t.Parallel()
	hosts := newHosts(t, 3, "a secret of the cluster")
	for _, h := range hosts {
		h.start()
		h.awaitUp()
	}
	for _, h := range hosts {
		h.awaitAlive(3)
		s := h.status()
		if s.Cluster != hosts[0].status().Cluster || !s.HasKey {
			t.Errorf("%s: cluster %s, encrypted %t", s.Name, s.Cluster, s.HasKey)
		}
	}

	network := func(i int) string { return id64(fmt.Sprintf("%02d", i)) } // Docker's network IDs differ between hosts
	var poolID string
	var eps []endpoint
	for i, h := range hosts {
		h.createNetwork(network(i), "10.32.0.0/16")
		poolID = h.call("IpamDriver.RequestPool", map[string]any{"AddressSpace": "isthmus", "Pool": "10.32.0.0/16", "SubPool": "", "V6": false})["PoolID"].(string)
		h.call("IpamDriver.ReleasePool", map[string]any{"PoolID": poolID})
		eps = append(eps, h.startContainer(network(i), poolID, id64(fmt.Sprintf("e%d", i))))
	}
	addrs := map[string]bool{}
	for _, e := range eps {
		addrs[e.addr] = true
	}
	if len(addrs) != 3 || addrs["10.32.0.1/16"] {
		t.Errorf("addresses %v: want three, the gateway not among them", addrs)
	}
	for i, h := range hosts {
		for j, e := range eps {
			if i == j {
				continue
			}
			ip, _, _ := strings.Cut(e.addr, "/")
			h.await("knows "+ip, func() bool {
				text := h.kernel.String()
				return strings.Contains(text, "neigh "+ip+" ") && strings.Contains(text, "dst "+hosts[j].vtep())
			})
		}
		var all []driver.EndpointStatus
		h.get("endpoints", &all)
		if len(all) != 3 {
			t.Errorf("%s: %d endpoints, want 3", h.cfg.Name, len(all))
		}
		h.await("all is well", func() bool { return len(h.status().Problems) == 0 })
	}
	if out, err := runCommand(t, "--socket", hosts[1].cfg.Socket, "status"); err != nil || !strings.Contains(out, "All is well.") || !strings.Contains(out, "10.32.0.0/16") {
		t.Errorf("isthmus status: %v\n%s", err, out)
	}
	for _, command := range []string{"members", "networks", "endpoints", "ipam"} {
		out, err := runCommand(t, "--socket", hosts[2].cfg.Socket, command)
		if err != nil || !strings.Contains(out, "host1") {
			t.Errorf("isthmus %s: %v\n%s", command, err, out)
		}
		out, err = runCommand(t, "--json", "--socket", hosts[2].cfg.Socket, command)
		if err != nil || !json.Valid([]byte(out)) {
			t.Errorf("isthmus %s --json: %v\n%s", command, err, out)
		}
	}

	// A plugin restart must not change the kernel state or lose endpoints.
	before := hosts[1].kernel.String()
	hosts[1].stop()
	if after := hosts[1].kernel.String(); after != before {
		t.Errorf("stopping changed the kernel:\n%s\nwas:\n%s", after, before)
	}
	hosts[1].kernel.ResetLog()
	hosts[1].start()
	hosts[1].awaitUp()
	hosts[1].awaitAlive(3)
	hosts[1].await("settles with the same kernel", func() bool { return hosts[1].status().Networks[0].Remote == 2 && hosts[1].kernel.String() == before })
	if log := hosts[1].kernel.Log(); slices.ContainsFunc(log, func(s string) bool { return strings.HasPrefix(s, "del ") }) {
		t.Errorf("the restart removed something:\n%s", strings.Join(log, "\n"))
	}

	// A host must be able to start containers immediately, even while all other hosts are down.
	for _, h := range hosts {
		h.stop()
	}
	hosts[2].start()
	hosts[2].awaitSocket()
	start := time.Now()
	alone := hosts[2].startContainer(network(2), poolID, id64("ef"))
	if took := time.Since(start); took >= instanceWaitTimeout {
		t.Errorf("a container start took %s with all other hosts down", took)
	}
	if addrs[alone.addr] {
		t.Errorf("address %s was given twice", alone.addr)
	}
	hosts[2].stopContainer(network(2), alone)
	for _, h := range hosts[:2] {
		h.start()
		h.awaitUp()
	}

	// Removing the containers and networks must leave nothing in the kernel.
	for i, h := range hosts {
		h.awaitAlive(3)
		h.stopContainer(network(i), eps[i])
		h.call("IpamDriver.ReleasePool", map[string]any{"PoolID": poolID})
		h.call("NetworkDriver.DeleteNetwork", map[string]any{"NetworkID": network(i)})
		h.await("its kernel is empty", func() bool { return h.kernel.String() == "" })
	}

	// networks forget removes the pool that is retained in case the network is created again.
	for _, h := range hosts {
		h.call("IpamDriver.ReleasePool", map[string]any{"PoolID": poolID}) // the pool was requested twice
		var done report.ForgetResult
		c, err := cli.Connect(context.Background(), h.cfg.Socket)
		if err == nil {
			err = c.Post(context.Background(), "networks/forget", report.ForgetRequest{What: "10.32.0.0/16"}, &done)
		}
		if err != nil || len(done.Pools) != 1 {
			t.Errorf("%s: forget: %+v, %v", h.cfg.Name, done, err)
		}
	}
	for _, h := range hosts {
		h.await("the cluster has no pool", func() bool {
			var pools []report.Pool
			h.get("ipam", &pools)
			return len(pools) == 0
		})
	}
}

// TestUnderlayChanges checks that a new MTU reaches the other hosts, and that a new address starts a new instance with
// the same identity behind the same socket.
func TestUnderlayChanges(t *testing.T) {
	t.Parallel()
	hosts := newHosts(t, 2, "a secret of the cluster")
	for _, h := range hosts {
		h.start()
		h.awaitUp()
	}
	hosts[0].createNetwork(id64("01"), "10.32.0.0/16") // the first network bootstraps the cluster
	hosts[0].awaitAlive(2)
	hosts[1].await("belongs to the cluster", func() bool { s := hosts[1].status(); return s.Cluster != "" && s.Ledger.Fresh })
	hosts[1].kernel.SetUnderlayLink(kernel.UnderlayLink{Name: "eth0", MTU: 1400, Addr: netip.MustParseAddr("127.0.1.2"), MAC: "02:00:00:00:00:02"})
	hosts[0].await("hears of the MTU", func() bool {
		return slices.ContainsFunc(hosts[0].status().Members, func(m cluster.Member) bool { return m.Info.Name == "host2" && m.Info.MTU == 1400 })
	})
	id := hosts[1].status().Host
	hosts[1].kernel.SetUnderlayLink(kernel.UnderlayLink{Name: "eth0", MTU: 1400, Addr: netip.MustParseAddr("127.0.1.7"), MAC: "02:00:00:00:00:02"})
	hosts[0].await("hears of the address", func() bool {
		return slices.ContainsFunc(hosts[0].status().Members, func(m cluster.Member) bool {
			return m.ID == id && m.State == cluster.Alive && m.Address.Addr() == netip.MustParseAddr("127.0.1.7")
		})
	})
	hosts[1].awaitUp()
	if got := hosts[1].status().Host; got != id {
		t.Errorf("the host is %s now, was %s", got, id)
	}
}

// TestMemberKnownOnlyFromClusterState checks that status reports an unresponsive host that is in the cluster state but
// unknown to gossip.
func TestMemberKnownOnlyFromClusterState(t *testing.T) {
	t.Parallel()
	hosts := newHosts(t, 2, "a secret of the cluster")
	for _, h := range hosts {
		h.start()
		h.awaitUp()
	}
	hosts[0].createNetwork(id64("01"), "10.32.0.0/16") // the first network bootstraps the cluster
	hosts[1].await("belongs to the cluster", func() bool { s := hosts[1].status(); return s.Cluster != "" && s.Ledger.Fresh })
	for _, h := range hosts {
		h.stop()
	}
	h := hosts[0]
	db, err := bbolt.Open(filepath.Join(h.cfg.State, "state.db"), 0o600, nil)
	if err == nil {
		err = errors.Join(db.Update(func(tx *bbolt.Tx) error { return tx.DeleteBucket([]byte("gossip")) }), db.Close())
	}
	if err != nil {
		t.Fatal(err)
	}
	h.start()
	h.awaitUp()
	h.await("reports the unresponsive host", func() bool {
		p, ok := problem.Find(h.status().Problems, problem.PluginOff)
		return ok && p.Hosts[0].Name == "host2"
	})
}

// TestBootBeforeNetwork checks that a new host waits for an underlay address and reports this, while a host that had an
// address continues with it.
func TestBootBeforeNetwork(t *testing.T) {
	t.Parallel()
	h := newHosts(t, 1, "")[0]
	h.kernel.Fail(-1, "underlay", fmt.Errorf("network is unreachable"))
	h.start()
	h.await("says what it waits for", func() bool {
		if _, err := cli.Connect(context.Background(), h.cfg.Socket); err != nil {
			return false
		}
		s := h.status()
		return !s.Ready && len(s.Problems) == 1 && strings.Contains(s.Problems[0].Cause, "network is unreachable")
	})
	h.kernel.ClearFaults()
	h.awaitUp()
	h.createNetwork(id64("01"), "10.32.0.0/16")
	h.stop()
	h.kernel.Fail(-1, "underlay", fmt.Errorf("network is unreachable"))
	h.start()
	h.await("is ready without a network", func() bool {
		_, err := cli.Connect(context.Background(), h.cfg.Socket)
		return err == nil && h.status().Ready
	})
	h.startContainer(id64("01"), h.call("IpamDriver.RequestPool", map[string]any{"AddressSpace": "isthmus", "Pool": "10.32.0.0/16"})["PoolID"].(string), id64("e1"))
	h.await("reports that the network is unreachable", func() bool {
		p, _ := problem.Find(h.status().Problems, problem.AddressLost)
		return strings.Contains(p.Seen, "network is unreachable")
	})
}
