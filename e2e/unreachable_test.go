//go:build e2e

package e2e

import (
	"fmt"
	"slices"
	"strings"
	"testing"
	"time"

	"github.com/isthmus-net/isthmus/e2e/lab"
	"github.com/isthmus-net/isthmus/internal/labels/api"
	"github.com/isthmus-net/isthmus/internal/problem"
)

// TestUnreachableBackends checks that unreachable and dead containers get no connections while a reachable container exists.
func TestUnreachableBackends(t *testing.T) {
	t.Parallel()

	s := &unreachableSite{site: newSite(t, lab.Config{Hosts: 3, Engine: selectedEngine(policyEngine)}, "DNS_LISTEN=127.0.0.1:7953"), clients: map[string]*box{}, backends: map[string][]*box{}}

	runParts(t, []part{{"start", s.start}, {"tunnels", s.cutTunnels}, {"domain", s.reportsDomain}, {"power-failure", s.failHost}})
}

// An unreachableSite has one network for each kind of path, with a client on host1 and a backend on each other host.
type unreachableSite struct {
	*site
	clients  map[string]*box
	backends map[string][]*box
}

var unreachableNetworks = []struct{ name, options string }{
	{"plain", "-o labels.proxy=traefik"},
	{"secure", "-o encrypt=wireguard"},
	{"direct", "-o mode=host-gw"},
}

func (s *unreachableSite) start(t *testing.T) {
	for i, n := range unreachableNetworks {
		s.createNetwork(t, n.name, strings.Fields(fmt.Sprintf("--subnet 10.%[1]d.0.0/24 -o vip.web=10.%[1]d.0.200 %s", 48+i, n.options)))
		s.clients[n.name] = run(t, s.Host(1), n.name, n.name, "--network-alias", "proxy")

		for _, h := range s.Hosts()[1:] {
			s.backends[n.name] = append(s.backends[n.name], run(t, h, fmt.Sprint(n.name, h.Index), n.name, "--network-alias", "web"))
		}
	}

	run(t, s.Host(2), "restricted", withOptions("direct", "allow_to=api.example.com:443 stopped.direct"))
	s.awaitCut(t)
}

// reportsDomain shares this lab, because the report takes a minute.
func (s *unreachableSite) reportsDomain(t *testing.T) {
	eventually(t, 2*time.Minute, func() error {
		_, err := findProblem(t.Context(), s.Host(2), problem.PolicyDomain, "api.example.com", "restricted")
		return err
	})

	docker(t, s.Host(2), "rm", "-f", "restricted")
	s.awaitHealthy(t)
}

// awaitCut waits until host1 avoids host3 in exactly the given networks.
func (s *unreachableSite) awaitCut(t *testing.T, networks ...string) {
	t.Helper()

	eventually(t, time.Minute, func() error {
		for _, n := range unreachableNetworks {
			out, err := s.Host(1).Exec(t.Context(), "docker", "exec", n.name, "nslookup", "-type=a", "tasks.web")
			if isUsed := strings.Contains(out, s.backends[n.name][1].ip4+"\n"); err != nil || isUsed == slices.Contains(networks, n.name) {
				return fmt.Errorf("network %s has the backends %s: %v", n.name, out, err)
			}
		}

		return nil
	})

	for _, n := range unreachableNetworks {
		want := s.backends[n.name]
		if slices.Contains(networks, n.name) {
			want = want[:1]
		}

		awaitBackends(t, s.clients[n.name], "web", want...)
	}
}

func (s *unreachableSite) cutTunnels(t *testing.T) {
	cut := func(rule string) {
		sh(t, s.Host(3), "nft 'add table inet cut; flush table inet cut; add chain inet cut in { type filter hook prerouting priority -400; }; add rule inet cut in "+rule+"'")
	}

	cut("udp dport 8475 drop")
	s.awaitCut(t, "plain")
	awaitListed(t, s.clients["plain"], "plain", "plain2")
	awaitPrints(t, s.Host(1), "isthmus networks", "unreachable")
	awaitPrints(t, s.Host(1), "docker run --rm --network host "+lab.Image+" nslookup -type=a web.plain.isthmus.internal 127.0.0.1:7953 | grep -c 10.48.0", "1\nstatus=0")

	// The last container of a name remains, in case of a false alarm.
	resolves(t, s.clients["plain"], "plain3", s.backends["plain"][1])

	// Without its direct route, the host-gw network needs the same tunnel.
	cut("udp dport 8475 drop; add rule inet cut in iifname eth0 ip saddr 10.50.0.0/24 drop")
	s.awaitCut(t, "plain", "direct")

	cut("udp dport 8476 drop")
	s.awaitCut(t, "secure")
	awaitListed(t, s.clients["plain"], "plain", "plain2", "plain3")

	sh(t, s.Host(3), "nft delete table inet cut")
	s.awaitCut(t)
}

// failHost cuts the power of host3, whose containers have no restart policy.
func (s *unreachableSite) failHost(t *testing.T) {
	reader := s.clients["plain"]

	if err := s.Host(3).PowerOff(t.Context()); err != nil {
		t.Fatal(err)
	}

	awaitListed(t, reader, "plain", "plain2")

	poll := fmt.Sprintf("echo ready; while sleep 0.05; do box get http://%s/containers/json 2>&1 | grep -o '/plain[23]'; done", api.Address)
	polls := begin(t, reader.host, "sh", "-c", reader.inSandbox()+`sh -c "$0"`, poll)
	events := func() *session {
		return begin(t, reader.host, "sh", "-c", reader.inSandbox()+"docker -H tcp://"+api.Address+" events --format '{{.Action}} /{{.Actor.Attributes.name}}'")
	}

	seen := 0
	checkLists := func(when string) {
		lines := polls.sniffed(t)
		if news := lines[seen:]; slices.Contains(news, "/plain3") || len(news) == 0 {
			t.Errorf("%s, the reader has received %q", when, slices.Compact(slices.Clone(news)))
		}

		seen = len(lines)
	}

	for range 3 {
		sh(t, s.Host(1), "docker plugin disable -f isthmus && docker plugin enable isthmus")
		awaitListed(t, reader, "plain", "plain2")
	}
	checkLists("after restarts of its plugin")

	changes := events()
	if err := s.Host(3).Reboot(t.Context()); err != nil {
		t.Fatal(err)
	}

	run(t, s.Host(3), "successor", "plain")
	awaitListed(t, reader, "plain", "plain2", "successor")
	checkLists("while the host has booted")

	if lines := changes.sniffed(t); slices.Contains(lines, "start /plain3") {
		t.Errorf("the events are %q", lines)
	}
}
