//go:build kernel

package linux_test

import (
	"context"
	"errors"
	"fmt"
	"net/netip"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"testing"

	"github.com/isthmus-net/isthmus/driver/kernel"
	"github.com/isthmus-net/isthmus/internal/cluster"
)

// A fenced interface is disconnected from the network. Reconnect restores it, including its IPv4 and IPv6 addresses.
func TestLinuxFence(t *testing.T) {
	t.Parallel()
	ctx := context.Background()
	s, box, other := newSpace(t), newSpace(t), newSpace(t)
	k := s.open()
	apply(t, k, networks("192.0.2.1", "192.0.2.9"))
	h := interfaceOf(kernel.Macvlan, box)
	if err := k.CreateInterface(ctx, h); err != nil {
		t.Fatal(err)
	}
	s.sh("ip link set is-c1 netns %s", box.path())
	if changed, err := k.Fence(ctx, h); changed || err != nil {
		t.Errorf("fenced an interface that Docker is configuring: %v, %v", changed, err)
	}
	box.sh("ip link set is-c1 name eth0; ip addr add 10.0.0.31/24 dev eth0; ip addr add fd02::31/64 nodad dev eth0; ip link set eth0 up")
	neighbor := kernel.Interface{Link: kernel.Link{Name: "is-c2", Kind: kernel.Macvlan, MAC: mac(0x32), MTU: 1420, Parent: "is-v1"}}
	if err := k.CreateInterface(ctx, neighbor); err != nil {
		t.Fatal(err)
	}
	s.sh("ip link set is-c2 netns %s", other.path())
	other.sh("ip addr add 10.0.0.32/24 dev is-c2; ip addr add fd02::32/64 nodad dev is-c2; ip link set is-c2 up")
	reach := func() {
		t.Helper()
		// The kernel adds the routes for an interface's IPv6 addresses after the interface comes up (addrconf_dad_work).
		await(t, "a ping reply", func() error {
			_, err := other.try("ping -c1 -W1 10.0.0.31 && ping -c1 -W1 fd02::31")
			return err
		})
	}
	reach()
	for _, keeps := range []bool{true, false} {
		if changed, err := k.Fence(ctx, h); !changed || err != nil {
			t.Fatalf("fence: %v, %v", changed, err)
		}
		if changed, err := k.Fence(ctx, h); changed || err != nil {
			t.Errorf("second fence: %v, %v", changed, err)
		}
		contains(t, box.sh("ip link show eth0"), "state DOWN")
		interfaces, err := k.SandboxInterfaces(ctx, sandboxes(t, box))
		if err != nil || len(interfaces) != 1 || !interfaces[0].Fenced || len(interfaces[0].Addrs) != 2 {
			t.Errorf("interfaces %+v, %v", interfaces, err)
		}
		box.sh("ip link set eth0 up") // as a process in the container might
		if changed, err := k.Fence(ctx, h); !changed || err != nil {
			t.Errorf("fence after the interface came up: %v, %v", changed, err)
		}
		if !keeps { // simulates a sandbox in which keep_addr_on_down cannot be set
			box.sh("ip addr flush dev eth0 scope global")
		}
		if changed, err := k.Reconnect(ctx, h); !changed || err != nil {
			t.Fatalf("reconnect: %v, %v", changed, err)
		}
		reach()
		if out := box.sh("ip link show eth0"); strings.Contains(out, "alias") {
			t.Errorf("still marked: %s", out)
		}
	}
	box.sh("ip link set eth0 down")
	if changed, err := k.Reconnect(ctx, h); changed || err != nil {
		t.Errorf("brought up an interface that was not fenced: %v, %v", changed, err)
	}
	h.Link.MAC = mac(0x77)
	if changed, err := k.Fence(ctx, h); changed || err != nil {
		t.Errorf("fence of a missing interface: %v, %v", changed, err)
	}
	if _, err := k.Fence(ctx, kernel.Interface{Link: h.Link, Sandbox: "/nowhere"}); !errors.Is(err, kernel.ErrNoSandbox) {
		t.Errorf("in no sandbox: %v", err)
	}
	h.Link.Down = true
	if made, err := k.RestoreInterface(ctx, h); made || err != nil {
		t.Errorf("created an interface that must be down: %v, %v", made, err)
	}
}

// IPv6 works after Reconnect even if the interface went down immediately after it came up. The fault depends on a race in
// the kernel, so the test needs many rounds. The container's own addresses keep their order and their properties.
func TestLinuxReconnectAfterFlap(t *testing.T) {
	t.Parallel()
	s, box := newSpace(t), newSpace(t)
	k := s.open()
	apply(t, k, networks("192.0.2.1", "192.0.2.9"))

	h := interfaceOf(kernel.Macvlan, box)
	if err := k.CreateInterface(t.Context(), h); err != nil {
		t.Fatal(err)
	}

	moveToSandbox(s, box, "is-c1", "eth0", "10.0.0.31/24", "fd02::31/64")
	box.sh(`ip addr add fd09::1/64 dev eth0 nodad noprefixroute preferred_lft 0
		ip addr add fd0a::1/64 dev eth0 nodad metric 77
		ip addr add fd0b::1 peer fd0b::2 dev eth0 nodad`)

	awaitAddrs := func() string {
		t.Helper()
		await(t, "the local routes", func() error {
			_, err := box.try(`test "$(ip -6 route show table local | grep -c '^local fd0')" = 4`)
			return err
		})

		return box.sh("ip -6 -o addr show eth0 scope global")
	}

	before := awaitAddrs()

	for range fullOrShort(50, 3) {
		if changed, err := k.Fence(t.Context(), h); !changed || err != nil {
			t.Fatalf("fence: %v, %v", changed, err)
		}

		box.sh("(echo link set eth0 up; echo link set eth0 down) | ip -batch -")

		if changed, err := k.Reconnect(t.Context(), h); !changed || err != nil {
			t.Fatalf("reconnect: %v, %v", changed, err)
		}

		if after := awaitAddrs(); after != before {
			t.Fatalf("the addresses are\n%s\nbut were\n%s", after, before)
		}
	}
}

// A fenced interface on a parent answers nothing, not even ARP and ND. Reconnect restores it, including its routes. The
// interface is identified by its MAC address, or by its alias if it shares the parent's address.
func TestLinuxFenceOnLAN(t *testing.T) {
	t.Parallel()
	for _, link := range []kernel.Link{
		{Kind: kernel.Macvlan, MAC: mac(0x31)},
		{Kind: kernel.Macvlan, Mode: "passthru"},
		{Kind: kernel.IPvlan},
	} {
		t.Run(string(link.Kind)+link.Mode, func(t *testing.T) {
			t.Parallel()
			ctx := context.Background()
			s, box, lan := newSpace(t), newSpace(t), newSpace(t)
			s.sh("ip link add eth0 type veth peer name port netns %s; ip link set eth0 up", lan.path())
			lan.sh("ip addr add 10.0.0.1/24 dev port; ip addr add fd02::1/64 dev port nodad; ip link set port up")
			k := s.open()
			if !supportsKind(t, k, link.Kind) {
				return
			}
			link.Name, link.Parent, link.MTU = "is-e0123456789", "eth0", 1500
			h := kernel.Interface{
				Link: link, Sandbox: box.path(), Addrs: []netip.Prefix{prefix("10.0.0.31/24"), prefix("fd02::31/64")},
				Routes: []kernel.SandboxRoute{{Dst: prefix("0.0.0.0/0"), Via: addr("10.0.0.1")}, {Dst: prefix("::/0"), Via: addr("fd02::1")}},
			}
			if err := k.CreateInterface(ctx, h); err != nil {
				t.Fatal(err)
			}
			moveToSandbox(s, box, link.Name, "eth0", "10.0.0.31/24", "fd02::31/64")
			box.sh("ip route add default via 10.0.0.1; ip -6 route add default via fd02::1")
			routes := func() string { return box.sh("ip route; ip -6 route show default") }
			before := routes()
			for range fullOrShort(2, 1) {
				await(t, "a ping reply", func() error {
					_, err := lan.try("ping -c1 -W1 10.0.0.31; ping -c1 -W1 fd02::31")
					return err
				})
				if changed, err := k.Fence(ctx, h); !changed || err != nil {
					t.Fatalf("fence: %v, %v", changed, err)
				}
				lan.sh("ip neigh flush dev port; ip -6 neigh flush dev port")
				for _, ip := range []string{"10.0.0.31", "fd02::31"} {
					if out, err := lan.try("ping -c1 -W1 " + ip); err == nil {
						t.Errorf("a fenced interface replied: %s", out)
					}
					if out := lan.sh("ip neigh show %s dev port", ip); strings.Contains(out, "lladdr") || out == "" {
						t.Errorf("asked for %s: %q", ip, out)
					}
				}
				interfaces, err := k.SandboxInterfaces(ctx, sandboxes(t, box))
				if err != nil || len(interfaces) != 1 || !interfaces[0].Fenced || (interfaces[0].Link == link.Name) != link.MAC.IsZero() {
					t.Errorf("interfaces %+v, %v", interfaces, err)
				}
				if name, err := k.InterfaceName(ctx, h); name != "eth0" || err != nil {
					t.Errorf("observed %q, %v", name, err)
				}
				if changed, err := k.Reconnect(ctx, h); !changed || err != nil {
					t.Fatalf("reconnect: %v, %v", changed, err)
				}
				if after := routes(); after != before {
					t.Errorf("routes\n%s\nwere\n%s", after, before)
				}
				if out := box.sh("ip link show eth0"); strings.Contains(out, "cut off") || strings.Contains(out, "alias "+link.Name) != link.MAC.IsZero() {
					t.Errorf("marked: %s", out)
				}
			}
			// An interface that was fenced while it was being restored is not completed.
			box.sh("ip link set eth0 down; ip link set eth0 group %d", kernel.Group+1)
			h.Link.Down = true
			if made, err := k.RestoreInterface(ctx, h); made || err != nil || strings.Contains(box.sh("ip link show eth0"), ",UP") {
				t.Errorf("completed an interface that must be down: %v, %v", made, err)
			}
		})
	}
}

// sandboxes returns a directory that contains only the given sandbox.
func sandboxes(t *testing.T, box *space) string {
	t.Helper()
	dir := t.TempDir()
	if err := os.Symlink(box.path(), filepath.Join(dir, "box")); err != nil {
		t.Fatal(err)
	}
	return dir
}

// linkMode is an interface on a parent, with the text that "ip -d link" is expected to show for it.
type linkMode struct {
	link  kernel.Link
	shows []string
}

// modes returns one interface for each mode and flag of a kind.
func modes(kind kernel.Kind) (out []linkMode) {
	if kind == kernel.IPvlan {
		for _, mode := range []string{"", "l2 bridge", "l3", "l3s", "private", "vepa", "l3 private", "l3 vepa", "l3s private", "l3s vepa"} {
			l := kernel.Link{Name: "is-p1", Kind: kind, Parent: "eth0", MTU: 1500}
			for word := range strings.FieldsSeq(mode) {
				if strings.HasPrefix(word, "l") {
					l.Mode = word
				} else {
					l.Flag = word
				}
			}
			out = append(out, linkMode{l, []string{fmt.Sprintf("ipvlan  mode %s %s", orDefault(l.Mode, "l2"), orDefault(l.Flag, "bridge"))}})
		}
		return out
	}
	l := kernel.Link{Name: "is-p1", Kind: kind, Parent: "eth0", MTU: 1400, MAC: mac(0x71)}
	for _, mode := range []string{"", "bridge", "private", "vepa", "source", "passthru"} {
		l := l
		l.Mode = mode
		shows := []string{"macvlan mode " + orDefault(mode, "bridge")}
		switch mode {
		case "passthru":
			l.MAC = cluster.MAC{}
		case "source":
			l.Sources = kernel.JoinMACs([]cluster.MAC{mac(3), mac(1), mac(2)})
			shows = append(shows, "02:00:00:00:00:01", "02:00:00:00:00:02", "02:00:00:00:00:03")
		case "vepa":
			l.BCQueue = 77
			shows = append(shows, "bcqueuelen 77")
		}
		out = append(out, linkMode{l, shows})
	}
	return out
}

func orDefault(word, otherwise string) string {
	if word == "" {
		return otherwise
	}
	return word
}

// Container interfaces on a third-party parent work in every mode, both when Docker moves them and when they are
// restored after the parent was deleted.
func TestLinuxMacvlansInSandboxes(t *testing.T) {
	t.Parallel()
	for _, kind := range []kernel.Kind{kernel.Macvlan, kernel.IPvlan} {
		t.Run(string(kind), func(t *testing.T) {
			s := newSpace(t)
			s.parent()
			if !supportsKind(t, s.open(), kind) {
				return
			}
			all := modes(kind)
			t.Run("each mode", func(t *testing.T) { inEachMode(t, all) })
			for _, c := range all {
				switch c.link.Mode + c.link.Flag { // only these modes behave differently enough to need the full test
				case "", "source", "passthru", "l3sprivate":
					t.Run("life "+c.link.Mode+c.link.Flag, func(t *testing.T) { testLifecycle(t, c) })
				}
			}
		})
	}
}

// child returns the expected kernel.Child for c in the given sandbox.
func (c linkMode) child(sandbox string) kernel.Child {
	return kernel.Child{
		Name: "eth0", Kind: c.link.Kind, Mode: orDefault(c.link.Mode, defaultMode[c.link.Kind]), Flag: orDefault(c.link.Flag, defaultFlag[c.link.Kind]),
		Ours: true, Sandbox: sandbox,
	}
}

// inEachMode creates an interface in each mode, moves it into a sandbox, and restores it there.
func inEachMode(t *testing.T, all []linkMode) {
	ctx := context.Background()
	s, box := newSpace(t), newSpace(t)
	s.parent()
	k := s.openAt(box)
	for _, c := range all {
		h := kernel.Interface{Link: c.link, Sandbox: box.path(), Name: "eth0"}
		h.Link.Name = "is-q0123456789"
		if err := k.CreateInterface(ctx, h); err != nil {
			t.Fatal(err)
		}
		contains(t, s.sh("ip -d link show %[1]s; ip link set %[1]s netns %[2]s name eth0", h.Link.Name, box.path()), c.shows...)
		if made, err := k.RestoreInterface(ctx, h); made || err != nil {
			t.Fatalf("%s: restored what is there: %t, %v", c.link, made, err)
		}
		const showAndDelete = "ip -d link show eth0; ip link del eth0"
		contains(t, box.sh(showAndDelete), c.shows...)
		if made, err := k.RestoreInterface(ctx, h); !made || err != nil {
			t.Fatalf("%s: restored %t, %v", c.link, made, err)
		}
		if got := device(t, k, "eth0").Children; len(got) != 1 || got[0] != c.child(got[0].Sandbox) {
			t.Errorf("%s: children %+v", c.link, got)
		}
		contains(t, box.sh(showAndDelete), c.shows...)
	}
}

// testLifecycle subjects an interface to everything that Docker, users and failures can do to it.
func testLifecycle(t *testing.T, c linkMode) {
	ctx := context.Background()
	s, box := newSpace(t), newSpace(t)
	s.parent()
	k := s.openAt(box)
	h := kernel.Interface{Link: c.link, Sandbox: box.path(), Name: "eth0", Addrs: []netip.Prefix{prefix("192.0.2.77/24"), prefix("fd02::77/64")}, Routes: []kernel.SandboxRoute{{Dst: prefix("0.0.0.0/0")}}}
	h.Link.Name = "is-q0123456789"
	observed := func(want string) {
		t.Helper()
		if name, err := k.InterfaceName(ctx, h); name != want || err != nil {
			t.Errorf("observed %q, %v, want %q", name, err, want)
		}
	}
	expectInterfaces := func(want int) {
		t.Helper()
		interfaces, err := k.SandboxInterfaces(ctx)
		if err != nil || len(interfaces) != want {
			t.Fatalf("interfaces %v, %v", interfaces, err)
		}
		if want == 0 {
			return
		}
		x := interfaces[0]
		knownByName := x.Link == h.Link.Name && h.Link.MAC.IsZero()
		knownByMAC := x.Link == "" && x.MAC == h.Link.MAC
		known := knownByName || knownByMAC
		if !known || x.Kind != c.link.Kind || x.LowerLink != "eth0" || x.Name != "eth0" || !slices.Contains(x.Addrs, prefix("192.0.2.77/24")) {
			t.Errorf("interface %+v", x)
		}
	}
	for range 2 { // the second call replaces the existing interface
		if err := k.CreateInterface(ctx, h); err != nil {
			t.Fatal(err)
		}
	}
	contains(t, s.sh("ip -d link show %s", h.Link.Name), c.shows...)
	observed("")
	s.sh("ip link set %s netns %s", h.Link.Name, box.path())
	observed("")
	box.sh("ip link set %s name eth0", h.Link.Name)
	observed("eth0") // it has no addresses yet
	if made, err := k.RestoreInterface(ctx, h); made || err != nil {
		t.Errorf("restored what Docker is configuring: %t, %v", made, err)
	}
	box.sh("ip addr add 192.0.2.77/24 dev eth0; ip link set eth0 up")
	expectInterfaces(1)
	if got := device(t, k, "eth0").Children; len(got) != 1 || got[0] != c.child(got[0].Sandbox) {
		t.Errorf("children %+v", got)
	}

	// A new source list and a new MTU are applied inside the sandbox.
	h.Link.MTU = 1300
	if c.link.Mode == "source" {
		h.Link.Sources = mac(9).String()
	}
	restore := func(want bool) {
		t.Helper()
		if made, err := k.RestoreInterface(ctx, h); made != want || err != nil {
			t.Fatalf("restored: %t, %v", made, err)
		}
	}
	restore(false)
	contains(t, box.sh("ip -d link show eth0"), "mtu 1300")
	h.Link.MTU = 1350
	restore(false)
	out := box.sh("ip -d link show eth0")
	contains(t, out, "mtu 1350")
	if c.link.Mode == "source" {
		contains(t, out, mac(9).String())
		if strings.Contains(out, mac(1).String()) {
			t.Errorf("an old source stays: %s", out)
		}
	}

	// The parent is unplugged and replaced.
	s.sh("ip link del eth0")
	expectInterfaces(0)
	if made, err := k.RestoreInterface(ctx, h); made || err == nil || !strings.Contains(err.Error(), "find parent eth0") {
		t.Errorf("restored without a parent: %t, %v", made, err)
	}
	s.parent()
	box.sh("echo 1 > /proc/sys/net/ipv6/conf/all/disable_ipv6")
	restore(true)
	restore(false)
	out = box.sh("ip -d link show eth0; ip addr show eth0; ip route show default")
	contains(t, out, append(c.shows[:1:1], "mtu 1350", "inet 192.0.2.77/24", "inet6 fd02::77/64", ",UP", "default dev eth0 scope link")...)
	observed("eth0")
	expectInterfaces(1)

	// The interface is still recognized after it is renamed inside the container.
	box.sh("ip link set eth0 down; ip link set eth0 name net7; ip link set eth0 up 2>/dev/null || ip link set net7 up")
	observed("net7")
	restore(false)

	// Simulate a plugin that was killed partway, before and after it set the alias.
	for _, undo := range []string{"ip link set net7 alias ''; ip link set net7 name " + h.Link.Name, "true"} {
		box.sh("ip link set net7 down; %s; ip link set $(ip -br link | sed -n 's/^\\(is-q[0-9]*\\|net7\\).*/\\1/p' | cut -d@ -f1) group %d", undo, kernel.Group+1)
		h.Name = "net7"
		restore(true)
		observed("net7")
	}
}

var (
	defaultMode = map[kernel.Kind]string{kernel.Macvlan: "bridge", kernel.IPvlan: "l2"}
	defaultFlag = map[kernel.Kind]string{kernel.IPvlan: "bridge"}
)
