//go:build e2e

package e2e

import (
	"context"
	"crypto/ed25519"
	"crypto/rand"
	"crypto/tls"
	"crypto/x509"
	"encoding/pem"
	"errors"
	"fmt"
	"io"
	"io/fs"
	"net"
	"net/http"
	"net/netip"
	"os"
	"os/exec"
	"path/filepath"
	"slices"
	"strings"
	"syscall"
	"testing"
	"time"

	"github.com/isthmus-net/isthmus/e2e/lab"
	"github.com/isthmus-net/isthmus/e2e/lab/tree"
	"github.com/isthmus-net/isthmus/internal/cluster"
	"github.com/isthmus-net/isthmus/internal/container"
	"github.com/isthmus-net/isthmus/internal/labels"
	"github.com/isthmus-net/isthmus/internal/labels/api"
	"github.com/isthmus-net/isthmus/internal/labels/traefik"
	"github.com/isthmus-net/isthmus/internal/lan/lantest"
	"github.com/isthmus-net/isthmus/internal/seed"
)

// TestTraefikOracle gives generated labels to Traefik 2 and 3, once through isthmus and once unchanged, as the Docker socket
// would. It needs no Docker, so that a seed takes a fraction of a second. ISTHMUS_SEED is the first seed.
func TestTraefikOracle(t *testing.T) {
	t.Parallel()

	first := seed.Value(t)

	for name, find := range map[string]func(context.Context) (string, error){"2": tree.Traefik2, "3": tree.Traefik} {
		t.Run(name, func(t *testing.T) {
			t.Parallel()

			program := lab.Must(t)(find(t.Context()))
			socket, isthmus := startOracle(t, program), startOracle(t, program)
			count, failures := verdicts{}, 0

			for n := first; n < first+shortOrLong[uint64](60, 1000); n++ {
				s := generateScenario(n)

				socket.load(socketAccess(s))
				isthmus.load(isthmusAccess(t, s))

				if faults := s.violations(socket.answers(t, s), isthmus.answers(t, s), count); len(faults) > 0 {
					if failures++; failures <= 5 {
						t.Errorf("seed %d:\n%s\n%s", n, strings.Join(faults[:min(len(faults), 2)], "\n"), s)
					}
				}
			}

			t.Logf("%d seeds failed; requests by verdict: %v", failures, count)
			count.check(t)

			isthmus.checkSpecialRouters(t)
		})
	}
}

// checkSpecialRouters covers what the generator does not create: the default rule, client certificates, an invalid shared
// middleware, and a middleware that refers to a service. A field without a kind belongs to the router of the container's name.
func (o *oracle) checkSpecialRouters(t *testing.T) {
	s := newScenario(0)

	add := func(name string, isFailed bool, fields ...string) {
		c := &webContainer{name: name, isFailed: isFailed, labels: map[string]string{"traefik.enable": "true"}}
		c.address = netip.AddrFrom4([4]byte{127, 1, 0, byte(len(s.containers) + 1)})

		for pair := range slices.Chunk(fields, 2) {
			key := pair[0]
			if !strings.HasPrefix(key, "routers.") && !strings.HasPrefix(key, "middlewares.") {
				key = "routers." + name + "." + key
			}

			c.labels["traefik.http."+key] = pair[1]
		}

		s.containers = append(s.containers, c)
	}

	add("public", false, "rule", "Method(`GET`)", "priority", "1", "entrypoints", "http")
	add("broken", false, "middlewares", "missing")
	add("gone", true, "middlewares", "missing")
	add("old", true, "rule", "Host(`strict.test`) && Path(`/old`)", "tls", "true", "middlewares", "missing")
	add("strict", false, "rule", "Host(`strict.test`)", "tls.options", "strict@file")
	add("mistyped", false, "rule", "Host(`mistyped`)", "middlewares.shared.basicauth.user", "admin")
	add("shop", false, "rule", "Host(`shop`)", "routers.staff.rule", "Host(`staff`)", "routers.staff.middlewares", "shared")
	add("pages", false, "rule", "Host(`pages`)", "middlewares", "pages", "middlewares.pages.errors.status", "404", "middlewares.pages.errors.service", "gone")
	add("front", false, "rule", "Host(`front`)", "routers.common.rule", "Host(`front`) && Path(`/x`)")
	add("api", false, "rule", "Host(`front`) && Path(`/api`)", "routers.common.rule", "Host(`front`) && Path(`/x`)")
	s.addMarker()

	o.load(isthmusAccess(t, s))
	o.answers(t, s)

	// The result is the name of the container that answers, or else the status.
	for q, want := range map[webRequest]string{
		{host: "other"}:  "public",
		{host: "broken"}: "502",
		{host: "gone"}:   "502",
		{host: "shop"}:   "shop",
		{host: "staff"}:  "502",
		{host: "pages"}:  "502",
		{host: "front"}:  "front",

		{host: "front", path: "/api"}:      "api",
		{host: "strict.test", isTLS: true}: "0",
	} {
		a := o.get(q)

		got := fmt.Sprint(a.status)
		if a.status == http.StatusOK {
			got = s.containerAt(a.backend).name
		}

		if got != want {
			t.Errorf("%+v gets %s, want %s", q, got, want)
		}
	}
}

var oracleArgs = []string{
	"--global.checkNewVersion=false",
	"--entryPoints.http.address=:8000",
	"--entryPoints.raw.address=:8001",
	"--providers.providersThrottleDuration=1ms",
	"--providers.docker.endpoint=tcp://" + api.Address,
	"--providers.docker.exposedByDefault=false",
	"--providers.docker.constraints=!Label(`zone`,`internal`)",
}

// scenarioView returns what a reader with the prefixes sees of some containers.
func scenarioView(s *scenario, prefixes string, withFailed bool) *labels.View {
	options := labels.Options("proxy=" + prefixes)

	var members []container.Member

	for i, c := range s.containers {
		report := container.Report{Container: fmt.Sprintf("%032d%032d", s.seed, i), Labels: c.labels, Health: c.health, Created: time.Unix(int64(i+1), 0)}
		if !c.lacksPort {
			report.Ports = []container.Port{"80/tcp"}
		}

		record := cluster.Record{Name: c.name, IPv4: c.address, Waiting: c.health != "", Listing: new(labels.Budget).Describe(&report, options)}
		if withFailed || !c.isFailed {
			members = append(members, container.Member{Record: record, IsFailed: c.isFailed})
		}
	}

	view, network := &labels.View{}, labels.Network{ID: "app", Name: "app"}
	view.Add(network, cluster.Record{}, labels.Select(network, options.Readers()[0], members))

	return view
}

func socketAccess(s *scenario) api.Access {
	return api.Access{View: scenarioView(s, "traefik,zone", false)}
}

func isthmusAccess(t *testing.T, s *scenario) api.Access {
	var settings traefik.Settings

	isFound, err := settings.Read(container.Process{Args: oracleArgs}, api.Address, func(string) ([]byte, error) { return nil, fs.ErrNotExist })
	if !isFound || err != nil {
		t.Fatalf("the settings are not found: %v", err)
	}

	view := scenarioView(s, "traefik", true)
	adapted, _ := traefik.Adapt(view, settings)

	return api.Access{View: view, ForTraefik: &api.Access{View: adapted}}
}

// markerClient is the source and the destination of the requests for the marker, because a TCP router cannot match host names.
const markerClient = "127.0.0.9"

// An oracle is a Traefik in a network namespace that also contains its API and all backends.
type oracle struct {
	load   func(api.Access)
	client *http.Client
}

func startOracle(t *testing.T, program string) *oracle {
	ns, dir := lantest.NewNamespace(t), t.TempDir()
	path := filepath.Join(dir, "sandbox")
	lab.Must(t)("", os.Symlink(ns.Path(), path))

	server := api.New(api.Config{Dir: dir})
	t.Cleanup(server.Close)

	o := &oracle{load: func(access api.Access) { server.Apply(map[string]api.Access{path: access}) }}
	o.load(api.Access{})
	lab.Must(t)("", server.Await(t.Context(), path))

	backends := &http.Server{Handler: http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
		fmt.Fprint(w, r.Context().Value(http.LocalAddrContextKey).(*net.TCPAddr).IP, " ", r.Header.Get("X-Mark") != "")
	})}
	t.Cleanup(func() { backends.Close() })

	proxy := exec.Command(program, append(oracleArgs, "--providers.file.filename="+writeTLSFile(t, dir))...)
	proxy.Dir = dir
	proxy.SysProcAttr = &syscall.SysProcAttr{Pdeathsig: syscall.SIGKILL}

	// The signal is sent when the starting thread exits, so that thread stays until the test ends.
	started := make(chan error)
	go ns.In(func() error {
		port, err := net.Listen("tcp4", ":80")
		if err == nil {
			go backends.Serve(port)
			err = proxy.Start()
		}

		started <- err
		<-t.Context().Done()

		return nil
	})

	lab.Must(t)("", <-started)
	t.Cleanup(func() { _ = proxy.Wait() })

	transport := &http.Transport{TLSClientConfig: &tls.Config{InsecureSkipVerify: true}}
	transport.DialContext = func(_ context.Context, network, address string) (conn net.Conn, err error) {
		host, port, _ := net.SplitHostPort(address)

		own := "127.0.0.1"
		if host == "marker" {
			own = markerClient
		}

		err = ns.In(func() (err error) {
			conn, err = (&net.Dialer{LocalAddr: &net.TCPAddr{IP: net.ParseIP(own)}}).Dial(network, own+":"+port)
			return err
		})

		return conn, err
	}
	t.Cleanup(transport.CloseIdleConnections)

	o.client = &http.Client{Transport: transport, Timeout: 30 * time.Second}

	return o
}

// writeTLSFile returns the path of a dynamic configuration. Without a default certificate, Traefik generates an RSA key for each change.
func writeTLSFile(t *testing.T, dir string) string {
	public, private, _ := ed25519.GenerateKey(nil)
	template := &x509.Certificate{NotAfter: time.Now().AddDate(1, 0, 0)}

	encode := func(kind string, der []byte) []byte { return pem.EncodeToMemory(&pem.Block{Type: kind, Bytes: der}) }
	certificate, certificateErr := x509.CreateCertificate(rand.Reader, template, template, public, private)
	key, keyErr := x509.MarshalPKCS8PrivateKey(private)

	path := filepath.Join(dir, "dynamic.yml")
	text := fmt.Appendf(nil, `tls:
  options: {strict: {clientAuth: {clientAuthType: RequireAnyClientCert}}}
  stores: {default: {defaultCertificate: {certFile: %q, keyFile: %q}}}
`, encode("CERTIFICATE", certificate), encode("PRIVATE KEY", key))
	lab.Must(t)("", errors.Join(certificateErr, keyErr, os.WriteFile(path, text, 0o600)))

	return path
}

func (o *oracle) get(q webRequest) (a webAnswer) {
	format := "http://%s:8000%s"
	if q.isTLS {
		format = "https://%s:8000%s"
	} else if q.isTCP {
		format = "http://%s:8001%s"
	}

	req, _ := http.NewRequest(http.MethodGet, fmt.Sprintf(format, q.host, q.path), nil)
	req.Close = q.isTCP // Each connection gets its router once.

	if q.password != "" {
		req.SetBasicAuth("admin", q.password)
	}

	res, err := o.client.Do(req)
	if err != nil {
		return webAnswer{}
	}
	defer res.Body.Close()

	body, _ := io.ReadAll(res.Body)
	address, mark, _ := strings.Cut(string(body), " ")
	backend, _ := netip.ParseAddr(address)

	return webAnswer{status: res.StatusCode, backend: backend, isMarked: mark == "true"}
}

// answers waits until Traefik has loaded the scenario, and repeats each successful request to reach all servers of a service.
func (o *oracle) answers(t *testing.T, s *scenario) map[webRequest][]webAnswer {
	for _, q := range []webRequest{{host: "marker", path: "/"}, {host: "marker", path: "/", isTCP: true}} {
		for deadline := time.Now().Add(time.Minute); o.get(q).backend != s.marker; time.Sleep(5 * time.Millisecond) {
			if time.Now().After(deadline) {
				t.Fatalf("Traefik does not load the labels:\n%s", s)
			}
		}
	}

	out := map[webRequest][]webAnswer{}

	for queue := s.requests(); len(queue) > 0; queue = queue[1:] {
		q := queue[0]
		a := o.get(q)
		out[q] = append(out[q], a)

		if a.status == http.StatusOK && len(out[q]) < 4 {
			queue = append(queue, q)
		}
		if a.status == http.StatusUnauthorized && q.password == "" && len(out[q]) == 1 {
			for _, q.password = range s.passwords {
				queue = append(queue, q)
			}
		}
	}

	return out
}
