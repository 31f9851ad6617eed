package bootstrap

import (
	"net/netip"
	"slices"
	"strings"
	"testing"

	"github.com/isthmus-net/isthmus/internal/cluster"
)

// firstHost returns the Machine of the first host in JOIN, after all entries have responded.
func firstHost(force bool) *Machine {
	m := New(Config{Host: "own", Join: []string{"own", "a", "b"}, Force: force})
	m.Step(Tick{NextID: "ff"})
	m.Step(Answered{Peer: "own", Self: true})
	for _, p := range []string{"a", "b"} {
		m.Step(free(p))
	}
	return m
}

func free(peer string) Answered {
	return Answered{Peer: peer, Answer: Answer{Host: cluster.HostID("host-" + peer), Name: peer}}
}

func effect[T Effect](all []Effect) (T, bool) {
	i := slices.IndexFunc(all, func(e Effect) bool { _, ok := e.(T); return ok })
	if i < 0 {
		var none T
		return none, false
	}
	return all[i].(T), true
}

// Responses from before a cluster was wanted may be stale, so all peers are queried again.
func TestPeersAreQueriedAgainBeforeBootstrap(t *testing.T) {
	m := firstHost(false)
	got := m.Step(Wanted{})
	if _, ok := effect[AskPromise](got); ok || len(got) != 3 {
		t.Fatalf("%v", got)
	}
	m.Step(Answered{Peer: "own", Self: true})
	m.Step(free("a"))
	got = m.Step(free("b"))
	if r, ok := effect[AskPromise](got); !ok || r.Cluster != "ff" {
		t.Errorf("%v", got)
	}
}

// A single objection blocks the bootstrap, even with Force.
func TestObjection(t *testing.T) {
	for _, force := range []bool{false, true} {
		for _, ok := range []bool{true, false} {
			m := firstHost(force)
			m.Step(Wanted{})
			for _, e := range []Event{Answered{Peer: "own", Self: true}, free("a"), free("b"), PromiseAnswered{Peer: "a", Cluster: "ff", OK: true, Answer: free("a").Answer}} {
				m.Step(e)
			}
			got := m.Step(PromiseAnswered{Peer: "b", Cluster: "ff", OK: ok, Answer: free("b").Answer})
			if _, founds := effect[CreateCluster](got); founds != ok {
				t.Errorf("force %v, agreed %v: %v", force, ok, got)
			}
		}
	}
}

// A promise ends only through a response from its recipient, to a query that was sent after the promise.
func TestOnlyRecipientEndsPromise(t *testing.T) {
	at := Promise{Cluster: "aa", Bootstrapper: "host-a", Name: "a"}
	m := firstHost(false)
	m.Step(Tick{NextID: "fe"}) // queries all peers
	if got := m.Step(PromiseAsked{Promise: at, Token: 1}); len(got) != 2 || got[0] != (SavePromise{at}) || got[1] != (AnswerPromise{1, true}) {
		t.Fatalf("%v", got)
	}
	if got := m.Step(PromiseAsked{Promise: Promise{Cluster: "bb", Bootstrapper: "host-b"}, Token: 2}); len(got) != 1 || got[0] != (AnswerPromise{2, false}) {
		t.Errorf("a second promise: %v", got)
	}
	m.Step(free("a"))
	if m.Promise() != at {
		t.Error("it ended by an answer from before")
	}
	m.Step(Tick{NextID: "fd"})
	busy := free("a")
	busy.Answer.Bootstrapping = "aa"
	m.Step(busy)
	m.Step(Tick{NextID: "fc"})
	wiped := free("a")
	wiped.Answer.Host = "host-c"
	m.Step(wiped)
	if m.Promise() != at {
		t.Error("it ended although its recipient is still bootstrapping, or another host answered")
	}
	for range idlePause {
		m.Step(Tick{NextID: "fb"})
	}
	if got := m.Step(free("a")); len(got) != 1 || got[0] != (SavePromise{}) || m.Promise() != (Promise{}) {
		t.Errorf("the recipient gave up: %v", got)
	}
}

// Of two concurrent bootstrap attempts, the one with the higher cluster ID is abandoned.
func TestHigherClusterIDYields(t *testing.T) {
	for _, tt := range []struct {
		other cluster.ID
		ok    bool
	}{{"ee", true}, {"fff", false}} {
		m := firstHost(false)
		m.Step(Wanted{})
		for _, e := range []Event{Answered{Peer: "own", Self: true}, free("a"), free("b")} {
			m.Step(e)
		}
		if m.Bootstrapping() != "ff" {
			t.Fatalf("bootstrapping %q", m.Bootstrapping())
		}
		got := m.Step(PromiseAsked{Promise: Promise{Cluster: tt.other, Bootstrapper: "host-b"}, Token: 1})
		if r, _ := effect[AnswerPromise](got); r.OK != tt.ok || (m.Bootstrapping() == "") != tt.ok {
			t.Errorf("%s: %v, bootstrapping %q", tt.other, got, m.Bootstrapping())
		}
	}
}

// A host rejoins its former cluster instead of bootstrapping a new one, unless JOIN directs it elsewhere. The same
// applies to the cluster of a member that queries the host.
func TestFormerMembers(t *testing.T) {
	at := netip.MustParseAddrPort("10.0.0.3:7950")
	old := Answered{Peer: at.String(), At: at, Answer: Answer{Host: "host-3", Cluster: "old"}}
	in := func(peer string, id cluster.ID) Answered {
		a := free(peer)
		a.Answer.Cluster = id
		return a
	}
	self := Answered{Peer: "own", Self: true}
	for _, tt := range []struct {
		name   string
		join   []string
		events []Event
		want   cluster.ID
	}{
		{"JOIN is empty", nil, []Event{old}, "old"},
		{"JOIN names another cluster", []string{"a"}, []Event{old, in("a", "new")}, "new"},
		{"JOIN names another cluster, which is empty", []string{"a"}, []Event{old, Answered{Peer: "a", Answer: Answer{Host: "host-a", Cluster: "new", Empty: true}}}, "new"},
		{"another host must bootstrap", []string{"a"}, []Event{old, free("a")}, ""},
		{"another host must bootstrap, and does not answer", []string{"a"}, []Event{old, Answered{Peer: "a", Err: "no answer"}}, ""},
		{"the first of JOIN, before the others answer", []string{"own", "a"}, []Event{old, self}, ""},
		{"the first of JOIN, and another has a cluster", []string{"own", "a"}, []Event{old, self, in("a", "new")}, "new"},
		{"the first of JOIN, and another has none", []string{"own", "a"}, []Event{old, self, free("a")}, "old"},
	} {
		for _, called := range []bool{false, true} {
			c := Config{Host: "own", Join: tt.join}
			if !called {
				c.Former = []netip.AddrPort{at}
			}
			m := New(c)
			m.Step(Tick{NextID: "ff"})
			if called {
				m.Step(MemberSeen{At: at})
			}
			var got cluster.ID
			for _, e := range tt.events {
				if e, ok := effect[JoinCluster](m.Step(e)); ok {
					got = e.Cluster
				}
			}
			if got != tt.want {
				t.Errorf("%s, called %v: enters %q, want %q", tt.name, called, got, tt.want)
			}
		}
	}
}

// The hosts in JOIN may have been removed or replaced since they led a host to its cluster.
func TestRejoinWithOutdatedJoin(t *testing.T) {
	at := netip.MustParseAddrPort("10.0.0.3:7950")
	other := Answered{Peer: "a", Answer: Answer{Host: "host-a", Cluster: "new"}}

	for first, want := range map[*Answered]cluster.ID{{Peer: "a", Err: "no answer"}: "old", new(free("a")): "old", &other: "new"} {
		m := New(Config{Host: "own", Join: []string{"a"}, Former: []netip.AddrPort{at}, Rejoins: true})
		m.Step(Tick{NextID: "ff"})

		effects := m.Step(Answered{Peer: at.String(), At: at, Answer: Answer{Host: "host-3", Cluster: "old"}})
		for range 2 { // A silent entry gets a second query.
			effects = append(effects, m.Step(*first)...)
		}

		if e, _ := effect[JoinCluster](effects); e.Cluster != want {
			t.Errorf("after %+v: joins %q, want %q", *first, e.Cluster, want)
		}
	}
}

func TestCompare(t *testing.T) {
	for _, tt := range []struct {
		own        cluster.ID
		empty      bool
		other      cluster.ID
		otherEmpty bool
		want, back Verdict
	}{
		{"a", false, "b", false, Conflict, Conflict},
		{"a", true, "b", false, Dissolve, Remain},
		{"b", true, "a", false, Dissolve, Remain},
		{"a", true, "b", true, Remain, Dissolve},
	} {
		if got := Compare(tt.own, tt.empty, tt.other, tt.otherEmpty); got != tt.want {
			t.Errorf("%+v: %s", tt, got)
		}
		if got := Compare(tt.other, tt.otherEmpty, tt.own, tt.empty); got != tt.back {
			t.Errorf("%+v, the other way round: %s", tt, got)
		}
	}
}

// The status text names the missing hosts and the remedy.
func TestText(t *testing.T) {
	at := func(s string) netip.AddrPort { return netip.MustParseAddrPort(s) }
	here := func(name string) Answered {
		return Answered{Peer: name, Answer: Answer{Host: cluster.HostID(name), Name: name}}
	}
	self := Answered{Peer: "host1", Self: true}
	away := Answered{Peer: "host3", At: at("10.0.0.3:7950"), Err: "no answer"}
	list := []string{"host1", "host2", "host3"}
	member := func(name string, id cluster.ID, empty bool) Answered {
		a := here(name)
		a.Answer.Cluster, a.Answer.Empty = id, empty
		return a
	}
	promised := here("host2")
	promised.Answer.Promise = Promise{"c1", "old", "host1", at("10.0.0.1:7950")}
	for _, tt := range []struct {
		name   string
		config Config
		events []Event
		says   []string
		stuck  bool
	}{
		{"one of JOIN is away", Config{Host: "own", Join: list}, []Event{here("host1"), here("host2"), away},
			[]string{"no cluster yet; creating the first network bootstraps one; hosts in JOIN: host1 and host2 respond, host3 (10.0.0.3:7950) does not"}, false},
		{"the first is away", Config{Host: "own", Join: []string{"host3", "host2"}}, []Event{away, here("host2")},
			[]string{"host3 (10.0.0.3:7950) is the first host in JOIN and must bootstrap the cluster, but does not respond (no answer); correct JOIN or start that host"}, true},
		{"no majority", Config{Host: "own", Join: list}, []Event{self, away, Answered{Peer: "host2", Err: "connection refused"}},
			[]string{"1 of 3 hosts in JOIN respond", "host2 does not respond (connection refused); host3 (10.0.0.3:7950) does not respond (no answer); correct JOIN"}, true},
		{"two clusters", Config{Host: "own", Join: list}, []Event{member("host1", "c1", false), member("host2", "c2", false)},
			[]string{"two clusters that both have networks (cluster c1 at host1; cluster c2 at host2)", "set JOIN to the hosts of one cluster"}, true},
		{"two clusters, one empty", Config{Host: "own", Join: list}, []Event{member("host1", "c1", true), member("host2", "c2", false), here("host3"), Joined{Err: "name taken"}},
			[]string{"name taken"}, true},
		{"the first host does not bootstrap", Config{Host: "own", Join: list}, []Event{here("host1"), here("host2"), here("host3"), Wanted{}, BootstrapAnswered{Peer: "host1", Err: "1 of 3 hosts in JOIN respond"}},
			[]string{"host1, the first host in JOIN, did not bootstrap the cluster: 1 of 3"}, true},
		{"another host started to bootstrap", Config{Host: "own", Join: list}, []Event{self, promised, here("host3")},
			[]string{"host2 reports that host1 (10.0.0.1:7950) is bootstrapping cluster c1", "if the state is lost, set FOUND=force"}, true},
		{"a promise was given", Config{Host: "own", Promise: Promise{"c1", "other", "host9", at("10.0.0.9:7950")}}, nil,
			[]string{"host9 (10.0.0.9:7950) had started to bootstrap cluster c1", "if the state is lost, set FOUND=force"}, false},
		{"a member knows this host", Config{Host: "own", Known: []netip.AddrPort{at("10.0.0.9:7950")}}, []Event{Answered{Peer: "10.0.0.9:7950", Err: "connection refused"}},
			[]string{"10.0.0.9:7950 belongs to a cluster that knows this host, but does not respond (connection refused)"}, true},
	} {
		m := New(tt.config)
		m.Step(Tick{NextID: "ff"})
		for _, e := range tt.events {
			m.Step(e)
		}
		text, stuck := m.Text()
		if strings.Contains(text, "FOUND=force") != strings.Contains(text, "the state is lost") {
			t.Errorf("%s: %q advises bootstrapping a second cluster", tt.name, text)
		}
		for _, s := range tt.says {
			if !strings.Contains(text, s) {
				t.Errorf("%s: %q lacks %q", tt.name, text, s)
			}
		}
		if stuck != tt.stuck {
			t.Errorf("%s: stuck is %v: %q", tt.name, stuck, text)
		}
		if m.Bootstrapping() != "" {
			t.Errorf("%s: it bootstraps", tt.name)
		}
	}
}

// A host prefers the cluster that has networks. Of two empty clusters, it joins the one with the lower ID.
func TestClusterPreference(t *testing.T) {
	for _, tt := range []struct {
		name string
		a, b Answer
		want cluster.ID
	}{
		{"a has networks", Answer{Cluster: "c2"}, Answer{Cluster: "c1", Empty: true}, "c2"},
		{"b has networks", Answer{Cluster: "c1", Empty: true}, Answer{Cluster: "c2"}, "c2"},
		{"both are empty", Answer{Cluster: "c2", Empty: true}, Answer{Cluster: "c1", Empty: true}, "c1"},
		{"both have networks", Answer{Cluster: "c1"}, Answer{Cluster: "c2"}, ""},
	} {
		m := New(Config{Host: "own", Join: []string{"a", "b"}})
		m.Step(Answered{Peer: "a", Answer: tt.a})
		var got cluster.ID
		for _, e := range m.Step(Answered{Peer: "b", Answer: tt.b}) {
			if e, ok := e.(JoinCluster); ok {
				got = e.Cluster
			}
		}
		if got != tt.want {
			t.Errorf("%s: enters %q", tt.name, got)
		}
	}
}

// With Force, a host bootstraps a cluster even if no peer responds, but still joins an existing cluster.
func TestForce(t *testing.T) {
	m := New(Config{Host: "own", Join: []string{"a", "b"}, Force: true})
	m.Step(Tick{NextID: "ff"})
	m.Step(Answered{Peer: "a", Err: "no answer"})
	if got := m.Step(Wanted{}); len(got) != 1 { // a query to b is already in flight
		t.Fatalf("%v", got)
	}
	m.Step(Answered{Peer: "a", Err: "no answer"})
	got := m.Step(Answered{Peer: "b", Err: "no answer"})
	if len(got) != 1 || got[0] != (CreateCluster{"ff"}) {
		t.Errorf("nobody answers: %v", got)
	}
	m = New(Config{Host: "own", Join: []string{"a", "b"}, Force: true})
	m.Step(Tick{NextID: "ff"})
	m.Step(Wanted{})
	m.Step(Answered{Peer: "a", Err: "no answer"})
	m.Step(Answered{Peer: "b", Answer: Answer{Host: "b", Cluster: "c1"}})
	got = m.Step(Answered{Peer: "a", Err: "no answer"})
	if len(got) != 1 {
		t.Errorf("one has a cluster: %v", got)
	} else if e, ok := got[0].(JoinCluster); !ok || e.Cluster != "c1" {
		t.Errorf("one has a cluster: %v", got)
	}
}
