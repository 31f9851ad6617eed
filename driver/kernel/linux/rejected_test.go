//go:build kernel

package linux_test

import (
	"context"
	"fmt"
	"os"
	"regexp"
	"strings"
	"testing"

	"github.com/isthmus-net/isthmus/driver/kernel"
)

// firewalldRules is a template for the filter chains that firewalld generates. The first argument is the rule that
// dispatches to zones. The default zone is public, and its allowed ports and rules are set by the other arguments.
const firewalldRules = `table inet firewalld {
	chain filter_PREROUTING {
		type filter hook prerouting priority filter + 10; policy accept;
		icmpv6 type { nd-router-advert, nd-neighbor-solicit } accept
		%[6]s
	}
	chain mangle_PREROUTING { type filter hook prerouting priority mangle + 10; policy accept; }
	chain filter_INPUT {
		type filter hook input priority filter + 10; policy accept;
		ct state { established, related } accept
		ct status dnat accept
		iifname "lo" accept
		ct state invalid drop
		jump filter_INPUT_ZONES
		reject with icmpx admin-prohibited
	}
	chain filter_FORWARD {
		type filter hook forward priority filter + 10; policy accept;
		ct state { established, related } accept
		ct status dnat accept
		iifname "lo" accept
		ct state invalid drop
		ip6 daddr { ::/96, 2002::/24 } reject with icmpv6 addr-unreachable
		%[1]s
		reject with icmpx admin-prohibited
	}
	chain nat_PREROUTING { type nat hook prerouting priority dstnat + 10; policy accept; }
	chain filter_INPUT_ZONES { %[2]s; goto filter_IN_public; }
	chain filter_IN_public { jump filter_IN_public_allow; meta l4proto { icmp, ipv6-icmp } accept; reject with icmpx admin-prohibited; }
	chain filter_IN_public_allow { tcp dport 8475 accept; %[3]s; }
	chain allowed { accept; }
	chain trusted { accept; }
	chain public { %[4]s; reject with icmpx admin-prohibited; }
	chain zones { %[5]s; goto public; }
	chain stage2 { oifname "is-*" jump allowed; }
}`

func TestLinuxDroppedByFirewalld(t *testing.T) {
	t.Parallel()
	out := kernel.Packet{In: "is-g1", Out: "eth0", Src: addr("10.40.16.1"), Dst: addr("10.40.16.1")}
	in := kernel.Packet{In: "eth0", Out: "is-g1", Src: addr("10.40.16.1"), Dst: addr("10.40.16.1")}
	six := kernel.Packet{In: "eth0", Out: "is-g1", Src: addr("fd40::1"), Dst: addr("fd40::1")}
	tunnels := kernel.Packet{In: "eth0", Src: addr("192.0.2.2"), Dst: addr("192.0.2.1"), Port: 8475}
	detour := six
	detour.Asymmetric = true
	const nothing = "counter"
	for _, c := range []struct {
		name                                   string
		dispatch, sources, ports, policy, zone string
		check, want                            string
	}{
		{"as installed", "goto zones", nothing, nothing, nothing, nothing, nothing, "out in six tunnels"},
		{"links in a zone", "goto zones", nothing, "udp dport 8475 accept", nothing, `iifname "is-*" goto trusted`, nothing, "in six"},
		{"links in a zone, with a policy", "goto zones", nothing, "udp dport 8000-8999 accept", `oifname "is-*" jump allowed`, `iifname "is-*" goto trusted`, nothing, ""},
		{"another range of ports", "goto zones", nothing, "udp dport 8000-8100 accept", nothing, nothing, nothing, "out in six tunnels"},
		{"a range that ends there", "goto zones", nothing, "udp dport 8000-8475 accept", nothing, nothing, nothing, "out in six"},
		{"one of the links", "goto zones", nothing, "udp dport 8476 accept", `oifname "is-g" jump allowed`, `iifname "is-g1" goto trusted`, nothing, "in six tunnels"},
		{"sources", "goto zones", "ip saddr 192.0.2.0/24 accept", nothing, nothing, "ip saddr 10.40.0.0/19 goto trusted", nothing, "six"},
		{"sources of IPv6", "goto zones", "ip saddr 192.0.2.128/25 accept", nothing, nothing, "ip6 saddr fd40::/64 goto trusted", nothing, "out in tunnels"},
		{"a port as firewalld 0.9 writes it", "accept", nothing, "udp dport 8475 ct state { new, untracked } accept", nothing, nothing, nothing, ""},
		{"a check of sources", "accept", nothing, "udp dport 8475 accept", nothing, nothing, "meta nfproto ipv6 fib saddr . mark . iif oif missing drop", "detour"},
		{"firewalld 2", `iifname "is-*" jump trusted; jump stage2`, nothing, nothing, nothing, nothing, nothing, "tunnels"},
	} {
		t.Run(c.name, func(t *testing.T) {
			s := newSpace(t)
			k := s.open()
			ask := func() string {
				t.Helper()
				rejected, err := k.DroppedPackets(context.Background(), []kernel.Packet{out, in, six, tunnels, detour})
				if err != nil {
					t.Fatal(err)
				}
				var names []string
				for _, r := range rejected {
					names = append(names, map[kernel.Packet]string{out: "out", in: "in", six: "six", tunnels: "tunnels", detour: "detour"}[r])
				}
				return strings.Join(names, " ")
			}
			if got := ask(); got != "" {
				t.Errorf("rejected without firewalld: %s", got)
			}
			s.sh("nft -f - <<'END'\n%s\nEND", fmt.Sprintf(firewalldRules, c.dispatch, c.sources, c.ports, c.policy, c.zone, c.check))
			if got := ask(); got != c.want {
				t.Errorf("rejected: %q, want %q", got, c.want)
			}
		})
	}
}

// Rules that operators add to DOCKER-USER sometimes also drop traffic from containers on other hosts. Such rules are
// reported.
func TestLinuxDockerUser(t *testing.T) {
	t.Parallel()
	arrives := kernel.Packet{In: "eth0", Out: "is-g1", Src: addr("10.40.0.1"), Dst: addr("10.40.0.1")}
	leaves := kernel.Packet{In: "is-g1", Out: "eth0", Src: addr("10.40.0.1"), Dst: addr("10.40.0.1")}
	for _, c := range []struct {
		rules string
		drops bool
	}{
		{"-i eth0 ! -s 192.168.7.0/24 -j DROP", true},
		{"-i eth0 ! -s 192.168.7.0/24 -j REJECT", true},
		{"-i eth0 -d 10.40.0.0/16 -m conntrack --ctstate NEW,UNTRACKED -j DROP", true},
		{"-i eth0 -d 10.40.0.0/16 -m conntrack ! --ctstate NEW,UNTRACKED -j DROP", false},
		{"-i eth0 -m state --state INVALID -j DROP", false},
		{"-i eth0 -m comment --comment closed -j DROP", true},
		{"-i eth0 -s 10.40.0.0/16,198.51.100.0/24 -d 10.40.0.0/16 -j RETURN; iptables -A DOCKER-USER -i eth0 -j DROP", false},
		{"-o eth0 -j DROP", false}, // not reported, because a rule for outgoing traffic is clearly intentional
		{"-i eth0 -m mark --mark 7 -j DROP", false},
		{"-p tcp --dport 22 -j DROP", false},
	} {
		t.Run(c.rules, func(t *testing.T) {
			s := newSpace(t)
			k := s.open()
			s.sh("iptables-nft -N DOCKER-USER; iptables-nft -A FORWARD -j DOCKER-USER; iptables-nft -A DOCKER-USER %s", strings.ReplaceAll(c.rules, "iptables ", "iptables-nft "))
			ask := func() bool {
				t.Helper()
				got, err := k.DroppedPackets(context.Background(), []kernel.Packet{arrives, leaves})
				if err != nil || len(got) > 1 {
					t.Fatal(got, err)
				}

				want := with(arrives, func(p *kernel.Packet) { p.Chain = "ip filter DOCKER-USER" })
				if len(got) == 1 && got[0] != want {
					t.Fatal(got, err)
				}
				return len(got) == 1
			}
			if got := ask(); got != c.drops {
				t.Errorf("dropped: %t", got)
			}
			s.sh("iptables-nft -I DOCKER-USER -s 10.40.0.0/16 -d 10.40.0.0/16 -j RETURN")
			if ask() {
				t.Error("still dropped after the recommended command")
			}
		})
	}
}

// The commands in docs/firewall.md for engines without DOCKER-USER block the intended clients, but not containers on
// other hosts.
func TestLinuxOwnTable(t *testing.T) {
	t.Parallel()
	page, err := os.ReadFile("../../../docs/firewall.md")
	if err != nil {
		t.Fatal(err)
	}
	commands := regexp.MustCompile(`(?m)^    nft add .*$`).FindAllString(string(page), -1)
	if len(commands) != 3 {
		t.Fatalf("the manual has %d commands", len(commands))
	}
	s := newSpace(t)
	k := s.open()
	s.sh("%s", strings.Join(commands, "\n"))
	for from, drops := range map[string]bool{"10.40.16.1": false, "198.51.100.7": false, "192.0.2.9": true} {
		got, err := k.DroppedPackets(context.Background(), []kernel.Packet{{In: "eth0", Out: "is-g1", Src: addr(from), Dst: addr("10.40.0.1")}})
		if err != nil || (len(got) == 1 && got[0].Chain == "ip own forward") != drops {
			t.Errorf("from %s: %+v, %v; want it dropped: %t", from, got, err, drops)
		}
	}
}

// Packets that the host's own firewall drops are reported with their chain, until the commands that isthmus status
// recommends have been run.
func TestLinuxForwardChain(t *testing.T) {
	t.Parallel()
	const drop = "; policy drop; "
	for _, c := range []struct{ chain, rules, want string }{
		{"inet filter forward", drop, "four six"},
		{"ip filter drops", drop, "four"},
		{"ip6 filter drops", drop, "six"},
		{"ip filter FORWARD", drop, ""}, // isthmus adds its own rules to this chain
		{"bridge filter forward", drop, ""},
		{"inet firewalld_policy_drop filter_forward", drop, ""}, // exists while firewalld starts

		{"inet router forward", drop + "ct state vmap { established : accept, related : accept, invalid : drop }; iifname lan accept", "four six"},
		{"inet router forward", drop + "ct state vmap { established : accept, new : accept }", ""},
		{"inet router forward", drop + "ct state established,related accept; ct state new iifname eth0 accept", ""},
		{"inet router forward", drop + "ct status dnat accept; meta l4proto { icmp, ipv6-icmp } accept; ip protocol icmp accept; udp dport 53 accept", "four six"},
		{"inet router forward", drop + `iifname { "lan", "eth0" } accept`, ""},
		{"inet router forward", drop + `iifname { "lan*", "eth*" } accept`, ""},
		{"inet router forward", drop + `iifname { "lan*", "wan*" } accept`, "four six"},
		{"inet router forward", drop + "iif lo accept; oif != lo accept", ""},
		{"inet router forward", drop + "ip saddr { 10.0.0.0/16, 10.40.0.0-10.40.16.0 } accept", "four six"},
		{"inet router forward", drop + "ip saddr { 10.0.0.0/16, 10.40.0.0/17, 10.40.128.0/17 } accept", "six"},
		{"inet router forward", drop + "ip daddr != { 10.0.0.0/16, 10.50.0.0/16 } accept", "six"},
		{"inet router forward", "; iifname eth0 log prefix x counter drop", "four six"},
		{"inet router forward", "; iifname eth0 jump inside; drop", ""},
		{"inet router forward", "; meta mark set ip saddr map { 10.40.16.1 : 7, 10.40.16.2 : 0 }", ""},
		{"inet router forward", drop + "meta mark set ip saddr map { 10.40.0.0/16 : 7 }", "four six"},

		// These rules might accept the packets, so nothing is reported.
		{"inet router forward", drop + "meta mark 7 accept", ""},
		{"inet router forward", drop + "tcp dport { 80, 443 } accept", ""},
		{"inet router forward", drop + "ip saddr @friends accept; meta nfproto ipv6 accept", ""},
		{"inet router forward", drop + `iifname . oifname { "eth0" . "is-g1" } accept`, ""},
		{"inet router forward", "; limit rate 10/second drop; ip saddr @friends drop", ""},
	} {
		t.Run(c.chain+c.rules, func(t *testing.T) {
			s := newSpace(t)
			k := s.open()
			named := func() string {
				t.Helper()
				packet := func(src string) kernel.Packet {
					return kernel.Packet{In: "eth0", Out: "is-g1", Src: addr(src), Dst: addr(src)}
				}
				names := map[kernel.Packet]string{packet("10.40.16.1"): "four", packet("fd40::1"): "six"}
				rejected, err := k.DroppedPackets(context.Background(), []kernel.Packet{packet("10.40.16.1"), packet("fd40::1"), {In: "eth0", Src: addr("192.0.2.2"), Dst: addr("192.0.2.1"), Port: 8475}})
				if err != nil {
					t.Fatal(err)
				}
				var out []string
				for _, r := range rejected {
					if r.Chain != c.chain {
						t.Errorf("%+v, not of %s", r, c.chain)
					}
					r.Chain = ""
					out = append(out, names[r])
				}
				return strings.Join(out, " ")
			}
			table, chain, _ := strings.CutLast(c.chain, " ")
			others := "chain inside { accept; }"
			if strings.Contains(c.rules, "@friends") {
				others = "set friends { type ipv4_addr; }"
			}
			s.sh("nft -f - <<'END'\ntable %s { %s\nchain %s { type filter hook forward priority 0%s; }\n}\nEND", table, others, chain, c.rules)
			if got := named(); got != c.want {
				t.Errorf("%q are named, want %q", got, c.want)
			}
			if c.want != "" {
				s.sh("nft insert rule %s iifname 'is-*' accept; nft insert rule %s oifname 'is-*' accept", c.chain, c.chain)
				if got := named(); got != "" {
					t.Errorf("%q are named still", got)
				}
			}
		})
	}
}

// A packet between two known containers is also evaluated against the FORWARD chain, up to our accept rules.
func TestLinuxForwardDrops(t *testing.T) {
	t.Parallel()
	packet := kernel.Packet{In: "eth0", Out: "is-g1", Src: addr("10.40.0.9"), Dst: addr("10.40.0.1")}
	known := with(packet, func(p *kernel.Packet) { p.Forward = true })
	s := newSpace(t)
	k := s.open()
	ask := func(p kernel.Packet) string {
		t.Helper()
		got, err := k.DroppedPackets(context.Background(), []kernel.Packet{p})
		if err != nil {
			t.Fatal(err)
		}
		if len(got) == 0 {
			return ""
		}
		return got[0].Chain
	}
	s.sh("iptables-nft -P FORWARD DROP; iptables-nft -A FORWARD -i eth0 -o is-+ -j ACCEPT; iptables-nft -A FORWARD -d 10.40.0.1 -j DROP")
	if got := ask(known); got != "" {
		t.Errorf("%s drops what was accepted", got)
	}
	s.sh("iptables-nft -I FORWARD -s 10.40.0.9 -j DROP")
	if got := ask(known); got != "ip filter FORWARD" {
		t.Errorf("dropped by %q", got)
	}
	if got := ask(packet); got != "" {
		t.Errorf("%s drops an example of a packet", got)
	}
}

// For a broken path, simple rules that drop the tunnel port are found in every chain that its packets traverse. So are
// rules that block all access to published ports. Rules for particular senders or for other ports are not reported.
func TestLinuxDroppedOnBrokenPath(t *testing.T) {
	t.Parallel()
	in := kernel.Packet{In: "eth0", Src: addr("192.0.2.2"), Dst: addr("192.0.2.1"), Port: 8475, PathBroken: true}
	out := kernel.Packet{Out: "eth0", Src: addr("192.0.2.1"), Dst: addr("192.0.2.2"), Port: 8475, PathBroken: true}
	published := kernel.Packet{In: "eth0", Src: addr("192.0.2.1"), Dst: addr("192.0.2.1"), Forward: true, Published: true}
	const notLocal = "iptables-nft -N c; iptables-nft -A INPUT -j c; iptables-nft -A c -m addrtype --dst-type LOCAL -j RETURN; iptables-nft -A c -j DROP" // as in ufw
	const own = "nft add table inet own; nft 'add chain inet own c { type filter hook %s priority 0; policy %s; }'; nft add rule inet own c %s"
	for _, c := range []struct{ rules, want string }{
		{"iptables-nft -A INPUT -p udp --dport 8475 -j DROP", "ip filter INPUT"},
		{"iptables-nft -A INPUT -p udp --dport 8476 -j DROP", ""},
		{"iptables-nft -A INPUT -s 192.0.2.3 -p udp --dport 8475 -j DROP", ""},
		{"iptables-nft -A INPUT -p udp --dport 8000:9000 -j REJECT", "ip filter INPUT"},
		{"iptables-nft -A OUTPUT -p udp --dport 8475 -j DROP", "ip filter OUTPUT"},
		{"iptables-nft -t raw -A PREROUTING -p udp --dport 8475 -j DROP", "ip raw PREROUTING"},
		{"ip6tables-nft -A INPUT -p udp --dport 8475 -j DROP", ""},
		{"iptables-nft -P INPUT DROP; iptables-nft -A INPUT -p udp --dport 53 -j ACCEPT", "ip filter INPUT"},
		{"iptables-nft -P INPUT DROP; iptables-nft -A INPUT -s 192.0.2.2 -p udp --dport 8475 -j ACCEPT", ""},
		{"iptables-nft -P INPUT DROP; iptables-nft -A INPUT -p udp -m multiport --dports 7950,8476:8480 -j ACCEPT", "ip filter INPUT"},
		{"iptables-nft -P INPUT DROP; iptables-nft -A INPUT -p udp -m multiport --dports 7950,8470:8480 -j ACCEPT", ""},
		{"iptables-nft -P INPUT DROP; iptables-nft -A INPUT -p udp -m multiport --dports 53:67,8475 -j ACCEPT", ""},
		{"iptables-nft -A INPUT -p udp -m multiport ! --dports 53,7950 -j DROP", "ip filter INPUT"},
		{notLocal, ""},
		{notLocal + "; iptables-nft -P INPUT DROP", "ip filter INPUT"},
		{fmt.Sprintf(own, "input", "drop", "ct state established accept"), "inet own c"},
		{fmt.Sprintf(own, "prerouting", "accept", "iifname eth0 udp dport 8475 drop"), "inet own c"},
		{"iptables-nft -A FORWARD -j DROP", "ip filter FORWARD"},
		{"iptables-nft -A FORWARD -s 192.0.2.0/24 -j DROP", ""},
		{"iptables-nft -P FORWARD DROP; iptables-nft -A FORWARD -d 172.18.0.2 -o docker_gwbridge -p tcp --dport 80 -j ACCEPT", ""},
		{"iptables-nft -P FORWARD DROP; iptables-nft -A FORWARD -m conntrack --ctstate DNAT -j ACCEPT", ""},
		{fmt.Sprintf(own, "forward", "drop", "ct status dnat accept"), ""},
		{fmt.Sprintf(own, "forward", "drop", "ct state established accept"), "inet own c"},
	} {
		s := newSpace(t)
		s.sh("%s", c.rules)
		dropped, err := s.open().DroppedPackets(t.Context(), []kernel.Packet{in, out, published})
		var chains []string
		for _, p := range dropped {
			chains = append(chains, p.Chain)
		}
		if got := strings.Join(chains, ", "); err != nil || got != c.want {
			t.Errorf("%s: %q, %v, want %q", c.rules, got, err, c.want)
		}
	}
}

// A chain that drops the tunnels inside WireGuard is found without a broken path, unless isthmus adds its own rules to it.
func TestLinuxDroppedInsideWireGuard(t *testing.T) {
	t.Parallel()

	const own = "nft add table inet own; nft 'add chain inet own c { type filter hook %s priority 0; policy drop; }'; nft add rule inet own c %s"
	const mangle = "ip6tables-nft -t mangle -P INPUT DROP; ip6tables-nft -t mangle -A INPUT -m conntrack --ctstate %s -j ACCEPT"

	for _, c := range []struct {
		rules, want string
		isBroken    bool
	}{
		{fmt.Sprintf(own, "input", "udp dport '{ 8475, 8476 }' accept"), "inet own c", false},
		{fmt.Sprintf(own, "output", "ct state new,established accept"), "inet own c", false},
		{fmt.Sprintf(own, "input", "ct state untracked accept"), "", false},
		{fmt.Sprintf(own, "input", "iifname is-w udp dport 8477 accept"), "", false},
		{fmt.Sprintf(mangle, "NEW"), "ip6 mangle INPUT", false},
		{fmt.Sprintf(mangle, "UNTRACKED"), "", false},
		{"ip6tables-nft -P INPUT DROP", "", false},
		{"ip6tables-nft -A INPUT -p udp -j DROP", "ip6 filter INPUT", true},
	} {
		s := newSpace(t)
		s.sh("%s", c.rules)

		tunnel := kernel.Packet{Port: 8477, Untracked: true, PathBroken: c.isBroken}
		dropped, err := s.open().DroppedPackets(t.Context(), tunnel.BothWays(kernel.WireGuardLink, tunnelAddr(1), tunnelAddr(2)))

		var chains []string
		for _, p := range dropped {
			chains = append(chains, p.Chain)
		}

		if got := strings.Join(chains, ", "); err != nil || got != c.want {
			t.Errorf("%s: %q, %v, want %q", c.rules, got, err, c.want)
		}
	}
}
