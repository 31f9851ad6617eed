//go:build e2e

package e2e

import (
	"strings"
	"testing"
	"time"

	"github.com/isthmus-net/isthmus/e2e/lab"
	"github.com/isthmus-net/isthmus/internal/problem"
)

// TestFirewalldControlPort checks that a host reports a closed control port while its connections are still established,
// and that a rebooted peer can create networks after the remedy.
func TestFirewalldControlPort(t *testing.T) {
	t.Parallel()
	s := newSite(t, lab.Config{Hosts: 2})
	leader := s.Host(1)
	peer := s.Host(2)
	s.createNetwork(t, "first", []string{"--subnet", "10.64.0.0/24"}, leader)
	s.removeNetwork(t, "first", leader)
	s.startFirewalld(t, leader)

	for _, port := range []string{"7950/tcp", "7950/udp"} {
		_, protocol, _ := strings.Cut(port, "/")
		sh(t, leader, `firewall-cmd --list-rich-rules | grep '7950.*`+protocol+`' | xargs -d '\n' -n 1 firewall-cmd --permanent --remove-rich-rule`)
		sh(t, leader, "firewall-cmd --reload")
		awaitProblem(t, leader, problem.FirewalldDrops, "drops port "+port, "source address="+peer.IP().String())

		if err := runStatusRemedy(t.Context(), leader, "drops port "+port, "firewall-cmd", leader); err != nil {
			t.Fatal(err)
		}
	}

	if err := peer.Reboot(t.Context()); err != nil {
		t.Fatal(err)
	}
	s.awaitMembers(t, 2)
	s.createNetwork(t, "second", []string{"--subnet", "10.65.0.0/24"}, peer)
}

// TestGatewayBridge checks that status, doctor and trace report a broken docker_gwbridge, and that the remedy repairs it.
func TestGatewayBridge(t *testing.T) {
	t.Parallel()
	s := newSite(t, lab.Config{Hosts: 1, Systemd: true})
	h := s.Host(1)
	s.createNetwork(t, "app", []string{"--subnet", "10.64.0.0/24", "-o", "gateway=docker"})
	web := run(t, h, "web", "app", "--restart", "always", "-p", "8081:80")

	outbound := []string{"web", "198.51.100.1"} // The trace pings only the lab's router.
	inbound := []string{"host1:8081"}
	for _, fault := range []string{"ip address flush dev docker_gwbridge", "ip link set docker_gwbridge down"} {
		sh(t, h, "systemctl reset-failed docker; "+fault)
		awaitProblem(t, h, problem.GatewayBridgeDown, "docker_gwbridge")
		awaitConclusion(t, h, outbound, problem.GatewayBridgeDown)
		awaitConclusion(t, h, inbound, problem.GatewayBridgeDown)

		if err := runProblemRemedy(t.Context(), h, "doctor", problem.GatewayBridgeDown, "systemctl restart docker", ""); err != nil {
			t.Fatal(err)
		}
		eventually(t, time.Minute, func() error {
			_, err := web.exec(t.Context(), "ping", "-c", "1", "-W", "1", h.IP().String())
			return err
		})
		awaitConclusion(t, h, outbound)
		awaitConclusion(t, h, inbound)
	}
}

// TestBootWithoutPlugin checks that status reports the containers that Docker could not start while the plugin was
// disabled, but not a container that the user had stopped.
func TestBootWithoutPlugin(t *testing.T) {
	t.Parallel()
	s := newSite(t, lab.Config{Hosts: 1})
	h := s.Host(1)
	s.createNetwork(t, "app", []string{"--subnet", "10.64.0.0/24"})
	web := run(t, h, "web", "app", "--restart", "always")
	run(t, h, "stopped", "app", "--restart", "unless-stopped")
	docker(t, h, "stop", "-t", "0", "stopped")

	if err := swapState(t.Context(), h, func() error { return h.Reboot(t.Context()) }); err != nil {
		t.Fatal(err)
	}
	awaitProblem(t, h, problem.ContainerDown, "web")
	if running := docker(t, h, "ps", "-q"); running != "" {
		t.Errorf("containers were started: %s", running)
	}

	if err := runProblemRemedy(t.Context(), h, "status", problem.ContainerDown, "docker start", ""); err != nil {
		t.Fatal(err)
	}
	web.must(t, "true")
}

// TestReplacedHost checks the diagnosis of a host that was reinstalled under another name, and its remedy.
func TestReplacedHost(t *testing.T) {
	t.Parallel()
	s := newSite(t, lab.Config{Hosts: 2})
	leader := s.Host(1)
	peer := s.Host(2)
	s.createNetwork(t, "app", []string{"--subnet", "10.64.0.0/24"}, leader)
	s.createNetwork(t, "app", []string{"--subnet", "10.64.0.0/24"}, peer)

	err := swapState(t.Context(), peer, func() error {
		docker(t, peer, "plugin", "set", driverName, "NODE_NAME=renamed")
		return loseState(t.Context(), peer)
	})
	if err != nil {
		t.Fatal(err)
	}

	remedies := awaitCauses(t, leader, string(problem.HostReplaced))
	if err := runRemedy(t.Context(), remedies[0], "isthmus node rm", leader); err != nil {
		t.Fatal(err)
	}
	awaitCauses(t, leader)
}

// TestTraceOneDirection checks that trace does not blame the MTU if pings of all sizes fail in one direction.
func TestTraceOneDirection(t *testing.T) {
	t.Parallel()
	s := newSite(t, lab.Config{Hosts: 1})
	h := s.Host(1)
	s.createNetwork(t, "app", []string{"--subnet", "10.64.0.0/24"})
	run(t, h, "web", "app")
	run(t, h, "db", "app", "--sysctl", "net.ipv4.icmp_echo_ignore_all=1")

	awaitConclusion(t, h, []string{"web", "db"}, problem.TraceSomeLost)
}
