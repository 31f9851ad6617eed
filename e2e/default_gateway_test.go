//go:build e2e

package e2e

import (
	"encoding/json"
	"fmt"
	"net/netip"
	"strings"
	"testing"
	"time"

	"github.com/isthmus-net/isthmus/e2e/lab"
	"github.com/isthmus-net/isthmus/internal/problem"
)

// TestDefaultGateway checks the protections of a default overlay that have no counterpart in a bridge network. Its default
// engine configures a sandbox only while it starts the container.
func TestDefaultGateway(t *testing.T) {
	t.Parallel()

	l := newBridgeLab(t, newSite(t, lab.Config{Hosts: 2, Engine: selectedEngine("")}))

	runAllParts(t, []part{
		{"other-paths", l.noOtherPaths},
		{"random-ports", l.randomPortsAtStart},
		{"kill-switch", l.deletedDefaultRoute},
		{"with-docker-gateway", l.besideDockerGateway},
		{"update-inbound", l.updateInbound},
		{"no-iptables", l.withoutIptables}, // This part changes the engine, so it comes last.
	})
}

// awaitDefaultRoute waits until a container uses an address as the source of its external IPv4 traffic.
func awaitDefaultRoute(t *testing.T, b *box, source string) {
	t.Helper()

	awaitPrints(t, b.host, "docker exec "+b.name+" ip route get "+lanClient4, "src "+source)
}

// inNetworkOf runs a program of the host in the network namespace of a container.
func inNetworkOf(t *testing.T, b *box, command string) string {
	t.Helper()

	return sh(t, b.host, "nsenter -n -t $(docker inspect -f '{{.State.Pid}}' "+b.name+") "+command)
}

// spareAddr returns the address of a container on docker_gwbridge.
func spareAddr(t *testing.T, b *box) string {
	t.Helper()

	return strings.TrimSpace(b.must(t, "sh", "-c", `ip -o -4 addr | awk '$4 ~ /^172/ { sub("/.*", "", $4); print $4 }'`))
}

// noOtherPaths checks that neither docker_gwbridge nor the gateway of another host bypasses the host's rules.
func (l *bridgeLab) noOtherPaths(t *testing.T) {
	h := l.Host(1)
	p := l.mustRun(t, noOption, bridgeCase{})
	gateway := p.subnets[0].Addr().Next().String()

	service := begin(t, h, "box", "identify")
	defer service.cancel()

	awaitDefaultRoute(t, p.neighbor, p.neighbor.ip4)
	inContainer(p.neighbor).awaitOpen(t, gateway+":7002 "+lanClient4+":7002", "172.18.0.1:7002")

	// The administrator of a container routes around the overlay, and to the gateway of the other host.
	link := strings.TrimSpace(sh(t, h, "ip -o addr show to "+gateway+" | awk '{ print $2 }'"))
	mac := strings.TrimSpace(sh(t, h, "cat /sys/class/net/"+link+"/address"))

	inNetworkOf(t, p.neighbor, "ip route add "+lanClient4+" via 172.18.0.1")
	inNetworkOf(t, p.remote, "ip neigh replace "+gateway+" lladdr "+mac+" dev eth0")

	inContainer(p.neighbor).awaitOpen(t, gateway+":7002", lanClient4+":7002")
	inContainer(p.remote).awaitOpen(t, directly(p.neighbor), gateway+":7002 "+lanClient4+":7002")

	lab.Must(t)(l.lan.Exec(t.Context(), "ip", "route", "replace", "172.18.0.0/16", "via", h.IP().String()))
	onMachine(l.lan).awaitOpen(t, p.withPorts("10.99.0.1:NN00"), directly(p.server)+" "+spareAddr(t, p.server)+":7002")
}

// randomPortsAtStart checks that the first answer to an IPv6 client of a random port already shows the client's own address.
func (l *bridgeLab) randomPortsAtStart(t *testing.T) {
	p := l.mustRun(t, noOption, bridgeCase{})
	h := l.Host(1)

	// Docker chooses the first port of the range, which the driver learns only after the start.
	const loop = `echo ready; until box try "$0" | grep '[0-9]"'; do :; done`
	client := begin(t, l.lan, "sh", "-c", loop, fmt.Sprintf("tcp/[%s]:8201", h.IP6()))

	defer removeBoxes(t, runIdentify(t, h, "random", p.network, "-p", "8201-8202:7002"))

	if out, err := client.wait(time.Minute); err != nil || !strings.Contains(out, lanClient6) {
		t.Errorf("the server has seen %s: %v", out, err)
	}
}

// deletedDefaultRoute checks that a container stays without a default route if it has deleted that route.
func (l *bridgeLab) deletedDefaultRoute(t *testing.T) {
	h := l.Host(1)
	p := l.mustRun(t, noOption, bridgeCase{})

	b := runIdentify(t, h, "switched", p.network, "--cap-add", "NET_ADMIN")
	defer removeBoxes(t, b)

	awaitDefaultRoute(t, b, b.ip4)
	docker(t, h, "exec", b.name, "ip", "route", "del", "default")

	sh(t, h, "docker plugin disable -f isthmus && docker plugin enable isthmus")
	l.awaitHealthy(t)

	inContainer(b).awaitOpen(t, directly(p.neighbor), lanClient4+":7002")
	inContainer(p.neighbor).awaitOpen(t, lanClient4+":7002", "")
}

// besideDockerGateway checks that a container gets Docker's route back when it leaves its only default overlay.
func (l *bridgeLab) besideDockerGateway(t *testing.T) {
	h := l.Host(1)
	p, chosen := l.mustRun(t, noOption, bridgeCase{}), l.mustRun(t, "gateway=docker", bridgeCase{})
	b, port := chosen.server, chosen.withPorts("10.99.0.1:NN00")

	awaitDefaultRoute(t, b, "172.18.")

	docker(t, h, "network", "connect", p.network, b.name)
	awaitDefaultRoute(t, b, strings.TrimSuffix(p.subnets[0].Addr().String(), "0"))
	onMachine(l.lan).awaitOpen(t, port, "")

	docker(t, h, "network", "disconnect", p.network, b.name)
	awaitDefaultRoute(t, b, "172.18.")
	onMachine(l.lan).awaitOpen(t, port, "")
	inContainer(b).awaitOpen(t, lanClient4+":7002", "")

	if rules := b.must(t, "ip", "rule"); strings.Contains(rules, "26995") {
		t.Errorf("the container keeps a rule:\n%s", rules)
	}
}

func (l *bridgeLab) updateInbound(t *testing.T) {
	h := l.Host(1)

	for i, options := range []string{"", "-o mode=host-gw"} {
		subnet := fmt.Sprintf("10.55.%d.0/24", i)

		l.createNetwork(t, "inbound", strings.Fields("-o everywhere=on --subnet "+subnet+" "+options), h)
		l.awaitEverywhere(t, "inbound")
		lab.Must(t)(l.lan.Exec(t.Context(), "ip", "route", "add", subnet, "via", h.IP().String()))

		b := runIdentify(t, h, "inbound", "inbound")
		onMachine(h).awaitOpen(t, directly(b), "")
		onMachine(l.lan).awaitOpen(t, "", directly(b))

		updateNetwork(t, l.Host(2), "inbound inbound=all")
		onMachine(l.lan).awaitOpen(t, directly(b), "")

		updateNetwork(t, l.Host(2), "inbound --unset inbound")
		onMachine(l.lan).awaitOpen(t, "", directly(b))

		removeBoxes(t, b)
		l.removeShared(t, "inbound")
	}
}

// withoutIptables checks that a rule in INPUT protects a published port, as it does in a bridge network on such a host.
func (l *bridgeLab) withoutIptables(t *testing.T) {
	h := l.Host(1)

	sh(t, h, `docker network rm docker_gwbridge && sed -i 's/}$/, "iptables": false}/' /etc/docker/daemon.json`)
	restartDocker(t, h)
	sh(t, h, "iptables -t nat -F")

	for _, mode := range []string{noOption, "mode=host-gw"} {
		p := l.mustRun(t, mode, bridgeCase{})
		awaitDefaultRoute(t, p.server, p.server.ip4)

		sh(t, h, p.withPorts("iptables -I INPUT -p tcp --dport NN00 -j DROP"))
		onMachine(l.lan).awaitOpen(t, p.withPorts("10.99.0.1:NN01"), p.withPorts("10.99.0.1:NN00"))
	}
}

// TestUpgradeGateway upgrades a host of the previous release while its containers have external connections.
func TestUpgradeGateway(t *testing.T) {
	t.Parallel()

	s := withoutIsthmus(t, lab.Config{Hosts: 2, Engine: selectedEngine("")})
	current := lab.Must(t)(s.StorePlugin(pluginDir(t)))
	s.ref = lab.Must(t)(s.StorePluginAs(builtRelease(t, previousRelease), previousRelease))
	each(t, s.Hosts(), func(h *lab.Host) error { return s.install(t.Context(), h) })
	s.awaitMembers(t, 2)

	l, h := newBridgeLab(t, s), s.Host(1)
	plain, chosen := l.mustRun(t, noOption, bridgeCase{}), l.mustRun(t, "gateway=docker", bridgeCase{})
	routed, open := l.mustRun(t, "mode=host-gw", bridgeCase{}), l.mustRun(t, "mode=host-gw,inbound=all", bridgeCase{})

	// This container stands for a VPN client, whose own firewall knows only its interface on docker_gwbridge.
	tunnel := runIdentify(t, h, "tunnel", plain.network, "--cap-add", "NET_ADMIN")
	defer removeBoxes(t, tunnel)
	inNetworkOf(t, tunnel, "ip link add tunnel0 up type bridge")

	onMachine(l.lan).awaitOpen(t, directly(routed.neighbor)+" "+directly(open.neighbor), "")

	lanName := strings.TrimSpace(lab.Must(t)(l.lan.Exec(t.Context(), "hostname")))
	toPort := identifyAt(h.IP().String(), plain.server.name)
	toPort.To = netip.MustParseAddrPort(plain.withPorts("10.99.0.1:NN00"))

	outbound, _ := json.Marshal([]destination{identifyAt(lanClient4, lanName)})
	inbound, _ := json.Marshal([]destination{toPort})
	flows := []*session{plain.neighbor.begin(t, "box", "flows", string(outbound)), begin(t, l.lan, "box", "flows", string(inbound))}

	checkFlows := func() {
		t.Helper()

		for _, f := range flows {
			seen := len(f.sniffed(t))

			eventually(t, 20*time.Second, func() error {
				lines := f.sniffed(t)
				if all := strings.Join(lines, "\n"); strings.Contains(all, "fault") {
					t.Fatal(all)
				}
				if strings.Count(strings.Join(lines[seen:], "\n"), "ok") < 2 {
					return fmt.Errorf("the flows have stalled: %q", lines)
				}

				return nil
			})
		}
	}

	checkFlows()

	// Without setup, nothing stops the upgrade of a host whose rule would no longer match.
	const rule = " DOCKER-USER -i docker_gwbridge -d 10.99.0.2 -j DROP"

	sh(t, h, "iptables -I"+rule)
	sh(t, h, "docker plugin disable -f isthmus && docker plugin upgrade --skip-remote-check --grant-all-permissions isthmus "+current+
		" && docker plugin enable --timeout 0 isthmus")

	awaitProblem(t, h, problem.GatewayHeld, "DOCKER-USER")
	awaitDefaultRoute(t, plain.neighbor, "172.18.")
	onMachine(l.lan).awaitOpen(t, directly(open.neighbor)+routed.withPorts(" 10.99.0.1:NN00"), directly(routed.neighbor))
	checkFlows()

	sh(t, h, "iptables -D"+rule)
	awaitDefaultRoute(t, plain.neighbor, plain.neighbor.ip4)
	awaitDefaultRoute(t, plain.server, plain.server.ip4)
	checkFlows()

	eventually(t, 10*time.Second, func() error {
		if seen := onMachine(l.lan).try(t, attempts{}.published(h, plain.withPorts("NN00"))); seen["port6 tcp"] != lanClient6 {
			return fmt.Errorf("the server sees these clients: %v", seen)
		}

		return isHealthyWith(t, h, "use docker_gwbridge, at most until they restart: tunnel")
	})

	awaitDefaultRoute(t, chosen.server, "172.18.")
	awaitDefaultRoute(t, tunnel, "172.18.")
	inContainer(plain.remote).awaitOpen(t, directly(plain.server), "")
}
