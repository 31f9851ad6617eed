//go:build e2e

package e2e

import (
	"fmt"
	"slices"
	"strings"
	"testing"
	"time"

	"github.com/isthmus-net/isthmus/e2e/lab"
	"github.com/isthmus-net/isthmus/internal/problem"
)

// A trafficCase is a network with one container on host1 and one on host2. In its texts, {a} and {b} stand for the IPv4
// addresses of these containers, {b6} for the IPv6 address of the second, and {n} for the number of the case.
type trafficCase struct {
	name    string
	args    string // of docker network create
	routeTo bool   // the second container is in another network, which route_to connects

	// A case with a fault has a place, and either an nftables chain or a pair of commands.
	place        string // host1, host2 or switch
	family       string
	hook, rule   string
	inject, heal string
	evidence     string // in the status
	location     string // in the trace

	// A case without a fault changes the second container.
	inside   string // a command for its network namespace
	isPaused bool

	subnet string
	boxes  [2]*box
}

const (
	dualStack    = " --ipv6 --subnet fd60:{n}::/64"
	bridgeHook   = "forward priority -10"                 // br_netfilter skips chains with priority 0
	innerAddress = "udp dport 8475 @th,368,32 {b-number}" // the IPv4 destination inside a VXLAN packet
	closedLists  = "-o allow_from=nobody -o allow_to=nobody"
)

// unknownFaults are faults for which isthmus has no diagnosis, in the order of their places on the path.
var unknownFaults = []trafficCase{
	{
		name: "policy-routing", args: "-o mode=host-gw",
		place: "host1", inject: "ip rule add from {a} blackhole", heal: "ip rule del from {a} blackhole",
		evidence: "test packets from host1 to host2 do not arrive", location: "last seen on host1, arriving on interface is-",
	},
	{
		name: "route-to", args: "-o mode=host-gw", routeTo: true,
		place: "host1", family: "ip", hook: "postrouting priority 300", rule: "ip saddr {a} meta l4proto udp drop",
		evidence: "UDP test packets from host1 to host2 do not arrive", location: "last seen on host1",
	},
	{
		name:  "underlay",
		place: "switch", family: "bridge", hook: bridgeHook, rule: innerAddress + " drop",
		evidence: "test packets from host1 to host2 do not arrive", location: "last seen on host1, leaving interface eth0, and do not reach host2",
	},
	{
		name: "allow-lists", args: closedLists,
		place: "switch", family: "bridge", hook: bridgeHook, rule: innerAddress + " drop",
		evidence: "test packets from host1 to host2 do not arrive",
	},
	{
		name: "allow-to", args: "-o allow_to=nobody",
		place: "switch", family: "bridge", hook: bridgeHook, rule: innerAddress + " drop",
		evidence: "test packets from host1 to host2 do not arrive",
	},
	{
		name: "lan", args: "-o mode=macvlan -o parent=eth0",
		place: "switch", family: "bridge", hook: bridgeHook, rule: "arp saddr ip { {a}, {b} } drop",
		evidence: "do not arrive", location: "gets no answer when it asks for the MAC address",
	},
	{
		name: "tcp", args: "-o mode=routed",
		place: "host2", family: "netdev", hook: "ingress device eth0 priority 0", rule: "ip daddr {b} ip protocol tcp drop",
		evidence: "TCP test packets from host1 to host2 do not arrive",
	},
	{
		name: "large", args: "-o encrypt=wireguard -o fast=off",
		place: "host2", family: "netdev", hook: "ingress device is-w priority 0", rule: "udp dport 8477 @th,368,32 {b-number} meta length > 1000 drop",
		evidence: "bytes from host1 to host2 do not arrive", location: "They reach host2, and are last seen arriving on interface is-w",
	},
	{
		name: "ipv6", args: "-o attach=bridge" + dualStack,
		place: "host2", family: "bridge", hook: bridgeHook, rule: "ip6 daddr {b6} meta l4proto != icmpv6 drop",
		evidence: "test packets over IPv6 from host1 to host2 do not arrive", location: "They reach host2",
	},
}

const ownFirewall = "nft 'table inet own { chain in { type filter hook input priority 0; policy drop; }; " +
	"chain out { type filter hook output priority 0; policy drop; }; }'"

// harmlessCases must cause no report.
var harmlessCases = []trafficCase{
	{name: "own-firewall", args: dualStack, inside: ownFirewall},
	{name: "own-firewall-lan", args: "-o mode=macvlan -o parent=eth0" + dualStack, inside: ownFirewall},
	{name: "own-firewall-gw", args: "-o gateway=distributed" + dualStack, inside: ownFirewall},
	{name: "own-proxy", inside: "nft 'table ip own { chain out { type nat hook output priority 0; meta l4proto tcp redirect to 7000; }; " +
		"chain in { type nat hook prerouting priority 0; meta l4proto tcp redirect to 7000; }; }'"},
	{name: "own-mtu", args: "-o mode=host-gw", inside: "ip link set eth0 mtu 1300"},
	{name: "own-route", inside: "ip route add blackhole {a}"},
	{name: "down", inside: "ip link set eth0 down"},
	{name: "no-pings", inside: "sysctl -w net.ipv4.icmp_echo_ignore_all=1"},
	{name: "lists", args: closedLists + dualStack},
	{name: "paused", isPaused: true},
	{name: "private", args: "-o mode=macvlan -o parent=eth0 -o macvlan_mode=private"},
	{name: "confined", args: "-o mode=macvlan --internal"},
}

// TestTraffic injects all unknownFaults at once, next to all harmlessCases. host3 has turned the check off.
func TestTraffic(t *testing.T) {
	t.Parallel()

	s := &site{Lab: lab.New(t, lab.Config{Hosts: 3, Engine: "sid"})}
	s.ref = lab.Must(t)(s.StorePlugin(pluginDir(t)))
	each(t, s.Hosts(), func(h *lab.Host) error {
		if h.Index == 3 {
			return s.install(t.Context(), h, "TRAFFIC_CHECK=off")
		}

		return s.install(t.Context(), h, "METRICS=:7951")
	})
	s.awaitMembers(t, 3)

	cases := slices.Concat(unknownFaults, harmlessCases)
	for i := range cases {
		cases[i].start(t, s, 2*i)
	}

	faults := cases[:len(unknownFaults)]
	named := func(name string) trafficCase {
		return cases[slices.IndexFunc(cases, func(c trafficCase) bool { return c.name == name })]
	}

	s.createNetwork(t, "off", []string{"--subnet", "10.61.0.0/24"})
	unchecked := s.oneOnEach(t, "off")[2]
	unchecked.inNamespace(t, "nft 'table inet own { chain in { type filter hook input priority 0; th dport 9 counter; }; }'")

	for _, c := range slices.Concat(faults, []trafficCase{named("lists"), named("paused"), named("private"), named("own-mtu")}) {
		if c.name != "lan" { // Its containers must not know each other's MAC addresses yet.
			awaitDelivered(t, c.boxes[0], c.boxes[1].ip4)
		}
	}

	for _, c := range faults {
		c.setFault(t, s, true)
	}

	began := time.Now()

	runAllParts(t, []part{
		{"reported", func(t *testing.T) {
			for _, c := range faults {
				awaitProblem(t, s.Host(1), problem.TrafficLost, c.subnet, c.evidence, "on host1", "on host2")
				awaitProblem(t, s.Host(2), problem.TrafficLost, c.subnet, "on host1", "on host2")
			}

			t.Logf("both hosts reported all faults after %.0f s", time.Since(began).Seconds())
		}},
		{"everywhere", func(t *testing.T) { reportsLossEverywhere(t, s, named("underlay")) }},
		{"located", func(t *testing.T) { locatesLosses(t, s, faults) }},
		{"no-false-alarm", func(t *testing.T) {
			reportsOnly(t, s.Host(1), faults)
			reportsOnly(t, s.Host(2), faults)
		}},
		{"unnoticed", func(t *testing.T) {
			for _, b := range named("lists").boxes {
				nothingDenied(t, b)
			}

			if counters := named("own-proxy").boxes[1].inNamespace(t, "nstat -asz TcpPassiveOpens"); strings.Fields(counters)[2] != "0" {
				t.Errorf("an application got a connection: %s", counters)
			}
			if rules := unchecked.inNamespace(t, "nft list table inet own"); !strings.Contains(rules, "packets 0 ") {
				t.Errorf("a host with TRAFFIC_CHECK=off got test packets: %s", rules)
			}
		}},
		{"ignored-pings", func(t *testing.T) {
			c := named("no-pings")
			out := runScript(t, s.Host(1), "isthmus trace "+c.expand("{a} {b}"), "", false, "from host1 to host2 arrive", "Some pings get no reply")
			if strings.Contains(out, "fast") {
				t.Error("the trace blames the fast path")
			}
		}},
		{"cleared", func(t *testing.T) {
			for _, c := range faults {
				c.setFault(t, s, false)
			}

			s.awaitHealthy(t)
		}},
	})
}

func (c *trafficCase) start(t *testing.T, s *site, number int) {
	networks := [2]string{c.name, c.name}
	c.subnet = fmt.Sprintf("10.60.%d.0/24", number)
	args := strings.ReplaceAll(c.args, "{n}", fmt.Sprint(number))
	s.createNetwork(t, c.name, strings.Fields("--subnet "+c.subnet+" "+args), s.Hosts()[:2]...)

	if c.routeTo {
		networks[1] = c.name + "-other"
		s.createNetwork(t, networks[1], strings.Fields(fmt.Sprintf("--subnet 10.60.%d.0/24 -o route_to=%s %s", number+1, c.subnet, args)), s.Hosts()[:2]...)
	}

	each(t, s.Hosts()[:2], func(h *lab.Host) (err error) {
		c.boxes[h.Index-1], err = start(t.Context(), h, c.name+"-"+h.Name, networks[h.Index-1])
		return err
	})

	if c.inside != "" {
		c.boxes[1].inNamespace(t, c.expand(c.inside))
	}
	if c.isPaused {
		docker(t, s.Host(2), "pause", c.boxes[1].name)
		t.Cleanup(func() { removeBoxes(t, c.boxes[1]) }) // A frozen process would outlive its host.
	}
	if c.name == "lan" {
		c.setFault(t, s, true)
	}
}

func (c trafficCase) expand(text string) string {
	a, b := c.boxes[0], c.boxes[1]
	number := fmt.Sprintf("0x%x", echoAt(b.ip4).Addr().AsSlice())

	return strings.NewReplacer("{a}", a.ip4, "{b}", b.ip4, "{b6}", b.ip6, "{b-number}", number).Replace(text)
}

func (c trafficCase) setFault(t *testing.T, s *site, isActive bool) {
	t.Helper()

	inject, heal := c.inject, c.heal
	if c.rule != "" {
		table := c.family + " fault_" + strings.ReplaceAll(c.name, "-", "_")
		inject = fmt.Sprintf("nft 'table %s { chain c { type filter hook %s; %s; }; }'", table, c.hook, c.rule)
		heal = "nft delete table " + table
	}

	command := heal
	if isActive {
		command = inject
	}

	exec := s.Switch().Exec
	if c.place != "switch" {
		exec = s.Host(int(c.place[len("host")] - '0')).Exec
	}

	lab.Must(t)(exec(t.Context(), "sh", "-ec", c.expand(command)))
}

// inNamespace runs a command with the programs of the host in the container's network namespace.
func (b *box) inNamespace(t *testing.T, command string) string {
	t.Helper()
	sandbox := strings.TrimSpace(docker(t, b.host, "inspect", "-f", "{{.NetworkSettings.SandboxKey}}", b.name))

	return lab.Must(t)(b.host.Exec(t.Context(), "nsenter", "--net="+sandbox, "sh", "-ec", command))
}

// awaitDelivered waits until the packets of the traffic check arrive in both directions.
func awaitDelivered(t *testing.T, from *box, to string) {
	t.Helper()

	source := from.ip4
	if strings.Contains(to, ":") {
		source = from.ip6
	}

	eventually(t, 20*time.Second, func() error {
		out, err := isthmus(t.Context(), from.host, "trace", "--json", source, to)
		if err == nil && strings.Count(strings.Join(strings.Fields(out), ""), `"outcome":"arrived"`) != 2 {
			return fmt.Errorf("test packets between %s and %s have not arrived: %s", from.name, to, out)
		}

		return err
	})
}

func reportsLossEverywhere(t *testing.T, s *site, c trafficCase) {
	h := s.Host(1)
	get := fmt.Sprintf("box get http://%s:7951", h.IP())

	runScript(t, h, "isthmus status", "", false, "[traffic-lost]")
	runScript(t, h, "isthmus doctor", "", false, "[traffic-lost]", c.expand("isthmus trace {a} {b}"))
	awaitPrints(t, h, get+"/metrics", fmt.Sprintf(`isthmus_traffic_lost{network=%q,peer="host2"} 1`, c.subnet))
	awaitPrints(t, h, get+"/status.json", "traffic-lost", c.expand("isthmus trace {a} {b}"))
}

// locatesLosses runs the printed remedies.
func locatesLosses(t *testing.T, s *site, faults []trafficCase) {
	for _, c := range faults {
		p := awaitProblem(t, s.Host(1), problem.TrafficLost, c.subnet)

		err := runRemedy(t.Context(), p.Remedy, "isthmus trace", s.Host(1))
		if err == nil || !strings.Contains(err.Error(), c.evidence) || !strings.Contains(err.Error(), c.location) {
			t.Errorf("%s: the trace must fail with %q and %q: %v", c.name, c.evidence, c.location, err)
		}
	}
}

// reportsOnly waits until a host has logged all faults, and checks that it has logged no other loss.
func reportsOnly(t *testing.T, h *lab.Host, faults []trafficCase) {
	if !strings.Contains(h.Logs(), "starting isthmus") {
		t.Fatalf("the log of %s has no lines of the plugin", h.Name)
	}

	eventually(t, 2*time.Minute, func() error {
		logged := strings.Join(loggedLosses(h), "")
		for _, c := range faults {
			if !strings.Contains(logged, c.subnet) {
				return fmt.Errorf("%s has not logged the fault %s:\n%s", h.Name, c.name, logged)
			}
		}

		return nil
	})

	for _, line := range loggedLosses(h) {
		isExpected := slices.ContainsFunc(faults, func(c trafficCase) bool { return strings.Contains(line, c.subnet) })
		if !isExpected {
			t.Errorf("%s reported: %s", h.Name, line)
		}
	}
}

// loggedLosses returns the log lines about lost traffic. Unlike the events, the log lists every problem when many
// begin at once.
func loggedLosses(h *lab.Host) []string {
	lines := slices.Collect(strings.Lines(h.Logs()))

	return slices.DeleteFunc(lines, func(line string) bool { return !strings.Contains(line, "code="+string(problem.TrafficLost)) })
}

// nothingDenied checks that the allow lists of a container have neither counted nor recorded a packet.
func nothingDenied(t *testing.T, b *box) {
	t.Helper()

	counters := b.inNamespace(t, "nft list ruleset | grep 'counter.*drop'")
	if strings.Count(counters, "packets 0 ") != strings.Count(counters, "counter") {
		t.Errorf("%s has counted denied packets:\n%s", b.name, counters)
	}

	if endpoints := lab.Must(t)(isthmus(t.Context(), b.host, "endpoints", "--json")); strings.Contains(endpoints, `"denied"`) {
		t.Errorf("%s lists denied connections: %s", b.host.Name, endpoints)
	}
}
