//go:build e2e && machine

package e2e

import (
	"fmt"
	"net/netip"
	"os"
	"regexp"
	"slices"
	"strconv"
	"strings"
	"testing"
	"time"

	"golang.org/x/sys/unix"

	"github.com/isthmus-net/isthmus/e2e/lab"
)

// TestMachineVXLAN tests VXLAN on two hosts with a stock kernel. Missing modules must load automatically, and nothing
// may be left behind.
func TestMachineVXLAN(t *testing.T) {
	s := newSite(t, lab.Config{Hosts: 2})
	before := snapshots(t, s)
	for _, attach := range []string{"macvlan", "bridge"} {
		t.Run("reach-"+attach, func(t *testing.T) { reachability(t, s, attach, "10.32.0.0/16", "fd32::/64") })
	}
	t.Run("nothing-left", func(t *testing.T) { nothingLeft(t, s, before) })
}

// TestMachineFallback moves a host behind a router and tests the IPIP and GRE fallbacks, which need a stock kernel.
// Containers must be reached only through the tunnel, at the full MTU, without connection tracking of the tunnel, and
// over IPv6 if the tunnel supports it. A firewall that drops the tunnel packets must be reported.
func TestMachineFallback(t *testing.T) {
	r := &routes{site: newSite(t, lab.Config{Hosts: 2}), boxes: map[string][]*box{}}
	// Loading these modules permanently creates tunl0 and gre0 in every namespace, so load them before the snapshot.
	lab.Must(t)(r.Host(1).Exec(t.Context(), "modprobe", "-a", "ipip", "ip_gre"))
	before := snapshots(t, r.site)
	var err error
	if r.machine, err = r.Station(t.Context(), "machine", netip.MustParsePrefix(outside+"/24")); err != nil {
		t.Fatal(err)
	}
	// The filters match the inner packet by its first byte and its protocol or IPv6 next header.
	for _, f := range []struct {
		kind, subnet, number, echo, echo6 string
		mtu                               int
	}{
		{"ipip", "10.60.0.0/16", "4", "ip proto 4 and ip[20] & 0xf0 = 0x40 and ip[29] = 1", "", 1480},
		{"gre", "10.65.0.0/16", "47", "ip proto 47 and ip[24] & 0xf0 = 0x40 and ip[33] = 1", "ip proto 47 and ip[24] & 0xf0 = 0x60 and ip[30] = 58", 1476},
	} {
		t.Run(f.kind, func(t *testing.T) {
			network, args := "by-"+f.kind, "--subnet "+f.subnet+" -o mode=host-gw -o fallback="+f.kind
			if f.echo6 != "" {
				args += " --ipv6 --subnet fd60::/64"
			}
			r.create(t, network, args)
			a, b := r.boxes[network][0], r.boxes[network][1]
			r.reach(t)
			if err := native(t, a, b, ip4); err != nil {
				t.Error(err)
			}
			// only checks that three pings and their replies use the tunnel, and that their addresses appear nowhere
			// else.
			only := func(echo, to string, header int) {
				t.Helper()
				seen := capturePackets(t, a.host, func() {
					a.must(t, "ping", "-c", "3", "-i", "0.2", "-W", "4", "-s", strconv.Itoa(f.mtu-header-8), to)
				}, echo, "udp port 8475 or host "+to)
				if len(seen[0]) != 6 || len(seen[1]) != 0 {
					t.Errorf("%d packets in a tunnel of %s and %d others, want 6 and 0: %v", len(seen[0]), f.kind, len(seen[1]), seen)
				}
			}
			r.moveAndReturn(t, network, f.kind, func() {
				only(f.echo, b.ip4, 20)
				if f.echo6 != "" {
					only(f.echo6, b.ip6, 40)
				}
				for _, h := range r.Hosts() {
					flows := lab.Must(t)(h.Exec(t.Context(), "cat", "/proc/net/nf_conntrack"))
					if !strings.Contains(flows, b.ip4) || regexp.MustCompile(`(?m)^ipv4 +2 +\w+ +`+f.number+" ").MatchString(flows) {
						t.Errorf("packets of tunnels are tracked on %s, or nothing is:\n%s", h.Name, flows)
					}
				}
			})
			// Dropping ICMP forces the fallback to the tunnel, whose packets are also dropped.
			lab.Must(t)(r.Host(1).Exec(t.Context(), "nft", "add table ip closed; add chain ip closed input { type filter hook input priority 0; }; "+
				"add rule ip closed input ip protocol { 1, "+f.number+" } drop"))
			wants := []string{strings.ToUpper(f.kind) + " packets sent", "allow IP protocol " + f.number + " "}
			r.awaitPathProblem(t, true, wants...)
			lab.Must(t)(r.Host(1).Exec(t.Context(), "nft", "delete table ip closed"))
			r.awaitPathProblem(t, false, wants...)
			r.remove(t)
		})
	}
	t.Run("nothing-left", func(t *testing.T) {
		if err := r.machine.Remove(t.Context()); err != nil {
			t.Fatal(err)
		}
		nothingLeft(t, r.site, before)
	})
}

// ipvlanReach follows the kernel's Documentation/networking/ipvlan.rst, which does not cover the host or hairpin
// switches. docs/lan.md states that a host does not reach the containers on its own interface.
var ipvlanReach = []reachSpec{
	// 4.1: "packets are switched and queued to the master device to send out. In
	// this mode the slaves will RX/TX multicast and broadcast." 5.1: "slaves can
	// cross-talk among themselves".
	{mode: "l2 bridge",
		straight: "+ + + + - + + + +",
		hairpin:  "+ + + + ? + + + +"},
	// 5.2: "port won't allow cross communication between slaves". The kernel enforces this only for unicast.
	{mode: "l2 private",
		straight: "- + + + - ! + + +",
		hairpin:  "- + + + ? ! + + +"},
	// 5.3: "port will offload switching functionality to the external entity as described in 802.1Qbg". The kernel does
	// this only for unicast.
	{mode: "l2 vepa",
		straight: "- + + + - ! + + +",
		hairpin:  "+ + + + ? + + + +"},
	// 4.2: "routing from that instance [of the master] will be used before packets are queued on the outbound device.
	// In this mode the slaves will not receive nor can send multicast / broadcast traffic." In this test, external
	// devices have routes to the containers, as docs/lan.md requires.
	{mode: "l3 bridge", straight: "+ + + + - - - - -"},
	// 4.3: "very similar to the L3 mode except that iptables (conn-tracking) works".
	{mode: "l3s bridge", straight: "+ + + + - - - - -"},
}

// TestMachineLAN tests the LAN features that need a stock kernel: all ipvlan modes and flags, VLANs, and networks
// without a parent. Reachability must match the documentation of each mode.
func TestMachineLAN(t *testing.T) {
	l := newLAN(t, 4*time.Second, 250*time.Millisecond)
	l.startShared(t)
	t.Run("isolated", func(t *testing.T) { l.bySwitch(t, isolatedReach, l.group(l.isolated)) })
	for _, r := range ipvlanReach {
		t.Run("ipvlan-"+strings.ReplaceAll(r.mode, " ", "-"), func(t *testing.T) {
			mode, flag, _ := strings.Cut(r.mode, " ")
			args := []string{"-o", "mode=ipvlan", "-o", "parent=eth0", "-o", "ipvlan_mode=" + mode, "-o", "ipvlan_flag=" + flag}
			if mode == "l2" {
				l.checkReach(t, r, args, "A", "B", "C")
			} else {
				l.routed(t, r, args)
			}
		})
	}
	t.Run("vlans", func(t *testing.T) { l.vlans(t) })
	t.Run("nothing-left", func(t *testing.T) { l.cleanUp(t) })
}

// routed is like checkReach for a network whose containers are routed by their hosts. Cluster hosts learn the routes
// automatically; the external device and the router get static routes.
func (l *lan) routed(t *testing.T, r reachSpec, args []string) {
	network := "reach-" + strings.ReplaceAll(r.mode, " ", "-")
	l.withNetwork(t, network, append(args, "--subnet", routedSubnet), []string{"A", "B", "C"}, []string{routedSubnet}, func(boxes map[string]*box) {
		for _, b := range boxes {
			for _, s := range []*lab.Station{l.machine, l.router} {
				lab.Must(t)(s.Exec(t.Context(), "ip", "route", "replace", b.ip4, "via", b.host.IP().String()))
			}
		}
		l.bySwitch(t, r, l.group(boxes))
	})
}

// vlans checks that a network with a VLAN parent, with one or two tags, reaches the devices in that VLAN and no others.
func (l *lan) vlans(t *testing.T) {
	mate := l.station(t, "mate")
	stations := map[string]*lab.Station{"machine": l.machine, "outsider": l.router, "mate": mate}
	for _, v := range []struct {
		name, parent, elsewhere, subnet4, subnet6 string
		reach                                     reachSpec
		args, boxes                               []string
	}{
		{"tag", "eth0.50", "eth0.60", "10.98.50.0/24", "fd98:50::/64",
			macvlanReach[0], []string{"-o", "mode=macvlan"}, []string{"A", "B", "C"}},
		{"two-tags", "eth0.50.7", "eth0.50", "10.98.57.0/24", "fd98:57::/64",
			ipvlanReach[0], []string{"-o", "mode=ipvlan"}, []string{"A", "C"}},
	} {
		t.Run(v.name, func(t *testing.T) {
			address := func(subnet string, n byte) string {
				p := netip.MustParsePrefix(subnet)
				b := p.Addr().AsSlice()
				b[len(b)-1] = n
				a, _ := netip.AddrFromSlice(b)
				return a.String()
			}
			args := slices.Concat(v.args, []string{"-o", "parent=" + v.parent,
				"--subnet", v.subnet4, "--gateway", address(v.subnet4, 90), "--ipv6", "--subnet", v.subnet6, "--gateway", address(v.subnet6, 90)})
			l.withNetwork(t, v.name, args, v.boxes, []string{v.subnet4, v.subnet6}, func(boxes map[string]*box) {
				c := l.containers(boxes)
				for i, name := range []string{"machine", "outsider", "mate"} {
					g := participant{name: name, dev: v.parent, ip4: address(v.subnet4, byte(90+i)), ip6: address(v.subnet6, byte(90+i)), command: stations[name].Command}
					if name != "machine" {
						g.dev = v.elsewhere
					}
					g.tag(t, stations[name])
					c.participants = append(c.participants, g)
				}
				c.check(t, v.reach.straight)
			})
		})
	}
}

// tag creates the participant's VLAN interface if it is missing, with one tag for each number in its name, and adds the
// participant's addresses.
func (g participant) tag(t *testing.T, s *lab.Station) {
	t.Helper()
	script := []string{"ip link set eth0 up"}
	parts := strings.Split(g.dev, ".")
	for i := 1; i < len(parts); i++ {
		below, dev := strings.Join(parts[:i], "."), strings.Join(parts[:i+1], ".")
		script = append(script, "ip link show "+dev+" >/dev/null 2>&1 || ip link add link "+below+" name "+dev+" type vlan id "+parts[i], "ip link set "+dev+" up")
	}
	script = append(script, "ip address add "+g.ip4+"/24 dev "+g.dev, "ip address add "+g.ip6+"/64 dev "+g.dev+" nodad")
	lab.Must(t)(s.Exec(t.Context(), "sh", "-ec", strings.Join(script, "\n")))
}

// TestMachineBGP checks that the blocks of routed ipvlan modes are announced over BGP, so that containers are reached
// natively across a router and from other subnets.
func TestMachineBGP(t *testing.T) {
	for name, f := range fabrics {
		t.Run(name, func(t *testing.T) {
			f.lab.Hosts = 2
			f.ipvlan(t)
		})
	}
}

func (f fabric) ipvlan(t *testing.T) {
	r := f.setUp(t)
	near, far, six := netip.MustParsePrefix("198.51.100.1/24"), netip.MustParsePrefix("198.51.100.2/24"), ""
	if f.family == "-6" {
		near, far, six = netip.MustParsePrefix("fd51::1/64"), netip.MustParsePrefix("fd51::2/64"), " --ipv6 --subnet fd60::/64"
	}
	var err error
	if r.machine, err = r.Station(t.Context(), "machine", far); err != nil {
		t.Fatal(err)
	}
	must := lab.Must(t)
	must(r.router.Exec(t.Context(), "ip", "address", "add", near.String(), "dev", "eth0"))
	must(r.machine.Exec(t.Context(), "ip", f.family, "route", "add", "default", "via", near.Addr().String()))
	for _, h := range r.Hosts() {
		must(h.Exec(t.Context(), "ip", "route", "add", far.Masked().String(), "via", f.at.Addr().String()))
	}
	create := func(mode string) (a, b *box) {
		r.create(t, mode, "--subnet 10.60.0.0/16"+six+" -o mode=ipvlan -o parent=eth0 -o bgp=on -o ipvlan_mode="+mode)
		r.awaitRoutes(t, 2)
		return r.boxes[mode][0], r.boxes[mode][1]
	}
	// meet checks that the containers and the external device reach each other, and that status agrees.
	meet := func(a, b *box) {
		t.Helper()
		for _, way := range []struct {
			from execFunc
			to   string
		}{
			{a.exec, f.address(b)}, {b.exec, f.address(a)}, {a.exec, far.Addr().String()}, {b.exec, far.Addr().String()},
			{r.machine.Exec, f.address(a)}, {r.machine.Exec, f.address(b)}, {r.router.Exec, f.address(a)}, {r.router.Exec, f.address(b)},
		} {
			eventually(t, time.Minute, func() error { return way.from.reaches(t, way.to) })
		}
		if err := native(t, a, b, f.address); err != nil {
			t.Error(err)
		}
		out, err := isthmus(t.Context(), a.host, "status")
		lacksIPv4Routes := f.family == "-4" && strings.Contains(out, "has no routes to containers")
		if err != nil || lacksIPv4Routes {
			t.Errorf("status: %v\n%s", err, out)
		}
	}

	a, b := create("l3s")
	meet(a, b)
	r.remove(t)
	r.awaitRoutes(t, 0)
	a, b = create("l3")
	meet(a, b)
	r.moveBehindRouter(t)
	meet(a, b)
	a.must(t, "box", "tcp", f.address(b), "--size", "1000000")
	if out := must(a.host.Exec(t.Context(), "ip", f.family, "route", "show", "proto", "105")); !strings.Contains(out, " via "+f.at.Addr().String()+" ") {
		t.Errorf("host2 is not reached by way of the router: %s", out)
	}

	// The route to a released block is withdrawn.
	removeBoxes(t, b)
	r.removeNetwork(t, "l3", b.host)
	r.awaitRoutes(t, 1)
	if err := execFunc(r.machine.Exec).reaches(t, f.address(a)); err != nil {
		t.Error(fmt.Errorf("after another host removed the network: %w", err))
	}
}

// TestMachineClock checks that clock jumps neither disturb traffic nor cause problem reports. It needs an emulated
// machine, whose clock it can set.
func TestMachineClock(t *testing.T) {
	if vendor, _ := os.ReadFile("/sys/class/dmi/id/sys_vendor"); !strings.HasPrefix(string(vendor), "QEMU") {
		t.Fatalf("this sets the machine's clock, and the machine is by %q: run it by lab machine", vendor)
	}
	s := newSite(t, lab.Config{Hosts: 2})
	s.createNetwork(t, "app", []string{"--subnet", "10.64.0.0/24"})
	boxes := s.oneOnEach(t, "app")
	for _, jump := range []time.Duration{time.Hour, -3 * time.Hour, 400 * 24 * time.Hour} {
		t.Run(jump.String(), func(t *testing.T) {
			started := time.Now()
			set := func(at time.Time) {
				now := unix.NsecToTimeval(at.UnixNano())
				if err := unix.Settimeofday(&now); err != nil {
					t.Fatal(err)
				}
			}
			set(started.Add(jump))
			defer func() { set(started.Round(0).Add(time.Since(started))) }() // time.Since uses the monotonic clock
			late := run(t, s.Host(2), "late", "app")
			for _, to := range []*box{boxes[1], late} {
				eventually(t, 30*time.Second, func() error { return execFunc(boxes[0].exec).reaches(t, to.ip4) })
			}
			removeBoxes(t, late)
			eventually(t, time.Minute, func() error {
				for _, h := range s.Hosts() {
					if out, err := isthmus(t.Context(), h, "status"); err != nil || !strings.Contains(out, "All is well.") {
						return fmt.Errorf("%s: %v\n%s", h.Name, err, out)
					}
				}
				return nil
			})
		})
	}
}

// TestMachineLANFaults tests the faults that need kernel support for VLANs and ipvlan: the life cycle of VLAN
// interfaces that isthmus creates, and conflicting uses of one parent.
func TestMachineLANFaults(t *testing.T) {
	l := newLAN(t, 0, 0)
	before := snapshots(t, l.site)
	t.Run("vlan", l.vlanDevice)
	t.Run("ipvlan", l.ipvlanParent)
	t.Run("nothing-left", func(t *testing.T) { nothingLeft(t, l.site, before) })
}

// devices returns the interfaces of a host that have the given name.
func devices(t *testing.T, h *lab.Host, name string) string {
	t.Helper()
	return lab.Must(t)(h.Exec(t.Context(), "sh", "-c", "ip -br link | awk '{print $1}' | grep '^"+name+"@' || true"))
}

// vlanDevice checks that a VLAN interface created by isthmus is restored, together with the running containers, after
// deletion and after a reboot, and that it is removed with its last network. An interface that the user created must
// stay.
func (l *lan) vlanDevice(t *testing.T) {
	const subnet, users = "10.98.50.0/24", "10.98.60.0/24"
	one := l.Host(1)
	l.createNetwork(t, "tagged", []string{"--subnet", subnet, "-o", "mode=macvlan", "-o", "parent=eth0.50"})
	boxes := l.boxes(t, "tagged", "A", "C")
	a, c := boxes["A"], boxes["C"]
	docker(t, one, "update", "--restart", "always", a.name)
	works := func() error {
		if err := a.inspect(t.Context()); err != nil || a.ip4 == "" {
			return fmt.Errorf("%s is not up: %v", a.name, err)
		}
		return execFunc(c.exec).reaches(t, a.ip4)
	}
	eventually(t, repairTime, works)
	lab.Must(t)(one.Exec(t.Context(), "ip", "link", "del", "eth0.50"))
	took := eventually(t, repairTime, works)
	t.Logf("eth0.50 deleted: works again after %s", took.Round(10*time.Millisecond))
	started := time.Now()
	if err := one.Reboot(t.Context()); err != nil {
		t.Fatal(err)
	}
	t.Logf("the engine answers %s after the reboot began", time.Since(started).Round(10*time.Millisecond))
	took = eventually(t, repairTime, works)
	t.Logf("rebooted: works again %s after that", took.Round(10*time.Millisecond))

	lab.Must(t)(one.Exec(t.Context(), "sh", "-ec", "ip link add link eth0 name eth0.60 type vlan id 60; ip link set eth0.60 up"))
	l.createNetwork(t, "users", []string{"--subnet", users, "-o", "mode=macvlan", "-o", "parent=eth0.60"}, one)
	l.removeNetwork(t, "users", one)
	forget(t, users, one)
	l.drop(t, "tagged", boxes, subnet)
	for _, h := range l.Hosts() {
		eventually(t, repairTime, func() error {
			if left := devices(t, h, "eth0.50"); left != "" {
				return fmt.Errorf("%s still has %s after its last network", h.Name, left)
			}
			return nil
		})
	}
	if devices(t, one, "eth0.60") == "" {
		t.Error("eth0.60, which the user made, is gone with the network on it")
	}
	lab.Must(t)(one.Exec(t.Context(), "ip", "link", "del", "eth0.60"))
}

// ipvlanParent checks that a parent supports only one ipvlan mode at a time, and that host_access works with ipvlan.
func (l *lan) ipvlanParent(t *testing.T) {
	const subnet = "10.98.70.0/24"
	one := l.Host(1)
	l.createNetwork(t, "slaves", []string{"--subnet", lanSubnet4, "--gateway", router4, "--ip-range", "10.99.0.128/26",
		"-o", "mode=ipvlan", "-o", "parent=eth0", "-o", "host_access=on"})
	boxes := l.boxes(t, "slaves", "A", "C")
	defer l.drop(t, "slaves", boxes, lanSubnet4)
	a, c := boxes["A"], boxes["C"]
	for _, options := range [][]string{{"mode=ipvlan", "ipvlan_mode=l3"}, {"mode=ipvlan", "ipvlan_flag=private"}, {"mode=macvlan"}} {
		args := []string{"--subnet", subnet, "-o", "parent=eth0"}
		for _, o := range options {
			args = append(args, "-o", o)
		}
		_, err := createNetwork(t.Context(), one, "other", args...)
		if err == nil || !strings.Contains(err.Error(), lanSubnet4) || !regexp.MustCompile("parent eth0 is in use (for|with) ipvlan").MatchString(err.Error()) {
			t.Errorf("%v beside ipvlan l2: %v, want it refused with the network's name", options, err)
		}
		one.Docker(t.Context(), "network", "rm", "other")
	}
	if _, err := start(t.Context(), one, "mac", "slaves", "--mac-address", "02:62:00:00:00:01"); err == nil || !strings.Contains(err.Error(), "--mac-address") {
		t.Errorf("--mac-address in ipvlan: %v, want it refused", err)
	}
	one.Docker(t.Context(), "rm", "-f", "mac")
	for what, try := range map[string]struct {
		from execFunc
		to   []string
	}{
		"host to its own container":     {one.Exec, []string{a.ip4}},
		"container to its own host":     {a.exec, []string{one.IP().String(), c.ip4, machine4}},
		"host to a container elsewhere": {one.Exec, []string{c.ip4}},
		"machine":                       {l.machine.Exec, []string{a.ip4, c.ip4, one.IP().String()}},
	} {
		eventually(t, repairTime, func() error {
			if err := try.from.reaches(t, try.to...); err != nil {
				return fmt.Errorf("%s: %w", what, err)
			}
			return nil
		})
	}
}

// TestMachineMTU repeats TestMTU for features that need a stock kernel: kernel WireGuard and ipvlan.
func TestMachineMTU(t *testing.T) {
	ipvlan := []mtuNetwork{{name: "ipvlan", options: "-o mode=ipvlan -o parent=eth0", minIPv6MTU: 1280, lan: true}}
	transfer(t, lab.Config{Hosts: 2}, slices.Concat(encryptedNetworks, ipvlan), usualMTUSetups)
}
