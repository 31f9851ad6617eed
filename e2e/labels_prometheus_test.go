//go:build e2e

package e2e

import (
	"encoding/json"
	"fmt"
	"os/exec"
	"slices"
	"testing"
	"time"

	"github.com/isthmus-net/isthmus/e2e/lab"
)

// TestPrometheusDiscovery follows the manual with Prometheus, on the machine's own engine.
func TestPrometheusDiscovery(t *testing.T) {
	t.Parallel()

	s := newSite(t, lab.Config{Hosts: 3})
	h := s.Host(1)
	s.createShared(t, "app", "--subnet 10.32.0.0/16")

	for _, h := range s.Hosts() {
		buildNginx(t, h)
		lab.Must(t)("", h.WriteFile("/srv/metrics.conf", `server { listen 80; location /metrics { return 200 "requests 1\n"; } }`, 0o644))
		docker(t, h, "run", "-d", "--network", "app", "nginx:alpine")
	}

	startTarget := func(h *lab.Host) string {
		docker(t, h, "run", "-d", "--name", "web", "--network", "app", "--label", "prometheus.scrape=true",
			"-v", "/srv/metrics.conf:/etc/nginx/conf.d/default.conf", "nginx:alpine")

		return docker(t, h, "inspect", "-f", "{{.NetworkSettings.Networks.app.IPAddress}}", "web") + ":80 up"
	}

	follow(t, "monitoring.md", "Discovering containers", func(step *manualStep) { step.run(h) }, func(step *manualStep) {
		step.used = true

		files := programFiles(t, lab.Must(t)(exec.LookPath("prometheus")))
		files["/prometheus.yml"] = "       global: {scrape_interval: 1s}\n" + step.commands

		commitImage(t, h, "prometheus", files, `CMD ["prometheus", "--config.file=/prometheus.yml", "--storage.tsdb.path=/data"]`)
		docker(t, h, "run", "-d", "--name", "prometheus", "--network", "app", "prometheus")
	})

	targets := []string{startTarget(s.Host(2)), startTarget(s.Host(3))}
	eventually(t, time.Minute, func() error { return checkTargets(t, h, targets) })

	// The plugins of a target and of Prometheus stay stopped for more than one refresh.
	for _, stopped := range []*lab.Host{s.Host(2), h} {
		sh(t, stopped, pluginOutages[0].stop)

		for start := time.Now(); time.Since(start) < 20*time.Second; time.Sleep(time.Second) {
			lab.Must(t)("", checkTargets(t, h, targets))
		}

		sh(t, stopped, pluginOutages[0].resume)
		s.awaitHealthy(t)
	}

	docker(t, s.Host(3), "rm", "-f", "web")
	targets[1] = startTarget(h)
	eventually(t, time.Minute, func() error { return checkTargets(t, h, targets) })
}

// checkTargets compares the addresses and the health of Prometheus's targets.
func checkTargets(t *testing.T, h *lab.Host, want []string) error {
	out, err := h.Docker(t.Context(), "exec", "prometheus", "box", "get", "--timeout", "20s", "http://127.0.0.1:9090/api/v1/targets")
	if err != nil {
		return err
	}

	var answer struct {
		Data struct {
			ActiveTargets []struct {
				Labels struct{ Instance string }
				Health string
			}
		}
	}
	if err := json.Unmarshal([]byte(out), &answer); err != nil {
		return err
	}

	var got []string
	for _, target := range answer.Data.ActiveTargets {
		got = append(got, target.Labels.Instance+" "+target.Health)
	}

	if slices.Sort(got); !slices.Equal(got, slices.Sorted(slices.Values(want))) {
		return fmt.Errorf("the targets are %q, want %q", got, want)
	}

	return nil
}
