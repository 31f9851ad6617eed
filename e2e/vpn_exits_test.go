//go:build e2e

package e2e

import (
	"fmt"
	"os"
	"regexp"
	"strings"
	"testing"
	"time"

	"github.com/isthmus-net/isthmus/e2e/lab"
	"github.com/isthmus-net/isthmus/internal/problem"
)

// TestVPNExits checks that no client starts with another network that leads to external addresses. Docker Engine 29 removes a network
// from a container whose Join has failed. TestVPNPairs runs the same steps on Engine 28.
func TestVPNExits(t *testing.T) {
	t.Parallel()

	l := newVPNLab(t, "moby")

	runParts(t, []part{
		l.step("example", l.example),
		l.step("proxy", l.reverseProxy),
		l.step("busy-port", l.busyPort),
		l.step("exits", l.refusedExits),
		l.step("late-exit", l.lateExit),
		{"control", l.lostNetwork},
	})
}

// exitRefusal is part of the error for a client with an exit.
const exitRefusal = "create the second network with --internal"

// startWithExit runs a client, and then connects it to the bridge network dual, which isthmus cannot refuse.
func startWithExit(t *testing.T, h *lab.Host, name, arguments string) *box {
	t.Helper()

	b := startContainer(t, h, name, asVPNClient+arguments)
	docker(t, h, "network", "connect", "dual", name)

	return b
}

// expectNetworks fails the test unless Docker lists the networks for a container.
func expectNetworks(t *testing.T, h *lab.Host, name string, networks ...string) {
	t.Helper()

	runScript(t, h, "docker inspect -f '{{range $name, $_ := .NetworkSettings.Networks}}{{$name}} {{end}}' "+name, "", true, networks...)
}

// reverseProxy runs the command in the comment of examples/vpn-proxy.yml.
func (l *vpnLab) reverseProxy(t *testing.T) {
	app := l.apps[1]

	content, err := os.ReadFile("../examples/vpn-proxy.yml")
	command := regexp.MustCompile(`docker compose .*`).FindString(lab.Must(t)(string(content), err))

	l.copyExample(t, "vpn-proxy.yml")
	buildNginx(t, app.host)
	sh(t, app.host, "cd /srv; "+command)

	proxy := docker(t, app.host, "inspect", "-f", "{{.NetworkSettings.Networks.private_inner.IPAddress}}", "private-proxy-1")
	awaitReply(t, l.machine, fmt.Sprintf("box get http://%s", app.host.IP()), strings.TrimSpace(proxy)+":")

	awaitTunnel(t, app)
	sendOnce(t, app)
	l.awaitHealthy(t)

	docker(t, app.host, "rm", "-f", "private-proxy-1")
}

const busyProject = `
services:
  app: {image: ` + vpnClientImage + `, dns: ` + vpnResolver + `, ports: ["8081:8080"], networks: [` + vpnNetwork + `, %[1]s], stop_signal: KILL}
networks:
  ` + vpnNetwork + `: {external: true}
  %[1]s: {external: true}
`

// busyPort starts a client while its port is in use, and again when the port is free. Docker connects the networks in random order.
func (l *vpnLab) busyPort(t *testing.T) {
	const compose, name = "docker compose -p busy -f /srv/busy.yml ", "busy-app-1"

	h := l.Host(2)

	for _, second := range []string{"dual", "dual", "dual", "dual", "inner"} {
		lab.Must(t)("", h.WriteFile("/srv/busy.yml", fmt.Sprintf(busyProject, second), 0o644))

		holder := startContainer(t, h, "holder", "-p 8081:8080 "+asVPNClient+lab.Image+" box serve")
		runScript(t, h, compose+"up -d", "", false)

		if second == "dual" {
			expectNetworks(t, h, name, vpnNetwork)
		}

		removeBoxes(t, holder)

		if runOn(h, compose+"up -d") == nil {
			sendOnce(t, &box{host: h, name: name})
		}

		sh(t, h, compose+"down")
	}
}

// refusedExits tries each order in which a client could get an exit.
func (l *vpnLab) refusedExits(t *testing.T) {
	h := l.Host(2)

	l.createNetwork(t, "overlay", []string{"--subnet", "10.72.0.0/24"}, h)
	l.createNetwork(t, "host-gw", strings.Fields("--subnet 10.73.0.0/24 -o mode=host-gw"), h)

	for _, exit := range []string{"dual", "overlay", "host-gw"} {
		b := &box{host: h, name: "refused"}

		sh(t, h, "docker create --name refused --network "+exit+" "+asVPNClient+vpnClientImage)
		for range 3 {
			runScript(t, h, "docker start refused", "", false, exitRefusal, "network "+exit)
		}
		expectNetworks(t, h, b.name, vpnNetwork, exit)

		// The refused container does not affect other clients.
		client := startContainer(t, h, "client", asVPNClient+"--network inner "+vpnClientImage)
		if exit != "dual" {
			runScript(t, h, "docker network connect "+exit+" client", "", false, exitRefusal)
		}

		sendOnce(t, client)
		removeBoxes(t, b, client)
	}

	l.removeNetwork(t, "overlay", h)
	l.removeNetwork(t, "host-gw", h)

	running := &box{host: h, name: "running"}
	t.Cleanup(func() { removeBoxes(t, running) })

	sh(t, h, "docker run -d --name running --dns "+vpnResolver+" "+lab.Image+" box serve")
	runScript(t, h, "docker network connect "+vpnNetwork+" running", "", false, exitRefusal, "network bridge")

	sh(t, h, "docker network disconnect bridge running; docker network connect "+vpnNetwork+" running")
	awaitTunnel(t, running)

	// The user moves the container out of the VPN.
	sh(t, h, "docker network connect bridge running; docker network disconnect "+vpnNetwork+" running; docker restart -t 0 running")
	l.awaitHealthy(t)
}

// lateExit gives a running client an exit, as a client of an earlier release may have one. It keeps its traffic, but does not start again.
func (l *vpnLab) lateExit(t *testing.T) {
	h := l.Host(2)

	safe := startContainer(t, h, "safe", "--restart always --stop-signal KILL "+asVPNClient+"--network inner "+vpnClientImage)
	late := startWithExit(t, h, "late", "--restart always --stop-signal KILL "+vpnClientImage)

	awaitProblem(t, h, problem.VPNUnsafe, "late", "network dual")
	awaitTunnel(t, late)
	sendOnce(t, late)

	restartDocker(t, h)
	awaitTunnel(t, safe)
	awaitPrints(t, h, "docker inspect -f '{{.State.Error}}' late", exitRefusal)
	expectNetworks(t, h, late.name, vpnNetwork, "dual")

	sh(t, h, "docker network disconnect dual late; docker start late "+l.apps[1].name)
	awaitTunnel(t, late, l.apps[1])
	l.awaitHealthy(t)
}

// lostNetwork takes the VPN network from a refused client, as Docker would, and expects the router to record the client's packets.
func (l *vpnLab) lostNetwork(t *testing.T) {
	h := l.Host(2)

	sh(t, h, "docker create --name lost "+asDualClient+vpnClientImage)
	sh(t, h, "docker network disconnect "+vpnNetwork+" lost; docker start lost")

	eventually(t, 10*time.Second, func() error {
		if len(l.leaks(t)) == 0 {
			return fmt.Errorf("the router has recorded nothing from %s", h.Name)
		}

		return nil
	})
}
