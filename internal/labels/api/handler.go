package api

import (
	"encoding/json"
	"errors"
	"fmt"
	"maps"
	"net/http"
	"net/netip"
	"regexp"
	"slices"
	"strings"
	"sync"
	"sync/atomic"
	"time"

	"golang.org/x/time/rate"

	"github.com/isthmus-net/isthmus/internal/labels"
	"github.com/isthmus-net/isthmus/internal/notify"
)

const (
	// holdTimeout limits the wait for a view. It exceeds the time that names.Service.IsComplete can take.
	holdTimeout  = 6 * time.Minute
	writeTimeout = 10 * time.Second

	// maxRate limits the work that one sandbox causes, in containers per second. Each answer counts as at least one container.
	maxRate = 10_000
)

// Access states what a sandbox may read. With the zero value, that is not known yet, and requests wait.
type Access struct {
	IsDenied bool
	View     *labels.View
	Refusal  error // the answer to every request

	// ForTraefik, if it is set, applies to the clients that may be Traefik.
	ForTraefik *Access
}

// Some releases of Traefik send Go's default User-Agent, so every unknown client that names an API version may be Traefik.
var otherClient = regexp.MustCompile(`(?i)^(curl|wget|docker-client|docker-sdk-|python|prometheus)`)

func (a Access) forClient(r *http.Request) Access {
	if a.ForTraefik == nil || otherClient.MatchString(r.UserAgent()) || !versionPrefix.MatchString(r.URL.Path) {
		return a
	}

	return *a.ForTraefik
}

var errNoReader = errors.New("this container may not read labels; give it the name or alias of a reader, " +
	"or add the option labels.NAME=PREFIX with its name to the network; `isthmus networks` lists the readers")

var errUnsupported = errors.New("isthmus only lists and inspects containers and networks, and reports events; " +
	"send other requests to the socket of the Docker Engine")

var errForwarded = errors.New("isthmus does not answer requests that a proxy has forwarded, because labels can contain secrets; " +
	"connect from the reader itself")

var errNotReady = errors.New("isthmus has not learned the containers of the network yet; see `isthmus status` on this host")

// handler answers the requests of one sandbox.
type handler struct {
	limiter *rate.Limiter
	changed notify.Broadcast

	mu        sync.Mutex
	access    Access
	snapshots map[string]*snapshot // by User-Agent
	active    int                  // requests that are being answered, except for event streams
	lastUsed  time.Time            // of the latest answer or event

	lastRefusal atomic.Int64 // when a client has received an Access.Refusal, in Unix seconds
}

func newHandler() *handler {
	return &handler{limiter: rate.NewLimiter(maxRate, maxRate), snapshots: map[string]*snapshot{}}
}

func (h *handler) set(access Access) {
	h.mu.Lock()
	defer h.mu.Unlock()

	if h.access != access {
		h.access = access
		h.changed.Notify()
	}
}

// current returns the access, and a channel that is closed when it changes.
func (h *handler) current() (Access, <-chan struct{}) {
	h.mu.Lock()
	defer h.mu.Unlock()

	return h.access, h.changed.Changed()
}

// use records the start of an answer. The result records its end.
func (h *handler) use() (done func()) {
	h.mu.Lock()
	defer h.mu.Unlock()

	h.active++

	return func() {
		h.mu.Lock()
		defer h.mu.Unlock()

		h.active--
		h.lastUsed = time.Now()
	}
}

// isIdleFor reports whether the clients have received nothing for some time.
func (h *handler) isIdleFor(d time.Duration) bool {
	h.mu.Lock()
	defer h.mu.Unlock()

	return h.active == 0 && time.Since(h.lastUsed) >= d
}

// awaitAccess returns the zero Access after a timeout.
func (h *handler) awaitAccess(r *http.Request) Access {
	for deadline := time.Now().Add(holdTimeout); ; {
		access, changed := h.current()
		access = access.forClient(r)

		if access != (Access{}) || !time.Now().Before(deadline) || !notify.Wait(r.Context(), changed, time.Until(deadline)) {
			return access
		}
	}
}

var versionPrefix = regexp.MustCompile(`^/v[0-9]+\.[0-9]+/`)

func (h *handler) ServeHTTP(w http.ResponseWriter, r *http.Request) {
	access := h.awaitAccess(r)
	path := versionPrefix.ReplaceAllString(r.URL.Path, "/")

	// A sandbox with the sysctl route_localnet accepts packets for loopback addresses from its neighbors.
	client, _ := netip.ParseAddrPort(r.RemoteAddr)
	isRead := (r.Method == http.MethodGet || r.Method == http.MethodHead) && r.ContentLength == 0

	switch {
	case access.IsDenied || !client.Addr().IsLoopback():
		h.send(w, r, failure(http.StatusForbidden, errNoReader))
	case isForwarded(r):
		h.send(w, r, failure(http.StatusForbidden, errForwarded))
	case !isRead:
		h.send(w, r, failure(http.StatusForbidden, errUnsupported))
	case access.Refusal != nil:
		h.lastRefusal.Store(time.Now().Unix())
		h.send(w, r, failure(http.StatusForbidden, access.Refusal))
	case access.View == nil:
		h.send(w, r, failure(http.StatusServiceUnavailable, errNotReady))
	case path == "/events":
		h.streamEvents(w, r)
	default:
		h.send(w, r, answer(h.viewFor(r, path, access.View), path, r))
	}
}

// isForwarded reports whether a proxy in the sandbox has sent a request for one of its own clients.
func isForwarded(r *http.Request) bool {
	for key := range r.Header {
		if strings.HasPrefix(key, "X-Forwarded-") || slices.Contains([]string{"Forwarded", "Via", "X-Real-Ip"}, key) {
			return true
		}
	}

	return false
}

// response is the answer to one request.
type response struct {
	status int
	body   any // a string is sent as plain text, and anything else as JSON
	cost   int // see maxRate
}

func success(body any) response { return response{http.StatusOK, body, 1} }

func failure(status int, err error) response {
	return response{status, object{"message": err.Error()}, 1}
}

// send delays a response that exceeds the rate, because a refusal would remove routes.
func (h *handler) send(w http.ResponseWriter, r *http.Request, res response) {
	defer h.use()()

	_ = h.limiter.WaitN(r.Context(), min(res.cost, maxRate)) // It fails only if the client has left.
	_ = http.NewResponseController(w).SetWriteDeadline(time.Now().Add(writeTimeout))

	w.Header().Set("Api-Version", apiVersion)
	w.Header().Set("Ostype", "linux")

	if text, isText := res.body.(string); isText {
		_, _ = fmt.Fprint(w, text)
		return
	}

	w.Header().Set("Content-Type", "application/json")
	w.WriteHeader(res.status)
	_ = json.NewEncoder(w).Encode(res.body)
}

var inspectPath = regexp.MustCompile(`^/(containers/[^/]+/json|networks/[^/]+)$`)

func answer(v *labels.View, path string, r *http.Request) (res response) {
	parts := strings.Split(path, "/")

	switch {
	case path == "/containers/json":
		return listContainers(v, r)
	case path == "/_ping":
		res = success("OK")
	case path == "/version":
		res = success(version)
	case path == "/info":
		res = success(info)
	case path == "/networks":
		return listNetworks(v, r)
	case !inspectPath.MatchString(path):
		return failure(http.StatusForbidden, errUnsupported)
	case parts[1] == "containers":
		res = inspectContainer(v, parts[2])
	default:
		res = inspectNetwork(v, parts[2])
	}

	if _, err := parseQuery(r.URL.Query()); err != nil {
		refusal := failure(http.StatusForbidden, err)
		refusal.cost = res.cost

		return refusal
	}

	return res
}

func listContainers(v *labels.View, r *http.Request) response {
	matches, err := parseContainerQuery(r.URL.Query())
	if err != nil {
		return failure(http.StatusForbidden, err)
	}

	list := []object{}
	for _, id := range slices.Sorted(maps.Keys(v.Containers)) {
		if c := v.Containers[id]; c.IsListed && matches(c) {
			list = append(list, summaryOf(c))
		}
	}

	return response{http.StatusOK, list, 1 + len(v.Containers)}
}

// inspectContainer finds a container by its ID, its name, or a prefix of its ID. Several hosts can have a container with the
// same name, so the reader itself takes precedence.
func inspectContainer(v *labels.View, reference string) response {
	if c, exists := v.Containers[reference]; exists {
		return success(inspectionOf(c))
	}

	ids := append([]string{v.Self}, slices.Sorted(maps.Keys(v.Containers))...)
	res := failure(http.StatusNotFound, fmt.Errorf("no such container: %s", reference))

	if id, ok := find(ids, reference, func(id string) (string, string) { return id, v.Containers[id].Name }); ok {
		res = success(inspectionOf(v.Containers[id]))
	}

	res.cost += len(v.Containers) / 10 // A search is cheaper than a list.

	return res
}

// find resolves a reference in Docker's order. Names come first, because a name such as "db" can also be the start of an ID.
func find[T any](list []T, reference string, identify func(T) (id, name string)) (found T, ok bool) {
	for _, item := range list {
		id, name := identify(item)
		if name == reference {
			return item, true
		}

		if !ok && strings.HasPrefix(id, reference) {
			found, ok = item, true
		}
	}

	return found, ok
}

func listNetworks(v *labels.View, r *http.Request) response {
	matches, err := parseNetworkQuery(r.URL.Query())
	if err != nil {
		return failure(http.StatusForbidden, err)
	}

	list := []object{}
	for _, n := range v.Networks {
		if matches(n) {
			list = append(list, networkOf(n))
		}
	}

	return success(list)
}

func inspectNetwork(v *labels.View, reference string) response {
	if n, ok := find(v.Networks, reference, func(n labels.Network) (string, string) { return n.ID, n.Name }); ok {
		return success(networkOf(n))
	}

	return failure(http.StatusNotFound, fmt.Errorf("network %s not found", reference))
}
