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
		members = append(members, container.Member{Record: record, IsOutranked: slices.Contains(words, "outranked")})
	}

	view := &labels.View{}
	view.Add(labels.Network{}, cluster.Record{}, labels.Select(labels.Network{}, options.Readers()[1], members))

	return view
}

var suffix = regexp.MustCompile(`-[0-9a-f]{12}\b`)

// changes describes the omitted containers, and the labels that containers have gained.
func changes(before, after *labels.View) string {
	var out []string

	for id, c := range after.Containers {
		if before.Containers[id].IsListed && !c.IsListed {
			out = append(out, id+" omitted")
		}

		for key, value := range c.Labels {
			if old, exists := before.Containers[id].Labels[key]; !exists || old != value {
				out = append(out, suffix.ReplaceAllString(id+" "+strings.TrimPrefix(key, "traefik.")+"="+value, "-X"))
			}
		}
	}

	slices.Sort(out)

	return strings.Join(out, "; ")
}

func TestAdapt(t *testing.T) {
	const (
		site      = " R.web.rule=Host(`a`) "
		otherSite = " R.web.rule=Host(`b`) "
		protected = site + "R.web.middlewares=auth "
		oldAuth   = " M.auth.basicauth.users=old "
		newAuth   = " M.auth.basicauth.users=new "
		redirect  = " R.all.rule=HostRegexp(`.*`) "
		refusal   = "http.middlewares.auth.forwardauth.address=http://127.0.0.1:0"
	)

	for _, c := range []struct {
		name, flags string
		containers  []string
		want        string
	}{
		{"replicas", "", []string{"web/1" + protected + oldAuth, "web/2" + protected + oldAuth}, ""},
		{"new password", "", []string{"web/1" + protected + oldAuth, "web/2" + protected + newAuth}, "1 omitted"},
		{"undated", "", []string{"web/1" + protected + newAuth, "web/2 undated" + protected + oldAuth}, "2 omitted"},
		{"starting", "", []string{"web/1" + protected + oldAuth, "web/2 sick" + protected + newAuth}, "2 omitted"},
		{"draining", "", []string{"web/1" + protected + oldAuth, "web/2 draining" + protected + newAuth}, "2 omitted"},
		{"more middlewares", "", []string{"web/1" + protected + oldAuth, "web/2" + site}, "2 omitted"},
		{"new router", "", []string{"web/1" + site, "web/2" + site + "R.api.rule=Host(`api`)"}, ""},
		{"other container name", "", []string{"blue/1" + site, "green/2" + site}, "1 omitted"},
		{"other service", "", []string{"web/1" + site, "web/2" + site + "S.web.loadbalancer.sticky.cookie=true"}, "1 omitted"},
		{"shared service", "", []string{"a/1" + site + "S.s.loadbalancer.server.port=1", "b/2 R.b.rule=Host(`b`) S.s.loadbalancer.server.port=2"}, ""},
		{"equal meaning", "", []string{
			"web/1" + site + "R.web.entryPoints=a,_b S.web.loadBalancer.passHostHeader=true", "web/2" + site + "R.web.entrypoints=a,b",
		}, ""},
		{"case of a header", "", []string{
			"web/1" + site + "M.h.headers.customRequestHeaders.X=1", "web/2" + site + "M.h.headers.customRequestHeaders.x=1",
		}, "1 omitted"},

		{"disabled", "", []string{"web/1" + site, "other/2 traefik.enable=false" + site}, "2 omitted"},
		{"not enabled", "", []string{"web/1 traefik.enable=true" + site, "other/2" + site}, "2 omitted"},
		{"other Traefik", "constraints=Label(`seen`,`a`)", []string{"web/1 seen=a" + site, "other/2 seen=b" + protected + oldAuth}, "2 omitted"},

		{"equal names", "", []string{"web/1 R.a.rule=Host(`a`)", "web/2 R.b.rule=Host(`b`)"}, "1 http.services.web-X.loadbalancer.server.port="},
		{"equal router names", "", []string{"a/1" + site, "b/2" + otherSite}, "1 http.routers.web-X.rule=Host(`a`)"},
		{"shared redirection", "", []string{"a/1 R.a.rule=Host(`a`)" + redirect, "b/2 R.b.rule=Host(`b`)" + redirect}, "1 http.routers.all-X.rule=HostRegexp(`.*`)"},
		{"equal middleware names", "", []string{"a/1" + protected + oldAuth, "b/2 R.b.rule=Host(`b`) R.b.middlewares=auth" + newAuth},
			"1 http.middlewares.auth-X.basicauth.users=old; 1 http.routers.web.middlewares=auth-X"},

		{"undefined", "", []string{"web/1" + protected}, "1 " + refusal},
		{"other provider", "", []string{"web/1" + site + "R.web.middlewares=auth@file R.web.service=api@internal"}, ""},
		{"chain", "", []string{"web/1" + site + "R.web.middlewares=all@docker", "chain/2 sick M.all.chain.middlewares=auth"},
			"1 http.middlewares.all.chain.middlewares=auth; 1 " + refusal + "; 2 " + refusal},
		{"TCP", "", []string{"db/1 traefik.tcp.routers.db.middlewares=office"}, "1 tcp.middlewares.office.inflightconn.amount=0"},
		{"unlisted definition", "", []string{"web/1" + protected, "auth/2 outranked" + oldAuth}, "1 http.middlewares.auth.basicauth.users=old"},
		{"definition for another Traefik", "", []string{"web/1" + protected, "auth/2 traefik.enable=false" + oldAuth}, "1 " + refusal + "; 2 omitted"},
		{"undefined service", "", []string{"web/1" + protected + oldAuth + "R.web.service=api", "api/2 sick"}, "1 http.routers.web.service=noop@internal"},
		{"empty service", "allowEmptyServices", []string{"web/1" + protected + oldAuth + "R.web.service=api", "api/2 sick"}, ""},
		{"optional router", "", []string{"web/1" + site + "R.web.service=maintenance"}, ""},

		{"negation", "constraints=!Label(`zone`,`in`)", []string{"a/1 zone=in", "b/2 zone=out", "c/3"}, "1 omitted"},
		{"label of another reader", "constraints=!Label(`other`,`in`)", []string{"a/1 other=in", "b/2 other=out"}, "1 omitted"},
		{"pattern", "constraints=!LabelRegex(`zone`,`^in`)", []string{"a/1 zone=in", "b/2 zone=out", "c/3"}, "1 omitted; 2 omitted"},
		{"empty value", "constraints=Label(`zone`,``)", []string{"a/1 zone=in", "b/2"}, "1 omitted"},
		{"alternative", "constraints=Label(`seen`,`a`)||!(Label(`zone`,`in`))", []string{"a/1 zone=in seen=a", "b/2 zone=in"}, "2 omitted"},
		{"conjunction", "constraints=!(Label(`seen`,`a`)&&Label(`zone`,`in`))", []string{"a/1 zone=in seen=a", "b/2 zone=in"}, "1 omitted"},

		{"API as server", "", []string{
			"a/1 S.a.loadbalancer.server.url=http://name:07954", "b/2 S.b.loadBalancer.server.scheme=http://name:7954/#", "c/3 S.c.loadbalancer.server.port=7954",
		}, "1 omitted; 2 omitted"},
	} {
		settings, err := ReadSettings(container.Process{Args: []string{"--" + provider + c.flags}}, files(nil))
		if err != nil {
			t.Fatalf("%s: %v", c.name, err)
		}

		view := viewOf(c.containers...)
		report := Adapt(view, settings)

		if got := changes(viewOf(c.containers...), view); got != c.want {
			t.Errorf("%s:\ngot  %s\nwant %s", c.name, got, c.want)
		}
		if subjects := fmt.Sprint(slices.Collect(maps.Keys(report))); strings.ContainsAny(subjects, "=`") {
			t.Errorf("%s: the report contains a value: %s", c.name, subjects)
		}
	}
}

func TestManyWithheldLabels(t *testing.T) {
	line := "web/1"
	for i := range 1000 {
		line += fmt.Sprintf(" label%d=x", i)
	}

	view := viewOf(line)
	Adapt(view, Settings{constraint: parseConstraint("!Label(`label999`,`x`)")})

	if c := view.Containers["1"]; c.IsListed || len(c.Withheld) > 10 {
		t.Errorf("got %+v", c)
	}
}

func drawContainer(t *rapid.T, id int) string {
	pick := func(options ...string) string { return " " + rapid.SampledFrom(options).Draw(t, "word") }

	line := fmt.Sprintf("%s/%d", pick("web", "api"), id) + pick("", "", "sick", "draining", "outranked", "traefik.enable=false")

	for _, router := range []string{"R.a.", "R.b."} {
		if rapid.Bool().Draw(t, "router") {
			line += pick(router+"rule=Host(`x`)", router+"rule=Host(`y`)", router+"rule=Path(`/`)", router+"priority=1")
			line += pick("", router+"middlewares=m", router+"middlewares=n,m@docker") + pick("", "", router+"service=s")
		}
	}

	line += pick("", "M.m.basicauth.users=1", "M.m.basicauth.users=2", "M.m.errors.service=s")
	line += pick("", "", "M.n.chain.middlewares=m", "M.n.chain.middlewares=o")

	return line + pick("", "", "S.s.loadbalancer.server.port=1", "S.s.loadbalancer.sticky.cookie=true", "S.web.loadbalancer.server.port=2")
}

// TestTraefikRemovesNothing merges the served labels as Traefik does.
func TestTraefikRemovesNothing(t *testing.T) {
	rapid.Check(t, func(t *rapid.T) {
		var lines []string
		for id := range rapid.IntRange(1, 7).Draw(t, "count") {
			lines = append(lines, drawContainer(t, id))
		}

		settings := Settings{allowsEmptyServices: rapid.Bool().Draw(t, "allowEmptyServices")}
		original, view, again := viewOf(lines...), viewOf(lines...), viewOf(lines...)
		shared := maps.Clone(view.Containers)

		Adapt(view, settings)
		Adapt(again, settings)

		if !reflect.DeepEqual(view, again) || !reflect.DeepEqual(shared, original.Containers) {
			t.Fatal("the result varies, or a shared map has changed")
		}

		merged := config{}

		for id, c := range view.Containers {
			isUsed := isHealthy(c) || settings.allowsEmptyServices
			if !c.IsListed || !isUsed || c.Labels["traefik.enable"] == "false" {
				continue
			}

			own := parse(c)
			if len(own.ids("http", routers)) != len(parse(original.Containers[id]).ids("http", routers)) {
				t.Fatalf("container %s has lost a router: %v", id, c.Labels)
			}

			for n, d := range own {
				if merged[n] != nil && merged[n].text() != d.text() {
					t.Fatalf("%s is both %s and %s", n, merged[n].text(), d.text())
				}
				merged[n] = d
			}
		}

		for n, d := range merged {
			d.withReferences("http", func(target name) string {
				if isPublic := n.kind == routers && d["middlewares"].value == ""; merged[target] == nil && !isPublic {
					t.Fatalf("%s refers to the undefined %s", n, target)
				}

				return target.id
			})
		}
	})
}

// BenchmarkAdapt uses the most expensive kind of view, in which all sites have the same names.
func BenchmarkAdapt(b *testing.B) {
	for _, count := range []int{1000, 4000} {
		var lines []string
		for i := range count {
			lines = append(lines, fmt.Sprintf("web/%d R.web.rule=Host(`%[1]d`) R.web.middlewares=auth,sso M.auth.basicauth.users=%[1]d traefik.enable=true", i))
		}

		original := viewOf(lines...)

		b.Run(fmt.Sprint(count), func(b *testing.B) {
			for b.Loop() {
				Adapt(&labels.View{Containers: maps.Clone(original.Containers)}, Settings{})
			}
		})
	}
}
