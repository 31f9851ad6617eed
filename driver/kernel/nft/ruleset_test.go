package nft_test

import (
	"flag"
	"os"
	"regexp"
	"slices"
	"strings"
	"testing"

	"github.com/google/go-cmp/cmp"

	"github.com/isthmus-net/isthmus/driver/kernel/kerneltest"
	"github.com/isthmus-net/isthmus/driver/kernel/nft"
)

var update = flag.Bool("update", false, "write testdata again")

// TestRender compares the tables of a typical host with the golden file, which also serves as documentation.
func TestRender(t *testing.T) {
	const file = "testdata/tables.nft"
	got := nft.Render(kerneltest.TypicalHost())
	if *update {
		if err := os.WriteFile(file, []byte(got), 0o644); err != nil {
			t.Fatal(err)
		}
	}
	want, err := os.ReadFile(file)
	if err != nil {
		t.Fatal(err)
	}
	if diff := cmp.Diff(string(want), got); diff != "" {
		t.Errorf("%s differs (-want +got); look at it, and run the test with -update:\n%s", file, diff)
	}
	if got := nft.Render(nil); got != "" {
		t.Errorf("for nothing:\n%s", got)
	}
}

// Linux 5.10 accepts a route lookup that yields an interface only in chains that no hook other than prerouting can reach.
func TestRouteLookupsOnlyInPrerouting(t *testing.T) {
	chains := map[string]string{}
	table, _, _ := strings.Cut(nft.Render(kerneltest.TypicalHost()), "table arp")
	for _, m := range regexp.MustCompile(`(?s)\t(?:chain|map) (\w+) \{\n(.*?)\n\t\}`).FindAllStringSubmatch(table, -1) {
		chains[m[1]] = m[2]
	}

	lookup := regexp.MustCompile(`fib [a-z. ]+ oif`)
	reference := regexp.MustCompile(`(?:jump |goto |vmap @)(\w+)`)

	var reachesLookup func(chain string) bool
	reachesLookup = func(chain string) bool {
		next := reference.FindAllStringSubmatch(chains[chain], -1)
		return lookup.MatchString(chains[chain]) || slices.ContainsFunc(next, func(m []string) bool { return reachesLookup(m[1]) })
	}

	for name, body := range chains {
		if isBase := strings.Contains(body, " hook "); isBase && !strings.Contains(body, " hook prerouting ") && reachesLookup(name) {
			t.Errorf("chain %s reaches a route lookup", name)
		}
	}

	if !reachesLookup("prerouting") {
		t.Error("chain prerouting has no route lookup, so the test does not recognize them")
	}
}

// Each network's chain allows what a Passage permits, in both directions. The chains of an internal network end by
// dropping all other routed traffic.
func TestRenderIsolates(t *testing.T) {
	text := nft.Render(kerneltest.TypicalHost())
	chain := func(name string) string {
		_, rest, ok := strings.Cut(text, "\tchain "+name+" {\n")
		if !ok {
			t.Fatalf("no chain %s in\n%s", name, text)
		}
		body, _, _ := strings.Cut(rest, "\t}\n")
		return body
	}
	for _, c := range []struct {
		chain string
		has   []string
		lacks []string
	}{
		{"from_1", []string{"ip daddr 10.3.0.0/16 return", "ct status dnat return", "ip daddr @pools4 counter drop", "ip6 daddr @pools6 counter drop"}, []string{"10.2.0.0/16"}},
		{"from_3", []string{"ip daddr 10.1.0.0/16 return", "ip6 daddr fd01::/64 return"}, []string{"10.2.0.0/16"}},
		{"from_2", []string{"ip daddr 10.2.0.0/16 return", "\tcounter drop\n"}, []string{"dnat", "10.1.0.0"}},
		{"into_2", []string{"ip saddr 10.2.0.0/16 return", "\tcounter drop\n"}, []string{"dnat", "10.1.0.0"}},
		{"egress", []string{"ip saddr 10.1.0.0/16 ip daddr != @pools4"}, []string{"ip saddr 10.2.0.0/16", "ip saddr 10.3.0.0/16 ip daddr !="}},
	} {
		body := chain(c.chain)
		for _, part := range c.has {
			if !strings.Contains(body, part) {
				t.Errorf("%s lacks %q:\n%s", c.chain, part, body)
			}
		}
		for _, part := range c.lacks {
			if strings.Contains(body, part) {
				t.Errorf("%s has %q:\n%s", c.chain, part, body)
			}
		}
	}
	if strings.Contains(text, "10.1.128.0/24 : goto") {
		t.Error("a pool inside another one has an element of its own, which the kernel refuses")
	}
	if strings.Contains(text, "chain into_1") {
		t.Error("a network that is not internal has a chain for what comes in")
	}
}
