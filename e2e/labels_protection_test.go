//go:build e2e

package e2e

import (
	"context"
	"crypto/sha1"
	"encoding/base64"
	"fmt"
	"io"
	"net/http"
	"path/filepath"
	"strings"
	"sync"
	"testing"
	"time"

	"golang.org/x/crypto/bcrypt"

	"github.com/isthmus-net/isthmus/e2e/lab"
	"github.com/isthmus-net/isthmus/e2e/lab/tree"
	"github.com/isthmus-net/isthmus/internal/labels/api"
)

// TestTraefikProtection checks with Traefik 2 and 3 that differences between hosts never publish what labels protect.
func TestTraefikProtection(t *testing.T) {
	t.Parallel()

	s := &protectedSite{newProxySite(t, newSite(t, lab.Config{Hosts: 3, Engine: selectedEngine(policyEngine)}), "shop"), []int{8002, 8003}}
	s.client.Timeout = 3 * time.Second

	runParts(t, []part{
		{"start", s.start},
		{"password", s.changePassword},
		{"middleware", s.addMiddleware},
		{"constraints", s.keepsConstraints},
		{"equal-names", s.separatesSites},
		{"equal-middlewares", s.keepsPasswordsApart},
		{"settings", s.needsSettings},
		{"forwarded", s.hidesAPI},
		{"failed-host", s.failDefiningHost},
	})
}

// TestUpgradeTraefik checks that running proxies keep their sites and their protection during a rolling upgrade.
func TestUpgradeTraefik(t *testing.T) {
	t.Parallel()

	m := newMixed(t, previousRelease)
	s := &protectedSite{newProxySite(t, m.site, "shop"), []int{8002, 8003}}
	s.start(t)

	defer s.neverServes(t, "shop.test/admin", "shop.test/login", "shop.test/tools")()

	for _, h := range m.Hosts() {
		lab.Must(t)("", replacePlugin(t.Context(), h, m.current))

		// A new site shows that the proxies follow changes again.
		s.awaitSite(t, h.Name+".test/", runSite(t, h, h.Name, h.Name))

		for _, port := range s.ports {
			lab.Must(t)("", s.checkStatus(port, "shop.test/login", "login", http.StatusOK))
			lab.Must(t)("", s.checkStatus(port, "shop.test/tools", "old", http.StatusOK))
			lab.Must(t)("", s.checkStatus(port+10, "raw.test/", "", http.StatusOK))
		}

		s.awaitSite(t, "shop.test/", s.backendsOn(t, s.Hosts())...)
	}
}

// A protectedSite has its proxies on host1, and a replica on each host. With Traefik, host3 also has shared definitions.
type protectedSite struct {
	*proxySite
	ports []int // the proxies' published HTTP ports; each TCP entry point has the number plus 10
}

// Traefik 2 has its settings in flags, and Traefik 3 in a file with a byte-order mark behind a symbolic link.
const proxiesFile = `name: proxies
services:
  two:
    image: traefik:2
    command:
      - --global.checkNewVersion=false
      - --entryPoints.http.address=:80
      - --entryPoints.raw.address=:81
      - --providers.providersThrottleDuration=100ms
      - --providers.docker.endpoint=tcp://127.0.0.12:7954
      - --providers.docker.exposedByDefault=false
      - --providers.docker.constraints=!Label("zone", "internal")
    ports: ["8002:80", "8012:81"]
    networks: {app: {aliases: [proxy]}}
  three:
    image: traefik:3
    volumes: ["/srv/traefik:/etc/traefik:ro"]
    ports: ["8003:80", "8013:81"]
    networks: {app: {aliases: [proxy]}}
networks:
  app: {external: true}
`

const traefikFile = "\ufeff" + `global: {checkNewVersion: false}
entryPoints:
  http: {address: ":80"}
  raw: {address: ":81"}
providers:
  providersThrottleDuration: 100ms
  docker:
    endpoint: tcp://127.0.0.12:7954
    exposedByDefault: false
    constraints: '!Label("zone", "internal")'
`

// In each pair of routers, the public one would take the requests of the protected one.
const shopFile = `name: shop
services:
  web:
    image: nginx:alpine
    networks: [app]
    labels:
      traefik.enable: "true"
      traefik.http.routers.public.rule: Host("shop.test")
      traefik.http.routers.admin.rule: Host("shop.test") && PathPrefix("/admin")
      traefik.http.routers.admin.middlewares: password${MORE:+,$MORE}
      traefik.http.routers.staff.rule: Host("staff.test")
      traefik.http.routers.staff.middlewares: ${MORE:+password}
      traefik.http.routers.login.rule: Host("shop.test") && PathPrefix("/login")
      traefik.http.routers.login.middlewares: secured
      traefik.http.routers.tools.rule: Host("shop.test") && PathPrefix("/tools")
      traefik.http.routers.tools.middlewares: pages,password
      traefik.http.routers.tools.service: tools
      traefik.http.middlewares.password.basicauth.users: ${USERS}
      traefik.http.middlewares.compress.compress: "true"
      traefik.http.middlewares.secured.chain.middlewares: login@docker
      traefik.http.middlewares.pages.errors.status: "404"
      traefik.http.middlewares.pages.errors.service: tools
      traefik.tcp.routers.public.entrypoints: raw
      traefik.tcp.routers.public.rule: HostSNI("*")
      traefik.tcp.routers.public.priority: "1"
      traefik.tcp.routers.office.entrypoints: raw
      traefik.tcp.routers.office.rule: ClientIP("0.0.0.0/0")
      traefik.tcp.routers.office.middlewares: office
  login:
    image: nginx:alpine
    networks: [app]
    labels:
      traefik.enable: "true"
      traefik.http.middlewares.login.basicauth.users: ${USERS}
      traefik.http.services.tools.loadbalancer.server.port: "80"
      traefik.tcp.middlewares.office.inflightconn.amount: "100"
networks:
  app: {external: true}
`

func htpasswd(password string) string {
	hash := sha1.Sum([]byte(password))

	return "admin:{SHA}" + base64.StdEncoding.EncodeToString(hash[:])
}

func deployShop(t *testing.T, h *lab.Host, service, password, more string) {
	sh(t, h, fmt.Sprintf("USERS='%s' MORE=%s docker compose -f /srv/shop.yml up -d --wait %s", htpasswd(password), more, service))
}

func (s *protectedSite) start(t *testing.T) {
	h := s.Host(1)

	for image, find := range map[string]func(context.Context) (string, error){"traefik:2": tree.Traefik2, "traefik:3": tree.Traefik} {
		program := lab.Must(t)(find(t.Context()))
		commitImage(t, h, image, programFiles(t, program), fmt.Sprintf("ENTRYPOINT [%q]", filepath.Base(program)))
	}

	lab.Must(t)("", s.InstallCompose(t.Context()))
	s.createShared(t, "app", "--subnet 10.48.0.0/24 -o labels.proxy=traefik")

	for _, h := range s.Hosts() {
		buildNginx(t, h)
		lab.Must(t)("", h.WriteFile("/srv/shop.yml", shopFile, 0o644))
		deployShop(t, h, "web", "old", "")
	}

	deployShop(t, s.Host(3), "login", "login", "")

	lab.Must(t)("", h.WriteFile("/srv/proxies.yml", proxiesFile, 0o644))
	lab.Must(t)("", h.WriteFile("/srv/traefik/current", traefikFile, 0o644))
	sh(t, h, "ln -s current /srv/traefik/traefik.yml; docker compose -f /srv/proxies.yml up -d --wait")

	s.awaitSite(t, "shop.test/", s.backendsOn(t, s.Hosts())...)
	s.awaitStatus(t, "shop.test/admin", "old", http.StatusOK)
	s.awaitStatus(t, "shop.test/login", "login", http.StatusOK)
	s.awaitStatus(t, "shop.test/tools", "old", http.StatusOK)
	s.awaitStatus(t, "staff.test/", "", http.StatusOK)

	for _, port := range s.ports {
		eventually(t, 20*time.Second, func() error { return s.checkStatus(port+10, "raw.test/", "", http.StatusOK) })
	}
}

// get requests a target such as "shop.test/admin" from a port of host1.
func (s *protectedSite) get(port int, target, password string) (status int, body string, err error) {
	host, path, _ := strings.Cut(target, "/")

	req, err := http.NewRequest(http.MethodGet, fmt.Sprintf("http://%s:%d/%s", s.Host(1).IP(), port, path), nil)
	if err != nil {
		return 0, "", err
	}

	req.Host = host
	if password != "" {
		req.SetBasicAuth("admin", password)
	}

	res, err := s.client.Do(req)
	if err != nil {
		return 0, "", err
	}
	defer res.Body.Close()

	text, err := io.ReadAll(res.Body)

	return res.StatusCode, strings.TrimSpace(string(text)), err
}

func (s *protectedSite) checkStatus(port int, target, password string, want int) error {
	if status, _, err := s.get(port, target, password); status != want {
		return fmt.Errorf("%s on port %d with password %q has status %d, want %d: %v", target, port, password, status, want, err)
	}

	return nil
}

func (s *protectedSite) awaitStatus(t *testing.T, target, password string, want int) {
	t.Helper()

	for _, port := range s.ports {
		eventually(t, time.Minute, func() error { return s.checkStatus(port, target, password, want) })
	}
}

// awaitSite waits until consecutive requests reach exactly the given backends. Traefik uses each once per round, in a changing order.
func (s *protectedSite) awaitSite(t *testing.T, target string, backends ...string) {
	t.Helper()

	want := map[string]bool{}
	for _, backend := range backends {
		want[backend] = true
	}

	for _, port := range s.ports {
		eventually(t, time.Minute, func() error {
			got := map[string]bool{}
			for range 9 {
				_, body, _ := s.get(port, target, "")
				got[body] = true
			}

			if fmt.Sprint(got) != fmt.Sprint(want) {
				return fmt.Errorf("%s on port %d answers %v, want %v", target, port, got, want)
			}

			return nil
		})
	}
}

// neverServes sends anonymous requests until the result is called. None of them may succeed.
func (s *protectedSite) neverServes(t *testing.T, targets ...string) (stop func()) {
	ctx, cancel := context.WithCancel(t.Context())

	var streams sync.WaitGroup
	for _, port := range s.ports {
		for _, target := range targets {
			streams.Go(func() {
				statuses := map[int]int{}
				for ; ctx.Err() == nil; time.Sleep(20 * time.Millisecond) {
					status, _, _ := s.get(port, target, "")
					statuses[status]++
				}

				t.Logf("anonymous requests for %s on port %d, by status: %v", target, port, statuses)
				if statuses[http.StatusOK] > 0 || len(statuses) == 0 {
					t.Errorf("%s on port %d is not protected", target, port)
				}
			})
		}
	}

	return func() {
		cancel()
		streams.Wait()
	}
}

// roll updates one host after another. Each step must move the site to the updated replicas.
func (s *protectedSite) roll(t *testing.T, password, more string, check func()) {
	for i, h := range s.Hosts() {
		deployShop(t, h, "web", password, more)
		check()
		s.awaitSite(t, "shop.test/", s.backendsOn(t, s.Hosts()[:i+1])...)
		s.awaitStatus(t, "shop.test/admin", password, http.StatusOK)

		if i == 0 {
			awaitPrints(t, h, "isthmus status", "does not see shop-web-1 on host2, shop-web-1 on host3", "status=0")
		}
	}
}

func (s *protectedSite) changePassword(t *testing.T) {
	defer s.neverServes(t, "shop.test/admin")()

	s.roll(t, "new", "", func() { s.awaitStatus(t, "shop.test/admin", "old", http.StatusUnauthorized) })
}

// addMiddleware extends a protected router, and protects a router that was public.
func (s *protectedSite) addMiddleware(t *testing.T) {
	defer s.neverServes(t, "shop.test/admin")()

	s.roll(t, "new", "compress", func() { s.awaitStatus(t, "staff.test/", "", http.StatusUnauthorized) })
	s.awaitStatus(t, "staff.test/", "new", http.StatusOK)
}

// runSite starts a container with a router for NAME.test, and returns its host name.
func runSite(t *testing.T, h *lab.Host, container, site string, labels ...string) string {
	args := []string{"run", "-d", "--name", container, "--network", "app", "-l", "traefik.enable=true"}
	for _, label := range append(labels, fmt.Sprintf("traefik.http.routers.%s.rule=Host(`%[1]s.test`)", site)) {
		args = append(args, "-l", label)
	}

	docker(t, h, append(args, "nginx:alpine")...)

	return containerHostname(t, h, container)
}

func (s *protectedSite) keepsConstraints(t *testing.T) {
	defer s.neverServes(t, "private.test/")()

	runSite(t, s.Host(2), "private", "private", "zone=internal")
	s.awaitSite(t, "open.test/", runSite(t, s.Host(2), "open", "open", "zone=public"))

	awaitPrints(t, s.Host(1), "isthmus status", "proxies-two-1 does not see private on host2", "proxies-three-1 does not see private on host2",
		"labels.proxy=traefik,zone", "status=0")

	updateNetwork(t, s.Host(1), "app labels.proxy=traefik,zone")
	awaitPrints(t, s.Host(1), "isthmus status | grep -c Reader", "0\nstatus=1")
}

func (s *protectedSite) separatesSites(t *testing.T) {
	backends := map[string]string{}

	for i, site := range []string{"blog", "wiki"} {
		tcp := "traefik.tcp.routers." + site
		backends[site] = runSite(t, s.Host(i+1), "site", site, tcp+".rule=HostSNI(`"+site+".test`)", tcp+".tls=true", tcp+".entrypoints=http")
	}

	for site, backend := range backends {
		s.awaitSite(t, site+".test/", backend)
	}
}

// keepsPasswordsApart starts a site with its own middleware of the name that another site refers to.
func (s *protectedSite) keepsPasswordsApart(t *testing.T) {
	defer s.neverServes(t, "shop.test/login")()

	runSite(t, s.Host(2), "third", "third", "traefik.http.middlewares.login.basicauth.users="+htpasswd("third"))
	s.awaitStatus(t, "shop.test/login", "third", http.StatusBadGateway)

	docker(t, s.Host(2), "rm", "-f", "third")
	s.awaitStatus(t, "shop.test/login", "login", http.StatusOK)
}

// needsSettings runs Traefik in the namespace of the reader, first with settings that a script hides.
func (s *protectedSite) needsSettings(t *testing.T) {
	const (
		flags      = "--global.checkNewVersion=false --entryPoints.http.address=:8000 --entryPoints.raw.address=:8001 --providers.docker.endpoint=tcp://" + api.Address
		constraint = `--providers.docker.constraints=!Label("tier","internal")`
	)

	h := s.Host(1)
	owner := run(t, h, "owner", "app", "--network-alias", "proxy")
	start := []string{"run", "-d", "--name", "guest", "--network", "container:owner", "-v", "/srv/start.sh:/start.sh", "--entrypoint", "/start.sh"}
	get := owner.inSandbox() + "curl -s -o /dev/null -w '%{http_code}' http://127.0.0.1:8000 -H Host:"

	runSite(t, s.Host(2), "intranet", "intranet", "tier=internal")
	lab.Must(t)("", h.WriteFile("/srv/start.sh", "#!/bin/sh\nexec traefik "+flags+" '"+constraint+"'\n", 0o755))

	docker(t, h, append(start, "traefik:3")...)
	awaitPrints(t, h, "docker logs guest", "isthmus cannot read the settings of Traefik")
	awaitPrints(t, h, "isthmus status", "Traefik in owner gets no list", "status=1")
	awaitPrints(t, h, get+"intranet.test", "404")

	docker(t, h, "rm", "-f", "guest")
	docker(t, h, append(start, "-e", "SETTINGS="+flags+" "+constraint, "traefik:3")...)
	awaitPrints(t, h, get+"open.test", "200")
	awaitPrints(t, h, get+"intranet.test", "404")
	awaitPrints(t, h, "isthmus status", "Reader owner does not see intranet on host2", "status=0")

	docker(t, h, "rm", "-f", "guest", "owner")
}

func (s *protectedSite) hidesAPI(t *testing.T) {
	defer s.neverServes(t, "mirror.test/containers/json")()

	runSite(t, s.Host(2), "mirror", "mirror", "traefik.http.services.mirror.loadbalancer.server.url=http://"+api.Address)
	awaitPrints(t, s.Host(1), "isthmus status", "does not see mirror on host2")
	s.awaitSite(t, "later.test/", runSite(t, s.Host(2), "later", "later"))

	reader := &box{host: s.Host(1), name: "proxies-three-1"}
	awaitPrints(t, s.Host(1), reader.inSandbox()+"curl -sH 'X-Forwarded-For: 10.99.0.90' "+api.Address+"/containers/json", "a proxy has forwarded")
}

// failDefiningHost stops the host that has a shared middleware, a shared service, and the only router that protects /billing.
func (s *protectedSite) failDefiningHost(t *testing.T) {
	const router = "traefik.http.routers.billing"

	docker(t, s.Host(3), "run", "-d", "--name", "billing", "--restart", "always", "--network", "app", "-l", "traefik.enable=true",
		"-l", router+".rule=Host(`shop.test`) && PathPrefix(`/billing`)", "-l", router+".middlewares=login", "nginx:alpine")
	s.awaitStatus(t, "shop.test/billing", "", http.StatusUnauthorized)

	stop := s.neverServes(t, "shop.test/admin", "shop.test/login", "shop.test/tools", "shop.test/billing")
	defer stop()

	isGuarded := func() {
		awaitPrints(t, s.Host(1), "isthmus status", "keeps the guards and middlewares of billing on host3")
		s.awaitSite(t, "shop.test/", s.backendsOn(t, s.Hosts()[:2])...)
		s.awaitStatus(t, "shop.test/billing", "", http.StatusBadGateway)
		s.awaitStatus(t, "shop.test/tools", "", http.StatusBadGateway)
		s.awaitStatus(t, "shop.test/login", "login", http.StatusOK)
		s.awaitStatus(t, "shop.test/admin", "new", http.StatusOK)
	}

	lab.Must(t)("", s.HostDown(3))
	isGuarded()

	for _, port := range s.ports {
		lab.Must(t)("", s.checkStatus(port+10, "raw.test/", "", http.StatusOK))
	}

	// A new site shows that the proxies have a list from the restarted plugin.
	lab.Must(t)("", replacePlugin(t.Context(), s.Host(1), s.ref))
	s.awaitSite(t, "restarted.test/", runSite(t, s.Host(2), "restarted", "restarted"))
	isGuarded()

	lab.Must(t)("", s.HostUp(3))
	s.awaitStatus(t, "shop.test/billing", "login", http.StatusOK)

	lab.Must(t)("", s.HostDown(3))
	isGuarded()
	stop()

	sh(t, s.Host(1), "isthmus node rm host3")
	s.awaitStatus(t, "shop.test/billing", "", http.StatusOK)
}

// TestCaddyProtection starts a replica whose matcher and password differ from those of the running replica. Then the host
// with a snippet and a protected path fails.
func TestCaddyProtection(t *testing.T) {
	t.Parallel()

	program := lab.Must(t)(tree.Caddy(t.Context()))

	s := &protectedSite{newProxySite(t, newSite(t, lab.Config{Hosts: 2, Engine: policyEngine}), "shop"), []int{80}}
	s.buildImages(t, "caddy", program, `ENTRYPOINT ["caddy", "docker-proxy", "--docker-sockets=tcp://`+api.Address+`"]`)
	s.createShared(t, "app", "--subnet 10.48.0.0/24 -o labels.proxy=caddy")

	deploy := func(h *lab.Host, matcher, password string) {
		hash, err := bcrypt.GenerateFromPassword([]byte(password), bcrypt.MinCost)

		docker(t, h, "run", "-d", "--name", "web", "--network", "app", "-l", "caddy=http://shop.test", "-l", "caddy.reverse_proxy={{upstreams 80}}",
			"-l", "caddy.@admin."+matcher, "-l", "caddy.basic_auth=@admin", "-l", "caddy.basic_auth.admin="+lab.Must(t)(string(hash), err), "nginx:alpine")
	}

	deploy(s.Host(1), "path=/admin*", "old")
	docker(t, s.Host(1), "run", "-d", "--name", "proxy", "--network", "app", "-p", "80:80", "caddy")
	s.awaitSite(t, "shop.test/", containerHostname(t, s.Host(1), "web"))

	defer s.neverServes(t, "shop.test/admin")()

	deploy(s.Host(2), "path_regexp=^/(admin|staff)", "new")
	s.awaitStatus(t, "shop.test/staff", "", http.StatusUnauthorized)
	s.awaitStatus(t, "shop.test/admin", "new", http.StatusOK)
	s.awaitSite(t, "shop.test/", containerHostname(t, s.Host(2), "web"))
	awaitPrints(t, s.Host(1), "isthmus status", "does not see web on host1", "status=0")

	start := func(h *lab.Host, name string, labels ...string) {
		sh(t, h, fmt.Sprintf("docker run -d --name %s --network app -l '%s' nginx:alpine", name, strings.Join(labels, "' -l '")))
	}

	hash, err := bcrypt.GenerateFromPassword([]byte("wiki"), bcrypt.MinCost)
	user := "admin=" + lab.Must(t)(string(hash), err)

	start(s.Host(2), "snippet", "caddy=(auth)", "caddy.basic_auth."+user)
	start(s.Host(2), "billing", "caddy=http://blog.test", "caddy.handle=/billing*", "caddy.handle.basic_auth."+user,
		"caddy.handle.reverse_proxy=", "caddy.handle.reverse_proxy.to={{upstreams 80}}")
	start(s.Host(1), "wiki", "caddy=http://wiki.test", "caddy.import=auth", "caddy.reverse_proxy={{upstreams 80}}")
	start(s.Host(1), "blog", "caddy=http://blog.test", "caddy.reverse_proxy={{upstreams 80}}")

	s.awaitSite(t, "blog.test/", containerHostname(t, s.Host(1), "blog"))
	s.awaitStatus(t, "blog.test/billing", "wiki", http.StatusOK)
	s.awaitStatus(t, "wiki.test/", "", http.StatusUnauthorized)

	defer s.neverServes(t, "wiki.test/", "blog.test/billing", "shop.test/staff")()

	start(s.Host(1), "third", "caddy=(auth)", "caddy.basic_auth.other"+strings.TrimPrefix(user, "admin"))
	s.awaitStatus(t, "wiki.test/", "wiki", http.StatusUnauthorized)
	awaitPrints(t, s.Host(1), "isthmus status", "import a snippet of snippet on host2, third on host1")
	docker(t, s.Host(1), "rm", "-f", "third")

	lab.Must(t)("", s.HostDown(2))
	s.awaitStatus(t, "blog.test/billing", "wiki", http.StatusServiceUnavailable)
	s.awaitStatus(t, "wiki.test/", "wiki", http.StatusOK)
	s.awaitSite(t, "blog.test/", containerHostname(t, s.Host(1), "blog"))
}
