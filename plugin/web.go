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
	"github.com/isthmus-net/isthmus/plugin/metrics"
	"github.com/isthmus-net/isthmus/plugin/page"
)

// These limits keep web clients from interfering with the plugin's main job of serving Docker.
const (
	maxWebRequests    = 32  // concurrent requests; further requests are rejected immediately
	maxWebConnections = 128 // a further connection evicts the one that has waited longest
	webRetryInterval  = 2 * time.Second
)

// web is the read-only HTTP server for Prometheus and browsers, which listens on the address in the METRICS setting. It
// runs for the lifetime of the process, and responds even while no instance is ready.
type web struct {
	addr     netip.AddrPort // the zero value disables the server
	name     string         // name of this host
	mux      *http.ServeMux
	requests chan struct{}
	log      logrus.FieldLogger

	mu      sync.Mutex
	failure error // why the server is not serving
}

func newWeb(at netip.AddrPort, name string, log logrus.FieldLogger) *web {
	return &web{addr: at, name: name, mux: http.NewServeMux(), requests: make(chan struct{}, maxWebRequests), log: log}
}

// Run serves until ctx is canceled. A failure is reported as a problem in the status and retried, because the listen
// address may be assigned later.
func (w *web) Run(ctx context.Context) error {
	if !w.addr.IsValid() {
		return nil
	}

	for {
		l, err := w.listen(ctx)
		w.setFailure(err)

		if err == nil {
			err = serveUntil(ctx, &http.Server{
				Handler:           w,
				ReadHeaderTimeout: 5 * time.Second,
				ReadTimeout:       10 * time.Second,
				WriteTimeout:      30 * time.Second,
				IdleTimeout:       2 * time.Minute,
				MaxHeaderBytes:    16 << 10,
				ConnState:         (&connLimiter{limit: maxWebConnections}).track,
			}, l)

			w.setFailure(err)
		}

		if !notify.Wait(ctx, nil, webRetryInterval) {
			return nil
		}
	}
}

func (w *web) listen(ctx context.Context) (net.Listener, error) {
	network := "tcp"
	address := w.addr.String()
	switch {
	case w.addr.Addr() == netip.IPv6Unspecified(): // falls back to IPv4 if the host has no IPv6
		address = fmt.Sprintf(":%d", w.addr.Port())
	case w.addr.Addr().Is4(): // otherwise 0.0.0.0 would also listen on IPv6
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

	port := fmt.Sprintf("%d/tcp", w.addr.Port())
	why := w.failure
	if errors.Is(why, syscall.EADDRINUSE) {
		return []problem.Problem{problem.New(problem.PagePort, problem.Facts{Port: port, Words: problem.Words{"number": w.addr.Port()}})}
	}

	if errno, ok := errors.AsType[syscall.Errno](why); ok { // the full error would repeat the address
		why = errno
	}

	return []problem.Problem{problem.New(problem.PageAddress, problem.Facts{
		Address: w.addr.Addr().String(),
		Port:    port,
		Seen:    why.Error(),
	})}
}

func (w *web) ServeHTTP(to http.ResponseWriter, r *http.Request) {
	to.Header().Set("X-Content-Type-Options", "nosniff") // never interpret user-chosen names as markup

	if r.Method != http.MethodGet && r.Method != http.MethodHead {
		to.Header().Set("Allow", "GET, HEAD")
		http.Error(to, "only GET and HEAD are allowed", http.StatusMethodNotAllowed)
		return
	}

	if err := checkHostHeader(r, w.name); err != nil {
		http.Error(to, err.Error(), http.StatusMisdirectedRequest)
		return
	}

	select {
	case w.requests <- struct{}{}:
		defer func() { <-w.requests }()
		w.mux.ServeHTTP(to, r)
	default:
		to.Header().Set("Retry-After", "1")
		http.Error(to, fmt.Sprintf("too many concurrent requests (the limit is %d); try again", maxWebRequests), http.StatusServiceUnavailable)
	}
}

// connLimiter limits the number of connections to a server. A new connection evicts the one that has been idle longest,
// so that a client cannot lock others out by holding connections open.
type connLimiter struct {
	limit int

	mu           sync.Mutex
	idle, active []net.Conn // oldest first
}

// track is the server's ConnState hook.
func (cs *connLimiter) track(c net.Conn, state http.ConnState) {
	cs.mu.Lock()
	defer cs.mu.Unlock()

	if state == http.StateNew {
		cs.evictIfFull()
	} else if !cs.drop(c) {
		return // already evicted
	}

	switch state {
	case http.StateNew, http.StateIdle:
		cs.idle = append(cs.idle, c)
	case http.StateActive:
		cs.active = append(cs.active, c)
	}
}

func (cs *connLimiter) evictIfFull() {
	if len(cs.idle)+len(cs.active) < cs.limit {
		return
	}

	oldest := slices.Concat(cs.idle, cs.active)[0]
	cs.drop(oldest)
	_ = oldest.Close()
}

// drop removes c from the lists and reports whether it was present.
func (cs *connLimiter) drop(c net.Conn) bool {
	for _, list := range []*[]net.Conn{&cs.idle, &cs.active} {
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
func checkHostHeader(r *http.Request, host string) error {
	name := strings.TrimSuffix(strings.ToLower((&url.URL{Host: r.Host}).Hostname()), ".")
	at, _ := r.Context().Value(http.LocalAddrContextKey).(*net.TCPAddr)
	if _, err := netip.ParseAddr(name); err == nil || at == nil || name == "" || name == "localhost" || strings.HasSuffix(name, ".localhost") {
		return nil
	}

	own := isOwnName(name, host)
	loopback := at.IP.IsLoopback()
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

// viewMethod is the RPC that fetches the part of the status page that only the remote host knows.
const viewMethod = "page.view"

// statusPage returns the handler for the status page, which also works while there is no instance.
func (s *server) statusPage() http.Handler { return page.Handler(pageSource{s}) }

type pageSource struct{ *server }

func (s pageSource) Snapshot() page.Snapshot {
	n, err := s.gate.Current()
	if err != nil {
		return page.Snapshot{Status: s.notReadyStatus(err)}
	}

	return n.snapshot()
}

func (s pageSource) FetchView(ctx context.Context, host cluster.Member) (page.View, error) {
	n, err := s.gate.Current()
	if err != nil {
		return page.View{}, err
	}

	return n.transport.Call[struct{}, page.View](ctx, host.Address, viewMethod, struct{}{})
}

// snapshot returns the local data for the status page.
func (n *instance) snapshot() page.Snapshot {
	return page.Snapshot{
		Status:   n.status(),
		Registry: n.ledger.State(),
		Records:  append(n.gossip.Streams(), n.gossip.LocalStream()),
		Paths:    n.paths.Statuses(time.Now()),
		Events:   n.eventLog.Newest(),
	}
}

// registerPageRPC registers the handler for viewMethod, which other hosts call while a user views their status page.
func (n *instance) registerPageRPC() {
	var recent page.Cached[page.View]
	n.transport.Handle(viewMethod, func(context.Context, cluster.HostID, struct{}) (page.View, error) {
		return recent.Get(page.CacheTTL, func() page.View { return n.snapshot().View() }), nil
	})
}

func newMetrics(host func() metrics.Snapshot) *metrics.Plugin {
	var methods []string
	for _, r := range routes {
		methods = append(methods, r.method)
	}

	return metrics.New(host, methods)
}

// metricsSnapshot collects the data for a metrics scrape.
func (s *server) metricsSnapshot() metrics.Snapshot {
	h := metrics.Snapshot{Now: time.Now()}
	if n, err := s.gate.Current(); err != nil {
		h.Status = s.notReadyStatus(err)
	} else {
		n.fillMetrics(&h)
	}

	return h
}

func (n *instance) fillMetrics(h *metrics.Snapshot) {
	var local driver.Status
	h.Status, local = n.quickStatus()
	h.Converged = local.Converged
	h.Work = n.driver.Stats()
	h.Pools = n.ipam.Status()
	h.Paths = n.paths.Statuses(time.Now())
	h.Traffic = n.traffic.Paths()
	h.Queries.Isthmus, h.Queries.Docker = n.names.Resolver.Queries()
	h.Denied = n.enforcer.Dropped()
}
