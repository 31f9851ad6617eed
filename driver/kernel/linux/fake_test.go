//go:build kernel

package linux_test

import (
	"context"
	"flag"
	"fmt"
	"maps"
	"net"
	"net/netip"
	"slices"
	"strings"
	"testing"
	"time"

	"pgregory.net/rapid"

	"github.com/isthmus-net/isthmus/driver/kernel"
	"github.com/isthmus-net/isthmus/driver/kernel/kerneltest"
)

// withoutVolatile clears the fields in which Linux and the fake may differ: generated MAC addresses and veth peer
// names.
func withoutVolatile(s kernel.State) kernel.State {
	out := maps.Clone(s)
	for k, o := range out {
		if l, ok := o.(kernel.Link); ok {
			l.Peer = ""
			if l.Kind == kernel.Veth || l.Kind == kernel.VLAN || l.Kind == kernel.Dummy {
				l.MAC = kernel.Link{}.MAC
			}
			out[k] = l
		}
	}
	return out
}

// setRapidChecks sets the number of cases that rapid generates in this test.
func setRapidChecks(t *testing.T, checks string) {
	t.Helper()
	f := flag.Lookup("rapid.checks")
	before := f.Value.String()
	if err := flag.Set(f.Name, checks); err != nil {
		t.Fatal(err)
	}
	t.Cleanup(func() { _ = flag.Set(f.Name, before) })
}

// The fake behaves like Linux: the same operations and manual changes produce the same state in both.
func TestLinuxAgreesWithFake(t *testing.T) {
	t.Parallel()
	agree(t, kerneltest.DrawState)
}

// Like TestLinuxAgreesWithFake, but without tunnels and guards, which some kernels do not support.
func TestLinuxAgreesWithFakeOnParents(t *testing.T) {
	t.Parallel()
	agree(t, kerneltest.DrawLANs)
}

func agree(t *testing.T, plan func(*rapid.T, string, []kernel.Kind) kernel.State) {
	s := newSpace(t)
	s.parent()
	k := s.open()
	ctx := context.Background()
	supported := slices.DeleteFunc(slices.Clone(kerneltest.Kinds), func(kind kernel.Kind) bool { return !supportsKind(t, k, kind) })
	setRapidChecks(t, "30") // deleting real interfaces is slow
	rapid.Check(t, func(t *rapid.T) {
		f := kerneltest.New()
		agree := func(after string) kernel.State {
			real, err := k.Dump(ctx)
			if err != nil {
				t.Fatal(err)
			}
			fake, _ := f.Dump(ctx)
			if got, want := render(withoutVolatile(real)), render(withoutVolatile(fake)); got != want {
				t.Fatalf("after %s: Linux has\n%sthe fake has\n%s", after, got, want)
			}
			return fake
		}
		do := func(ops []kernel.Op) {
			real, fake := k.Do(ctx, ops), f.Do(ctx, ops)
			if (real == nil) != (fake == nil) {
				t.Fatalf("Linux: %v\nfake: %v\nby\n%s", real, fake, text(ops))
			}
			agree(text(ops))
		}
		have, err := k.Dump(ctx)
		if err != nil {
			t.Fatal(err)
		}
		if err := k.Do(ctx, kernel.Diff(have, nil, kernel.Options{})); err != nil {
			t.Fatal(err)
		}
		for range rapid.IntRange(1, 3).Draw(t, "plans") {
			want := plan(t, "want", supported)
			do(kernel.Diff(agree("the start"), want, kernel.Options{}))
			keys := slices.SortedFunc(maps.Keys(want), kernel.CompareKeys)
			for _, key := range keys {
				l, ok := want[key].(kernel.Link)
				if !ok || l.Ownership != kernel.HandedOver {
					continue
				}
				host, _ := want[kernel.Link{Name: l.Peer}.Key()].(kernel.Link)
				h := kernel.Interface{Link: l, Host: host}
				if err := k.CreateInterface(ctx, h); err != nil {
					t.Fatalf("%v", err)
				}
				if err := f.CreateInterface(ctx, h); err != nil {
					t.Fatal(err)
				}
				agree("make " + l.Name)
			}
			for range rapid.IntRange(0, 4).Draw(t, "accidents") {
				if len(keys) == 0 {
					break
				}
				key := rapid.SampledFrom(keys).Draw(t, "victim")
				if o, ok := want[key].(kernel.Link); ok && rapid.Bool().Draw(t, "down") {
					if _, err := s.try("ip link set " + o.Name + " down 2>/dev/null || true"); err != nil {
						t.Fatal(err)
					}
					f.SetDown(o.Name)
					agree("down " + o.Name)
					continue
				}
				do([]kernel.Op{{Action: kernel.Remove, Object: want[key]}})
			}
		}
	})
}

// mustNotReach fails the test if any of the addresses is reachable.
func mustNotReach(t *testing.T, from *space, addresses ...string) {
	t.Helper()
	for _, a := range addresses {
		if err := from.reach(a, 300*time.Millisecond); err == nil {
			t.Errorf("%s is reached", a)
		}
	}
}

// Taking a VXLAN device down disconnects its containers. When it comes up again, their configuration is unchanged, and
// the neighbor entries that the kernel flushed are restored.
func TestLinuxDownAndUp(t *testing.T) {
	t.Parallel()
	kinds := []kernel.Kind{kernel.Macvlan, kernel.Veth}
	for _, kind := range fullOrShort(kinds, kinds[:1]) {
		t.Run(string(kind), func(t *testing.T) {
			a, b := newNodes(t, kind, "192.0.2.")
			mustReach(t, a.box, containerB...)
			a.box.echo(":81")
			fromB := []string{"10.32.0.11:81", "[fd32::11]:81"}
			mustReach(t, b.box, fromB...)
			// Strip "proto kernel_ll", which newer kernels show for the link-local address.
			shown := func() string {
				return a.box.sh("ip -o link show eth0 | cut -d: -f1; ip -o addr show eth0 | sed 's/ proto kernel_ll//; s/ *\\(tentative\\|[\\\\]\\).*//'; ip route show; ip -6 route show")
			}
			before := shown()

			down := kernel.State{}
			for k, o := range a.want {
				if k.Type != "fdb" && k.Type != "neigh" {
					down[k] = o
				}
			}
			v := a.want[kernel.Link{Name: "is-v1"}.Key()].(kernel.Link)
			v.Down = true
			down.Put(v)
			for range fullOrShort(2, 1) {
				apply(t, a.k, down)
				contains(t, a.sh("ip link show is-v1"), "state DOWN")
				mustNotReach(t, a.box, containerB...)
				mustNotReach(t, b.box, fromB...)

				ops := apply(t, a.k, a.want)
				if n := strings.Count(text(ops), "neigh"); n != 3 {
					t.Errorf("%d neighbors restored:\n%s", n, text(ops))
				}
				if again := kerneltest.Recreated(ops); len(again) > 0 {
					t.Errorf("recreated: %q", again)
				}
				mustReach(t, a.box, containerB...)
				mustReach(t, b.box, fromB...)
			}
			after := shown()
			if after != before {
				t.Errorf("was\n%s\nis\n%s", before, after)
			}

			// Simulate Docker starting a container while the device is down.
			a.box.sh("ip link set eth0 down; ip link set eth0 name is-c1; ip link set is-c1 netns %s", a.path())
			apply(t, a.k, down)
			a.start(t)
			mustNotReach(t, a.box, containerB...)
			apply(t, a.k, a.want)
			mustReach(t, a.box, containerB...)
		})
	}
}

// Tunnel packets from a VTEP that is not allowed are dropped on all local addresses. Other packets still arrive.
func TestLinuxDropUnknownVTEPs(t *testing.T) {
	t.Parallel()
	for i, underlay := range []string{"192.0.2.", "fd99::"} {
		kinds := []kernel.Kind{kernel.Macvlan, kernel.Veth}
		for _, kind := range fullOrShort(kinds, kinds[i:i+1]) {
			t.Run(string(kind)+" "+underlay, func(t *testing.T) {
				a, b := newNodes(t, kind, underlay)
				mustReach(t, a.box, containerB...)
				bits := map[bool]int{true: 64, false: 24}[strings.Contains(underlay, ":")]
				admit := kernel.Guard{Rule: kernel.AllowVTEP, Peer: addr(underlay + "1")}
				other := kernel.Guard{Rule: kernel.AllowVTEP, Peer: addr(underlay + "55")}
				dropped := func() (n int) {
					for line := range strings.Lines(b.sh("nft list chain inet isthmus input")) {
						if _, rest, ok := strings.Cut(line, "@admitted"); ok {
							_, rest, _ = strings.Cut(rest, "counter packets ")
							_, _ = fmt.Sscan(rest, &n)
						}
					}
					return n
				}
				stranger := kernel.State{}
				for k, o := range b.want {
					if k != admit.Key() {
						stranger[k] = o
					}
				}
				stranger.Put(other)
				for range fullOrShort(2, 1) {
					apply(t, b.k, stranger)
					mustNotReach(t, a.box, containerB...)
					if dropped() == 0 {
						t.Error("nothing was dropped: the test proves nothing")
					}
					apply(t, b.k, b.want)
					mustReach(t, a.box, containerB...)
				}

				// The kernel accepts tunnel packets on all addresses, but the guard accepts them only on the VTEP,
				// because other hosts block their containers only from sending to that address.
				b.sh("ip addr add %s77/%d dev u0 nodad", underlay, bits)
				for _, o := range a.want {
					if f, ok := o.(kernel.FDB); ok {
						delete(a.want, f.Key())
						f.Dst = addr(underlay + "77")
						a.want.Put(f)
					}
				}
				apply(t, a.k, a.want)
				mustNotReach(t, a.box, containerB...)
				b.sh("nft flush chain inet isthmus input")
				mustReach(t, a.box, containerB...)

				// The guard affects only the tunnel port.
				apply(t, b.k, stranger)
				at := netip.AddrPortFrom(addr(underlay+"2"), 9998)
				var socket net.PacketConn
				if err := b.in(func() (err error) { socket, err = net.ListenPacket("udp", at.String()); return err }); err != nil {
					t.Fatal(err)
				}
				defer socket.Close()
				await(t, "another port is open", func() error {
					err := a.in(func() error {
						c, err := net.Dial("udp", at.String())
						if err == nil {
							defer c.Close()
							_, err = c.Write([]byte("hello"))
						}
						return err
					})
					if err != nil {
						return err
					}
					_ = socket.SetReadDeadline(time.Now().Add(100 * time.Millisecond))
					_, _, err = socket.ReadFrom(make([]byte, 10))
					return err
				})
			})
		}
	}
}

// The guards do not affect third-party tunnels that this host forwards.
func TestLinuxThirdPartyTunnelsPassThrough(t *testing.T) {
	t.Parallel()
	left, router, right := newSpace(t), newSpace(t), newSpace(t)
	left.sh("ip link add u0 type veth peer name l0 netns %s; ip addr add 192.0.2.1/24 dev u0; ip link set u0 up; ip route add default via 192.0.2.254", router.path())
	right.sh("ip link add u0 type veth peer name r0 netns %s; ip addr add 198.51.100.1/24 dev u0; ip link set u0 up; ip route add default via 198.51.100.254", router.path())
	router.sh("ip addr add 192.0.2.254/24 dev l0; ip link set l0 up; ip addr add 198.51.100.254/24 dev r0; ip link set r0 up; echo 1 > /proc/sys/net/ipv4/ip_forward")
	k := router.open()
	end := netip.MustParseAddrPort("192.0.2.254:8475")
	apply(t, k, stateOf(kernel.Guard{Rule: kernel.NoTrack, Tunnel: end}, kernel.Guard{Rule: kernel.DropUnknownVTEPs, Tunnel: end}))
	receive := func(at *space, address string) (get func() error, closeIt func()) {
		var socket net.PacketConn
		if err := at.in(func() (err error) { socket, err = net.ListenPacket("udp4", address); return err }); err != nil {
			t.Fatal(err)
		}
		return func() error {
			err := left.in(func() error {
				c, err := net.Dial("udp4", address)
				if err == nil {
					defer c.Close()
					_, err = c.Write([]byte("hello"))
				}
				return err
			})
			if err != nil {
				return err
			}
			_ = socket.SetReadDeadline(time.Now().Add(100 * time.Millisecond))
			_, _, err = socket.ReadFrom(make([]byte, 10))
			return err
		}, func() { socket.Close() }
	}
	through, end1 := receive(right, "198.51.100.1:8475")
	defer end1()
	await(t, "another host's tunnel passes", through)
	here, end2 := receive(router, "192.0.2.254:8475")
	defer end2()
	for range 3 {
		if here() == nil {
			t.Fatal("a packet from an unknown VTEP arrived")
		}
	}
	apply(t, k, stateOf(kernel.Guard{Rule: kernel.NoTrack, Tunnel: end}, kernel.Guard{Rule: kernel.DropUnknownVTEPs, Tunnel: end}, kernel.Guard{Rule: kernel.AllowVTEP, Peer: addr("192.0.2.1")}))
	await(t, "a packet from an allowed VTEP arrives", here)
}

// An MTU change is applied to running containers.
func TestLinuxChangesMTU(t *testing.T) {
	t.Parallel()
	kinds := []kernel.Kind{kernel.Macvlan, kernel.Veth}
	for _, kind := range fullOrShort(kinds, kinds[:1]) {
		t.Run(string(kind), func(t *testing.T) {
			a, _ := newNodes(t, kind, "192.0.2.")
			mustReach(t, a.box, containerB...)
			change := func(mtu int) {
				t.Helper()
				for k, o := range a.want {
					if l, ok := o.(kernel.Link); ok {
						l.MTU = mtu
						a.want[k] = l
					}
				}
				a.h.Link.MTU, a.h.Host.MTU = mtu, mtu
				apply(t, a.k, a.want)
				if made, err := a.k.RestoreInterface(context.Background(), a.h); made || err != nil {
					t.Errorf("restore: %v, %v", made, err)
				}
			}
			index := a.box.sh("cat /sys/class/net/eth0/ifindex 2>/dev/null || ip -o link show eth0 | cut -d: -f1")
			change(1300)
			contains(t, a.box.sh("ip link show eth0"), "mtu 1300")
			mustReach(t, a.box, containerB...)
			change(1400)
			contains(t, a.box.sh("ip link show eth0"), "mtu 1400")
			if now := a.box.sh("cat /sys/class/net/eth0/ifindex 2>/dev/null || ip -o link show eth0 | cut -d: -f1"); now != index {
				t.Errorf("recreated: index was %s, is %s", index, now)
			}
		})
	}
}
