package kernel_test

import (
	"context"
	"errors"
	"maps"
	"net/netip"
	"slices"
	"strings"
	"testing"

	"pgregory.net/rapid"

	"github.com/isthmus-net/isthmus/driver/kernel"
	"github.com/isthmus-net/isthmus/driver/kernel/kerneltest"
	"github.com/isthmus-net/isthmus/internal/cluster"
)

// Short aliases for frequently used helpers.
var stateOf, text, mac, addr = kerneltest.StateOf, kerneltest.Text, kerneltest.MAC, netip.MustParseAddr

var (
	tunnel      = kernel.Link{Name: "is-v1", Kind: kernel.VXLAN, MAC: mac(1), MTU: 1450, VNI: 7, Local: addr("192.0.2.1"), Port: 8475, Proxy: true}
	announcer   = kernel.Link{Name: "is-a1", Kind: kernel.Macvlan, MAC: mac(2), MTU: 1450, Parent: "is-v1"}
	child       = kernel.Link{Name: "is-c1", Kind: kernel.Macvlan, MAC: mac(3), MTU: 1450, Parent: "is-v1", Ownership: kernel.HandedOver}
	bridge      = kernel.Link{Name: "is-b1", Kind: kernel.Bridge, MAC: mac(4), MTU: 1450}
	port        = kernel.Link{Name: "is-h1", Kind: kernel.Veth, MTU: 1450, Master: "is-b1", Ownership: kernel.Adopted}
	dropIn      = kernel.Guard{Dev: "is-v1", Rule: kernel.DropInput}
	remote      = kernel.FDB{Dev: "is-v1", MAC: mac(9), Dst: addr("192.0.2.9")}
	flood9      = kernel.FDB{Dev: "is-v1", Dst: addr("192.0.2.9")}
	dropUnknown = kernel.Guard{Rule: kernel.DropUnknownVTEPs, Tunnel: netip.MustParseAddrPort("192.0.2.1:8475")}
	admit2      = kernel.Guard{Rule: kernel.AllowVTEP, Peer: addr("192.0.2.2")}
	admit3      = kernel.Guard{Rule: kernel.AllowVTEP, Peer: addr("192.0.2.3")}
	remote4     = kernel.Neighbor{Dev: "is-v1", IP: addr("10.0.0.9"), MAC: mac(9)}
)

func with[T any](v T, change func(*T)) T {
	change(&v)
	return v
}

func TestDiff(t *testing.T) {
	moved := with(tunnel, func(l *kernel.Link) { l.Local = addr("192.0.2.7") })
	vni8 := with(tunnel, func(l *kernel.Link) { l.VNI = 8 })
	renamed := with(tunnel, func(l *kernel.Link) { l.Name = "is-v2" })
	newMAC := with(tunnel, func(l *kernel.Link) { l.MAC = mac(77) })
	enslaved := with(tunnel, func(l *kernel.Link) { l.Master = "is-b1" })
	down := with(tunnel, func(l *kernel.Link) { l.Down = true })
	six := with(tunnel, func(l *kernel.Link) { l.Local = addr("fd00::1") })

	for _, c := range []struct {
		name       string
		have, want kernel.State
		options    kernel.Options
		ops        string
	}{
		{"creation: guards, lower links first, entries", stateOf(), stateOf(announcer, tunnel, dropIn, remote4, remote, flood9, child, bridge, port), kernel.Options{}, `
add guard drop-input dev is-v1
add link is-b1 type bridge address 02:00:00:00:00:04 mtu 1450
add link is-v1 type vxlan id 7 local 192.0.2.1 dstport 8475 proxy address 02:00:00:00:00:01 mtu 1450
add link is-a1 type macvlan link is-v1 address 02:00:00:00:00:02 mtu 1450
add fdb 00:00:00:00:00:00 dev is-v1 dst 192.0.2.9
add fdb 02:00:00:00:00:09 dev is-v1 dst 192.0.2.9
add neigh 10.0.0.9 dev is-v1 lladdr 02:00:00:00:00:09
`},
		{"removal: children first, entries with their link, guards last", stateOf(announcer, tunnel, dropIn, remote4, remote, child, bridge, port), stateOf(), kernel.Options{}, `
del link is-c1 type macvlan link is-v1 address 02:00:00:00:00:03 mtu 1450 (handed over)
del link is-a1 type macvlan link is-v1 address 02:00:00:00:00:02 mtu 1450
del link is-h1 type veth master is-b1 mtu 1450 (adopted)
del link is-v1 type vxlan id 7 local 192.0.2.1 dstport 8475 proxy address 02:00:00:00:00:01 mtu 1450
del link is-b1 type bridge address 02:00:00:00:00:04 mtu 1450
del guard drop-input dev is-v1
`},
		{"entries: neighbors are removed before FDB entries", stateOf(tunnel, remote, flood9, remote4), stateOf(tunnel), kernel.Options{}, `
del neigh 10.0.0.9 dev is-v1 lladdr 02:00:00:00:00:09
del fdb 02:00:00:00:00:09 dev is-v1 dst 192.0.2.9
del fdb 00:00:00:00:00:00 dev is-v1 dst 192.0.2.9
`},
		{"handed over: presence is no difference", stateOf(tunnel, child), stateOf(tunnel, child), kernel.Options{}, ``},
		{"handed over: changes by Docker are ignored", stateOf(tunnel, with(child, func(l *kernel.Link) { l.MTU, l.Down = 1000, true })), stateOf(tunnel, child), kernel.Options{}, ``},
		{"unclaimed endpoint is removed", stateOf(tunnel, child), stateOf(tunnel), kernel.Options{}, `
del link is-c1 type macvlan link is-v1 address 02:00:00:00:00:03 mtu 1450 (handed over)
`},
		{"adopted: repaired", stateOf(bridge, with(port, func(l *kernel.Link) { l.Master = "" })), stateOf(bridge, port), kernel.Options{}, `
set link is-h1 type veth master is-b1 mtu 1450 (adopted)
`},
		{"VTEP moves in place", stateOf(tunnel, announcer, remote4), stateOf(moved, announcer, remote4), kernel.Options{}, `
set link is-v1 type vxlan id 7 local 192.0.2.7 dstport 8475 proxy address 02:00:00:00:00:01 mtu 1450
`},
		{"down goes up", stateOf(down), stateOf(tunnel), kernel.Options{}, `
set link is-v1 type vxlan id 7 local 192.0.2.1 dstport 8475 proxy address 02:00:00:00:00:01 mtu 1450
`},
		{"down: children remain, the kernel flushes neighbors", stateOf(tunnel, announcer, remote, remote4, dropIn), stateOf(down, announcer, remote, dropIn), kernel.Options{}, `
set link is-v1 type vxlan id 7 local 192.0.2.1 dstport 8475 proxy address 02:00:00:00:00:01 mtu 1450 down
`},
		{"down: stays down", stateOf(down, announcer), stateOf(down, announcer), kernel.Options{}, ``},
		{"down: up again, with neighbors", stateOf(down, announcer, remote), stateOf(tunnel, announcer, remote, remote4), kernel.Options{}, `
set link is-v1 type vxlan id 7 local 192.0.2.1 dstport 8475 proxy address 02:00:00:00:00:01 mtu 1450
add neigh 10.0.0.9 dev is-v1 lladdr 02:00:00:00:00:09
`},
		{"down: KeepRemote does not restore neighbors", stateOf(tunnel, remote, remote4), stateOf(down), kernel.Options{KeepRemote: true}, `
set link is-v1 type vxlan id 7 local 192.0.2.1 dstport 8475 proxy address 02:00:00:00:00:01 mtu 1450 down
`},
		{"KeepRemote: allowed VTEPs remain", stateOf(dropUnknown, admit2, admit3), stateOf(dropUnknown, admit2), kernel.Options{KeepRemote: true}, ``},
		{"KeepRemote: stale VTEPs are removed", stateOf(dropUnknown, admit2, admit3), stateOf(dropUnknown, admit2), kernel.Options{KeepRemote: true, Stale: func(o kernel.Object) bool { return o == kernel.Object(admit3) }}, `
del guard admit peer 192.0.2.3
`},
		{"KeepRemote: VTEPs are removed if there is no tunnel", stateOf(dropUnknown, admit2, admit3), stateOf(), kernel.Options{KeepRemote: true}, `
del guard drop-strangers tunnel 192.0.2.1:8475
del guard admit peer 192.0.2.3
del guard admit peer 192.0.2.2
`},
		{"KeepRemote: the guard of IPIP tunnels remains", stateOf(kernel.Gateway{Dev: "is-b1"}, kernel.Guard{Rule: kernel.NoTrack, Kind: kernel.IPIP, Tunnel: dropUnknown.Tunnel}), stateOf(kernel.Gateway{Dev: "is-b1"}), kernel.Options{KeepRemote: true}, ``},
		{"without KeepRemote: VTEPs are removed", stateOf(dropUnknown, admit2, admit3), stateOf(dropUnknown, admit2), kernel.Options{}, `
del guard admit peer 192.0.2.3
`},
		{"Keep: decides about unwanted objects", stateOf(tunnel, announcer, remote, dropIn, bridge), stateOf(), kernel.Options{Keep: func(o kernel.Object) kernel.Object {
			if l, ok := o.(kernel.Link); ok && l == tunnel {
				return down
			}
			if o.Key().Dev == bridge.Name {
				return nil
			}
			return o
		}}, `
set link is-v1 type vxlan id 7 local 192.0.2.1 dstport 8475 proxy address 02:00:00:00:00:01 mtu 1450 down
del link is-b1 type bridge address 02:00:00:00:00:04 mtu 1450
`},
		{"Keep: does not apply to desired objects", stateOf(tunnel), stateOf(newMAC), kernel.Options{Keep: func(o kernel.Object) kernel.Object { return o }}, `
set link is-v1 type vxlan id 7 local 192.0.2.1 dstport 8475 proxy address 02:00:00:00:00:4d mtu 1450
`},
		{"a new MAC flushes only neighbors", stateOf(tunnel, remote, remote4), stateOf(newMAC, remote, remote4), kernel.Options{}, `
set link is-v1 type vxlan id 7 local 192.0.2.1 dstport 8475 proxy address 02:00:00:00:00:4d mtu 1450
add neigh 10.0.0.9 dev is-v1 lladdr 02:00:00:00:00:09
`},
		{"a new VNI recreates the device and its dependents", stateOf(tunnel, announcer, child, remote, remote4, dropIn), stateOf(vni8, announcer, child, remote, remote4, dropIn), kernel.Options{}, `
del link is-v1 type vxlan id 7 local 192.0.2.1 dstport 8475 proxy address 02:00:00:00:00:01 mtu 1450
add link is-v1 type vxlan id 8 local 192.0.2.1 dstport 8475 proxy address 02:00:00:00:00:01 mtu 1450
add link is-a1 type macvlan link is-v1 address 02:00:00:00:00:02 mtu 1450
add fdb 02:00:00:00:00:09 dev is-v1 dst 192.0.2.9
add neigh 10.0.0.9 dev is-v1 lladdr 02:00:00:00:00:09
`},
		{"a recreated bridge gets its ports back", stateOf(with(bridge, func(l *kernel.Link) { l.Kind = kernel.Veth }), enslaved), stateOf(bridge, enslaved), kernel.Options{}, `
del link is-b1 type veth address 02:00:00:00:00:04 mtu 1450
add link is-b1 type bridge address 02:00:00:00:00:04 mtu 1450
set link is-v1 type vxlan id 7 local 192.0.2.1 dstport 8475 proxy master is-b1 address 02:00:00:00:00:01 mtu 1450
`},
		{"an unwanted device with a desired VNI is removed first", stateOf(tunnel), stateOf(renamed), kernel.Options{}, `
del link is-v1 type vxlan id 7 local 192.0.2.1 dstport 8475 proxy address 02:00:00:00:00:01 mtu 1450
add link is-v2 type vxlan id 7 local 192.0.2.1 dstport 8475 proxy address 02:00:00:00:00:01 mtu 1450
`},
		{"an announcer is removed before its parent becomes a bridge port", stateOf(tunnel, announcer), stateOf(bridge, enslaved), kernel.Options{}, `
del link is-a1 type macvlan link is-v1 address 02:00:00:00:00:02 mtu 1450
add link is-b1 type bridge address 02:00:00:00:00:04 mtu 1450
set link is-v1 type vxlan id 7 local 192.0.2.1 dstport 8475 proxy master is-b1 address 02:00:00:00:00:01 mtu 1450
`},
		{"broken guard is repaired", stateOf(with(dropIn, func(g *kernel.Guard) { g.Broken = true })), stateOf(dropIn), kernel.Options{}, `
set guard drop-input dev is-v1
`},
		{"KeepRemote: remote entries remain", stateOf(tunnel, remote, remote4), stateOf(tunnel), kernel.Options{KeepRemote: true}, ``},
		{"KeepRemote: desired entries are updated", stateOf(tunnel, remote), stateOf(tunnel, with(remote, func(f *kernel.FDB) { f.Dst = addr("192.0.2.8") })), kernel.Options{KeepRemote: true}, `
set fdb 02:00:00:00:00:09 dev is-v1 dst 192.0.2.8
`},
		{"KeepRemote: a recreated device gets its entries back", stateOf(tunnel, remote, remote4), stateOf(vni8), kernel.Options{KeepRemote: true}, `
del link is-v1 type vxlan id 7 local 192.0.2.1 dstport 8475 proxy address 02:00:00:00:00:01 mtu 1450
add link is-v1 type vxlan id 8 local 192.0.2.1 dstport 8475 proxy address 02:00:00:00:00:01 mtu 1450
add fdb 02:00:00:00:00:09 dev is-v1 dst 192.0.2.9
add neigh 10.0.0.9 dev is-v1 lladdr 02:00:00:00:00:09
`},
		{"KeepRemote: entries of another address family are dropped", stateOf(tunnel, remote), stateOf(six), kernel.Options{KeepRemote: true}, `
del link is-v1 type vxlan id 7 local 192.0.2.1 dstport 8475 proxy address 02:00:00:00:00:01 mtu 1450
add link is-v1 type vxlan id 7 local fd00::1 dstport 8475 proxy address 02:00:00:00:00:01 mtu 1450
`},
		{"KeepRemote: a network that the user removed is removed", stateOf(tunnel, remote, dropIn), stateOf(), kernel.Options{KeepRemote: true}, `
del link is-v1 type vxlan id 7 local 192.0.2.1 dstport 8475 proxy address 02:00:00:00:00:01 mtu 1450
del guard drop-input dev is-v1
`},
		{"KeepRemote: stale entries are removed", stateOf(tunnel, remote, remote4), stateOf(tunnel), kernel.Options{KeepRemote: true, Stale: func(o kernel.Object) bool { return o == kernel.Object(remote4) }}, `
del neigh 10.0.0.9 dev is-v1 lladdr 02:00:00:00:00:09
`},
	} {
		t.Run(c.name, func(t *testing.T) {
			if got, want := text(kernel.Diff(c.have, c.want, c.options)), strings.TrimPrefix(c.ops, "\n"); got != want {
				t.Errorf("got\n%swant\n%s", got, want)
			}
		})
	}
}

func TestRecreated(t *testing.T) {
	ops := kernel.Diff(stateOf(tunnel, announcer), stateOf(with(tunnel, func(l *kernel.Link) { l.Port = 9 }), with(announcer, func(l *kernel.Link) { l.MTU = 1400 })), kernel.Options{})
	if got := kerneltest.Recreated(ops); !slices.Equal(got, []string{"is-v1", "is-a1"}) {
		t.Errorf("recreated %q", got)
	}
}

// randomKernel generates a fake kernel to which a plan was applied, and which Docker and an administrator then
// modified.
func randomKernel(t *rapid.T) *kerneltest.Fake {
	f := kerneltest.New()
	before := kerneltest.DrawState(t, "before", kerneltest.Kinds)
	if err := f.Do(context.Background(), kernel.Diff(nil, before, kernel.Options{})); err != nil {
		t.Fatal(err)
	}
	keys := slices.SortedFunc(maps.Keys(before), kernel.CompareKeys)
	for _, k := range keys {
		l, ok := before[k].(kernel.Link)
		if !ok || l.Ownership != kernel.HandedOver {
			continue
		}
		host, _ := before[kernel.Link{Name: l.Peer}.Key()].(kernel.Link)
		if err := f.CreateInterface(context.Background(), kernel.Interface{Link: l, Host: host}); err != nil {
			t.Fatal(err)
		}
		if rapid.Bool().Draw(t, "taken") {
			if err := f.MoveToSandbox(l.Name, "/sandbox", "eth-"+l.Name); err != nil {
				t.Fatal(err)
			}
		}
	}
	for range rapid.IntRange(0, 5).Draw(t, "manual changes") {
		if len(keys) == 0 {
			break
		}
		k := rapid.SampledFrom(keys).Draw(t, "victim")
		switch rapid.IntRange(0, 2).Draw(t, "how") {
		case 0:
			f.Delete(k)
		case 1:
			f.SetDown(k.Dev)
		case 2:
			f.Put(kernel.Guard{Dev: "is-x", Rule: kernel.DropInput, Broken: true})
		}
	}
	return f
}

func dump(t *rapid.T, f *kerneltest.Fake) kernel.State {
	s, err := f.Dump(context.Background())
	if err != nil {
		t.Fatal(err)
	}
	return s
}

// checkState fails the test unless have satisfies the desired state want.
func checkState(t *rapid.T, have, want kernel.State) {
	for k, w := range want {
		h, ok := have[k]
		l, isLink := w.(kernel.Link)
		switch {
		case isLink && l.Ownership == kernel.HandedOver:
		case !ok && isLink && l.Ownership == kernel.Adopted:
		case !ok:
			t.Fatalf("lacks %s", w)
		case isLink:
			g := h.(kernel.Link)
			l.Ownership, l.Peer, g.Peer = 0, "", ""
			if l.MAC.IsZero() {
				g.MAC = l.MAC
			}
			if g != l {
				t.Fatalf("have %s, want %s", g, l)
			}
		case h != w:
			t.Fatalf("have %s, want %s", h, w)
		}
	}
	for k, h := range have {
		if _, ok := want[k]; !ok {
			t.Fatalf("unwanted object %s", h)
		}
	}
}

func TestDiffReachesDesiredState(t *testing.T) {
	rapid.Check(t, func(t *rapid.T) {
		f, want := randomKernel(t), kerneltest.DrawState(t, "want", kerneltest.Kinds)
		have := dump(t, f)
		ops := kernel.Diff(have, want, kernel.Options{})
		if err := f.Do(context.Background(), ops); err != nil {
			t.Fatalf("%v\nin\n%s", err, text(ops))
		}
		after := dump(t, f)
		checkState(t, after, want)
		if again := kernel.Diff(after, want, kernel.Options{}); len(again) > 0 {
			t.Fatalf("second difference:\n%s", text(again))
		}
		if twice := kernel.Diff(have, want, kernel.Options{}); text(twice) != text(ops) {
			t.Fatalf("not deterministic:\n%s\n%s", text(ops), text(twice))
		}
		checkOrder(t, ops)
	})
}

// checkOrder fails the test unless ops are in the order that Diff documents.
func checkOrder(t *rapid.T, ops []kernel.Op) {
	phase := func(op kernel.Op) int {
		n := map[string]int{"guard": 0, "link": 2, "addr": 3, "fdb": 4, "neigh": 5, "fib": 6}[op.Object.Key().Type]
		if op.Action == kernel.Remove {
			return 14 - n // fib 8, neigh 9, fdb 10, addr 11, link 12, guard 14
		}
		return n
	}
	at := 0
	for i, op := range ops {
		p := phase(op)
		early := op.Action == kernel.Remove && p == 12 && at <= 1
		for _, later := range ops[i:] {
			removesLink := later.Action == kernel.Remove && phase(later) == 12
			early = early && (removesLink || phase(later) >= 2)
		}
		if early && slices.ContainsFunc(ops[i:], func(o kernel.Op) bool { return o.Action != kernel.Remove }) {
			p = 1
		}
		if p < at {
			t.Fatalf("%s is out of order in\n%s", op, text(ops))
		}
		at = p
	}
}

func TestDiffConvergesAfterFaults(t *testing.T) {
	rapid.Check(t, func(t *rapid.T) {
		f, want := randomKernel(t), kerneltest.DrawState(t, "want", kerneltest.Kinds)
		ops := kernel.Diff(dump(t, f), want, kernel.Options{})
		for range rapid.IntRange(1, 3).Draw(t, "faults") {
			if len(ops) > 0 {
				f.Fail(1, rapid.SampledFrom(ops).Draw(t, "fails").String(), errors.New("injected"))
			}
		}
		for round := 0; len(ops) > 0; round++ {
			if round > 8 {
				t.Fatalf("still different after %d rounds:\n%s", round, text(ops))
			}
			_ = f.Do(context.Background(), ops)
			ops = kernel.Diff(dump(t, f), want, kernel.Options{})
		}
		checkState(t, dump(t, f), want)
	})
}

func TestKeepRemoteLosesNothing(t *testing.T) {
	rapid.Check(t, func(t *rapid.T) {
		f, want := randomKernel(t), kerneltest.DrawState(t, "want", kerneltest.Kinds)
		have := dump(t, f)
		ops := kernel.Diff(have, want, kernel.Options{KeepRemote: true})
		for _, op := range ops {
			if typ := op.Object.Key().Type; op.Action == kernel.Remove && (typ == "fdb" || typ == "neigh") {
				t.Fatalf("%s", op)
			}
			if r, ok := op.Object.(kernel.Route); ok && op.Action == kernel.Remove && r.Via.IsValid() {
				t.Fatalf("%s", op)
			}
		}
		if err := f.Do(context.Background(), ops); err != nil {
			t.Fatal(err)
		}
		after := dump(t, f)
		for k, h := range have {
			l, ok := want[kernel.Link{Name: k.Dev}.Key()].(kernel.Link)
			if !ok || (k.Type != "fdb" && k.Type != "neigh") {
				continue
			}

			e, isFDB := h.(kernel.FDB)
			isOtherFamily := isFDB && e.Dst.Is4() != l.Local.Is4()
			isFlushed := !isFDB && l.Down
			if isOtherFamily || isFlushed {
				continue
			}
			if after[k] == nil {
				t.Fatalf("lost %s by\n%s", h, text(ops))
			}
		}
		if again := kernel.Diff(after, want, kernel.Options{KeepRemote: true}); len(again) > 0 {
			t.Fatalf("second difference:\n%s", text(again))
		}
	})
}

// BenchmarkDiff measures one network with 10,000 remote endpoints, each with an IPv4 and an IPv6 address. One percent
// of the endpoints are new.
func BenchmarkDiff(b *testing.B) {
	have, want := stateOf(tunnel), stateOf(tunnel)
	for i := range 10_000 {
		m := cluster.MAC{2, 0, 0, 1, byte(i >> 8), byte(i)}
		objects := []kernel.Object{
			kernel.FDB{Dev: tunnel.Name, MAC: m, Dst: netip.AddrFrom4([4]byte{192, 0, 2, byte(i % 100)})},
			kernel.Neighbor{Dev: tunnel.Name, IP: netip.AddrFrom4([4]byte{10, 0, byte(i >> 8), byte(i)}), MAC: m},
			kernel.Neighbor{Dev: tunnel.Name, IP: netip.AddrFrom16([16]byte{0: 0xfd, 14: byte(i >> 8), 15: byte(i)}), MAC: m},
		}
		want.Put(objects...)
		if i%100 != 0 {
			have.Put(objects...)
		}
	}
	for b.Loop() {
		if n := len(kernel.Diff(have, want, kernel.Options{})); n != 300 {
			b.Fatal(n)
		}
	}
}

// TestDiffRouting checks that routing objects are added after their dependencies and removed before them, and that a
// second Diff finds nothing to do.
func TestDiffRouting(t *testing.T) {
	want := kerneltest.TypicalHost()
	for _, dev := range []string{"is-b1", "is-b2", "is-p0123456789a"} {
		want.Put(kernel.Link{Name: dev, Kind: kernel.Bridge, MTU: 1500})
	}
	f := kerneltest.New()
	f.SetDevice(kernel.Device{Name: "eth1", Up: true})
	ctx := context.Background()
	ops := kernel.Diff(mustState(t, f), want, kernel.Options{})
	at := map[string]int{}
	for i, op := range ops {
		at[op.Object.Key().String()] = i
	}
	if !(at["pool 10.1.0.0/16"] < at["link is-b1"] && at["link is-b1"] < at["gateway is-b1"]) {
		t.Errorf("order:\n%s", text(ops))
	}
	if err := f.Do(ctx, ops); err != nil {
		t.Fatal(err)
	}
	if again := kernel.Diff(mustState(t, f), want, kernel.Options{}); len(again) > 0 {
		t.Errorf("second difference:\n%s", text(again))
	}
	// Until gossip has converged, the pools of other networks are kept. The pools of a desired network follow the
	// desired state.
	settling := maps.Clone(want)
	for _, p := range []string{"10.3.0.0/16", "255.255.0.0/16", "fd01::/64"} {
		delete(settling, kernel.Pool{Prefix: netip.MustParsePrefix(p)}.Key())
	}
	ops = kernel.Diff(mustState(t, f), settling, kernel.Options{KeepRemote: true})
	if len(ops) != 1 || ops[0].String() != "del pool fd01::/64 network 1 nat" {
		t.Errorf("while settling:\n%s", text(ops))
	}
	stale := func(o kernel.Object) bool { p, ok := o.(kernel.Pool); return ok && p.Network == 5 }
	if ops = kernel.Diff(mustState(t, f), settling, kernel.Options{KeepRemote: true, Stale: stale}); len(ops) != 2 {
		t.Errorf("with a stale one:\n%s", text(ops))
	}
	if ops = kernel.Diff(mustState(t, f), settling, kernel.Options{}); len(ops) != 3 {
		t.Errorf("settled:\n%s", text(ops))
	}
	ops = kernel.Diff(mustState(t, f), stateOf(), kernel.Options{})
	clear(at)
	for i, op := range ops {
		at[op.Object.Key().String()] = i
	}
	if !(at["gateway is-b1"] < at["link is-b1"] && at["link is-b1"] < at["pool 10.1.0.0/16"]) {
		t.Errorf("order of removal:\n%s", text(ops))
	}
	if err := f.Do(ctx, ops); err != nil {
		t.Fatal(err)
	}
	if left := mustState(t, f); len(left) > 0 {
		t.Errorf("left: %v", left)
	}
}

func mustState(t *testing.T, k kernel.Kernel) kernel.State {
	t.Helper()
	s, err := k.Dump(context.Background())
	if err != nil {
		t.Fatal(err)
	}
	return s
}
