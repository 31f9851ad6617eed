//go:build e2e

package e2e

import (
	"fmt"
	"slices"
	"strings"
	"testing"

	"github.com/isthmus-net/isthmus/e2e/lab"
)

// TestIdentity checks that DNS, DNS_LISTEN, service addresses, allow lists and traces agree on who a container is, and on
// whether it is ready.
func TestIdentity(t *testing.T) {
	t.Parallel()
	testIdentity(t, policyEngine)
}

func testIdentity(t *testing.T, engine string) {
	s := newSite(t, lab.Config{Hosts: 2, Engine: engine}, "DNS_LISTEN=127.0.0.1:7953")
	s.createNetwork(t, "app", strings.Fields("--subnet 10.48.0.0/24 -o vip.web="+webAddr))

	runAllParts(t, []part{
		s.part("first-query", answersFirstQuery),
		s.part("starting", omitsStartingBackend),
		s.part("stopping", omitsStoppingBackend),
		s.part("inherited-labels", ignoresInheritedLabels),
	})
}

// answersFirstQuery has a local backend, with which Docker's resolver would answer.
func answersFirstQuery(t *testing.T, s *site) {
	h := s.Host(1)
	backend(t, h, "near", "app", "--restart", "always")

	for _, name := range []string{"web", "web.app", "WEB.app.", "linked", "linked.app"} {
		for range 3 {
			out := docker(t, h, "run", "--rm", "--network", "app", "--link", "web:linked", lab.Image, "box", "lookup", name)
			if !strings.Contains(out, webAddr) {
				t.Errorf("the first query returns %s", out)
			}
		}
	}

	early := &box{host: h, name: "early"}
	docker(t, h, "run", "-d", "--name", early.name, "--restart", "always", "--network", "app", lab.Image, "sh", "-c", "box lookup web.app; exec box serve")
	defer removeBoxes(t, early)

	answers := "docker logs early | grep -cF " + webAddr
	awaitPrints(t, h, answers, "1\nstatus=0")
	lab.Must(t)("", h.Reboot(t.Context()))
	awaitPrints(t, h, answers, "2\nstatus=0")

	awaitPrints(t, h, "docker exec early box lookup "+webAddr, "web.app")
	s.awaitHealthy(t)
}

// omitsStartingBackend uses a backend that listens at once, but never passes its health check. Its container name is the name
// of the service, which engine 29 reveals before the start.
func omitsStartingBackend(t *testing.T, s *site) {
	h := s.Host(2)
	client := restricted(t, s.Host(1), "client", "app", nil)
	near := backend(t, s.Host(1), "near", "app")
	awaitBackends(t, client, "web", near)

	watcher := client.watch(t, "tasks.web")
	stop := requestStream(t, client, "http://web")

	restricted(t, h, "web", "app", nil, "--restart", "always", "--health-cmd", "false", "--health-start-period", "1h")
	docker(t, h, "restart", "web")

	sh(t, h, "kill -KILL $(docker inspect -f '{{.State.Pid}}' web)")
	awaitPrints(t, h, "docker inspect -f '{{.RestartCount}} {{.State.Status}}' web", "1 running")

	lab.Must(t)("", h.StopEngine(t.Context()))
	lab.Must(t)("", h.StartEngine(t.Context()))
	s.awaitHealthy(t)
	awaitPrints(t, client.host, "isthmus networks", "no new connections to web (", ", unready)")

	if slices.ContainsFunc(stop(), func(reply string) bool { return strings.HasPrefix(reply, "web ") }) {
		t.Error("the starting backend has received a request")
	}
	if history, err := watcher.history("tasks.web"); err != nil || len(history) != 1 {
		t.Errorf("the answers for tasks.web were %v, %v", history, err)
	}
}

func omitsStoppingBackend(t *testing.T, s *site) {
	h := s.Host(1)
	client := restricted(t, h, "client", "app", nil)
	near := backend(t, h, "near", "app")
	db := restricted(t, h, "db", "app", []string{"allow_from=tasks.web:7000 tasks.web.app:80"})

	old := &box{host: s.Host(2), name: "old", network: "app"}
	sh(t, old.host, "docker run -d --name old --hostname old --network name=app,alias=web,alias=www.example --stop-signal QUIT "+
		lab.Image+` sh -c 'box serve & trap "" TERM; wait'`)
	defer removeBoxes(t, old)

	lab.Must(t)("", old.inspect(t.Context()))
	awaitBackends(t, client, "web", near, old)

	docker(t, old.host, "kill", "--signal", "TERM", old.name)
	awaitBackends(t, client, "web", near)
	resolves(t, client, "tasks.web", near)

	draining := fmt.Sprintf("old (%s, draining)", old.ip4)
	awaitPrints(t, h, "isthmus networks", "no new connections to "+draining, "status=0")
	awaitPrints(t, h, "isthmus trace client web.app", "backends: near ("+near.ip4+");", "status=0")

	for name, unwanted := range map[string]string{"web": old.ip4, "tasks.web": old.ip4, "example": "NXDOMAIN"} {
		out := sh(t, h, "docker run --rm --network host "+lab.Image+" nslookup -type=a "+name+".app.isthmus.internal 127.0.0.1:7953 || true")
		words := strings.Fields(out)

		if slices.Contains(words, unwanted) || slices.Contains(words, near.ip4) != (name != "example") {
			t.Errorf("the listener answers %s with:\n%s", name, out)
		}
	}

	attempts := []attempt{allowed(old, db.ip4, "tcp:7000"), allowed(near, db.ip4, "http:80"), denied(client, db.ip4, "tcp:7000")}
	checkAttempts(t, attempts...)
	checkTraces(t, h, attempts...)

	docker(t, h, "stop", near.name)
	awaitBackends(t, client, "web", old)
	awaitPrints(t, h, "isthmus networks", "Backends: "+draining)
}

func ignoresInheritedLabels(t *testing.T, s *site) {
	h := s.Host(1)
	p := startPolicyProject(t, h, "docs/policy.md", "app", "5432", "{allow_from: none, allow_to: none}", "{vip.web: 10.47.0.200}")
	defer p.compose("down --remove-orphans")

	p.compose("run --name once web true")
	sh(t, h, "docker commit site-web-1 replica && docker commit once one-off && docker create --name empty "+lab.Image+" true")
	docker(t, h, "commit", "-c", "LABEL com.docker.swarm.service.name=web com.docker.swarm.task.id=1", "empty", "task")

	web, db := p.service("web"), p.service("db")

	for _, image := range []string{"replica", "one-off", "task"} {
		copied := &box{host: h, name: image, network: p.network}
		docker(t, h, "run", "-d", "--name", image, "--network", withOptions(p.network, "alias=copy"), image, "box", "serve")
		lab.Must(t)("", copied.inspect(t.Context()))

		// The alias shows that the engine has reported the container.
		awaitPrints(t, h, "isthmus endpoints --json", `"copy"`)
		resolves(t, copied, "tasks.web", web)
		checkAttempts(t, allowed(web, db.ip4, "tcp:5432"), denied(copied, db.ip4, "tcp:5432"))
		removeBoxes(t, copied)
	}

	// Compose itself may use such an image.
	sh(t, h, "sed -i 's|image: .*|image: one-off|' /srv/site/compose.yml")
	p.compose("run --rm web box tcp --timeout 30s --port 5432 db")
}
