package api

import (
	"net/http"
	"net/http/httptest"
	"testing"
	"testing/synctest"
	"time"

	"github.com/isthmus-net/isthmus/internal/labels"
)

// statusWith returns the status of a request that has one header.
func statusWith(h *handler, path, header, value string) int {
	r := httptest.NewRequest(http.MethodGet, path, nil)
	r.RemoteAddr = "127.0.0.1:1"
	r.Header.Set(header, value)

	w := httptest.NewRecorder()
	h.ServeHTTP(w, r)

	return w.Code
}

func TestInspectionsFollowList(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		h := newHandler()

		serve := func(prefix string, names ...string) {
			v := viewOf(names...)
			v.Grants = []labels.Grant{{Reader: labels.Reader{Prefixes: labels.Prefixes{prefix}}}}
			h.set(Access{View: v})
		}

		expect := func(agent, path string, want int) {
			t.Helper()

			if got := statusWith(h, "/v1.24/containers/"+path, "User-Agent", agent); got != want {
				t.Errorf("%s gets status %d for %s, want %d", agent, got, path, want)
			}
		}

		serve("traefik", "a", "b", "c")
		expect("proxy", "json", http.StatusOK)

		serve("traefik", "new")
		expect("curl", "json", http.StatusOK)
		expect("curl", "id-a/json", http.StatusNotFound)
		expect("proxy", "id-new/json", http.StatusOK)
		expect("proxy", "id-a/json", http.StatusOK)
		expect("proxy", "id-a/json", http.StatusNotFound)

		serve("other")
		expect("proxy", "id-b/json", http.StatusNotFound)

		serve("traefik")
		time.Sleep(snapshotTimeout)
		expect("proxy", "id-c/json", http.StatusNotFound)
	})
}

func TestForwardedRequests(t *testing.T) {
	h := newHandler()
	h.set(Access{View: viewOf("web")})

	for _, header := range []string{"x-forwarded-for", "X-Forwarded-Host", "Forwarded", "Via", "X-Real-IP"} {
		if got := statusWith(h, "/containers/json", header, "x"); got != http.StatusForbidden {
			t.Errorf("a request with %s gets status %d", header, got)
		}
	}
}
