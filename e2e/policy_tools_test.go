//go:build e2e

package e2e

import (
	"errors"
	"fmt"
	"os"
	"regexp"
	"strings"
	"testing"

	"github.com/isthmus-net/isthmus/e2e/lab"
	"github.com/isthmus-net/isthmus/internal/problem"
)

// TestPolicyTools tests network policy with Compose and Swarm.
func TestPolicyTools(t *testing.T) {
	t.Parallel()

	s := newSite(t, lab.Config{Hosts: 2, Engine: selectedEngine(policyEngine)})

	runAllParts(t, []part{
		s.part("example", policyExample),
		s.part("one-off", policyOfOneOff),
		s.part("edited-network", policyInEditedNetwork),
		s.part("edits", policyAfterCommonEdits),
		s.part("old-compose", policyWithOldCompose),
		s.part("swarm", policyOfSwarmServices),
	})
}

// A policyProject is a Compose file from the manual, with the lab's image in place of the applications.
type policyProject struct {
	t       *testing.T
	host    *lab.Host
	network string
}

// startPolicyProject runs a file, or the first example of a page. edits contains pairs of a text and its replacement.
func startPolicyProject(t *testing.T, h *lab.Host, file, network, port string, edits ...string) policyProject {
	t.Helper()

	content, err := os.ReadFile("../" + file)
	if err != nil {
		t.Fatal(err)
	}

	text := string(content)
	if _, example, isPage := strings.Cut(text, "```yaml\n"); isPage {
		text, _, _ = strings.Cut(example, "```")
	}

	text = regexp.MustCompile(`image: .*`).ReplaceAllString(text, "image: "+lab.Image+"\n    stop_signal: KILL\n    restart: always\n    command: box serve --echo "+port)
	if err := h.WriteFile("/srv/site/compose.yml", strings.NewReplacer(edits...).Replace(text), 0o644); err != nil {
		t.Fatal(err)
	}

	p := policyProject{t, h, "site_" + network}
	p.compose("up -d")

	return p
}

func (p policyProject) compose(args string) string {
	p.t.Helper()
	return sh(p.t, p.host, "cd /srv/site; DB_PASSWORD=unused docker compose "+args)
}

func (p policyProject) service(name string) *box {
	p.t.Helper()

	b := &box{host: p.host, name: "site-" + name + "-1", network: p.network}
	if err := b.inspect(p.t.Context()); err != nil || b.ip4 == "" {
		p.t.Fatalf("%s has no address: %v", name, err)
	}

	return b
}

func policyExample(t *testing.T, s *site) {
	const internet = "203.0.113.1" // an address of the lab's switch
	lab.Must(t)(s.Switch().Exec(t.Context(), "ip", "addr", "add", internet+"/32", "dev", "lo"))

	h := s.Host(1)
	p := startPolicyProject(t, h, "examples/policy.yml", "front", "3306")
	defer p.compose("down")

	proxy, wiki, db, feeds := p.service("proxy"), p.service("wiki"), p.service("db"), p.service("feeds")
	checkAttempts(t,
		attempt{s.Host(2).Exec, "host2", h.IP().String(), "http:8080", true},
		allowed(proxy, "wiki", "http:80"),
		allowed(proxy, "feeds", "http:80"),
		denied(proxy, db.ip4, "tcp:3306"),
		allowed(wiki, "db", "tcp:3306"),
		denied(wiki, internet, "ping"),
		denied(db, internet, "ping"),
		allowed(feeds, internet, "ping"),
		denied(feeds, wiki.ip4, "http:80"),
		denied(feeds, s.Host(2).IP().String(), "ping"),
		denied(feeds, h.IP().String(), "ping"),
	)

	if dropped := droppedPolicies(t, h); dropped != 0 {
		t.Errorf("doctor reports %d containers", dropped)
	}
}

func policyOfOneOff(t *testing.T, s *site) {
	p := startPolicyProject(t, s.Host(1), "docs/policy.md", "app", "5432")
	defer p.compose("down --remove-orphans")

	p.compose("run --rm web box tcp --timeout 30s --port 5432 db")

	p.compose("run -d --name migrate web")
	migrate := &box{host: p.host, name: "migrate"}
	defer removeBoxes(t, migrate)

	checkAttempts(t, allowed(migrate, "db", "tcp:5432"))
	resolves(t, p.service("db"), "web", p.service("web"))
}

// policyInEditedNetwork uses a network without a default, in which a lost list would open the database. The database
// tries to reach its host with its first instruction.
func policyInEditedNetwork(t *testing.T, s *site) {
	h := s.Host(1)
	p := startPolicyProject(t, h, "docs/policy.md", "app", "5432",
		"{allow_from: none, allow_to: none}", "{mtu: 1450}",
		`{allow_from: "any:80", allow_to: "db:5432"}`, "{}",
		`{allow_from: "web:5432"}`, `{allow_from: "site-web-1:5432", allow_to: none}`,
		"command: box serve --echo 5432", fmt.Sprintf("command: sh -c 'ping -c 1 -W 1 %s & exec box serve --echo 5432'", h.IP()))
	defer p.compose("down")

	expect := func(open bool) {
		t.Helper()

		web, db := p.service("web"), p.service("db")
		checkAttempts(t,
			allowed(web, db.ip4, "tcp:5432"),
			allowed(web, h.IP().String(), "ping"),
			web.tries(db.ip4, "http:80", open), db.tries(web.ip4, "http:80", open))

		if log := docker(t, h, "logs", db.name); strings.Contains(log, "bytes from") || !strings.Contains(log, "PING") {
			t.Errorf("the database was open at its start:\n%s", log)
		}
	}

	edit := func(mtu string) {
		t.Helper()

		sh(t, h, "sed -i 's/mtu: [0-9]*/mtu: "+mtu+"/' /srv/site/compose.yml")
		p.compose("up -d")
		expect(false)
		awaitProblem(t, h, problem.PolicyLost, "site-db-1", "--force-recreate --no-deps")
	}

	reconnect := func(options string) {
		sh(t, h, "docker network disconnect site_app site-db-1; docker network connect "+options+" site_app site-db-1")
	}

	expect(false)
	edit("1400")

	p.compose("restart")
	expect(false)

	if err := errors.Join(h.StopEngine(t.Context()), h.StartEngine(t.Context())); err != nil {
		t.Fatal(err)
	}
	expect(false)
	edit("1390")

	p.compose("up -d --force-recreate")
	expect(false)
	s.awaitHealthy(t)

	// A user can remove both the original lists and the restored lists.
	reconnect("")
	expect(true)

	reconnect("--driver-opt allow_from=any:5432 --driver-opt allow_to=none")
	expect(false)
	edit("1380")

	reconnect("")
	expect(true)

	sh(t, h, "cd /srv/site; "+awaitProblem(t, h, problem.NamesLost, "db, web").Run)
	s.awaitHealthy(t)
}

// droppedPolicies returns the number of containers for which doctor reports policy-dropped.
func droppedPolicies(t *testing.T, h *lab.Host) (n int) {
	t.Helper()

	var report struct{ Findings []struct{ Code problem.Code } }
	if err := decode(lab.Must(t)(isthmus(t.Context(), h, "doctor", "--json")), &report); err != nil {
		t.Fatal(err)
	}

	for _, f := range report.Findings {
		if f.Code == problem.PolicyDropped {
			n++
		}
	}

	return n
}

// policyWithOldCompose uses the Compose of Debian 13, which ignores the lists of services.
func policyWithOldCompose(t *testing.T, s *site) {
	if err := s.InstallComposeOf(t.Context(), "trixie"); err != nil {
		t.Fatal(err)
	}

	h := s.Host(1)
	for _, c := range []struct {
		file, network string
		edits         []string
		dropped       int
	}{
		{"docs/policy.md", "app", nil, 2},
		{"examples/policy.yml", "front", nil, 4},
		{"docs/policy.md", "app", []string{"driver_opts", "# driver_opts"}, 0},
	} {
		p := startPolicyProject(t, h, c.file, c.network, "7000", c.edits...)
		client := run(t, h, "client", withOptions(p.network, "allow_to=any"))
		checkAttempts(t, client.tries(p.service("db").ip4, "tcp:7000", c.dropped == 0))

		if dropped := droppedPolicies(t, h); dropped != c.dropped {
			t.Errorf("%s: doctor reports %d containers, want %d", c.file, dropped, c.dropped)
		}

		removeBoxes(t, client)
		p.compose("down")
	}
}

// policyOfSwarmServices runs each service on the manager and on a worker, whose engine does not reveal aliases.
func policyOfSwarmServices(t *testing.T, s *site) {
	if err := s.Swarm(t.Context()); err != nil {
		t.Fatal(err)
	}

	manager := s.Host(1)
	image := lab.Must(t)(s.PushImage(t.Context()))
	for _, h := range s.Hosts() {
		docker(t, h, "network", "create", "--config-only", "--ipam-driver", driverName, "--subnet", "10.32.0.0/16", "app-config")
	}
	docker(t, manager, "network", "create", "-d", driverName, "--scope", "swarm", "--config-from", "app-config", "app")

	tasks := func(name string, options ...string) []*box {
		docker(t, manager, "service", "create", "--detach", "--mode", "global", "--name", name, "--network", withOptions("app", options...), image, "box", "serve")
		return (&service{site: s, name: name, network: "app"}).tasks(t, 2)
	}

	dbs := tasks("db", "allow_from=web:7000 jobs:80")
	webs := tasks("web", "allow_to=db")
	workers := tasks("worker", "alias=jobs")

	var attempts []attempt
	for _, db := range dbs {
		for i := range s.Hosts() {
			attempts = append(attempts,
				allowed(webs[i], db.ip4, "tcp:7000"),
				denied(webs[i], db.ip4, "http:80"),
				allowed(workers[i], db.ip4, "http:80"),
				denied(workers[i], db.ip4, "tcp:7000"))
		}
	}

	checkAttempts(t, attempts...)
	checkTraces(t, manager, attempts...)

	resolves(t, workers[0], "db", dbs...)
	expectTrace(t, manager, true, "has the entry jobs:80", "jobs", "db:80")

	// The aliases stay in force while the worker cannot ask the manager for them.
	docker(t, manager, "plugin", "disable", "-f", driverName)
	kill(t, s.Host(2))
	resolves(t, dbs[1], workers[1].name, workers[1])
	checkAttempts(t, attempts...)
}
