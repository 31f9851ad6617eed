package labels

import (
	"fmt"
	"slices"
	"strings"
	"testing"
	"time"

	"github.com/isthmus-net/isthmus/internal/cluster"
	"github.com/isthmus-net/isthmus/internal/container"
)

const caddyOptions = Options("proxy=caddy")

// replica returns a container for a text with its name and its labels.
func replica(text string, created int64) container.Member {
	words := strings.Fields(text)
	report := container.Report{Container: text, Labels: map[string]string{}, Created: time.Unix(created, 0)}

	for _, word := range words[1:] {
		key, value, _ := strings.Cut(word, "=")
		report.Labels[key] = strings.ReplaceAll(value, "+", " ")
	}

	return container.Member{Record: cluster.Record{Name: words[0], Listing: new(Budget).Describe(&report, caddyOptions)}, IsFailed: slices.Contains(words, "failed")}
}

func TestCaddyConflicts(t *testing.T) {
	for _, c := range []struct {
		older, newer string
		isOmitted    bool
	}{
		{"web caddy=a caddy.basic_auth.admin=1", "web caddy=a caddy.basic_auth.admin=2", true},
		{"web caddy_1=a caddy_1.route.0_basicauth.admin=1", "web caddy=a caddy.route.0_basicauth.admin=2", true},
		{"web caddy=a caddy.@p.path=/a", "web caddy=a caddy.@p.path_regexp=/b", true},
		{"web caddy=a caddy.handle.1_@p=x", "web caddy=a caddy.handle.1_@p=y", true},
		{"web caddy=a caddy.@p.path=/a", "web caddy=a caddy.@p.path=/a caddy.basic_auth.admin=1", false},
		{"web caddy=a caddy.basic_auth=/a caddy.basic_auth.admin=1", "web caddy=a caddy.basic_auth=/b caddy.basic_auth.admin=2", false},
		{"web caddy=a caddy.@p.path=/a", "web caddy=b caddy.@p.path=/b", false},
		{"web caddy=a caddy.@p.path=/a", "api caddy=a caddy.@p.path=/b", false},
		{"web caddy=a caddy.basic_auth.admin=1", "api caddy=a caddy.basic_auth.admin=2", false},

		{"auth failed caddy_1=(auth) caddy_1.basic_auth.admin=1", "web caddy=a caddy.import=auth", false},
		{"admin failed caddy=a caddy.@p.path=/a", "web caddy=a caddy.@p.path=/b", false},
		{"old failed caddy=a caddy.basic_auth.admin=1", "new caddy=a caddy.basic_auth.admin=2", true},
		{"one failed caddy=a", "two caddy=a", true},
		{"db failed", "web caddy=a", true},
	} {
		s := Select(Network{}, caddyOptions.Readers()[0], []container.Member{replica(c.older, 1), replica(c.newer, 2)})

		if s.Containers[0].IsListed == c.isOmitted || !s.Containers[1].IsListed {
			t.Errorf("%+v: omitted %v", c, s.Superseded)
		}
	}
}

func TestCaddyLabels(t *testing.T) {
	const older = "one caddy=(auth) caddy.basic_auth.a=1"

	for text, want := range map[string]string{
		"two caddy_1=(auth) caddy_1.basic_auth.b=2": "map[caddy_1:(auth) caddy_1.basic_auth.b:2 caddy_1.basic_auth_7954:bcrypt conflict]",
		"two caddy_1=(auth) caddy_1.basic_auth.a=1": "map[caddy_1:(auth) caddy_1.basic_auth.a:1]",
		"two caddy=(other) caddy.basic_auth.b=2":    "map[caddy:(other) caddy.basic_auth.b:2]",
		"one caddy=(auth) caddy.basic_auth.b=2":     "map[caddy:(auth) caddy.basic_auth.b:2]",

		"two caddy.reverse_proxy={{upstreams}}:80":                                  "map[caddy.reverse_proxy:{{upstreams}}:80]",
		"two failed caddy.reverse_proxy=/a+http://{{+upstreams+}}:80":               "map[caddy.reverse_proxy:/a]",
		"two failed caddy.reverse_proxy=/a caddy.reverse_proxy.to={{upstreams+80}}": "map[caddy.reverse_proxy:/a]",
	} {
		s := Select(Network{}, caddyOptions.Readers()[0], []container.Member{replica(older, 1), replica(text, 2)})

		if got := fmt.Sprint(s.Containers[1].Labels); got != want {
			t.Errorf("%s: got %s", text, got)
		}
	}
}
