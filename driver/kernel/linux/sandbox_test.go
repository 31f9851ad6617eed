//go:build kernel

package linux_test

import (
	"context"
	"errors"
	"fmt"
	"net/netip"
	"os"
	"os/exec"
	"path/filepath"
	"slices"
	"strings"
	"syscall"
	"testing"

	"golang.org/x/sys/unix"

	"github.com/isthmus-net/isthmus/driver/kernel"
	"github.com/isthmus-net/isthmus/driver/kernel/linux"
)

func prefix(s string) netip.Prefix { return netip.MustParsePrefix(s) }

// interfaceOf returns a container interface that is attached by macvlan or by veth.
func interfaceOf(kind kernel.Kind, box *space) kernel.Interface {
	h := kernel.Interface{
		Link: kernel.Link{Name: "is-c1", Kind: kind, MAC: mac(0x31), MTU: 1420}, Sandbox: box.path(), Name: "eth0",
		Addrs: []netip.Prefix{prefix("10.0.0.31/24"), prefix("fd02::31/64")},
		Routes: []kernel.SandboxRoute{
			{Dst: prefix("10.5.0.0/16"), Via: addr("10.0.0.1")}, {Dst: prefix("10.6.0.0/16")},
			{Dst: prefix("fd05::/64"), Via: addr("fd02::1")}, {Dst: prefix("fd06::/64")},
		},
	}
	if kind == kernel.Macvlan {
		h.Link.Parent = "is-v1"
	} else {
		h.Link.Peer = "is-h1"
		h.Host = kernel.Link{Name: "is-h1", Kind: kernel.Veth, Ownership: kernel.Adopted, MTU: 1420, Master: "is-b2", Peer: "is-c1"}
	}
	return h
}

// A sandbox is found even if the engine reports a path that exists only in the engine's mount namespace.
func TestSandboxElsewhere(t *testing.T) {
	t.Parallel()
	s, box := newSpace(t), newSpace(t)
	k := s.openAt(box)
	h := interfaceOf(kernel.Macvlan, box)
	box.sh("ip link add eth7 address %s group %d type bridge", h.Link.MAC, kernel.Group)
	for path, want := range map[string]string{"/run/docker4/netns/box": "eth7", "/run/docker4/netns/none": ""} {
		h.Sandbox = path
		name, err := k.InterfaceName(context.Background(), h)
		if name != want || errors.Is(err, kernel.ErrNoSandbox) != (want == "") {
			t.Errorf("%s: %q, %v", path, name, err)
		}
	}
}

func TestLinuxMakeAndRestore(t *testing.T) {
	t.Parallel()
	ctx := context.Background()
	for _, kind := range []kernel.Kind{kernel.Macvlan, kernel.Veth} {
		t.Run(string(kind), func(t *testing.T) {
			s, box := newSpace(t), newSpace(t)
			k := s.open()
			want := networks("192.0.2.1", "192.0.2.9")
			apply(t, k, want)
			h := interfaceOf(kind, box)
			claimed := func() kernel.State {
				all := stateOf(with(h.Link, func(l *kernel.Link) { l.Ownership = kernel.HandedOver }))
				if h.Host.Name != "" {
					all.Put(h.Host)
				}
				for _, o := range want {
					all.Put(o)
				}
				return all
			}
			for range 2 { // the second call replaces the existing interface
				if err := k.CreateInterface(ctx, h); err != nil {
					t.Fatal(err)
				}
			}
			out := s.sh("ip -d link show is-c1")
			contains(t, out, mac(0x31).String(), "mtu 1420", "state DOWN")
			if strings.Contains(out, "addrgenmode none") {
				t.Errorf("the container cannot make a link-local address: %s", out)
			}
			apply(t, k, claimed())
			if kind == kernel.Veth {
				contains(t, s.sh("ip -d link show is-h1"), "master is-b2", "addrgenmode none", "mtu 1420", ",UP")
				contains(t, s.sh("bridge fdb show dev is-h1"), mac(0x31).String()+" master is-b2 static")
			}
			if name, err := k.InterfaceName(ctx, h); name != "" || err != nil {
				t.Errorf("observed %q, %v", name, err)
			}
			s.sh("ip link set is-c1 netns %s", box.path())
			if name, err := k.InterfaceName(ctx, h); name != "" || err != nil {
				t.Errorf("observed %q before Docker renamed it, %v", name, err)
			}
			if made, err := k.RestoreInterface(ctx, h); made || err != nil {
				t.Errorf("restored what Docker is configuring: %v, %v", made, err)
			}
			box.sh("ip link set is-c1 name eth1; ip link set eth1 up; ip link add own type bridge; ip link set own address %s", mac(0x31))
			if name, err := k.InterfaceName(ctx, h); name != "eth1" || err != nil {
				t.Errorf("observed %q, %v", name, err)
			}
			apply(t, k, claimed())

			// The interface is deleted with its lower interface. Docker disables IPv6 in its sandboxes.
			box.sh("echo 1 > /proc/sys/net/ipv6/conf/all/disable_ipv6")
			s.sh("ip link del %s", h.LowerLink())
			if out := box.sh("ip -br link"); strings.Contains(out, "eth1") {
				t.Fatalf("still there: %s", out)
			}
			apply(t, k, want)
			box.sh("ip link add eth1 type bridge") // occupies the old name
			h.Name = "eth1"
			made, err := k.RestoreInterface(ctx, h)
			if !made || err != nil {
				t.Fatalf("restored: %v, %v", made, err)
			}
			checkRestored(t, box, "eth0")
			if out := s.sh("ip -br link"); strings.Contains(out, "is-c1") {
				t.Errorf("left on the host: %s", out)
			}
			apply(t, k, claimed())
			if made, err := k.RestoreInterface(ctx, h); made || err != nil {
				t.Errorf("restored twice: %v, %v", made, err)
			}

			// If the plugin was killed at any step, the next call resumes the work.
			for _, undo := range []string{
				"ip link set eth0 down; ip link set eth0 name is-c1; ip addr flush dev is-c1",
				"ip addr flush dev eth0",
				"ip link set eth0 down",
				"ip route flush dev eth0 proto boot; ip -6 route flush dev eth0 proto boot",
			} {
				box.sh("%s; ip link set $(ip -br link | sed -n 's/^\\(is-c1\\|eth0\\).*/\\1/p' | cut -d@ -f1) group %d", undo, kernel.Group+1)
				h.Name = "eth0"
				if made, err := k.RestoreInterface(ctx, h); !made || err != nil {
					t.Errorf("after %s: %v, %v", undo, made, err)
				}
				checkRestored(t, box, "eth0")
			}
			if kind == kernel.Veth { // killed before the host end got our link group
				s.sh("ip link set is-h1 group 0 nomaster down")
				box.sh("ip link set eth0 group %d", kernel.Group+1)
				if made, err := k.RestoreInterface(ctx, h); !made || err != nil {
					t.Errorf("after the host end was lost: %v, %v", made, err)
				}
				apply(t, k, claimed())
			}

			// Docker moves the interface back to the host. It is deleted once no endpoint claims it.
			box.sh("ip link set eth0 down; ip link set eth0 name is-c1; ip link set is-c1 netns %s", s.path())
			apply(t, k, claimed())
			apply(t, k, want)
			if out := s.sh("ip -br link"); strings.Contains(out, "is-c1") || strings.Contains(out, "is-h1") {
				t.Errorf("left: %s", out)
			}
		})
	}
}

func checkRestored(t *testing.T, box *space, name string) {
	t.Helper()
	out := box.sh("ip addr show %s; ip route show dev %s; ip -6 route show dev %s", name, name, name)
	contains(t, out, mac(0x31).String(), "mtu 1420", ",UP", "inet 10.0.0.31/24", "inet6 fd02::31/64",
		"10.0.0.0/24", "10.5.0.0/16 via 10.0.0.1", "10.6.0.0/16 scope link", "fd05::/64 via fd02::1", "fd06::/64")
	if strings.Contains(out, "scope global tentative") {
		t.Errorf("not usable at once: %s", out)
	}
}

// RestoreInterface works if /proc/sys is read-only for the whole process, as in a managed plugin. The test runs in a
// child process with its own mount namespace.
func TestLinuxRestoreWithReadOnlyProc(t *testing.T) {
	t.Parallel()
	const marker = "ISTHMUS_TEST_CHILD"
	if os.Getenv(marker) == "" {
		child := exec.Command("/proc/self/exe", "-test.v", "-test.run=^"+t.Name()+"$")
		child.Env = append(os.Environ(), marker+"=1")
		child.SysProcAttr = &syscall.SysProcAttr{Cloneflags: unix.CLONE_NEWNS}
		if out, err := child.CombinedOutput(); err != nil || !strings.Contains(string(out), "--- PASS: "+t.Name()) {
			t.Fatalf("%v\n%s", err, out)
		}
		return
	}
	s, box := newSpace(t), newSpace(t)
	k := s.open()
	apply(t, k, networks("192.0.2.1", "192.0.2.9"))
	box.sh("echo 1 > /proc/sys/net/ipv6/conf/all/disable_ipv6")
	const sys = "/proc/sys"
	for _, err := range []error{
		unix.Mount("", "/", "", unix.MS_REC|unix.MS_PRIVATE, ""),
		unix.Mount(sys, sys, "", unix.MS_BIND, ""),
		unix.Mount("", sys, "", unix.MS_BIND|unix.MS_REMOUNT|unix.MS_RDONLY, ""),
	} {
		if err != nil {
			t.Fatal(err)
		}
	}
	if err := os.WriteFile(sys+"/net/ipv6/conf/all/disable_ipv6", []byte("0"), 0); !errors.Is(err, unix.EROFS) {
		t.Fatalf("%s is not read-only: %v", sys, err)
	}
	made, err := k.RestoreInterface(context.Background(), interfaceOf(kernel.Macvlan, box))
	if !made || err != nil {
		t.Fatalf("restored: %v, %v", made, err)
	}
	checkRestored(t, box, "eth0")
	if err := os.WriteFile(sys+"/net/ipv6/conf/all/disable_ipv6", []byte("0"), 0); !errors.Is(err, unix.EROFS) {
		t.Errorf("RestoreInterface changed the mounts of the process: %v", err)
	}
}

// The IPv4 and IPv6 default routes of a sandbox can use different interfaces.
func TestLinuxDefaultRouteElsewhere(t *testing.T) {
	t.Parallel()
	s, box := newSpace(t), newSpace(t)
	k := s.open()
	h := kernel.Interface{Sandbox: box.path(), Link: kernel.Link{Name: "is-c1", MAC: mac(0x31)}}
	box.sh("ip link add eth0 address %s group 26995 type veth peer name eth1; ip link set eth0 up; ip link set eth1 up", h.Link.MAC)
	for _, c := range []struct {
		change    string
		four, six bool
	}{
		{"true", false, false}, // no default route
		{"ip route add 10.0.0.0/8 dev eth1; ip route add default dev eth1", true, false},
		{"ip -6 route add default dev eth0", true, false},
		{"ip route add default dev eth0 metric 9", false, false},
		{"ip -6 route replace default dev eth1", false, true},
		{"ip link set eth0 address 02:00:00:00:00:99", false, false}, // the interface is no longer found
	} {
		box.sh("%s", c.change)
		if four, six, err := k.DefaultRouteElsewhere(context.Background(), h); four != c.four || six != c.six || err != nil {
			t.Errorf("after %s: %t, %t, %v; want %t, %t", c.change, four, six, err, c.four, c.six)
		}
	}
}

func TestLinuxNoSandbox(t *testing.T) {
	t.Parallel()
	s := newSpace(t)
	k := s.open()
	file := filepath.Join(t.TempDir(), "0123456789ab")
	for _, path := range []string{file, file + "/deeper", "/dev/null", t.TempDir()} {
		h := interfaceOf(kernel.Macvlan, s)
		h.Sandbox = path
		if path == file {
			if err := os.WriteFile(file, nil, 0o600); err != nil {
				t.Fatal(err)
			}
		}
		if _, err := k.RestoreInterface(context.Background(), h); !errors.Is(err, kernel.ErrNoSandbox) {
			t.Errorf("restore in %s: %v", path, err)
		}
		if _, err := k.InterfaceName(context.Background(), h); !errors.Is(err, kernel.ErrNoSandbox) || errors.Is(err, kernel.ErrUnmounted) == (path == file+"/deeper") {
			t.Errorf("observe %s: %v", path, err)
		}
		if _, _, err := k.DefaultRouteElsewhere(context.Background(), h); !errors.Is(err, kernel.ErrNoSandbox) {
			t.Errorf("default routes in %s: %v", path, err)
		}
	}
	// The sandbox exists, but the parent interface does not.
	h := interfaceOf(kernel.Macvlan, newSpace(t))
	if made, err := k.RestoreInterface(context.Background(), h); made || err == nil || !strings.Contains(err.Error(), "find parent is-v1") {
		t.Errorf("without its parent: %v, %v", made, err)
	}
	if err := k.CreateInterface(context.Background(), h); err == nil || !strings.Contains(err.Error(), "find parent is-v1") {
		t.Errorf("without its parent: %v", err)
	}
}

// A container with a link-local gateway sends from its own address, and keeps its link-local addresses.
func TestLinuxScopeLinkLocal(t *testing.T) {
	t.Parallel()
	s, box := newSpace(t), newSpace(t)
	k, h := s.open(), interfaceOf(kernel.Veth, box)
	box.sh("ip link add eth0 address %s group %d type veth peer name far; ip link set far up", h.Link.MAC, kernel.Group)
	if done, err := k.ScopeLinkLocal(t.Context(), h); done || err != nil {
		t.Errorf("while the link is down: %t, %v", done, err)
	}
	box.sh(`for a in 10.0.0.31/32 169.254.8.7/16 169.254.8.8/16; do ip addr add $a dev eth0; done; ip link set eth0 up
		ip route add 169.254.1.1 dev eth0; ip route add default via 169.254.1.1`)
	contains(t, box.sh("ip route get 10.0.0.9"), "src 169.254.8.7")
	for range 2 {
		if done, err := k.ScopeLinkLocal(t.Context(), h); !done || err != nil {
			t.Errorf("%t, %v", done, err)
		}
		contains(t, box.sh("ip route get 10.0.0.9; ip route get 169.254.9.9; ip addr"), "src 10.0.0.31", "src 169.254.8.7", "169.254.8.8/16")
	}
}

// SandboxInterfaces finds our container interfaces in all sandboxes, and no other interfaces.
func TestLinuxSandboxInterfaces(t *testing.T) {
	t.Parallel()
	a, b := newNodes(t, kernel.Macvlan, "192.0.2.")
	second, bystander := newSpace(t), newSpace(t)
	dir := t.TempDir()
	for name, s := range map[string]*space{"web": a.box, "web-again": a.box, "second": second, "bystander": bystander, "host": a.space, "elsewhere": b.box} {
		if err := os.Symlink(s.path(), filepath.Join(dir, name)); err != nil {
			t.Fatal(err)
		}
	}
	for _, name := range []string{"empty", "gone"} {
		if err := os.WriteFile(filepath.Join(dir, name), nil, 0o600); err != nil {
			t.Fatal(err)
		}
	}
	if err := os.Symlink(filepath.Join(dir, "nowhere"), filepath.Join(dir, "dangling")); err != nil {
		t.Fatal(err)
	}
	if err := os.Mkdir(filepath.Join(dir, "directory"), 0o700); err != nil {
		t.Fatal(err)
	}

	// Add a bridge network, a container that is in both networks, and a container with third-party interfaces.
	a.want.Put(kernel.Link{Name: "is-b2", Kind: kernel.Bridge, MAC: mac(0x52), MTU: 1450}, kernel.Guard{Dev: "is-b2", Rule: kernel.DropBridgeInput})
	apply(t, a.k, a.want)
	h := kernel.Interface{
		Link: kernel.Link{Name: "is-e0123456789", Kind: kernel.Veth, MAC: mac(0x61), MTU: 1450, Peer: "is-p0123456789"},
		Host: kernel.Link{Name: "is-p0123456789", Kind: kernel.Veth, Ownership: kernel.Adopted, MTU: 1450, Master: "is-b2"},
	}
	if err := a.k.CreateInterface(context.Background(), h); err != nil {
		t.Fatal(err)
	}
	moveToSandbox(a.space, second, "is-e0123456789", "eth1", "10.33.0.5/24", "10.34.0.5/32") // routed networks use /32 addresses
	second.sh("ip link set eth1 up; ip route add 169.254.9.9 dev eth1; ip route add 10.34.0.0/16 via 169.254.9.9; ip route add default via 169.254.9.9")
	child := kernel.Interface{Link: kernel.Link{Name: "is-c2", Kind: kernel.Macvlan, MAC: mac(0x62), MTU: 1450, Parent: "is-v1"}}
	if err := a.k.CreateInterface(context.Background(), child); err != nil {
		t.Fatal(err)
	}
	moveToSandbox(a.space, second, "is-c2", "net0", "10.32.0.77/24", "10.32.0.78/24", "fd32::77/64")
	second.sh("ip addr add fd32::7777/64 dev net0 valid_lft 600 preferred_lft 600; ip addr add 10.32.0.79/24 dev net0 valid_lft 600 preferred_lft 600") // as SLAAC and DHCP do
	second.sh("ip link add link net0 name vrrp.51 type macvlan mode bridge; ip addr add 10.32.0.250/32 dev vrrp.51")                                    // as keepalived does
	a.sh(`ip link add theirs type bridge; ip link add theirs0 type veth peer name eth0 netns %[1]s; ip link set theirs0 master theirs
		ip link add dummy0 type bridge; ip link add link u0 name mv0 netns %[1]s type macvlan mode bridge`, bystander.path())
	bystander.sh("ip link add is-v1 type bridge; ip link add link is-v1 name is-c9 type macvlan mode bridge; ip addr add 10.32.0.99/24 dev is-c9")

	list := func(k *linux.Kernel) (lines []string) {
		t.Helper()
		interfaces, err := k.SandboxInterfaces(context.Background(), dir, filepath.Join(dir, "none"), filepath.Join(dir, "empty"))
		if err != nil {
			t.Error(err)
		}
		for _, x := range interfaces {
			name := strings.TrimSuffix(filepath.Base(x.Sandbox), "-again")
			lines = append(lines, fmt.Sprint(name, " ", x.Name, " ", x.MAC, " ", x.Kind, " ", x.LowerLink, " ", x.Master, " ", x.Addrs, " ", x.Subnets))
		}
		slices.Sort(lines)
		return lines
	}
	want := []string{
		"second eth1 02:00:00:00:00:61 veth is-p0123456789 is-b2 [10.33.0.5/24 10.34.0.5/32] [10.33.0.0/24 10.34.0.0/16]",
		"second net0 02:00:00:00:00:62 macvlan is-v1  [10.32.0.77/24 10.32.0.78/24 fd32::77/64] []",
		"web eth0 02:00:00:00:00:11 macvlan is-v1  [10.32.0.11/24 fd32::11/64] []",
	}
	if got := list(a.k); !slices.Equal(got, want) {
		t.Errorf("got\n%s\nwant\n%s", strings.Join(got, "\n"), strings.Join(want, "\n"))
	}
	// The other host finds only its own interfaces in the same directory.
	if got := list(b.k); !slices.Equal(got, []string{"elsewhere eth0 02:00:00:00:00:12 macvlan is-v1  [10.32.0.12/24 fd32::12/64] []"}) {
		t.Errorf("got\n%s", strings.Join(got, "\n"))
	}
	// The default directory is searched without being passed.
	var k *linux.Kernel
	if err := a.in(func() (err error) { k, err = linux.Open(linux.Config{Sandboxes: dir}); return err }); err != nil {
		t.Fatal(err)
	}
	defer k.Close()
	interfaces, err := k.SandboxInterfaces(context.Background())
	if err != nil || len(interfaces) != 3 {
		t.Errorf("%d interfaces, %v", len(interfaces), err)
	}
}
