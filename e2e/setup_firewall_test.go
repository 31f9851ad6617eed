//go:build e2e

package e2e

import (
	"strings"
	"testing"

	"github.com/isthmus-net/isthmus/e2e/lab"
	"github.com/isthmus-net/isthmus/internal/problem"
)

// TestSetupFirewall checks that isthmus setup stops before an upgrade changes the effect of the host's firewall, and that
// the printed step is sufficient.
func TestSetupFirewall(t *testing.T) {
	t.Parallel()

	const setup = "/root/isthmus setup"
	const describe = describePlugin + "; sha256sum </run/docker/isthmus"

	refuses := func(t *testing.T, h *lab.Host, texts ...string) (message string) {
		wantUnchanged(t, h, describe, func() {
			message = runScript(t, h, setup, "", false, append(texts, "Network 10.32.0.0/16", "Nothing was changed")...)
		})

		return message
	}

	t.Run("docker-user", func(t *testing.T) {
		h := previousOverlayHost(t, lab.Config{Engine: selectedEngine("")}).Host(1)

		sh(t, h, "iptables -I DOCKER-USER -i docker_gwbridge -d 192.168.0.0/16 -j DROP")
		message := refuses(t, h, "DOCKER-USER", "Write the same rule for 10.32.0.0/16")

		if strings.Contains(message, "10.33.0.0") {
			t.Error("a network with gateway=docker stops the upgrade")
		}

		sh(t, h, "iptables -I DOCKER-USER -s 10.32.0.0/16 -d 192.168.0.0/16 -j DROP; "+setup)

		// Only the upgrade is refused.
		sh(t, h, "iptables -I DOCKER-USER -i docker_gwbridge -j DROP; "+setup+" TRAFFIC_CHECK=off")
	})

	t.Run("ufw", func(t *testing.T) {
		h := previousOverlayHost(t, lab.Config{Engine: policyEngine, Firewall: lab.UFW}).Host(1)

		sh(t, h, "ufw allow in on docker_gwbridge to any port 5432")
		refuses(t, h, "ufw-user-input", "is-+")
		sh(t, h, "ufw allow in on is-+ to any port 5432; "+setup)
	})

	t.Run("nftables-backend", func(t *testing.T) {
		s := withoutIsthmus(t, lab.Config{Hosts: 1, Engine: "moby"})
		withNftables(t, s)
		s.startPreviousOverlay(t)
		h := s.Host(1)

		sh(t, h, "nft 'table ip own { chain c { type filter hook forward priority -1; iifname docker_gwbridge tcp dport 25 drop; }; }'")
		refuses(t, h, "ip own c")
		sh(t, h, "nft add rule ip own c ip saddr 10.32.0.0/16 tcp dport 25 drop; "+setup)
	})

	t.Run("firewalld", func(t *testing.T) {
		const withoutZone = "firewall-cmd --permanent --delete-policy=to-isthmus; firewall-cmd --permanent --delete-zone=isthmus; firewall-cmd --reload"

		s := withoutIsthmus(t, lab.Config{Hosts: 1, Engine: policyEngine, Firewall: lab.Firewalld})
		h := s.Host(1)

		sh(t, h, withoutZone)
		runScript(t, h, setup, "", false, problem.FirewalldForward.Kind().Run, "Nothing was changed")
		gone(t, h, "/etc/isthmus.key")

		s.startPreviousOverlay(t)
		lab.Must(t)("", runRemedy(t.Context(), refuses(t, h, "firewalld"), "firewall-cmd", h))

		// The zone is sufficient before Docker has created its bridge.
		sh(t, h, "docker rm -f web; docker network rm docker_gwbridge")
		if out := runScript(t, h, setup, "", true); strings.Contains(out, "not checked") {
			t.Error("the firewall was not checked")
		}

		sh(t, h, "isthmus uninstall --yes --delete-key; "+setup)
	})
}

func previousOverlayHost(t *testing.T, c lab.Config) *site {
	c.Hosts = 1
	s := withoutIsthmus(t, c)
	s.startPreviousOverlay(t)

	return s
}

// startPreviousOverlay installs the previous release with a container in a default overlay, and a network that asks for docker_gwbridge.
func (s *site) startPreviousOverlay(t *testing.T) {
	s.ref = lab.Must(t)(s.StorePlugin(builtRelease(t, previousRelease)))
	installAs(t, s, s.Host(1), "isthmus")

	s.createNetwork(t, "app", []string{"--subnet", "10.32.0.0/16"})
	s.createNetwork(t, "kept", []string{"--subnet", "10.33.0.0/16", "-o", "gateway=docker"})
	run(t, s.Host(1), "web", "app", "-p", "8080:80")
}
