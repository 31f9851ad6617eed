//go:build e2e

package e2e

import (
	"fmt"
	"os"
	"slices"
	"strings"
	"testing"
	"time"

	"github.com/isthmus-net/isthmus/e2e/lab"
)

// TestIdentity checks that DNS, DNS_LISTEN, service addresses, allow lists and traces agree on who a container is, and on
// whether it is ready.
func TestIdentity(t *testing.T) {
	t.Parallel()

	s := newSite(t, lab.Config{Hosts: 2, Engine: selectedEngine(policyEngine)}, "DNS_LISTEN=127.0.0.1:7953")
	s.createNetwork(t, "app", strings.Fields("--subnet 10.48.0.0/24 -o vip.web="+webAddr))

	runAllParts(t, []part{
		s.part("first-query", answersFirstQuery),
		s.part("starting", omitsStartingBackend),
		s.part("stopping", omitsStoppingBackend),
		s.part("surviving", readmitsSurvivingBackend),
		s.part("inherited-labels", ignoresInheritedLabels),
		s.part("rejected-port", keepsNamesBehindRejectedPort),
		s.part("reinstalled", omitsReinstalledHost),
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
	awaitPrints(t, client.host, "isthmus networks", "no new connections to web on host2 (", ", unready)")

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

	draining := fmt.Sprintf("old on %s (%s, draining)", old.host.Name, old.ip4)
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

// readmitsSurvivingBackend uses backends that keep serving after SIGTERM. Their drain takes five minutes, so the test waits
// for its end only if ISTHMUS_SOAK is set.
func readmitsSurvivingBackend(t *testing.T, s *site) {
	h := s.Host(2)
	client := restricted(t, s.Host(1), "client", "app", nil)
	near := backend(t, s.Host(1), "near", "app")

	var survivors []*box
	for name, args := range map[string]string{"checked": "--health-cmd true --health-interval 2s", "unchecked": ""} {
		b := &box{host: h, name: name, network: "app"}
		sh(t, h, fmt.Sprintf("docker run -d --name %s --hostname %[1]s --network name=app,alias=web %s %s ", name, args, lab.Image)+
			`sh -c 'box serve & trap "" TERM; wait'`)
		defer removeBoxes(t, b)

		lab.Must(t)("", b.inspect(t.Context()))
		survivors = append(survivors, b)
	}

	resolves(t, client, "tasks.web", append(survivors, near)...)

	// This container closes its port, and then needs an hour to stop.
	stopping := &box{host: h, name: "stopping", network: "app"}
	sh(t, h, "docker run -d --name stopping --network name=app,alias=web "+lab.Image+` sh -c 'box serve & trap "kill $!" TERM; wait; sleep 3600'`)
	defer removeBoxes(t, stopping)
	begin(t, h, "sh", "-c", "echo ready; exec docker stop -t 3600 stopping")
	awaitPrints(t, h, "isthmus networks", "no new connections to stopping")

	// The plugin learns of the second signal only from the engine's earlier events.
	docker(t, h, "kill", "--signal", "TERM", "checked")
	sh(t, h, "docker plugin disable -f isthmus && docker kill --signal TERM unchecked && docker plugin enable isthmus")

	awaitPrints(t, h, "isthmus status", "Container checked still runs")
	awaitPrints(t, h, "isthmus status", "Container unchecked still runs", "status=0")
	resolves(t, client, "tasks.web", near)

	if os.Getenv("ISTHMUS_SOAK") == "" {
		return
	}

	eventually(t, 6*time.Minute, func() error { return checkBackends(t, client, "web", append(survivors, near)...) })
	resolves(t, client, "tasks.web", append(survivors, near)...)
	awaitPrints(t, h, "isthmus status | grep 'checked still runs'", "status=1")
	awaitPrints(t, h, "isthmus status", "until it listens on its ports again")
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

// keepsNamesBehindRejectedPort stops the plugin of a host whose firewall rejects the VXLAN port, which host-gw does not use
// on one LAN. The port then looks as it does after a reboot.
func keepsNamesBehindRejectedPort(t *testing.T, s *site) {
	const rule = " INPUT -p udp --dport 8475 -j REJECT"

	h := s.Host(2)
	s.createNetwork(t, "direct", strings.Fields("--subnet 10.49.0.0/24 -o mode=host-gw"))

	client := restricted(t, s.Host(1), "client", "direct", nil)
	restricted(t, h, "far", "direct", nil)

	sh(t, h, "iptables -I"+rule)
	defer sh(t, h, "iptables -D"+rule)

	reachesFar := "docker exec client box get http://far"
	awaitPrints(t, client.host, reachesFar, "status=0")

	sh(t, h, "docker plugin disable -f isthmus")
	defer sh(t, h, "docker plugin enable isthmus")

	s.awaitMembers(t, 1, client.host)

	for detected := time.Now(); time.Since(detected) < 6*time.Second; {
		sh(t, client.host, reachesFar)
	}
}

// omitsReinstalledHost restarts a plugin after a new installation has taken over the address of a failed host.
func omitsReinstalledHost(t *testing.T, s *site) {
	h := s.Host(2)
	client := run(t, s.Host(1), "client", "app")
	gone := run(t, h, "gone", "app")
	resolves(t, client, gone.name, gone)

	const isOmitted = "! docker exec client nslookup -type=a gone."

	sh(t, h, "docker plugin disable -f isthmus")
	lab.Must(t)("", h.PowerOff(t.Context()))
	awaitPrints(t, client.host, isOmitted, "status=0")

	lab.Must(t)("", h.Reboot(t.Context()))
	lab.Must(t)("", loseState(t.Context(), h))
	sh(t, h, "docker plugin enable isthmus && docker rm -f gone")
	awaitPrints(t, h, "docker network rm app; ! docker network inspect app", "status=0")
	previousIdentity(t, h)
	s.createNetwork(t, "app", strings.Fields("--subnet 10.48.0.0/24"), h)

	sh(t, client.host, "docker plugin disable -f isthmus && docker plugin enable isthmus")

	fresh := run(t, h, "fresh", "app")
	resolves(t, client, fresh.name, fresh)
	awaitPrints(t, client.host, isOmitted, "status=0")
}
