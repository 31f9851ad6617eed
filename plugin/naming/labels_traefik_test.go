package naming

import (
	"fmt"
	"net"
	"net/http"
	"path/filepath"
	"strings"
	"testing"
	"time"

	"github.com/isthmus-net/isthmus/internal/cluster"
	"github.com/isthmus-net/isthmus/internal/container"
	"github.com/isthmus-net/isthmus/internal/engine"
	"github.com/isthmus-net/isthmus/internal/engine/enginetest"
	"github.com/isthmus-net/isthmus/internal/labels"
	"github.com/isthmus-net/isthmus/internal/labels/api"
)

// TestUnknownSettings checks that Traefik gets a list only if its settings are known.
func TestUnknownSettings(t *testing.T) {
	enginetest.Run(t)

	reader := []string{"proxy"}
	hangUp := func(http.ResponseWriter) { panic(http.ErrAbortHandler) }
	status := func(code int) func(http.ResponseWriter) {
		return func(w http.ResponseWriter) { w.WriteHeader(code) }
	}
	script := func(w http.ResponseWriter) { fmt.Fprint(w, `{"Args": ["/start.sh"]}`) }
	process := func(w http.ResponseWriter) {
		fmt.Fprintf(w, `{"Args": ["--providers.docker.endpoint=tcp://%s"]}`, api.Address)
	}

	for name, c := range map[string]struct {
		inspect, archive func(http.ResponseWriter)
		ids              []string
		want             string
	}{
		"no file":               {process, status(http.StatusNotFound), reader, "a list"},
		"a script":              {script, status(http.StatusNotFound), reader, "do not contain"},
		"no socket":             {process, status(http.StatusNotFound), nil, "no access to the Docker socket"},
		"files are forbidden":   {process, status(http.StatusForbidden), reader, "read /"},
		"no inspection":         {hangUp, hangUp, reader, "waiting"},
		"the connection closes": {process, hangUp, reader, "waiting"},
	} {
		socket := filepath.Join(t.TempDir(), "s")

		listener, err := net.Listen("unix", socket)
		if err != nil {
			t.Fatal(err)
		}

		server := &http.Server{Handler: http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
			if strings.HasSuffix(r.URL.Path, "/archive") {
				c.archive(w)
			} else {
				c.inspect(w)
			}
		})}
		go server.Serve(listener)
		defer server.Close()

		p := &proxy{ids: c.ids}
		l := &labelService{service: &Service{cfg: Config{Engine: engine.New(socket)}}, proxies: map[string]*proxy{"sandbox": p}}
		p.settings, p.err = l.settingsOf(c.ids)

		view := &labels.View{}
		own := cluster.Record{}
		for _, id := range c.ids {
			own.Listing = new(labels.Budget).Describe(&container.Report{Container: id}, "proxy=traefik")
		}
		view.Add(labels.Network{}, own, labels.Selection{Reader: labels.Reader{Prefixes: labels.Prefixes{"traefik"}}})

		p.hasSettings = p.err == nil
		accesses := map[string]api.Access{"sandbox": {View: view}}
		l.adaptToTraefik(accesses)

		got := "waiting"
		if access := accesses["sandbox"].ForTraefik; access.View != nil {
			got = "a list"
		} else if access.Refusal != nil {
			got = access.Refusal.Error()
		}

		if !strings.Contains(got, c.want) || accesses["sandbox"].View != view {
			t.Errorf("%s: got %s", name, got)
		}

		// No client has been refused, so only a silent engine is a problem, and only after the timeout.
		l.server = api.New(api.Config{})

		for age, want := range map[time.Duration]bool{0: false, settingsTimeout + time.Second: c.want == "waiting"} {
			p.since = time.Now().Add(-age)

			if isReported := len(l.unreadSettings()) > 0; isReported != want {
				t.Errorf("%s: after %v, the problem is reported: %t", name, age, isReported)
			}
		}
	}
}
