package sim

import (
	"flag"
	"fmt"
	"maps"
	"math/rand/v2"
	"path/filepath"
	"slices"
	"strings"
	"testing"

	"github.com/isthmus-net/isthmus/internal/cluster"
)

// mutation disables a rule, or a pair of rules that back each other up, without changing the production code. Mutations
// that change the order of a host's operations are implemented where that order is simulated; see the uses of
// config.mutation.
type mutation struct {
	rule   string   // description of the disabled rule
	faults []string // faults that are needed to expose the missing rule
	mode   string   // network mode
	bits   int      // prefix length of the subnet
	likely []string // operations whose probability is adjusted; see config.weights
	begin  string   // initial events, for failures that a random search takes too long to reach
}

var mutations = map[string]mutation{
	"adopt and store": {
		"an allocation is stored before Docker gets the address, and addresses found in containers are adopted (H1)",
		[]string{"crash"}, "vxlan", 32, nil, "",
	},
	"stale answer": {
		"only the response to an outstanding request is accepted, and never for a lease that this run released (H2)",
		[]string{"crash"}, "vxlan", 32, nil, "",
	},
	"release order": {
		"a block is stored as draining before its Release is sent (H3)",
		[]string{"crash"}, "vxlan", 32, []string{"drain", "crash"}, "",
	},
	"hole order": {
		"an address is stored as a hole before its Release is sent (H3)",
		[]string{"crash"}, "vxlan", 29, []string{"carve", "crash", "want"}, "grow a 4, speak a, deliver grant a 0, deliver answer a 0, flush a",
	},
	"release binding": {
		"a Release ends only the lease that it names, and requests are applied in order (I4)",
		nil, "vxlan", 32, []string{"drain", "repeat"}, "",
	},
	"readopt and session": {
		"a draining block is never used again, and commands of an earlier run are rejected (H4)",
		[]string{"crash"}, "vxlan", 32, nil, "",
	},
	"session fence": {
		"commands of an earlier run are rejected, in case the disk was rolled back",
		[]string{"crash", "rollback"}, "vxlan", 32, []string{"restore", "-deliver", "-lose", "-repeat"},
		"grow a 1, speak a, deliver grant a 0, deliver answer a 0, flush a, snapshot a, drain a 0, flush a, speak a, crash a, restore a, start a, hello a, deliver hello a 0",
	},
	"witness": {
		"a rolled-back disk is not used before the cluster confirms it (H5)",
		[]string{"crash", "rollback"}, "vxlan", 32, nil, "",
	},
	"lost": {
		"endpoints are detached if the host has lost the lease on their address (H4)",
		[]string{"crash", "rollback"}, "vxlan", 32, nil,
		"grow a 1, speak a, deliver grant a 0, deliver answer a 0, flush a, run a 0, flush a, snapshot a, stop a 0, flush a, drain a 0, flush a, speak a, deliver release a 0, deliver answer a 0, flush a",
	},
	"machine check": {
		"a disk on another machine is not used before the cluster confirms it (H5)",
		[]string{"crash", "clone"}, "vxlan", 32, nil, "",
	},
	"clone check": {
		"an identity is not admitted from another machine, or a second time while it is alive",
		[]string{"crash", "clone"}, "vxlan", 32, nil, "",
	},
	"claims": {
		"a granted block that another host claims is not used, in case the log was truncated (H7)",
		[]string{"amnesia", "crash", "gossip"}, "vxlan", 32, nil, "",
	},
	"reclaim": {
		"the leases of a host are released only if the host is fenced",
		[]string{"crash", "forget"}, "vxlan", 32, nil, "",
	},
	"quarantine": {
		"in networks that cannot fence a host, the leases of a removed host are quarantined",
		[]string{"crash", "forget"}, "macvlan", 32, nil, "",
	},
	"confirm": {
		"a removed host detaches its endpoints before it confirms",
		[]string{"crash", "forget"}, "macvlan", 32, nil, "",
	},
	"clone confirms": {
		"a clone does not confirm for the original machine",
		[]string{"clone", "forget"}, "macvlan", 32, []string{"clone", "forget", "confirm", "start"}, "",
	},
	"generation": {
		"a host stops using its old blocks before a rebuilt cluster state admits it",
		[]string{"crash", "cut", "rebuild"}, "vxlan", 32, nil, "",
	},
	"rebuild fence": {
		"hosts that did not take part in a rebuild are not admitted until their Hello",
		[]string{"crash", "cut", "rebuild"}, "vxlan", 32, nil, "",
	},
}

// sendsEarly reports whether the mutation sends a command before its step is on disk.
func (s *simCluster) sendsEarly(c cluster.Command) bool {
	if c.Release == nil {
		return false
	}
	if c.Release.Addr.IsValid() {
		return s.mutation == "hole order"
	}
	return s.mutation == "release order"
}

// alter applies the mutation to a command before the command is applied.
func (s *simCluster) alter(c cluster.Command) cluster.Command {
	h, known := s.log.Hosts[c.Host]
	last := s.log.LastRequest(c.Host).Request
	switch s.mutation {
	case "session fence", "readopt and session":
		if c.Hello == nil && known && c.Session != h.Session {
			c.Session = h.Session
			c.Request = max(c.Request, last+1)
		}
	case "release binding":
		if c.Release == nil {
			break
		}
		c.Request = max(c.Request, last+1)
		if there := s.log.Leases.Has(c.Release.Lease); !there {
			old, ok := s.formerLease(c.Release.Lease)
			for id, l := range s.log.Leases.All() {
				if ok && l.Holder == c.Host && l.Pool == old.Pool && l.Block == old.Block {
					c.Release = &cluster.Release{Lease: id, Addr: c.Release.Addr}
				}
			}
		}
	case "generation":
		if c.Hello != nil {
			hello := *c.Hello
			hello.Gen = s.log.Gen
			c.Hello = &hello
		}
	case "clone check":
		if c.Hello != nil && known {
			hello := *c.Hello
			hello.Machine = h.Machine
			c.Hello = &hello
		}
	}
	return c
}

// formerLease looks up a lease that has ended.
func (s *simCluster) formerLease(id uint64) (cluster.Lease, bool) {
	for _, r := range slices.Backward(s.past) {
		if l, ok := r.Leases.Get(id), r.Leases.Has(id); ok {
			return l, true
		}
	}
	return cluster.Lease{}, false
}

// mutateState applies the mutation to the cluster state before a command is applied. The returned function must be
// called afterward to complete or undo the change.
func (s *simCluster) mutateState(c cluster.Command) (undo func()) {
	if c.Forget == nil {
		return func() {}
	}
	before := *s.log
	id := c.Forget.Host
	switch s.mutation {
	case "reclaim":
		return func() {
			next := *s.log
			next.Hosts = maps.Clone(next.Hosts)
			if h, ok := before.Hosts[id]; ok {
				next.Hosts[id] = h
			}
			s.swap(&next)
		}
	case "quarantine":
		masked := before
		masked.Networks = map[uint32]cluster.Network{}
		for id, n := range before.Networks {
			n.Def.Mode = "vxlan"
			masked.Networks[id] = n
		}
		s.log = &masked
		return func() {
			next := *s.log
			next.Networks = before.Networks
			s.swap(&next)
		}
	}
	return func() {}
}

// swap replaces the latest cluster state.
func (s *simCluster) swap(r *cluster.State) {
	s.past[len(s.past)-1], s.log = r, r
}

// config returns a small cluster in which two hosts soon compete for the same address.
func (m mutation) config(name string) config {
	return config{hosts: 2, pools: []poolSpec{{prefixes[m.bits], m.mode}}, faults: m.faults, mutation: name}
}

// searchSteps is the number of events that a search runs on each cluster after both hosts have joined.
const searchSteps = 150

// joined returns the events with which the given number of hosts join, one after the other.
func joined(hosts int) []event {
	var out []event
	for i := range hosts {
		out = append(out, events(fmt.Sprintf("start %[1]s, hello %[1]s, deliver hello %[1]s 0, deliver answer %[1]s 0, follow %[1]s 1, reconcile %[1]s, flush %[1]s", letter(i)))...)
	}
	return out
}

// events parses a comma-separated list of events.
func events(text string) []event {
	var out []event
	for line := range strings.SplitSeq(text, ", ") {
		if line == "" {
			continue
		}
		e, err := parseEvent(line)
		if err != nil {
			panic(err)
		}
		out = append(out, e)
	}
	return out
}

// initialEvents returns the events that a search starts with. Both hosts join, and then m.begin runs.
func (m mutation) initialEvents() []event { return slices.Concat(joined(2), events(m.begin)) }

// search simulates random clusters until it finds a duplicate address or reaches the step limit. It also returns the
// number of steps taken.
func (m mutation) search(name string, seed uint64, most int) (trace []event, broken string, steps int) {
	for ; steps < most; seed++ {
		w := newSimCluster(m.config(name))
		w.ops = w.weights(m.likely)
		begin, _ := replay(w, m.initialEvents())
		trace, broken := walk(w, rand.New(rand.NewPCG(seed, 2)), searchSteps)
		steps += len(begin) + len(trace)
		if kindOf(broken) == "I6" {
			return slices.Concat(begin, trace), broken, steps
		}
	}
	return nil, "", steps
}

func recordingOf(name string) string {
	return filepath.Join("testdata", strings.ReplaceAll(name, " ", "-")+".trace")
}

// TestEachRuleIsNeeded checks that each recorded trace ends in a duplicate address if its rule is disabled, and does
// not if the rule is enabled.
func TestEachRuleIsNeeded(t *testing.T) {
	for _, name := range sortedKeys(mutations) {
		t.Run(name, func(t *testing.T) {
			r := readRecording(t, recordingOf(name))
			c, err := configOf(r.keys)
			if err != nil {
				t.Fatal(err)
			}
			if c.mutation != name {
				t.Fatalf("the recording defeats %q", c.mutation)
			}
			w := newSimCluster(c)
			done, broken := replay(w, r.events)
			if kindOf(broken) != "I6" || len(done) != len(r.events) {
				t.Errorf("%s: %d of %d events happened and led to %q, not to a duplicate; if the rules changed, record it again: go test ./internal/sim -run Search -args -record\n%s",
					mutations[name].rule, len(done), len(r.events), broken, w)
			}
			c.mutation = ""
			w = newSimCluster(c)
			if _, broken := replay(w, r.events); broken != "" {
				t.Errorf("with the rule in force: %s\n%s", broken, w)
			}
		})
	}
}

var record = flag.Bool("record", false, "search for duplicates under each mutation, and write the traces to testdata")

// TestSearchFindsEachMutation checks that a random search finds a duplicate address for each mutation. It is slow, so
// it runs only with the nightly step budget.
func TestSearchFindsEachMutation(t *testing.T) {
	if budget() < nightly && !*record {
		t.Logf("under %d steps only the recordings are replayed", nightly)
		return
	}
	for _, name := range sortedKeys(mutations) {
		t.Run(name, func(t *testing.T) {
			m := mutations[name]
			seed := uint64(1)
			if !*record {
				seed = 1_000_000 // use different seeds than the recordings
			}
			trace, broken, steps := m.search(name, seed, 3*nightly)
			if broken == "" {
				t.Fatalf("%s: no duplicate in %d steps", m.rule, steps)
			}
			t.Logf("%s: %s, after %d steps", name, broken, steps)
			if !*record {
				return
			}
			c := m.config(name)
			short := shrink(func() model { return newSimCluster(c) }, trace, broken)
			_, broken = replay(newSimCluster(c), short)
			recording{c.keys(), short}.write(t, recordingOf(name), fmt.Sprintf("Disabled rule: %s.\nFound after %d steps from seed %d; ends in %s.", m.rule, steps, seed, broken))
		})
	}
}
