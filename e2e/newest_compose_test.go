//go:build e2e

package e2e

import (
	"os"
	"slices"
	"strings"
	"testing"
	"time"

	"github.com/isthmus-net/isthmus/e2e/lab"
)

// withNewestCompose runs a test on engines 28 and 29.
func withNewestCompose(t *testing.T, hosts int, test func(*testing.T, *site)) {
	for _, engine := range []string{policyEngine, "moby"} {
		t.Run(engine, func(t *testing.T) {
			t.Parallel()

			s := newSite(t, lab.Config{Hosts: hosts, Engine: engine})
			lab.Must(t)("", s.InstallCompose(t.Context()))
			test(t, s)
		})
	}
}

// TestEnginesComposeEdits checks that no edit of a Compose file opens a service that has allow lists.
func TestEnginesComposeEdits(t *testing.T) {
	const (
		plain     = "up; edit; up"
		bystander = "docker run -d --network site_back " + lab.Image + " box serve"
		external  = "docker network create -d isthmus:latest --ipam-driver isthmus:latest --subnet 10.63.0.0/24 site_external"
	)

	toExternal := []string{"  back:\n    #back", "  back: {external: true, name: site_external}\n  unused:"}

	isStoppedOrClosed := func(t *testing.T, s *site) {
		if docker(t, s.Host(1), "inspect", "-f", "{{.State.Status}}", "site-db-1") != "exited" {
			checkEditedDatabase(t, s.Host(1))
		}
	}

	edits := append([]composeEdit{
		{name: "subnet", changes: []string{"10.61.", "10.63."}, script: plain},
		{name: "ipv6", changes: []string{"#back", "enable_ipv6: true"}, script: plain},
		{name: "mode", changes: []string{"#back", "driver_opts: {mode: host-gw}", "10.61.", "10.64."}, script: plain},
		{name: "key", changes: []string{"back:", "data:", "#back", sameAsBack}, script: plain},
		{name: "external", changes: toExternal, script: external + "; " + plain},
		{name: "other-network", changes: []string{"#front", "labels: {a: b}"}, script: plain, losesNames: true},
		{name: "both-networks", changes: []string{"#back", "name: site_z\n    " + sameAsBack, "#front", "labels: {a: b}"}, script: plain},
		{name: "only-network-renamed", changes: renameBack, script: "sed -i /priority/d *.yml; up; edit; up || true", check: isStoppedOrClosed},
		{name: "renamed-with-subnet", changes: []string{"#back", "name: site_z", "10.61.", "10.63."}, script: plain},
		{name: "renamed-twice", changes: renameBack, script: plain + "; sed -i s/renamed/again/ compose.yml; up"},
		{name: "failed-edit", script: "up; " + bystander + "; sed -i 's/#back/labels: {a: b}/' compose.yml; up || docker compose start", check: reportsUnenforcedLists},
		{name: "renamed-while-stopped", changes: renameBack, script: "up; docker compose stop; edit; up"},
		{name: "renamed-before-first-start", changes: renameBack, script: "up --no-start; edit; up"},
		{name: "renamed-before-reboot", changes: renameBack, script: "up; edit; up --no-start", reboot: true},
		{name: "no-recreate", changes: renameBack, script: "up; edit; up --no-recreate"},
		{name: "from-bridge", script: "sed -i /isthmus/d compose.yml; " + plain},
		{name: "reconnected", script: "up; docker compose stop; for verb in disconnect connect; do docker network $verb site_back site-db-1; done; up"},
	}, commonEdits...)

	withNewestCompose(t, 1, func(t *testing.T, s *site) { policyAfterEdits(t, s, edits) })
}

// The variations of examples/rolling.yml, as pairs of a text and its replacement.
var (
	// The proxy starts when Docker's resolver already knows a backend.
	withSpellings = []string{
		`    ports:`, `    depends_on: [web]
    ports:`,
		`        location / {`, `        location /qualified { proxy_pass http://web.rolling_app; }
        location /absolute { proxy_pass http://WEB.rolling_app.; }
        location / {`,
	}

	// The hook needs the rights of its service, and runs long enough to become a backend.
	withHook = []string{
		"    stop_signal:", `    depends_on: [db]
    volumes: [/srv/hooks:/hooks]
    pre_start:
      - command: sh -c 'box tcp --timeout 30s db && sleep 5 && echo ran >>/hooks/log'
    stop_signal:`,
		"\nservices:", `
services:
  db:
    image: ` + lab.Image + `
    command: box serve
    networks: {app: {driver_opts: {allow_from: web}}}`,
	}

	// The backend closes its port after 3 s, and then finishes responses that take 35 s.
	withSlowStop = []string{
		"    healthcheck:", `    stop_grace_period: 90s
    configs: [{source: web, target: /etc/nginx/conf.d/default.conf}]
    healthcheck:`,
		"interval: 2s", "interval: 2s\n      retries: 100",
		"nginx -s quit;", "nginx -s quit; sleep 30;",
		"\nconfigs:", `
configs:
  web:
    content: |
      server {
        listen 80;
        location / { return 200 "$$hostname\n"; }
        location /slow { limit_rate 100; return 200 "` + strings.Repeat("x", 3500) + `\n"; }
      }`,
	}
)

// TestEnginesRollingVariations follows the rolling update of the manual with all variations at once.
func TestEnginesRollingVariations(t *testing.T) {
	content, err := os.ReadFile("../examples/rolling.yml")
	example := lab.Must(t)(string(content), err)

	for change := range slices.Chunk(slices.Concat(withSpellings, withHook, withSlowStop), 2) {
		if strings.Count(example, change[0]) != 1 {
			t.Fatalf("the example does not contain %q exactly once", change[0])
		}

		example = strings.Replace(example, change[0], change[1], 1)
	}

	start, update := rollingCommands(t, example)

	withNewestCompose(t, 2, func(t *testing.T, s *site) {
		for _, h := range s.Hosts() {
			buildNginx(t, h)
			lab.Must(t)("", h.WriteFile("/srv/rolling.yml", example, 0o644))
			runScript(t, h, start, "", true)
		}

		updateSlowBackends(t, s, update)
		s.awaitHealthy(t)
	})
}

func updateSlowBackends(t *testing.T, s *site, update string) {
	proxy := func(h *lab.Host) string { return "http://" + h.IP().String() + ":8080/" }

	var streams []func() []string
	for _, h := range s.Hosts() {
		awaitPrints(t, h, "box get "+proxy(h), "status=0")

		for _, path := range []string{"short", "qualified", "absolute"} {
			streams = append(streams, requestStream(t, run(t, h, path, "bridge"), proxy(h)+path))
		}
	}

	for _, h := range s.Hosts() {
		slow := begin(t, h, "sh", "-c", "echo ready; for i in $(seq 12); do curl -s -o /dev/null -w '%{size_download}\n' "+proxy(h)+"slow & done | grep -cx 3501")
		runScript(t, h, update, "", true)
		awaitPrints(t, h, "cat /srv/hooks/log", "ran\nran\n")

		if complete, err := slow.wait(time.Minute); complete != "12" {
			t.Errorf("%s of 12 slow responses were complete: %v", complete, err)
		}
	}

	for _, stop := range streams {
		if backends := slices.Compact(slices.Sorted(slices.Values(stop()))); len(backends) < 3 {
			t.Errorf("only the backends %v have answered", backends)
		}
	}
}
