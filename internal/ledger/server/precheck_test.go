package server

import (
	"testing"

	"github.com/isthmus-net/isthmus/internal/cluster"
)

// Requests that are rejected without being logged are ordered in the same way as logged requests.
func TestOrderOfRefusedRequests(t *testing.T) {
	type step struct {
		request, applied uint64
		refused          bool // the dry run rejects the request
	}
	for name, test := range map[string]struct {
		steps []step
		want  cluster.Code // result of the last step; "" if it goes through the log
	}{
		"refused":                               {[]step{{1, 0, true}}, cluster.Full},
		"an earlier one may still be applied":   {[]step{{1, 0, false}, {2, 0, true}}, ""},
		"the earlier one was applied":           {[]step{{1, 0, false}, {2, 1, true}}, cluster.Full},
		"asked again, when it would be granted": {[]step{{2, 1, true}, {2, 1, false}}, cluster.Full},
		"overtaken by a refused one":            {[]step{{3, 1, true}, {2, 1, false}}, cluster.StaleSession},
		"the next one":                          {[]step{{3, 1, true}, {4, 1, false}}, ""},
	} {
		var q requests
		var why *cluster.Refusal
		for _, s := range test.steps {
			if why = nil; s.refused {
				why = cluster.Refuse(cluster.Full, "full")
			}
			why = q.record(cluster.Command{Host: "host1", Session: 7, Request: s.request}, 3, s.applied, why)
		}
		if why == nil {
			why = &cluster.Refusal{}
		}
		if why.Code != test.want {
			t.Errorf("%s: %q, not %q", name, why.Code, test.want)
		}
	}
}
