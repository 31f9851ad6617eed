//go:build e2e

package e2e

import (
	"cmp"
	"errors"
	"fmt"
	"maps"
	"os"
	"regexp"
	"slices"
	"strings"
	"sync"
	"testing"
	"time"

	"github.com/isthmus-net/isthmus/e2e/lab"
)

// publishingModes lists each kind of network that publishes ports. All but the first are host-routed.
var publishingModes = []string{"gateway=docker", noOption, "gateway=distributed", "gateway=host:host2", "mode=host-gw", "mode=routed"}

// A bridgeCase describes a project that moves from Docker's bridge to isthmus.
type bridgeCase struct {
	name         string
	flags        string // of docker network create, for both drivers
	isthmusFlags string
	endpoint     string // follows --network name=NETWORK for the server
	isIPv4Only   bool
	hasAllForms  bool     // the server publishes all portForms instead of three
	publishesAll bool     // the server has -P instead
	rules        []string // commands that insert rules of the host

	refusedIn string // a regular expression for the modes that refuse the network
	remedy    string // a part of the refusal
	notice    string // a part of the status

	shortModes string // the modes in which TestBridge runs the case
}

const (
	dockerOption = " -o com.docker.network."
	bridgeOption = dockerOption + "bridge."
)

func gatewayModes(mode string) string {
	return bridgeOption + "gateway_mode_ipv4=" + mode + bridgeOption + "gateway_mode_ipv6=" + mode
}

var bridgeCases = []bridgeCase{
	{name: "plain", hasAllForms: true, shortModes: "default gateway=docker gateway=distributed mode=routed"},
	{name: "ipv4", hasAllForms: true, isIPv4Only: true, shortModes: "default"},
	{name: "ipv6", hasAllForms: true, flags: "--ipv4=false"},
	{name: "publish-all", publishesAll: true, shortModes: "gateway=host:host2 mode=host-gw"},
	{name: "internal", flags: "--internal"},
	{name: "encrypted", isthmusFlags: "-o encrypt=wireguard"},
	{name: "nat", flags: gatewayModes("nat")},
	{name: "nat-no-masquerade", flags: gatewayModes("nat") + bridgeOption + "enable_ip_masquerade=false", refusedIn: "docker|default|distributed", remedy: "gateway="},
	{name: "unprotected", flags: gatewayModes("nat-unprotected")},
	{name: "routed", flags: gatewayModes("routed"), refusedIn: ".", remedy: "nat=off"},
	{name: "internal-isolated", flags: "--internal" + gatewayModes("isolated"), refusedIn: "distributed|host|routed", remedy: "gateway=none"},
	{name: "inhibit", flags: bridgeOption + "inhibit_ipv4=true", refusedIn: ".", remedy: "gateway=none"},
	{name: "trusted", flags: bridgeOption + "trusted_host_interfaces=eth9"},
	{name: "no-icc", flags: bridgeOption + "enable_icc=false", refusedIn: ".", remedy: "allow_from=none", shortModes: "default"},
	{name: "no-masquerade", flags: bridgeOption + "enable_ip_masquerade=false", refusedIn: "docker", remedy: "without gateway=docker"},
	{name: "binding", flags: bridgeOption + "host_binding_ipv4=SECOND4", hasAllForms: true, refusedIn: "docker", remedy: "without gateway=docker"},
	{name: "binding6", flags: bridgeOption + "host_binding_ipv4=::", refusedIn: "docker", remedy: "-p [::]:"},
	{
		name:      "loopback-and-source",
		flags:     bridgeOption + "host_binding_ipv4=127.0.0.1" + dockerOption + "host_ipv4=SECOND4" + dockerOption + "host_ipv6=SECOND6",
		refusedIn: "docker", remedy: "-p 127.0.0.1:", shortModes: "gateway=docker default",
	},
	{
		name: "harmless",
		flags: bridgeOption + "name=shop0" + bridgeOption + "default_bridge=false" + bridgeOption + "enable_icc=true" + dockerOption + "driver.mtu=1400" +
			dockerOption + "container_iface_prefix=net" + dockerOption + "advertise_addr_nmsgs=1" + dockerOption + "advertise_addr_ms=200",
		endpoint: ",driver-opt=com.docker.network.endpoint.ifname=lan0",
		notice:   "no effect in isthmus: com.docker.network.bridge.default_bridge",
	},
	{name: "ipv4-by-sysctl", endpoint: withoutIPv6},
	{
		name: "own-filter",
		rules: []string{
			"iptables -I DOCKER-USER -s SUBNET4 -d " + lanClient4 + " -m conntrack --ctstate NEW -j REJECT",
			"ip6tables -I DOCKER-USER -s SUBNET6 -d " + lanClient6 + " -m conntrack --ctstate NEW -j REJECT",
			"iptables -I DOCKER-USER -d SUBNET4 -s " + lanClient4 + " -p tcp -m conntrack --ctstate NEW -j REJECT",
			"ip6tables -I DOCKER-USER -d SUBNET6 -s " + lanClient6 + " -p tcp -m conntrack --ctstate NEW -j REJECT",
		},
		shortModes: "default",
	},
	{
		name: "own-source",
		rules: []string{
			"iptables -t nat -I POSTROUTING -s SUBNET4 -d " + lanClient4 + " -j SNAT --to-source SECOND4",
			"ip6tables -t nat -I POSTROUTING -s SUBNET6 -d " + lanClient6 + " -j SNAT --to-source SECOND6",
		},
		shortModes: "default mode=host-gw",
	},
}

const withoutIPv6 = ",driver-opt=com.docker.network.endpoint.sysctls=net.ipv6.conf.IFNAME.disable_ipv6=1"

// bridgeDifferences pairs sentences of the manual with regular expressions for the differences that they explain. A
// difference has the form "CASE MODE CLIENT FORM ADDRESS PROTOCOL: BRIDGE, ISTHMUS", which ends with the two results: closed, or
// the identity of the client. ROUTED stands for the host-routed modes.
var bridgeDifferences = []struct{ sentence, pattern string }{
	{
		"Other machines reach no port at 127.0.0.1, even if the port is published on all addresses.",
		`\S+ ROUTED lan \S+ LOOPBACK4 ...: own, closed`,
	},
	{
		"In `routed`, the host and containers that connect to a published port can appear with the host's address on the LAN.",
		`\S+ mode=routed (host|neighbor|other-\S+) \S+ (FIRST|SECOND|LOOPBACK). ...: inside, (own|first)`,
	},
	{
		"Without masquerading, outbound connections work if the LAN has a route to the containers, and the LAN reaches all their ports.",
		`\S*no-masquerade ROUTED (server|lan) direct .*: closed, own`,
	},
	{
		"The host itself can connect to the published ports of an IPv6-only container over IPv4.",
		`ipv6 ROUTED host \S+ (FIRST|SECOND|LOOPBACK)4 ...: closed, \S+`,
	},
	{
		"The host then cannot connect to them at ::1.",
		`binding\S* ROUTED host \S+ LOOPBACK6 ...: inside, closed`,
	},
	{
		"Containers in other networks reach only published ports, even with `nat-unprotected`.",
		`unprotected \S+ other-\S+ direct .*: \S+, closed`,
	},
	{
		"The host does not reach the containers of an internal overlay without a gateway option.",
		`internal default host direct .*, closed`,
	},
	{
		"Neither the host nor the LAN reaches the containers at their addresses in the overlay.",
		`\S+ gateway=docker (host|lan) direct .*, closed`,
	},
	{
		"Containers reach external networks and published ports only over IPv4, even with `--ipv4=false`.",
		`\S+ gateway=docker (server|neighbor) \S+ (lan|FIRST|SECOND)6 ...: \S+, closed|ipv6 gateway=docker .*4 ...: closed, .*`,
	},
	{
		"IPv6 clients pass through docker-proxy, and appear with the address of that bridge.",
		`\S+ gateway=docker (lan|host) \S+ (FIRST|SECOND)6 ...: (own|closed), inside`,
	},
	{
		"The host's rules for the network's subnet have no effect.",
		`own-\S+ gateway=docker (server direct lan4|lan \S+ (FIRST|SECOND|LOOPBACK)4) ...: (closed|second), (first|own)`,
	},
}

// TestBridge is the short form of TestNewestBridge, followed by the cases that need no comparison.
func TestBridge(t *testing.T) {
	t.Parallel()

	l := newBridgeLab(t, newSite(t, lab.Config{Hosts: 2, Engine: "sid"}))
	l.startOthers(t)

	for _, c := range bridgeCases {
		if c.shortModes != "" {
			t.Run(c.name, func(t *testing.T) { l.compare(t, c, strings.Fields(c.shortModes)) })
		}
	}

	runAllParts(t, []part{
		{"manual", checkBridgeManual},
		{"routes", func(t *testing.T) { l.compareRoutes(t, routeCases, noOption) }},
		{"multicast", l.castsWithoutInterface},
		{"daemon.json", l.bridgeDefaults},
		{"unreadable-daemon.json", l.unreadableDefaults},
		{"icc-remedy", l.iccRemedy},
		{"disabled-ipv6", l.disabledIPv6},
		{"closed-on-one-host", l.closedOnOneHost},
		{"shared", l.sharedRestrictions},
		{"cloud-mtu", l.cloudMTU}, // This part changes the lab, so it comes last.
	})
}

func checkBridgeManual(t *testing.T) {
	text := ""

	for _, name := range []string{"bridge.md", "gateways.md"} {
		page, err := os.ReadFile("../docs/" + name)
		text += strings.Join(strings.Fields(lab.Must(t)(string(page), err)), " ")
	}

	for _, d := range bridgeDifferences {
		if !strings.Contains(text, d.sentence) {
			t.Errorf("the manual lacks the sentence %q", d.sentence)
		}
	}
}

// compare runs a case in a bridge network and in the given modes.
func (l *bridgeLab) compare(t *testing.T, c bridgeCase, modes []string) {
	var projects []*bridgeProject

	for _, mode := range append([]string{bridgeMode}, modes...) {
		p, err := l.newProject(t, mode, c)

		switch isRefused := mode != bridgeMode && c.refusedIn != "" && regexp.MustCompile(c.refusedIn).MatchString(mode); {
		case isRefused && !strings.Contains(fmt.Sprint(err), c.remedy):
			t.Errorf("%s: got %v, want a refusal with %q", mode, err, c.remedy)
		case isRefused:
		case err != nil:
			t.Fatalf("%s: %v", mode, err)
		default:
			projects = append(projects, p)
		}
	}

	if len(projects) == 1 {
		return
	}

	var inbound []attempts
	var results []map[string]string

	for _, p := range projects {
		l.startContainers(t, p, c)
		inbound = append(inbound, p.inboundAttempts(t))
		results = append(results, map[string]string{})
	}

	// A busy machine can make a connection time out, so a connection counts as open once it has worked in any round.
	eventually(t, 10*time.Second, func() error {
		var wait sync.WaitGroup
		for i, p := range projects {
			wait.Go(func() { maps.Copy(results[i], l.observe(t, p, inbound[i])) })
		}
		wait.Wait()

		if len(results[0]) == 0 {
			return errors.New("no connection works in the bridge network")
		}

		var errs []error
		for i, p := range projects[1:] {
			errs = append(errs, unexplained(c.name+" "+p.mode, results[0], results[i+1])...)
		}

		return errors.Join(errs...)
	})

	eventually(t, 20*time.Second, func() error { return isHealthyWith(t, l.Host(1), c.notice) })
}

// unexplained returns the differences between two results of observe that the manual does not explain.
func unexplained(prefix string, bridge, isthmus map[string]string) (errs []error) {
	modes := strings.NewReplacer("ROUTED", "("+strings.Join(publishingModes[1:], "|")+")")

	var patterns []string
	for _, d := range bridgeDifferences {
		patterns = append(patterns, modes.Replace(d.pattern))
	}

	explained := regexp.MustCompile("^(" + strings.Join(patterns, "|") + ")$")

	all := maps.Clone(bridge)
	maps.Copy(all, isthmus)

	for _, label := range slices.Sorted(maps.Keys(all)) {
		difference := fmt.Sprintf("%s %s: %s, %s", prefix, label, cmp.Or(bridge[label], "closed"), cmp.Or(isthmus[label], "closed"))
		if bridge[label] != isthmus[label] && !explained.MatchString(difference) {
			errs = append(errs, errors.New(difference))
		}
	}

	return errs
}

// isHealthyWith checks that isthmus status succeeds, and that it contains a text.
func isHealthyWith(t *testing.T, h *lab.Host, text string) error {
	out, err := onMachine(h)(t, "isthmus", "status")
	if err != nil || !strings.Contains(strings.Join(strings.Fields(out), " "), text) {
		return fmt.Errorf("want a healthy status with %q, got %v:\n%s", text, err, out)
	}

	return nil
}
