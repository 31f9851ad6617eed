//go:build kernel

package nft_test

import (
	"flag"
	"net/netip"
	"os"
	"path/filepath"
	"regexp"
	"slices"
	"strings"
	"testing"
	"time"

	"github.com/google/go-cmp/cmp"

	"github.com/isthmus-net/isthmus/driver/kernel"
	"github.com/isthmus-net/isthmus/driver/kernel/kerneltest"
	"github.com/isthmus-net/isthmus/driver/kernel/nft"
	"github.com/isthmus-net/isthmus/internal/lan/lantest"
	"github.com/isthmus-net/isthmus/internal/nftconn"
)

var update = flag.Bool("update", false, "write testdata again")

var dialer = nftconn.Dialer{Timeout: time.Minute}

// write returns a new network namespace with the tables for state.
func write(t *testing.T, state kernel.State) *lantest.Namespace {
	t.Helper()

	ns := lantest.NewNamespace(t)
	if err := ns.In(func() error { return dialer.Transact(nft.Render(state).Replace) }); err != nil {
		t.Fatal(err)
	}

	return ns
}

// list returns the rules of a namespace without their counters and checksums.
func list(ns *lantest.Namespace) string {
	return regexp.MustCompile(` comment "[0-9a-f]{12}"`).ReplaceAllString(ns.Sh("nft -s list ruleset"), "")
}

// load returns a new network namespace with rules in the syntax of nft.
func load(t *testing.T, rules string) *lantest.Namespace {
	t.Helper()

	file := filepath.Join(t.TempDir(), "rules.nft")
	if err := os.WriteFile(file, []byte(rules), 0o644); err != nil {
		t.Fatal(err)
	}

	ns := lantest.NewNamespace(t)
	ns.Sh("nft -f %s", file)

	return ns
}

func read(t *testing.T, ns *lantest.Namespace) (found kernel.State) {
	t.Helper()

	err := ns.In(func() error {
		conn, err := dialer.Dial()
		if err != nil {
			return err
		}
		defer conn.Close()

		found, err = nft.Read(conn, nft.Tables{})

		return err
	})
	if err != nil {
		t.Fatal(err)
	}

	return found
}

// TestRender compares the tables of a typical host with the golden file, which also serves as documentation. Both pass through
// the installed nft, because its versions print some rules differently.
func TestRender(t *testing.T) {
	const file = "testdata/tables.nft"

	got := list(write(t, kerneltest.TypicalHost()))
	if *update {
		if err := os.WriteFile(file, []byte(got), 0o644); err != nil {
			t.Fatal(err)
		}
	}

	want, err := os.ReadFile(file)
	if err != nil {
		t.Fatal(err)
	}

	reprinted := func(rules string) string { // nft 1.0.6 cannot parse this lookup
		return list(load(t, strings.ReplaceAll(rules, "fib saddr oifname @others", "oifname @others")))
	}
	if diff := cmp.Diff(reprinted(string(want)), reprinted(got)); diff != "" {
		t.Errorf("%s differs (-want +got); look at it, and run the test with -update:\n%s", file, diff)
	}

	if got := list(write(t, nil)); got != "" {
		t.Errorf("for nothing:\n%s", got)
	}
}

func TestReadFindsEveryObject(t *testing.T) {
	want := kerneltest.TypicalHost()
	want.Put(kernel.Guard{Rule: kernel.CloseSpare, Peer: netip.MustParseAddr("172.18.0.2")}, kernel.Guard{Rule: kernel.DropTransit4, Dev: "eth0"},
		kernel.Guard{Rule: kernel.DropTransit6, Dev: kernel.AllLinks}, kernel.Guard{Rule: kernel.KnownBridge, Dev: "br0"})

	if ops := kernel.Diff(read(t, write(t, want)), want, kernel.Options{}); len(ops) > 0 {
		t.Errorf("the objects differ: %v", ops)
	}
}

// Version 0.9.0 has no checksums, and attaches the records to the rules. Its objects are kept, and its table is replaced.
func TestReadTableOfPreviousRelease(t *testing.T) {
	ns := load(t, `table inet isthmus {
		set admitted4 { type ipv4_addr; elements = { 192.0.2.9 }; }
		map every4 { type inet_proto . inet_service : ipv4_addr . inet_service; elements = { tcp . 8080 : 10.1.0.2 . 80 }; }
		chain inbound {
			ct status dnat return comment "isthmus layout 10"
			ip daddr 10.1.0.0/16 counter drop comment "isthmus layout 10 only-published 10.1.0.0/16"
		}
		chain from_1 {
			ip daddr 10.1.0.0/16 return comment "isthmus layout 10 pool 10.1.0.0/16 network 1 nat return bridge is-b4097"
		}
	}`)

	subnet := netip.MustParsePrefix("10.1.0.0/16")
	want := kerneltest.StateOf(
		kernel.Guard{Rule: kernel.AllowVTEP, Peer: netip.MustParseAddr("192.0.2.9"), Broken: true},
		kernel.Guard{Rule: kernel.OnlyPublished, Subnet: subnet, Broken: true},
		kernel.Pool{Prefix: subnet, Network: 1, NAT: true, Bridge: "is-b4097"},
		kernel.PublishedPort{Proto: "tcp", Host: netip.MustParseAddrPort("0.0.0.0:8080"), To: netip.MustParseAddrPort("10.1.0.2:80")},
	)

	if ops := kernel.Diff(read(t, ns), want, kernel.Options{}); len(ops) > 0 {
		t.Errorf("the objects differ: %v", ops)
	}
}

// Linux 5.10 accepts a route lookup that yields an interface only in chains that no hook other than prerouting can reach.
func TestRouteLookupsOnlyInPrerouting(t *testing.T) {
	chains := map[string]string{}
	table, _, _ := strings.Cut(list(write(t, kerneltest.TypicalHost())), "table arp")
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
	text := list(write(t, kerneltest.TypicalHost()))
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

func TestRenderTransit(t *testing.T) {
	state := kernel.State{}
	state.Put(kernel.Guard{Rule: kernel.DropTransit4, Dev: "eth0"}, kernel.Guard{Rule: kernel.DropTransit6, Dev: kernel.AllLinks},
		kernel.Guard{Rule: kernel.KnownBridge, Dev: "br0"})

	got := list(write(t, state))
	for _, want := range []string{
		`meta nfproto ipv4 iifname "eth0" oifname != "is-*" jump transit`,
		`meta nfproto ipv6 iifname != "is-*" oifname != "is-*" jump transit`,
		`chain transit {
		iifname "br0" oifname "br0" return
		meta iifkind "bridge" iifname != @bridges return
		meta oifkind "bridge" oifname != @bridges return
		counter drop
	}`,
	} {
		if !strings.Contains(got, want) {
			t.Errorf("got\n%swant\n%s", got, want)
		}
	}
}
