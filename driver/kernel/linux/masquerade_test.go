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
