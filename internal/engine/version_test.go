package engine

import (
	"fmt"
	"net/http"
	"net/http/httptest"
	"slices"
	"testing"
)

// versionedEngine supports a range of minor versions, and answers with the version of the request.
type versionedEngine struct {
	oldest, newest int
	requests       int
	executed       []int
}

func (e *versionedEngine) RoundTrip(r *http.Request) (*http.Response, error) {
	var minor int
	var path string
	if _, err := fmt.Sscanf(r.URL.Path, "/v1.%d/%s", &minor, &path); err != nil {
		return nil, err
	}

	e.requests++
	w := httptest.NewRecorder()
	w.Header().Set("Api-Version", fmt.Sprint("1.", e.newest))

	switch {
	case minor < e.oldest || minor > e.newest:
		http.Error(w, `{"message": "unsupported API version"}`, http.StatusBadRequest)
	case path == "invalid":
		e.executed = append(e.executed, minor)
		http.Error(w, `{"message": "invalid subnet"}`, http.StatusBadRequest)
	default:
		e.executed = append(e.executed, minor)
		fmt.Fprint(w, minor)
	}

	return w.Result(), nil
}

// TestVersionNegotiation replaces each engine with each other engine under a running client.
func TestVersionNegotiation(t *testing.T) {
	engines := []struct{ oldest, newest, want int }{{12, 41, 41}, {24, 45, 45}, {24, 51, 51}, {44, 52, 52}, {40, 56, 52}, {60, 70, 70}, {80, 100, 100}}

	for _, before := range engines {
		for _, after := range engines {
			t.Run(fmt.Sprint(before.newest, "-", after.newest), func(t *testing.T) {
				read := func(c *Client, want int) {
					var got int
					if err := c.call(t.Context(), http.MethodGet, "/info", nil, nil, &got); err != nil || got != want {
						t.Errorf("read with version 1.%d, %v; want 1.%d", got, err, want)
					}
				}

				replaced := func() (*Client, *versionedEngine) {
					e := &versionedEngine{oldest: before.oldest, newest: before.newest}
					c := &Client{http: http.Client{Transport: e}}
					read(c, before.want)
					*e = versionedEngine{oldest: after.oldest, newest: after.newest}

					return c, e
				}

				c, e := replaced()
				read(c, after.want)

				e.requests = 0
				read(c, after.want)
				if e.requests != 1 {
					t.Errorf("the second read needed %d requests", e.requests)
				}

				for path, wantsError := range map[string]bool{"/create": false, "/invalid": true} {
					c, e := replaced()

					err := c.call(t.Context(), http.MethodPost, path, nil, nil, nil)
					if (err != nil) != wantsError || !slices.Equal(e.executed, []int{after.want}) {
						t.Errorf("%s was executed with the versions %v, and returned %v", path, e.executed, err)
					}
				}
			})
		}
	}
}
