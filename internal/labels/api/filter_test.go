package api

import (
	"encoding/json"
	"fmt"
	"net/url"
	"strings"
	"testing"

	"github.com/isthmus-net/isthmus/internal/labels"
)

func TestParameters(t *testing.T) {
	withRig(t, func(t *testing.T, r *rig) {
		r.set(Access{View: viewOf("web")})

		for _, c := range []struct{ path, harmless, refused string }{
			{
				"/containers/json",
				"limit=-1&all=0&size=0&trunc_cmd=0 all=false&size=false&filters={} size=False size= since=&before= limit= limit=-2 trunc_cmd=1",
				"size=1 size=true size=off limit=1 limit=x since=web before=web since=0 size=0&limit=5 unknown= unknown=0",
			},
			{"/containers/web/json", "size=0 size=false", "size=1"},
			{"/networks", "filters={} filters=", "unknown=0"},
			{"/networks/app", "verbose=false&scope= verbose=False scope=local", "verbose=true scope=swarm"},
		} {
			want := r.request("GET "+c.path, nil)

			for query := range strings.FieldsSeq(c.harmless) {
				if got := r.request("GET "+c.path+"?"+query, nil); got != want {
					t.Errorf("%s?%s: got %s, want %s", c.path, query, got, want)
				}
			}

			for query := range strings.FieldsSeq(c.refused) {
				if got := r.request("GET "+c.path+"?"+query, nil); !strings.HasPrefix(got, "403 ") {
					t.Errorf("%s?%s: got %s, want a refusal", c.path, query, got)
				}
			}
		}
	})
}

func TestEventParameters(t *testing.T) {
	withRig(t, func(t *testing.T, r *rig) {
		r.set(Access{View: viewOf("web")})

		if next, _ := r.subscribe("?since=&until=&filters={}"); next() != "start id-proxy" {
			t.Error("a subscription with empty times gets no event")
		}

		for _, query := range []string{"since=0", "until=0"} {
			if got := r.request("GET /events?"+query, nil); !strings.HasPrefix(got, "403 ") {
				t.Errorf("%s: got %s, want a refusal", query, got)
			}
		}
	})
}

func TestNetworkFilters(t *testing.T) {
	withRig(t, func(t *testing.T, r *rig) {
		v := viewOf()
		v.Networks = append(v.Networks, labels.Network{ID: "4567net", Name: "back"})
		r.set(Access{View: v})

		for filters, want := range map[string]string{
			`{"name":{"ac":true}}`:                      "200 [{back}]",
			`{"name":["^app$","^b"]}`:                   "200 [{app} {back}]",
			`{"name":["^/app$"]}`:                       "200 []",
			`{"label":{}}`:                              "200 [{app} {back}]",
			`{"label":{"prometheus.scrape=true":true}}`: "200 []",
			`{"name":["("]}`:                            "403 []",
			`{"status":{"running":true}}`:               "403 []",
		} {
			status, body, _ := strings.Cut(r.request("GET /networks?filters="+url.QueryEscape(filters), nil), " ")

			var listed []struct{ Name string }
			_ = json.Unmarshal([]byte(body), &listed)

			if got := fmt.Sprint(status, " ", listed); got != want {
				t.Errorf("%s: got %s, want %s", filters, got, want)
			}
		}
	})
}
