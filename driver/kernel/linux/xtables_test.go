package linux

import (
	"errors"
	"fmt"
	"slices"
	"strings"
	"testing"

	"pgregory.net/rapid"

	"github.com/isthmus-net/isthmus/driver/kernel"
	"github.com/isthmus-net/isthmus/internal/nftconn"
)

// testChain specifies a chain for a test. Each rule is "-j CHAIN", "comment TEXT", "ACCEPT", or "count", which continues
// with the next rule.
type testChain struct {
	name  string
	rules []string
}

// build encodes a table as iptables-legacy does.
func build(f *xfamily, chains []testChain) *xtable {
	t := &xtable{family: f}
	target := func(rule []byte, name string, value []byte) []byte {
		at := len(rule)
		rule = append(rule, make([]byte, xtPart)...)
		copy(rule[at+2:], name)
		rule = append(rule, value...)
		rule = append(rule, make([]byte, (8-len(rule)%8)%8)...)
		order.PutUint16(rule[at:], uint16(len(rule)-at))
		order.PutUint16(rule[f.sizes:], uint16(at))
		order.PutUint16(rule[f.sizes+2:], uint16(len(rule)))
		return rule
	}
	plain := func(name string, value []byte) []byte { return target(make([]byte, f.matches), name, value) }
	verdict := func(v int) []byte { return order.AppendUint32(nil, uint32(int32(v))) }
	begin, jumps := map[string]int{}, map[int]string{}
	for _, c := range chains {
		hook := slices.Index(xtChains[:], c.name)
		if hook < 0 {
			t.data = append(t.data, plain("ERROR", append([]byte(c.name), make([]byte, 30-len(c.name))...))...)
		} else {
			t.hooks |= 1 << hook
			t.entry[hook] = uint32(len(t.data))
		}
		begin[c.name] = len(t.data)
		for i, text := range c.rules {
			rule := make([]byte, f.matches)
			rule[0] = byte(i + 1) // makes each rule distinguishable
			if comment, ok := strings.CutPrefix(text, "comment "); ok {
				match := make([]byte, xtComment)
				order.PutUint16(match, xtComment)
				copy(match[2:], "comment")
				copy(match[xtPart:], comment)
				rule = append(rule, match...)
			}
			rule = target(rule, "", verdict(-2))
			if to, ok := strings.CutPrefix(text, "-j "); ok {
				jumps[len(t.data)+len(rule)-8] = to
			} else if text == "count" {
				order.PutUint32(rule[len(rule)-8:], uint32(len(t.data)+len(rule)))
			}
			t.data = append(t.data, rule...)
		}
		if hook >= 0 {
			t.policy[hook] = uint32(len(t.data))
		}
		t.data = append(t.data, plain("", verdict(-1))...)
	}
	t.data = append(t.data, plain("ERROR", append([]byte("ERROR"), make([]byte, 25)...))...)
	for at, to := range jumps {
		order.PutUint32(t.data[at:], uint32(begin[to]))
	}
	return t
}

// info returns the table header that IPT_SO_GET_INFO would report for t.
func (t *xtable) info() []byte {
	b := make([]byte, xtName)
	for _, v := range slices.Concat([]uint32{t.hooks}, t.entry[:], t.policy[:], []uint32{0, uint32(len(t.data))}) {
		b = order.AppendUint32(b, v)
	}
	return b
}

// listed describes each rule of t by its chain, comment, jump target and bytes.
func (t *xtable) listed() (out []string) {
	for _, r := range t.rules {
		data, leads := slices.Clone(t.data[r.at:r.end]), ""
		if to, ok := t.jump(r); ok {
			leads = t.chainAt[to]
			if to == r.end {
				leads = "next"
			}
			copy(data[r.target-r.at+xtPart:], make([]byte, 4))
		}
		for h := range xtHooks {
			if t.hasHook(h) && int(t.policy[h]) == r.at {
				leads = "policy of " + xtChains[h]
			}
		}
		out = append(out, fmt.Sprintf("%s %q %s %x", r.chain, t.raw(r).comment, leads, data))
	}
	return out
}

var someGuards = []kernel.Guard{{Rule: kernel.AcceptForward, Dev: "is-b1"}, {Rule: kernel.AcceptForward, Dev: "is-+", Out: "eth0"}}

// Our rules are inserted into FORWARD after the third-party rules, and can be removed without a trace. Third-party
// rules keep their order and jump targets, and edit reports their old indexes.
func TestXtablesEdit(t *testing.T) {
	rapid.Check(t, func(t *rapid.T) {
		family := rapid.SampledFrom([]*xfamily{xtables4, xtables6}).Draw(t, "family")
		names := append([]string{"INPUT", "FORWARD", "OUTPUT"}, rapid.SampledFrom([][]string{nil, {"DOCKER-USER"}, {"DOCKER", "DOCKER-USER"}, {"DOCKER-USER", "DOCKER"}}).Draw(t, "chains")...)
		kinds := []string{"ACCEPT", "count", "comment theirs", "comment theirs: isthmus"}
		for _, name := range names[3:] {
			kinds = append(kinds, "-j "+name)
		}
		var chains []testChain
		for _, name := range names {
			chains = append(chains, testChain{name, rapid.SliceOfN(rapid.SampledFrom(kinds), 0, 4).Draw(t, name)})
		}
		made := build(family, chains)
		before, err := parseTable(family, made.info(), made.data)
		if err != nil {
			t.Fatal(err)
		}
		with, was, err := before.edit(forwardChain, nil, someGuards)
		if err != nil {
			t.Fatal(err)
		}
		rules := with.listed()
		first := len(chains[0].rules) + 1 + len(chains[1].rules)
		var ours []string
		for i, g := range someGuards {
			if want := fmt.Sprintf("FORWARD %q ", acceptComment(g)); !strings.HasPrefix(rules[first+i], want) || was[first+i] != -1 {
				t.Fatalf("rule %d: %.60s", i, rules[first+i])
			}
			ours = append(ours, acceptComment(g))
		}
		if others := slices.Delete(rules, first, first+len(ours)); !slices.Equal(others, before.listed()) {
			t.Errorf("was\n%s\nis\n%s", strings.Join(before.listed(), "\n"), strings.Join(others, "\n"))
		}
		for i, n := range slices.DeleteFunc(slices.Clone(was), func(n int) bool { return n < 0 }) {
			if i != n {
				t.Errorf("rule %d has the old index %d", i, n)
			}
		}
		without, was, err := with.edit(forwardChain, ours, nil)
		if err != nil {
			t.Fatal(err)
		}
		if string(without.info())+string(without.data) != string(made.info())+string(made.data) || len(was) != len(before.rules) {
			t.Error("something is left")
		}
	})
}

func TestXtablesForward(t *testing.T) {
	for name, c := range map[string]struct {
		chains []testChain
		want   string // the rules, and the index at which ours belong
	}{
		"empty":     {[]testChain{{name: "INPUT"}, {name: "FORWARD"}}, "[] 0"},
		"no filter": {[]testChain{{name: "INPUT"}}, ""},
		"jump to DOCKER-USER": {
			[]testChain{{name: "FORWARD", rules: []string{"ACCEPT", "-j DOCKER-USER", "comment isthmus is-b1"}}, {name: "DOCKER-USER"}},
			`["" "DOCKER-USER" "isthmus is-b1"] 2`,
		},
		"no jump to DOCKER-USER": {
			[]testChain{{name: "FORWARD", rules: []string{"-j DOCKER"}}, {name: "DOCKER"}, {name: "DOCKER-USER"}},
			`["DOCKER"] 1`,
		},
	} {
		for _, family := range []*xfamily{xtables4, xtables6} {
			made := build(family, c.chains)
			table, err := parseTable(family, made.info(), made.data)
			if err != nil {
				t.Fatalf("%s: %v", name, err)
			}
			got := ""
			if forward, at, exists := table.builtIn(forwardChain); exists {
				var rules []string
				for _, r := range forward.rules {
					rules = append(rules, r.jump+r.comment)
				}
				got = fmt.Sprintf("%q %d", rules, slices.IndexFunc(table.rules, func(r xrule) bool { return r.at == at })-slices.IndexFunc(table.rules, func(r xrule) bool { return r.chain == "FORWARD" }))
			}
			if got != c.want {
				t.Errorf("%s: %s, want %s", name, got, c.want)
			}
		}
	}
}

// For any input, parsing and editing either fail or produce a consistent table.
func FuzzXtables(f *testing.F) {
	for i, family := range []*xfamily{xtables4, xtables6} {
		made := build(family, []testChain{{"FORWARD", []string{"-j DOCKER-USER", "comment theirs", "count"}}, {"DOCKER-USER", []string{"comment isthmus is-b1"}}})
		f.Add(i == 1, made.info(), made.data)
	}
	f.Fuzz(func(t *testing.T, six bool, info, data []byte) {
		family := xtables4
		if six {
			family = xtables6
		}
		table, err := parseTable(family, info, data)
		if err != nil {
			return
		}
		next, was, err := table.edit(forwardChain, []string{"isthmus is-b1"}, someGuards)
		if err == nil && len(was) != len(next.rules) {
			t.Errorf("%d rules, but %d old indexes", len(next.rules), len(was))
		}
	})
}

// nftconn.ReadConsistent repeats a read during which nftables changed.
func TestReadConsistent(t *testing.T) {
	for _, c := range []struct {
		name    string
		changes int // number of reads during which nftables changes
		want    int // number of the read whose result is returned
	}{{"quiet", 0, 1}, {"a change", 1, 2}, {"three changes", 3, 4}, {"without end", 1000, 21}} {
		number, looks := uint32(7), 0
		got, err := nftconn.ReadConsistent(func() (uint32, error) { return number, nil }, func() (int, error) {
			if looks++; looks <= c.changes {
				number++
				if looks < c.want {
					return 0, errors.New("it went meanwhile")
				}
			}
			return looks, nil
		})
		if err != nil || got != c.want {
			t.Errorf("%s: look %d, %v", c.name, got, err)
		}
	}
}

// TestParseNeighborStats parses the statistics of a kernel with two CPUs.
func TestParseNeighborStats(t *testing.T) {
	got := parseNeighborStats(`entries  allocs   destroys hash_grows lookups  hits     res_failed rcv_probes_mcast rcv_probes_ucast periodic_gc_runs forced_gc_runs unresolved_discards table_fulls
000003e9 00000006 00000004 00000000 00000009 00000007 00000000 00000000 00000000 00000abc 00000000 00000000 00000002
000003e9 00000006 00000004 00000000 00000009 00000007 00000000 00000000 00000000 00000000 00000000 00000000 0000000a
`)
	if want := (kernel.NeighborTable{Entries: 1001, Overflows: 12}); got != want {
		t.Errorf("got %+v, want %+v", got, want)
	}
}
