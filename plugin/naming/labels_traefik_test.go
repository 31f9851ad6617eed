package naming

import (
	"errors"
	"fmt"
	"net"
	"net/http"
	"path/filepath"
	"strings"
	"testing"

	"github.com/isthmus-net/isthmus/internal/engine"
	"github.com/isthmus-net/isthmus/internal/engine/enginetest"
	"github.com/isthmus-net/isthmus/internal/labels/traefik"
)

// TestUnknownSettings checks that a proxy gets no list while its constraints are unknown because the engine does not answer.
func TestUnknownSettings(t *testing.T) {
	enginetest.Run(t)

	hangUp := func(http.ResponseWriter) { panic(http.ErrAbortHandler) }
	status := func(code int) func(http.ResponseWriter) {
		return func(w http.ResponseWriter) { w.WriteHeader(code) }
	}
	process := func(w http.ResponseWriter) { fmt.Fprint(w, `{"Args": []}`) }

	for name, c := range map[string]struct {
		inspect, archive func(http.ResponseWriter)
		waits            bool
	}{
		"no file":               {process, status(http.StatusNotFound), false},
		"files are forbidden":   {process, status(http.StatusForbidden), false},
		"no inspection":         {hangUp, hangUp, true},
		"the connection closes": {process, hangUp, true},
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

		l := &labelService{service: &Service{cfg: Config{Engine: engine.New(socket)}}}
		if _, err := l.settingsOf(t.Context(), "proxy"); errors.Is(err, errNoAnswer) != c.waits {
			t.Errorf("%s: got %v", name, err)
		}
	}

	p := &proxy{}
	l := &labelService{proxies: map[string]*proxy{"sandbox": p}}

	if !l.setSettings("sandbox", p, traefik.Settings{}, errNoAnswer) || p.hasSettings {
		t.Error("the proxy gets a list with the default settings")
	}
}
