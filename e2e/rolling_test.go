//go:build e2e

package e2e

import (
	"os"
	"regexp"
	"slices"
	"strings"
	"testing"

	"github.com/isthmus-net/isthmus/e2e/lab"
)

// TestRollingUpdate runs the commands in examples/rolling.yml, while clients send requests to both proxies.
func TestRollingUpdate(t *testing.T) {
	t.Parallel()

	s := newSite(t, lab.Config{Hosts: 2, Engine: selectedEngine(policyEngine)})
	testRollingUpdate(t, s)
}

// rollingCommands returns the commands in the comment of examples/rolling.yml, for a copy of that file in /srv.
func rollingCommands(t *testing.T, example string) (start, update string) {
	commands := regexp.MustCompile(`(?m)^#   (docker .*)`).FindAllStringSubmatch(example, -1)
	if len(commands) != 2 {
		t.Fatalf("the example has the commands %q, want one to start and one to update", commands)
	}

	return "cd /srv; " + commands[0][1], "cd /srv; " + commands[1][1]
}

func testRollingUpdate(t *testing.T, s *site) {
	example, err := os.ReadFile("../examples/rolling.yml")
	if err != nil {
		t.Fatal(err)
	}

	for _, h := range s.Hosts() {
		buildNginx(t, h)
		lab.Must(t)("", h.WriteFile("/srv/rolling.yml", string(example), 0o644))
	}

	start, update := rollingCommands(t, string(example))
	onEachHost := func(command string) {
		for _, h := range s.Hosts() {
			runScript(t, h, command, "", true)
		}
	}

	onEachHost(start)

	var streams []func() []string
	for _, h := range s.Hosts() {
		url := "http://" + h.IP().String() + ":8080"
		awaitPrints(t, h, "box get "+url, "status=0")
		streams = append(streams, requestStream(t, run(t, h, "visitor", "host"), url))
	}

	const rounds = 3
	for range rounds {
		onEachHost(update)
	}

	for _, stop := range streams {
		if backends := slices.Compact(slices.Sorted(slices.Values(stop()))); len(backends) < 2*rounds {
			t.Errorf("only the backends %v have answered", backends)
		}
	}

	t.Run("add-service", func(t *testing.T) {
		changed := strings.Replace(string(example), "{vip.web:", "{vip.proxy: 10.48.0.201, vip.web:", 1)

		for i, command := range []string{"docker compose up -d --wait --force-recreate", "docker compose up -d --wait"} {
			h := s.Host(i + 1)
			other := s.Host(3 - h.Index)
			stop := requestStream(t, &box{host: other, name: "visitor"}, "http://"+other.IP().String()+":8080")

			lab.Must(t)("", h.WriteFile("/srv/rolling.yml", changed, 0o644))
			sh(t, h, "export COMPOSE_FILE=/srv/rolling.yml; "+command)
			awaitPrints(t, h, "docker exec rolling-web-1 box get http://10.48.0.201", "status=0")
			awaitPrints(t, other, `isthmus networks | grep -o rolling-web-1 | wc -l`, "2\n")
			stop()
		}

		s.awaitHealthy(t)
	})
}
