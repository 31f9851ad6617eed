//go:build kernel

package linux_test

import (
	"fmt"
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

	// The kernel reports the carriers of new interfaces with a delay, so the first starts may see unrelated signals.
	const attempts = 10

	for n := range attempts + 1 {
		s.sh("ip link add is-p%[1]d group %[2]d master is-b2 mtu 1420 type veth peer name is-e%[1]d group %[2]d", n, kernel.Group)
		s.sh("ip link set is-p%[1]d addrgenmode none; ip link set is-p%[1]d up", n)
	}

	w := watch(t, s, k)

	for n := byte(0); ; n++ {
		w.settle()

		ip := netip.AddrFrom4([4]byte{10, 0, 1, n})
		added := stateOf(
			kernel.FDB{Dev: "is-v1", MAC: mac(20 + n), Dst: addr("192.0.2.9")},
			kernel.Neighbor{Dev: "is-v1", IP: ip, MAC: mac(20 + n)},
			kernel.Neighbor{Dev: "is-v1", IP: addr(fmt.Sprint("fd02::1:", n)), MAC: mac(20 + n)},
			kernel.Route{Dst: netip.PrefixFrom(ip, 32), Dev: "is-b2"},
			kernel.Source{Dev: "is-b2", IP: ip},
		)
		if err := k.Do(t.Context(), kernel.Diff(nil, added, kernel.Options{})); err != nil {
			t.Fatal(err)
		}

		s.sh("bridge link set dev is-p%d hairpin on", n)
		moveToSandbox(s, box, fmt.Sprint("is-e", n), fmt.Sprint("eth", n))
		await(t, "the port forwards", func() error {
			_, err := s.try(fmt.Sprintf("bridge link show dev is-p%d | grep forwarding", n))
			return err
		})

		if !w.quiet() {
			break
		}
		if n == attempts-1 {
			t.Fatal("each start caused a signal")
		}
	}

	last := fmt.Sprint("is-e", attempts)
	k.WatchLinks(last)

	w.expectSignal("ip link set " + last + " netns " + box.path())
	w.expectSignal("bridge link set dev is-p0 hairpin off")
	w.expectSignal("ip route replace blackhole 10.0.1.0 proto 105 metric 26995")
	w.expectSignal("nft add element inet isthmus sources4 '{ is-b2 . 10.0.0.8 }'")
	w.expectSignal("nsenter --net=" + box.path() + " ip link del eth0")
}
