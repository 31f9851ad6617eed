package names

import (
	"fmt"
	"maps"
	"net/netip"
	"slices"
	"strings"
	"testing"
	"testing/synctest"
	"time"

	"pgregory.net/rapid"

	"github.com/isthmus-net/isthmus/internal/cluster"
	"github.com/isthmus-net/isthmus/internal/container"
	"github.com/isthmus-net/isthmus/internal/engine"
	"github.com/isthmus-net/isthmus/internal/vip"
)

func containerRecord(network uint32, n byte, waiting bool, names ...string) cluster.Record {
	return cluster.Record{
		Network: network, Endpoint: cluster.EndpointID{byte(network), n}, Names: cluster.NamesOf(names), Waiting: waiting,
		IPv4: netip.AddrFrom4([4]byte{10, byte(network), 0, n}), IPv6: netip.AddrFrom16([16]byte{0xfd, byte(network), 15: n}),
	}
}

func reported(name string, aliases ...string) engine.Endpoint {
	return engine.Endpoint{ID: name, Report: container.Report{Name: name, Names: append([]string{name}, aliases...)}}
}

func recordsOf(list ...cluster.Record) records {
	out := records{}
	for _, r := range list {
		out[r.Key()] = r
	}
	return out
}

func TestLookup(t *testing.T) {
	only4 := containerRecord(1, 9, false, "only4")
	only4.IPv6 = netip.Addr{}
	var d Directory
	d.Set("host1", recordsOf(
		cluster.Record{Network: 1}, // the host's own record
		containerRecord(1, 2, false, "web1", "web", "a1b2c3"), containerRecord(1, 3, false, "web2", "WEB"), containerRecord(1, 4, true, "web3", "web"),
		containerRecord(1, 5, true, "db1", "db"), containerRecord(1, 6, true, "db2", "db"), only4, containerRecord(1, 7, false, "a.b", "a"),
	))
	d.Set("host2", recordsOf(containerRecord(2, 2, false, "web", "mail"), containerRecord(3, 2, false, "secret")))
	d.SetNetworks([]uint32{1, 2})
	one := View{Directory: &d, Networks: []Network{{ID: 1, Name: "app"}}}
	both := View{Directory: &d, Networks: []Network{{ID: 1, Name: "app"}, {ID: 2, Name: "app.back"}}}
	back := View{Directory: &d, Networks: []Network{both.Networks[1], both.Networks[0]}}
	bridge := Network{Name: "own", Docker: map[string]bool{"web": true, "mail": true}}
	first := View{Directory: &d, Networks: []Network{bridge, {ID: 1, Name: "app"}}}
	last := View{Directory: &d, Networks: []Network{{ID: 1, Name: "app"}, bridge}}
	links := map[string]string{"web": "DB1", "linked": "db2", "gone": "nobody", "db1": "nobody"}
	linked := View{Directory: &d, Networks: []Network{{ID: 1, Name: "app", Links: links}, {ID: 2, Name: "back"}}}
	beside := View{Directory: &d, Networks: []Network{{ID: 1, Name: "app"}, {Name: "own", Docker: bridge.Docker, Links: map[string]string{"db": "mail"}}}}
	for _, tc := range []struct {
		view  View
		name  string
		v6    bool
		want  string
		known bool
	}{
		{one, "web", false, "10.1.0.2 10.1.0.3", true}, // the unhealthy container is omitted
		{one, "Web", false, "10.1.0.2 10.1.0.3", true},
		{one, "web", true, "fd01::2 fd01::3", true},
		{one, "db", false, "10.1.0.5 10.1.0.6", true}, // all are unhealthy
		{one, "web3", false, "10.1.0.4", true},
		{one, "a1b2c3", false, "10.1.0.2", true},
		{one, "only4", false, "10.1.0.9", true},
		{one, "only4", true, "", true},
		{one, "web1.app", false, "10.1.0.2", true},
		{one, "WEB1.app", false, "10.1.0.2", true},
		{one, "web1.APP", false, "", false},
		{one, "web1.other", false, "", false},
		{one, "a.b", false, "10.1.0.7", true},
		{one, "a.b.app", false, "10.1.0.7", true},
		{one, "mail", false, "", false},
		{one, "secret", false, "", false},
		{one, "", false, "", false},
		{one, ".", false, "", false},
		{one, ".app", false, "", false},
		{both, "web", false, "10.1.0.2 10.1.0.3", true},
		{back, "web", false, "10.2.0.2", true},
		{back, "web.app", false, "10.1.0.2 10.1.0.3", true},
		{both, "web.app.back", false, "10.2.0.2", true},
		{both, "mail", false, "10.2.0.2", true},
		{both, "secret", false, "", false},
		// Docker answers if one of its own networks comes first and has the name.
		{first, "web", false, "", false},
		{first, "WEB", false, "", false},
		{first, "web.own", false, "", false},
		{first, "web.app", false, "10.1.0.2 10.1.0.3", true},
		{first, "db", false, "10.1.0.5 10.1.0.6", true},
		{last, "web", false, "10.1.0.2 10.1.0.3", true},
		{last, "mail", false, "", false},
		// A link alias takes precedence, is case-sensitive, and hides the name in its network.
		{linked, "web", false, "10.1.0.5", true},
		{linked, "web.app", false, "10.1.0.5", true},
		{linked, "Web", false, "10.1.0.2 10.1.0.3", true},
		{linked, "linked", false, "10.1.0.6", true},
		{linked, "gone", false, "", false},
		{linked, "db1", false, "", false},
		{beside, "db", false, "", false},
	} {
		addrs, known := tc.view.Lookup(tc.name, tc.v6)
		slices.SortFunc(addrs, netip.Addr.Compare)
		if got := strings.Trim(fmt.Sprint(addrs), "[]"); got != tc.want || known != tc.known {
			t.Errorf("%s (IPv6 %t) is %q, %t; want %q, %t", tc.name, tc.v6, got, known, tc.want, tc.known)
		}
	}
	for addr, want := range map[string]string{"10.1.0.2": "web1.app", "fd01::3": "web2.app", "10.2.0.2": "web.app.back", "10.3.0.2": "", "10.9.9.9": ""} {
		if got := both.Reverse(netip.MustParseAddr(addr)); got != want {
			t.Errorf("%s is called %q, want %q", addr, got, want)
		}
	}
}

// TestPartialView checks that a query that arrives before the engine has reported the container's networks gets the
// same answer as a later query.
func TestPartialView(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		var d Directory
		d.Set("host1", recordsOf(containerRecord(1, 2, false, "db"), containerRecord(2, 2, false, "db")))
		d.SetNetworks([]uint32{1, 2})
		start := time.Now()
		ask := func(s *liveView, want string, after time.Duration) {
			t.Helper()
			addrs, _ := s.Lookup("db", false)
			if got := fmt.Sprint(addrs); got != want || time.Since(start) != after {
				t.Errorf("got %s after %s, want %s after %s", got, time.Since(start), want, after)
			}
		}
		partial := View{Directory: &d, Networks: []Network{{ID: 1}, {ID: 2}}, Partial: true}
		s := newLiveView()
		s.set(partial)
		time.AfterFunc(50*time.Millisecond, func() {
			s.set(View{Directory: &d, Networks: []Network{{ID: 2, Name: "own"}, {ID: 1, Name: "shared"}}})
		})
		if _, known := s.Lookup("example.com", false); known {
			t.Error("a name that nobody has is known")
		}
		ask(s, "[10.2.0.2]", 50*time.Millisecond)

		// If the engine never reports the container, all queries share a single timeout.
		s, start = newLiveView(), time.Now()
		s.set(partial)
		ask(s, "[10.1.0.2]", partialViewTimeout)
		ask(s, "[10.1.0.2]", partialViewTimeout)

		// Only the engine knows that a name is a link to a service.
		app := Network{ID: 3, Services: vip.Options("sql=10.3.0.200").Services()}
		s, start = newLiveView(), time.Now()
		s.set(View{Directory: &d, Networks: []Network{app}, Partial: true})

		app.Links = map[string]string{"db": "sql"}
		time.AfterFunc(50*time.Millisecond, func() { s.set(View{Directory: &d, Networks: []Network{app}}) })
		ask(s, "[10.3.0.200]", 50*time.Millisecond)
	})
}

// TestIncrementalUpdates compares a directory that received every change with one that received only the final state.
func TestIncrementalUpdates(t *testing.T) {
	names := []string{"web", "db", "Web", "a.b", "mail"}
	record := rapid.Custom(func(t *rapid.T) cluster.Record {
		return containerRecord(rapid.Uint32Range(1, 3).Draw(t, "network"), rapid.ByteRange(1, 6).Draw(t, "n"), rapid.Bool().Draw(t, "waiting"),
			rapid.SliceOfNDistinct(rapid.SampledFrom(names), 0, 3, strings.ToLower).Draw(t, "names")...)
	})
	rapid.Check(t, func(t *rapid.T) {
		var d Directory
		last := map[cluster.HostID]records{}
		var kept []uint32
		for range rapid.IntRange(1, 20).Draw(t, "steps") {
			if rapid.IntRange(0, 4).Draw(t, "keep") == 0 {
				kept = rapid.SliceOfNDistinct(rapid.Uint32Range(1, 3), 0, 3, rapid.ID).Draw(t, "networks")
				d.SetNetworks(kept)
				continue
			}
			host := cluster.HostID(rapid.SampledFrom([]string{"a", "b"}).Draw(t, "host"))
			now := records{}
			for _, r := range rapid.SliceOfN(record, 0, 5).Draw(t, "records") {
				r.Endpoint[2] = host[0] // endpoint IDs are unique across hosts
				now[r.Key()] = r
			}
			last[host] = now
			d.Set(host, now)
		}
		var fresh Directory
		fresh.SetNetworks(kept)
		for host, r := range last {
			fresh.Set(host, r)
		}
		for _, id := range []uint32{1, 2, 3} {
			if a, b := sizes(d.networks[id]), sizes(fresh.networks[id]); !maps.Equal(a, b) {
				t.Fatalf("network %d has %v, want %v", id, a, b)
			}
			for _, name := range names {
				a, b := d.find(id, strings.ToLower(name)), fresh.find(id, strings.ToLower(name))
				slices.SortFunc(a, order)
				slices.SortFunc(b, order)
				if !slices.Equal(a, b) {
					t.Fatalf("%s in network %d is %v, want %v", name, id, a, b)
				}
			}
		}
	})
}

func order(a, b entry) int { return slices.Compare(a.endpoint[:], b.endpoint[:]) }

// sizes returns the number of entries for each name, to check that unused names are removed.
func sizes(n *network) map[string]int {
	out := map[string]int{}
	if n != nil {
		for name, bearers := range n.byName {
			out[name] = len(bearers)
		}
		for domain, count := range n.below {
			out["."+domain] = count
		}
	}
	return out
}

// BenchmarkDirectory measures one container starting on a host with 100 containers, in a cluster with 100,000.
func BenchmarkDirectory(b *testing.B) {
	var d Directory
	d.SetNetworks([]uint32{1})
	stream := func(host, extra int) records {
		out := records{}
		for n := range 100 + extra {
			r := containerRecord(1, byte(n), false, fmt.Sprintf("web-%d-%d", host, n), "web")
			r.Endpoint = cluster.EndpointID{byte(host), byte(host >> 8), byte(n)}
			out[r.Key()] = r
		}
		return out
	}
	for host := range 1000 {
		d.Set(cluster.HostID(fmt.Sprint(host)), stream(host, 0))
	}
	both := []records{stream(0, 1), stream(0, 0)}
	b.Run("change", func(b *testing.B) {
		for i := range b.N {
			d.Set("0", both[i%2])
		}
	})
	v := View{Directory: &d, Networks: []Network{{ID: 1, Name: "app"}}}
	b.Run("lookup", func(b *testing.B) {
		for range b.N {
			v.Lookup("web-7-7", false)
		}
	})
}

// TestManyAliases checks a proxy that has all of its domains as aliases, and that a container with too many names to
// publish is reported.
func TestManyAliases(t *testing.T) {
	for _, tc := range []struct {
		aliases int
		cut     string
	}{{2000, ""}, {20000, "proxy"}} {
		proxy := reported("proxy")
		for n := range tc.aliases {
			proxy.Names = append(proxy.Names, fmt.Sprintf("shop-%d.example.com", n))
		}
		g := &fakeGossip{}
		p := Publisher{Local: local{endpoints: map[string]engine.Endpoint{"proxy": proxy}}, Gossip: g}
		p.Publish([]cluster.Record{{Network: 1, Endpoint: cluster.EndpointIDOf("proxy")}})
		if all := len(g.published[0].Names.List()) == len(proxy.Names); all != (tc.cut == "") || p.Truncated() != tc.cut {
			t.Errorf("%d aliases: all told %t, cut %q", tc.aliases, all, p.Truncated())
		}
	}
}

// local is a fake implementation of Local.
type local struct {
	endpoints map[string]engine.Endpoint
	called    string
	sandboxes []Sandbox
	networks  []uint32
	down      map[cluster.HostID]bool
}

func (l local) Endpoints() map[string]engine.Endpoint { return l.endpoints }
func (l local) NameFromRequest(cluster.Record) string { return l.called }
func (l local) Sandboxes() []Sandbox                  { return l.sandboxes }
func (l local) BackendNetworks() []uint32             { return l.networks }
func (local) SubscribeHosts() <-chan struct{}         { return nil }
func (local) SocketMasked() bool                      { return false }
func (local) Updated()                                {}

func (l local) IsHostDown(host cluster.HostID) (isDown, isProbed bool) {
	isDown, isProbed = l.down[host]
	return isDown, isProbed
}

// fakeGossip is a fake implementation of Gossip.
type fakeGossip struct {
	published []cluster.Record
	streams   []cluster.Stream
	members   []cluster.Member
	converged bool
}

func (h *fakeGossip) Publish(records []cluster.Record) { h.published = records }
func (h *fakeGossip) Streams() []cluster.Stream        { return h.streams }
func (h *fakeGossip) Members() []cluster.Member        { return h.members }
func (h *fakeGossip) Converged() bool                  { return h.converged }
func (h *fakeGossip) Subscribe() <-chan struct{}       { return nil }
