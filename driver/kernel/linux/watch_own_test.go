//go:build kernel

package linux_test

import (
	"net/netip"
	"testing"

	"github.com/isthmus-net/isthmus/driver/kernel"
)

// TestLinuxWatchOmitsStarts checks that the effects of a container start cause no signal, unless the interface is watched.
func TestLinuxWatchOmitsStarts(t *testing.T) {
	t.Parallel()

	s, box := newSpace(t), newSpace(t)
	k := s.open()

	want := networks("192.0.2.1", "192.0.2.9")
	want.Put(kernel.Source{Dev: "is-b2", IP: addr("10.0.0.6")})
	apply(t, k, want)

	for n := range 2 {
		s.sh("ip link add is-p%[1]d group %[2]d master is-b2 mtu 1420 type veth peer name is-e%[1]d group %[2]d", n, kernel.Group)
		s.sh("ip link set is-p%[1]d addrgenmode none; ip link set is-p%[1]d up", n)
	}

	// The kernel reports the carriers of new interfaces with a delay, unless they are queried.
	s.sh("for link in is-v1 is-v2 is-a1 is-p0 is-p1 is-b2; do ip link show $link; done")
	await(t, "the bridge is up", func() error {
		_, err := s.try("ip link show is-b2 | grep 'state UP'")
		return err
	})

	w := watch(t, s, k)
	w.settle()

	for _, o := range []kernel.Object{
		kernel.FDB{Dev: "is-v1", MAC: mac(7), Dst: addr("192.0.2.9")},
		kernel.Neighbor{Dev: "is-v1", IP: addr("10.0.0.7"), MAC: mac(7)},
		kernel.Neighbor{Dev: "is-v1", IP: addr("fd02::7"), MAC: mac(7)},
		kernel.Route{Dst: netip.MustParsePrefix("10.0.0.7/32"), Dev: "is-b2"},
		kernel.Source{Dev: "is-b2", IP: addr("10.0.0.7")},
	} {
		if err := k.Do(t.Context(), []kernel.Op{{Action: kernel.Add, Object: o}}); err != nil {
			t.Fatal(err)
		}
		if w.quiet() {
			t.Errorf("signaled after adding %s", o)
		}
	}

	s.sh("bridge link set dev is-p0 hairpin on")
	moveToSandbox(s, box, "is-e0", "eth0")
	s.sh("ip link show is-p0")

	if w.quiet() {
		t.Error("signaled after the move of an interface")
	}

	k.WatchLinks("is-e1")
	w.expectSignal("ip link set is-e1 netns " + box.path())
	w.expectSignal("bridge link set dev is-p0 hairpin off")
	w.expectSignal("ip route replace blackhole 10.0.0.7 proto 105 metric 26995")
	w.expectSignal("nft add element inet isthmus sources4 '{ is-b2 . 10.0.0.8 }'")
	w.expectSignal("nsenter --net=" + box.path() + " ip link del eth0")
}
