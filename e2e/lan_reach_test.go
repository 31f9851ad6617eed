//go:build e2e

package e2e

import (
	"context"
	"fmt"
	"maps"
	"net/http"
	"net/netip"
	"os/exec"
	"slices"
	"strings"
	"sync"
	"testing"
	"time"

	"github.com/isthmus-net/isthmus/e2e/lab"
)

// relations are the columns of the reachability tables below. Containers A and B are on one host and C is on another.
// They share a LAN with both hosts, an external device and a router. Two participants reach each other if each gets a
// reply to its request. The last four relations cover multicast and broadcast.
//
//	sibling  A and B reach each other
//	across   A and C, and B and C
//	lan      a container and the external device
//	gateway  a container and the router
//	host     a container and its own host
//	near     A and B receive each other's multicast and broadcast
//	far      the same for A and C, and for B and C
//	out      the external device receives multicast and broadcast from containers
//	in       containers receive multicast and broadcast from the external device
var relations = []string{"sibling", "across", "lan", "gateway", "host", "near", "far", "out", "in"}

// A reachSpec states for each relation whether the documentation of a mode says that it holds (+) or does not hold (-).
// A ? means undocumented. A ! means that the documentation says no, but the relation holds on the tested kernel (6.1).
type reachSpec struct {
	mode     string
	straight string // with a switch that never returns a frame to its ingress port
	hairpin  string // with a hairpin switch; empty if not tested
}

// macvlanReach follows ip-link(8) and the message of Linux commit 618e1b7482f7, "macvlan: implement bridge, VEPA and
// private mode". The quotations below are from that commit unless noted otherwise. Its cover letter says that
// communication with the parent interface "is still missing", so the host receives only the frames that the switch
// returns.
var macvlanReach = []reachSpec{
	// "The behavior of a simple bridge between different macvlan interfaces on the same port." When broadcasts "come
	// back from a reflective relay, we don't deliver them again". With such a switch, the host's frames arrive from
	// outside.
	{mode: "bridge",
		straight: "+ + + + - + + + +",
		hairpin:  "+ + + + + + + + +"},
	// "Never communicates with any other device on the same upper_dev. This even includes frames coming back from a
	// reflective relay." How such frames are handled between the parent and a private interface is undocumented.
	{mode: "private",
		straight: "- + + + - - + + +",
		hairpin:  "- + + + ? - + + +"},
	// "We assume that the adjacent bridge returns all frames where both source and
	// destination are local", and "never deliver any frames locally". "Broadcast
	// frames coming in get flooded to all macvlan interfaces in VEPA mode."
	{mode: "vepa",
		straight: "- + + + - - + + +",
		hairpin:  "+ + + + + + + + +"},
	// ip-link(8): a "list of allowed mac address, which is used to match against source mac address from received
	// frames on underlying interface". In this test the list has the MACs of the network and of the router. Siblings
	// receive each other's frames only if the switch returns them. Sending is not restricted.
	{mode: "source",
		straight: "- + - + - - + + -",
		hairpin:  "+ + - + - + + + -"},
	// ip-link(8): "not allowed for more than one endpoint on the same physical interface. All traffic will be forwarded
	// to this endpoint." There is therefore no B, and the host uses another interface, like any other device in the
	// LAN.
	{mode: "passthru",
		straight: "+ + + + + + + + +",
		hairpin:  "+ + + + + + + + +"},
}

// isolatedReach follows docs/lan.md: a network with --internal and without a parent is limited to its host.
var isolatedReach = reachSpec{mode: "isolated", straight: "+ - - - - + - - -"}

// parseRow returns the entry of a table row for each relation.
func parseRow(t *testing.T, row string) map[string]string {
	t.Helper()
	f := strings.Fields(row)
	if len(f) != len(relations) {
		t.Fatalf("%q has %d entries, want %d", row, len(f), len(relations))
	}
	all := map[string]string{}
	for i, r := range relations {
		all[r] = f[i]
	}
	return all
}

// A lanGroup is the set of participants in a LAN test. The containers are A, B and C. B, C and the hosts are optional.
type lanGroup struct {
	participants []participant
	quiet        time.Duration // how long to listen for packets that must not arrive
	pace         time.Duration // interval between requests
	// baseline, if set, returns the same group without isthmus. It shows which duplicates the kernel causes.
	baseline func(*testing.T) lanGroup
}

func (c lanGroup) participant(name string) (participant, bool) {
	i := slices.IndexFunc(c.participants, func(g participant) bool { return g.name == name })
	if i < 0 {
		return participant{}, false
	}
	return c.participants[i], true
}

// receptions returns the packets that must be received if a relation holds.
func (c lanGroup) receptions(relation string) []reception {
	var all []reception
	meet := func(a, b string) { all = append(append(all, c.replies(a, b)...), c.replies(b, a)...) }
	cast := func(by, from string) { all = append(all, c.flooded(by, from)...) }
	containers := []string{"A", "B", "C"}
	switch relation {
	case "sibling":
		meet("A", "B")
	case "across":
		meet("A", "C")
		meet("B", "C")
	case "lan", "gateway":
		for _, x := range containers {
			meet(x, map[string]string{"lan": "machine", "gateway": "router"}[relation])
		}
	case "host":
		meet("A", "host1")
		meet("B", "host1")
		meet("C", "host2")
	case "near":
		cast("A", "B")
		cast("B", "A")
	case "far":
		for _, x := range []string{"A", "B"} {
			cast(x, "C")
			cast("C", x)
		}
	case "out", "in":
		for _, x := range containers {
			if relation == "out" {
				cast("machine", x)
			} else {
				cast(x, "machine")
			}
		}
	}
	return all
}

// controls returns the packets that must be received in every mode. They prove that the test can detect packets.
func (c lanGroup) controls() []reception {
	var all []reception
	for _, p := range [][2]string{{"host1", "machine"}, {"host2", "machine"}, {"router", "machine"}, {"outsider", "mate"}} {
		all = slices.Concat(all, c.replies(p[0], p[1]), c.replies(p[1], p[0]), c.flooded(p[0], p[1]), c.flooded(p[1], p[0]))
	}
	return all
}

// vlanLeaks returns the packets that must not cross between the two participants in another VLAN, which use addresses
// from the same subnet, and the other participants.
func (c lanGroup) vlanLeaks() []reception {
	var all []reception
	for _, g := range c.participants {
		if g.name == "outsider" || g.name == "mate" {
			continue
		}
		for _, out := range []string{"outsider", "mate"} {
			all = slices.Concat(all, c.replies(g.name, out), c.replies(out, g.name), c.flooded(g.name, out), c.flooded(out, g.name))
		}
	}
	return all
}

func (c lanGroup) replies(by, from string) []reception {
	x, isx := c.participant(by)
	y, isy := c.participant(from)
	var all []reception
	if isx && isy {
		all = append(all, reception{by, from, "answer4"})
		if x.ip6 != "" && y.ip6 != "" {
			all = append(all, reception{by, from, "answer6"})
		}
	}
	return all
}

func (c lanGroup) flooded(by, from string) []reception {
	x, isx := c.participant(by)
	y, isy := c.participant(from)
	var all []reception
	if isx && isy {
		all = append(all, reception{by, from, "broadcast"}, reception{by, from, "multicast4"})
		if x.ip6 != "" && y.ip6 != "" {
			all = append(all, reception{by, from, "multicast6"})
		}
	}
	return all
}

// check makes every participant send to all others, and compares the result with a table row.
func (c lanGroup) check(t *testing.T, row string) {
	t.Helper()
	want := parseRow(t, row)
	must := c.controls()
	for _, r := range relations {
		if want[r] == "+" || want[r] == "!" {
			must = append(must, c.receptions(r)...)
		}
	}
	received := c.exchange(t, must)
	measured := make([]string, len(relations))
	for i, r := range relations {
		all := c.receptions(r)
		var did, not []reception
		for _, h := range all {
			if received[h] {
				did = append(did, h)
			} else {
				not = append(not, h)
			}
		}
		switch {
		case len(all) == 0:
			measured[i] = " "
		case len(not) == 0:
			measured[i] = "+"
		case len(did) == 0:
			measured[i] = "-"
		default:
			measured[i] = "±"
			if want[r] == "?" {
				t.Logf("%s is undocumented: received %v, not received %v", r, did, not)
			}
		}
		if (want[r] == "+" || want[r] == "!") && len(not) > 0 {
			t.Errorf("%s: not received: %v", r, not)
		}
		if want[r] == "-" && len(did) > 0 {
			t.Errorf("%s: unexpectedly received: %v", r, did)
		}
	}
	t.Logf("%s", strings.Join(relations, " "))
	t.Logf("expected %s", row)
	t.Logf("measured %s", strings.Join(measured, " "))
	for _, h := range c.controls() {
		if !received[h] {
			t.Errorf("a control packet was not received: %v", h)
		}
	}
	for _, h := range c.vlanLeaks() {
		if received[h] {
			t.Errorf("a packet crossed VLANs: %v", h)
		}
	}
}

// Subnets and addresses of the LAN that all hosts share. Routed containers have a separate subnet.
const (
	lanSubnet4, lanSubnet6 = "10.99.0.0/24", "fd99::/64"
	routedSubnet           = "10.96.0.0/24"

	isolatedNetwork                  = "isolated"
	isolatedSubnet4, isolatedSubnet6 = "10.97.0.0/24", "fd97::/64"

	machine4, machine6 = "10.99.0.90", "fd99::90"
	router4, router6   = "10.99.0.250", "fd99::250"
)

var lanArgs = []string{
	"--subnet", lanSubnet4, "--gateway", router4, "--ip-range", "10.99.0.128/26",
	"--ipv6", "--subnet", lanSubnet6, "--gateway", router6, "--ip-range", "fd99::1:0/112",
}

// A lan is a site with two hosts, an external device and a router.
type lan struct {
	*site
	machine, router *lab.Station
	isolated        map[string]*box // see startShared
	before          map[string][]string
	quiet, pace     time.Duration
}

func newLAN(t *testing.T, quiet, pace time.Duration) *lan {
	t.Helper()
	l := &lan{site: newSite(t, lab.Config{Hosts: 2}), quiet: quiet, pace: pace}
	l.machine = l.station(t, "machine", machine4+"/24", machine6+"/64")
	l.router = l.station(t, "router", router4+"/24", router6+"/64")
	return l
}

// startShared starts A and B on the first host and C on the second. All subtests reuse these containers, because
// starting a container is the slowest step under emulation. Between subtests, the containers are only in a network
// without a parent.
func (l *lan) startShared(t *testing.T) {
	t.Helper()
	l.before = snapshots(t, l.site)
	l.createNetwork(t, isolatedNetwork, []string{"--subnet", isolatedSubnet4, "--ipv6", "--subnet", isolatedSubnet6, "--internal", "-o", "mode=macvlan"})
	l.isolated = l.boxes(t, isolatedNetwork, "A", "B", "C")
}

func (l *lan) hostOf(container string) *lab.Host {
	if container == "C" {
		return l.Host(2)
	}
	return l.Host(1)
}

func (l *lan) station(t *testing.T, name string, addrs ...string) *lab.Station {
	t.Helper()
	var all []netip.Prefix
	for _, a := range addrs {
		all = append(all, netip.MustParsePrefix(a))
	}
	s, err := l.Station(t.Context(), name, all...)
	if err != nil {
		t.Fatal(err)
	}
	return s
}

// group returns all participants in the LAN, including the given containers.
func (l *lan) group(boxes map[string]*box) lanGroup {
	c := l.containers(boxes)
	for _, h := range l.Hosts() {
		c.participants = append(c.participants, participant{name: h.Name, dev: "eth0", ip4: h.IP().String(), ip6: h.IP6().String(), command: h.Command})
	}
	c.participants = append(c.participants,
		participant{name: "machine", dev: "eth0", ip4: machine4, ip6: machine6, command: l.machine.Command},
		participant{name: "router", dev: "eth0", ip4: router4, ip6: router6, command: l.router.Command})
	return c
}

func (l *lan) containers(boxes map[string]*box) lanGroup {
	c := lanGroup{quiet: l.quiet, pace: l.pace}
	for name, b := range boxes {
		c.participants = append(c.participants, b.participant(name))
	}
	return c
}

// boxes starts the named containers in a network, each on its host.
func (l *lan) boxes(t *testing.T, network string, names ...string) map[string]*box {
	t.Helper()
	boxes := map[string]*box{}
	l.connect(t, network, boxes, names, func(h *lab.Host, name string) (*box, error) {
		return startQuick(t.Context(), h, network+"-"+name, network)
	})
	return boxes
}

// withNetwork creates a network, connects the shared containers to it with a second interface, and runs test. It cleans
// up even after a partial setup, so that later subtests are unaffected.
func (l *lan) withNetwork(t *testing.T, network string, args, names, subnets []string, test func(boxes map[string]*box)) {
	t.Helper()
	boxes := map[string]*box{}
	defer l.drop(t, network, nil, subnets...)
	defer l.disconnect(t, network, boxes)
	l.createNetwork(t, network, args)
	l.connect(t, network, boxes, names, func(h *lab.Host, name string) (*box, error) {
		b := *l.isolated[name]
		b.network = network
		return &b, h.Request(t.Context(), http.MethodPost, "/networks/"+network+"/connect", map[string]any{"Container": b.id}, nil)
	})
	test(boxes)
}

// connect adds containers to a network, sequentially on each host, and reads their addresses. Every connected container
// is added to boxes, even if another one fails.
func (l *lan) connect(t *testing.T, network string, boxes map[string]*box, names []string, do func(*lab.Host, string) (*box, error)) {
	t.Helper()
	var mu sync.Mutex // guards boxes
	each(t, l.Hosts(), func(h *lab.Host) error {
		for _, name := range names {
			if h != l.hostOf(name) {
				continue
			}
			b, err := do(h, name)
			if err != nil {
				return err
			}
			mu.Lock()
			boxes[name] = b
			mu.Unlock()
			var seen struct {
				NetworkSettings struct {
					Networks map[string]struct{ IPAddress, GlobalIPv6Address, MacAddress string }
				}
			}
			if err := h.Request(t.Context(), http.MethodGet, "/containers/"+b.id+"/json", nil, &seen); err != nil {
				return err
			}
			n := seen.NetworkSettings.Networks[network]
			b.ip4, b.ip6, b.mac = n.IPAddress, n.GlobalIPv6Address, n.MacAddress
		}
		return nil
	})
}

// disconnect removes the shared containers from a network.
func (l *lan) disconnect(t *testing.T, network string, boxes map[string]*box) {
	t.Helper()
	each(t, l.Hosts(), func(h *lab.Host) error {
		for _, b := range boxes {
			if b.host != h {
				continue
			}
			if err := h.Request(context.Background(), http.MethodPost, "/networks/"+network+"/disconnect", map[string]any{"Container": b.id}, nil); err != nil {
				return err
			}
		}
		return nil
	})
}

// drop removes a network, its containers, and the state that hosts keep in case it is created again. Forgetting one
// subnet forgets all subnets of the network.
func (l *lan) drop(t *testing.T, network string, boxes map[string]*box, subnets ...string) {
	t.Helper()
	removeBoxes(t, slices.Collect(maps.Values(boxes))...)
	each(t, l.Hosts(), func(h *lab.Host) error {
		if err := removeNetwork(h, network); err != nil && !noSuchNetwork(err) {
			return err
		}
		if out, err := h.Exec(context.Background(), "isthmus", "networks", "forget", subnets[0]); err != nil {
			return fmt.Errorf("%w: %s", err, out)
		}
		return nil
	})
	for _, h := range l.Hosts() {
		eventually(t, 20*time.Second, func() error {
			out, err := isthmus(context.Background(), h, "ipam")
			if err == nil && slices.ContainsFunc(subnets, func(subnet string) bool { return strings.Contains(out, subnet) }) {
				err = fmt.Errorf("%s still knows network %s:\n%s", h.Name, network, out)
			}
			return err
		})
	}
}

// noSuchNetwork reports whether err means that a network does not exist. The wording depends on the engine version.
func noSuchNetwork(err error) bool {
	return strings.Contains(err.Error(), "No such network") || strings.Contains(err.Error(), "not found")
}

// checkReach creates a network with containers, and compares reachability with the documented behavior for each kind of
// switch.
func (l *lan) checkReach(t *testing.T, r reachSpec, args []string, names ...string) {
	network := "reach-" + strings.ReplaceAll(r.mode, " ", "-")
	l.withNetwork(t, network, slices.Concat(lanArgs, args), names, []string{lanSubnet4, lanSubnet6}, func(boxes map[string]*box) {
		l.bySwitch(t, r, l.group(boxes))
	})
}

// plainMacvlan returns a group in which A, B and C are network namespaces with bridge-mode macvlan interfaces created
// by ip(8).
func (l *lan) plainMacvlan(t *testing.T) lanGroup {
	t.Helper()
	c := l.group(nil)
	for i, name := range []string{"A", "B", "C"} {
		h, ns := l.hostOf(name), "plain-"+name
		g := participant{name: name, dev: "plain0", ip4: fmt.Sprint("10.99.0.", 71+i), ip6: fmt.Sprint("fd99::", 71+i)}
		g.command = func(ctx context.Context, args ...string) *exec.Cmd {
			return h.Command(ctx, append([]string{"nsenter", "--net=/run/netns/" + ns}, args...)...)
		}
		lab.Must(t)(h.Exec(t.Context(), "sh", "-ec", fmt.Sprintf(`ip netns add %[1]s; ip link add plain0 link eth0 netns %[1]s type macvlan mode bridge
			nsenter --net=/run/netns/%[1]s sh -ec 'ip link set plain0 up; ip address add %[2]s/24 dev plain0; ip address add %[3]s/64 dev plain0 nodad'`, ns, g.ip4, g.ip6)))
		t.Cleanup(func() { // the kernel deletes a namespace and its interfaces asynchronously
			lab.Must(t)(h.Exec(context.Background(), "sh", "-ec", fmt.Sprintf("nsenter --net=/run/netns/%[1]s ip link del plain0; ip netns del %[1]s", ns)))
		})
		c.participants = append(c.participants, g)
	}
	return c
}

func (l *lan) bySwitch(t *testing.T, r reachSpec, c lanGroup) {
	t.Run("straight", func(t *testing.T) { c.check(t, r.straight) })
	if r.hairpin == "" {
		return
	}
	l.hairpin(t, true)
	defer l.hairpin(t, false)
	if r.mode == "bridge" { // some kernels deliver a reflected broadcast to the sender's siblings again
		c.baseline = l.plainMacvlan
	}
	t.Run("hairpin", func(t *testing.T) { c.check(t, r.hairpin) })
}

func (l *lan) hairpin(t *testing.T, on bool) {
	t.Helper()
	for _, h := range l.Hosts() {
		if err := l.Hairpin(context.Background(), h.Index, on); err != nil {
			t.Fatal(err)
		}
	}
}

// cleanUp removes the shared containers and checks that nothing is left on the hosts.
func (l *lan) cleanUp(t *testing.T) {
	l.drop(t, isolatedNetwork, l.isolated, isolatedSubnet4, isolatedSubnet6)
	nothingLeft(t, l.site, l.before)
}

// TestLANReachability checks that reachability in every macvlan mode matches the documentation for every kind of
// packet.
func TestLANReachability(t *testing.T) {
	t.Parallel()
	l := newLAN(t, 1500*time.Millisecond, 100*time.Millisecond)
	l.startShared(t)
	t.Run("isolated", func(t *testing.T) { l.bySwitch(t, isolatedReach, l.group(l.isolated)) })
	for _, r := range macvlanReach {
		t.Run(r.mode, func(t *testing.T) {
			args, names := []string{"-o", "mode=macvlan", "-o", "parent=eth0", "-o", "macvlan_mode=" + r.mode}, []string{"A", "B", "C"}
			switch r.mode {
			case "source":
				mac := lab.Must(t)(l.router.Exec(t.Context(), "ip", "-br", "link", "show", "eth0"))
				args = append(args, "-o", "source="+strings.Fields(mac)[2])
			case "passthru":
				for _, h := range l.Hosts() {
					if err := l.AddLink(t.Context(), h.Index, "eth1"); err != nil {
						t.Fatal(err)
					}
				}
				args[3], names = "parent=eth1", []string{"A", "C"}
				defer each(t, l.Hosts(), func(h *lab.Host) error {
					_, err := h.Exec(context.Background(), "ip", "link", "del", "eth1")
					return err
				})
			}
			l.checkReach(t, r, args, names...)
		})
	}
	t.Run("nothing-left", func(t *testing.T) { l.cleanUp(t) })
}
