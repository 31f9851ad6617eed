//go:build kernel

package linux_test

import (
	"context"
	"fmt"
	"maps"
	"net/netip"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"testing"

	"github.com/sirupsen/logrus"

	"github.com/isthmus-net/isthmus/driver/kernel"
	"github.com/isthmus-net/isthmus/driver/kernel/kerneltest"
	"github.com/isthmus-net/isthmus/driver/kernel/linux"
)

// Every mode can be created, read back, and changed to other modes.
func TestLinuxModes(t *testing.T) {
	t.Parallel()
	for _, kind := range []kernel.Kind{kernel.Macvlan, kernel.IPvlan} {
		t.Run(string(kind), func(t *testing.T) {
			s := newSpace(t)
			s.parent()
			k := s.open()
			if !supportsKind(t, k, kind) {
				return
			}
			all := modes(kind)
			for i, from := range all {
				next := []linkMode{all[(i+1)%len(all)], all[(i+len(all)-2)%len(all)]}
				for _, to := range fullOrShort(next, next[:1]) {
					apply(t, k, stateOf(from.link))
					contains(t, s.sh("ip -d link show is-p1"), append(from.shows, "addrgenmode none", ",UP")...)
					index := device(t, k, "is-p1").Index
					ops := apply(t, k, stateOf(to.link))
					contains(t, s.sh("ip -d link show is-p1"), to.shows...)
					inPlace := device(t, k, "is-p1").Index == index
					if fixed := (from.link.Mode == "passthru") != (to.link.Mode == "passthru"); inPlace == fixed {
						t.Errorf("from %s to %s in place: %t, by\n%s", from.link, to.link, inPlace, text(ops))
					}
				}
			}
			if got := s.sh("cat /proc/sys/net/ipv6/conf/is-p1/accept_ra"); got != "0\n" {
				t.Errorf("takes router advertisements: %s", got)
			}
			apply(t, k, stateOf())
		})
	}
}

// TestLinuxVLAN tests a nested VLAN that carries an interface of the host and one of a container.
func TestLinuxVLAN(t *testing.T) {
	t.Parallel()
	ctx := context.Background()
	s, box := newSpace(t), newSpace(t)
	s.parent()
	k := s.open()
	if !supportsKind(t, k, kernel.VLAN) {
		return
	}
	want := stateOf(with(kerneltest.OuterVLAN, func(l *kernel.Link) { l.Proto = "802.1ad" }), kerneltest.InnerVLAN, kerneltest.HostLink, kerneltest.HostAddr, kerneltest.HostRoute, kerneltest.Block)
	apply(t, k, want)
	contains(t, s.sh("ip -d link show eth0.50"), "vlan protocol 802.1ad id 50", "group 26995", "alias isthmus", "addrgenmode none", ",UP")
	contains(t, s.sh("ip -d link show eth0.50.7"), "eth0.50.7@eth0.50", "vlan protocol 802.1Q id 7", ",UP")
	h := kernel.Interface{Link: kerneltest.ContainerLink, Sandbox: box.path(), Name: "eth0", Addrs: []netip.Prefix{prefix("10.9.0.7/24")}}
	if err := k.CreateInterface(ctx, h); err != nil {
		t.Fatal(err)
	}
	moveToSandbox(s, box, kerneltest.ContainerLink.Name, "eth0", "10.9.0.7/24")
	apply(t, k, want)
	s.sh("ping -c1 -W5 10.9.0.7")
	contains(t, s.sh("ip route get 10.9.0.7"), "dev is-h9", "src 10.9.0.1")

	// After a manual deletion, everything is recreated. RestoreInterface recreates the container interface.
	s.sh("ip link del eth0.50")
	apply(t, k, want)
	if made, err := k.RestoreInterface(ctx, h); !made || err != nil {
		t.Fatalf("restored: %t, %v", made, err)
	}
	await(t, "the container", func() error { _, err := s.try("ping -c1 -W1 10.9.0.7"); return err })

	// A VLAN cannot come up while its parent is down.
	s.sh("ip link set eth0 down")
	err := k.Do(ctx, kernel.Diff(mustDump(t, k), want, kernel.Options{}))
	if err == nil {
		t.Fatal("a VLAN is up whose parent is down")
	}
	contains(t, err.Error(), "set link eth0.50: bring interface up: parent interface eth0 is down; bring it up (ip link set eth0 up)")
	s.sh("ip link set eth0 up; ip addr replace 192.0.2.1/24 dev eth0")
	apply(t, k, want)

	// The VLAN is still recognized as ours after its parent is renamed, and by its name after it loses its alias.
	s.sh("ip link set eth0 down; ip link set eth0 name lan0; ip link set lan0 up")
	if l, ok := mustDump(t, k)[kernel.Link{Name: "eth0.50"}.Key()].(kernel.Link); !ok || l.Parent != "lan0" {
		t.Errorf("have %s", l)
	}
	box.sh("ip link show eth0")
	s.sh("ip link set lan0 down; ip link set lan0 name eth0; ip link set eth0 up; ip addr replace 192.0.2.1/24 dev eth0; ip link set eth0.50 alias ''")
	apply(t, k, want)

	// Each VLAN can have only one device, and a third-party device is left alone.
	s.sh("ip link add link eth0 name eth0.60 type vlan id 60; ip link add link eth0 name eth0.61 group %d type vlan id 62", kernel.Group)
	for name, text := range map[string]string{
		"eth0.60": "add link eth0.60: an interface with this name already exists and was not created by isthmus",
		"is-60":   "add link is-60: VLAN 60 of eth0 is in use by another interface on this host; use that interface as the parent",
	} {
		err := k.Do(ctx, []kernel.Op{{Action: kernel.Add, Object: kernel.Link{Name: name, Kind: kernel.VLAN, Parent: "eth0", VID: 60}}})
		if err == nil {
			t.Errorf("made %s", name)
			continue
		}
		contains(t, err.Error(), text)
	}
	box.sh("ip link del eth0") // A VLAN stays while an interface outside Docker's sandboxes uses it.
	apply(t, k, stateOf())
	if err := k.Do(ctx, []kernel.Op{{Action: kernel.Remove, Object: kernel.Link{Name: "eth0.60"}}}); err != nil {
		t.Error(err)
	}
	if out := s.sh("ip -br link"); strings.Contains(out, "eth0.50") || !strings.Contains(out, "eth0.60") || !strings.Contains(out, "eth0.61") {
		t.Errorf("left: %s", out)
	}
}

// A host-local network uses a dummy interface or a veth pair as its parent.
func TestLinuxIsolated(t *testing.T) {
	t.Parallel()
	s := newSpace(t)
	s.parent()
	k := s.open()
	parents := []kernel.State{stateOf(kernel.Link{Name: "is-d1", Kind: kernel.Veth, Peer: "is-e1", MTU: 1500}, kernel.Link{Name: "is-e1", Kind: kernel.Veth, Peer: "is-d1", MTU: 1500, Ownership: kernel.Adopted})}
	if supportsKind(t, k, kernel.Dummy) {
		parents = append(parents, stateOf(kernel.Link{Name: "is-d1", Kind: kernel.Dummy, MTU: 1500}))
	}
	for i, parent := range parents {
		want := maps.Clone(parent)
		want.Put(kernel.Link{Name: "is-h1", Kind: kernel.Macvlan, Parent: "is-d1", MAC: mac(0x41), MTU: 1500}, kernel.Addr{Dev: "is-h1", Prefix: prefix("10.4.0.1/32")})
		if i == 0 {
			s.sh("ip link add is-d1 group %d type veth peer name is-e1", kernel.Group+1) // simulates a plugin that was killed partway
			_ = k.Do(context.Background(), kernel.Diff(mustDump(t, k), want, kernel.Options{}))
			contains(t, s.sh("ip -d link show is-e1"), "group 26995")
		}
		apply(t, k, want)
		contains(t, s.sh("ip link show is-h1"), "is-h1@is-d1", "LOWER_UP")
		apply(t, k, stateOf())
		if out := s.sh("ip -br link"); strings.Contains(out, "is-") {
			t.Errorf("left: %s", out)
		}
	}
}

// openAt opens a Kernel whose default sandbox directory contains only box.
func (s *space) openAt(box *space) *linux.Kernel {
	s.t.Helper()
	dir := s.t.TempDir()
	if err := os.Symlink(box.path(), filepath.Join(dir, "box")); err != nil {
		s.t.Fatal(err)
	}
	log := logrus.New()
	log.SetOutput(s.t.Output())
	var k *linux.Kernel
	if err := s.in(func() (err error) { k, err = linux.Open(linux.Config{Log: log, Sandboxes: dir}); return err }); err != nil {
		s.t.Fatal(err)
	}
	s.t.Cleanup(k.Close)
	return k
}

// device returns the named interface, with its children in the host's namespace and in sandboxes.
func device(t *testing.T, k *linux.Kernel, name string) kernel.Device {
	t.Helper()
	all, err := k.Links(context.Background())
	if err != nil {
		t.Fatal(err)
	}
	sandboxed, err := k.SandboxChildren(context.Background())
	if err != nil {
		t.Fatal(err)
	}
	i := slices.IndexFunc(all, func(d kernel.Device) bool { return d.Name == name })
	if i < 0 {
		t.Fatalf("no link %s in %+v", name, all)
	}
	d := all[i]
	d.Children = append(d.Children, sandboxed[d.Index]...)
	return d
}

func TestLinuxLinks(t *testing.T) {
	t.Parallel()
	s, box := newSpace(t), newSpace(t)
	s.parent()
	k := s.openAt(box)
	s.sh(`ip link add br0 type bridge; ip link add p0 type veth peer name p1; ip link set p0 master br0 up; ip link set br0 up
		ip addr add fd00::5/64 dev eth0 nodad; ip link set sw promisc on mtu 1400
		ip link add link sw name mv0 type macvlan mode private; ip link add link sw name mv1 netns %s type macvlan mode vepa`, box.path())
	apply(t, k, stateOf(kernel.Link{Name: "is-h1", Kind: kernel.Macvlan, Parent: "sw", MTU: 1400, MAC: mac(0x41)}))

	eth0 := device(t, k, "eth0")
	eth0.Driver, eth0.Addrs = strings.TrimSpace(eth0.Driver), slices.DeleteFunc(eth0.Addrs, func(p netip.Prefix) bool { return p.Addr().IsLinkLocalUnicast() })
	if got, want := fmt.Sprintf("%+v", eth0), fmt.Sprintf("%+v", kernel.Device{
		Name: "eth0", Index: eth0.Index, Kind: kernel.Veth, MTU: 1500, MAC: mac(1), Up: true, Carrier: true, Parent: "sw", Driver: "veth",
		Addrs: []netip.Prefix{prefix("192.0.2.1/24"), prefix("fd00::5/64")},
	}); got != want {
		t.Errorf("got  %s\nwant %s", got, want)
	}
	if d := device(t, k, "sw"); d.MTU != 1400 || len(d.Children) != 3 ||
		d.Children[0] != (kernel.Child{Name: "is-h1", Kind: kernel.Macvlan, Mode: "bridge", Ours: true}) ||
		d.Children[1] != (kernel.Child{Name: "mv0", Kind: kernel.Macvlan, Mode: "private"}) ||
		d.Children[2].Name != "mv1" || d.Children[2].Mode != "vepa" || d.Children[2].Ours || filepath.Base(d.Children[2].Sandbox) != "box" {
		t.Errorf("%+v", d)
	}
	if d := device(t, k, "p0"); d.Master != "br0" || d.MasterKind != kernel.Bridge || d.Carrier || !d.Up || d.Wireless {
		t.Errorf("%+v", d)
	}
	if d := device(t, k, "lo"); !d.Loopback || !d.MAC.IsZero() || d.Kind != "device" {
		t.Errorf("%+v", d)
	}
	if d := device(t, k, "is-h1"); !d.Ours || d.Parent != "sw" || d.Kind != kernel.Macvlan {
		t.Errorf("%+v", d)
	}
	if supportsKind(t, k, kernel.VLAN) {
		apply(t, k, stateOf(kerneltest.OuterVLAN, with(kerneltest.InnerVLAN, func(l *kernel.Link) { l.Proto = "802.1ad" })))
		if d := device(t, k, "eth0.50.7"); d.VID != 7 || d.Proto != "802.1ad" || !d.Ours || d.Parent != "eth0.50" {
			t.Errorf("%+v", d)
		}
	}
	if supportsKind(t, k, kernel.IPvlan) {
		s.sh("ip link add link eth0 name iv0 netns %s type ipvlan mode l3s private", box.path())
		if d := device(t, k, "eth0"); len(d.Children) != 1 || d.Children[0].Mode != "l3s" || d.Children[0].Flag != "private" || d.Children[0].Ours {
			t.Errorf("%+v", d)
		}
	}
}

// Errors from the kernel are explained in the message.
func TestLinuxParentErrors(t *testing.T) {
	t.Parallel()
	ctx := context.Background()
	s := newSpace(t)
	s.parent()
	k := s.open()
	s.sh("ip link add br0 type bridge; ip link add p0 type veth peer name p1; ip link set p0 master br0; ip link add link sw name mv0 type macvlan mode bridge")
	refused := func(l kernel.Link, parts ...string) {
		t.Helper()
		for what, err := range map[string]error{
			"add": k.Do(ctx, []kernel.Op{{Action: kernel.Add, Object: l}}), "make": k.CreateInterface(ctx, kernel.Interface{Link: l}),
		} {
			if err == nil {
				t.Errorf("%s %s", what, l)
				continue
			}
			contains(t, err.Error(), parts...)
		}
	}
	refused(kernel.Link{Name: "is-1", Kind: kernel.Macvlan, Parent: "p0"}, "p0 is busy: it is a port of a bridge or bond")
	refused(kernel.Link{Name: "is-1", Kind: kernel.Macvlan, Parent: "lo"}, "cannot create a macvlan interface on lo: the parent is not an Ethernet interface")
	refused(kernel.Link{Name: "is-1", Kind: kernel.Macvlan, Parent: "sw", Mode: "passthru"}, "cannot create a macvlan interface on sw", "passthru")
	refused(kernel.Link{Name: "is-1", Kind: kernel.Macvlan, Parent: "gone"}, "find parent gone")
	refused(kernel.Link{Name: "is-1", Kind: kernel.Macvlan, Parent: "sw", Mode: "odd"}, `unknown macvlan mode "odd"`)
	refused(kernel.Link{Name: "is-1", Kind: kernel.Macvlan, Parent: "eth0", Mode: "source", Sources: "02:00:00:00:00:01,odd"}, `parse source "odd"`)
	refused(kernel.Link{Name: "is-1", Kind: kernel.Macvlan, Parent: "eth0", Mode: "passthru", MAC: mac(1)}, "shares the MAC address of its parent")
	if supportsKind(t, k, kernel.IPvlan) {
		refused(kernel.Link{Name: "is-1", Kind: kernel.IPvlan, Parent: "sw"}, "sw is busy")
		refused(kernel.Link{Name: "is-1", Kind: kernel.IPvlan, Parent: "eth0", MAC: mac(1)}, "always uses the MAC address of its parent")
		refused(kernel.Link{Name: "is-1", Kind: kernel.IPvlan, Parent: "eth0", Mode: "bridge"}, `unknown ipvlan mode "bridge"`)
	}
	if out := s.sh("ip -br link"); strings.Contains(out, "is-1") {
		t.Errorf("left: %s", out)
	}
}

// The host's addresses and routes are restored after any manual change, and third-party ones are preserved.
func TestLinuxHostAccess(t *testing.T) {
	t.Parallel()
	kinds := []kernel.Kind{kernel.Macvlan, kernel.IPvlan}
	for _, kind := range kinds {
		t.Run(string(kind), func(t *testing.T) {
			s := newSpace(t)
			s.parent()
			s.sh("ip addr add 192.0.2.50/24 dev sw; ip route add 10.50.0.0/24 dev eth0; ip route add 10.51.0.0/24 dev eth0 proto %d", kernel.Protocol)
			before := s.sh("{ ip -4 route; ip -6 route; ip -br addr show dev eth0; } | sort")
			k := s.open()
			if !supportsKind(t, k, kind) {
				return
			}
			own := kernel.Link{Name: "is-h1", Kind: kind, Parent: "eth0", MTU: 1500}
			want := stateOf(own,
				kernel.Addr{Dev: "is-h1", Prefix: prefix("10.9.0.1/32")}, kernel.Addr{Dev: "is-h1", Prefix: prefix("fd09::1/128")}, kernel.Addr{Dev: "is-h1", Prefix: prefix("10.9.1.1/24")},
				kernel.Route{Dst: prefix("10.9.0.7/32"), Dev: "is-h1", Src: addr("10.9.0.1")}, kernel.Route{Dst: prefix("fd09::7/128"), Dev: "is-h1", Src: addr("fd09::1")},
				kernel.Route{Dst: prefix("10.9.0.8/32"), Dev: "is-h1"}, kerneltest.Block)
			apply(t, k, want)
			out := s.sh("ip route show proto %[1]d; ip -6 route show proto %[1]d; ip addr show is-h1", kernel.Protocol)
			contains(t, out, "10.9.0.7 dev is-h1 scope link src 10.9.0.1 metric 26995", "10.8.0.0/28 via 192.0.2.9 dev eth0 metric 26995", "fd09::7 dev is-h1", "inet6 fd09::1/128 scope global", "noprefixroute")
			if strings.Contains(s.sh("ip route"), "10.9.1.0/24") {
				t.Error("an address brought a route along")
			}
			if err := k.Do(context.Background(), kernel.Diff(nil, want, kernel.Options{})); err != nil {
				t.Errorf("the same again: %v", err)
			}
			for _, command := range []string{
				"ip addr del 10.9.0.1/32 dev is-h1",
				"ip addr del fd09::1/128 dev is-h1",
				"ip addr add 10.9.0.99/32 dev is-h1",
				"ip route del 10.9.0.7/32 metric 26995",
				"ip -6 route del fd09::7/128",
				"ip route flush proto 105",
				"ip route replace 10.8.0.0/28 via 192.0.2.77 dev eth0 proto 105 metric 26995",
				"ip route add 10.9.0.66/32 dev is-h1 proto 105 metric 26995",
				"ip link set is-h1 down",
				"ip link del is-h1",
				"ip link set eth0 down; ip link set eth0 up",
				"echo 1 > /proc/sys/net/ipv6/conf/is-h1/disable_ipv6",
			} {
				s.sh("%s", command)
				if ops := kernel.Diff(mustDump(t, k), want, kernel.Options{}); len(ops) == 0 {
					t.Errorf("not noticed: %s", command)
				}
				if ops := apply(t, k, want); len(ops) == 0 {
					t.Errorf("not repaired: %s", command)
				}
			}
			apply(t, k, stateOf())
			s.sh("ip route replace 10.50.0.0/24 dev eth0; ip route replace 10.51.0.0/24 dev eth0 proto %d", kernel.Protocol) // these were lost when the interface went down
			if after := s.sh("{ ip -4 route; ip -6 route; ip -br addr show dev eth0; } | sort"); after != before {
				t.Errorf("was\n%s\nis\n%s", before, after)
			}
		})
	}
}

// Watch signals changes to the interfaces passed to WatchLinks, but not to other third-party interfaces.
func TestLinuxWatchLinks(t *testing.T) {
	t.Parallel()
	s := newSpace(t)
	s.parent()
	s.sh("ip link add br9 type bridge; ip link add other type veth peer name other1; ip link add eth8 type veth peer name eth9")
	k := s.open()
	w := watch(t, s, k)
	k.WatchLinks("eth0", "lan0", "eth0.50")
	w.expectSignal("ip link set eth0 down")
	w.expectSignal("ip link set eth0 up")
	w.expectSignal("ip link set sw down") // eth0 loses its carrier
	w.expectSignal("ip link set sw up")
	w.expectSignal("ip link set eth0 mtu 1400")
	w.expectSignal("ip link set eth0 address 02:00:00:00:00:99")
	w.expectSignal("ip link set eth0 master br9")
	w.expectSignal("ip link set eth0 nomaster")
	w.expectSignal("ip link set eth0 down; ip link set eth0 name away0")
	w.expectNoSignal("ip link set away0 alias x")
	w.expectSignal("ip link set away0 name lan0")
	w.expectSignal("ip link add eth0 type bridge")
	w.expectSignal("ip link del eth0")
	w.expectNoSignal("ip link set other up; ip link set other1 up; ip link set other down")
	w.expectNoSignal("ip link set other master br9; ip link set other nomaster; ip link set other name other2; ip link set other2 name other")
	w.expectNoSignal("ip link add x0 type veth peer name x1; ip link del x0")
	w.expectSignal("ip link del lan0")
	w.expectSignal("ip link set eth8 up; ip addr add 192.0.2.3/24 dev eth8; ip link set eth9 up; ip route add 10.8.0.0/28 dev eth8 proto 105 metric 26995")
	w.expectSignal("ip route del 10.8.0.0/28 proto 105")
	k.WatchLinks()
	w.expectNoSignal("ip link add lan0 type bridge; ip link del lan0")
}

// An isthmus VXLAN device and an external VTEP find each other through a multicast group or a unicast address. The host
// itself does not answer on that network.
func TestLinuxLearningVXLAN(t *testing.T) {
	t.Parallel()
	for _, c := range []struct{ own, other, group, by string }{
		{"192.0.2.1", "192.0.2.9", "239.1.2.3", "group 239.1.2.3 dev u0"},
		{"fd00::1", "fd00::9", "ff05::1:2:3", "group ff05::1:2:3 dev u0"},
		{"192.0.2.1", "192.0.2.9", "", "remote 192.0.2.1"},
		{"fd00::1", "fd00::9", "", "remote fd00::1 local fd00::9"},
	} {
		t.Run(c.by, func(t *testing.T) {
			s, machine := newSpace(t), newSpace(t)
			bits := map[bool]int{true: 24, false: 64}[addr(c.own).Is4()]
			join(s, machine, fmt.Sprintf("%s/%d", c.own, bits), fmt.Sprintf("%s/%d", c.other, bits))
			machine.sh("ip link add vx0 type vxlan id 100 %s dstport 4789; ip addr add 10.77.0.9/24 dev vx0; ip link set vx0 up", c.by)
			groups := s.sh("ip maddr show dev u0")

			k := s.open()
			vx := kernel.Link{Name: "is-m100", Kind: kernel.VXLAN, MAC: mac(1), MTU: 1400, VNI: 100, Local: addr(c.own), Port: 4789, Learning: true}
			want := stateOf(kernel.Guard{Dev: vx.Name, Rule: kernel.DropInput}, kernel.Link{Name: "is-c", Kind: kernel.Macvlan, Parent: vx.Name, MAC: mac(2), MTU: 1400})
			if c.group != "" {
				vx.Group, vx.Parent = addr(c.group), "u0"
			} else {
				want.Put(kernel.FDB{Dev: vx.Name, Dst: addr(c.other)})
			}
			want.Put(vx)
			apply(t, k, want)
			if got := render(mustDump(t, k)); got != render(want) {
				t.Errorf("dump\n%swant\n%s", got, render(want))
			}
			// is-c represents a container interface but stays in this namespace. The host's own address on the VXLAN
			// device must be unreachable.
			s.sh("ip addr add 10.77.0.2/24 dev is-c; ip addr add 10.78.0.1/24 dev is-m100")
			s.sh("ping -c1 -W5 -M do -s %d 10.77.0.9", 1400-28)
			machine.sh("ping -c1 -W5 10.77.0.2; ip addr add 10.78.0.9/24 dev vx0")
			if out, err := machine.try("ping -c1 -W1 10.78.0.1"); err == nil {
				t.Errorf("the host itself answers: %s", out)
			}
			apply(t, k, stateOf())
			if now := s.sh("ip maddr show dev u0"); now != groups {
				t.Errorf("groups of u0 were\n%s\nand are\n%s", groups, now)
			}
			if left := s.sh("ip -br link"); strings.Contains(left, "is-") {
				t.Errorf("left: %s", left)
			}
		})
	}
}

// Bridge port flags that block frames are detected and reset.
func TestLinuxPortFlags(t *testing.T) {
	t.Parallel()
	s := newSpace(t)
	k, want := s.open(), networks("192.0.2.1", "192.0.2.9")
	apply(t, k, want)
	for _, flags := range []string{"isolated on", "flood off", "mcast_flood off", "isolated on bcast_flood off"} {
		s.sh("bridge link set dev is-v2 %s", flags)
		contains(t, render(mustDump(t, k)), "master is-b2 "+flags)
		apply(t, k, want)
		contains(t, s.sh("bridge -d link show dev is-v2"), "isolated off", " flood on", "mcast_flood on", "bcast_flood on")
	}
}
