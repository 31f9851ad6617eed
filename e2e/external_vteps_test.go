//go:build e2e

package e2e

import (
	"bufio"
	"bytes"
	"context"
	"crypto/rand"
	"encoding/json"
	"fmt"
	"io"
	"net/netip"
	"os/exec"
	"path/filepath"
	"slices"
	"strings"
	"sync"
	"testing"
	"time"

	"github.com/isthmus-net/isthmus/e2e/lab"
)

// externalArgs are the options of the example network in docs/external-vteps.md, plus IPv6.
var externalArgs = []string{
	"--subnet", "10.77.0.0/24", "--gateway", "10.77.0.9", "--ip-range", "10.77.0.128/25", "--ipv6", "--subnet", "fd77::/64",
	"-o", "discovery=multicast", "-o", "group=239.1.2.3", "-o", "vni=100",
}

// TestExternalVTEPs checks that containers share a VXLAN with external VTEPs that are configured with the commands from
// docs/external-vteps.md.
func TestExternalVTEPs(t *testing.T) {
	t.Parallel()
	l := &lan{site: newSite(t, lab.Config{Hosts: 3})}
	l.machine = l.station(t, "machine", machine4+"/24", machine6+"/64")
	before, groups := snapshots(t, l.site), l.groups(t)
	runParts(t, []part{
		{"group", l.externalMulticast},
		{"mismatch", l.externalMismatch},
		{"conflicts", l.externalConflicts},
		{"vteps", l.externalUnicast},
		{"ipv6", l.externalIPv6Group},
		{"dhcp", l.externalDHCP},
		{"nothing-left", func(t *testing.T) {
			nothingLeft(t, l.site, before)
			if now := l.groups(t); now != groups {
				t.Errorf("the hosts' multicast groups were\n%s\nand are\n%s", groups, now)
			}
		}},
	})
}

// groups returns the multicast groups that the hosts have joined on the underlay.
func (l *lan) groups(t *testing.T) (out string) {
	for _, h := range l.Hosts() {
		out += sh(t, h, "ip maddr show dev eth0")
	}
	return out
}

// runOnStation runs commands on an external device.
func runOnStation(t *testing.T, m *lab.Station, commands string) {
	t.Helper()
	if out, err := m.Exec(t.Context(), "sh", "-ec", commands); err != nil {
		t.Fatalf("%s: %v: %s", commands, err, out)
	}
}

// awaitMutualReach waits until an external device and each container reach each other, in the address families that the
// device has.
func awaitMutualReach(t *testing.T, m *lab.Station, its []string, boxes ...*box) {
	t.Helper()
	for _, b := range boxes {
		eventually(t, time.Minute, func() error { // a recently confirmed neighbor is not resolved again for up to 45 s
			own := []string{b.ip4}
			if slices.ContainsFunc(its, func(a string) bool { return strings.Contains(a, ":") }) {
				own = append(own, b.ip6)
			}
			if err := execFunc(b.exec).reaches(t, its...); err != nil {
				return fmt.Errorf("%s: %w", b.name, err)
			}
			return execFunc(m.Exec).reaches(t, own...)
		})
	}
}

func (l *lan) externalMulticast(t *testing.T) {
	const machine, same = "10.77.0.9", "02:00:00:00:77:07" // a MAC that moves
	l.createNetwork(t, "shared", externalArgs)
	boxes := l.oneOnEach(t, "shared")
	page := "../docs/external-vteps.md"
	runOnStation(t, l.machine, block(t, page, "ip address add 10.77.0.9/24"))
	runOnStation(t, l.machine, "ip address add fd77::9/64 dev vx100 nodad")
	awaitMutualReach(t, l.machine, []string{machine, "fd77::9"}, boxes...)
	for _, b := range boxes {
		runOnStation(t, l.machine, fmt.Sprintf("ping -c 1 -W 3 -M do -s %d %s", 1450-28, b.ip4)) // the reply has the same size
		for _, other := range boxes {
			if err := execFunc(b.exec).reaches(t, other.ip4, other.ip6); err != nil {
				t.Errorf("%s: %v", b.name, err)
			}
		}
	}
	if out, err := isthmus(t.Context(), l.Host(1), "networks"); err != nil || !strings.Contains(out, "vni=100 group=239.1.2.3") || !strings.Contains(out, "may include external VTEPs") {
		t.Errorf("networks: %v\n%s", err, out)
	}
	for _, to := range []string{machine, "fd77::9"} {
		if _, err := start(t.Context(), l.Host(2), "taken", "shared", map[bool]string{true: "--ip", false: "--ip6"}[to == machine], to); err == nil || !strings.Contains(err.Error(), to) {
			t.Errorf("the machine's address for a container: %v", err)
		}
		l.Host(2).Docker(t.Context(), "rm", "-f", "taken")
	}

	// Simulate a virtual machine that migrates between two external devices whose bridges are in the VXLAN.
	there := l.station(t, "there", "10.99.0.91/24")
	for _, m := range []*lab.Station{l.machine, there} {
		runOnStation(t, m, "sysctl -qw net.ipv4.conf.all.arp_ignore=1") // otherwise the bridge also answers for the virtual machine, with a MAC that does not move
		runOnStation(t, m, "ip link del vx100 2>/dev/null || true; ip link add br0 type bridge; ip link set br0 up; "+block(t, page, "master br0"))
	}
	for _, m := range []*lab.Station{l.machine, there, l.machine} {
		runOnStation(t, m, "ip link add vm type veth peer name tap; ip link set tap master br0 up; ip link set vm address "+same+" up; ip address add 10.77.0.7/24 dev vm")
		awaitMutualReach(t, m, []string{"10.77.0.7"}, boxes...)
		runOnStation(t, m, "ip link del vm")
	}
	if err := there.Remove(t.Context()); err != nil {
		t.Fatal(err)
	}

	// Recover from a deleted interface and from a reboot.
	runOnStation(t, l.machine, "ip address add 10.77.0.9/24 dev br0")
	sh(t, l.Host(1), "ip link del is-m100")
	awaitMutualReach(t, l.machine, []string{machine}, boxes...)
	if err := l.Host(2).Reboot(t.Context()); err != nil {
		t.Fatal(err)
	}
	l.awaitMembers(t, 3)
	boxes[1] = run(t, l.Host(2), "after", "shared")
	awaitMutualReach(t, l.machine, []string{machine}, boxes...)
	l.Host(2).Docker(t.Context(), "rm", "-f", "shared-host2")
	removeBoxes(t, boxes...)
	runOnStation(t, l.machine, "ip link del br0; ip link del vx100")
	l.removeNetwork(t, "shared", l.Host(1))
}

// externalMismatch checks that a host that omits an option or uses another group gets an error with the options of the
// existing network.
func (l *lan) externalMismatch(t *testing.T) {
	const remedy = "use -o discovery=multicast -o vni=100 -o group=239.1.2.3"
	h := l.Host(1)
	for _, args := range [][]string{
		externalArgs[:7],
		slices.Concat(externalArgs[:7], []string{"-o", "mode=macvlan", "-o", "parent=eth0"}),
		slices.Concat(externalArgs[:7], []string{"-o", "discovery=multicast"}),
		slices.Concat(externalArgs[:7], []string{"-o", "vni=100", "-o", "group=239.1.2.4"}),
	} {
		if _, err := createNetwork(t.Context(), h, "shared", args...); err == nil || !strings.Contains(err.Error(), remedy) {
			t.Errorf("%v: %v", args, err)
		}
	}
	l.removeNetwork(t, "shared", l.Hosts()[1:]...)
	forget(t, "10.77.0.0/24", l.Hosts()...)
}

// externalConflicts checks that no address is used twice among 50 containers and 50 addresses of external devices.
func (l *lan) externalConflicts(t *testing.T) {
	const on, rounds = 17, 4 // more than 200 starts
	l.createNetwork(t, "crowd", externalArgs)
	taken := map[string]bool{}
	commands := block(t, "../docs/external-vteps.md", "ip address add 10.77.0.9/24")
	for i := range 50 {
		a := netip.AddrFrom4([4]byte{10, 77, 0, byte(129 + 2*i)}).String()
		taken[a] = true
		commands += "\nip address add " + a + "/24 dev vx100"
	}
	runOnStation(t, l.machine, commands)
	for round := range shortOrLong(1, rounds) {
		var mu sync.Mutex
		var boxes []*box
		each(t, l.Hosts(), func(h *lab.Host) error {
			for i := range on {
				b, err := startQuick(t.Context(), h, fmt.Sprintf("crowd-%d-%d", round, i), "crowd")
				if err != nil {
					return err
				}
				mu.Lock()
				boxes = append(boxes, b)
				mu.Unlock()
			}
			return nil
		})
		wantDistinctAddrs(t, boxes)
		for _, b := range boxes {
			if taken[b.ip4] {
				t.Errorf("%s on %s has %s, which the machine has", b.name, b.host.Name, b.ip4)
			}
		}
		each(t, l.Hosts(), func(h *lab.Host) error { return removeAll(t.Context(), h, "crowd") })
	}
	runOnStation(t, l.machine, "ip link del vx100")
	l.drop(t, "crowd", nil, "10.77.0.0/24")
}

// externalUnicast uses a list of external VTEPs instead of multicast.
func (l *lan) externalUnicast(t *testing.T) {
	for _, h := range l.Hosts() {
		sh(t, h, "echo "+machine4+" switch1.example >>/etc/hosts")
	}
	l.createNetwork(t, "fixed", []string{"--subnet", "10.78.0.0/24", "--gateway", "10.78.0.9", "--ip-range", "10.78.0.128/25", "-o", "vteps=switch1.example", "-o", "vni=101"})
	boxes := l.oneOnEach(t, "fixed")
	commands := strings.ReplaceAll(block(t, "../docs/external-vteps.md", "bridge fdb append"), "192.0.2.9", machine4)
	commands, last, _ := strings.Cut(commands, "    bridge")
	for _, h := range l.Hosts() {
		commands += strings.Replace("    bridge"+last, "192.0.2.1", h.IP().String(), 1) + "\n"
	}
	runOnStation(t, l.machine, commands)
	awaitMutualReach(t, l.machine, []string{"10.78.0.9"}, boxes...)
	for _, b := range boxes {
		for _, other := range boxes {
			if err := execFunc(b.exec).reaches(t, other.ip4); err != nil {
				t.Errorf("%s: %v", b.name, err)
			}
		}
	}
	removeBoxes(t, boxes...)
	runOnStation(t, l.machine, "ip link del vx101")
	l.drop(t, "fixed", nil, "10.78.0.0/24")
}

// externalIPv6Group uses an IPv6 multicast group on an IPv4 underlay, with a user-chosen parent interface.
func (l *lan) externalIPv6Group(t *testing.T) {
	l.createNetwork(t, "six", []string{"--subnet", "10.79.0.0/24", "-o", "group=ff05::1:2:3", "-o", "vni=102", "-o", "parent=eth0", "-o", "port=8472", "-o", "host_access=on"})
	boxes := l.oneOnEach(t, "six")
	runOnStation(t, l.machine, "ip link add vx102 type vxlan id 102 group ff05::1:2:3 dev eth0 dstport 8472; ip address add 10.79.0.99/24 dev vx102; ip link set vx102 up")
	awaitMutualReach(t, l.machine, []string{"10.79.0.99"}, boxes...)
	eventually(t, 10*time.Second, func() error { return execFunc(l.Host(1).Exec).reaches(t, boxes[0].ip4, boxes[1].ip4, "10.79.0.99") })
	removeBoxes(t, boxes...)
	runOnStation(t, l.machine, "ip link del vx102")
	l.drop(t, "six", nil, "10.79.0.0/24")
}

// externalDHCP checks that containers get their addresses from a DHCP server behind an external VTEP.
func (l *lan) externalDHCP(t *testing.T) {
	runOnStation(t, l.machine, "ip link add vx103 type vxlan id 103 group 239.1.2.3 dev eth0 dstport 4789; ip address add 10.80.0.1/24 dev vx103; ip link set vx103 up")
	server := l.machine.Command(t.Context(), "dnsmasq", "--keep-in-foreground", "--conf-file=/dev/null", "--port=0", "--user=root", "--pid-file", "--interface=vx103",
		"--bind-interfaces", "--dhcp-leasefile="+filepath.Join(t.TempDir(), "leases"), "--dhcp-authoritative", "--dhcp-range=10.80.0.100,10.80.0.199,255.255.255.0,2m")
	if err := server.Start(); err != nil {
		t.Fatal(err)
	}
	l.createNetwork(t, "leased", []string{"--subnet", "10.80.0.0/24", "--ipam-opt", "dhcp=on", "-o", "group=239.1.2.3", "-o", "vni=103"})
	var boxes []*box
	for _, h := range l.Hosts() { // sequentially, because this server probes each address for three seconds
		boxes = append(boxes, run(t, h, "leased-"+h.Name, "leased"))
	}
	wantDistinctAddrs(t, boxes)
	for _, b := range boxes {
		if a, err := netip.ParseAddr(b.ip4); err != nil || a.As4()[3] < 100 || a.As4()[3] > 199 {
			t.Errorf("%s has %q, which the server does not give", b.name, b.ip4)
		}
	}
	awaitMutualReach(t, l.machine, []string{"10.80.0.1"}, boxes...)
	removeBoxes(t, boxes...)
	l.drop(t, "leased", nil, "10.80.0.0/24")
	if err := server.Process.Kill(); err != nil {
		t.Error(err)
	}
	_ = server.Wait() // the error only says that it was killed
	runOnStation(t, l.machine, "ip link del vx103")
}

// externalOverIPv6 connects IPv6-only hosts to an external VTEP, once with a multicast group and once with a VTEP list.
// A broadcast must reach all containers.
func externalOverIPv6(t *testing.T, s *site) {
	l := &lan{site: s}
	l.machine = l.station(t, "machine", machine6+"/64")
	known := ""
	for _, h := range s.Hosts() {
		known += "; bridge fdb append 00:00:00:00:00:00 dev vx104 dst " + h.IP().String()
	}
	for _, c := range []struct{ option, device string }{
		{"group=ff05::1:2:3", "group ff05::1:2:3 dev eth0"},
		{"vteps=" + machine6, "local " + machine6},
	} {
		l.createNetwork(t, "six", []string{"--subnet", "10.81.0.0/24", "-o", c.option, "-o", "vni=104"})
		boxes := l.oneOnEach(t, "six")
		commands := "ip link add vx104 type vxlan id 104 " + c.device + " dstport 4789; ip address add 10.81.0.99/24 brd + dev vx104; ip link set vx104 up"
		if strings.HasPrefix(c.option, "vteps") {
			commands += known
		}
		runOnStation(t, l.machine, commands)
		awaitMutualReach(t, l.machine, []string{"10.81.0.99"}, boxes...)
		var received []*session
		for _, b := range boxes {
			received = append(received, b.begin(t, "box", "recv", "--count", "1", "--iface", "eth0"))
		}
		runOnStation(t, l.machine, "box send --iface vx104 255.255.255.255 all")
		for i, r := range received {
			if out, err := r.wait(5 * time.Second); err != nil || !strings.Contains(out, "all") {
				t.Errorf("%s hears %q of a broadcast: %v", boxes[i].name, out, err)
			}
		}
		removeBoxes(t, boxes...)
		runOnStation(t, l.machine, "ip link del vx104")
		l.drop(t, "six", nil, "10.81.0.0/24")
	}
}

// A participant is a container, a host or an external device in a reachability test.
type participant struct {
	name     string
	dev      string // the name or an address of its interface
	ip4, ip6 string
	command  func(ctx context.Context, args ...string) *exec.Cmd
}

// participant returns the container as a participant with the given name.
func (b *box) participant(name string) participant {
	return participant{name: name, dev: b.ip4, ip4: b.ip4, ip6: b.ip6, command: func(ctx context.Context, args ...string) *exec.Cmd {
		return b.host.Command(ctx, append([]string{"docker", "exec", "-i", b.name}, args...)...)
	}}
}

// A reception records that one participant received a kind of packet from another. The kinds are broadcast, multicast4,
// multicast6, question4, question6, answer4 and answer6. An answer is the reply to a question from the receiver.
type reception struct{ by, from, kind string }

func (h reception) String() string { return h.by + " receives " + h.kind + " from " + h.from }

// An exchangeProcess is the box meet process of one participant.
type exchangeProcess struct {
	cmd    *exec.Cmd
	in     io.Closer
	stderr bytes.Buffer
	ready  chan struct{} // closed when the process starts sending
	ended  chan struct{} // closed when its output ends
}

// exchange makes all participants send unicast requests to each other and send multicast and broadcast packets. It
// waits until all packets in must have been received, and then listens a little longer for unexpected packets. A packet
// must not arrive twice, unless the group's baseline has as many copies.
func (c lanGroup) exchange(t *testing.T, must []reception) map[reception]bool {
	t.Helper()
	received, baseline := map[reception]bool{}, map[reception]int{}
	if c.baseline != nil {
		baseline = c.baseline(t).countCopies(t, must)
	}
	for h, n := range c.countCopies(t, must) {
		received[h] = true
		if most := max(1, baseline[h]); n > most {
			t.Errorf("%v in %d copies, want %d", h, n, most)
		} else if n > 1 {
			t.Logf("%v in %d copies, as with plain macvlan interfaces", h, n)
		}
	}
	return received
}

// countCopies runs one exchange, and returns the largest number of copies in which one datagram of each kind arrived.
func (c lanGroup) countCopies(t *testing.T, must []reception) map[reception]int {
	t.Helper()
	ctx, cancel := context.WithTimeout(t.Context(), 5*time.Minute)
	defer cancel()
	var mu sync.Mutex // guards received
	received := map[reception]int{}
	talks, meeting := make([]*exchangeProcess, len(c.participants)), rand.Text()
	for i, g := range c.participants {
		k, err := c.begin(ctx, g, meeting, func(h reception, copies int) {
			mu.Lock()
			defer mu.Unlock()
			received[h] = copies
		})
		if err != nil {
			t.Fatalf("%s: %v", g.name, err)
		}
		talks[i] = k
	}
	for i, k := range talks {
		select {
		case <-k.ready:
		case <-k.ended:
			t.Fatalf("%s does not start sending: %v: %s", c.participants[i].name, k.cmd.Wait(), k.stderr.String())
		}
	}
	// The callers report the packets that are still missing.
	_ = retry(15*time.Second+4*c.quiet, 50*time.Millisecond, func() error {
		mu.Lock()
		defer mu.Unlock()
		for _, h := range must {
			if received[h] == 0 {
				return fmt.Errorf("not yet: %v", h)
			}
		}
		return nil
	})
	time.Sleep(c.quiet) // there is no event for the absence of packets
	for i, k := range talks {
		k.in.Close()
		<-k.ended
		if err := k.cmd.Wait(); err != nil {
			t.Errorf("%s: %v: %s", c.participants[i].name, err, k.stderr.String())
		}
	}
	return received
}

// begin starts the process of a participant, which runs until its input is closed.
func (c lanGroup) begin(ctx context.Context, g participant, meeting string, onReceive func(h reception, copies int)) (*exchangeProcess, error) {
	args := []string{"box", "meet", g.name, "--meeting", meeting, "--iface", g.dev, "--interval", c.pace.String()}
	for _, other := range c.participants {
		if other.name == g.name {
			continue
		}
		args = append(args, other.ip4)
		if other.ip6 != "" && g.ip6 != "" {
			args = append(args, other.ip6)
		}
	}
	k := &exchangeProcess{cmd: g.command(ctx, args...), ready: make(chan struct{}), ended: make(chan struct{})}
	k.cmd.Stderr = &k.stderr
	in, err := k.cmd.StdinPipe()
	if err != nil {
		return nil, err
	}
	out, err := k.cmd.StdoutPipe()
	if err != nil {
		return nil, err
	}
	if err := k.cmd.Start(); err != nil {
		return nil, err
	}
	k.in = in
	go func() {
		defer close(k.ended)
		for scan := bufio.NewScanner(out); scan.Scan(); {
			var printed struct {
				Ready      bool
				From, Kind string
				Copies     int
			}
			if err := json.Unmarshal(scan.Bytes(), &printed); err != nil {
				continue // the exit status reports the failure
			}
			if printed.Ready {
				close(k.ready)
				continue
			}
			onReceive(reception{by: g.name, from: printed.From, kind: printed.Kind}, printed.Copies)
		}
	}()
	return k, nil
}
