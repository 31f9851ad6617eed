//go:build e2e

package e2e

import (
	"context"
	"fmt"
	"io"
	"maps"
	"net"
	"net/http"
	"os"
	"slices"
	"strings"
	"sync"
	"testing"
	"time"

	"github.com/isthmus-net/isthmus/e2e/lab"
	"github.com/isthmus-net/isthmus/e2e/lab/tree"
	"github.com/isthmus-net/isthmus/internal/sandbox"
)

const (
	traefikProxy   = "traefik-proxy-1"
	traefikBackend = "traefik-web-1"
	traefikCompose = "docker compose -f /srv/traefik.yml "

	// traefikSample is a number of requests with which a random choice is certain enough to reach both backends.
	traefikSample = 40
)

// TestTraefik follows the manual with examples/traefik.yml, and checks its statements about idle connections.
func TestTraefik(t *testing.T) {
	t.Parallel()
	testTraefik(t, newSite(t, lab.Config{Hosts: 2, Engine: policyEngine}))
}

func testTraefik(t *testing.T, s *site) {
	files := programFiles(t, lab.Must(t)(tree.Traefik(t.Context())))
	for _, h := range s.Hosts() {
		buildNginx(t, h)
		commitImage(t, h, "traefik:v3.7", files, `ENTRYPOINT ["traefik", "--global.checkNewVersion=false"]`)
	}

	station := (&lan{site: s}).station(t, "client", "10.99.0.90/24")
	p := &traefikSite{site: s, station: station, client: stationClient(t, station)}

	runParts(t, []part{
		{"rolling-update", p.rollingUpdate},
		{"stopped-plugin", p.stopPlugin},
		{"source-ports", p.reusesSourcePorts},
		{"idle-connections", p.idleConnections},
		{"failed-host", p.failHost},
	})
}

// A traefikSite has two hosts that run Traefik and a backend, and an external client.
type traefikSite struct {
	*site
	station *lab.Station
	client  *http.Client
}

// stationClient returns an HTTP client in the network namespace of a station. It reuses no connection, and therefore
// never hides a failure by repeating a request.
func stationClient(t *testing.T, station *lab.Station) *http.Client {
	ns, err := os.Open(station.Namespace())
	if err != nil {
		t.Fatal(err)
	}
	t.Cleanup(func() { ns.Close() })

	dial := func(ctx context.Context, network, address string) (conn net.Conn, err error) {
		err = sandbox.Enter(int(ns.Fd()), func() (err error) {
			conn, err = new(net.Dialer).DialContext(ctx, network, address)
			return err
		})

		return conn, err
	}

	return &http.Client{Timeout: time.Minute, Transport: &http.Transport{DialContext: dial, DisableKeepAlives: true}}
}

func (p *traefikSite) rollingUpdate(t *testing.T) {
	p.copyExample(t, "traefik.yml")

	onEachHost := func(step *manualStep) {
		for _, h := range p.Hosts() {
			step.run(h, "traefik.yml", "/srv/traefik.yml")
		}
	}

	request := func(step *manualStep) {
		for _, h := range p.Hosts() {
			step.awaitSuccess(p.station, "HOST", h.IP().String())
		}
	}

	follow(t, "reverse-proxy.md", "Traefik", onEachHost, request, func(step *manualStep) {
		var streams sync.WaitGroup
		defer streams.Wait()

		ctx, stop := context.WithCancel(t.Context())
		defer stop()

		for _, h := range p.Hosts() {
			streams.Go(func() { p.stream(ctx, t, h, http.MethodGet) })
			streams.Go(func() { p.stream(ctx, t, h, http.MethodPost) })
		}

		for range 2 {
			onEachHost(step)

			for _, h := range p.Hosts() {
				p.awaitBackends(t, h, p.Hosts()...)
			}
		}
	})

	p.awaitHealthy(t)
}

func (p *traefikSite) stopPlugin(t *testing.T) {
	proxy := p.Host(2)

	docker(t, proxy, "plugin", "disable", "-f", driverName)
	lab.Must(t)("", p.checkBackends(t, proxy, p.Hosts()...))

	docker(t, proxy, "plugin", "enable", driverName)
	p.awaitHealthy(t)
}

// reusesSourcePorts sends more requests than the proxy has source ports, well within the duration of TIME-WAIT.
func (p *traefikSite) reusesSourcePorts(t *testing.T) {
	proxy := p.Host(1)
	sh(t, proxy, `nsenter -n -t $(docker inspect -f '{{.State.Pid}}' `+traefikProxy+`) sysctl -w net.ipv4.ip_local_port_range='20000 20199'`)

	for range 300 {
		lab.Must(t)(p.request(proxy, http.MethodPost, "/"))
		time.Sleep(15 * time.Millisecond) // The kernel reuses a port only after a second.
	}
}

// idleConnections compares a proxy that has Traefik's default with a proxy that has the setting of the example.
func (p *traefikSite) idleConnections(t *testing.T) {
	reusing, asWritten := p.Host(1), p.Host(2)

	// The backends drain until the test lets them finish.
	p.copyExample(t, "traefik.yml", "serversTransport: no-reuse", "", "sleep 3", "until rm /finish 2>/dev/null; do sleep 0.2; done")
	sh(t, reusing, traefikCompose+"up -d --wait --force-recreate --timeout 0")
	sh(t, asWritten, traefikCompose+"up -d --wait --timeout 0 web")

	p.awaitBackends(t, asWritten, p.Hosts()...)
	p.awaitNewConnections(t, reusing, p.Hosts()...)
	eventually(t, 20*time.Second, func() error {
		_, err := p.request(reusing, http.MethodGet, "/")
		return err
	})

	// The backend closes a connection just as Traefik reuses it.
	lab.Must(t)(p.request(asWritten, http.MethodPost, "/close-reused"))
	lab.Must(t)(p.request(reusing, http.MethodGet, "/close-reused"))
	if _, err := p.request(reusing, http.MethodPost, "/close-reused"); err == nil || !strings.Contains(err.Error(), "502") {
		t.Errorf("a POST request on a closed connection returns %v, want status 502", err)
	}

	// Consecutive requests use one backend.
	draining, other := p.Host(1), p.Host(2)
	if lab.Must(t)(p.request(reusing, http.MethodGet, "/")) != containerHostname(t, draining, traefikBackend) {
		draining, other = other, draining
	}
	lab.Must(t)("", p.checkBackends(t, reusing, draining))

	// While that backend drains, it gets requests only on the existing connection.
	stopping := begin(t, draining, "sh", "-c", "echo stopping; docker stop -t 300 "+traefikBackend)
	p.awaitBackends(t, asWritten, other)
	p.awaitNewConnections(t, reusing, other)
	lab.Must(t)("", p.checkBackends(t, reusing, draining))

	// After the backend has closed the idle connection, no request fails.
	docker(t, draining, "exec", "-d", traefikBackend, "touch", "/finish")
	lab.Must(t)(stopping.wait(time.Minute))
	lab.Must(t)(p.request(reusing, http.MethodPost, "/"))
	lab.Must(t)("", p.checkBackends(t, reusing, other))

	docker(t, draining, "start", traefikBackend)
}

func (p *traefikSite) failHost(t *testing.T) {
	survivor := p.Host(2)
	p.awaitBackends(t, survivor, p.Hosts()...)

	lab.Must(t)("", p.HostDown(1))

	for range traefikSample {
		lab.Must(t)(p.request(survivor, http.MethodPost, "/"))
	}
}

// request sends a request to the proxy of a host, and returns the host name of the backend.
func (p *traefikSite) request(proxy *lab.Host, method, path string) (string, error) {
	var body io.Reader
	if method == http.MethodPost {
		body = strings.NewReader("order=1")
	}

	req, err := http.NewRequest(method, "http://"+proxy.IP().String()+path, body)
	if err != nil {
		return "", err
	}
	req.Host = "www.example.com"

	res, err := p.client.Do(req)
	if err != nil {
		return "", err
	}
	defer res.Body.Close()

	if res.StatusCode != http.StatusOK {
		return "", fmt.Errorf("%s %s on %s: %s", method, path, proxy.Name, res.Status)
	}

	answer, err := io.ReadAll(res.Body)

	return strings.TrimSpace(string(answer)), err
}

// stream sends requests until ctx is canceled. All of them must succeed.
func (p *traefikSite) stream(ctx context.Context, t *testing.T, proxy *lab.Host, method string) {
	answers := map[string]int{}

	for ; ctx.Err() == nil; time.Sleep(20 * time.Millisecond) {
		backend, err := p.request(proxy, method, "/")
		if err != nil {
			t.Error(err)
			return
		}
		answers[backend]++
	}

	t.Logf("%s requests to %s, by backend: %v", method, proxy.Name, answers)
}

// backendsOn returns the sorted host names of the backends on some hosts.
func (p *traefikSite) backendsOn(t *testing.T, hosts []*lab.Host) (names []string) {
	for _, h := range hosts {
		names = append(names, containerHostname(t, h, traefikBackend))
	}
	slices.Sort(names)

	return names
}

// checkBackends checks that consecutive requests to a proxy reach exactly the backends on the given hosts. A failed
// request stops the test.
func (p *traefikSite) checkBackends(t *testing.T, proxy *lab.Host, hosts ...*lab.Host) error {
	answers := map[string]int{}
	for range traefikSample {
		answers[lab.Must(t)(p.request(proxy, http.MethodGet, "/"))]++
	}

	if want := p.backendsOn(t, hosts); !slices.Equal(slices.Sorted(maps.Keys(answers)), want) {
		return fmt.Errorf("the proxy on %s uses the backends %v, want %v", proxy.Name, answers, want)
	}

	return nil
}

func (p *traefikSite) awaitBackends(t *testing.T, proxy *lab.Host, hosts ...*lab.Host) {
	t.Helper()
	eventually(t, 20*time.Second, func() error { return p.checkBackends(t, proxy, hosts...) })
}

// awaitNewConnections waits until new connections from the container of a proxy reach exactly the backends on the given hosts.
func (p *traefikSite) awaitNewConnections(t *testing.T, proxy *lab.Host, hosts ...*lab.Host) {
	t.Helper()

	sample := fmt.Sprintf("docker exec %s sh -c 'for i in $(seq %d); do wget -qO- http://10.49.0.200/; done' | sort -u", traefikProxy, traefikSample)
	awaitPrints(t, proxy, "echo from $("+sample+")", "from "+strings.Join(p.backendsOn(t, hosts), " ")+"\n")
}
