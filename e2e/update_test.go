//go:build e2e

package e2e

import (
	"errors"
	"fmt"
	"slices"
	"strings"
	"testing"
	"time"

	"github.com/isthmus-net/isthmus/e2e/lab"
	"github.com/isthmus-net/isthmus/internal/problem"
)

// TestUpdate changes the options of shared networks while their containers exchange traffic.
func TestUpdate(t *testing.T) {
	t.Parallel()

	s := newSite(t, lab.Config{Hosts: 2, Engine: selectedEngine(policyEngine)})

	parts := []part{s.part("manual", updateAsInManual)}
	for i, option := range []string{"mode=vxlan", "gateway=distributed", "mode=host-gw", "mode=routed", "mode=macvlan -o parent=eth0"} {
		parts = append(parts, part{strings.Fields(option)[0], func(t *testing.T) {
			n := newUpdatedNetwork(t, s, i+1, "-o "+option)
			n.changeLists(t)
			n.changeServices(t)

			if !strings.Contains(option, "parent") {
				n.switchEncryption(t)
			}

			s.awaitHealthy(t)
			n.remove(t)
		}})
	}

	runParts(t, append(parts,
		s.part("interfaces", updateKeepsSettings),
		s.part("connected", updateConnectedNetworks),
		s.part("restarts", updateAcrossRestarts), // The later parts leave unencrypted networks, whose probes a capture would show.
		s.part("routes", updateRoutes),
		s.part("remedies", updateRemedies),
		s.part("compose", updateWithCompose)))
}

func updateAsInManual(t *testing.T, s *site) {
	s.createShared(t, "app", "--subnet 10.32.0.0/16")

	h := s.Host(2)
	web := run(t, s.Host(1), "web", "app")
	client := run(t, h, "client", "app")

	prints := func(step *manualStep, texts ...string) { runScript(t, h, step.script(), "", true, texts...) }

	follow(t, "update.md", "Example",
		func(step *manualStep) {
			prints(step, "10.32.0.200", "nothing was changed")
			sh(t, h, "isthmus networks | grep 'traffic is off'")
		},
		func(step *manualStep) {
			prints(step, "All hosts have applied")
			awaitBackends(t, client, "10.32.0.200", web)
			awaitPrints(t, web.host, "timeout 2 isthmus watch", "was updated with encrypt=wireguard vip.web=10.32.0.200")
		},
		func(step *manualStep) {
			prints(step, "encrypt=wireguard vip.web=10.32.0.200")
			sh(t, h, "! docker network inspect app | grep wireguard")
		},
		func(step *manualStep) {
			prints(step, "Changing vip.web can interrupt", "Released 10.32.0.200")
			awaitBackends(t, client, "10.32.0.200", restricted(t, web.host, "successor", "app", nil, "--ip", "10.32.0.200"))
		})

	refusesUpdate(t, h, "app vip.a=10.32.0.201 vip.b="+web.ip4, "on host1", "is in use")
	runScript(t, h, "isthmus ipam release 10.32.0.201", "", true, "is not reserved")
	removeBoxes(t, web, client)
}

// updateRoutes changes route_to and nat.
func updateRoutes(t *testing.T, s *site) {
	h := s.Host(1)
	s.createShared(t, "front", "--subnet 10.60.0.0/24 -o mode=host-gw")
	s.createShared(t, "back", "--subnet 10.61.0.0/24 -o mode=host-gw")
	s.createNetwork(t, "closed", strings.Fields("--subnet 10.62.0.0/24 -o mode=host-gw --internal"), s.Host(2))

	client := restricted(t, h, "client", "front", nil)
	server := restricted(t, s.Host(2), "server", "back", nil)
	checkAttempts(t, denied(client, server.ip4, "tcp:7000"))

	inTerminal := func(args string) string { return "script -qec 'isthmus networks update " + args + "' /dev/null" }

	runScript(t, h, inTerminal("front route_to=10.61.0.0/24"), "n\n", true, "All hosts have applied")
	checkAttempts(t, allowed(client, server.ip4, "tcp:7000"))
	refusesUpdate(t, h, "front route_to=10.61.0.0/24,10.62.0.0/24", "on host2", "internal network 10.62.0.0/24")

	// Only the first line of an established connection may reach the server.
	received := server.begin(t, "sh", "-c", "echo ready; sleep 600 | nc -l -p 9000")
	client.begin(t, "sh", "-c", "echo before >/lines; echo ready; tail -f /lines | until nc "+server.ip4+" 9000; do sleep 0.1; done")

	hasOnlyFirstLine := func() error {
		if lines := received.sniffed(t); !slices.Equal(lines, []string{"before"}) {
			return fmt.Errorf("the server has received %q", lines)
		}

		return nil
	}
	eventually(t, 10*time.Second, hasOnlyFirstLine)

	runScript(t, h, inTerminal("front --unset route_to"), "n\n", true, "Changing route_to can interrupt", "All hosts have applied")
	client.must(t, "sh", "-c", "echo after >>/lines")
	checkAttempts(t, denied(client, server.ip4, "tcp:7000"))
	lab.Must(t)("", hasOnlyFirstLine())

	external := (&lan{site: s}).station(t, "external", outside+"/24")
	lab.Must(t)(external.Exec(t.Context(), "ip", "route", "add", "10.60.0.0/24", "via", h.IP().String()))
	begin(t, external, "box", "serve")

	for _, c := range []struct{ value, source string }{{"off", client.ip4}, {"on", h.IP().String()}} {
		runScript(t, h, inTerminal("front --yes nat="+c.value), "n\n", true, "Changing nat can interrupt", "All hosts have applied")
		runScript(t, h, "docker exec client box get --timeout 20s http://"+outside, "", true, c.source+":")
	}
}

// updateRemedies runs the commands that isthmus status prints for shared networks.
func updateRemedies(t *testing.T, s *site) {
	h := s.Host(2)
	resolve := func(code problem.Code) {
		t.Helper()
		lab.Must(t)("", runRemedy(t.Context(), awaitProblem(t, h, code).Remedy, "isthmus networks update", h))
		awaitPrints(t, h, fmt.Sprintf("! isthmus status | grep -F '[%s]'", code), "status=0")
	}

	n := newUpdatedNetwork(t, s, 10, "-o mode=host-gw -o route_to=10.99.0.0/24")
	resolve(problem.RouteToUnknown)

	// The underlay drops packets with container addresses, as a cloud does.
	n.update(t, "fallback=none")
	sh(t, s.Host(1), "iptables -t raw -I PREROUTING -i eth0 -d 10.48.0.0/12 -j DROP")
	resolve(problem.Unreached)
	awaitPrints(t, h, "isthmus networks | grep '^10.48.10'", "via vxlan")
	n.checkTraffic(t, false)
	sh(t, s.Host(1), "iptables -t raw -D PREROUTING -i eth0 -d 10.48.0.0/12 -j DROP")
	n.remove(t)

	s.createShared(t, "wide", "--subnet 10.63.0.0/24 -o mtu=1450")
	s.createShared(t, "lan", "--subnet 10.64.0.0/24 -o mode=macvlan -o parent=eth0 -o mtu=1500")
	lab.Must(t)("", h.SetMTU(t.Context(), 1400))
	resolve(problem.MTUFixed)
	resolve(problem.ParentNarrow)

	refusesUpdate(t, s.Host(1), "lan mtu=1500", "on host2", "mtu=1400 or less")
	lab.Must(t)("", h.SetMTU(t.Context(), 1500))

	(&lan{site: s}).station(t, "printer", "10.64.0.200/24")
	refusesUpdate(t, h, "lan vip.web=10.64.0.200 --dry-run", "in use on the LAN")
}

const updatedProject = `services:
  web:
    image: %s
    command: box serve
    stop_grace_period: 0s
    networks: {app: {}, own: {}}
  db:
    image: %[1]s
    command: box serve
    stop_grace_period: 0s
    networks: {app: {driver_opts: {allow_from: "web:7000"}}}
networks:
  app: {external: true}
  own:
    driver: %[2]s
    driver_opts: {everywhere: "on"}
    ipam: {driver: "%[2]s", config: [{subnet: 10.65.0.0/24}]}
`

func updateWithCompose(t *testing.T, s *site) {
	const compose = "docker compose -f /srv/shop.yml -p shop "

	h := s.Host(1)
	lab.Must(t)("", h.WriteFile("/srv/shop.yml", fmt.Sprintf(updatedProject, lab.Image, driverName), 0o644))
	sh(t, h, compose+"up -d")
	refusesUpdate(t, h, "shop_own mtu=1400", "Compose", "external: true")

	client := restricted(t, s.Host(2), "client", "app", nil)
	web := &box{host: h, name: "shop-web-1"}
	check := func() {
		checkAttempts(t,
			allowed(client, "10.32.0.210", "http:80"),
			denied(client, "web", "tcp:7000"),
			allowed(web, "db", "tcp:7000"),
			denied(client, "db", "http:80"))
	}

	updateNetwork(t, h, "app allow_from=client:80 vip.web=10.32.0.210")
	check()

	sh(t, h, compose+"down; "+compose+"up -d")
	check()
	sh(t, h, compose+"down")
}

// updateAcrossRestarts updates a network while one plugin is disabled, and then restarts the plugin, Docker and the host.
func updateAcrossRestarts(t *testing.T, s *site) {
	voter, h := s.Host(1), s.Host(2)

	n := newUpdatedNetwork(t, s, 20, "-o mode=host-gw -o allow_to=peer -o vip.old=10.48.20.200")
	b := n.boxes[1]
	docker(t, h, "update", "--restart", "always", b.name)

	const options = " encrypt=wireguard mtu=1340 --unset allow_to,vip.old"
	tables := "nsenter -n -t $(docker inspect -f '{{.State.Pid}}' " + b.name + ") nft list chains | grep -E 'allow_to|isthmus_services'"
	sh(t, h, tables)

	docker(t, h, "plugin", "disable", "-f", driverName)
	refusesUpdate(t, voter, n.name+options, "was not changed", "on host2", "--force")
	refusesUpdate(t, voter, n.name+options+" --force", "Not confirmed by host2")
	refusesUpdate(t, voter, n.name+options+" --timeout 5s", "already has these options", "Waiting for host2")

	docker(t, h, "plugin", "enable", driverName)
	n.updateAndCapture(t, options, false)
	n.checkMTU(t, 1340)
	awaitPrints(t, h, tables, "status=1")

	// The restarts end the connections.
	wire, err := voter.Capture(t.Context(), "eth0", "net 10.48.20.0/24")
	lab.Must(t)("", err)

	for _, restart := range []func() error{
		func() error { return swapState(t.Context(), h, func() error { return nil }) },
		func() error { return errors.Join(h.StopEngine(t.Context()), h.StartEngine(t.Context())) },
		func() error { return h.Reboot(t.Context()) },
	} {
		lab.Must(t)("", restart())
		checkAttempts(t, allowed(b, n.boxes[0].ip4, "ping"))
		n.checkMTU(t, 1340)
		awaitPrints(t, h, tables, "status=1")
	}

	if packets, err := wire.Stop(t.Context()); err != nil || len(packets) > 0 {
		t.Errorf("unencrypted packets (%v):\n%s", err, strings.Join(packets, "\n"))
	}
}
