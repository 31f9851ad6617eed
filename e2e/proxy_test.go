//go:build e2e

package e2e

import (
	"strings"
	"testing"

	"github.com/isthmus-net/isthmus/e2e/lab"
)

// TestReverseProxy follows the manual with nginx, and kills a backend whose address the proxy has cached.
func TestReverseProxy(t *testing.T) {
	t.Parallel()

	s := newSite(t, lab.Config{Hosts: 2})
	s.createNetwork(t, "app", []string{"--subnet", "10.32.0.0/16"})
	proxy := s.Host(1)

	var backends []string
	startBackends := func(step *manualStep) {
		for _, h := range s.Hosts() {
			buildNginx(t, h)
			docker(t, h, "tag", "nginx:alpine", "nginx")
			backends = append(backends, step.run(h)[:12])
		}
	}

	// With a longer DNS cache, the proxy is certain to try the killed backend.
	configure := func(step *manualStep) {
		config := strings.TrimPrefix(step.script("valid=2s", "valid=1h"), "set -e")
		lab.Must(t)("", proxy.WriteFile("/etc/proxy.conf", config, 0o644))
		awaitPrints(t, proxy, "docker exec "+backends[0]+" nslookup -type=a web. | grep -c 10.32", "2\n")
	}

	follow(t, "reverse-proxy.md", "Routing by DNS name", startBackends, configure, func(step *manualStep) { step.run(proxy) })

	request := "curl -fsS --max-time 10 http://" + proxy.IP().String()
	awaitPrints(t, proxy, request, backends[1])
	docker(t, s.Host(2), "kill", backends[1])

	for range 10 {
		if got := sh(t, proxy, request); got != backends[0] {
			t.Fatalf("the answer is %q, want %s", got, backends[0])
		}
	}
}
