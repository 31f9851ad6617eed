//go:build e2e

package e2e

import (
	"os"
	"os/exec"
	"regexp"
	"slices"
	"strings"
	"testing"

	"github.com/isthmus-net/isthmus/e2e/lab"
)

// TestRollingUpdate follows the manual with examples/rolling.yml, while clients send requests to both proxies.
func TestRollingUpdate(t *testing.T) {
	t.Parallel()
	testRollingUpdate(t, newSite(t, lab.Config{Hosts: 2, Engine: policyEngine}))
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

	onEachHost := func(step *manualStep) {
		for _, h := range s.Hosts() {
			step.run(h, "rolling.yml", "/srv/rolling.yml")
		}
	}

	follow(t, "services.md", "Rolling update", onEachHost, func(step *manualStep) {
		var streams []func() []string
		for _, h := range s.Hosts() {
			url := "http://" + h.IP().String() + ":8080"
			awaitPrints(t, h, "box get "+url, "status=0")
			streams = append(streams, requestStream(t, run(t, h, "visitor", "host"), url))
		}

		const rounds = 3
		for range rounds {
			onEachHost(step)
		}

		for _, stop := range streams {
			if backends := slices.Compact(slices.Sorted(slices.Values(stop()))); len(backends) < 2*rounds {
				t.Errorf("only the backends %v have answered", backends)
			}
		}
	})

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

// buildNginx builds the image nginx:alpine from this machine's nginx. Its default server answers with the host name.
func buildNginx(t *testing.T, h *lab.Host) {
	const program = "/usr/sbin/nginx"

	libraries, err := exec.Command("ldd", program).Output()
	if err != nil {
		t.Fatalf("list the libraries of nginx: %v", err)
	}

	files := map[string]string{
		"/etc/passwd":                    "root:x:0:0::/:/bin/sh\n",
		"/etc/group":                     "root:x:0:\n",
		"/var/lib/nginx/empty":           "",
		"/etc/nginx/nginx.conf":          "user root; pid /nginx.pid; events {} http { access_log off; include conf.d/*.conf; }",
		"/etc/nginx/conf.d/default.conf": `server { listen 80; return 200 "$hostname\n"; }`,
	}

	for _, path := range append(regexp.MustCompile(`/\S+`).FindAllString(string(libraries), -1), program) {
		content, err := os.ReadFile(path)
		files[path] = lab.Must(t)(string(content), err)
	}

	for path, content := range files {
		lab.Must(t)("", h.WriteFile("/srv/nginx"+path, content, 0o755))
	}

	sh(t, h, `set -e; id=$(docker create `+lab.Image+` nginx -g 'daemon off;'); docker cp /srv/nginx/. $id:/
		docker commit -c 'ENV PATH=/usr/sbin:/usr/bin:/bin' $id nginx:alpine; docker rm $id`)
}
