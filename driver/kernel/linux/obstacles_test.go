//go:build kernel

package linux_test

import (
	"fmt"
	"net/netip"
	"os"
	"regexp"
	"strings"
	"testing"

	"github.com/isthmus-net/isthmus/internal/problem"
)

// The filter and NAT rules of Docker for docker_gwbridge with one published port.
const (
	engine20Rules = `-P FORWARD DROP; -N DOCKER; -N DOCKER-USER; -N DOCKER-ISOLATION-STAGE-1; -N DOCKER-ISOLATION-STAGE-2
		-A FORWARD -j DOCKER-USER; -A FORWARD -j DOCKER-ISOLATION-STAGE-1
		-A FORWARD -o GW -m conntrack --ctstate RELATED,ESTABLISHED -j ACCEPT; -A FORWARD -o GW -j DOCKER
		-A FORWARD -i GW ! -o GW -j ACCEPT; -A FORWARD -i GW -o GW -j DROP
		-A DOCKER -d 172.18.0.2 ! -i GW -o GW -p tcp --dport 80 -j ACCEPT
		-A DOCKER-ISOLATION-STAGE-1 -i GW ! -o GW -j DOCKER-ISOLATION-STAGE-2; -A DOCKER-ISOLATION-STAGE-2 -o GW -j DROP
		-t nat -A POSTROUTING -s 172.18.0.0/16 ! -o GW -j MASQUERADE`
	engine28Rules = `-P FORWARD DROP; -N DOCKER; -N DOCKER-USER; -N DOCKER-FORWARD; -A FORWARD -j DOCKER-USER; -A FORWARD -j DOCKER-FORWARD
		-A DOCKER-FORWARD -o GW -j DOCKER; -A DOCKER-FORWARD -i GW -o GW -j DROP; -A DOCKER-FORWARD -i GW ! -o GW -j ACCEPT
		-A DOCKER -d 172.18.0.2 ! -i GW -o GW -p tcp --dport 80 -j ACCEPT; -A DOCKER ! -i GW -o GW -j DROP
		-t raw -A PREROUTING -d 172.18.0.2 ! -i GW -j DROP; -t nat -A POSTROUTING -s 172.18.0.0/16 ! -o GW -j MASQUERADE`
)

// obstacleCase contains rules, the end of the name of the chain that they make an obstacle, and the rules that end the obstacle.
type obstacleCase struct{ rules, chain, step string }

// gatewayHost returns a host with an uplink and docker_gwbridge, and a function that checks the obstacles for 10.48.0.0/24.
func gatewayHost(t *testing.T) (*space, func(what, chain string) []problem.Problem) {
	s := newSpace(t)
	s.parent()
	s.sh(`ip addr add 203.0.113.1/24 dev eth0; ip route add default via 203.0.113.254
		ip link add eth1 type bridge; ip addr add 192.168.7.1/24 dev eth1
		ip link add docker_gwbridge type bridge; ip addr add 172.18.0.1/16 dev docker_gwbridge`)

	k := s.open()
	subnets := []netip.Prefix{netip.MustParsePrefix("10.48.0.0/24"), netip.MustParsePrefix("fd48::/64")}

	return s, func(what, chain string) []problem.Problem {
		t.Helper()

		found, err := k.GatewayObstacles(t.Context(), "is-b4096", subnets)
		isExpected := len(found) == 0
		if chain != "" {
			isExpected = len(found) == 1 && strings.HasSuffix(found[0].Subject, chain)
		}

		if err != nil || !isExpected {
			t.Errorf("%s: got %v, %v; want the chain %q", what, found, err, chain)
		}

		return found
	}
}

func TestLinuxGatewayObstaclesInIptables(t *testing.T) {
	const denyInput = "-P INPUT DROP; -A INPUT -i lo -j ACCEPT; -A INPUT -j OWN; -A OWN -p tcp --dport 22 -j ACCEPT; "

	cases := []obstacleCase{
		{},
		{rules: "-A FORWARD -j REJECT"},
		{rules: "-A FORWARD -j OWN; -A OWN -j LOG; -A OWN -j DROP"},
		{rules: denyInput + "-A OWN -s 10.0.0.0/8 -j ACCEPT"},
		{rules: "-A DOCKER-USER -s 10.0.0.0/8 -j DROP; -A INPUT -s 10.48.0.7 -j DROP; -A DOCKER-USER -i eth0 -d 10.48.0.0/24 -j DROP"},
		{rules: "-A DOCKER-USER -i eth0 ! -s 192.0.2.0/24 -j DROP; -A DOCKER-USER -d 192.168.0.0/16 -j REJECT"},
		{rules: "-A DOCKER-USER -i GW -j LOG; -A DOCKER-USER -i GW -j ACCEPT; -A OWN -i GW -j DROP"},
		{rules: "-t nat -A POSTROUTING -o eth0 -j SNAT --to-source 203.0.113.1"},

		{"-A DOCKER-USER -i GW -d 192.168.0.0/16 -j DROP", "filter DOCKER-USER", "-A DOCKER-USER -s 10.48.0.0/24 -d 192.168.0.0/16 -j DROP"},
		{"-A DOCKER-USER -i GW -o eth1 -j REJECT", "filter DOCKER-USER", "-A DOCKER-USER -i is-+ -o eth1 -j DROP"},
		{"-A DOCKER-USER -s 172.18.0.7 -p udp -j DROP", "filter DOCKER-USER", "-A DOCKER-USER -s 10.48.0.9 -p udp -j DROP"},
		{
			"-A DOCKER-USER -s 172.16.0.0/12 -p tcp --dport 25 -j DROP; -A DOCKER-USER -i is-+ -p tcp --dport 26 -d 10.48.0.0/24 -s 10.48.0.0/24 -j DROP",
			"filter DOCKER-USER", "-A DOCKER-USER -s 10.48.0.0/24 -p tcp --dport 25 -j DROP",
		},
		{
			"-A DOCKER-USER -o GW -j OWN; -A OWN -s 192.0.2.0/24 -j RETURN; -A OWN -m conntrack --ctstate DNAT -j DROP",
			"filter OWN", "-A DOCKER-USER -d 10.48.0.0/24 -j OWN",
		},
		{"-A DOCKER-USER -i GW -j RETURN; -A DOCKER-USER -p tcp --dport 25 -j DROP", "filter DOCKER-USER", "-I DOCKER-USER -i is-+ -j RETURN"},
		{"-A INPUT -i GW -j DROP", "filter INPUT", "-A INPUT -i is-+ -j DROP"},
		{"-t raw -A PREROUTING -i GW -d 192.0.2.9 -j DROP", "raw PREROUTING", "-t raw -A PREROUTING -i is-+ -d 192.0.2.9 -j DROP"},
		{denyInput + "-A OWN -i GW -j ACCEPT", "filter OWN", "-A OWN -i is-+ -j ACCEPT"},
		{denyInput + "-A OWN -s 172.16.0.0/12 -p tcp --dport 5432 -j ACCEPT", "filter OWN", "-A OWN -s 10.48.0.0/24 -p tcp --dport 5432 -j ACCEPT"},
		{denyInput + "-A OWN -i GW -d 172.18.0.1 -j ACCEPT", "filter OWN", "-A OWN -i is-+ -d 10.48.0.1 -j ACCEPT"},
		{
			"-t nat -I POSTROUTING -s 172.18.0.0/16 -j SNAT --to-source 203.0.113.9; -t nat -A POSTROUTING -j SNAT --to-source 203.0.113.1",
			"nat POSTROUTING", "-t nat -I POSTROUTING -s 10.48.0.0/24 -j SNAT --to-source 203.0.113.9",
		},
	}

	for _, program := range []string{"iptables-nft", "iptables-legacy"} {
		for engine, docker := range map[string]string{"20": engine20Rules, "28": engine28Rules} {
			t.Run(program+"/"+engine, func(t *testing.T) {
				t.Parallel()

				s, check := gatewayHost(t)
				run := func(rules string) {
					s.sh("%s -w %s", program, strings.NewReplacer("GW", "docker_gwbridge", ";", "; "+program+" -w", "\n", "; "+program+" -w").Replace(rules))
				}

				run("-N OWN; " + docker)
				saved := t.TempDir() + "/rules"
				s.sh("%[1]s -t raw -F OUTPUT; %[1]s -t raw -P PREROUTING ACCEPT; %[1]s -P INPUT ACCEPT; %[1]s-save >%[2]s", program, saved)

				for _, c := range cases {
					s.sh("%s-restore -w <%s", program, saved)
					if c.rules != "" {
						run(c.rules)
					}

					check(c.rules, c.chain)

					if c.step != "" {
						run(c.step)
						check(c.step, "")
					}
				}
			})
		}
	}
}

func TestLinuxGatewayObstaclesInNftables(t *testing.T) {
	t.Parallel()

	const forward = "chain c { type filter hook forward priority 0; "
	const closed = forward + "policy drop; ct state established,related accept; iif lo accept; "

	s, check := gatewayHost(t)
	check("no firewall", "")

	for _, c := range []obstacleCase{
		{rules: closed + "}"},
		{rules: closed + "ip saddr 10.0.0.0/8 accept; }"},
		{rules: forward + "ip saddr { 10.48.0.0/24, 172.18.0.0/16 } tcp dport 25 drop; }"},
		{rules: "set banned { type ipv4_addr; }; " + forward + "ip saddr @banned drop; limit rate over 9/second drop; }"},

		{closed + "iifname { docker0, GW } accept; }", "own c", `iifname "is-*" accept`},
		{closed + "iif GW accept; }", "own c", "ip saddr 10.48.0.0/24 accept"},
		{closed + `iifname "is-*" accept; oifname GW ct status dnat accept; }`, "own c", `oifname "is-*" ct status dnat accept`},
		{forward + `policy drop; iifname { GW, "is-b4096" } accept; oifname GW ct state established accept; }`, "own c", "ct state established accept"},
		{"set bridges { type ifname; elements = { GW }; }; " + closed + "iifname @bridges accept; }", "own c", `iifname "is-*" accept`},
		{"chain d { tcp dport 25 reject; }; " + forward + "iifname vmap { GW : jump d }; }", "own d", `iifname "is-*" jump d`},
		{forward + "iifname GW tcp dport { 25, 587 } counter drop; }", "own c", "ip saddr 10.48.0.0/24 tcp dport { 25, 587 } drop"},
		{"chain c { type nat hook postrouting priority 0; ip saddr 172.18.0.0/16 snat ip to 192.0.2.9; }", "own c", "ip saddr 10.48.0.0/24 snat ip to 192.0.2.9"},
	} {
		s.sh("nft 'flush ruleset; table inet own { %s; }'", strings.ReplaceAll(c.rules, "GW", "docker_gwbridge"))
		check(c.rules, c.chain)

		if c.step != "" {
			s.sh("nft 'add rule inet own c %s'", c.step)
			check(c.step, "")
		}
	}

	s.sh("nft 'flush ruleset; table ip docker-bridges { %s oifname docker_gwbridge drop; }; }'", forward)
	check("Docker's table", "")

	page, err := os.ReadFile("../../../docs/firewall.md")
	if err != nil {
		t.Fatal(err)
	}

	s.sh("nft -f - <<'END'\n%s\nEND", regexp.MustCompile(`(?s)    table inet filter \{.*?\n    \}`).Find(page))
	check("the manual's file", "")

	s.sh("ip link delete docker_gwbridge")
	check("the manual's file without the bridge", "")

	s.sh("nft add rule inet filter input ip saddr 172.16.0.0/12 accept")
	check("a rule for the future subnet of the bridge", "filter input")
}

func TestLinuxGatewayObstaclesInFirewalld(t *testing.T) {
	t.Parallel()

	const docker, isthmus, nothing = `iifname "docker_gwbridge" goto trusted`, `iifname "is-*" goto trusted`, "counter"

	s, check := gatewayHost(t)
	load := func(zones string) {
		s.sh("nft -f - <<'END'\nflush ruleset\n%s\nEND", fmt.Sprintf(firewalldRules, "goto zones", zones, nothing, nothing, zones, nothing))
	}

	load(docker)
	if found := check("without the zone", "firewalld filter_FORWARD"); len(found) > 0 && found[0].Run != problem.FirewalldForward.Kind().Run {
		t.Errorf("the remedy is %q", found[0].Remedy)
	}

	load(docker + "; " + isthmus)
	check("with the zone", "")

	s.sh("ip link delete docker_gwbridge")

	load(nothing)
	check("without the zone and the bridge", "firewalld filter_FORWARD")

	load(isthmus)
	check("with the zone, without the bridge", "")

	s.sh("nft 'flush ruleset; table inet firewalld_policy_drop { chain filter_forward { type filter hook forward priority 9; policy drop; }; }'")
	if _, err := s.open().GatewayObstacles(t.Context(), "is-b4096", nil); err == nil {
		t.Error("the rules were evaluated during a reload")
	}
}

func TestLinuxRuleForLink(t *testing.T) {
	t.Parallel()

	const own = "nft 'table inet own { %s chain c { type filter hook forward priority 0; %s; }; }'"
	const docker = "iptables-nft -N DOCKER; iptables-nft -A FORWARD -o br-shop -j DOCKER; iptables-nft -A DOCKER -o br-shop -j DROP; ip link add br-shop type bridge"
	const user = "; iptables-nft -N DOCKER-USER; iptables-nft -A FORWARD -j DOCKER-USER; iptables-nft -A DOCKER-USER -i br-shop -j DROP"

	for rules, want := range map[string]string{
		"iptables-nft -t mangle -A PREROUTING -i br-shop -j MARK --set-mark 7":                                 "ip mangle PREROUTING",
		"iptables-legacy -N OWN; iptables-legacy -A INPUT -j OWN; iptables-legacy -A OWN ! -i br-shop -j DROP": "iptables-legacy filter OWN",
		"iptables-legacy -A INPUT -i br-shop+ -j DROP; iptables-nft -A INPUT -i br-shop+ -j DROP":              "",
		docker:        "",
		docker + user: "ip filter DOCKER-USER",
		fmt.Sprintf(own, "", `oifname { "lan", "br-shop" } accept`):                                       "inet own c",
		fmt.Sprintf(own, `chain d { oifname "br-shop" drop; };`, "iifname vmap { lan : jump d }"):         "inet own d",
		fmt.Sprintf(own, "", `iifname "br-*" accept; iifname "br-shop*" accept; iifname "br-shop2" drop`): "",
	} {
		s := newSpace(t)
		s.sh("%s", rules)

		if got, err := s.open().RuleForLink(t.Context(), "br-shop"); err != nil || got != want {
			t.Errorf("%s: got %q, %v; want %q", rules, got, err, want)
		}
	}
}
