package rules_test

import (
	"encoding/json"
	"net/netip"
	"slices"
	"strings"
	"testing"

	"github.com/isthmus-net/isthmus/internal/cluster"
	"github.com/isthmus-net/isthmus/internal/ledger/rules"
)

func TestCloneIsDetectedByMachine(t *testing.T) {
	full := cluster.Machine{ID: "m1", UUID: "u1", MAC: "02:00:00:00:00:01"}
	for _, tc := range []struct {
		name    string
		was, is cluster.Machine
		clone   string // substring of the refusal; "" if the Hello is accepted
	}{
		{"the same", full, full, ""},
		{"another machine id", full, cluster.Machine{ID: "m2", UUID: "u1", MAC: full.MAC}, "machine ID m1, not m2"},
		{"another UUID", full, cluster.Machine{ID: "m1", UUID: "u2", MAC: full.MAC}, "product UUID u1, not u2"},
		{"a new network card", full, cluster.Machine{ID: "m1", UUID: "u1", MAC: "02:00:00:00:00:02"}, ""},
		{"another MAC, no UUID", cluster.Machine{ID: "m1", MAC: "a"}, cluster.Machine{ID: "m1", MAC: "b"}, "MAC address a, not b"},
		{"another MAC, UUID not readable any more", full, cluster.Machine{ID: "m1", MAC: "b"}, "MAC address"},
		{"another MAC, UUID not known before", cluster.Machine{ID: "m1", MAC: "a"}, cluster.Machine{ID: "m1", UUID: "u", MAC: "b"}, "MAC address"},
		{"another UUID is all there is", cluster.Machine{UUID: "u1"}, cluster.Machine{ID: "m", UUID: "u2"}, "product UUID"},
		{"nothing known before", cluster.Machine{}, full, ""},
		{"nothing known now", full, cluster.Machine{}, ""},
	} {
		t.Run(tc.name, func(t *testing.T) {
			l := newLog(t)
			first := hello("a", 1)
			first.Hello.Machine = tc.was
			l.sessions["a"] = l.apply(first).Index
			l.must("a", attach("10.1.0.0/24"))
			was := l.r.Hosts[id("a")]
			for _, nonce := range []uint64{2, 1} { // a clone that includes memory also has the same nonce
				c := hello("a", nonce)
				c.Hello.Machine = tc.is
				res := l.apply(c)
				if tc.clone == "" {
					if res.Refused != nil {
						t.Fatal(res.Refused)
					}
					continue
				}
				if res.Refused == nil || res.Refused.Code != cluster.Clone || !slices.Equal(res.Refused.Holders, []cluster.HostID{id("a")}) {
					t.Fatalf("hello: %+v", res)
				}
				for _, w := range []string{tc.clone, "host a", "isthmus reset", "isthmus adopt"} {
					if !strings.Contains(res.Refused.Text, w) {
						t.Errorf("%q does not say %q", res.Refused.Text, w)
					}
				}
				if l.r.Hosts[id("a")].Session != was.Session {
					t.Error("the clone cost the original its session")
				}
			}
			if tc.clone != "" {
				l.must("a", grant("10.1.0.0/24", 8))
			}
		})
	}
}

func TestMachineFieldsAreRetained(t *testing.T) {
	l := newLog(t)
	for i, m := range []cluster.Machine{{ID: "m1", UUID: "u1", MAC: "a"}, {ID: "m1"}, {UUID: "u1", MAC: "b"}} {
		c := hello("a", uint64(i+1))
		c.Hello.Machine = m
		if res := l.apply(c); res.Refused != nil {
			t.Fatal(res.Refused)
		}
	}
	if got, want := l.r.Hosts[id("a")].Machine, (cluster.Machine{ID: "m1", UUID: "u1", MAC: "b"}); got != want {
		t.Errorf("machine %+v, want %+v", got, want)
	}
}

func TestReinstalledHostTakesItsNameBack(t *testing.T) {
	l := newLog(t, "a", "b")
	l.must("a", attach("10.1.0.0/16"))
	l.must("b", attach("10.1.0.0/16"))
	block := l.must("a", grant("10.1.0.0/16", 8)).Lease

	anew := hello("a2", 1)
	anew.Hello.Name, anew.Hello.Address = "a", l.r.Hosts[id("a")].Address
	if res := l.apply(anew); res.Refused != nil || len(res.Leases) != 0 {
		t.Fatalf("hello of the new identity: %+v", res)
	}
	if got := l.r.HostName(id("a2")); got != "a" {
		t.Errorf("the new identity is called %q", got)
	}
	former := "a-" + id("a").Short()
	if h := l.r.Hosts[id("a")]; h.Name != former || h.Session != 0 || h.Replaced != id("a2") || h.Address.IsValid() {
		t.Errorf("the old identity: %+v", h)
	}
	if !l.r.Leases.Get(block.ID).Equal(block) {
		t.Error("the old identity lost its lease")
	}
	l.refused("a", grant("10.1.0.0/16", 8), cluster.StaleSession)

	// The old identity's leases are reported and released under its new name.
	l.refused("b", exact("10.1.0.0/16", "10.1.0.5"), cluster.Held, "former installation of host a", "`isthmus node rm "+former+" --dead`")
	if got := l.r.HostsByName(former); len(got) != 1 || got[0].ID != id("a") {
		t.Errorf("called %s: %v", former, got)
	}
	l.must("b", forget("a", false))
	l.must("b", exact("10.1.0.0/16", "10.1.0.5"))
}

func TestRetiredNameIsUnique(t *testing.T) {
	l := newLog(t, "a")
	squatter := hello("b", 1)
	squatter.Hello.Name = "a-" + id("a").Short()
	l.apply(squatter)
	anew := hello("a2", 1)
	anew.Hello.Name, anew.Hello.Address = "a", l.r.Hosts[id("a")].Address
	if res := l.apply(anew); res.Refused != nil {
		t.Fatal(res.Refused)
	}
	if got := l.r.HostName(id("a")); got == "a" || got == squatter.Hello.Name {
		t.Errorf("the old identity is called %q", got)
	}
}

func forget(name string, dead bool) cluster.Command {
	return cluster.Command{Forget: &cluster.Forget{Host: id(name), Dead: dead}}
}

func confirm(name string) cluster.Command {
	return cluster.Command{Host: id(name), Confirm: &cluster.Confirm{}}
}

// twoNetworks creates a vxlan network on 10.1.0.0/24 and a macvlan network on 10.2.0.0/24. Hosts a and b are attached
// to both, and each leases one block of each.
func twoNetworks(t *testing.T) (l *log, leases map[string]cluster.Lease) {
	l, leases = newLog(t, "a", "b"), map[string]cluster.Lease{}
	for pool, mode := range map[string]string{"10.1.0.0/24": "vxlan", "10.2.0.0/24": "macvlan"} {
		for _, host := range []string{"a", "b"} {
			l.must(host, attach(pool))
			l.must(host, network(cluster.Definition{Mode: mode}, pool))
			leases[host+" "+mode] = l.must(host, grant(pool, 8)).Lease
		}
	}
	return l, leases
}

func TestForgetQuarantinesUnfencedLeases(t *testing.T) {
	l, leases := twoNetworks(t)
	res := l.must("b", forget("a", false))
	if !slices.EqualFunc(res.Leases, []cluster.Lease{leases["a macvlan"]}, cluster.Lease.Equal) {
		t.Errorf("in quarantine: %v", res.Leases)
	}
	if ok := l.r.Leases.Has(leases["a vxlan"].ID); ok {
		t.Error("a block behind a fence is still leased")
	}
	h := l.r.Hosts[id("a")]
	if _, answers := l.r.Requests[id("a")]; !h.Tombstone || h.Session != 0 || answers {
		t.Errorf("host %+v", h)
	}
	for _, p := range l.r.Pools {
		if slices.Contains(p.Holders, id("a")) {
			t.Errorf("pool %s is held by the forgotten host", p.Key)
		}
	}

	// The host is never admitted again, and a second Forget changes nothing.
	if res := l.apply(hello("a", 77)); res.Refused == nil || res.Refused.Code != cluster.Forgotten || !strings.Contains(res.Refused.Text, "isthmus reset") {
		t.Errorf("hello of a forgotten host: %+v", res)
	}
	l.refused("a", grant("10.1.0.0/24", 8), cluster.Forgotten, "isthmus reset")
	before, _ := json.Marshal([]any{l.r.Hosts, l.r.Leases, l.r.Pools})
	l.must("b", forget("a", false))
	if after, _ := json.Marshal([]any{l.r.Hosts, l.r.Leases, l.r.Pools}); string(after) != string(before) {
		t.Errorf("forgotten twice: %s, before %s", after, before)
	}

	// A quarantined address counts as held, and the refusal includes the remedy.
	in := leases["a macvlan"].Block.Addr().Next().Next().String()
	why := l.refused("b", exact("10.2.0.0/24", in), cluster.Held, "host a was removed", "`isthmus node rm a --dead`")
	if !slices.Equal(why.Holders, []cluster.HostID{id("a")}) {
		t.Errorf("holders %v", why.Holders)
	}
	l.must("b", grant("10.1.0.0/24", 8))

	if res := l.must("b", forget("a", true)); len(res.Leases) != 0 {
		t.Errorf("still in quarantine: %v", res.Leases)
	}
	l.must("b", exact("10.2.0.0/24", in))
}

func TestConfirmEndsQuarantine(t *testing.T) {
	l, leases := twoNetworks(t)
	if res := l.apply(confirm("a")); res.Refused == nil || res.Refused.Code != cluster.Invalid || !strings.Contains(res.Refused.Text, "isthmus leave") {
		t.Errorf("confirm of a member: %+v", res)
	}
	l.must("b", forget("a", false))
	for range 2 {
		if res := l.apply(confirm("a")); res.Refused != nil || res.Index != l.r.Index {
			t.Errorf("confirm: %+v", res)
		}
		if ok := l.r.Leases.Has(leases["a macvlan"].ID); ok {
			t.Error("still in quarantine")
		}
	}
	if res := l.apply(confirm("nobody")); res.Refused != nil {
		t.Errorf("confirm of a host that is not known: %v", res.Refused)
	}
}

// A network that exists only because of quarantined leases can be redefined with another mode. The leases stay in
// quarantine.
func TestQuarantineOutlivesTheModeOfItsNetwork(t *testing.T) {
	l := newLog(t, "a", "b")
	l.must("a", attach("10.2.0.0/24"))
	n := l.must("a", network(cluster.Definition{Mode: "macvlan"}, "10.2.0.0/24")).Network
	lease := l.must("a", grant("10.2.0.0/24", 8)).Lease
	l.must("b", forget("a", false))
	l.must("b", attach("10.2.0.0/24"))
	if m := l.must("b", network(cluster.Definition{Mode: "vxlan"}, "10.2.0.0/24")).Network; m.ID != n.ID || m.Def.Mode != "vxlan" {
		t.Fatalf("network %+v", m)
	}
	l.must("b", forget("a", false))
	if ok := l.r.Leases.Has(lease.ID); !ok {
		t.Error("the quarantine ended with the mode")
	}
	l.must("b", leaveNet(n.ID))
	l.must("b", detach("10.2.0.0/24"))
	l.apply(confirm("a"))
	if !l.r.Empty() {
		t.Errorf("left over: %+v", l.r.Pools)
	}
}

func TestForgetFreesTheName(t *testing.T) {
	l, leases := twoNetworks(t)
	l.must("b", forget("a", false))
	anew := hello("a2", 1)
	anew.Hello.Name = "a"
	if res := l.apply(anew); res.Refused != nil {
		t.Fatalf("hello under a freed name: %v", res.Refused)
	}
	// Two hosts now have the name a, so the remedy identifies the removed one by its ID.
	l.refused("b", exact("10.2.0.0/24", leases["a macvlan"].Block.Addr().Next().Next().String()), cluster.Held, "`isthmus node rm "+id("a").Short()+" --dead`")
	if got := l.r.HostsByName("a"); len(got) != 2 || got[0].ID != id("a2") {
		t.Errorf("called a: %v", got)
	}
}

func TestForgetIsRefused(t *testing.T) {
	l, _ := twoNetworks(t)
	l.refused("a", forget("a", false), cluster.Invalid, "isthmus leave", "node rm a")
	l.refused("a", forget("nobody", true), cluster.Invalid, id("nobody").Short(), "isthmus status")
	l.must("b", forget("a", false))
	l.refused("a", forget("b", false), cluster.Forgotten)
}

func TestLeave(t *testing.T) {
	l, leases := twoNetworks(t)
	leave := cluster.Command{Leave: &cluster.Leave{}}
	why := l.refused("a", leave, cluster.InUse, "host a", "10.1.0.0/24", "10.2.0.0/24", "docker network rm")
	if !slices.Equal(why.Holders, []cluster.HostID{id("a")}) {
		t.Errorf("holders %v", why.Holders)
	}
	for _, n := range l.r.Networks {
		l.must("a", leaveNet(n.ID))
	}
	l.must("a", leave)
	if _, ok := l.r.Hosts[id("a")]; ok || l.r.Leases.Len() != 2 {
		t.Errorf("after leaving: hosts %v, leases %v", l.r.Hosts, l.r.Leases)
	}
	if ok := l.r.Leases.Has(leases["a vxlan"].ID); ok {
		t.Error("a lease stayed behind")
	}
	l.must("a", leave) // a retry succeeds, because the response may have been lost
	l.refused("a", grant("10.1.0.0/24", 8), cluster.UnknownHost)
	l.hello("a") // Leave leaves no tombstone
	l.must("a", attach("10.1.0.0/24"))
}

func TestLastLeaveDeletesPools(t *testing.T) {
	l := newLog(t, "a")
	l.must("a", attach("10.1.0.0/24"))
	l.must("a", grant("10.1.0.0/24", 8))
	l.must("a", attach("10.2.0.0/24"))
	l.must("a", cluster.Command{Leave: &cluster.Leave{}})
	if !l.r.Empty() || len(l.r.Hosts)+len(l.r.Requests) != 0 {
		t.Errorf("left over: %+v", l.r)
	}
}

func TestDissolve(t *testing.T) {
	l := newLog(t, "a", "b")
	at := []netip.AddrPort{netip.MustParseAddrPort("192.0.2.9:7950"), netip.MustParseAddrPort("[2001:db8::1]:7950")}
	into := func(id cluster.ID) cluster.Command {
		return cluster.Command{Dissolve: &cluster.Dissolve{Into: id, At: at}}
	}
	l.refused("a", into("c1"), cluster.Invalid, "into itself")
	l.must("b", attach("10.1.0.0/24"))
	why := l.refused("a", into("c0"), cluster.InUse, "b still holds", "10.1.0.0/24", "isthmus reset")
	if !slices.Equal(why.Holders, []cluster.HostID{id("b")}) {
		t.Errorf("holders %v", why.Holders)
	}
	l.must("b", detach("10.1.0.0/24"))

	c := into("c0")
	c.Host, c.Session, c.Request = id("a"), l.sessions["a"], 1000
	first, again := l.apply(c), l.apply(c)
	if first.Refused != nil || again.Refused != nil || again.Index != first.Index || l.r.Dissolved != "c0" || !slices.Equal(l.r.Members, at) {
		t.Errorf("dissolved: %+v, again %+v, into %s at %v", first, again, l.r.Dissolved, l.r.Members)
	}
	l.requests["a"] = 1000
	for name, c := range map[string]cluster.Command{
		"found": {Bootstrap: &cluster.Bootstrap{Cluster: "c1"}}, "hello": hello("c", 1), "attach": attach("10.1.0.0/24"),
		"leave": {Leave: &cluster.Leave{}}, "forget": forget("b", true), "confirm": confirm("b"), "again": into("c0"),
	} {
		if c.Host == "" && c.Bootstrap == nil {
			l.refused("a", c, cluster.Dissolved, "c1", "c0", "192.0.2.9:7950 and [2001:db8::1]:7950")
			continue
		}
		if res := l.apply(c); res.Refused == nil || res.Refused.Code != cluster.Dissolved {
			t.Errorf("%s in a dissolved cluster: %+v", name, res)
		}
	}
	if res := l.apply(cluster.Command{Rebuild: &cluster.Rebuild{State: rules.New()}}); res.Refused == nil {
		t.Error("a dissolved cluster was rebuilt in its own log")
	}
}

// A clone of a removed host cannot know whether the original is still running.
func TestACloneDoesNotConfirm(t *testing.T) {
	l := newLog(t, "b")
	first := hello("a", 1)
	first.Hello.Machine = cluster.Machine{ID: "m1"}
	l.apply(first)
	session := l.r.Hosts[id("a")].Session
	do := func(c cluster.Command) cluster.Result {
		c.Host, c.Session, c.Request = id("a"), session, l.r.Index+1
		return l.apply(c)
	}
	do(attach("10.2.0.0/24"))
	do(network(cluster.Definition{Mode: "macvlan"}, "10.2.0.0/24"))
	lease := do(grant("10.2.0.0/24", 8)).Lease
	l.must("b", forget("a", false))
	c := confirm("a")
	c.Confirm.Machine = cluster.Machine{ID: "m2"}
	if res := l.apply(c); res.Refused == nil || res.Refused.Code != cluster.Clone || !strings.Contains(res.Refused.Text, "may still be running") {
		t.Errorf("confirm by a clone: %+v", res)
	}
	if ok := l.r.Leases.Has(lease.ID); !ok {
		t.Fatal("a clone ended the quarantine")
	}
	c.Confirm.Machine = first.Hello.Machine
	if res := l.apply(c); res.Refused != nil {
		t.Error(res.Refused)
	}
	if ok := l.r.Leases.Has(lease.ID); ok {
		t.Error("still in quarantine")
	}
}

func TestHelloIsForOneGeneration(t *testing.T) {
	l := newLog(t, "a", "b")
	l.lose(l.r)
	for _, tt := range []struct {
		prepared uint64
		says     string
	}{
		{0, "prepared for generation 1"},
		{1, "prepared for generation 1"},
		{3, "isthmus recover"},
	} {
		c := hello("a", 9)
		c.Hello.Gen = tt.prepared
		res := l.apply(c)
		if why := res.Refused; why == nil || why.Code != cluster.OtherGen || why.Gen != 2 || !strings.Contains(why.Text, tt.says) {
			t.Errorf("prepared for %d: %+v", tt.prepared, res)
		}
		if h := l.r.Hosts[id("a")]; h.Session != 0 || h.Gen != 1 {
			t.Errorf("prepared for %d: let in as %+v", tt.prepared, h)
		}
	}
	l.hello("a")
	if h := l.r.Hosts[id("a")]; h.Session != l.r.Index || h.Gen != 2 {
		t.Errorf("prepared for 2: %+v", h)
	}
	// A delayed Hello for the lost log neither opens a session nor counts as a retry.
	late := hello("a", l.requests["a"])
	if res := l.apply(late); res.Refused == nil || res.Refused.Code != cluster.OtherGen {
		t.Errorf("a late hello: %+v", res)
	}
}

// The leases from the lost tail of the log are unknown until their holders send Hello. Until then, networks without
// fencing grant no new leases.
func TestUnfencedGrantsWaitForAllHellos(t *testing.T) {
	l, leases := twoNetworks(t)
	l.hello("c")
	l.lose(l.r, l.hostClaims("a", leases["a vxlan"], leases["a macvlan"]))
	l.hello("a")
	const bare, tunnel = "10.2.0.0/24", "10.1.0.0/24"
	why := l.refused("a", grant(bare, 8), cluster.AwaitingHello, "b and c were not heard", "Start those hosts", "`isthmus node rm b --dead` and `isthmus node rm c --dead`")
	if len(why.Holders) != 2 {
		t.Errorf("holders %v", why.Holders)
	}
	l.refused("a", exact(bare, "10.2.0.200"), cluster.AwaitingHello)
	own := leases["a macvlan"]
	if got := l.must("a", exact(bare, own.Block.Addr().Next().String())).Lease; !got.Equal(own) {
		t.Errorf("an address of its own: %+v", got)
	}
	l.must("a", grant(tunnel, 8))
	l.must("a", exact(tunnel, "10.1.0.200"))

	// The wait for a host ends when it sends Hello or is declared dead, but not when it is merely removed.
	l.hello("c")
	l.refused("a", grant(bare, 8), cluster.AwaitingHello, "b was not heard", "`isthmus node rm b --dead`")
	l.must("a", forget("b", false))
	l.must("c", forget("b", false))
	l.refused("a", grant(bare, 8), cluster.AwaitingHello, "isthmus node rm")
	silent := l.r
	l.must("a", forget("b", true))
	l.must("a", grant(bare, 8))
	if l.r.Hosts[id("b")].MissedRebuild {
		t.Error("a dead host still blocks new leases")
	}

	// The host's own Confirm also ends the wait, even in a later generation.
	l.r = silent
	l.lose(l.r)
	l.hello("a")
	l.hello("c")
	l.refused("c", grant(bare, 8), cluster.AwaitingHello)
	l.apply(confirm("b"))
	if got := l.must("c", grant(bare, 8)).Lease; got.Block.Overlaps(own.Block) {
		t.Errorf("leased twice: %+v", got)
	}
}

func TestMissedRebuildRequiresRebuild(t *testing.T) {
	l, _ := twoNetworks(t)
	l.must("b", forget("a", false))
	if l.r.Hosts[id("a")].MissedRebuild {
		t.Error("a host of the same generation is marked")
	}
	l.must("b", grant("10.2.0.0/24", 8))
}
