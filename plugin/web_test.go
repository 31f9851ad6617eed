package plugin

import (
	"bufio"
	"context"
	"fmt"
	"io"
	"net"
	"net/http"
	"net/http/httptest"
	"net/netip"
	"os"
	"strings"
	"syscall"
	"testing"
	"time"

	"github.com/prometheus/client_golang/prometheus/testutil/promlint"

	"github.com/isthmus-net/isthmus/driver/kernel"
	"github.com/isthmus-net/isthmus/internal/problem"
)

// scrape fetches the metrics as Prometheus does. It returns "" if the server is unreachable.
func scrape(t *testing.T, client *http.Client, url string) string {
	t.Helper()
	resp, err := client.Get(url)
	if err != nil {
		return ""
	}
	defer resp.Body.Close()
	b, err := io.ReadAll(resp.Body)
	if err != nil || resp.StatusCode != http.StatusOK {
		t.Errorf("%s: status %d, %v: %s", url, resp.StatusCode, err, b)
	}
	return string(b)
}

// TestMetrics checks that the plugin socket and the METRICS address serve the same metrics, and that the latter works
// without an instance. If another program holds the port, status reports a problem until the port is free, and Docker
// is unaffected.
func TestMetrics(t *testing.T) {
	t.Parallel()
	h := newHosts(t, 1, "a secret of the cluster")[0]
	other, err := net.Listen("tcp", "127.0.0.1:0")
	if err != nil {
		t.Fatal(err)
	}
	defer other.Close()
	h.cfg.Metrics = netip.MustParseAddrPort(other.Addr().String())
	h.kernel.Fail(-1, "underlay", fmt.Errorf("network is unreachable"))
	h.start()
	h.awaitSocket()
	taken := func(problems []problem.Problem) bool {
		p, found := problem.Find(problems, problem.PagePort)
		return found && p.Run == fmt.Sprintf("ss -ltnp sport = :%d", h.cfg.Metrics.Port())
	}
	h.await("says that the port is taken, and that there is no network", func() bool { p := h.status().Problems; return len(p) == 2 && taken(p) })
	other.Close()
	web := "http://" + other.Addr().String() + "/metrics"
	client := &http.Client{Transport: &http.Transport{DisableKeepAlives: true}}
	h.await("serves without an instance", func() bool {
		return strings.Contains(scrape(t, client, web), "\nisthmus_ready 0\n") && !taken(h.status().Problems)
	})

	h.kernel.ClearFaults()
	h.awaitUp()
	h.createNetwork(id64("01"), "10.32.0.0/24")
	p := h.call("IpamDriver.RequestPool", map[string]any{"AddressSpace": "isthmus", "Pool": "10.32.0.0/24"})["PoolID"].(string)
	h.startContainer(id64("01"), p, id64("e1"))
	h.await("is well", func() bool { return len(h.status().Problems) == 0 })
	for _, way := range []struct {
		client *http.Client
		url    string
	}{{client, web}, {&h.socket, "http://plugin/metrics"}} {
		text := scrape(t, way.client, way.url)
		for _, line := range []string{
			`isthmus_ready 1`, `isthmus_problems{level="fault"} 0`, `isthmus_members{state="alive"} 1`, `isthmus_registry_age_seconds 0`, `isthmus_endpoints 1`,
			`isthmus_addresses_used{network="10.32.0.0/24"} 1`, `isthmus_docker_call_duration_seconds_count{method="NetworkDriver.Join"} 1`,
			`isthmus_docker_call_errors_total{method="NetworkDriver.Join"} 0`, `isthmus_repairs_total{cause="deleted",object="link"} 0`,
		} {
			if !strings.Contains(text, "\n"+line+"\n") {
				t.Errorf("%s has no %s:\n%s", way.url, line, text)
			}
		}
		if found, err := promlint.New(strings.NewReader(text)).Lint(); err != nil || len(found) > 0 {
			t.Errorf("%s is against the conventions: %v, %v", way.url, found, err)
		}
	}

	h.kernel.Delete(kernel.Key{Type: "link", Dev: h.status().Networks[0].Device})
	h.await("counts a repair", func() bool {
		return strings.Contains(scrape(t, client, web), "\nisthmus_repairs_total{cause=\"deleted\",object=\"link\"} 1\n")
	})
}

// TestWebLimits checks that the server allows only GET and HEAD, and immediately rejects requests beyond its limit.
func TestWebLimits(t *testing.T) {
	w := newWeb(netip.AddrPort{}, "host1", quiet())
	begun, end := make(chan struct{}), make(chan struct{})
	w.mux.HandleFunc("/", func(http.ResponseWriter, *http.Request) { begun <- struct{}{}; <-end })
	w.mux.HandleFunc("/metrics", func(http.ResponseWriter, *http.Request) {})
	ask := func(method, path string) int {
		to := httptest.NewRecorder()
		w.ServeHTTP(to, httptest.NewRequestWithContext(context.Background(), method, path, nil))
		return to.Code
	}
	for method, want := range map[string]int{"GET": 200, "HEAD": 200, "POST": 405, "PUT": 405, "DELETE": 405, "OPTIONS": 405} {
		if got := ask(method, "/metrics"); got != want {
			t.Errorf("%s: status %d, want %d", method, got, want)
		}
	}
	for range maxWebRequests {
		go ask("GET", "/")
		<-begun
	}
	if got := ask("GET", "/metrics"); got != http.StatusServiceUnavailable {
		t.Errorf("request %d at a time: status %d", maxWebRequests+1, got)
	}
	close(end)
}

// TestWebAddress checks that a listen address that the host does not have is not reported as a port conflict.
func TestWebAddress(t *testing.T) {
	w := newWeb(netip.MustParseAddrPort("192.0.2.7:7951"), "host1", quiet())
	w.setFailure(&net.OpError{Op: "listen", Err: os.NewSyscallError("bind", syscall.EADDRNOTAVAIL)})
	if p := w.problems(); len(p) != 1 || p[0].Code != problem.PageAddress || p[0].Address != "192.0.2.7" || p[0].Seen != syscall.EADDRNOTAVAIL.Error() {
		t.Errorf("%+v", p)
	}
}

// TestWebConnections checks that idle connections cannot lock out other clients, and that the connection limit is
// enforced.
func TestWebConnections(t *testing.T) {
	free, err := net.Listen("tcp", "127.0.0.1:0")
	if err != nil {
		t.Fatal(err)
	}
	at := netip.MustParseAddrPort(free.Addr().String())
	free.Close()
	w := newWeb(at, "host1", quiet())
	w.mux.HandleFunc("/", func(http.ResponseWriter, *http.Request) {})
	ctx, end := context.WithCancel(t.Context())
	ended := make(chan error)
	go func() { ended <- w.Run(ctx) }()
	defer func() { end(); <-ended }()

	ask := func(c net.Conn) error {
		_ = c.SetDeadline(time.Now().Add(4 * time.Second)) // shorter than the server's own timeout for idle clients
		fmt.Fprint(c, "GET / HTTP/1.1\r\nHost: localhost\r\n\r\n")
		_, err := http.ReadResponse(bufio.NewReader(c), nil)
		return err
	}
	var held []net.Conn
	for begun := time.Now(); len(held) < 2*maxWebConnections; {
		c, err := net.Dial("tcp", at.String())
		if err != nil && len(held) == 0 && time.Since(begun) < 10*time.Second {
			time.Sleep(10 * time.Millisecond)
			continue // the server is not listening yet
		} else if err != nil {
			t.Fatal(err)
		}
		defer c.Close()
		if held = append(held, c); len(held)%2 == 0 { // every other connection never sends a request
			if err := ask(c); err != nil {
				t.Fatalf("beside %d idle connections: %v", len(held)-1, err)
			}
		}
	}
	open := 0
	for _, c := range held {
		if ask(c) == nil {
			open++
		}
	}
	if open != maxWebConnections {
		t.Errorf("%d connections are open, want %d", open, maxWebConnections)
	}
}

// TestWebRejectsDNSRebinding checks that browsers are rejected if the Host header could be an attacker's name, while
// Prometheus can scrape under any name.
func TestWebRejectsDNSRebinding(t *testing.T) {
	w := newWeb(netip.AddrPort{}, "Host1", quiet())
	w.mux.HandleFunc("/", func(http.ResponseWriter, *http.Request) {})
	clients := map[string]http.Header{
		"browser":    {"User-Agent": {"Mozilla/5.0"}, "Accept-Language": {"en"}},
		"script":     {"User-Agent": {"Prometheus/3.5.0"}, "X-Prometheus-Scrape-Timeout-Seconds": {"10"}, "Accept-Language": {""}}, // a script on a web page
		"prometheus": {"User-Agent": {"Prometheus/3.5.0"}, "X-Prometheus-Scrape-Timeout-Seconds": {"10"}},
		"curl":       {"User-Agent": {"curl/8.14.1"}},
	}
	const all = "browser script prometheus curl"
	for _, c := range []struct {
		at, names     string
		page, metrics string // the clients that are allowed
	}{
		{"127.0.0.1", "localhost localhost:7951 LOCALHOST. isthmus.localhost 127.0.0.1:7951 [::1]:7951 [::1]", all, all},
		{"127.0.1.1", "host1:7951 host1.example.com:7951", "", "prometheus curl"},
		{"127.0.0.1", "other.example other.example:7951 localhost.other.example", "", "prometheus"},
		{"10.0.0.1", "10.0.0.1:7951 192.0.2.7 [fe80::1%eth0]:7951 localhost host1:7951 HOST1.example.com. alias nas.local host.docker.internal:7951", all, all},
		{"10.0.0.1", "other.example:7951 10.0.0.1.other.example a.host1.example lan.example other.plan", "", "prometheus curl"},
	} {
		ctx := context.WithValue(t.Context(), http.LocalAddrContextKey, &net.TCPAddr{IP: net.ParseIP(c.at), Port: 7951})
		for name := range strings.FieldsSeq(c.names) {
			for path, who := range map[string]string{"/": c.page, "/status.json": c.page, "/metrics": c.metrics} {
				for client, header := range clients {
					to, r := httptest.NewRecorder(), httptest.NewRequestWithContext(ctx, "GET", path, nil)
					r.Host, r.Header = name, header
					w.ServeHTTP(to, r)
					refused := to.Code == http.StatusMisdirectedRequest && strings.Contains(to.Body.String(), ":7951, or configure the proxy")
					if want := strings.Contains(who, client); want != (to.Code == http.StatusOK) || want == refused {
						t.Errorf("%s asks %s for %s as %s: %d %s", client, c.at, path, name, to.Code, to.Body)
					}
				}
			}
		}
	}
}
