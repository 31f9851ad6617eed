//go:build e2e

package e2e

import (
	"context"
	"errors"
	"fmt"
	"io"
	"maps"
	"net"
	"net/http"
	"net/url"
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

// TestTraefik follows the manual with Traefik, first with docker run and then with examples/traefik.yml.
func TestTraefik(t *testing.T) {
	t.Parallel()

	s := newSite(t, lab.Config{Hosts: 3, Engine: selectedEngine(policyEngine)})
	p := newProxySite(t, s, "traefik")
	p.buildImages(t, "traefik:v3.7", lab.Must(t)(tree.Traefik(t.Context())), `ENTRYPOINT ["traefik", "--global.checkNewVersion=false"]`)

	runParts(t, append([]part{{"docker-run", p.followFirstSteps}}, p.composeParts()...))
}

// TestCaddy follows the manual with examples/caddy.yml.
func TestCaddy(t *testing.T) {
	t.Parallel()

	program := lab.Must(t)(tree.Caddy(t.Context()))

	p := newProxySite(t, newSite(t, lab.Config{Hosts: 3, Engine: policyEngine}), "caddy")
	p.buildImages(t, "lucaslorentz/caddy-docker-proxy:2.13", program, `ENTRYPOINT ["caddy"]`)

	runParts(t, p.composeParts())
}

// A proxySite has three hosts that run a proxy and a backend, and an external client.
type proxySite struct {
	*site
	project string // the name of the example and of its Compose project
	station *lab.Station
	client  *http.Client
}

func newProxySite(t *testing.T, s *site, project string) *proxySite {
	station := (&lan{site: s}).station(t, "client", "10.99.0.90/24")

	return &proxySite{site: s, project: project, station: station, client: stationClient(t, station)}
}

func (p *proxySite) buildImages(t *testing.T, image, program, entrypoint string) {
	files := programFiles(t, program)

	for _, h := range p.Hosts() {
		buildNginx(t, h)
		commitImage(t, h, image, files, entrypoint)
	}
}

func (p *proxySite) composeParts() []part {
	return []part{
		{"rolling-update", p.rollingUpdate},
		{"stopped-plugin", p.stopPlugins},
		{"failed-host", p.failHost},
	}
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

func (p *proxySite) followFirstSteps(t *testing.T) {
	proxy := p.Host(1)
	p.createShared(t, "app", "--subnet 10.32.0.0/16")

	var backends []string

	follow(t, "reverse-proxy.md", "Routing by labels",
		func(step *manualStep) { step.run(p.Host(2)) },
		func(step *manualStep) { step.run(proxy) },
		func(step *manualStep) {
			for _, h := range p.Hosts()[1:] {
				backends = append(backends, containerHostname(t, h, strings.TrimSpace(step.run(h))))
			}
		},
		func(step *manualStep) { step.awaitSuccess(p.station, "HOST", proxy.IP().String()) },
	)

	eventually(t, 20*time.Second, func() error { return p.checkBackends(proxy, backends) })

	removeContainers(t, p.Hosts()...)
	p.removeShared(t, "app")
}

func (p *proxySite) rollingUpdate(t *testing.T) {
	file := p.project + ".yml"
	p.copyExample(t, file)

	onEachHost := func(step *manualStep) {
		for _, h := range p.Hosts() {
			step.run(h, "traefik.yml", "/srv/"+file)
		}
	}

	request := func(step *manualStep) {
		for _, h := range p.Hosts() {
			step.awaitSuccess(p.station, "HOST", h.IP().String())
		}
	}

	follow(t, "reverse-proxy.md", "With Compose", onEachHost, request, func(step *manualStep) {
		p.awaitBackends(t, p.Hosts()...)
		defer p.streamRequests(t)()

		for range 2 {
			onEachHost(step)
			p.awaitBackends(t, p.Hosts()...)
		}
	})

	p.awaitHealthy(t)

	for _, h := range p.Hosts() {
		if restarts := docker(t, h, "inspect", "-f", "{{.RestartCount}}", p.project+"-proxy-1"); restarts != "0" {
			t.Errorf("the proxy on %s has restarted %s times", h.Name, restarts)
		}
	}
}

// stopPlugins interrupts the plugin of each host, which has both a reader and a backend, and then upgrades all plugins.
func (p *proxySite) stopPlugins(t *testing.T) {
	const defaultPoll = 30 * time.Second // Caddy's

	backends := p.backendsOn(t, p.Hosts())
	defer p.streamRequests(t)()

	keepsRoutes := func(duration time.Duration) {
		for start := time.Now(); time.Since(start) < duration; {
			for _, h := range p.Hosts() {
				lab.Must(t)("", p.checkBackends(h, backends))
			}
		}
	}

	for i, outage := range pluginOutages {
		h := p.Host(i + 1)
		others := slices.DeleteFunc(p.Hosts(), func(other *lab.Host) bool { return other == h })

		sh(t, h, outage.stop)
		p.awaitMembers(t, len(others), others...)
		keepsRoutes(5 * time.Second)

		if outage.name == "disabled" {
			keepsRoutes(defaultPoll)
		}

		sh(t, h, outage.resume)
		p.awaitHealthy(t)
		p.awaitSubscriptions(t)
		keepsRoutes(3 * time.Second)
	}

	// Each plugin stops just after an event, while its reader lists the containers.
	for _, h := range p.Hosts() {
		docker(t, h, "run", "-d", "--name", "extra", "--network", p.project+"_app", lab.Image, "sleep", "1000")
		lab.Must(t)("", replacePlugin(t.Context(), h, p.ref))
		p.awaitHealthy(t)
		docker(t, h, "rm", "-f", "extra")
		keepsRoutes(3 * time.Second)
	}

	p.awaitSubscriptions(t)
	keepsRoutes(3 * time.Second)
}

// awaitSubscriptions waits until each proxy has connected to its plugin again.
func (p *proxySite) awaitSubscriptions(t *testing.T) {
	for _, h := range p.Hosts() {
		proxy := &box{host: h, name: p.project + "-proxy-1"}

		eventually(t, 2*time.Minute, func() error {
			_, err := h.Exec(t.Context(), "sh", "-c", proxy.inSandbox()+"ss -Htn state established 'dport = 7954' | grep .")
			return err
		})
	}
}

func (p *proxySite) failHost(t *testing.T) {
	survivors := p.Hosts()[1:]
	lab.Must(t)("", p.HostDown(1))

	for _, h := range survivors {
		awaitListed(t, &box{host: h, name: p.project + "-proxy-1"}, slices.Repeat([]string{p.project + "-proxy-1", p.project + "-web-1"}, 2)...)
	}

	p.client.Timeout = 3 * time.Second // A proxy may still wait for the failed backend.
	p.awaitBackends(t, survivors...)
}

// request sends a request to the proxy of a host, and returns the host name of the backend.
func (p *proxySite) request(proxy *lab.Host, method string) (string, error) {
	backend, err := p.requestOnce(proxy, method)

	// Caddy drops the connections that arrive just as it reloads, even without isthmus. An error status still counts.
	if _, isUnanswered := errors.AsType[*url.Error](err); isUnanswered && p.project == "caddy" {
		return p.requestOnce(proxy, method)
	}

	return backend, err
}

func (p *proxySite) requestOnce(proxy *lab.Host, method string) (string, error) {
	var body io.Reader
	if method == http.MethodPost {
		body = strings.NewReader("order=1")
	}

	req, err := http.NewRequest(method, "http://"+proxy.IP().String(), body)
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
		return "", fmt.Errorf("%s on %s: %s", method, proxy.Name, res.Status)
	}

	answer, err := io.ReadAll(res.Body)

	return strings.TrimSpace(string(answer)), err
}

// streamRequests sends requests to all proxies until the result is called. All of them must succeed.
func (p *proxySite) streamRequests(t *testing.T) (stop func()) {
	ctx, cancel := context.WithCancel(t.Context())

	var streams sync.WaitGroup
	for _, h := range p.Hosts() {
		streams.Go(func() { p.stream(ctx, t, h, http.MethodGet) })
		streams.Go(func() { p.stream(ctx, t, h, http.MethodPost) })
	}

	return func() {
		cancel()
		streams.Wait()
	}
}

func (p *proxySite) stream(ctx context.Context, t *testing.T, proxy *lab.Host, method string) {
	answers := map[string]int{}

	for ; ctx.Err() == nil; time.Sleep(30 * time.Millisecond) {
		backend, err := p.request(proxy, method)
		if err != nil {
			t.Errorf("at %s: %v", time.Now().Format(time.StampMilli), err)
			return
		}
		answers[backend]++
	}

	t.Logf("%s requests to %s, by backend: %v", method, proxy.Name, answers)
}

// backendsOn returns the host names of the backends on some hosts.
func (p *proxySite) backendsOn(t *testing.T, hosts []*lab.Host) (names []string) {
	for _, h := range hosts {
		names = append(names, containerHostname(t, h, p.project+"-web-1"))
	}

	return names
}

// checkBackends checks that consecutive requests to a proxy reach exactly the given backends.
func (p *proxySite) checkBackends(proxy *lab.Host, want []string) error {
	const sample = 60 // Caddy chooses at random, and misses one of three backends with a probability below 1e-10.

	answers := map[string]int{}
	for range sample {
		backend, err := p.request(proxy, http.MethodGet)
		if err != nil {
			return err
		}

		answers[backend]++
		time.Sleep(5 * time.Millisecond)
	}

	if !slices.Equal(slices.Sorted(maps.Keys(answers)), slices.Sorted(slices.Values(want))) {
		return fmt.Errorf("the proxy on %s uses the backends %v, want %v", proxy.Name, answers, want)
	}

	return nil
}

// awaitBackends waits until the proxies on some hosts use exactly the backends on those hosts.
func (p *proxySite) awaitBackends(t *testing.T, hosts ...*lab.Host) {
	t.Helper()

	want := p.backendsOn(t, hosts)
	for _, h := range hosts {
		eventually(t, 30*time.Second, func() error { return p.checkBackends(h, want) })
	}
}
