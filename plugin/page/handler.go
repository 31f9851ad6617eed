package page

import (
	"bytes"
	"compress/gzip"
	"context"
	"crypto/sha256"
	"embed"
	"encoding/base64"
	"encoding/json"
	"fmt"
	"io/fs"
	"net/http"
	"regexp"
	"slices"
	"strings"
	"sync"
	"time"

	"github.com/isthmus-net/isthmus/internal/cluster"
	"github.com/isthmus-net/isthmus/internal/problem"
	"github.com/isthmus-net/isthmus/plugin/report"
)

// CacheTTL is how long a composed status is reused. It bounds the cost of the page, regardless of the number of
// viewers.
const CacheTTL = 2 * time.Second

// Handler returns a handler that serves the page at / and its data at /status.json.
func Handler(source Source) http.Handler {
	s := &server{source: source, views: viewCache{fetch: source.FetchView}}
	html := inline(web)
	mux := http.NewServeMux()
	mux.HandleFunc("GET /{$}", func(w http.ResponseWriter, r *http.Request) {
		w.Header().Set("Content-Security-Policy", html.policy)
		w.Header().Set("Referrer-Policy", "no-referrer")
		send(w, r, "text/html; charset=utf-8", "no-cache", html.text)
	})
	mux.HandleFunc("GET /status.json", s.serveStatus)
	return mux
}

type server struct {
	source Source
	views  viewCache
	cached Cached[Overview]
}

func (s *server) serveStatus(w http.ResponseWriter, r *http.Request) {
	b, err := json.Marshal(search(s.cached.Get(CacheTTL, s.overview), r.FormValue("find"), r.FormValue("host")))
	if err != nil {
		http.Error(w, "encode status: "+err.Error(), http.StatusInternalServerError)
		return
	}
	send(w, r, "application/json", "no-store", b)
}

// overview composes the current status from the local snapshot and the cached views of other hosts.
func (s *server) overview() Overview {
	snapshot := s.source.Snapshot()
	views, asking := s.views.views(aliveRemotes(snapshot.Status.Host, snapshot.Status.Members), time.Now())
	a := compose(snapshot, views)
	a.Fetching = asking
	return a
}

// send writes body as the response, compressed if the client accepts gzip. If the client's ETag matches, it responds
// with 304 Not Modified instead.
func send(w http.ResponseWriter, r *http.Request, kind, cache string, body []byte) {
	head := w.Header()
	sum := sha256.Sum256(body)
	tag := fmt.Sprintf(`"%x"`, sum[:12])
	head.Set("ETag", tag)
	head.Set("Cache-Control", cache)
	head.Set("Vary", "Accept-Encoding")
	head.Set("X-Content-Type-Options", "nosniff")
	if r.Header.Get("If-None-Match") == tag {
		w.WriteHeader(http.StatusNotModified)
		return
	}
	head.Set("Content-Type", kind)
	if strings.Contains(r.Header.Get("Accept-Encoding"), "gzip") {
		var b bytes.Buffer
		z, _ := gzip.NewWriterLevel(&b, gzip.BestSpeed)
		_, _ = z.Write(body)
		_ = z.Close()
		head.Set("Content-Encoding", "gzip")
		body = b.Bytes()
	}
	_, _ = w.Write(body)
}

// Source provides the data for the page.
type Source interface {
	Snapshot() Snapshot
	// FetchView requests the View of another host.
	FetchView(ctx context.Context, host cluster.Member) (View, error)
}

// Snapshot is what the local host knows at one point in time.
type Snapshot struct {
	Status   report.Status
	Registry *cluster.State
	Records  []cluster.Stream // records of all hosts, including this one
	Paths    []report.PathStatus
	Events   []report.Event
}

// View is the part of the status that only the host itself knows. It is exchanged between hosts that run different
// releases, so fields may be added but never changed or removed.
type View struct {
	Paths    map[cluster.HostID]PathCode `json:"ways"` // paths to and from the hosts with which it shares networks
	Problems []problem.Problem           `json:"problems"`
	Events   []report.Event              `json:"events"`
}

// View returns the part of the snapshot that other hosts show on their pages.
func (s Snapshot) View() View {
	v := View{Paths: make(map[cluster.HostID]PathCode, len(s.Paths)), Problems: s.Status.Problems, Events: newest(s.Events)}
	for _, p := range s.Paths {
		v.Paths[p.Host] = pathCodeOf(p).worst(v.Paths[p.Host]) // there is one path per tunnel type
	}
	return v
}

//go:embed web/*.html web/*.css web/*.js
var web embed.FS

// document is the page as a single HTML file, with a content security policy that allows only its inlined scripts and
// styles.
type document struct {
	text   []byte
	policy string
}

// assetTag matches the tags in index.html that reference other files. Because these are ordinary tags, the page also
// works as static files, without this package.
var assetTag = regexp.MustCompile(`<link rel="stylesheet" href="([a-z]+\.css)">|<script src="([a-z]+\.js)"></script>`)

// inline embeds the referenced stylesheets and scripts in index.html.
func inline(files fs.FS) document {
	read := func(name string) string {
		b, err := fs.ReadFile(files, "web/"+name)
		if err != nil {
			panic("page: " + err.Error()) // the file was not embedded at build time
		}
		return string(b)
	}
	var scripts, styles []string
	allow := func(list *[]string, text string) {
		sum := sha256.Sum256([]byte(text))
		*list = append(*list, "'sha256-"+base64.StdEncoding.EncodeToString(sum[:])+"'")
	}
	text := assetTag.ReplaceAllStringFunc(read("index.html"), func(line string) string {
		found := assetTag.FindStringSubmatch(line)
		if found[1] != "" {
			css := read(found[1])
			allow(&styles, css)
			return "<style>" + css + "</style>"
		}
		js := read(found[2])
		allow(&scripts, js)
		return "<script>" + js + "</script>"
	})
	return document{[]byte(text), strings.Join([]string{
		"default-src 'none'", "script-src " + strings.Join(scripts, " "), "style-src " + strings.Join(styles, " "), "connect-src 'self'", "img-src data:",
		"base-uri 'none'", "form-action 'none'", "frame-ancestors 'none'", "require-trusted-types-for 'script'", "trusted-types 'none'",
	}, "; ")}
}

// Cached holds a value that is expensive to compute, so that requests at about the same time can share it.
type Cached[T any] struct {
	mu         sync.Mutex
	value      T
	computedAt time.Time
}

// Get returns the cached value, and recomputes it first if it is older than age.
func (r *Cached[T]) Get(age time.Duration, compute func() T) T {
	r.mu.Lock()
	defer r.mu.Unlock()
	if r.computedAt.IsZero() || time.Since(r.computedAt) >= age {
		r.value, r.computedAt = compute(), time.Now()
	}
	return r.value
}

// maxEndpoints limits the number of containers in a response. Users find other containers by searching.
const maxEndpoints = 100

// search filters the endpoints of an overview by host, if one is given, and by the words in text, all of which must
// match. It keeps at most maxEndpoints, and lists exact matches first.
func search(a Overview, text, host string) Overview {
	words := strings.Fields(strings.ToLower(text))
	var found, exact []Endpoint
	for _, e := range a.Endpoints {
		at, in := a.Hosts[e.Host], a.Networks[e.Network]
		if host != "" && at.ID != cluster.HostID(host) {
			continue
		}
		if len(words) > 0 {
			own := []string{strings.ToLower(e.Name), "", ""}
			if e.Address.IsValid() {
				own[1] = e.Address.String()
			}
			if e.Address6.IsValid() {
				own[2] = e.Address6.String()
			}
			line := strings.ToLower(strings.Join(own, "\n") + "\n" + string(e.Names) + "\n" + at.Name + "\n" + in.Name + "\n" + in.Subnets)
			if slices.ContainsFunc(words, func(w string) bool { return !strings.Contains(line, w) }) {
				continue
			}
			if slices.ContainsFunc(words, func(w string) bool { return slices.Contains(own, w) }) {
				exact = append(exact, e)
				continue
			}
		}
		found = append(found, e)
	}
	found = append(exact, found...)
	a.Found = len(found)
	a.Endpoints = slices.Clip(found[:min(len(found), maxEndpoints)])
	if a.Endpoints == nil {
		a.Endpoints = []Endpoint{}
	}
	return a
}
