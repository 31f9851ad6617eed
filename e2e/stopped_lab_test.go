//go:build e2e

package e2e

import (
	"encoding/json"
	"errors"
	"fmt"
	"net/netip"
	"os"
	"slices"
	"strings"
	"testing"
	"time"

	"github.com/isthmus-net/isthmus/e2e/lab"
)

// stoppedLab runs the networks and the traffic of stoppedRows. Its router is also the DHCP server, the BGP peer and the
// external machine.
type stoppedLab struct {
	*homeLAN
	hasWireGuard bool // in the kernel

	peers   map[string][]*box // by network, in the order of the hosts
	clients []*flowClient
	readers map[*lab.Host]*session // processes of box routes
}

// flowClient is one process of box flows.
type flowClient struct {
	name         string
	on           commander
	prefix       []string // the command that enters a container's network namespace
	destinations []destination
	session      *session
}

// destination is the input of box flows.
type destination struct {
	To       netip.AddrPort
	Servers  []string
	MayPause bool
}

// identifyAt returns a destination for box identify. Without servers, the traffic must be denied.
func identifyAt(ip string, servers ...string) destination {
	return destination{To: netip.AddrPortFrom(netip.MustParseAddr(ip), 7002), Servers: servers}
}

func newStoppedLab(t *testing.T, s *site) *stoppedLab {
	l := &stoppedLab{homeLAN: &homeLAN{lan: &lan{site: s}, dir: t.TempDir()}, peers: map[string][]*box{}}
	l.router = l.station(t, "router", outside+"/24", homeRouter+"/24")
	begin(t, l.router, "box", "identify")

	l.hasWireGuard = kernelSupports(t, l.Host(1), "type wireguard")

	return l
}

// startBGP runs BIRD on the router.
func (l *stoppedLab) startBGP(t *testing.T) {
	config := "router id " + outside + "; protocol device { } protocol kernel { ipv4 { export all; }; }\n"
	for _, h := range l.Hosts() {
		config += fmt.Sprintf("protocol bgp { local %s as 65000; neighbor %s as 65001; passive; ipv4 { import all; export none; }; }\n", outside, h.IP())
	}

	script := `printf '%s' "$1" >"$2/bird.conf"; /usr/sbin/bird -c "$2/bird.conf" -s "$2/bird.ctl"` + logToFile
	lab.Must(t)(l.router.Exec(t.Context(), "sh", "-ec", script, "sh", config, l.dir))
}

// client returns the client with a name, and adds it if necessary.
func (l *stoppedLab) client(name string, on commander, prefix ...string) *flowClient {
	if i := slices.IndexFunc(l.clients, func(c *flowClient) bool { return c.name == name }); i >= 0 {
		return l.clients[i]
	}

	c := &flowClient{name: name, on: on, prefix: prefix}
	l.clients = append(l.clients, c)

	return c
}

// clientIn returns the client in a container. Unlike docker exec, it does not depend on the engine.
func (l *stoppedLab) clientIn(t *testing.T, b *box) *flowClient {
	return l.client(b.name, b.host, "nsenter", "-n", "-t", b.pid(t))
}

func (c *flowClient) add(d destination) { c.destinations = append(c.destinations, d) }

// runOnEach runs box identify on each host. In args, HOST stands for the number of the host.
func (l *stoppedLab) runOnEach(t *testing.T, name, network, args string) []*box {
	boxes := make([]*box, len(l.Hosts()))

	each(t, l.Hosts(), func(h *lab.Host) error {
		b := &box{host: h, name: name + "-" + h.Name, network: network}
		boxes[h.Index-1] = b

		command := fmt.Sprintf("run -d --name %s --hostname %[1]s --network %s %s %s box identify", b.name, network, args, lab.Image)
		if _, err := h.Docker(t.Context(), strings.Fields(strings.ReplaceAll(command, "HOST", fmt.Sprint(h.Index)))...); err != nil {
			return err
		}

		return b.inspect(t.Context())
	})

	return boxes
}

func namesOfBoxes(boxes []*box) (names []string) {
	for _, b := range boxes {
		names = append(names, b.name)
	}

	return names
}

func (row stoppedRow) has(feature string) bool {
	return slices.Contains(strings.Fields(row.traffic), feature)
}

func (l *stoppedLab) createRowNetwork(t *testing.T, number int, row stoppedRow) {
	args := "--subnet NET.0/24"
	if row.has("dhcp") {
		args = "--subnet " + homeSubnet + " --ipam-opt dhcp=on"
	}
	if row.has("ipv6") {
		args += fmt.Sprintf(" --ipv6 --subnet fd10:%d::/64", number)
	}
	for option := range strings.FieldsSeq(row.options) {
		args += " -o " + option
	}

	hosts := l.Hosts()
	if strings.Contains(row.options, "everywhere=on") {
		hosts = hosts[:1]
	}

	l.createNetwork(t, row.name, strings.Fields(strings.ReplaceAll(args, "NET", fmt.Sprintf("10.%d.0", number))), hosts...)

	for _, h := range l.Hosts()[len(hosts):] {
		awaitPrints(t, h, "docker network ls", row.name)
	}
}

// addRow creates the network and the containers of a row, and adds its traffic. The subnet is 10.NUMBER.0.0/24.
func (l *stoppedLab) addRow(t *testing.T, number int, row stoppedRow) {
	l.createRowNetwork(t, number, row)

	port := uint16(8000 + number)
	args := "--network-alias peer --network-alias dbHOST"
	if row.has("published") {
		args += fmt.Sprintf(" -p %d:7002 -p %[1]d:7002/udp", port)
	}
	if row.has("services") {
		args += " --health-cmd true --health-interval 5s"
	}
	if row.has("labels") {
		args += " --label route=HOST"
	}

	peers := l.runOnEach(t, row.name, row.name, args)
	l.peers[row.name] = peers

	machine, _ := os.Hostname()
	external := l.client("router", l.router)

	for i, b := range peers {
		own := l.clientIn(t, b)
		following := (i + 1) % len(peers)
		next := peers[following]

		toNext := identifyAt(next.ip4, next.name)
		toNext.MayPause = strings.Contains(row.options, "encrypt") && !l.hasWireGuard
		own.add(toNext)

		for feature := range strings.FieldsSeq(row.traffic) {
			switch feature {
			case "ipv6":
				own.add(identifyAt(next.ip6, next.name))
			case "external":
				own.add(identifyAt(outside, machine))
			case "multicast":
				own.add(identifyAt("239.1.2.3", next.name))
			case "joined":
				own.add(identifyAt(l.peers["host-gw"][following].ip4, l.peers["host-gw"][following].name))
			case "isolated":
				own.add(identifyAt(l.peers["distributed"][following].ip4))
			case "published":
				external.add(destination{To: netip.AddrPortFrom(b.host.IP(), port), Servers: []string{b.name}})
			case "inbound":
				external.add(identifyAt(b.ip4, b.name))
			case "host":
				l.client(b.host.Name, b.host).add(identifyAt(b.ip4, b.name))
			case "dhcp", "denied", "labels", "services":
			default:
				t.Fatalf("row %s has the unknown feature %s", row.name, feature)
			}
		}
	}

	if row.has("denied") {
		l.addDenied(t, peers)
	}
	if row.has("services") {
		l.addServices(t, number, peers)
	}
	if row.has("labels") {
		l.startReaders(t, peers)
	}
}

// startReaders makes each container read the labels of all containers continuously.
func (l *stoppedLab) startReaders(t *testing.T, peers []*box) {
	l.readers = map[*lab.Host]*session{}

	for _, b := range peers {
		awaitListed(t, b, namesOfBoxes(peers)...)
		l.readers[b.host] = begin(t, b.host, slices.Concat(l.clientIn(t, b).prefix, []string{"box", "routes"}, namesOfBoxes(peers))...)
	}
}

// checkReaders waits until the readers on some hosts have received another list, and fails if any list was ever incomplete.
func (l *stoppedLab) checkReaders(t *testing.T, hosts ...*lab.Host) {
	t.Helper()

	for _, h := range hosts {
		seen := len(l.readers[h].sniffed(t))

		eventually(t, time.Minute, func() error {
			if len(l.readers[h].sniffed(t)) < seen+2 { // The first line may describe an earlier list.
				return fmt.Errorf("the reader on %s gets no list", h.Name)
			}

			return nil
		})
	}

	for h, reader := range l.readers {
		if faults := slices.DeleteFunc(slices.Clone(reader.sniffed(t)), func(line string) bool { return line == "ok" }); len(faults) > 0 {
			t.Fatalf("the reader on %s: %s", h.Name, faults[0])
		}
	}
}

// addDenied adds containers that the allow lists omit. One direction tests allow_from, and the other allow_to.
func (l *stoppedLab) addDenied(t *testing.T, peers []*box) {
	for i, unlisted := range l.runOnEach(t, "unlisted", peers[0].network, "") {
		peer := peers[(i+1)%len(peers)]
		l.clientIn(t, unlisted).add(identifyAt(peer.ip4))
		l.clientIn(t, peer).add(identifyAt(unlisted.ip4))
	}
}

// addServices adds an unhealthy and a draining backend on each host to all services. The service peer has a healthy
// backend on each host, dbN has one on host N, and last has none.
func (l *stoppedLab) addServices(t *testing.T, number int, peers []*box) {
	aliases := ""
	for _, name := range []string{"peer", "db1", "db2", "db3", "last"} {
		aliases += " --network-alias " + name
	}

	l.runOnEach(t, "unhealthy", peers[0].network, "--health-cmd false --health-retries 1 --health-interval 20s"+aliases)

	l.peers["draining"] = l.runOnEach(t, "draining", peers[0].network, "--stop-signal WINCH --stop-timeout 3600"+aliases)
	for _, b := range l.peers["draining"] {
		docker(t, b.host, "kill", "-s", "WINCH", b.name) // The server ignores this signal.
	}

	for _, b := range peers {
		own := l.clientIn(t, b)
		use := func(service string, lastByte, flows int, backends ...*box) {
			awaitServiceBackends(t, b.host, service, backends...)

			for range flows {
				own.add(identifyAt(fmt.Sprintf("10.%d.0.%d", number, lastByte), namesOfBoxes(backends)...))
			}
		}

		use("peer", 200, 4, peers...)
		use("last", 204, 1, l.peers["draining"]...)

		for n, primary := range peers {
			use(fmt.Sprint("db", n+1), 201+n, 1, primary)
		}
	}
}

// awaitServiceBackends waits until a host lists exactly the given backends, which must be sorted by name.
func awaitServiceBackends(t *testing.T, h *lab.Host, service string, want ...*box) {
	t.Helper()

	eventually(t, 20*time.Second, func() error {
		var networks []struct {
			Services []struct {
				Name     string
				Backends []struct{ Name string }
			}
		}

		out, err := isthmus(t.Context(), h, "networks", "--json")
		if err := errors.Join(err, decode(out, &networks)); err != nil {
			return err
		}

		backends := map[string][]string{}
		for _, n := range networks {
			for _, s := range n.Services {
				for _, b := range s.Backends {
					backends[s.Name] = append(backends[s.Name], b.Name)
				}
			}
		}

		if got := slices.Sorted(slices.Values(backends[service])); !slices.Equal(got, namesOfBoxes(want)) {
			return fmt.Errorf("on %s, %s has the backends %v, want %v", h.Name, service, got, namesOfBoxes(want))
		}

		return nil
	})
}

// startTraffic creates the rows, and starts their traffic with the given interval between datagrams.
func (l *stoppedLab) startTraffic(t *testing.T, rows []stoppedRow, interval time.Duration) {
	for i, row := range rows {
		l.addRow(t, 100+i, row)
	}

	for _, c := range l.clients {
		list, _ := json.Marshal(c.destinations)
		c.session = begin(t, c.on, append(c.prefix, "box", "flows", "--interval", interval.String(), string(list))...)
	}

	l.checkTraffic(t, false)
}

// checkTraffic waits until every flow has been checked again, and stops the test if any flow was ever disrupted. During
// an outage, it does not wait for the flows that may pause.
func (l *stoppedLab) checkTraffic(t *testing.T, isOutage bool) {
	t.Helper()

	seen := map[*flowClient]int{}
	for _, c := range l.clients {
		seen[c] = len(c.session.sniffed(t))
	}

	for _, c := range l.clients {
		isPaused := isOutage && slices.ContainsFunc(c.destinations, func(d destination) bool { return d.MayPause })

		eventually(t, time.Minute, func() error {
			lines := c.session.sniffed(t)

			faults := slices.DeleteFunc(slices.Clone(lines), func(line string) bool { return !strings.HasPrefix(line, "fault") })
			if len(faults) > 0 {
				t.Errorf("%s: %s", c.name, strings.Join(faults, "\n"))
				return nil
			}

			// The first ok may refer to earlier replies.
			rounds := slices.DeleteFunc(slices.Clone(lines[seen[c]:]), func(line string) bool { return line != "ok" })
			if len(rounds) < 2 && !isPaused {
				return fmt.Errorf("%s is %s", c.name, lines[max(0, len(lines)-1):])
			}

			return nil
		})
	}

	if t.Failed() {
		t.FailNow()
	}
}
