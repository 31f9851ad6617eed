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

// Fresh is how old an answer may be, which bounds what the page costs, however many people look at it.
const Fresh = 2 * time.Second

// Handler serves the page at / and what it shows at /status.json.
func Handler(source Source) http.Handler {
	s := &server{source: source, others: others{ask: source.Ask}}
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
	others others
	recent Recent[Answer]
}

func (s *server) serveStatus(w http.ResponseWriter, r *http.Request) {
	b, err := json.Marshal(search(s.recent.Get(Fresh, s.answer), r.FormValue("find"), r.FormValue("host")))
	if err != nil {
		http.Error(w, "encode status: "+err.Error(), http.StatusInternalServerError)
		return
	}
	send(w, r, "application/json", "no-store", b)
}

// answer says what this host and others see now.
func (s *server) answer() Answer {
	snapshot := s.source.Snapshot()
	views, asking := s.others.views(asked(snapshot.Status.Host, snapshot.Status.Members), time.Now())
	a := compose(snapshot, views)
	a.Asking = asking
	return a
}

// send answers with a body, compressed, or with nothing if the browser has it.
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

// Source is the host that serves the page.
type Source interface {
	Snapshot() Snapshot
	// Ask returns the View of another host.
	Ask(ctx context.Context, host cluster.Member) (View, error)
}

// Snapshot is what a host knows at one moment.
type Snapshot struct {
	Status   report.Status
	Registry *cluster.Registry
	Records  []cluster.Stream // of all hosts, this one included
	Paths    []report.PathStatus
	Events   []report.Event
}

// View is what only the host itself can tell. Hosts of all releases read each other's: fields are only ever added.
type View struct {
	Ways     map[cluster.HostID]Way `json:"ways"` // to and from the hosts that it shares networks with
	Problems []problem.Problem      `json:"problems"`
	Events   []report.Event         `json:"events"`
}

// View is the part of the snapshot for the pages of other hosts.
func (s Snapshot) View() View {
	v := View{Ways: make(map[cluster.HostID]Way, len(s.Paths)), Problems: s.Status.Problems, Events: newest(s.Events)}
	for _, p := range s.Paths {
		v.Ways[p.Host] = wayOf(p).or(v.Ways[p.Host]) // there is a path for each kind of tunnel
	}
	return v
}

//go:embed web/*.html web/*.css web/*.js
var web embed.FS

// document is the page in one piece, with a policy that lets a browser run and load nothing but what is in it.
type document struct {
	text   []byte
	policy string
}

// part is a line of index.html that names another file. So the page also works as files, without this program.
var part = regexp.MustCompile(`<link rel="stylesheet" href="([a-z]+\.css)">|<script src="([a-z]+\.js)"></script>`)

// inline puts the other files into index.html.
func inline(files fs.FS) document {
	read := func(name string) string {
		b, err := fs.ReadFile(files, "web/"+name)
		if err != nil {
			panic("page: " + err.Error()) // the program was built without it
		}
		return string(b)
	}
	var scripts, styles []string
	allow := func(list *[]string, text string) {
		sum := sha256.Sum256([]byte(text))
		*list = append(*list, "'sha256-"+base64.StdEncoding.EncodeToString(sum[:])+"'")
	}
	text := part.ReplaceAllStringFunc(read("index.html"), func(line string) string {
		found := part.FindStringSubmatch(line)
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

// Recent has a value that takes a while to make, for the many who ask at about the same time.
type Recent[T any] struct {
	mu    sync.Mutex
	value T
	made  time.Time
}

// Get returns the value, made anew if it is older than an age.
func (r *Recent[T]) Get(age time.Duration, make func() T) T {
	r.mu.Lock()
	defer r.mu.Unlock()
	if r.made.IsZero() || time.Since(r.made) >= age {
		r.value, r.made = make(), time.Now()
	}
	return r.value
}

// endpointsMost is how many containers an answer has. Who looks for another one searches for it.
const endpointsMost = 100

// search leaves in the answer the first endpoints of a host, or of all, that have all the words; those that are called exactly
// so come first.
func search(a Answer, text, host string) Answer {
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
	a.Endpoints = slices.Clip(found[:min(len(found), endpointsMost)])
	if a.Endpoints == nil {
		a.Endpoints = []Endpoint{}
	}
	return a
}
