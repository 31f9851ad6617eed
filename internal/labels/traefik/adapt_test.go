package traefik

import (
	"fmt"
	"maps"
	"reflect"
	"regexp"
	"slices"
	"strings"
	"testing"

	"pgregory.net/rapid"

	"github.com/isthmus-net/isthmus/internal/cluster"
	"github.com/isthmus-net/isthmus/internal/container"
	"github.com/isthmus-net/isthmus/internal/labels"
)

var abbreviations = strings.NewReplacer("R.", "traefik.http.routers.", "M.", "traefik.http.middlewares.", "S.", "traefik.http.services.")

// viewOf builds a view from lines such as "web/1 sick R.web.rule=Host(a) zone=x". A line starts with the name and the ID, and
// later lines are newer containers. The reader sees only the labels that start with "traefik" or "seen".
func viewOf(lines ...string) *labels.View {
	options := labels.Options("other=other proxy=seen,traefik")

	var members []container.Member

	for i, line := range lines {
		words := strings.Fields(line)
		name, id, _ := strings.Cut(words[0], "/")
		report := container.Report{Container: id, Labels: map[string]string{}}

		for _, word := range words[1:] {
			if key, value, isLabel := strings.Cut(word, "="); isLabel {
				report.Labels[abbreviations.Replace(key)] = strings.ReplaceAll(value, "_", " ")
			}
		}
		if slices.Contains(words, "sick") {
			report.Health = "unhealthy"
		}
		if !slices.Contains(words, "undated") {
			report.Created = report.Created.AddDate(2000, 0, i)
		}

		record := cluster.Record{Name: name, Draining: slices.Contains(words, "draining"), Listing: new(labels.Budget).Describe(&report, options)}
		members = append(members, container.Member{Record: record, IsOutranked: slices.Contains(words, "outranked"), IsFailed: slices.Contains(words, "failed")})
	}

	view := &labels.View{}
	view.Add(labels.Network{}, cluster.Record{}, labels.Select(labels.Network{}, options.Readers()[1], members))

	return view
}

var (
	suffix   = regexp.MustCompile(`-[0-9a-f]{8}\b`)
	guardKey = regexp.MustCompile(`^routers\.\w+-guard-X\.`)
)

// changes describes the omitted containers, the labels that containers have gained, and the added containers.
func changes(before, after *labels.View) string {
	var out []string

	for id, c := range after.Containers {
		old, exists := before.Containers[id]
		if old.IsListed && !c.IsListed {
			out = append(out, id+" omitted")
		}

		var added []string
		kind := "placeholder"

		for key, value := range c.Labels {
			text := suffix.ReplaceAllString(strings.TrimPrefix(key, "traefik.http.")+"="+value, "-X")
			if guardKey.MatchString(text) {
				kind = "guard"
			}

			if previous, had := old.Labels[key]; exists && (!had || previous != value) {
				out = append(out, id+" "+text)
			} else if !exists && !strings.Contains(key, "isthmus-") {
				added = append(added, guardKey.ReplaceAllString(text, ""))
			}
		}

		if slices.Sort(added); !exists {
			out = append(out, kind+" "+strings.Join(added, " "))
		}
	}

	slices.Sort(out)

	return strings.Join(out, "; ")
}

func TestAdapt(t *testing.T) {
	const (
		site      = " R.web.rule=Host(`a`) " // priority 9
		otherSite = " R.web.rule=Host(`b`) "
		protected = site + "R.web.middlewares=auth "
		oldAuth   = " M.auth.basicauth.users=old "
		newAuth   = " M.auth.basicauth.users=new "
		shared    = " S.s.loadbalancer.server.port=1 "
		kept      = "; placeholder middlewares.auth.basicauth.users="
		guard     = "guard priority=8 rule=Host(`a`)"
	)

	for _, c := range []struct {
		name, flags string
		containers  []string
		want        string
	}{
		{"public", "", []string{"web/1" + site, "web/2 failed" + site}, ""},
		{"replicas", "", []string{"web/1" + protected + oldAuth, "web/2" + protected + oldAuth}, guard},
		{"new password", "", []string{"web/1" + protected + oldAuth, "web/2" + protected + newAuth}, "1 omitted; " + guard + kept + "new"},
		{"undated", "", []string{"web/1" + protected + newAuth, "web/2 undated" + protected + oldAuth}, "2 omitted; " + guard + kept + "new"},
		{"more middlewares", "", []string{"web/1" + protected + oldAuth, "web/2" + site}, "2 omitted; " + guard},
		{"new router", "", []string{"web/1" + site, "web/2" + site + "R.api.rule=Host(`api`)"}, ""},
		{"new rule", "", []string{"web/1" + protected + "R.web.rule=Host(`longer`)", "web/2" + protected}, "1 omitted; " + guard + "; guard priority=8 rule=Host(`longer`)"},
		{"other service", "", []string{"web/1" + site, "web/2" + site + "S.web.loadbalancer.sticky.cookie=true"}, "1 omitted"},
		{"other container name", "", []string{"blue/1" + site, "green/2" + site}, ""},
		{"not enabled", "", []string{"web/1 traefik.enable=true" + site, "web/2" + otherSite}, ""},
		{"other Traefik", "Label(`seen`,`a`)", []string{"web/1 seen=a" + site, "web/2 seen=b" + otherSite}, ""},
		{"disabled", "", []string{"web/1 traefik.enable=false" + protected}, ""},

		{"other type", "", []string{"web/1" + protected + oldAuth, "web/2" + protected + "M.auth.compress=true"},
			"1 omitted; guard priority=10 rule=Host(`a`); " + guard + "; placeholder middlewares.auth.compress=true"},
		{"renamed router", "", []string{"web/1 R.old.rule=Host(`a`)" + shared, "web/2 R.b.rule=Host(`b`) R.old.rule=Host(`c`)" + shared}, "1 omitted"},
		{"protection of a failed replica", "", []string{"web/1" + site, "web/2 failed" + protected}, "guard priority=10 rule=Host(`a`)"},
		{"protection of another failed container", "", []string{"a/1" + site, "b/2 failed" + protected}, "guard priority=10 rule=Host(`a`)"},
		{"protection of a sick replica", "", []string{"web/1" + site, "web/2 sick" + protected}, guard},
		{"protection of a draining replica", "", []string{"web/1" + site, "web/2 draining outranked" + protected}, guard},
		{"protection under a new name", "", []string{"web/1 R.old.rule=Host(`a`)", "web/2" + protected}, "2 services.web-X.loadbalancer.server.port=; guard priority=10 rule=Host(`a`)"},

		{"failed", "", []string{"web/1 failed" + protected + oldAuth}, "guard priority=9 rule=Host(`a`)" + kept + "old"},
		{"failed with an old password", "", []string{"web/1 failed" + protected + oldAuth, "web/2" + protected + newAuth}, guard + kept + "new"},
		{"equal middleware names", "", []string{"a/1" + oldAuth, "b/2" + newAuth}, ""},
		{"mistyped field", "", []string{"web/1" + site + "R.web.middleware=auth R.web.other=1"}, guard},
		{"middleware of a service", "", []string{"web/1" + site + "S.s.middlewares=auth"}, guard},
		{"default rule", "", []string{"web/1 R.web.middlewares=auth"}, "guard priority=8"},
		{"TLS", "", []string{"web/1" + protected + "R.web.tls.certresolver=acme R.web.entryPoints=a"}, "guard entrypoints=a priority=8 rule=Host(`a`) tls=true"},
		{"new TLS options", "", []string{"web/1" + site + "R.web.tls.options=old", "web/2" + site + "R.web.tls.options=new"},
			"1 omitted; guard priority=10 rule=Host(`a`) tls.options=new tls=true; " + guard + " tls.options=new tls=true"},
		{"TLS options of another site", "", []string{"a/1 failed" + protected + "R.web.tls=true", "b/2 R.b.rule=Host(`A`) R.b.tls.options=b"},
			"guard priority=8 rule=Host(`A`) tls.options=b tls=true; guard priority=9 rule=Host(`a`) tls.options=b tls=true"},

		{"priority 1", "", []string{"web/1" + protected + "R.web.priority=1"}, "guard priority=-1 rule=Host(`a`)"},
		{"adjacent priorities", "", []string{"web/1" + protected + "R.web.Priority=2 R.a.priority=1 R.b.priority=3 R.c.priority=5"},
			"1 routers.b.priority=4; 1 routers.web.Priority=3; guard priority=2 rule=Host(`a`)"},

		{"equal names", "", []string{"web/1 R.a.rule=Host(`a`)", "web/2 R.b.rule=Host(`b`) R.b.service=web@docker"},
			"2 routers.b.service=web-X; 2 services.web-X.loadbalancer.server.port="},
		{"shared service", "", []string{"a/1" + site + shared, "b/2 R.b.rule=Host(`b`)" + shared}, ""},
		{"shared protected service", "", []string{"a/1" + protected + shared, "b/2 R.b.rule=Host(`b`)" + shared}, "1 omitted; guard priority=9 rule=Host(`a`)"},
		{"replicas without a common name", "", []string{"a/1" + protected + shared, "b/2" + protected + shared}, guard + "; " + guard},
		{"reference to a protected service", "", []string{"a/1" + protected + shared, "b/2 R.b.rule=Host(`b`) R.b.service=s"}, guard},

		{"constraint", "!Label(`zone`,`in`)", []string{"a/1 zone=in", "b/2 zone=out", "c/3"}, "1 omitted"},
		{"label of another reader", "!Label(`other`,`in`)", []string{"a/1 other=in", "b/2 other=out"}, "1 omitted"},
		{"pattern", "!LabelRegex(`zone`,`in`)", []string{"a/1 zone=in", "b/2 zone=out", "c/3"}, "1 omitted; 2 omitted"},
		{"empty value", "Label(`zone`,``)", []string{"a/1 zone=in", "b/2"}, "1 omitted"},
		{"middleware of an excluded container", "!Label(`zone`,`in`)", []string{"a/1 zone=in" + oldAuth}, "1 omitted"},
		{"label in the default rule", "Host(`{{ index .Labels \"host\" }}`)", []string{"a/1 host=a", "b/2 host=b" + site}, "1 omitted"},
		{"selected label", "Label(`seen`,`a`)", []string{"a/1 seen=a seen.other=b" + protected}, guard + " seen=a"},

		{"API as server", "", []string{
			"a/1 S.a.loadbalancer.server.url=http://name:07954", "b/2 S.b.loadBalancer.server.scheme=http://name:7954/#", "c/3 S.c.loadbalancer.server.port=7954",
		}, "1 omitted; 2 omitted"},
	} {
		view := viewOf(c.containers...)
		adapted, report := Adapt(view, settingsOf(t, c.flags))

		if got := changes(view, adapted); got != c.want {
			t.Errorf("%s:\ngot  %s\nwant %s", c.name, got, c.want)
		}
		if subjects := fmt.Sprint(slices.Collect(maps.Keys(report))); strings.ContainsAny(subjects, "=`") {
			t.Errorf("%s: the report contains a value: %s", c.name, subjects)
		}
	}
}

func settingsOf(t testing.TB, text string) (s Settings) {
	if err := s.search(text); err != nil {
		t.Fatal(err)
	}

	return s
}

func TestManyWithheldLabels(t *testing.T) {
	line := "web/1"
	for i := range 1000 {
		line += fmt.Sprintf(" label%d=x", i)
	}

	view, _ := Adapt(viewOf(line), settingsOf(t, "!Label(`label999`,`x`)"))

	if c := view.Containers["1"]; c.IsListed || len(c.Withheld) > 10 {
		t.Errorf("got %+v", c)
	}
}

func drawContainer(t *rapid.T, id int) string {
	pick := func(options ...string) string { return " " + rapid.SampledFrom(options).Draw(t, "word") }

	line := fmt.Sprintf("%s/%d hidden=secret", pick("web", "api"), id) + pick("", "", "sick", "failed", "draining", "outranked", "traefik.enable=false")

	for _, router := range []string{"R.a.", "R.b."} {
		if rapid.Bool().Draw(t, "router") {
			line += pick(router+"rule=Host(`x`)", router+"rule=Host(`y`)", router+"priority=1", router+"priority=2")
			line += pick("", router+"middlewares=m", router+"middlewares=n,m@docker") + pick("", "", router+"service=s")
		}
	}

	line += pick("", "M.m.basicauth.users=1", "M.m.basicauth.users=2", "M.m.chain.middlewares=n")
	line += pick("", "", "M.n.chain.middlewares=m", "M.n.chain.middlewares=o")

	return line + pick("", "", "S.s.loadbalancer.server.port=1", "S.s.loadbalancer.sticky.cookie=true", "S.web.loadbalancer.server.port=2")
}

// TestAdaptIsPure also checks that an unchanged cluster causes no event. TestTraefikOracle in e2e checks the effect on Traefik.
func TestAdaptIsPure(t *testing.T) {
	rapid.Check(t, func(t *rapid.T) {
		var lines []string
		for id := range rapid.IntRange(1, 7).Draw(t, "count") {
			lines = append(lines, drawContainer(t, id))
		}

		view := viewOf(lines...)
		first, _ := Adapt(view, Settings{})
		second, _ := Adapt(view, Settings{})

		if !reflect.DeepEqual(first, second) || !reflect.DeepEqual(view, viewOf(lines...)) {
			t.Fatal("the result varies, or a shared map has changed")
		}

		for _, c := range first.Containers {
			for key := range c.Labels {
				if !view.Prefixes().Selects(key) {
					t.Fatalf("the reader sees the label %s", key)
				}
			}
		}
	})
}

// BenchmarkAdapt uses protected sites with their own names, and replicas that differ and share all names.
func BenchmarkAdapt(b *testing.B) {
	for name, format := range map[string]string{
		"sites":    "web%d/%[1]d R.web%[1]d.rule=Host(`%[1]d`) R.web%[1]d.middlewares=auth%[1]d M.auth%[1]d.basicauth.users=%[1]d traefik.enable=true",
		"versions": "web/%d R.web.rule=Host(`%[1]d`) R.web.middlewares=auth,sso M.auth.basicauth.users=%[1]d traefik.enable=true",
		"unnamed":  "web%d/%[1]d R.web.rule=Host(`a`) R.web.middlewares=auth S.web.loadbalancer.server.port=80 traefik.enable=true",
	} {
		for _, count := range []int{1000, 4000} {
			var lines []string
			for i := range count {
				lines = append(lines, fmt.Sprintf(format, i))
			}

			view := viewOf(lines...)

			b.Run(fmt.Sprint(name, "/", count), func(b *testing.B) {
				for b.Loop() {
					Adapt(view, Settings{})
				}
			})
		}
	}
}
