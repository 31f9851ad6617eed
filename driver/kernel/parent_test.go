package kernel_test

import (
	"slices"
	"strings"
	"testing"

	"github.com/isthmus-net/isthmus/driver/kernel"
	"github.com/isthmus-net/isthmus/driver/kernel/kerneltest"
	"github.com/isthmus-net/isthmus/internal/cluster"
)

func TestDiffParents(t *testing.T) {
	lan := stateOf(kerneltest.OuterVLAN, kerneltest.InnerVLAN, kerneltest.HostLink, kerneltest.HostAddr, kerneltest.HostRoute, kerneltest.Block)
	without := func(s kernel.State, objects ...kernel.Object) kernel.State {
		out := kernel.State{}
		for _, o := range s {
			if !slices.Contains(objects, o) {
				out.Put(o)
			}
		}
		return out
	}
	plus := func(s kernel.State, objects ...kernel.Object) kernel.State {
		out := without(s)
		out.Put(objects...)
		return out
	}
	ipShim := kernel.Link{Name: "is-h8", Kind: kernel.IPvlan, Parent: "eth0.50.7", Mode: "l3", MTU: 1500}
	for _, c := range []struct {
		name       string
		have, want kernel.State
		options    kernel.Options
		ops        string
	}{
		{"creation: outer VLAN, inner VLAN, shim, its address, routes", stateOf(), plus(lan, kerneltest.ContainerLink), kernel.Options{}, `
add link eth0.50 type vlan link eth0 protocol 802.1Q id 50 mtu 1500
add link eth0.50.7 type vlan link eth0.50 protocol 802.1Q id 7 mtu 1500
add link is-h9 type macvlan link eth0.50.7 address 02:00:00:00:00:59 mtu 1500
add addr 10.9.0.1/32 dev is-h9
add fib 10.8.0.0/28 via 192.0.2.9 dev eth0
add fib 10.9.0.7/32 dev is-h9 src 10.9.0.1
`},
		{"removal: in reverse, addresses and routes with their link", lan, stateOf(), kernel.Options{}, `
del fib 10.8.0.0/28 via 192.0.2.9 dev eth0
del link is-h9 type macvlan link eth0.50.7 address 02:00:00:00:00:59 mtu 1500
del link eth0.50.7 type vlan link eth0.50 protocol 802.1Q id 7 mtu 1500
del link eth0.50 type vlan link eth0 protocol 802.1Q id 50 mtu 1500
`},
		{"a shim without its address", lan, without(lan, kerneltest.HostAddr, kerneltest.HostRoute), kernel.Options{}, `
del fib 10.9.0.7/32 dev is-h9 src 10.9.0.1
del addr 10.9.0.1/32 dev is-h9
`},
		{"a new VLAN protocol recreates the device and its dependents", plus(lan, kerneltest.ContainerLink), plus(lan, with(kerneltest.OuterVLAN, func(l *kernel.Link) { l.Proto = "802.1ad" }), kerneltest.ContainerLink), kernel.Options{}, `
del link eth0.50 type vlan link eth0 protocol 802.1Q id 50 mtu 1500
add link eth0.50 type vlan link eth0 protocol 802.1ad id 50 mtu 1500
add link eth0.50.7 type vlan link eth0.50 protocol 802.1Q id 7 mtu 1500
add link is-h9 type macvlan link eth0.50.7 address 02:00:00:00:00:59 mtu 1500
add addr 10.9.0.1/32 dev is-h9
add fib 10.9.0.7/32 dev is-h9 src 10.9.0.1
`},
		{"explicit default values cause no change", lan, plus(lan, with(kerneltest.HostLink, func(l *kernel.Link) { l.Mode, l.BCQueue = "bridge", 1000 }), with(kerneltest.OuterVLAN, func(l *kernel.Link) { l.Proto = "802.1q" })), kernel.Options{}, ``},
		{"MTU and mode of a macvlan change in place", lan, plus(lan, with(kerneltest.HostLink, func(l *kernel.Link) { l.Mode, l.MTU, l.BCQueue = "private", 1400, 50 }), with(kerneltest.InnerVLAN, func(l *kernel.Link) { l.MTU = 1400 })), kernel.Options{}, `
set link eth0.50.7 type vlan link eth0.50 protocol 802.1Q id 7 mtu 1400
set link is-h9 type macvlan link eth0.50.7 mode private bcqueuelen 50 address 02:00:00:00:00:59 mtu 1400
`},
		{"sources change in place", stateOf(kerneltest.OuterVLAN, with(kerneltest.HostLink, func(l *kernel.Link) { l.Parent, l.Mode, l.Sources = "eth0", "source", "02:00:00:00:00:01" })), stateOf(kerneltest.OuterVLAN, with(kerneltest.HostLink, func(l *kernel.Link) {
			l.Parent, l.Mode, l.Sources = "eth0", "source", "02:00:00:00:00:01,02:00:00:00:00:02"
		})), kernel.Options{}, `
set link is-h9 type macvlan link eth0 mode source sources 02:00:00:00:00:01,02:00:00:00:00:02 address 02:00:00:00:00:59 mtu 1500
`},
		{"passthru does not change in place", lan, plus(without(lan, kerneltest.HostAddr, kerneltest.HostRoute), with(kerneltest.HostLink, func(l *kernel.Link) { l.Mode, l.MAC = "passthru", kernel.Link{}.MAC })), kernel.Options{}, `
del link is-h9 type macvlan link eth0.50.7 address 02:00:00:00:00:59 mtu 1500
add link is-h9 type macvlan link eth0.50.7 mode passthru mtu 1500
`},
		{"the ipvlan mode changes in place", stateOf(ipShim), stateOf(with(ipShim, func(l *kernel.Link) { l.Mode, l.Flag = "l3s", "private" })), kernel.Options{}, `
set link is-h8 type ipvlan link eth0.50.7 mode l3s private mtu 1500
`},
		{"an ipvlan replaces a macvlan, which is removed first", lan, plus(without(lan, kerneltest.HostLink, kerneltest.HostAddr, kerneltest.HostRoute), ipShim), kernel.Options{}, `
del link is-h9 type macvlan link eth0.50.7 address 02:00:00:00:00:59 mtu 1500
add link is-h8 type ipvlan link eth0.50.7 mode l3 bridge mtu 1500
`},
		{"a VLAN under another name", stateOf(with(kerneltest.OuterVLAN, func(l *kernel.Link) { l.Name = "eth1.50" })), stateOf(kerneltest.OuterVLAN), kernel.Options{}, `
del link eth1.50 type vlan link eth0 protocol 802.1Q id 50 mtu 1500
add link eth0.50 type vlan link eth0 protocol 802.1Q id 50 mtu 1500
`},
		{"a shim that goes down loses its routes", lan, plus(lan, with(kerneltest.HostLink, func(l *kernel.Link) { l.Down = true })), kernel.Options{}, `
set link is-h9 type macvlan link eth0.50.7 address 02:00:00:00:00:59 mtu 1500 down
add fib 10.9.0.7/32 dev is-h9 src 10.9.0.1
`},
		{"a route with a new gateway", lan, plus(lan, with(kerneltest.Block, func(f *kernel.Route) { f.Via = addr("192.0.2.8") })), kernel.Options{}, `
set fib 10.8.0.0/28 via 192.0.2.8 dev eth0
`},
		{"KeepRemote: routes via other hosts remain, routes to local containers do not", lan, stateOf(kerneltest.OuterVLAN, kerneltest.InnerVLAN, kerneltest.HostLink, kerneltest.HostAddr), kernel.Options{KeepRemote: true}, `
del fib 10.9.0.7/32 dev is-h9 src 10.9.0.1
`},
		{"KeepRemote: stale routes are removed", stateOf(kerneltest.Block), stateOf(), kernel.Options{KeepRemote: true, Stale: func(o kernel.Object) bool { return o == kernel.Object(kerneltest.Block) }}, `
del fib 10.8.0.0/28 via 192.0.2.9 dev eth0
`},
		{"KeepRemote: routes are removed with their link", stateOf(ipShim, with(kerneltest.Block, func(f *kernel.Route) { f.Dev = "is-h8" })), stateOf(), kernel.Options{KeepRemote: true}, `
del link is-h8 type ipvlan link eth0.50.7 mode l3 bridge mtu 1500
`},
		{"a pair without a bridge: both ends", stateOf(), stateOf(kernel.Link{Name: "is-d1", Kind: kernel.Veth, Peer: "is-e1", MTU: 1500}, kernel.Link{Name: "is-e1", Kind: kernel.Veth, Peer: "is-d1", MTU: 1500, Ownership: kernel.Adopted}), kernel.Options{}, `
add link is-d1 type veth mtu 1500
`},
	} {
		t.Run(c.name, func(t *testing.T) {
			if got, want := text(kernel.Diff(c.have, c.want, c.options)), strings.TrimPrefix(c.ops, "\n"); got != want {
				t.Errorf("got\n%swant\n%s", got, want)
			}
		})
	}
}

func TestUnsupportedAndJoinMACs(t *testing.T) {
	if err := kernel.Unsupported(kernel.VLAN); !strings.Contains(err.Error(), "kernel does not support vlan; load the module 8021q (modprobe 8021q)") {
		t.Error(err)
	}
	if err := kernel.Unsupported(kernel.IPvlan); !strings.Contains(err.Error(), "kernel does not support ipvlan; load the module ipvlan ") {
		t.Error(err)
	}
	if got := kernel.JoinMACs([]cluster.MAC{mac(2), mac(1), mac(2)}); got != "02:00:00:00:00:01,02:00:00:00:00:02" {
		t.Error(got)
	}
}
