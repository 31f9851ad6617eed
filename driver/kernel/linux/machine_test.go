//go:build kernel && machine

package linux_test

import (
	"context"
	"fmt"
	"os"
	"strings"
	"testing"

	"github.com/isthmus-net/isthmus/driver/kernel"
)

// A stock kernel supports every kind of tunnel, which ensures that TestLinuxTunnels covers all of them there.
func TestMachineSupports(t *testing.T) {
	k := newSpace(t).open()
	for _, kind := range []kernel.Kind{kernel.IPIP, kernel.GRE} {
		for _, vtep := range []string{"192.0.2.1", "2001:db8::1"} {
			if supported, err := k.Supports(context.Background(), kind.Over(addr(vtep))); err != nil || !supported {
				t.Errorf("%s over %s: %t, %v", kind, vtep, supported, err)
			}
		}
	}
}

// TestMachineModule runs the remedy for a kernel that does not load modules automatically.
func TestMachineModule(t *testing.T) {
	s := newSpace(t)
	k := s.open()
	const loader = "/proc/sys/kernel/modprobe"
	was, err := os.ReadFile(loader)
	if err != nil {
		t.Fatal(err)
	}
	t.Cleanup(func() { os.WriteFile(loader, was, 0) })
	if err := os.WriteFile(loader, []byte("/bin/false"), 0); err != nil {
		t.Fatal(err)
	}
	s.sh("modprobe -r ipvlan")
	if supported, err := k.Supports(t.Context(), kernel.IPvlan); supported || err != nil {
		t.Fatalf("without its module: %t, %v", supported, err)
	}
	runRemedy(t, s, kernel.Unsupported(kernel.IPvlan), "modprobe")
	if supported, err := k.Supports(t.Context(), kernel.IPvlan); !supported || err != nil {
		t.Errorf("after that: %t, %v", supported, err)
	}
}

// TestMachineSharedVLAN checks that isthmus keeps what others put on its VLAN interface, even when it no longer needs
// the interface.
func TestMachineSharedVLAN(t *testing.T) {
	for _, c := range []struct{ name, add, check string }{
		{"unused", "true", ""},
		{"ipv4-address", "ip address add 192.0.2.1/24 dev lan0.50", "ip address | grep 192.0.2.1"},
		{"ipv6-address", "ip address add 2001:db8::1/64 dev lan0.50", "ip address | grep 2001:db8::1"},
		{"route-and-neighbor", "ip route add 192.0.2.0/24 dev lan0.50 table 7; ip neigh add 192.0.2.9 lladdr 02:00:00:00:00:09 dev lan0.50",
			"ip route show table 7 | grep lan0.50; ip neigh | grep 192.0.2.9"},
		{"bridge", "ip link add br0 type bridge; ip link set lan0.50 master br0", "ip link show lan0.50 | grep 'master br0'"},
		{"vlan", "ip link add inner link lan0.50 type vlan id 7", "ip link show inner"},
		{"macvlan-elsewhere", "ip link add m0 link lan0.50 netns $other type macvlan", "nsenter --net=$other ip link show m0"},
		{"ipvlan-elsewhere", "ip link add m0 link lan0.50 netns $other type ipvlan", "nsenter --net=$other ip link show m0"},
	} {
		t.Run(c.name, func(t *testing.T) {
			s, other := newSpace(t), newSpace(t)
			s.sh("ip link add lan0 up type dummy")
			k := s.open()

			want := kernel.State{}
			want.Put(kernel.Link{Name: "lan0.50", Kind: kernel.VLAN, Parent: "lan0", VID: 50})
			apply(t, k, want)

			s.sh("other=%s; %s", other.path(), c.add)
			if ops := apply(t, k, want); len(ops) > 0 {
				t.Errorf("isthmus undid the change: %v", ops)
			}

			apply(t, k, kernel.State{})
			s.sh("other=%s; %s", other.path(), c.check)

			links := s.sh("ip link")
			if strings.Contains(links, "lan0.50") != (c.check != "") || strings.Contains(links, kernel.Alias) || strings.Contains(links, kernel.Prefix) {
				t.Errorf("these interfaces are left:\n%s", links)
			}
		})
	}
}

// TestMachineVLANWithOwnChild checks that an interface of isthmus neither keeps its VLAN interface, nor hides a
// third-party interface next to it.
func TestMachineVLANWithOwnChild(t *testing.T) {
	vlan := kernel.Link{Name: "lan0.50", Kind: kernel.VLAN, Parent: "lan0", VID: 50}

	for _, kind := range []kernel.Kind{kernel.Macvlan, kernel.IPvlan} {
		for _, isShared := range []bool{false, true} {
			t.Run(fmt.Sprintf("%s/shared=%t", kind, isShared), func(t *testing.T) {
				s := newSpace(t)
				s.sh("ip link add lan0 up type dummy")
				k := s.open()

				apply(t, k, stateOf(vlan, kernel.Link{Name: "is-p1", Kind: kind, Parent: vlan.Name}))
				if isShared {
					s.sh("ip link add m0 link lan0.50 netns %s type %s", newSpace(t).path(), kind)
				}

				if err := k.Do(t.Context(), []kernel.Op{{Action: kernel.Remove, Object: vlan}}); err != nil {
					t.Fatal(err)
				}

				links := s.sh("ip link")
				if strings.Contains(links, vlan.Name) != isShared || strings.Contains(links, kernel.Prefix) {
					t.Errorf("these interfaces are left:\n%s", links)
				}
			})
		}
	}
}
