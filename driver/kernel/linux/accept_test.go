//go:build kernel

package linux_test

import (
	"context"
	"fmt"
	"net/netip"
	"regexp"
	"slices"
	"strings"
	"testing"
	"time"

	"golang.org/x/sync/errgroup"

	"github.com/isthmus-net/isthmus/driver/kernel"
)

// thirdPartyTable is a table with many kinds of rules: matches, targets with their own data, forward and backward
// jumps, a rule that only counts, and nonzero counters.
const thirdPartyTable = `*filter
:INPUT DROP [7:700]
:FORWARD DROP [8:800]
:OUTPUT ACCEPT [9:900]
:DOCKER - [0:0]
:DOCKER-USER - [0:0]
:last - [0:0]
[1:60] -A INPUT -p tcp -m tcp --dport 22 --tcp-flags SYN,ACK SYN -j last
[2:120] -A INPUT -i is-b2 -m comment --comment "theirs, and not isthmus is-b2" -j ACCEPT
[3:180] -A FORWARD -j DOCKER-USER
[4:240] -A FORWARD -m conntrack --ctstate RELATED,ESTABLISHED -j ACCEPT
[5:300] -A FORWARD -p udp -m multiport --dports 53,67:68 -j DOCKER
[6:360] -A FORWARD -m limit --limit 5/min -j LOG --log-prefix "dropped "
[7:420] -A OUTPUT -m mark --mark 0x1/0xff -m addrtype --dst-type MULTICAST -g last
[8:480] -A DOCKER ! -i docker0 -o docker0 -p tcp -m tcp --dport 80 -j ACCEPT
[9:540] -A DOCKER -m string --string "a \"b\"" --algo bm
[10:600] -A DOCKER-USER -m comment --comment theirs -j RETURN
[11:660] -A last -m hashlimit --hashlimit-upto 9/sec --hashlimit-mode srcip --hashlimit-name theirs -j DOCKER
[12:720] -A last -m statistic --mode nth --every 3 --packet 0 -j REJECT
COMMIT
`

// saved returns the iptables-legacy tables of both address families, with their counters.
func (s *space) saved() string {
	s.t.Helper()
	return regexp.MustCompile(`(?m)^#.*\n`).ReplaceAllString(s.sh("iptables-legacy-save -c; ip6tables-legacy-save -c"), "")
}

// Third-party rules in iptables-legacy are preserved, including their counters, and a table that does not exist is not
// created.
func TestLinuxLegacyPreservesThirdPartyRules(t *testing.T) {
	t.Parallel()
	s := newSpace(t)
	k := s.open()
	want := networks("192.0.2.1", "192.0.2.9")
	want.Put(accept("is-b+", "eth0"), accept("eth0", "is-b+"))
	apply(t, k, want)
	if out := s.saved(); out != "" {
		t.Errorf("made\n%s", out)
	}
	for _, tool := range []string{"iptables-legacy", "ip6tables-legacy"} {
		s.sh("%s-restore -c <<'END'\n%sEND", tool, thirdPartyTable)
		before := s.saved()
		contains(t, before, "[12:720]", ":FORWARD DROP [8:800]")
		apply(t, k, want)
		added := regexp.MustCompile(`(?m)^\[0:0\] -A FORWARD -i \S+ -o \S+ -m comment --comment "isthmus [^"]*" -j ACCEPT\n`)
		with := s.saved()
		if n, all := len(added.FindAllString(with, -1)), 3*strings.Count(with, "*filter"); n != all {
			t.Errorf("%d rules of ours, want %d, in\n%s", n, all, with)
		}
		if after := added.ReplaceAllString(with, ""); after != before {
			t.Errorf("was\n%s\nis\n%s", before, after)
		}
		apply(t, k, stateOf())
		if after := s.saved(); after != before {
			t.Errorf("was\n%s\nis in the end\n%s", before, after)
		}
	}
}

// A host can have rules in both nftables and iptables-legacy, and a packet must pass both.
func TestLinuxForwardInBothBackends(t *testing.T) {
	t.Parallel()
	s := newSpace(t)
	k := s.open()
	want := networks("192.0.2.1", "192.0.2.9")
	for _, tool := range []string{"iptables-nft", "iptables-legacy", "ip6tables-nft", "ip6tables-legacy"} {
		s.sh("%s -P FORWARD DROP", tool)
		if ops := apply(t, k, want); len(ops) == 0 {
			t.Errorf("a policy in %s makes no difference", tool)
		}
		contains(t, s.sh("%s -S FORWARD", tool), "-i is-b2 -o is-b2")
	}
}

// No changes are lost on either side if other writers use the iptables-legacy lock, as Docker does.
func TestLinuxLegacyWriters(t *testing.T) {
	t.Parallel()
	s := newSpace(t)
	s.lock = "/run/xtables.lock" // the lock file that isthmus uses
	k := s.open()
	s.sh("iptables-legacy -w -P FORWARD DROP")
	const writers, each = 3, 20
	g, ctx := errgroup.WithContext(t.Context())
	for i := range writers {
		g.Go(func() error {
			for n := range each {
				if out, err := s.try(fmt.Sprintf("iptables-legacy -w -A FORWARD -s 10.%d.%d.1 -j DROP", i, n)); err != nil {
					return fmt.Errorf("%w: %s", err, out)
				}
			}
			return nil
		})
	}
	done := make(chan error)
	go func() { done <- g.Wait() }()
	rule, changes := accept("is-b2", ""), 0
	for running := true; running; changes++ {
		action := []kernel.Action{kernel.Add, kernel.Remove}[changes%2]
		if err := k.Do(context.WithoutCancel(ctx), []kernel.Op{{Action: action, Object: rule}}); err != nil {
			t.Fatal(err)
		}
		if has := mustDump(t, k)[rule.Key()] != nil; has != (action == kernel.Add) {
			t.Fatalf("after %s: is there: %t", action, has)
		}
		select {
		case err := <-done:
			if running = false; err != nil {
				t.Error(err)
			}
		default:
		}
	}
	if n := strings.Count(s.sh("iptables-legacy -w -S FORWARD"), "-j DROP"); n != writers*each {
		t.Errorf("%d rules of others, want %d, after %d changes of ours", n, writers*each, changes)
	}
	t.Logf("%d changes of ours", changes)
}

// User rules in FORWARD apply to container traffic regardless of their position and of when they were added. A policy,
// or a rule that acts as one, does not.
func TestLinuxForwardUserRulesTakePrecedence(t *testing.T) {
	t.Parallel()
	const (
		docker = "-P FORWARD DROP; -N DOCKER-USER; -I FORWARD -j DOCKER-USER"
		drop   = " FORWARD -i is-b1 -j DROP"
		ufw    = "-N ufw-user; -N ufw-after-logging-forward; -A ufw-after-logging-forward -p tcp -j DROP; " +
			"-A FORWARD -j ufw-user; -A FORWARD -j ufw-after-logging-forward"
	)
	for _, backend := range []string{"nft", "legacy"} {
		t.Run(backend, func(t *testing.T) {
			a, _ := newNodes(t, kernel.Veth, "192.0.2.")
			mustReach(t, a.box, containerB...)
			a.sh("echo 1 > /proc/sys/net/bridge/bridge-nf-call-iptables; echo 1 > /proc/sys/net/bridge/bridge-nf-call-ip6tables")
			for _, c := range []struct {
				name, boot, later string
				passes            bool
			}{
				{"inserted", "", "-I" + drop, false},
				{"appended", "", "-A" + drop, false},
				{"from boot", "-A" + drop, "", false},
				{"from boot, with Docker", "-A" + drop + "; " + docker, "", false},
				{"appended, with Docker", docker, "-A" + drop, false},
				{"by a match alone", "-A FORWARD -m conntrack --ctstate NEW -j DROP", "", false},
				{"all, before ours", "-P FORWARD DROP", "-I FORWARD -j DROP", false},
				{"in a chain", "-N own; -A own -i is-b1 -j DROP; -A own -j REJECT; -A FORWARD -j own", "", false},
				{"before a last rule", "-A" + drop + "; -A FORWARD -j REJECT", "", false},
				{"of ufw", ufw, "-A ufw-user -i is-b1 -j DROP", false},
				{"for others", docker, "-A FORWARD -i eth7 -j DROP", true},
				{"a last rule", "-A FORWARD -j REJECT; " + docker, "", true},
				{"a last rule, appended", "", "-A FORWARD -m comment --comment rest -j DROP", true},
				{"a last chain", "-N rest; -A rest -m limit --limit 1/min -j LOG; -A rest -j DROP; -A FORWARD -j rest", "", true},
				{"the policy of ufw", docker, ufw, true},
			} {
				t.Log(c.name)
				for _, commands := range []string{"-P FORWARD ACCEPT; -F; -X; " + c.boot, c.later} {
					if commands = strings.TrimSuffix(commands, "; "); commands != "" {
						a.sh("for t in iptables-%[1]s ip6tables-%[1]s; do $t %s; done", backend, strings.ReplaceAll(commands, "; ", "; $t "))
						apply(t, a.k, a.want)
					}
				}
				if c.passes {
					mustReach(t, a.box, containerB...)
					continue
				}
				for _, address := range containerB {
					if a.box.reach(address, 200*time.Millisecond) == nil {
						t.Errorf("%s: %s is reached:\n%s", c.name, address, a.sh("iptables-%s -S", backend))
					}
				}
			}
		})
	}
}

// A user rule that drops traffic from containers on other hosts is reported, but a policy is not.
func TestLinuxForwardUserRulesAreReported(t *testing.T) {
	t.Parallel()
	s := newSpace(t)
	k := s.open()
	arrives := kernel.Packet{In: "eth0", Out: "is-g1", Src: addr("10.40.0.1"), Dst: addr("10.40.0.1")}
	s.sh("iptables-nft -N DOCKER-USER; iptables-nft -A FORWARD -j DOCKER-USER")
	for _, c := range []struct{ command, want string }{
		{"-P FORWARD DROP", ""},
		{"-A FORWARD -j REJECT", ""},
		{"-I FORWARD 2 -i eth0 -j DROP", "ip filter FORWARD"},
		{"-I DOCKER-USER -i eth0 -j DROP", "ip filter DOCKER-USER"},
	} {
		s.sh("iptables-nft %s", c.command)
		rejected, err := k.DroppedPackets(t.Context(), []kernel.Packet{arrives})
		got := ""
		for _, p := range rejected {
			got += p.Chain
		}
		if got != c.want || err != nil {
			t.Errorf("after %s: dropped by %q, want %q: %v", c.command, got, c.want, err)
		}
		apply(t, k, stateOf(accept("eth0", "is-+")))
	}
}

// ForwardChains reports the policy of both iptables variants and does not count our rules.
func TestLinuxForwardChains(t *testing.T) {
	t.Parallel()
	s := newSpace(t)
	k := s.open()
	look := func(want ...kernel.ForwardChain) {
		t.Helper()
		if got, err := k.ForwardChains(t.Context()); err != nil || !slices.Equal(got, want) {
			t.Errorf("got %+v, %v; want %+v", got, err, want)
		}
	}
	look()
	s.sh("iptables-nft -P FORWARD DROP; iptables-nft -A FORWARD -j ACCEPT; iptables-legacy -P FORWARD DROP; ip6tables-legacy -P FORWARD ACCEPT")
	want := kernel.State{}
	want.Put(accept("is-b+", "eth0"))
	apply(t, k, want)
	look(
		kernel.ForwardChain{Program: "iptables-nft", Drops: true, Rules: 1},
		kernel.ForwardChain{Program: "iptables-legacy", Drops: true},
		kernel.ForwardChain{Program: "ip6tables-legacy", IPv6: true},
	)
}

// perPacketFlows returns which of three sample flows match a per-packet rule: routed traffic, outgoing tunnel traffic,
// and incoming tunnel traffic.
func perPacketFlows(t *testing.T, k kernel.Kernel, six bool) (which, chain string) {
	t.Helper()
	p := netip.MustParsePrefix
	routed := kernel.Flows{In: "is-p+", Out: "eth0", Src: p("10.60.0.0/16"), Dst: p("0.0.0.0/0")}
	tunnel := kernel.Flows{Out: "eth0", Src: p("192.0.2.1/32"), Dst: p("192.0.2.2/32"), Port: 8475}
	if six {
		routed.Src, routed.Dst, tunnel.Src, tunnel.Dst = p("fd60::/64"), p("::/0"), p("fd00::1/128"), p("fd00::2/128")
	}
	flows := []kernel.Flows{routed, tunnel, tunnel.Reverse()}
	found, err := k.PerPacketRules(t.Context(), flows)
	if err != nil {
		t.Fatal(err)
	}
	for i, name := range []string{"routed", "out", "in"} {
		if found[flows[i]] != "" {
			which, chain = which+" "+name, found[flows[i]]
		}
	}
	return strings.TrimSpace(which), chain
}

func TestLinuxPerPacketRulesInIptables(t *testing.T) {
	cases := []struct{ rules, want string }{
		{"-A FORWARD -i is-+ -j ACCEPT", ""},
		{"-A FORWARD -m limit --limit 1/min -j ACCEPT", "routed"},
		{"-A FORWARD -s $ours -m limit --limit 1/min -j ACCEPT", "routed"},
		{"-A FORWARD -s $other -m limit --limit 1/min -j ACCEPT", ""},
		{"-A FORWARD ! -s $other -d $other -j LOG", "routed"},
		{"-A FORWARD -i eth1 -j LOG; -A FORWARD ! -o eth0 -j LOG", ""},
		{"-A FORWARD -i is-p0123 -j LOG", "routed"},
		{"-A FORWARD -i is-+ -m comment --comment ours -j ACCEPT; -A FORWARD -j LOG", ""},
		{"-A FORWARD -s $ours -j ACCEPT; -A FORWARD; -A FORWARD -j LOG", "routed"},
		{"-A FORWARD -j LATER; -A LATER -j REJECT; -A FORWARD -j LOG", ""},
		{"-A FORWARD -j LATER; -A LATER -p udp --dport 53 -j RETURN; -A LATER -j DROP; -A FORWARD -j LOG", "routed"},
		{"-A FORWARD -g LATER; -A FORWARD -j LOG", ""},
		{"-A FORWARD -m conntrack --ctstate NEW -m limit --limit 9/sec -j ACCEPT", ""},
		{"-A FORWARD -m state --state ESTABLISHED -j ACCEPT; -A FORWARD -j LOG", ""},
		{"-A FORWARD -p 1 -m limit --limit 9/sec -j ACCEPT", ""},
		{"-A FORWARD -p tcp ! --syn -m conntrack --ctstate NEW -j DROP; -A FORWARD -m conntrack --ctstate INVALID -j LOG", ""},
		{"-A FORWARD -p tcp --syn -j LOG; -A FORWARD -p tcp --tcp-flags ALL NONE -j LOG", ""},
		{"-A FORWARD -p tcp --tcp-flags PSH PSH -j DROP", "routed"},
		{"-A FORWARD -m length --length 300:700 -j DROP", "routed"},
		{"-A FORWARD -m length --length 300:700 -m conntrack --ctstate NEW -j DROP", ""},
		{"-A FORWARD -m u32 --u32 28=1 -j DROP", "routed"},
		{"-t mangle -A FORWARD -p tcp --tcp-flags SYN,RST SYN -j TCPMSS --clamp-mss-to-pmtu; -t mangle -A FORWARD -j MARK --set-mark 7", ""},
		{"-t mangle -A POSTROUTING -j CLASSIFY --set-class 1:1", "out"},
		{"-t raw -A PREROUTING -j CT --zone 5", "routed in"},
		{"-t raw -A PREROUTING -p tcp --dport 21 -j CT --helper ftp", ""},
		{"-A OUTPUT -p udp --dport 8475 -m hashlimit --hashlimit-above 9/sec --hashlimit-name x -j DROP", "out"},
		{"-A OUTPUT -p udp --sport 40000:50000 -j DROP; -A INPUT -p udp --sport 53 -j ACCEPT", "out"},
		{"-A INPUT -m conntrack --ctstate ESTABLISHED -j ACCEPT; -A INPUT -j LOG", "in"},
		{"-A INPUT -m conntrack --ctstate UNTRACKED -j ACCEPT; -A INPUT -j LOG", ""},
		{"-A INPUT -p udp -m multiport --dports 7950,8470:8480 -j ACCEPT; -A INPUT -j LOG", ""},
		{"-A INPUT -p udp -m multiport --dports 7950,8470,8480 -j ACCEPT; -A INPUT -j LOG", "in"},
		// The rules that ufw generates.
		{"-A INPUT -j LATER; -A LATER -m addrtype --dst-type LOCAL -j RETURN; -A LATER -j LOG; -A INPUT -s $other -p udp --dport 8475 -j ACCEPT; -A INPUT -j LOG", ""},
	}
	for command, table := range map[string]string{"iptables-nft": "ip", "ip6tables-nft": "ip6", "iptables-legacy": "iptables-legacy", "ip6tables-legacy": "ip6tables-legacy"} {
		t.Run(command, func(t *testing.T) {
			t.Parallel()
			s := newSpace(t)
			k, six, names := s.open(), strings.Contains(command, "6"), "ours=10.60.5.0/24 other=192.0.2.2"
			if six {
				names = "ours=fd60::9 other=fd00::2"
			}
			do := func(rules string) { s.sh("%s%s", names, strings.ReplaceAll(";"+rules, ";", "; "+command+" -w ")) }
			do("-N LATER; -A FORWARD -p udp --dport 53 -j ACCEPT; -A FORWARD -j LATER; -A LATER -j LOG")
			if _, chain := perPacketFlows(t, k, six); chain != table+" filter LATER" {
				t.Errorf("the chain is %q", chain)
			}
			if got, _ := perPacketFlows(t, k, !six); got != "" {
				t.Errorf("rules of the other family count for %s", got)
			}
			for _, c := range cases {
				do("-F; -t mangle -F; -t raw -F;" + c.rules)
				if got, _ := perPacketFlows(t, k, six); got != c.want {
					t.Errorf("%s: %q, not %q", c.rules, got, c.want)
				}
			}
		})
	}
}

func TestLinuxPerPacketRulesInNftables(t *testing.T) {
	t.Parallel()
	s := newSpace(t)
	s.parent()
	k := s.open()
	for _, c := range []struct{ family, hook, rules, want string }{
		{"inet", "forward", "ct state new limit rate 9/second accept; ct state established counter accept; log", ""},
		{"inet", "forward", "ct state { established, related } accept; log", ""},
		{"inet", "forward", "ct state vmap { established : accept, new : goto logs }; log", ""},
		{"inet", "forward", "tcp dport vmap { 80 : accept, 81-90 : jump logs }", "routed"},
		{"inet", "forward", `iifname vmap { "eth1" : jump logs }`, ""},
		{"inet", "forward", "ip saddr { 10.50.0.0/16, 10.61.0.0/16 } log", ""},
		{"inet", "forward", "ip saddr { 10.50.0.0/16, 10.60.7.0/24 } log", "routed"},
		{"inet", "forward", "tcp dport @ports drop; ip saddr . tcp dport { 10.60.0.1 . 80 } drop", ""},
		{"inet", "forward", "tcp dport @ports log", "routed"},
		{"inet", "forward", "tcp dport @limits drop", "routed"},
		{"inet", "forward", "ip length . ip saddr { 80 . 10.60.0.1 } drop", "routed"},
		{"inet", "forward", "ct original bytes > 300000 drop", "routed"},
		{"inet", "forward", "meta length 300-700 drop", "routed"},
		{"inet", "forward", "ip ttl < 5 drop", "routed"},
		{"inet", "forward", "@th,64,8 0x41 drop", "routed"},
		{"inet", "forward", "tcp flags & psh == psh drop", "routed"},
		{"inet", "forward", "tcp flags syn tcp option maxseg size set rt mtu; ip frag-off & 0x1fff != 0 log", ""},
		{"inet", "forward", "numgen random mod 2 0 drop", "routed"},
		{"inet", "forward", "meta mark set 7; ct mark set meta mark; ct original ip daddr 192.0.2.9 drop", ""},
		{"inet", "forward", "meta mark set meta length", "routed"},
		{"ip", "forward", "dup to 192.0.2.9", "routed"},
		{"inet", "prerouting", "quota over 9 mbytes drop", "routed in"},
		{"inet", "prerouting", "ct zone set 5", "routed in"},
		{"inet", "prerouting", "fib saddr . iif oif missing drop", ""},
		{"ip6", "prerouting", "log", ""},
		{"inet", "input", "iif eth0 udp dport { 7950, 8475 } accept; log", ""},
		{"inet", "input", "udp dport 8000-8474 accept; log", "in"},
		{"inet", "output", "udp dport 8475 limit rate over 9/second drop", "out"},
		{"netdev", "ingress device eth0", "ip saddr 10.60.0.9 limit rate over 9/second drop", "routed"},
		{"bridge", "input", "limit rate over 9/second drop", "routed"},
		{"bridge", "forward", "limit rate over 9/second drop", ""},
	} {
		s.sh(`nft flush ruleset; nft 'table %s t { set ports { type inet_service; }; set limits { type inet_service; limit rate over 9/second; };
			chain logs { log; }; chain c { type filter hook %s priority 0; %s; }; }'`, c.family, c.hook, c.rules)
		if got, _ := perPacketFlows(t, k, false); got != c.want {
			t.Errorf("%s %s: %s: %q, not %q", c.family, c.hook, c.rules, got, c.want)
		}
	}
}

// runRemedy runs the command that an error message recommends, exactly as it appears there between backquotes or
// parentheses. remedies_test.go lists the callers and their commands.
func runRemedy(t *testing.T, s *space, err error, command string) {
	t.Helper()
	if err == nil {
		t.Fatalf("no error recommends %q", command)
	}
	before, rest, found := strings.Cut(err.Error(), command)
	if !found {
		t.Fatalf("no %q in: %v", command, err)
	}
	end := "`"
	if strings.HasSuffix(before, "(") {
		end = ")"
	}
	arguments, _, _ := strings.Cut(rest, end)
	s.sh("%s", command+arguments)
}
