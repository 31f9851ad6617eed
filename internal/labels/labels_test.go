package labels

import (
	"fmt"
	"maps"
	"net/netip"
	"slices"
	"strings"
	"testing"
	"time"

	"github.com/isthmus-net/isthmus/internal/cluster"
	"github.com/isthmus-net/isthmus/internal/container"
)

func TestOptions(t *testing.T) {
	for _, c := range []struct{ name, value, want string }{
		{"proxy", "traefik", "metrics=prometheus proxy=traefik"},
		{" Proxy ", " Traefik. ,caddy,caddy\r", "metrics=prometheus proxy=caddy,traefik."},
		{"a.b", "prometheus.io/", "a.b=prometheus.io/ metrics=prometheus"},
		{"", "traefik", "as in labels.proxy"},
		{"a b", "traefik", "as in labels.proxy"},
		{"METRICS", "traefik", "defined twice"},
		{"proxy", "", `"" is not the start`},
		{"proxy", "traefik,", `"" is not the start`},
		{"proxy", "traefik.*", "without wildcards"},
		{"proxy", "traefik.enable=true", "without wildcards or values"},
		{"proxy", "a b", "is not the start"},
		{"proxy", strings.Repeat("x", maxOptions), "exceed 1024"},
	} {
		o := Options("metrics=prometheus")

		err := o.Add(c.name, c.value)
		if err == nil && string(o) != c.want {
			t.Errorf("labels.%s=%s gives %q, want %q", c.name, c.value, o, c.want)
		}
		if err != nil && (!strings.Contains(err.Error(), c.want) || o != "metrics=prometheus") {
			t.Errorf("labels.%s=%s gives %q and %v, want %q", c.name, c.value, o, err, c.want)
		}
	}
}

func FuzzOptions(f *testing.F) {
	f.Add("proxy", "traefik, caddy")

	f.Fuzz(func(t *testing.T, name, value string) {
		var o, again Options
		if o.Add(name, value) != nil {
			return
		}

		r := o.Readers()[0]
		if err := again.Add(r.Name, r.Prefixes.String()); err != nil || again != o {
			t.Errorf("%q becomes %q: %v", o, again, err)
		}
	})
}

// member returns a ready container whose host has the given options. labels contains pairs of a key and a value.
func member(name string, options Options, labels ...string) container.Member {
	report := container.Report{Container: "id-" + name, Labels: map[string]string{}}
	for pair := range slices.Chunk(labels, 2) {
		report.Labels[pair[0]] = pair[1]
	}

	r := cluster.Record{Name: name, Names: cluster.NamesOf([]string{name, report.Container}), IPv4: netip.MustParseAddr("10.0.0.1")}
	if options != "" {
		r.Listing = new(Budget).Describe(&report, options)
	}

	return container.Member{Record: r}
}

// TestListingFormat pins the encoding, which hosts of different releases exchange.
func TestListingFormat(t *testing.T) {
	report := container.Report{
		Container: "abc", Health: "healthy", Paused: true, Ports: []container.Port{"80/tcp"}, VolumesFrom: []string{"secret"}, Created: time.UnixMilli(1500),
		Labels: map[string]string{"Traefik.rule": "a && b", "secret": "x", cluster.ComposeProject: "shop", "com.docker.compose.project.config_files": "x"},
	}

	const want = `{"id":"abc","options":"proxy=traefik","labels":{"Traefik.rule":"a && b","com.docker.compose.project":"shop"},` +
		`"ports":["80/tcp"],"health":"healthy","paused":true,"created":1500,"withheld":"EWOAOSu4DcY="}`

	got := new(Budget).Describe(&report, "proxy=traefik")
	if string(got) != want {
		t.Errorf("got %s, want %s", string(got), want)
	}

	if printed := fmt.Sprintf("%v %+[1]v", cluster.Record{Listing: got}); strings.Contains(printed, "rule") {
		t.Errorf("a formatted record contains its labels: %s", printed)
	}
}

func TestLimits(t *testing.T) {
	const key = "traefik.x"

	for size, want := range map[int]bool{ContainerMax: false, ContainerMax + 1: true} {
		m := member("web", "proxy=traefik", key, strings.Repeat("\x01", size-len(key)), "unselected", strings.Repeat("x", ContainerMax))

		if l, _ := Decode(m.Record); l.TooLarge != want || (len(l.Labels) == 0) != want || l.ID != "id-web" {
			t.Errorf("%d bytes: too large is %t, with %d labels", size, l.TooLarge, len(l.Labels))
		}
	}

	var budget Budget
	published := 0

	for range 200 {
		r := cluster.Record{Listing: budget.Describe(&container.Report{Container: "id", Labels: map[string]string{key: strings.Repeat("x", 10_000)}}, "proxy=traefik")}
		if !IsTooLarge(r) {
			published += len(r.Listing)
		}
	}

	if published > HostMax || published < HostMax-ContainerMax {
		t.Errorf("the host publishes %d bytes, want almost %d", published, HostMax)
	}
}

func TestSelectByOptions(t *testing.T) {
	reader := Reader{"proxy", Prefixes{"a", "b"}}

	for _, c := range []struct {
		published     Options
		local, shared string // the keys that the reader sees, or "omitted"
	}{
		{"proxy=a,b", "a.1 a.2 b.1", "a.1 a.2 b.1"},
		{"other=c proxy=a,b,c", "a.1 a.2 b.1", "a.1 a.2 b.1"},
		{"proxy=a", "omitted", "a.1 a.2"},
		{"proxy=a.1,b", "omitted", "a.1 b.1"},
		{"proxy=a,c", "omitted", "omitted"},
		{"other=a,b", "omitted", "omitted"},
		{"", "omitted", "omitted"},
	} {
		for isShared, want := range map[bool]string{false: c.local, true: c.shared} {
			s := Select(Network{IsShared: isShared}, reader, []container.Member{member("web", c.published, "a.1", "", "a.2", "", "b.1", "", "c.1", "")})

			got := strings.Repeat("omitted", len(s.Unpublished))
			for _, c := range s.Containers {
				got += strings.Join(slices.Sorted(maps.Keys(c.Labels)), " ")
			}

			if got != want {
				t.Errorf("%q, shared %t: got %q, want %q", c.published, isShared, got, want)
			}
		}
	}
}

func TestSelectByReadiness(t *testing.T) {
	const options = "proxy=traefik"

	with := func(m container.Member, readiness container.Readiness) container.Member {
		m.Waiting = readiness != container.Ready
		m.Draining = readiness == container.Draining

		return m
	}

	outranked := with(member("outranked", options), container.Unready)
	outranked.IsOutranked = true

	malformed := member("malformed", options)
	malformed.Listing = "{"

	s := Select(Network{}, Reader{"proxy", Prefixes{"traefik"}}, []container.Member{
		with(member("replaced", options, "traefik.rule", "a"), container.Draining),
		member("replacement", options, "traefik.rule", "a"),
		with(member("unhealthy", options, "traefik.rule", "a"), container.Unready),
		with(member("last", options, "traefik.rule", "b"), container.Draining),
		with(member("starting", options, "traefik.rule", "b"), container.Unready),
		member("unlabeled", options),
		with(member("unlabeled-draining", options), container.Draining),
		outranked,
		malformed,
		member("large", options, "traefik.rule", strings.Repeat("x", ContainerMax)),
		{Name: "unreported", Names: "unreported"},
	})

	got := map[bool][]string{}
	for _, c := range s.Containers {
		got[c.IsListed] = append(got[c.IsListed], c.Name)
	}

	if want := "map[false:[replaced outranked] true:[replacement unhealthy last starting unlabeled unlabeled-draining]]"; fmt.Sprint(got) != want {
		t.Errorf("got %v, want %s", got, want)
	}
	if got := fmt.Sprint(s.Listed(), " ", s.Unpublished[0].Name, " ", s.TooLarge[0].Name, " ", s.Unreported[0].Name); got != "6 malformed large unreported" {
		t.Errorf("got %s", got)
	}
}

func TestViewCombinesSelections(t *testing.T) {
	const options = "metrics=b proxy=a"

	self := member("self", options, "a", strings.Repeat("x", ContainerMax))
	members := []container.Member{self, member("web", options, "a", "1", "b", "2")}
	front, back := Network{ID: "1", Name: "front"}, Network{ID: "2", Name: "back"}
	shared := Select(front, Reader{"proxy", Prefixes{"a"}}, members)

	var v View
	v.Add(front, self.Record, shared)
	v.Add(front, self.Record, Select(front, Reader{"metrics", Prefixes{"b"}}, members))
	v.Add(back, self.Record, Select(back, Reader{"proxy", Prefixes{"a"}}, members))

	if web := v.Containers["id-web"]; len(v.Networks) != 2 || len(web.Attachments) != 2 || len(web.Labels) != 2 || !web.IsListed {
		t.Errorf("the view has %v and %+v", v.Networks, web)
	}
	if own := v.Containers[v.Self]; own.Name != "self" || own.IsListed || len(own.Labels) > 0 || len(own.Attachments) != 2 {
		t.Errorf("the reader itself is %+v", own)
	}
	if web := shared.Containers[0]; len(web.Labels) != 1 || len(web.Attachments) != 1 {
		t.Errorf("a selection that other readers use has become %+v", web)
	}
}
