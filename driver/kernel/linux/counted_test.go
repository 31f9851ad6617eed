//go:build kernel

package linux_test

import (
	"net/netip"
	"strings"
	"testing"

	"github.com/isthmus-net/isthmus/driver/kernel"
)

// counted lists the flows of which a rule has to see each packet: those that are routed, and of tunnels that go out and come in.
func counted(t *testing.T, k kernel.Kernel, six bool) (which, chain string) {
	t.Helper()
	p := netip.MustParsePrefix
	routed := kernel.Flows{In: "is-p+", Out: "eth0", Src: p("10.60.0.0/16"), Dst: p("0.0.0.0/0")}
	tunnel := kernel.Flows{Out: "eth0", Src: p("192.0.2.1/32"), Dst: p("192.0.2.2/32"), Port: 8475}
	if six {
		routed.Src, routed.Dst, tunnel.Src, tunnel.Dst = p("fd60::/64"), p("::/0"), p("fd00::1/128"), p("fd00::2/128")
	}
	flows := []kernel.Flows{routed, tunnel, tunnel.Back()}
	found, err := k.Counted(t.Context(), flows)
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

func TestLinuxCountedByIptables(t *testing.T) {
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
		// As ufw has it.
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
			if _, chain := counted(t, k, six); chain != table+" filter LATER" {
				t.Errorf("the chain is %q", chain)
			}
			if got, _ := counted(t, k, !six); got != "" {
				t.Errorf("rules of the other family count for %s", got)
			}
			for _, c := range cases {
				do("-F; -t mangle -F; -t raw -F;" + c.rules)
				if got, _ := counted(t, k, six); got != c.want {
					t.Errorf("%s: %q, not %q", c.rules, got, c.want)
				}
			}
		})
	}
}

func TestLinuxCountedByNftables(t *testing.T) {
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
		if got, _ := counted(t, k, false); got != c.want {
			t.Errorf("%s %s: %s: %q, not %q", c.family, c.hook, c.rules, got, c.want)
		}
	}
}
