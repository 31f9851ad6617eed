package names

import (
	"fmt"
	"net/netip"
	"strings"
	"testing"
	"testing/synctest"
	"time"

	"github.com/isthmus-net/isthmus/internal/cluster"
	"github.com/isthmus-net/isthmus/internal/engine"
	"github.com/isthmus-net/isthmus/internal/vip"
)

func TestServiceNames(t *testing.T) {
	task := containerRecord(1, 4, false, "shop_web.1.k3lh0nb0y5k9x1l2c7w4a8d6e")
	task.Name = "shop_web.1.k3lh0nb0y5k9x1l2c7w4a8d6e"
	task.Services = cluster.NamesOf([]string{"shop_web", "Web"})

	oneOff := containerRecord(1, 5, false, "shop-web-run-1")
	oneOff.Name = "shop-web-run-1"
	oneOff.Services = cluster.NamesOf([]string{"web"})

	var d Directory
	d.SetNetworks([]uint32{1})
	d.Set("host1", recordsOf(containerRecord(1, 2, false, "web"), containerRecord(1, 3, true, "old", "web"), task, oneOff))

	services := vip.Options("idle=10.1.0.201 web=10.1.0.200").Services()
	v := View{Directory: &d, Networks: []Network{{ID: 1, Name: "app", Services: services}}}

	for name, want := range map[string]string{
		"web":           "[10.1.0.200] true",
		"WEB.app":       "[10.1.0.200] true",
		"idle":          "[10.1.0.201] true",
		"tasks.web":     "[10.1.0.2 10.1.0.4] true",
		"tasks.web.app": "[10.1.0.2 10.1.0.4] true",
		"tasks.old":     "[] false",
	} {
		if got := fmt.Sprint(v.Lookup(name, false)); got != want {
			t.Errorf("%s: got %s, want %s", name, got, want)
		}
	}

	if got := fmt.Sprint(v.Lookup("web", true)); got != "[] true" {
		t.Errorf("a service without an IPv6 address resolves to %s", got)
	}
	if got := v.Reverse(netip.MustParseAddr("10.1.0.2")); got != "10-1-0-2.app" {
		t.Errorf("the reverse name of container web is %s, which does not resolve to it", got)
	}
	if got := v.Reverse(netip.MustParseAddr("10.1.0.200")); got != "web.app" {
		t.Errorf("the reverse name of the service is %q", got)
	}
}

func TestLookupForHost(t *testing.T) {
	s := NewService(Config{})
	s.directory.Set("host1", recordsOf(containerRecord(1, 2, false, "web", "www.shop.example"), containerRecord(1, 3, true, "web")))

	for name, want := range map[string]string{
		"web":           "[10.1.0.2 fd01::2] true",
		"tasks.web":     "[10.1.0.2 fd01::2] true",
		"shop.example":  "[] true",
		"example":       "[] true",
		"ample":         "[] false",
		"tasks.example": "[] false",
	} {
		if got := fmt.Sprint(s.LookupForHost(1, name)); got != want {
			t.Errorf("%s: got %s, want %s", name, got, want)
		}
	}
}

// TestUnreportedContainer checks a container whose name is known only from Docker's request.
func TestUnreportedContainer(t *testing.T) {
	p := &Publisher{Local: local{called: "web"}, Gossip: &fakeGossip{}}
	p.Publish([]cluster.Record{containerRecord(1, 2, false)})

	var d Directory
	d.SetNetworks([]uint32{1})
	d.Set("host1", p.Records())
	v := View{Directory: &d, Networks: []Network{{ID: 1}}}

	if got := fmt.Sprint(v.Lookup("web", false)); got != "[10.1.0.2] true" {
		t.Errorf("the only container resolves to %s", got)
	}

	d.Set("host2", recordsOf(containerRecord(1, 3, false, "web")))
	if got := fmt.Sprint(v.Lookup("web", false)); got != "[10.1.0.3] true" {
		t.Errorf("beside a ready container, the answer is %s", got)
	}

	if p.Unnamed(-time.Second) != 1 {
		t.Error("the status would not show that the report is missing")
	}
}

func TestMaxBackends(t *testing.T) {
	s := NewService(Config{})
	for n := range vip.MaxBackends + 100 {
		r := containerRecord(1, 0, n < 50, "web")
		r.IPv4 = netip.AddrFrom4([4]byte{10, 1, byte(n >> 8), byte(n)})
		s.directory.Set(cluster.HostID(fmt.Sprint(n)), recordsOf(r))
	}

	if got := s.WithBackends(1, vip.Service{Name: "web"}).Backends; len(got) != vip.MaxBackends || got[0].IPv4.String() != "10.1.0.50" {
		t.Errorf("got %d backends, starting with %v", len(got), got[0])
	}
}

// TestRestartedPlugin checks that backends remain while their plugin learns their names again.
func TestRestartedPlugin(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		g := &fakeGossip{}
		s := NewService(Config{Host: "own", Gossip: g, Publisher: &Publisher{}})

		check := func(when string, epoch uint32, want int, list ...cluster.Record) time.Time {
			g.streams = []cluster.Stream{{Owner: "other", Epoch: epoch, Seq: 1, Records: recordsOf(list...)}}
			until := s.syncDirectory()

			if got := s.WithBackends(1, vip.Service{Name: "web"}).Backends; len(got) != want {
				t.Errorf("%s: got %v, want %d backends", when, got, want)
			}

			return until
		}

		unnamed := containerRecord(1, 2, false)
		check("before the restart", 1, 2, containerRecord(1, 2, false, "a", "web"), containerRecord(1, 3, false, "b", "web"))
		time.Sleep(time.Until(check("after the restart", 2, 1, unnamed)))
		check("if the names never arrive", 2, 0, unnamed)
	})
}

func TestComplete(t *testing.T) {
	g := &fakeGossip{converged: true, members: []cluster.Member{{ID: "own", State: cluster.Alive}}}
	p := &Publisher{Local: local{}, Gossip: g}
	s := NewService(Config{Host: "own", Gossip: g, Publisher: p, Local: local{networks: []uint32{1}}})

	check := func(when string, want bool) {
		if s.sourcesAreComplete() != want {
			t.Errorf("%s: want complete %t", when, want)
		}
	}

	s.graceStart = s.graceStart.Add(-startGrace)
	check("during a slow first reconcile", false)

	p.Publish([]cluster.Record{{Network: 1, Endpoint: cluster.EndpointIDOf("web")}})
	check("before Docker lists the containers", false)

	p.Local = local{endpoints: map[string]engine.Endpoint{"web": reported("web", "a1b2")}}
	p.Republish()
	check("with all names", true)

	g.streams = []cluster.Stream{{Owner: "other", Records: recordsOf(containerRecord(1, 2, false))}}
	check("while another plugin learns the names of backends", false)

	g.streams = []cluster.Stream{{Owner: "other", Records: recordsOf(containerRecord(2, 2, false))}}
	check("while another plugin learns other names", true)

	g.converged = false
	check("before gossip converges", false)

	s.graceStart = s.graceStart.Add(-startGrace)
	check("if no other host responds", true)

	g.members = append(g.members, cluster.Member{ID: "slow", State: cluster.Alive})
	check("during the first reconcile of another host", false)

	s.started = s.started.Add(-publishGrace)
	s.graceStart = s.graceStart.Add(-startGrace)
	check("if that host never publishes", true)
}

// TestReadiness runs one container per host. Its name describes its own state, and whether its plugin is stopped, its
// tunnel is cut or its host has failed.
func TestReadiness(t *testing.T) {
	for _, c := range []struct{ containers, preferred, retained string }{
		{"healthy healthy-stopped healthy-failed draining unhealthy unhealthy-stopped", "healthy", "healthy-stopped"},
		{"healthy-stopped healthy-failed draining unhealthy", "healthy-stopped", ""},
		{"healthy-stopped unhealthy-stopped", "healthy-stopped", ""},
		{"healthy-failed draining draining-stopped unhealthy", "draining draining-stopped", ""},
		{"healthy-failed unhealthy unhealthy-stopped", "unhealthy unhealthy-stopped", ""},
		{"healthy-failed", "", ""},
		{"healthy healthy-cut healthy-stopped", "healthy", "healthy-stopped"},
		{"healthy-cut healthy-stopped", "healthy-stopped", ""},
		{"healthy-cut draining", "draining", ""},
		{"healthy-cut draining-cut unhealthy", "healthy-cut", ""},
		{"draining-cut unhealthy unhealthy-cut", "unhealthy", ""},
		{"unhealthy-cut healthy-failed", "unhealthy-cut", ""},
	} {
		g := &fakeGossip{}
		down := map[cluster.HostID]bool{}
		cut := map[cluster.HostInNetwork]bool{}

		for i, name := range strings.Fields(c.containers) {
			health, fault, _ := strings.Cut(name, "-")
			e := reported(name, "web")
			if health == "draining" {
				e.Signals = map[int]time.Time{15: time.Now()}
			} else {
				e.Health = health
			}

			r := containerRecord(1, byte(i+1), false)

			p := Publisher{Local: local{endpoints: map[string]engine.Endpoint{r.Endpoint.String(): e}}, Gossip: g}
			p.Publish([]cluster.Record{r})

			m := cluster.Member{ID: cluster.HostID(name), State: cluster.Alive}
			if fault == "stopped" || fault == "failed" {
				m.State = cluster.Failed
			}

			// Neither the probes to a stopped plugin nor those of another network count.
			cut[cluster.HostInNetwork{Host: m.ID, Network: 1}] = fault != ""
			cut[cluster.HostInNetwork{Host: m.ID, Network: 2}] = true

			down[m.ID] = fault == "failed"
			g.members = append(g.members, m)
			g.streams = append(g.streams, cluster.Stream{Owner: m.ID, Seq: 1, Records: p.Records()})
		}

		s := NewService(Config{Host: "own", Gossip: g, Publisher: &Publisher{}, Local: local{down: down}})
		s.directory.unreachable = cut
		s.syncDirectory()

		web := s.WithBackends(1, vip.Service{Name: "web"})
		preferred, retained := web.Backends, web.Retained
		if namesOf(preferred) != c.preferred || namesOf(retained) != c.retained {
			t.Errorf("%s: preferred %q and retained %q, want %q and %q", c.containers, namesOf(preferred), namesOf(retained), c.preferred, c.retained)
		}

		addrs, _ := View{Directory: &s.directory, Networks: []Network{{ID: 1}}}.Lookup("web", false)
		if len(addrs) != len(preferred) {
			t.Errorf("%s: DNS returns %v, but the backends are %v", c.containers, addrs, preferred)
		}
	}
}

func namesOf(backends []vip.Backend) string {
	var names []string
	for _, b := range backends {
		names = append(names, b.Name)
	}

	return strings.Join(names, " ")
}
