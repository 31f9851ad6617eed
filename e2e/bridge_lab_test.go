//go:build e2e

package e2e

import (
	"fmt"
	"maps"
	"net/netip"
	"regexp"
	"slices"
	"strings"
	"sync"
	"testing"

	"github.com/isthmus-net/isthmus/e2e/lab"
)

// This file tries the same connections in a bridge network and in isthmus networks. bridge_test.go compares the results.

// identifyPort is the TCP and UDP port of box identify.
const identifyPort = "7002"

// A bridgeLab has two hosts with two addresses in each family, a machine on their LAN, and containers in other networks.
type bridgeLab struct {
	*site
	lan    *lab.Station
	others map[string]*box // by the name of the client
	count  int             // the number of projects so far
}

const lanClient4, lanClient6 = "10.99.0.230", "fd99::230"

// hostAddrs returns the addresses of a host by the placeholders that stand for them in options, ports and results.
func hostAddrs(h *lab.Host) map[string]string {
	return map[string]string{
		"FIRST4":  h.IP().String(),
		"FIRST6":  h.IP6().String(),
		"SECOND4": fmt.Sprint("10.99.0.22", h.Index),
		"SECOND6": fmt.Sprint("fd99::22", h.Index),
	}
}

func withAddrsOf(h *lab.Host, text string) string {
	for placeholder, addr := range hostAddrs(h) {
		text = strings.ReplaceAll(text, placeholder, addr)
	}

	return text
}

func newBridgeLab(t *testing.T, s *site) *bridgeLab {
	t.Helper()

	lan, err := s.Station(t.Context(), "client", netip.MustParsePrefix(lanClient4+"/24"), netip.MustParsePrefix(lanClient6+"/64"))
	if err != nil {
		t.Fatal(err)
	}

	begin(t, lan, "box", "identify") // Go listens in both families only while 127.0.0.1 is a local address.

	// The machine sends its packets for 127.0.0.1 to the MAC address of host1.
	lab.Must(t)(lan.Exec(t.Context(), "sh", "-ec", `ip -4 addr flush dev lo
		echo 1 >/proc/sys/net/ipv4/conf/eth0/route_localnet
		ip route add 127.0.0.0/8 via `+s.Host(1).IP().String()))

	for _, h := range s.Hosts() {
		lab.Must(t)(h.Exec(t.Context(), "sh", "-ec", withAddrsOf(h, `ip addr add SECOND4/32 dev eth0
			ip addr add SECOND6/128 dev eth0 nodad preferred_lft 0`)))
	}

	return &bridgeLab{site: s, lan: lan}
}

// startOthers starts the clients that are in neither of the compared networks.
func (l *bridgeLab) startOthers(t *testing.T) {
	h := l.Host(1)

	docker(t, h, "network", "create", "--subnet", "10.58.0.0/24", "--ipv6", "--subnet", "fd58::/64", "other-bridge")
	l.createNetwork(t, "other-isthmus", strings.Fields("--subnet 10.59.0.0/24 --ipv6 --subnet fd59::/64 -o mode=host-gw"), h)

	l.others = map[string]*box{}
	for _, name := range []string{"other-bridge", "other-isthmus"} {
		l.others[name] = runIdentify(t, h, name, name)
	}
}

// runIdentify starts a container that runs box identify. network may be followed by options, as in --network name=NETWORK,...
func runIdentify(t *testing.T, h *lab.Host, name, network string, args ...string) *box {
	t.Helper()

	b := &box{host: h, name: name}
	b.network, _, _ = strings.Cut(network, ",")

	command := []string{"run", "-d", "--name", name, "--hostname", name, "--network", "name=" + network}
	docker(t, h, slices.Concat(command, args, []string{lab.Image, "box", "identify"})...)

	if err := b.inspect(t.Context()); err != nil {
		t.Fatal(err)
	}

	return b
}

// portForms are the forms of -p. NN is replaced by digits that are unique to a project, and port is the host port that leads to
// the server. The kernel chooses the host port of the last form.
var portForms = []struct{ name, publish, port string }{
	{"plain", "NN00:7002", "NN00"},
	{"any4", "0.0.0.0:NN01:7002", "NN01"},
	{"any6", "[::]:NN02:7002", "NN02"},
	{"loopback4", "127.0.0.1:NN03:7002", "NN03"},
	{"loopback6", "[::1]:NN04:7002", "NN04"},
	{"address4", "SECOND4:NN05:7002", "NN05"},
	{"address6", "[SECOND6]:NN06:7002", "NN06"},
	{"range", "NN07-NN08:7001-7002", "NN08"},
	{"choice", "NN10-NN12:7002", "NN10"},
	{"random", "7002", ""},
}

// A bridgeProject is a network with a server that publishes all portForms, and with neighbors that publish nothing.
type bridgeProject struct {
	mode, network    string
	number           int
	subnets          []netip.Prefix // those of the server, including docker_gwbridge
	server, neighbor *box
	remote           *box // the neighbor on host2; in a bridge network, the local neighbor stands in for it
}

// Each other mode is a list of options, separated by commas.
const bridgeMode, noOption = "bridge", "default"

// isthmusFlags returns the flags of docker network create for a mode.
func isthmusFlags(mode string) string {
	flags := fmt.Sprintf(" -d %s --ipam-driver %[1]s", driverName)
	if mode != noOption {
		flags += " -o " + strings.ReplaceAll(mode, ",", " -o ")
	}

	return flags
}

func (p *bridgeProject) withPorts(text string) string {
	return strings.ReplaceAll(text, "NN", fmt.Sprint(100+p.number%200))
}

// newProject creates the network of a project until the test ends, and gives the machine on the LAN a route to it.
func (l *bridgeLab) newProject(t *testing.T, mode string, c bridgeCase) (*bridgeProject, error) {
	l.count++
	p := &bridgeProject{mode: mode, number: l.count, network: fmt.Sprint("project", l.count)}
	subnet4, subnet6 := fmt.Sprintf("10.%d.%d.0/24", 60+l.count/256, l.count%256), fmt.Sprintf("fd60:%d::/64", l.count)

	flags := c.flags
	if !strings.Contains(flags, "--ipv4=false") {
		flags += " --subnet " + subnet4
	}
	if !c.isIPv4Only {
		flags += " --ipv6 --subnet " + subnet6
	}

	hosts := l.Hosts()[:1]
	if mode != bridgeMode {
		hosts = l.Hosts()
		flags += isthmusFlags(mode) + " " + c.isthmusFlags
	}

	for _, h := range hosts {
		if _, err := h.Docker(t.Context(), strings.Fields("network create "+withAddrsOf(h, flags)+" "+p.network)...); err != nil {
			return nil, err
		}

		t.Cleanup(func() { l.removeNetwork(t, p.network, h) })
	}

	p.subnets = []netip.Prefix{netip.MustParsePrefix(subnet4), netip.MustParsePrefix(subnet6)}
	l.addRules(t, c.rules, subnet4, subnet6)

	router := l.Host(1)
	if strings.Contains(mode, "host:host2") {
		router = l.Host(2)
	}

	lab.Must(t)(l.lan.Exec(t.Context(), "ip", "route", "add", subnet4, "via", router.IP().String()))
	lab.Must(t)(l.lan.Exec(t.Context(), "ip", "route", "add", subnet6, "via", router.IP6().String()))

	return p, nil
}

// addRules inserts rules for the subnets of a project on all hosts, until the test ends.
func (l *bridgeLab) addRules(t *testing.T, rules []string, subnet4, subnet6 string) {
	for _, h := range l.Hosts() {
		for _, rule := range rules {
			rule = strings.NewReplacer("SUBNET4", subnet4, "SUBNET6", subnet6).Replace(withAddrsOf(h, rule))
			sh(t, h, rule)

			t.Cleanup(func() { lab.Must(t)(h.Exec(uncanceled, "sh", "-c", strings.Replace(rule, " -I ", " -D ", 1))) })
		}
	}
}

// startContainers runs the containers of a project until the test ends.
func (l *bridgeLab) startContainers(t *testing.T, p *bridgeProject, c bridgeCase) {
	h := l.Host(1)

	var ports []string
	for _, form := range portForms {
		if !c.hasAllForms && form.name != "plain" && form.name != "loopback4" && form.name != "any4" {
			continue
		}

		publish := p.withPorts(withAddrsOf(h, form.publish))
		ports = append(ports, "-p", publish+"/tcp", "-p", publish+"/udp")
	}

	if c.publishesAll {
		ports = []string{"-P", "--expose", identifyPort + "/tcp", "--expose", identifyPort + "/udp"}
	}

	var started []*box
	t.Cleanup(func() { removeBoxes(t, started...) })

	add := func(h *lab.Host, role, network string, args ...string) *box {
		name := p.network + "-" + role
		started = append(started, &box{host: h, name: name})

		return runIdentify(t, h, name, network, args...)
	}

	p.server = add(h, "server", p.network+c.endpoint, ports...)
	p.neighbor = add(h, "neighbor", p.network)

	if subnet, err := h.Docker(t.Context(), "network", "inspect", "-f", "{{(index .IPAM.Config 0).Subnet}}", "docker_gwbridge"); err == nil {
		p.subnets = append(p.subnets, netip.MustParsePrefix(strings.TrimSpace(subnet)))
	}

	p.remote = p.neighbor
	if p.mode != bridgeMode {
		p.remote = add(l.Host(2), "remote", p.network)
	}
}

// randomPorts returns the host ports that the kernel has chosen for the server, by protocol. Docker must list them, unless the
// network has a default address for ports.
func (p *bridgeProject) randomPorts(t *testing.T) map[string]string {
	listed := docker(t, p.server.host, "ps", "--filter", "name="+p.server.name, "--format", "{{.Ports}}")

	var endpoints []struct {
		MAC   string
		Ports []struct{ Protocol, Host string }
	}
	if strings.Contains(docker(t, p.server.host, "network", "inspect", p.network), "host_binding_ipv4") {
		if err := decode(lab.Must(t)(isthmus(t.Context(), p.server.host, "endpoints", "--json")), &endpoints); err != nil {
			t.Fatal(err)
		}
	}

	for _, e := range endpoints {
		for _, port := range e.Ports {
			if e.MAC == p.server.mac {
				listed += fmt.Sprintf(" %s->%s/%s", port.Host, identifyPort, port.Protocol)
			}
		}
	}

	ports := map[string]string{}
	for _, match := range regexp.MustCompile(`:([3-6]\d{4})->\d+/(\w+)`).FindAllStringSubmatch(listed, -1) {
		ports[match[2]] = match[1]
	}

	return ports
}

// attempts maps the labels of connections, which are the same in all projects, to the arguments of box try.
type attempts map[string]string

func (a attempts) add(label, ip string, port func(protocol string) string) {
	addr, err := netip.ParseAddr(ip)
	if err != nil { // The container lacks this address family.
		return
	}

	if addr.Is6() {
		ip = "[" + ip + "]"
	}

	for _, protocol := range []string{"tcp", "udp"} {
		a[label+" "+protocol] = protocol + "/" + ip + ":" + port(protocol)
	}
}

// direct adds the connections to box identify at the addresses of a container or a machine.
func (a attempts) direct(role, ip4, ip6 string) attempts {
	port := func(string) string { return identifyPort }

	a.add("direct "+role+"4", ip4, port)
	a.add("direct "+role+"6", ip6, port)

	return a
}

// inboundAttempts returns the connections to each form of port on each address of host1, and those to the containers.
func (p *bridgeProject) inboundAttempts(t *testing.T) attempts {
	all := attempts{}.direct("server", p.server.ip4, p.server.ip6).direct("unpublished", p.neighbor.ip4, p.neighbor.ip6)
	random := p.randomPorts(t)

	addrs := hostAddrs(p.server.host)
	addrs["LOOPBACK4"] = "127.0.0.1"
	addrs["LOOPBACK6"] = "::1"

	for _, form := range portForms {
		for name, ip := range addrs {
			all.add(form.name+" "+name, ip, func(protocol string) string {
				if form.port == "" {
					return random[protocol]
				}

				return p.withPorts(form.port)
			})
		}
	}

	return all
}

// An origin runs a client on a machine or in a container.
type origin func(t *testing.T, args ...string) (string, error)

func onMachine(m commander) origin {
	return func(t *testing.T, args ...string) (string, error) {
		out, err := m.Command(t.Context(), args...).Output()

		return string(out), err
	}
}

func inContainer(b *box) origin {
	return func(t *testing.T, args ...string) (string, error) { return b.exec(t.Context(), args...) }
}

// try returns the client address that the server has seen, by the label of each connection that works.
func (c origin) try(t *testing.T, all attempts) map[string]string {
	command := []string{"box", "try"}
	for _, target := range all {
		command = append(command, target)
	}

	var replies map[string][2]string

	out, err := c(t, command...)
	if err == nil {
		err = decode(out, &replies)
	}
	if err != nil {
		t.Error(err)
	}

	seen := map[string]string{}
	for label, target := range all {
		if from, err := netip.ParseAddrPort(replies[target][1]); err == nil {
			seen[label] = from.Addr().String()
		}
	}

	return seen
}

// identity says who a client appears to be. own contains the client's addresses.
func (l *bridgeLab) identity(p *bridgeProject, source string, own []string) string {
	if slices.Contains(own, source) {
		return "own"
	}

	for _, h := range l.Hosts() {
		for placeholder, addr := range hostAddrs(h) {
			if addr == source {
				return strings.ToLower(strings.TrimRight(placeholder, "46"))
			}
		}
	}

	// A server may trust such a client.
	if slices.ContainsFunc(p.subnets, func(subnet netip.Prefix) bool { return subnet.Contains(netip.MustParseAddr(source)) }) {
		return "inside"
	}

	return "other"
}

// observe tries all connections of a project. It maps "CLIENT LABEL" to the identity of the client for each connection that works.
func (l *bridgeLab) observe(t *testing.T, p *bridgeProject, inbound attempts) map[string]string {
	var (
		mu   sync.Mutex
		wait sync.WaitGroup
	)

	results := map[string]string{}

	from := func(name string, c origin, all attempts, own ...string) {
		wait.Go(func() {
			seen := c.try(t, all)

			mu.Lock()
			defer mu.Unlock()

			for label, source := range seen {
				results[name+" "+label] = l.identity(p, source, own)
			}
		})
	}

	from("host", onMachine(l.Host(1)), inbound, slices.Collect(maps.Values(hostAddrs(l.Host(1))))...)
	from("lan", onMachine(l.lan), inbound, lanClient4, lanClient6)
	from("neighbor", inContainer(p.neighbor), inbound, p.neighbor.ip4, p.neighbor.ip6)
	from("remote", inContainer(p.remote), attempts{}.direct("server", p.server.ip4, p.server.ip6), p.remote.ip4, p.remote.ip6)
	from("server", inContainer(p.server), attempts{}.direct("lan", lanClient4, lanClient6), p.server.ip4, p.server.ip6)

	for name, b := range l.others {
		from(name, inContainer(b), inbound, b.ip4, b.ip6)
	}

	wait.Wait()

	return results
}
