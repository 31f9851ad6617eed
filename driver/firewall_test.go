package driver

import (
	"context"
	"errors"
	"fmt"
	"net"
	"net/netip"
	"os"
	"slices"
	"strings"
	"testing"

	"github.com/docker/go-plugins-helpers/network"
	bbolterrors "go.etcd.io/bbolt/errors"

	"github.com/isthmus-net/isthmus/driver/intent"
	"github.com/isthmus-net/isthmus/driver/kernel"
	"github.com/isthmus-net/isthmus/driver/plan"
	"github.com/isthmus-net/isthmus/driver/portmap"
	"github.com/isthmus-net/isthmus/internal/cluster"
	"github.com/isthmus-net/isthmus/internal/problem"
)

// The status reports traffic that firewalld rejects for as long as it is rejected. The remedy must use the commands
// that are documented in docs/firewall.md.
func TestFirewalldIsAProblem(t *testing.T) {
	h := startHost(t)
	h.app()
	h.gossip.announce("host2", cluster.Record{Network: 1})
	h.ok(h.create("rt", []string{"10.2.0.0/16"}, "mode=routed"))
	forwards, arrives := h.problem(problem.FirewalldForward), h.problem(problem.FirewalldDrops, "source address=192.168.202.2 port port=8475 protocol=udp")
	h.kernel.SetRejecting(func(c kernel.Packet) bool { return c.Out != "" })
	h.await("it is said", func() bool { return forwards() && !arrives() })
	h.kernel.SetRejecting(func(c kernel.Packet) bool { return c.Out == "" })
	h.await("it is said of tunnels", func() bool { return arrives() && !forwards() })
	h.kernel.SetRejecting(nil)
	h.await("nothing is said", func() bool { return !forwards() && !arrives() })

	docs, err := os.ReadFile("../docs/firewall.md")
	h.ok(err)
	for command := range strings.SplitSeq(problem.FirewalldForward.Kind().Run, "; ") {
		if !strings.Contains(string(docs), "    "+command+"\n") {
			t.Errorf("docs/firewall.md does not say: %s", command)
		}
	}
}

// TestFirewalldDropsControlPort checks that each protocol of the configured port is checked on a host without networks,
// and that the remedy opens both.
func TestFirewalldDropsControlPort(t *testing.T) {
	const remedy = "firewall-cmd --permanent --add-rich-rule='rule family=ipv4 source address=192.168.202.2 port port=7000 protocol=tcp accept' " +
		"--add-rich-rule='rule family=ipv4 source address=192.168.202.2 port port=7000 protocol=udp accept'; firewall-cmd --reload"

	h := startHost(t)
	h.gossip.announce("host2")
	input := h.planInput()
	input.Members[0].Address = netip.MustParseAddrPort("192.168.202.1:7000")
	input.Index = plan.IndexOf(input.Members)

	for port, tcp := range map[string]bool{"7000/tcp": true, "7000/udp": false} {
		h.kernel.SetRejecting(func(p kernel.Packet) bool { return p.TCP == tcp })

		got := firewallProblems(t.Context(), h.kernel, h.log, input, nil)
		if len(got) != 1 || got[0].Port != port || got[0].Run != remedy {
			t.Errorf("%s is closed: got %v", port, got)
		}
	}
}

// droppingKernel is a kernel in which one chain drops all container traffic.
type droppingKernel struct {
	kernel.Kernel
	chain string
}

func (c droppingKernel) DroppedPackets(_ context.Context, packets []kernel.Packet) ([]kernel.Packet, error) {
	for i := range packets {
		packets[i].Chain = c.chain
	}
	return packets, nil
}

// TestChainIsAProblem checks that each dropping chain is reported once, with a remedy that accepts container traffic
// without admitting anything else that the operator blocks.
func TestChainIsAProblem(t *testing.T) {
	h := startHost(t)
	h.ok(h.create("rt", []string{"10.2.0.0/16"}, "mode=routed"))
	h.ok(h.create("rt2", []string{"10.3.0.0/16"}, "mode=routed"))
	w := h.planInputWithLeases()
	for _, c := range []struct {
		chain  string
		code   problem.Code
		remedy []string
	}{
		{"inet filter forward", problem.ChainDrops, []string{
			"Run `nft insert rule inet filter forward iifname 'is-*' accept; nft insert rule inet filter forward oifname 'is-*' accept`, and add both rules at the top of the chain in the file that defines it.",
		}},
		{"ip filter DOCKER-USER", problem.RuleDrops, []string{
			"Run `iptables -I DOCKER-USER -s 10.2.0.0/16 -d 10.2.0.0/16 -j RETURN`, and add the same rule ahead of the others in your firewall configuration.",
			"Run `iptables -I DOCKER-USER -s 10.3.0.0/16 -d 10.3.0.0/16 -j RETURN`, and add the same rule ahead of the others in your firewall configuration.",
		}},
	} {
		got := firewallProblems(t.Context(), droppingKernel{h.kernel, c.chain}, h.log, w, plan.Make(h.store.Intent(), w).Segments)
		slices.SortFunc(got, func(a, b problem.Problem) int { return strings.Compare(a.Remedy, b.Remedy) })
		if len(got) != len(c.remedy) {
			t.Fatalf("%s: %v", c.chain, got)
		}
		for i, p := range got {
			if p.Code != c.code || p.Remedy != c.remedy[i] {
				t.Errorf("%s: %+v, want %s: %s", c.chain, p, c.code, c.remedy[i])
			}
		}
	}
}

// TestSysctlIsAdvice checks that a sysctl that only the user can set is reported as a problem but does not fail the
// reconcile.
func TestSysctlIsAdvice(t *testing.T) {
	h := startHost(t)
	h.kernel.SetDevice(nic("eth0", func(d *kernel.Device) { d.Addrs = prefixes("192.168.202.1/24") }))
	r := request("gw", []string{"10.1.0.0/16"}, "mode=host-gw")
	r.IPv4Data[0].Gateway = "10.1.0.1/16"
	h.ok(h.CreateNetwork(anyContext, r))
	h.awaitHas("uplink dev eth0")
	h.kernel.Fail(-1, "set uplink", errors.Join(
		problem.New(problem.ForwardOff, problem.Facts{Subject: "net.ipv4.ip_forward"}),
		problem.New(problem.SourceStrict, problem.Facts{Link: "eth0", Words: problem.Words{"settings": "net.ipv4.conf.eth0.rp_filter=2"}})))
	h.kernel.Put(kernel.Uplink{Dev: "eth0", Loose: true, Broken: true})
	advised := func() bool {
		return h.problem(problem.ForwardOff, "`sysctl -w net.ipv4.ip_forward=1`")() && h.problem(problem.SourceStrict)() && !h.problem(problem.KernelRefuses)()
	}
	h.await("the sysctl is named", advised)
	h.ok(h.loop.Sync(anyContext, 0))
	h.check(h.Status().Error == "" && advised(), "the pass failed for it: "+h.Status().Error)
}

// TestDroppedPorts checks that the firewall is examined only while a path is broken, and that a dropped port is
// reported as the cause.
func TestDroppedPorts(t *testing.T) {
	h := startHost(t)
	h.app()
	h.createOnHost2(cluster.Definition{Mode: "vxlan"}, "10.1.0.0/16", "fd01::/64")
	h.gossip.announce("host2", cluster.Record{Network: 1})
	h.kernel.SetRejecting(func(p kernel.Packet) bool { return p.PathBroken && p.In != "" && p.Port == 8475 })
	if got := h.Inspector().DroppedPorts(t.Context(), nil); len(got) > 0 {
		t.Errorf("without a cut: %v", got)
	}
	cut := []problem.Problem{problem.New(problem.TunnelCut, problem.Facts{
		Hosts: h.planInput().ProblemHost("host2"), Seen: "no VXLAN packet arrives", Words: problem.Words{"pass": "UDP port 8475", "between": ""},
	})}
	got := h.Inspector().DroppedPorts(t.Context(), cut)
	if causes, _ := problem.Causes(problem.Explain(append(cut, got...))); len(causes) != 1 || causes[0].Code != problem.FirewalldDrops || causes[0].Port != "8475/udp" {
		t.Errorf("causes %v", causes)
	}
}

// TestDroppedInsideWireGuard checks that the port of encrypted overlays is reported without a broken path, and only once.
func TestDroppedInsideWireGuard(t *testing.T) {
	h := newHost(t, t.TempDir())
	h.secret = cluster.WireGuardKey{1}
	h.start(fastIntervals)
	t.Cleanup(func() { h.stop() })

	h.ok(h.create("app", []string{"10.1.0.0/16"}, "encrypt=wireguard"))
	h.createOnHost2(cluster.Definition{Mode: "vxlan", Encrypt: "wireguard"}, "10.1.0.0/16")
	h.gossip.announce("host2", cluster.Record{Network: 1}, cluster.Record{Tunnel: cluster.TunnelEnd{Key: cluster.WireGuardKey{2}, Port: 8476}})

	h.kernel.SetRejecting(func(p kernel.Packet) bool { return p.In == kernel.WireGuardLink && p.Port == 8477 })
	h.await("the port is reported", h.problem(problem.FirewalldDrops, "source address=fd69:7374:686d:7573::/64 port port=8477"))

	cut := problem.New(problem.TunnelCut, problem.Facts{
		Hosts: h.planInput().ProblemHost("host2"), Seen: "WireGuard probes get no reply", Words: problem.Words{"pass": "UDP port 8476", "between": ""},
	})

	found := h.Inspector().DroppedPorts(t.Context(), []problem.Problem{cut})
	if len(found) != 1 || found[0].Port != "8477/udp" {
		t.Fatalf("the causes are %v", found)
	}
	if again := h.Inspector().DroppedPorts(t.Context(), append(found, cut)); len(again) > 0 {
		t.Errorf("the cause is repeated: %v", again)
	}
}

// TestAcceptCommand checks that the remedy uses the tool that created the chain and opens the port only for the
// affected hosts.
func TestAcceptCommand(t *testing.T) {
	a := netip.MustParseAddr
	hosts := map[netip.Addr]problem.Host{a("192.168.202.2"): {Name: "host2"}, a("192.168.202.3"): {Name: "host3"}, a("fd00::2"): {Name: "host2"}}
	from := func(chain, host string) kernel.Packet {
		return kernel.Packet{In: "eth0", Src: a(host), Port: 8475, Chain: chain}
	}
	to := func(chain, host string) kernel.Packet {
		return kernel.Packet{Out: "eth0", Dst: a(host), Port: 8475, Chain: chain}
	}
	for want, dropped := range map[string][]kernel.Packet{
		"iptables -I INPUT -s 192.168.202.2,192.168.202.3 -p udp --dport 8475 -j ACCEPT":       {from("ip filter INPUT", "192.168.202.2"), from("ip filter INPUT", "192.168.202.3")},
		"ip6tables -I OUTPUT -t raw -d fd00::2 -p udp --dport 8475 -j ACCEPT":                  {to("ip6 raw OUTPUT", "fd00::2")},
		"nft insert rule inet filter input ip saddr '{ 192.168.202.2 }' udp dport 8475 accept": {from("inet filter input", "192.168.202.2")},
		"nft insert rule ip6 own 'a;b' ip6 daddr '{ fd00::2 }' udp dport 8475 accept":          {to("ip6 own a;b", "fd00::2")},

		"ip6tables -I INPUT -i is-w -p udp --dport 8477 -j ACCEPT":        {{In: "is-w", Src: a("fd00::2"), Port: 8477, Chain: "ip6 filter INPUT"}},
		"nft insert rule inet own out oifname is-w udp dport 8477 accept": {{Out: "is-w", Dst: a("fd00::2"), Port: 8477, Chain: "inet own out"}},

		"iptables -I INPUT -s 192.168.202.2 -p tcp --dport 7950 -j ACCEPT; iptables -I INPUT -s 192.168.202.2 -p udp --dport 7950 -j ACCEPT": {
			{In: "eth0", Src: a("192.168.202.2"), Port: 7950, Control: true, Chain: "ip filter INPUT"},
		},
	} {
		got := droppedPorts(dropped, hosts, "eth0")
		if len(got) != 1 || got[0].Code != problem.PortDropped || got[0].Run != want || len(got[0].Hosts) != len(dropped) {
			t.Errorf("%+v, want %s", got, want)
		}
	}
}

// publishPorts publishes ports of an endpoint as Docker does for -p 127.0.0.1:PORT:80.
func (h *host) publishPorts(id string, ports ...uint16) error {
	return h.publishPortsAt("127.0.0.1", id, ports...)
}

// publishPortsAt is like publishPorts for the given host address, which may be empty.
func (h *host) publishPortsAt(host, id string, ports ...uint16) error {
	var list []any
	for _, port := range ports {
		list = append(list, map[string]any{"Proto": 6, "Port": 80, "HostIP": host, "HostPort": port, "HostPortEnd": port})
	}
	return h.ProgramExternalConnectivity(anyContext, &network.ProgramExternalConnectivityRequest{EndpointID: id, Options: map[string]any{portmap.PortMapKey: list}})
}

// publishedPort returns the only published port of an endpoint.
func (h *host) publishedPort(id string) kernel.PublishedPort {
	h.t.Helper()
	list := h.store.Intent().Ports[id].Published
	h.check(len(list) == 1, fmt.Sprintf("published of %s: %v", id, list))
	return list[0]
}

// publishing returns a host whose endpoint e1 publishes a port that the kernel chose.
func publishing(t *testing.T) (*host, kernel.PublishedPort) {
	t.Helper()
	h := startHost(t)
	h.ok(h.create("gw", []string{"10.1.0.0/16"}, "mode=routed"))
	h.run("e1", "gw", "10.1.0.2/16")
	h.ok(h.publishPorts("e1", 0))
	return h, h.publishedPort("e1")
}

// unusedPort returns a TCP port that is not in use.
func unusedPort(t *testing.T) uint16 {
	t.Helper()
	l, err := net.Listen("tcp", "127.0.0.1:0")
	if err != nil {
		t.Fatal(err)
	}
	defer l.Close()
	return netip.MustParseAddrPort(l.Addr().String()).Port()
}

// A port that the kernel chose stays the same after a restart. If another program binds it in the meantime, that
// program keeps it, and the status reports a problem until the port is free again.
func TestPublishedPortsOutliveTheProcess(t *testing.T) {
	h, p := publishing(t)
	h.awaitHas(p.String())
	h.stop()
	h.start(fastIntervals)
	h.await("the next process holds the port", func() bool { return !free("tcp", p.Host.Port()) })
	h.contains(p.String())
	h.stop()
	taker, err := net.Listen("tcp", p.Host.String())
	h.start(fastIntervals)
	h.ok(err)
	h.awaitNot(p.String())
	said := h.problem(problem.PortLost, fmt.Sprintf("lost its published port %d/tcp: ", p.Host.Port()), " is in use by ")
	h.await("status names the port", said)
	h.ok(taker.Close())
	h.awaitHas(p.String())
	h.await("status is quiet", func() bool { return !said() })
	if h.publishedPort("e1") != p {
		t.Errorf("got %v, had %v", h.publishedPort("e1"), p)
	}
}

// The engine can revoke the ports of a container that stays connected. Docker Engine 28 and later do so when another
// network becomes the container's gateway.
func TestRevoke(t *testing.T) {
	h, p := publishing(t)
	h.awaitHas(p.String())
	h.ok(h.RevokeExternalConnectivity(anyContext, &network.RevokeExternalConnectivityRequest{EndpointID: "e1"}))
	h.awaitNot(p.String())
	h.check(free("tcp", p.Host.Port()), "the port is held still")
	h.ok(h.publishPorts("e1", p.Host.Port()))
	h.awaitHas(p.String())
}

// A firewall rule that cannot be installed fails only the calls for the network that needs it.
func TestFirewallFaults(t *testing.T) {
	port, link := unusedPort(t), intent.Endpoint{ID: "e1"}.PeerName()
	for _, c := range []struct{ lacks, err string }{
		{"pool 10.1.0.0/16", "create network: add pool 10.1.0.0/16"},
		{"gateway dev " + link, "join: add gateway " + link},
		{"source 10.1.0.2", "join: add source " + link + " 10.1.0.2"},
		{"publish tcp", fmt.Sprintf("publish ports: add publish tcp 127.0.0.1:%d", port)},
	} {
		t.Run(c.lacks, func(t *testing.T) {
			h := startHost(t)
			h.kernel.Fail(-1, "add "+c.lacks, errors.New("no nftables"))
			start := func(id, net, ip string) error {
				err := h.create(net, []string{netip.MustParsePrefix(ip).Masked().String()}, "mode=routed")
				if err == nil {
					err = h.endpoint(id, net, ip)
				}
				if err == nil {
					_, err = h.callJoin(id)
				}
				if err == nil && id == "e1" {
					err = h.publishPorts(id, port)
				}
				return err
			}
			h.refused(start("e1", "gw", "10.1.0.2/16"), c.err+": no nftables")
			h.ok(start("e2", "other", "10.2.0.2/16"))
		})
	}
}

// Losing one port does not affect the container's other ports.
func TestOneLostPort(t *testing.T) {
	h, p := publishing(t)
	h.ok(h.publishPorts("e1", p.Host.Port(), unusedPort(t)))
	both := h.store.Intent().Ports["e1"].Published
	h.check(len(both) == 2, fmt.Sprintf("published: %v", both))
	for i, lost := range both {
		h.awaitHas(lost.String())
		h.stop()
		taker, err := net.Listen("tcp", lost.Host.String())
		h.start(fastIntervals)
		h.ok(err)
		h.awaitNot(lost.String())
		h.awaitHas(both[1-i].String())
		h.await("the other port is held", func() bool { return !free("tcp", both[1-i].Host.Port()) })
		h.ok(taker.Close())
		h.awaitHas(lost.String())
	}
}

// If a container exits while the plugin is not running, its ports are released, so that it can start again with the
// same ports.
func TestPortsOfExitedContainerAreReleased(t *testing.T) {
	h, p := publishing(t)
	h.awaitHas(p.String())
	h.kernel.RemoveSandbox("/s/e1")
	h.await("the port is free", func() bool { return free("tcp", p.Host.Port()) })
	h.run("e2", "gw", "10.1.0.3/16")
	h.ok(h.publishPorts("e2", p.Host.Port()))
}

// If new ports cannot be stored, they are released and the previous ports stay reserved.
func TestPublishWithoutADisk(t *testing.T) {
	h, before := publishing(t)
	spare := unusedPort(t)
	h.ok(h.db.Close())
	if err := h.publishPorts("e1", spare); !errors.Is(err, bbolterrors.ErrDatabaseNotOpen) {
		t.Fatalf("error %v, want %v", err, bbolterrors.ErrDatabaseNotOpen)
	}
	if h.publishedPort("e1") != before || !free("tcp", spare) || free("tcp", before.Host.Port()) {
		t.Errorf("got %v, free: %d %t, %d %t", h.publishedPort("e1"), spare, free("tcp", spare), before.Host.Port(), free("tcp", before.Host.Port()))
	}
}

// If a Docker bridge is the gateway for one address family, isthmus leaves that family's port to the bridge, regardless
// of which network was connected first. It takes over the port when the bridge is disconnected.
func TestPublishByFamily(t *testing.T) {
	h := startHost(t)
	h.ok(h.create("gw", []string{"10.1.0.0/16", "fd01::/64"}, "mode=routed"))
	h.run("e1", "gw", "10.1.0.2/16 fd01::2/64")
	var port uint16
	for _, c := range []struct {
		name      string
		four, six bool // the family is routed through another network
		want      []string
	}{
		{"alone", false, false, []string{"0.0.0.0", "::"}},
		{"IPv4 elsewhere", true, false, []string{"::"}},
		{"alone again", false, false, []string{"0.0.0.0", "::"}},
		{"IPv6 elsewhere", false, true, []string{"0.0.0.0"}},
		{"by routes of the container's own", true, true, []string{"0.0.0.0", "::"}},
	} {
		h.kernel.SetDefaultRouteElsewhere("/s/e1", c.four, c.six)
		h.ok(h.publishPortsAt("", "e1", port))
		var got []string
		for _, p := range h.store.Intent().Ports["e1"].Published {
			got = append(got, p.Host.Addr().String())
			port = p.Host.Port()
		}
		slices.Sort(got)
		if !slices.Equal(got, c.want) {
			t.Errorf("%s: published at %v, want %v", c.name, got, c.want)
		}
		if held := slices.Contains(c.want, "0.0.0.0"); free("tcp4", port) == held {
			t.Errorf("%s: port %d is held for IPv4: %t, want %t", c.name, port, !held, held)
		}
	}
	h.kernel.Fail(1, "bypassed /s/e1", errors.New("no answer")) // must not prevent the container from starting
	h.ok(h.publishPortsAt("", "e1", port))
}

// A port on a host address is left to another network if the endpoint has no address of that family. The same applies to
// engines that make the call before the sandbox exists.
func TestPublishAnotherFamily(t *testing.T) {
	h := startHost(t)
	h.ok(h.create("gw", []string{"fd01::/64"}, "mode=routed"))
	h.run("e1", "gw", " fd01::2/64")
	h.ok(h.publishPorts("e1", 0))
	if p := h.store.Intent().Ports["e1"]; len(p.Published) > 0 {
		t.Errorf("published %v", p)
	}
	h.ok(h.endpoint("e2", "gw", " fd01::3/64"))
	_, err := h.callJoin("e2")
	h.ok(err)
	h.ok(h.publishPorts("e2", 0))
	h.check(h.hasNotice("the ports on 127.0.0.1"), "a skipped port causes no notice")
}

// free reports whether another program can listen on a port.
func free(network string, port uint16) bool {
	l, err := net.Listen(network, fmt.Sprintf("127.0.0.1:%d", port))
	if err == nil {
		l.Close()
	}
	return err == nil
}
