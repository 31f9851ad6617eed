//go:build kernel

package vpn

import (
	"errors"
	"fmt"
	"net/netip"
	"os"
	"os/exec"
	"regexp"
	"strings"
	"syscall"
	"testing"
	"time"

	"github.com/isthmus-net/isthmus/internal/cluster"
	"github.com/isthmus-net/isthmus/internal/lan/lantest"
)

func TestConnections(t *testing.T) {
	r := newRig(t)
	r.startTunnel()
	r.serve(r.provider, 80)
	r.serve(r.client, 80)
	r.serve(r.host, 80)

	// The provider forwards a port.
	r.gateway.Sh("nft 'table ip own { chain in { type nat hook prerouting priority -100; iifname tun0 th dport 80 dnat to 10.60.0.2; }; }'")

	for _, network := range []string{"tcp", "udp"} {
		r.expect(r.client, network, "", external4+":80", "10.8.0.2")
		r.expect(r.provider, network, external4, "10.8.0.2:80", external4)
		r.expect(r.host, network, "192.168.1.9", "172.18.0.2:80", "192.168.1.9")
		r.expect(r.host, network, "", "172.18.0.2:80", "172.18.0.1")
		r.expect(r.client, network, "", "172.18.0.1:80", "172.18.0.2")
	}

	r.expect(r.host, "tcp", "fd99::9", "[fd18::2]:80", "fd99::9")
	r.host.Sh("ping -c1 -I 192.168.1.9 172.18.0.2")
	r.expectNoLeak("with a tunnel")
}

// TestDeletions deletes each object while there is no tunnel. Nothing may leak, and the object must return.
func TestDeletions(t *testing.T) {
	r := newRig(t)
	r.expectNoLeak("without a tunnel")

	for s, commands := range map[*lantest.Namespace][]string{
		r.client: {
			"ip rule del pref 10", "ip rule del pref 11", "ip rule del pref 12", "ip -6 rule del pref 10", "ip -6 rule del pref 11", "ip -6 rule del pref 12",
			"ip route flush table 122", "ip -6 route flush table 122", "nft flush ruleset", "ip link set eth0 down; ip link set eth0 up",
			"ip rule del pref 12; ip route del default via 10.60.0.254 table 122",
		},
		r.gateway: {
			"ip rule del pref 32760", "ip rule del pref 32761", "nft flush ruleset", "nft flush table inet isthmus_vpn_gateway",
			"nft flush chain inet isthmus_vpn_gateway forward",
		},
	} {
		for _, command := range commands {
			before := objects(s)

			s.Sh("%s", command)
			r.expectNoLeak(command)
			r.keep()

			if after := objects(s); after != before {
				t.Errorf("after %s:\n%s\nwant:\n%s", command, after, before)
			}
		}
	}

	r.gateway.Sh("ip rule del pref 32761; nft flush ruleset")
	if r.leaks() == 0 {
		t.Error("nothing leaks through a gateway without any protection, so the test proves nothing")
	}
}

func TestIntactTablesStay(t *testing.T) {
	r := newRig(t)

	for _, s := range []*lantest.Namespace{r.client, r.gateway} {
		before := s.Sh("nft -a list ruleset")

		r.Keeper = NewKeeper(r.dir)
		r.keep()

		if after := s.Sh("nft -a list ruleset"); after != before {
			t.Errorf("a new process has replaced\n%s\nwith\n%s", before, after)
		}
	}
}

func TestStaticRoutesFromDHCP(t *testing.T) {
	r := newRig(t)
	r.client.Sh("ip route add 198.51.100.0/24 via 172.18.0.1 table 121; ip rule add pref 32763 table 121")
	r.expectNoLeak("with a static route")
}

func TestQueriesToOtherNetworks(t *testing.T) {
	r := newRig(t)
	r.serve(r.host, 53)
	r.serve(r.gateway, 53)
	r.startTunnel()
	r.expect(r.client, "udp", "", "10.60.0.254:53", "10.60.0.2")

	if r.keep(); r.StatusOf("client").DropsDNS {
		t.Error("a query to the gateway is reported")
	}

	for _, network := range []string{"tcp", "udp"} {
		for _, server := range []string{"172.18.0.1:53", "[fd18::1]:53"} {
			if _, err := ask(r.client, network, "", server, 100*time.Millisecond); err == nil {
				t.Errorf("%s answers over %s", server, network)
			}
		}
	}

	if r.keep(); !r.StatusOf("client").DropsDNS {
		t.Error("the dropped queries are not reported")
	}

	r.clock = r.clock.Add(dnsMemory)
	if r.keep(); r.StatusOf("client").DropsDNS {
		t.Error("the report does not end")
	}

	r.Keeper = NewKeeper(r.dir)
	if r.keep(); r.StatusOf("client").DropsDNS {
		t.Error("a new process reports the old queries")
	}
}

func TestResolverInGateway(t *testing.T) {
	r := newRig(t)
	r.serve(r.gateway, 53)
	r.gateway.Sh("ping -c1 10.60.0.2")

	expectSilence := func() {
		for _, network := range []string{"tcp", "udp"} {
			if _, err := ask(r.client, network, "", "10.60.0.254:53", 100*time.Millisecond); err == nil {
				t.Errorf("the gateway answers over %s without a tunnel", network)
			}
		}
	}

	expectSilence()
	r.expect(r.gateway, "udp", "", "10.60.0.254:53", "10.60.0.254")

	r.expect(r.gateway, "tcp", "", "127.0.0.11:53", "127.0.0.1")

	stop := r.startTunnel()
	r.expect(r.client, "udp", "", "10.60.0.254:53", "10.60.0.2")
	r.expect(r.client, "tcp", "", "10.60.0.254:53", "10.60.0.2")

	for _, network := range []string{"tcp", "udp"} {
		if _, err := ask(r.gateway, network, "127.0.0.11", "127.0.0.11:53", 100*time.Millisecond); !errors.Is(err, syscall.EPERM) && !os.IsTimeout(err) {
			t.Errorf("a query to Docker's resolver over %s: %v", network, err)
		}
	}

	if r.keep(); !r.StatusOf("gateway").DropsDNS {
		t.Error("the dropped queries are not reported")
	}

	// The kernel ends the block after forwardingTime, which a test cannot advance. Older kernels also list the timeout.
	if set := r.gateway.Sh("nft list set inet isthmus_vpn_gateway closed"); !regexp.MustCompile(`127\.0\.0\.11 (timeout \w+ )?expires`).MatchString(set) {
		t.Errorf("the block does not expire:\n%s", set)
	}

	stop()
	r.gateway.Sh("ip route flush table 51820")
	expectSilence()
}

func TestFaults(t *testing.T) {
	r := newRig(t)
	r.serve(r.provider, 80)

	expect := func(kind cluster.VPNFaultKind, when string) {
		t.Helper()

		lantest.Await(t, when, func() error {
			_, _ = ask(r.client, "udp", "", external4+":80", 50*time.Millisecond)

			if r.keep(); r.StatusOf("gateway").Fault.Kind != kind {
				return errors.New("the gateway has another fault")
			}
			return nil
		})
	}

	expect(cluster.NoTunnel, "at the start")

	stop := r.startTunnel()
	expect(0, "with a tunnel")

	r.gateway.Sh("nft 'table ip own { chain out { type filter hook forward priority 0; policy drop; }; }'")
	expect(cluster.TunnelFiltered, "with a firewall")

	r.gateway.Sh("nft add rule ip own out oifname tun0 accept")
	for range 2 {
		expect(cluster.TunnelFiltered, "with a firewall that drops the replies")
	}

	r.gateway.Sh("nft add rule ip own out iifname tun0 accept")
	expect(0, "with an open firewall")

	r.provider.Sh("nft 'table ip own { chain in { type filter hook input priority 0; policy drop; }; }'")
	expect(cluster.TunnelSilent, "with a silent provider")

	r.clock = r.clock.Add(silenceLimit)
	if r.keep(); r.StatusOf("gateway").Fault.Kind != 0 {
		t.Error("an unused tunnel is reported")
	}

	// The clients only ask the gateway's resolver, which asks the provider once it has no cached answer.
	r.serve(r.gateway, 53)
	for _, isCached := range []bool{true, false} {
		for range 9 {
			r.expect(r.client, "udp", "", "10.60.0.254:53", "10.60.0.2")
			if !isCached {
				_, _ = ask(r.gateway, "udp", "", external4+":53", time.Millisecond)
			}

			r.keep()
		}

		if fault := r.StatusOf("gateway").Fault; (fault.Kind == 0) != isCached {
			t.Errorf("with cached answers (%t), the fault is %v", isCached, fault)
		}
	}

	stop()
	expect(cluster.NoTunnel, "after the tunnel")
	r.expectNoLeak("after the tunnel")
}

// TestTailscaleRoutes uses the rules of Tailscale, which take precedence over all routes of the main table.
func TestTailscaleRoutes(t *testing.T) {
	r := newRig(t)
	r.startTunnel()
	r.serve(r.provider, 53)
	r.provider.Sh("ip addr add 100.100.100.100/32 dev lo")
	r.gateway.Sh(`ip rule del table 51820; ip rule del table main suppress_prefixlength 0 pref 8
		ip rule add pref 5270 table 51820; ip route add 100.100.100.100 dev tun0 table 51820`)

	for _, server := range []string{external4, "100.100.100.100"} {
		r.expect(r.client, "tcp", "", server+":53", "10.8.0.2")
	}

	r.gateway.Sh("ip route del default table 51820")
	if _, err := ask(r.client, "tcp", "", "100.100.100.100:53", 100*time.Millisecond); err == nil {
		t.Error("Tailscale's resolver is reachable without an exit node")
	}
}

// expectQueries checks whether the queries of the client reach the resolver in the gateway.
func (r *rig) expectQueries(isAnswered bool, when string) {
	r.t.Helper()

	for _, network := range []string{"tcp", "udp"} {
		if isAnswered {
			r.expect(r.client, network, "", "10.60.0.254:53", "10.60.0.2")
		} else if _, err := ask(r.client, network, "", "10.60.0.254:53", 200*time.Millisecond); err == nil {
			r.t.Errorf("%s, the gateway's resolver gets queries over %s", when, network)
		}
	}
}

// TestTunnelAsDefaultRoute replaces and restores the default route, as some VPN programs do.
func TestTunnelAsDefaultRoute(t *testing.T) {
	r := newRig(t)
	r.startTunnel()
	r.serve(r.provider, 80)
	r.serve(r.gateway, 53)
	r.gateway.Sh("ip route flush table 51820")

	for range 2 {
		r.gateway.Sh("ip route replace default dev tun0")
		r.keep()
		r.expect(r.client, "tcp", "", external4+":80", "10.8.0.2")
		r.expectQueries(true, "with the tunnel")

		r.gateway.Sh("ip route replace default via 172.18.1.1")
		r.expectNoLeak("after the default route has returned")
		r.expectQueries(false, "before the plugin has noticed the default route")

		r.keep()
		r.expectQueries(false, "after the plugin has noticed the default route")
	}

	r.gateway.Sh("nft flush ruleset")
	r.expectQueries(true, "without the table")
}

// TestRunningGateway connects a container in which wg-quick has already added its rules directly before the main table.
func TestRunningGateway(t *testing.T) {
	r := newRig(t)
	r.serve(r.provider, 80)
	r.serve(r.gateway, 53)

	if err := NewKeeper(r.dir).Release(r.gateway.Path(), tableName("gateway")); err != nil {
		t.Fatal(err)
	}

	r.Keeper = NewKeeper(r.dir)
	r.now = func() time.Time { return r.clock }

	stop := r.startTunnel()
	if rules := r.gateway.Sh("ip rule"); !strings.Contains(rules, "32765:") {
		t.Fatalf("the rules of the tunnel are not the last, so the test proves nothing:\n%s", rules)
	}

	r.keep()
	r.expect(r.client, "tcp", "", external4+":80", "10.8.0.2")
	r.expectQueries(true, "with the tunnel")

	if fault := r.StatusOf("gateway").Fault; fault.Kind != 0 {
		t.Errorf("the gateway has the fault %v", fault)
	}

	stop()
	r.gateway.Sh("ip route flush table 51820")
	r.expectNoLeak("after the tunnel")
	r.expectQueries(false, "after the tunnel")
}

func TestEndOfProtection(t *testing.T) {
	r := newRig(t)
	clean := objects(r.provider)
	client := r.want["client"]

	delete(r.want, "client")
	r.keep()
	r.keep()
	r.expectNoLeak("after the endpoint has disappeared")

	r.want["client"] = client
	r.keep()

	r.want = map[string]Endpoint{"client": {}, "gateway": {}}
	r.keep()

	if err := r.Release(client.Sandbox, tableName("client")); err != nil {
		t.Fatal(err)
	}

	r.expectNoLeak("directly after the endpoint has left")

	r.client.Sh("ip link del eth0")
	r.want = nil
	r.keep()

	for _, s := range []*lantest.Namespace{r.client, r.gateway} {
		if left := objects(s); left != clean {
			t.Errorf("these objects remain:\n%s", left)
		}
	}

	if r.leaks() == 0 {
		t.Error("nothing leaks without the protection, so the tests prove nothing")
	}
}

func TestNextEndpointTakesOver(t *testing.T) {
	r := newRig(t)

	next := r.want["client"]
	next.IPv4 = netip.MustParseAddr("10.60.0.3")

	r.want["client"], r.want["next"] = Endpoint{}, next
	r.keep()
	delete(r.want, "client")

	r.clock = r.clock.Add(releaseDelay)
	r.Keep(r.want)

	if got := objects(r.client); strings.Contains(got, "isthmus_vpn_client") || !strings.Contains(got, "isthmus_vpn_next") {
		t.Errorf("the client has\n%s", got)
	}

	r.expectNoLeak("after the previous endpoint has ended")
}

func TestWithoutIPv6(t *testing.T) {
	r := newRig(t)

	s := lantest.NewNamespace(t)
	s.Sh("sysctl -w net.ipv6.conf.all.disable_ipv6=1")

	e := r.want["client"]
	e.Sandbox = s.Path()
	r.want["other"] = e
	r.keep()

	if err := NewKeeper(r.dir).Release(s.Path(), tableName("other")); err != nil {
		t.Error(err)
	}
}

// TestUserNamespace uses the sandboxes of an engine with userns-remap, or of a host in an unprivileged container.
func TestUserNamespace(t *testing.T) {
	r := newRig(t)

	for id, e := range r.want {
		root := []syscall.SysProcIDMap{{Size: 1}}

		holder := exec.CommandContext(t.Context(), "sleep", "infinity")
		holder.SysProcAttr = &syscall.SysProcAttr{Cloneflags: syscall.CLONE_NEWUSER | syscall.CLONE_NEWNET, UidMappings: root, GidMappings: root}
		if err := holder.Start(); err != nil {
			t.Fatal(err)
		}
		t.Cleanup(func() { _ = holder.Wait() })

		e.Sandbox = fmt.Sprintf("/proc/%d/ns/net", holder.Process.Pid)
		r.want[id] = e
	}

	r.keep()
	t.Logf("the kernel refuses to change packets: %t", r.StatusOf("gateway").CannotRewrite)
}

func TestNoSandbox(t *testing.T) {
	k := NewKeeper(t.TempDir())
	k.Keep(map[string]Endpoint{"client": {Sandbox: t.TempDir() + "/missing"}})

	if err := k.StatusOf("client").Err; !errors.Is(err, ErrNoSandbox) {
		t.Errorf("got %v", err)
	}
}
