//go:build kernel

package linux_test

import (
	"net/netip"
	"strings"
	"testing"
)

// TestLinuxLacksMasquerade evaluates real rules from each firewall backend. missing is the expected result.
func TestLinuxLacksMasquerade(t *testing.T) {
	const setup = `ip addr add 203.0.113.1/24 dev eth0; ip route add default via 203.0.113.254
		ip link add gwbridge type bridge; ip link add port master gwbridge type veth peer name inside`
	type testCase struct {
		rules   string
		missing bool
	}
	iptables := []testCase{
		{"-A POSTROUTING", true},
		{"-A POSTROUTING -s 172.18.0.0/16 ! -o gwbridge -j MASQUERADE", false},
		{"-A POSTROUTING -s 172.18.0.0/16 ! -o gwbridge -j SNAT --to-source 203.0.113.1", false},
		{"-A POSTROUTING -s 172.17.0.0/16 ! -o docker0 -j MASQUERADE", true},
		{"-A POSTROUTING -m addrtype --src-type LOCAL -o gwbridge -j MASQUERADE", true},
		{"-A POSTROUTING -s 172.18.0.2 -d 172.18.0.2 -p tcp --dport 80 -j MASQUERADE", true},
		{"-A PREROUTING -p tcp --dport 80 -j DNAT --to-destination 172.18.0.2", true},
		{"-A POSTROUTING -j OWN; -A OWN -d 10.0.0.0/8 -j RETURN; -A OWN -o eth0 -m conntrack --ctstate NEW -j MASQUERADE", false},
		{"-A OWN -j MASQUERADE", true},
		{"-A POSTROUTING -j ACCEPT; -A POSTROUTING -j MASQUERADE", true},
	}
	const hook = "chain post { type nat hook postrouting priority srcnat; "
	nftables := []testCase{
		{"", true},
		// Docker's nftables backend dispatches by verdict maps.
		{`table ip docker-bridges { chain gw { oifname != "gwbridge" ip saddr 172.18.0.0/16 counter masquerade; }
			map out { type ifname : verdict; elements = { "gwbridge" : jump gw }; }
			` + hook + `iifname vmap @out; }; }`, false},
		{`table ip docker-bridges { chain gw { oifname != "docker0" counter masquerade; }
			map out { type ifname : verdict; elements = { "docker0" : jump gw }; }
			` + hook + `iifname vmap @out; }; }`, true},
		// firewalld dispatches to zones.
		{`table inet firewalld { chain external { meta nfproto ipv4 oifname != "lo" masquerade; }; ` + hook + `oifname "eth0" goto external; }; }`, false},
		{`table inet firewalld { chain public { }; ` + hook + `oifname "eth0" goto public; }; }`, true},
		{`table inet own { set lans { type ipv4_addr; flags interval; elements = { 172.16.0.0/12 }; }; ` + hook + `ip saddr @lans masquerade; }; }`, false},
		{`table ip own { ` + hook + `ct state new snat to 203.0.113.1; }; }`, false},
		{`table ip6 own { ` + hook + `masquerade; }; }`, true},
		{`table inet isthmus { ` + hook + `masquerade; }; }`, true},
	}
	for program, cases := range map[string][]testCase{"iptables-nft": iptables, "iptables-legacy": iptables, "nft": nftables} {
		t.Run(program, func(t *testing.T) {
			t.Parallel()
			s := newSpace(t)
			s.parent()
			s.sh(setup)
			k := s.open()
			check := func(what string, want bool) {
				t.Helper()
				if got, err := k.LacksMasquerade(t.Context(), "gwbridge", netip.MustParsePrefix("172.18.0.0/16")); err != nil || got != want {
					t.Errorf("%s: got %t, %v; want %t", what, got, err, want)
				}
			}
			for _, c := range cases {
				if program == "nft" {
					s.sh("nft 'flush ruleset; %s'", c.rules)
				} else {
					s.sh("true%s", strings.ReplaceAll(";-F; -X; -N OWN; "+c.rules, ";", "; "+program+" -w -t nat "))
				}
				check(c.rules, c.missing)
			}
			s.sh("ip link delete port")
			check("a bridge without containers", false)
			s.sh("ip link delete gwbridge")
			check("no bridge", false)
		})
	}
}

// TestLinuxBypassedRules evaluates real rules for the subnet 10.48.0.0/24. Each case has the expected chain, if any.
func TestLinuxBypassedRules(t *testing.T) {
	iptables := map[string]string{
		"-A FORWARD -j OWN; -A OWN -s 10.48.0.0/24 -d 192.168.0.0/16 -j REJECT":       "filter OWN",
		"-A FORWARD -s 10.48.0.7 -p tcp --dport 25 -j DROP":                           "filter FORWARD",
		"-A FORWARD -s 10.48.0.0/24 -j OWN; -A OWN -j LOG; -A OWN -j DROP":            "filter OWN",
		"-A FORWARD -i eth0 -d 10.48.0.0/24 -m conntrack --ctstate NEW -j DROP":       "filter FORWARD",
		"-A INPUT -s 10.48.0.0/24 -j DROP":                                            "filter INPUT",
		"-t nat -A POSTROUTING -s 10.48.0.0/24 -j SNAT --to-source 203.0.113.1":       "nat POSTROUTING",
		"-t nat -A POSTROUTING -s 10.48.0.0/24 -j MASQUERADE":                         "",
		"-t nat -A POSTROUTING -o eth0 -j SNAT --to-source 203.0.113.1":               "",
		"-A FORWARD -s 10.48.0.0/24 -j ACCEPT; -A FORWARD -j DROP":                    "",
		"-A FORWARD -s 10.48.0.0/24 -d 10.48.0.9 -j DROP":                             "",
		"-A FORWARD -i eth0 -s 10.48.0.0/24 -j DROP":                                  "",
		"-A FORWARD -s 10.0.0.0/8 -j DROP":                                            "",
		"-A FORWARD ! -s 172.18.0.0/16 -j DROP":                                       "",
		"-A FORWARD -s 10.48.0.0/24 -j LOG; -A OWN -s 10.48.0.0/24 -j DROP":           "",
		"-A FORWARD -m limit --limit 1/s -j DROP; -A FORWARD -s 10.49.0.0/24 -j DROP": "",
	}

	const forward = "chain f { type filter hook forward priority 0; "

	nftables := map[string]string{
		forward + "ip saddr { 10.48.0.0/24, 10.60.0.0/24 } tcp dport 25 counter drop; }":                "own f",
		forward + "ip saddr 10.48.0.0/24 reject; }":                                                     "own f",
		"chain p { type nat hook postrouting priority 0; ip saddr 10.48.0.0/24 snat ip to 192.0.2.9; }": "own p",
		forward + "ip saddr { 10.48.0.0/24, 172.18.0.0/16 } drop; }":                                    "",
		forward + "ip saddr 10.48.0.0/24 accept; drop; }":                                               "",
		"set banned { type ipv4_addr; }; " + forward + "ip saddr @banned drop; }":                       "",
	}

	subnet := netip.MustParsePrefix("10.48.0.0/24")

	for program, cases := range map[string]map[string]string{"iptables-nft": iptables, "iptables-legacy": iptables, "nft": nftables} {
		t.Run(program, func(t *testing.T) {
			t.Parallel()

			s := newSpace(t)
			k := s.open()

			for rules, want := range cases {
				if program == "nft" {
					s.sh("nft 'flush ruleset; table inet own { %s; }'", rules)
				} else {
					s.sh("true%s", strings.ReplaceAll(";-F; -X; -t nat -F; -N OWN; "+rules, ";", "; "+program+" -w "))
				}

				found, err := k.BypassedRules(t.Context(), "gwbridge", netip.MustParsePrefix("172.18.0.0/16"), []netip.Prefix{subnet})
				if got := found[subnet]; err != nil || !strings.HasSuffix(got, want) || (got == "") != (want == "") {
					t.Errorf("%s: got %q, %v; want %q", rules, got, err, want)
				}
			}
		})
	}
}
