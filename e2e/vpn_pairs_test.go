//go:build e2e

package e2e

import (
	"fmt"
	"strings"
	"testing"

	"github.com/isthmus-net/isthmus/e2e/lab"
	"github.com/isthmus-net/isthmus/internal/problem"
)

// TestVPNPairs combines a VPN gateway with other features on Docker Engine 28, the oldest engine that supports it. The network
// is shared and dual-stack, and the gateway is in another subnet than the clients.
func TestVPNPairs(t *testing.T) {
	t.Parallel()

	l := newVPNLab(t, "sid")

	runParts(t, []part{
		l.step("subnets", l.severalSubnets),
		l.step("trace", l.traces),
		l.step("service", l.serviceAddress),
		l.step("labels", l.labelReader),
		l.step("ipv6-clients", l.ipv6Clients),
		l.step("routed-networks", l.routedNetworks),
		l.step("exits", l.refusedExits),
		l.step("late-exit", l.lateExit),
		l.step("lost-interface", l.lostInterface),
		l.step("update", l.updateEncryption),
		l.step("live-restore", l.liveRestore),
		l.step("swarm", l.swarmTask),
	})
}

const runGateway = "docker run -d --name vpn --cap-add NET_ADMIN --device /dev/net/tun --sysctl net.ipv4.conf.all.src_valid_mark=1 -v /srv/wg0.conf:" + vpnConfig

func (l *vpnLab) severalSubnets(t *testing.T) {
	l.createNetwork(t, vpnNetwork, strings.Fields("--subnet 10.59.0.0/24 --subnet 10.60.0.0/24 --ipv6 --subnet fd60::/64 "+
		"-o everywhere=on -o labels.reader=route -o vip.web=10.59.0.200 -o gateway=vpn:"+vpnGateway), l.Host(1))
	l.awaitEverywhere(t, vpnNetwork)

	sh(t, l.Host(1), runGateway+" --network "+vpnNetwork+" --ip "+vpnGateway+" "+vpnImage)
	l.gateway = &box{host: l.Host(1), name: "vpn"}

	for _, h := range l.Hosts() {
		app := &box{host: h, name: fmt.Sprint("app", h.Index), network: vpnNetwork}
		sh(t, h, fmt.Sprintf("docker run -d --name %s --ip 10.59.0.10%d -p %s8080:8080 %s", app.name, h.Index, onlyIPv4, asVPNClient+vpnClientImage))
		lab.Must(t)("", app.inspect(t.Context()))

		l.apps = append(l.apps, app)
	}

	awaitTunnel(t, l.apps...)
	sendOnce(t, l.apps...)
	checkAttempts(t, allowed(l.apps[0], l.apps[1].ip6, "ping"))
	l.awaitHealthy(t)
}

func (l *vpnLab) traces(t *testing.T) {
	app := l.apps[1]

	awaitConclusion(t, app.host, []string{"--probe", app.name, publicServer4})
	awaitConclusion(t, app.host, []string{app.host.Name + ":8080"})
	awaitConclusion(t, app.host, []string{app.name, publicServer6}, problem.VPNDown)

	l.gateway.must(t, "wg-quick", "down", vpnConfig)
	awaitPrints(t, app.host, "isthmus trace "+app.name+" example.com", "has no tunnel")

	l.gateway.must(t, "wg-quick", "up", vpnConfig)
	awaitTunnel(t, l.apps...)
}

func (l *vpnLab) serviceAddress(t *testing.T) {
	startContainer(t, l.Host(1), "web", asVPNClient+lab.Image+" box serve")
	checkAttempts(t, allowed(l.apps[1], "10.59.0.200", "tcp:7000"))
}

func (l *vpnLab) labelReader(t *testing.T) {
	startContainer(t, l.Host(1), "labeled", "-l route.host=example.org "+asVPNClient+lab.Image+" box serve")
	reader := startContainer(t, l.Host(2), "reader", asVPNClient+lab.Image+" box serve")

	awaitPrints(t, reader.host, "docker exec reader box get http://127.0.0.12:7954/containers/json", "example.org")
}

func (l *vpnLab) ipv6Clients(t *testing.T) {
	h := l.Host(2)
	startContainer(t, h, "open", "-p 8081:8080 "+asVPNClient+vpnClientImage)

	if p := awaitProblem(t, h, problem.OptionUnapplied, "only on 0.0.0.0"); strings.Contains(p.Remedy, "gateway=") {
		t.Errorf("the remedy replaces the gateway: %s", p.Remedy)
	}
}

// routedNetworks connects a client to internal networks of the host-routed modes.
func (l *vpnLab) routedNetworks(t *testing.T) {
	h := l.Host(2)

	for i, mode := range []string{"host-gw", "routed"} {
		t.Run(mode, func(t *testing.T) {
			l.createNetwork(t, mode, strings.Fields(fmt.Sprintf("--internal --subnet 10.7%d.0.0/24 -o mode=%s", i, mode)))
			t.Cleanup(func() { l.removeNetwork(t, mode) })

			server := run(t, l.Host(1), "server", mode)
			t.Cleanup(func() { removeBoxes(t, server) })

			client := startContainer(t, h, "client", "-p "+onlyIPv4+"8081:8080 --network "+mode+" "+asVPNClient+vpnClientImage)
			awaitTunnel(t, client)
			sendOnce(t, client)

			checkAttempts(t, allowed(client, server.ip4, "tcp:7000"))
			awaitReply(t, l.provider, fmt.Sprintf("box get http://%s:8081", h.IP()), "203.0.113.2:")
			l.awaitHealthy(t)
		})
	}
}

func (l *vpnLab) lostInterface(t *testing.T) {
	for _, h := range l.Hosts() {
		sh(t, h, "ip link delete $(ip -brief link show type vxlan | cut -d ' ' -f 1)")
	}

	sendOnce(t, l.apps...)
	awaitTunnel(t, l.apps...)
}

func (l *vpnLab) updateEncryption(t *testing.T) {
	sh(t, l.Host(1), "isthmus networks update "+vpnNetwork+" encrypt=wireguard --yes")
	awaitTunnel(t, l.apps...)

	l.apps[1].must(t, "box", "tcp", "--size", "3000000", "--timeout", "1m", publicServer4)
	l.awaitHealthy(t)
}

func (l *vpnLab) liveRestore(t *testing.T) {
	app := l.apps[1]

	sh(t, app.host, `sed -i 's/}$/, "live-restore": true}/' /etc/docker/daemon.json`)
	restartDocker(t, app.host)
	docker(t, app.host, "start", app.name)

	restartDocker(t, app.host)
	awaitTunnel(t, app)
	sendOnce(t, app)
}

// swarmTask runs a service as a client. Swarm networks ignore --ip, so the gateway is in a local network with the same subnet.
func (l *vpnLab) swarmTask(t *testing.T) {
	h := l.Host(1)

	removeBoxes(t, l.gateway, l.apps[0], l.apps[1])
	lab.Must(t)("", lab.SwarmOf(t.Context(), h))

	sh(t, h, "docker network create --config-only --ipam-driver "+driverName+" --subnet 10.67.0.0/24 -o gateway=vpn:10.67.0.254 tasks-config")
	sh(t, h, "docker network create -d "+driverName+" --scope swarm --config-from tasks-config --attachable tasks")
	sh(t, h, createOverlay+"--subnet 10.67.0.0/24 -o gateway=vpn:10.67.0.254 -o same_as=tasks gateway")
	sh(t, h, runGateway+" --network gateway --ip 10.67.0.254 "+vpnImage)

	// For an image name, the engine would contact a registry, which the router records.
	image := strings.TrimSpace(docker(t, h, "image", "inspect", "--format", "{{.Id}}", vpnClientImage))
	sh(t, h, "docker service create --quiet --no-resolve-image --name task --network tasks --dns "+vpnResolver+" "+image)

	task := &box{host: h, name: strings.TrimSpace(docker(t, h, "ps", "--quiet", "--filter", "name=task."))}
	awaitTunnel(t, task)
	sendOnce(t, task)

	docker(t, h, "service", "rm", "task")
}
