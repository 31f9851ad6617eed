package api

import (
	"bufio"
	"context"
	"encoding/json"
	"fmt"
	"io"
	"net"
	"net/http"
	"net/netip"
	"net/url"
	"strings"
	"sync/atomic"
	"testing"
	"testing/synctest"
	"time"

	"github.com/isthmus-net/isthmus/internal/container"
	"github.com/isthmus-net/isthmus/internal/labels"
	"github.com/isthmus-net/isthmus/internal/transport/memnet"
)

var app = labels.Network{ID: "0123net", Name: "app"}

// viewOf returns a view with the reader "proxy" and further containers. A name that starts with a minus sign is not listed.
func viewOf(names ...string) *labels.View {
	v := &labels.View{Self: "id-proxy", Networks: []labels.Network{app}, Containers: map[string]labels.Container{}}

	for _, name := range append(names, "-proxy") {
		name, isOmitted := strings.CutPrefix(name, "-")
		v.Containers["id-"+name] = labels.Container{
			ID: "id-" + name, Name: name, Labels: map[string]string{"route": name}, Ports: []container.Port{"80/tcp"}, IsListed: !isOmitted,
			Attachments: []labels.Attachment{{Network: app, IPv4: netip.MustParseAddr("10.0.0.1")}},
		}
	}

	return v
}

// A rig is a handler and its client in virtual time.
type rig struct {
	*handler
	t       *testing.T
	client  *http.Client
	network memnet.Network
	from    netip.Addr
}

func withRig(t *testing.T, test func(*testing.T, *rig)) {
	synctest.Test(t, func(t *testing.T) {
		r := &rig{handler: newHandler(), t: t, from: netip.MustParseAddr("127.0.0.1")}

		port, err := r.network.Listen(netip.MustParseAddrPort(Address))
		if err != nil {
			t.Fatal(err)
		}

		server := newHTTPServer(r.handler)
		go server.Serve(port)

		r.client = &http.Client{Transport: &http.Transport{DialContext: r.dial}}

		defer time.Sleep(time.Minute) // The goroutines of the connections end.
		defer server.Close()

		test(t, r)
	})
}

func (r *rig) dial(ctx context.Context, _, _ string) (net.Conn, error) {
	return r.network.Dial(ctx, r.from, netip.MustParseAddrPort(Address))
}

// request takes a text such as "GET /info", and returns the status and the body.
func (r *rig) request(line string, body io.Reader) string {
	method, path, _ := strings.Cut(line, " ")
	req, _ := http.NewRequest(method, "http://"+Address+path, body)

	res, err := r.client.Do(req)
	if err != nil {
		return err.Error()
	}
	defer res.Body.Close()

	text, _ := io.ReadAll(res.Body)

	return fmt.Sprint(res.StatusCode, " ", strings.TrimSpace(string(text)))
}

func TestRequests(t *testing.T) {
	withRig(t, func(t *testing.T, r *rig) {
		r.set(Access{View: viewOf("web", "-old")})

		const network = `"Networks":{"app":{"GlobalIPv6Address":"","IPAddress":"10.0.0.1","NetworkID":"0123net"}}`

		for request, want := range map[string]string{
			"GET /_ping":         "200 OK",
			"HEAD /_ping":        "200 ",
			"GET /v1.24/version": `200 {"ApiVersion":"1.51"`,
			"GET /v1.99/info":    `200 {"Name":"isthmus","OSType":"linux","Swarm":{"LocalNodeState":"inactive"}}`,
			"GET /networks":      `200 [{"Driver":"isthmus","Id":"0123net","Internal":false,"Name":"app","Scope":"local"}]`,
			"GET /networks/0123": `200 {"Driver"`,
			"GET /networks/app":  `200 {"Driver"`,
			"GET /networks/none": "404 ",
			"GET /containers/json?all=1&limit=0": `200 [{"HostConfig":{"NetworkMode":"app"},"Id":"id-web","Labels":{"route":"web"},"Names":["/web"],` +
				`"NetworkSettings":{` + network + `},"Ports":[{"PrivatePort":80,"Type":"tcp"}],"State":"running","Status":"Up"}]`,
			"GET /containers/id-old/json": `200 {"Config":{"ExposedPorts":{"80/tcp":{}},"Labels":{"route":"old"}},"HostConfig":{"NetworkMode":"app"},"Id":"id-old",` +
				`"Name":"/old","NetworkSettings":{` + network + `,"Ports":{"80/tcp":null}},"State":{"Paused":false,"Running":true,"Status":"running"}}`,
			"GET /containers/id-/json":       `200 {"Config":{"ExposedPorts":{"80/tcp":{}},"Labels":{"route":"proxy"}}`,
			"GET /containers/web/json":       `200 {"Config":{"ExposedPorts":{"80/tcp":{}},"Labels":{"route":"web"}}`,
			"GET /containers/none/json":      "404 ",
			"GET /containers/json?size=1":    "403 ",
			"GET /containers/json?limit=1":   "403 ",
			"GET /containers/json?filters={": "403 ",
			"GET /networks?verbose=1":        "403 ",
			"GET /events?since=1":            "403 ",
			"GET /containers/web/logs":       "403 ",
			"GET /containers/web/archive":    "403 ",
			"GET /containers/../secrets":     "403 ",
			"GET /services":                  "403 ",
			"GET /":                          "403 ",
			"POST /containers/web/kill":      "403 ",
			"POST /containers/json":          "403 ",
			"DELETE /networks/app":           "403 ",
		} {
			if got := r.request(request, nil); !strings.HasPrefix(got, want) {
				t.Errorf("%s:\ngot  %s\nwant %s", request, got, want)
			}
		}
	})
}

func TestNamePrecedesID(t *testing.T) {
	withRig(t, func(t *testing.T, r *rig) {
		v := viewOf("id")
		v.Networks = append(v.Networks, labels.Network{ID: "other", Name: "0123"})
		r.set(Access{View: v})

		for request, want := range map[string]string{"GET /containers/id/json": `"Name":"/id"`, "GET /networks/0123": `"Id":"other"`} {
			if got := r.request(request, nil); !strings.Contains(got, want) {
				t.Errorf("%s: got %s, want %s", request, got, want)
			}
		}
	})
}

func TestFilters(t *testing.T) {
	withRig(t, func(t *testing.T, r *rig) {
		r.set(Access{View: viewOf("db", "web")})

		for filters, want := range map[string]string{
			`{}`:                                            "db web",
			`{"label":["route"]}`:                           "db web",
			`{"label":{"route=web":true}}`:                  "web",
			`{"label":["route=web","route=db"]}`:            "",
			`{"label":["other="]}`:                          "",
			`{"name":["^/db$","^nothing"]}`:                 "db",
			`{"name":["^w"],"network":["app"]}`:             "web",
			`{"network":["0123net"]}`:                       "db web",
			`{"network":["other"]}`:                         "",
			`{"status":["exited","running"]}`:               "db web",
			`{"status":["paused"]}`:                         "",
			`{"health":["none"]}`:                           "db web",
			`{"health":["healthy"]}`:                        "",
			`{"volume":["data"]}`:                           "refused",
			`{"name":["("]}`:                                "refused",
			`{"name":["((a?){30}){30}"]}`:                   "refused",
			`{"name":["` + strings.Repeat("a", 257) + `"]}`: "refused",
		} {
			status, body, _ := strings.Cut(r.request("GET /containers/json?filters="+url.QueryEscape(filters), nil), " ")

			var listed []struct{ ID string }
			_ = json.Unmarshal([]byte(body), &listed)

			got := strings.NewReplacer("{id-", "", "}", "", "[", "", "]", "").Replace(fmt.Sprint(listed))
			if status == "403" {
				got = "refused"
			}

			if got != want {
				t.Errorf("%s: got %q, want %q", filters, got, want)
			}
		}
	})
}

func TestRequestsWait(t *testing.T) {
	withRig(t, func(t *testing.T, r *rig) {
		for want, access := range map[string]Access{"200 [{": {View: viewOf("web")}, "403 {": {IsDenied: true}, "503 {": {}} {
			r.set(Access{})
			time.AfterFunc(5*time.Minute, func() { r.set(access) })

			start := time.Now()
			got := r.request("GET /containers/json", nil)

			if took := time.Since(start); !strings.HasPrefix(got, want) || took < 5*time.Minute || took > holdTimeout+time.Second {
				t.Errorf("got %s after %s, want %s", got, took, want)
			}
		}
	})
}

func TestRefusesNeighbors(t *testing.T) {
	withRig(t, func(t *testing.T, r *rig) {
		r.set(Access{View: viewOf()})
		r.from = netip.MustParseAddr("10.0.0.9")

		if got := r.request("GET /containers/json", nil); !strings.HasPrefix(got, "403") {
			t.Errorf("got %s", got)
		}
	})
}

func TestRequestLimits(t *testing.T) {
	withRig(t, func(t *testing.T, r *rig) {
		var names []string
		for n := range 1000 {
			names = append(names, fmt.Sprint("-", n))
		}
		r.set(Access{View: viewOf(names...)})

		if got := r.request("GET /info?filters="+strings.Repeat("x", 2*maxHeaderBytes), nil); !strings.HasPrefix(got, "431") {
			t.Errorf("a long request gets %.50s", got)
		}
		if got := r.request("GET /info", strings.NewReader("body")); !strings.HasPrefix(got, "403") {
			t.Errorf("a request with a body gets %s", got)
		}

		for sent, timeout := range map[string]time.Duration{"GET /info HT": readTimeout, "GET /info HTTP/1.1\r\nHost: a\r\n\r\n": idleTimeout} {
			conn, _ := r.dial(t.Context(), "", "")
			start := time.Now()

			fmt.Fprint(conn, sent)
			io.ReadAll(conn)
			conn.Close()

			if took := time.Since(start).Round(time.Second); took != timeout {
				t.Errorf("after %q, the connection lasts %s, want %s", sent, took, timeout)
			}
		}

		start := time.Now()
		for range 40 {
			if got := r.request("GET /containers/json", nil); got != "200 []" {
				t.Fatalf("got %s", got)
			}
		}

		if took := time.Since(start).Round(time.Second); took != 3*time.Second {
			t.Errorf("40 lists of 1,000 containers take %s, want 3 s", took)
		}
	})
}

// subscribe returns a function that returns the events since its previous call, and whether the stream has ended.
func (r *rig) subscribe(query string) (next func() string, hasEnded *atomic.Bool) {
	events := make(chan string, 100)
	hasEnded = new(atomic.Bool)

	go func() {
		defer hasEnded.Store(true)

		res, err := r.client.Get("http://" + Address + "/v1.51/events" + query)
		if err != nil {
			return
		}
		defer res.Body.Close()

		for lines := bufio.NewScanner(res.Body); lines.Scan(); {
			var e struct {
				Type, Action string
				Actor        struct{ ID string }
			}
			if err := json.Unmarshal(lines.Bytes(), &e); err != nil || e.Type != "container" {
				r.t.Errorf("got the event %s: %v", lines.Text(), err)
			}

			events <- e.Action + " " + e.Actor.ID
		}
	}()

	return func() string {
		time.Sleep(time.Minute)

		var got []string
		for len(events) > 0 {
			got = append(got, <-events)
		}

		return strings.Join(got, ", ")
	}, hasEnded
}

func TestEvents(t *testing.T) {
	withRig(t, func(t *testing.T, r *rig) {
		next, hasEnded := r.subscribe("?filters=" + url.QueryEscape(`{"type":{"container":true},"scope":{"local":true,"swarm":true}}`))
		others, _ := r.subscribe("?filters=" + url.QueryEscape(`{"type":["network"]}`))

		unhealthy := viewOf("b")
		b := unhealthy.Containers["id-b"]
		b.Health = "unhealthy"
		unhealthy.Containers["id-b"] = b

		for i, step := range []struct {
			view *labels.View
			want string
		}{
			{nil, ""},
			{viewOf("a"), "start id-proxy"},
			{viewOf("a", "-b"), ""},
			{viewOf("-a", "b"), "start id-b, die id-a"},
			{nil, ""},
			{viewOf("b"), ""},
			{unhealthy, "start id-b"},
			{viewOf(), "die id-b"},
		} {
			r.set(Access{View: step.view})

			if got := next(); got != step.want {
				t.Errorf("step %d: got %q, want %q", i, got, step.want)
			}
		}

		// A thousand changes in a second cause one event per interval.
		var names []string
		for n := range 1000 {
			names = append(names, fmt.Sprint(n))
			if n%10 == 0 {
				r.set(Access{View: viewOf(names...)})
			}
			time.Sleep(time.Millisecond)
		}

		if count := strings.Count(next(), "start"); count < 5 || count > 6 {
			t.Errorf("got %d events, want one in %s", count, eventInterval)
		}

		if got := others(); got != "" || hasEnded.Load() {
			t.Errorf("a client that wants no container events gets %q; ended: %t", got, hasEnded.Load())
		}

		r.set(Access{IsDenied: true})
		if next(); !hasEnded.Load() {
			t.Error("the stream outlasts the access")
		}
	})
}

// TestCloseWaits checks that a shutdown does not interrupt a client that reacts to an event, and still ends if the client never does.
func TestCloseWaits(t *testing.T) {
	for requests, want := range map[int]time.Duration{0: 700 * time.Millisecond, 20: 2500 * time.Millisecond, 100: shutdownTimeout} {
		withRig(t, func(t *testing.T, r *rig) {
			r.set(Access{View: viewOf("web")})
			r.subscribe("")
			time.Sleep(10 * time.Millisecond)

			s := New(Config{})
			s.listeners["sandbox"] = &listener{handler: r.handler, stop: func() {}}

			go func() {
				for range requests {
					time.Sleep(100 * time.Millisecond)
					r.request("GET /containers/web/json", nil)
				}
			}()

			start := time.Now()
			s.Close()

			if took := time.Since(start); (took - want).Abs() > 100*time.Millisecond {
				t.Errorf("with %d requests, Close takes %s, want %s", requests, took, want)
			}
		})
	}
}

// TestClients checks which clients get the view for Traefik.
func TestClients(t *testing.T) {
	adapted := &Access{View: viewOf("adapted")}

	for agent, want := range map[string]bool{
		"Traefik 3.7.1": true, "Go-http-client/1.1": true, "moby-client/v0.4.0": true, "": true, "unknown (curl)": true,
		"curl/7.88.1": false, "Wget": false, "Docker-Client/28.5.2 (linux)": false, "docker-sdk-python/7.1.0": false, "Prometheus/3.5.0": false,
	} {
		for path, want := range map[string]bool{"/v1.24/containers/json": want, "/containers/json": false} {
			r := &http.Request{URL: &url.URL{Path: path}, Header: http.Header{"User-Agent": {agent}}}

			if got := (Access{View: viewOf(), ForTraefik: adapted}).forClient(r); (got == *adapted) != want {
				t.Errorf("%q gets %+v for %s", agent, got, path)
			}
		}
	}
}

// TestRefusalEnds checks that a refusal is reported only while its client may still be trying.
func TestRefusalEnds(t *testing.T) {
	withRig(t, func(t *testing.T, r *rig) {
		s := &Server{listeners: map[string]*listener{"sandbox": {handler: r.handler}}}
		r.set(Access{View: viewOf(), ForTraefik: &Access{Refusal: errNotReady}})

		for _, path := range []string{"/version", "/v1.24/version"} {
			res, err := r.client.Get("http://" + Address + path)
			if err != nil {
				t.Fatal(err)
			}
			res.Body.Close()

			if want := path != "/version"; s.HasRefused("sandbox") != want || (res.StatusCode == http.StatusForbidden) != want {
				t.Errorf("%s has status %d", path, res.StatusCode)
			}
		}

		if time.Sleep(longestRetry); s.HasRefused("sandbox") {
			t.Error("the refusal is still reported")
		}
	})
}
