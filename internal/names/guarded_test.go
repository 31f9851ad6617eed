package names

import (
	"fmt"
	"net/netip"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"testing"
	"testing/synctest"
	"time"

	"github.com/isthmus-net/isthmus/internal/cluster"
	"github.com/isthmus-net/isthmus/internal/engine"
	"github.com/isthmus-net/isthmus/internal/vip"
)

func TestGuardedNames(t *testing.T) {
	hook := containerRecord(1, 4, false, "hook")
	hook.Endpoint = cluster.EndpointIDOf("ab")
	endpoints := map[string]engine.Endpoint{"ab": reported("hook", "cron")}

	var d Directory
	d.SetNetworks([]uint32{1, 2})
	d.Set("here", recordsOf(containerRecord(1, 2, true, "web"), containerRecord(1, 3, false, "cron"), hook, containerRecord(2, 2, false, "db")))
	d.Set("there", recordsOf(containerRecord(1, 5, false, "Web"), containerRecord(1, 6, false, "db", "shop.example.com")))

	plan := (*guardPlan)(nil).next(&d, "here", endpoints)
	service := func(name string, n byte) vip.Service {
		return vip.Service{Name: name, Addrs: []netip.Addr{netip.AddrFrom4([4]byte{10, 1, 1, n})}}
	}

	const always = "cron cron.app db.app shop.example.com shop.example.com.app "
	app, other := Network{ID: 1, Name: "app"}, Network{ID: 2, Name: "other"}
	bridge := Network{Name: "own", Docker: map[string]bool{"db": true}}

	for name, c := range map[string]struct {
		networks []Network
		search   []string
		want     string
	}{
		"only local names":    {[]Network{other}, []string{"lan"}, ""},
		"another network":     {[]Network{app, other}, nil, always + "db"},
		"local network first": {[]Network{other, app}, nil, always},
		"bridge":              {[]Network{app, bridge}, nil, always + "db"},
		"bridge first":        {[]Network{bridge, app}, nil, always},
		"links": {
			[]Network{{ID: 1, Name: "app", Links: map[string]string{"far": "db", "near": "web", "gone": "nobody"}}},
			nil, always + "db far far.app",
		},
		"services": {
			[]Network{{ID: 1, Name: "app", Services: []vip.Service{service("web", 1), service("idle", 2)}}},
			nil, always + "db idle idle.app tasks.web tasks.web.app",
		},
		"search domains": {
			[]Network{{ID: 2, Name: "other", Services: []vip.Service{service("idle", 2)}}},
			[]string{"lan"}, "idle idle.lan idle.other idle.other.lan",
		},
	} {
		got := plan.namesFor(View{Directory: &d, Networks: c.networks}, c.search)
		want := slices.Sorted(strings.FieldsSeq(c.want))

		if denied := slices.Compact(slices.Sorted(slices.Values(got.Denied))); !slices.Equal(denied, want) || got.Allowed != nil {
			t.Errorf("%s: got %+v, want %v", name, got, want)
		}
	}
}

// TestCopiesAreGuarded checks that Docker's resolver never gets the name of a local copy.
func TestCopiesAreGuarded(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		c := newDataCluster()

		for _, steps := range []string{"a:up b:up", "a:off", "b:restart"} {
			c.do(steps)

			for id, want := range map[cluster.HostID]bool{"a": false, "b": true} {
				h := c.hosts[id]
				view := View{Directory: &h.service.directory, Networks: []Network{{ID: 1, Name: "app"}}}

				denied := (*guardPlan)(nil).next(view.Directory, id, h.endpoints).namesFor(view, nil).Denied
				if slices.Contains(denied, "db") != want || slices.Contains(denied, "db.app") != want {
					t.Errorf("after %s, host %s denies %q", steps, id, denied)
				}
			}
		}
	})
}

func remoteNames(count int, format string) records {
	out := records{}
	for i := range count {
		r := cluster.Record{Network: 1, Endpoint: cluster.EndpointID{9, byte(i >> 8), byte(i)}, Names: cluster.Names(fmt.Sprintf(format, i))}
		out[r.Key()] = r
	}

	return out
}

// TestGuardsOfLargeNetworks checks that the rules stay small, and that further remote containers do not change them.
func TestGuardsOfLargeNetworks(t *testing.T) {
	var d Directory
	d.SetNetworks([]uint32{1})
	d.Set("here", recordsOf(containerRecord(1, 2, false, "web")))
	d.Set("proxy", recordsOf(containerRecord(1, 3, false, "example.com")))

	var plan *guardPlan

	const patterns = "{[example.com example.com.app] [ app] false [web web.app]}"

	for _, step := range []struct {
		count        int
		format, want string
	}{
		{maxListed + 1, "c%d", patterns},
		{20000, "c%d", patterns},
		{20000, "web.%d." + strings.Repeat("x", 25), patterns},
		{maxListed - 1, "c%d", patterns},
		{maxListedDotted, "c%d.example.com", "{[] [] true [web web.app]}"},
		{0, "", "{[example.com example.com.app] [] false []}"},
	} {
		d.Set("there", remoteNames(step.count, step.format))
		plan = plan.next(&d, "here", nil)

		if got := fmt.Sprint(plan.namesFor(View{Directory: &d, Networks: []Network{{ID: 1, Name: "app"}}}, nil)); got != step.want {
			t.Errorf("%d names like %s: got %.200s, want %s", step.count, step.format, got, step.want)
		}
	}
}

// TestManySearchDomains checks that the last search domain is guarded on both sides of the limit.
func TestManySearchDomains(t *testing.T) {
	const count = 100

	var d Directory
	d.SetNetworks([]uint32{1})
	d.Set("here", recordsOf(containerRecord(1, 2, false, "web")))
	d.Set("there", remoteNames(count-1, "c%d"))

	plan := (*guardPlan)(nil).next(&d, "here", nil)
	view := View{Directory: &d, Networks: []Network{{ID: 1}}}
	search := append(slices.Repeat([]string{"lan"}, maxSearched/count-1), "last")

	if got := plan.namesFor(view, search); got.DeniesAll || !slices.Contains(got.Denied, "c0.last") {
		t.Errorf("at the limit, the guard is %.200s", fmt.Sprint(got))
	}

	got := plan.namesFor(view, append(search, "more"))
	if !got.DeniesAll || len(got.Denied) > count || !slices.Equal(got.Allowed, []string{"web"}) {
		t.Errorf("above the limit, the guard is %.200s", fmt.Sprint(got))
	}
}

func TestSearchDomains(t *testing.T) {
	path := filepath.Join(t.TempDir(), "resolv.conf")
	if err := os.WriteFile(path, []byte("nameserver 127.0.0.11\nsearch lan. . corp.example a b c d e\noptions ndots:0\n"), 0o600); err != nil {
		t.Fatal(err)
	}

	if got := searchDomains(path); !slices.Equal(got, strings.Fields("lan corp.example a b c d e")) {
		t.Errorf("got %q", got)
	}
}

func TestLearning(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		old := Sandbox{Path: "old", Networks: []Network{{ID: 1, Name: "app"}, {ID: 2, Name: "other"}}}
		recent := Sandbox{Path: "new", Networks: old.Networks}

		s := NewService(Config{Host: "here", Gossip: &fakeGossip{}})
		s.directory.SetNetworks([]uint32{1, 2})
		s.directory.Set("here", recordsOf(containerRecord(2, 2, false, "db", "near")))
		s.directory.Set("third", recordsOf(containerRecord(2, 3, false, "mq")))

		v := learningView{newLiveView(), s, func(name string) bool { return name != "near" }}
		v.set(View{Directory: &s.directory, Networks: old.Networks})

		check := func(from sources, serves, guards bool, pending string) {
			t.Helper()
			s.learn(from, []Sandbox{old})

			got := slices.DeleteFunc([]string{"db", "mq", "mq.other", "near"}, func(name string) bool { return !v.IsPending(name) })
			if s.mayServe(old) != serves || s.mayGuard(old) != guards || strings.Join(got, " ") != pending {
				t.Errorf("serves: %t, guards: %t, pending: %v", s.mayServe(old), s.mayGuard(old), got)
			}
			if !s.mayServe(recent) || !s.mayGuard(recent) {
				t.Error("a new container has to wait")
			}
		}

		isolated := sources{hasLocalNames: true, lacksHosts: true}
		check(sources{}, false, false, "db mq")
		check(isolated, false, false, "db mq")

		time.Sleep(learnTimeout)
		check(isolated, true, false, "db mq")

		time.Sleep(startGrace)
		s.isComplete.Store(true)
		check(isolated, true, false, "db")

		s.directory.Set("there", recordsOf(containerRecord(1, 2, false, "db")))
		check(isolated, true, false, "")
		check(sources{hasLocalNames: true}, true, true, "")
	})
}
