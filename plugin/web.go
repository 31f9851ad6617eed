package plugin

import (
	"context"
	"errors"
	"fmt"
	"net"
	"net/http"
	"net/netip"
	"net/url"
	"slices"
	"strings"
	"sync"
	"syscall"
	"time"

	"github.com/sirupsen/logrus"

	"github.com/isthmus-net/isthmus/driver"
	"github.com/isthmus-net/isthmus/internal/cluster"
	"github.com/isthmus-net/isthmus/internal/notify"
	"github.com/isthmus-net/isthmus/internal/problem"
	"github.com/isthmus-net/isthmus/internal/transport"
	"github.com/isthmus-net/isthmus/plugin/metrics"
	"github.com/isthmus-net/isthmus/plugin/page"
)

// These limits keep web clients from interfering with the plugin's main job of serving Docker.
const (
	webRequests    = 32  // concurrent requests; further requests are rejected immediately
	webConnections = 128 // a further connection evicts the one that has waited longest
	webRetry       = 2 * time.Second
)

// web is the read-only HTTP server for Prometheus and browsers, which listens on the address in the METRICS setting. It
// runs for the lifetime of the process, and responds even while no instance is ready.
type web struct {
	at       netip.AddrPort // the zero value disables the server
	name     string         // name of this host
	mux      *http.ServeMux
	requests chan struct{}
	log      logrus.FieldLogger

	mu      sync.Mutex
	failure error // why the server is not serving
}

func newWeb(at netip.AddrPort, name string, log logrus.FieldLogger) *web {
	return &web{at: at, name: name, mux: http.NewServeMux(), requests: make(chan struct{}, webRequests), log: log}
}

// Run serves until ctx is canceled. A failure is reported as a problem in the status and retried, because the listen
// address may be assigned later.
func (w *web) Run(ctx context.Context) error {
	if !w.at.IsValid() {
		return nil
	}
	for {
		l, err := w.listen(ctx)
		if w.setFailure(err); err == nil {
			err = serveUntil(ctx, &http.Server{
				Handler: w, ReadHeaderTimeout: 5 * time.Second, ReadTimeout: 10 * time.Second, WriteTimeout: 30 * time.Second, IdleTimeout: 2 * time.Minute, MaxHeaderBytes: 16 << 10,
				ConnState: (&connections{most: webConnections}).follow,
			}, l)
			w.setFailure(err)
		}
		if !notify.Wait(ctx, nil, webRetry) {
			return nil
		}
	}
}

func (w *web) listen(ctx context.Context) (net.Listener, error) {
	network, address := "tcp", w.at.String()
	switch {
	case w.at.Addr() == netip.IPv6Unspecified(): // falls back to IPv4 if the host has no IPv6
		address = fmt.Sprintf(":%d", w.at.Port())
	case w.at.Addr().Is4(): // otherwise 0.0.0.0 would also listen on IPv6
		network = "tcp4"
	}
	return new(net.ListenConfig).Listen(ctx, network, address)
}

func (w *web) setFailure(err error) {
	w.mu.Lock()
	defer w.mu.Unlock()
	if err != nil && w.failure == nil {
		w.log.WithError(err).Warn("cannot serve metrics and the status page; retrying")
	}
	w.failure = err
}

func (w *web) problems() []problem.Problem {
	w.mu.Lock()
	defer w.mu.Unlock()
	if w.failure == nil {
		return nil
	}
	port, why := fmt.Sprintf("%d/tcp", w.at.Port()), w.failure
	if errors.Is(why, syscall.EADDRINUSE) {
		return []problem.Problem{problem.New(problem.PagePort, problem.Facts{Port: port, Words: problem.Words{"number": w.at.Port()}})}
	}
	if errno, ok := errors.AsType[syscall.Errno](why); ok { // the full error would repeat the address
		why = errno
	}
	return []problem.Problem{problem.New(problem.PageAddress, problem.Facts{Address: w.at.Addr().String(), Port: port, Seen: why.Error()})}
}

func (w *web) ServeHTTP(to http.ResponseWriter, r *http.Request) {
	to.Header().Set("X-Content-Type-Options", "nosniff") // never interpret user-chosen names as markup
	if r.Method != http.MethodGet && r.Method != http.MethodHead {
		to.Header().Set("Allow", "GET, HEAD")
		http.Error(to, "only GET and HEAD are allowed", http.StatusMethodNotAllowed)
		return
	}
	if err := checkName(r, w.name); err != nil {
		http.Error(to, err.Error(), http.StatusMisdirectedRequest)
		return
	}
	select {
	case w.requests <- struct{}{}:
		defer func() { <-w.requests }()
		w.mux.ServeHTTP(to, r)
	default:
		to.Header().Set("Retry-After", "1")
		http.Error(to, fmt.Sprintf("too many concurrent requests (the limit is %d); try again", webRequests), http.StatusServiceUnavailable)
	}
}

// connLimiter limits the number of connections to a server. A new connection evicts the one that has been idle longest,
// so that a client cannot lock others out by holding connections open.
type connections struct {
	most int

	mu           sync.Mutex
	silent, busy []net.Conn // oldest first
}

// track is the server's ConnState hook.
func (cs *connections) follow(c net.Conn, state http.ConnState) {
	cs.mu.Lock()
	defer cs.mu.Unlock()
	if state == http.StateNew {
		cs.makeRoom()
	} else if !cs.drop(c) {
		return // already evicted
	}
	switch state {
	case http.StateNew, http.StateIdle:
		cs.silent = append(cs.silent, c)
	case http.StateActive:
		cs.busy = append(cs.busy, c)
	}
}

func (cs *connections) makeRoom() {
	if len(cs.silent)+len(cs.busy) < cs.most {
		return
	}
	oldest := slices.Concat(cs.silent, cs.busy)[0]
	cs.drop(oldest)
	_ = oldest.Close()
}

// drop removes c from the lists and reports whether it was present.
func (cs *connections) drop(c net.Conn) bool {
	for _, list := range []*[]net.Conn{&cs.silent, &cs.busy} {
		if i := slices.Index(*list, c); i >= 0 {
			*list = slices.Delete(*list, i, i+1)
			return true
		}
	}
	return false
}

// privateDomains lists the domains in which names cannot be registered on the public internet.
var privateDomains = []string{".internal", ".local", ".localdomain", ".home.arpa", ".lan", ".home", ".corp"}

// checkHostHeader protects against DNS rebinding by rejecting requests whose Host header may be a name that an attacker
// controls. An attacker could point that name at this host, so that their web page can read the status page and the
// metrics through the browser of a user who can reach this host. The attack requires a browser, so Prometheus may use
// any name.
func checkName(r *http.Request, host string) error {
	name := strings.TrimSuffix(strings.ToLower((&url.URL{Host: r.Host}).Hostname()), ".")
	at, _ := r.Context().Value(http.LocalAddrContextKey).(*net.TCPAddr)
	if _, err := netip.ParseAddr(name); err == nil || at == nil || name == "" || name == "localhost" || strings.HasSuffix(name, ".localhost") {
		return nil
	}
	own, loopback := isOwnName(name, host), at.IP.IsLoopback()
	switch {
	case own && !loopback:
		return nil
	case r.URL.Path == "/metrics" && !isBrowser(r) && (own || !loopback || r.Header.Get("X-Prometheus-Scrape-Timeout-Seconds") != ""):
		return nil
	case loopback:
		return fmt.Errorf("this address only accepts requests for localhost; open http://localhost:%d, or configure the proxy to send Host: localhost", at.Port)
	}
	return fmt.Errorf("%q is not a known name of this host; open http://%s, or configure the proxy to send Host: localhost", name, at)
}

// isOwnName reports whether name is the given host's name in any domain, or a name that only the local network can
// assign.
func isOwnName(name, host string) bool {
	first, domain, _ := strings.Cut(name, ".")
	short, _, _ := strings.Cut(host, ".")
	return domain == "" || strings.EqualFold(first, short) || slices.ContainsFunc(privateDomains, func(d string) bool { return strings.HasSuffix(name, d) })
}

// isBrowser detects a browser by two headers that all browsers send. A web page can change the value of
// Accept-Language, but cannot remove the header.
func isBrowser(r *http.Request) bool {
	return len(r.Header.Values("Accept-Language")) > 0 || strings.HasPrefix(r.UserAgent(), "Mozilla/")
}

// viewMethod is the RPC that fetches the part of the status page that only the remote host knows. Older releases do not
// implement it.
const viewMethod = "page.view"

// statusPage returns the handler for the status page, which also works while there is no instance.
func (s *server) statusPage() http.Handler { return page.Handler(pageSource{s}) }

type pageSource struct{ *server }

func (s pageSource) Snapshot() page.Snapshot {
	n, err := s.gate.Now()
	if err != nil {
		return page.Snapshot{Status: s.statusWithout(err)}
	}
	return n.snapshot()
}

func (s pageSource) Ask(ctx context.Context, host cluster.Member) (page.View, error) {
	n, err := s.gate.Now()
	if err != nil {
		return page.View{}, err
	}
	return transport.Call[struct{}, page.View](ctx, n.transport, host.Address, viewMethod, struct{}{})
}

// snapshot returns the local data for the status page.
func (n *instance) snapshot() page.Snapshot {
	return page.Snapshot{
		Status: n.status(), Registry: n.ledger.Registry(), Records: append(n.gossip.Streams(), n.gossip.Own()),
		Paths: n.paths.Known(time.Now()), Events: n.events(),
	}
}

// registerPageRPC registers the handler for viewMethod, which other hosts call while a user views their status page.
func (n *instance) answerPages() {
	var recent page.Recent[page.View]
	transport.Handle(n.transport, viewMethod, func(context.Context, cluster.HostID, struct{}) (page.View, error) {
		return recent.Get(page.Fresh, func() page.View { return n.snapshot().View() }), nil
	})
}

func newMetrics(host func() metrics.Pulse) *metrics.Plugin {
	var methods []string
	for _, r := range routes {
		methods = append(methods, r.method)
	}
	return metrics.New(host, methods)
}

// metricsSnapshot collects the data for a metrics scrape.
func (s *server) pulse() metrics.Pulse {
	h := metrics.Pulse{Now: time.Now()}
	if n, err := s.gate.Now(); err != nil {
		h.Status = s.statusWithout(err)
	} else {
		n.pulse(&h)
	}
	return h
}

func (n *instance) pulse(h *metrics.Pulse) {
	var local driver.Status
	h.Status, local = n.glance()
	h.Settled, h.Work, h.Pools = local.Settled, n.driver.Work(), n.ipam.Status()
	h.Paths = n.paths.Known(time.Now())
	h.Queries.Isthmus, h.Queries.Docker = n.names.service.Queries()
}
