//go:build e2e

package e2e

import (
	"errors"
	"fmt"
	"strings"
	"testing"
	"time"

	"github.com/isthmus-net/isthmus/e2e/lab"
	"github.com/isthmus-net/isthmus/internal/problem"
)

// stallDuringBoot stops the plugin four times, each time for longer than the timeout of a call. Each stall begins when the
// plugin has created another interface, so that calls are in progress. Unlike busy loops, stalls do not slow other tests.
const stallDuringBoot = `
for stall in 1 2 3 4; do
	timeout 60 ip monitor link | if grep -q ': is-'; then
		kill -STOP $(pidof isthmus)
		sleep 11
		kill -CONT $(pidof isthmus)
		echo stalled
	fi
done`

// TestOverloadedBoot checks that all 100 containers with a restart policy run again after a reboot of an overloaded host.
// On engine 29, a failed Join cannot be retried.
func TestOverloadedBoot(t *testing.T) {
	const containers = 100

	s := newSite(t, lab.Config{Hosts: 1, Engine: selectedEngine("")})
	h := s.Host(1)
	s.createNetwork(t, "app", strings.Fields("--subnet 10.64.0.0/22 -o gateway=distributed"))

	var boxes []*box
	for i := range containers {
		options := []string{
			"--restart always",
			"--restart unless-stopped",
			fmt.Sprint("--restart always --ip 10.64.2.", i),
			fmt.Sprintf("--restart always -p %d:7000", 8000+i),
		}
		boxes = append(boxes, run(t, h, fmt.Sprint("web", i), "app", strings.Fields(options[i%len(options)])...))
	}

	run(t, h, "stopped", "app", "--restart", "unless-stopped")
	docker(t, h, "stop", "-t", "0", "stopped")

	if err := errors.Join(h.Boot(t.Context()), h.StartEngineAsync(t.Context())); err != nil {
		t.Fatal(err)
	}
	if out := sh(t, h, stallDuringBoot); strings.Count(out, "stalled") < 2 {
		t.Fatalf("the boot ended before the second stall: %q", out)
	}

	eventually(t, time.Minute, func() error {
		down, err := h.Docker(t.Context(), "ps", "--filter", "status=exited", "--format", "{{.Names}}")
		if err == nil && down != "stopped" {
			return fmt.Errorf("these containers are not running: %s", strings.Fields(down))
		}

		return err
	})

	for _, b := range boxes {
		if err := b.inspect(t.Context()); err != nil || b.ip4 == "" {
			t.Fatalf("%s has no address: %v", b.name, err)
		}

		boxes[0].must(t, "ping", "-c", "1", "-W", "10", b.ip4)
	}

	eventually(t, time.Minute, func() error {
		_, err := h.Exec(t.Context(), "isthmus", "status")
		return err
	})
}

// TestStartWithStalledPlugin checks the starts that fail without a response from the plugin.
func TestStartWithStalledPlugin(t *testing.T) {
	t.Parallel()
	s := newSite(t, lab.Config{Hosts: 1})
	h := s.Host(1)
	s.createNetwork(t, "app", []string{"--subnet", "10.64.0.0/24"})

	docker(t, h, "plugin", "disable", "-f", driverName)
	docker(t, h, "plugin", "enable", driverName) // From now on, Docker waits 30 s for a response.
	web := run(t, h, "web", "app", "--restart", "always")
	docker(t, h, "stop", "-t", "0", web.name)

	sh(t, h, "kill -STOP $(pidof isthmus); ! docker start web; kill -CONT $(pidof isthmus)")

	sh(t, h, awaitProblem(t, h, problem.ContainerDown, web.name).Run)
	web.must(t, "true")
}

// TestSlowStartAfterEnable enables the plugin as the status advises, and then delays a start beyond Docker's default timeout.
func TestSlowStartAfterEnable(t *testing.T) {
	t.Parallel()

	s := newSite(t, lab.Config{Hosts: 1})
	h := s.Host(1)
	s.createNetwork(t, "app", []string{"--subnet", "10.64.0.0/24"})

	advice := sh(t, h, "docker plugin disable -f isthmus; ! isthmus status 2>&1")
	if err := runRemedy(t.Context(), advice, "docker plugin enable", h); err != nil {
		t.Fatal(err)
	}

	web := run(t, h, "web", "app")
	docker(t, h, "stop", "-t", "0", web.name)

	sh(t, h, "pid=$(pidof isthmus); kill -STOP $pid; (sleep 40; kill -CONT $pid) & docker start web")
	web.must(t, "true")
}

// TestPluginKilledDuringBoot checks that every container runs again if the plugin is killed during its start, unless Docker
// has disconnected the container, which status must then report.
func TestPluginKilledDuringBoot(t *testing.T) {
	t.Parallel()
	s := newSite(t, lab.Config{Hosts: 1, Engine: selectedEngine("")})
	h := s.Host(1)
	s.createNetwork(t, "app", []string{"--subnet", "10.64.0.0/24"})

	var boxes []*box
	for i := range 10 {
		boxes = append(boxes, run(t, h, fmt.Sprint("web", i), "app", "--restart", "always", "--ip", fmt.Sprint("10.64.0.", 10+i)))
	}

	if err := errors.Join(h.Boot(t.Context()), h.StartEngineAsync(t.Context())); err != nil {
		t.Fatal(err)
	}
	sh(t, h, `timeout 120 ip monitor link | { grep -q ': is-'; pid=$(pidof isthmus); grep -q ': is-e'; kill -KILL $pid; }`)

	for _, b := range boxes {
		eventually(t, 30*time.Second, func() error {
			if err := b.inspect(t.Context()); err != nil || b.ip4 != "" {
				return err
			}

			p, err := findProblem(t.Context(), h, problem.ContainerDisconnected, b.name)
			if err == nil {
				t.Log(p)
			}

			return err
		})
	}
}
