//go:build kernel

package linux_test

import (
	"fmt"
	"net/netip"
	"slices"
	"testing"

	"github.com/isthmus-net/isthmus/driver/kernel"
)

func TestLinuxRoutesInOtherTables(t *testing.T) {
	t.Parallel()

	a, b := newSpace(t), newSpace(t)
	k := a.open()
	join(a, b, "192.0.2.1/24", "192.0.2.2/24")

	a.sh(`ip link add vpn type veth peer name far; ip link set vpn up; ip link set far up
		echo 1 >/proc/sys/net/ipv4/ip_forward
		ip route add 10.64.1.0/24 via 192.0.2.2 proto 105
		ip rule add lookup 52 priority 5270; ip -6 rule add lookup 52 priority 5270
		ip route add 10.64.0.0/12 dev vpn table 52; ip route add fd52::/48 dev vpn table 52
		ip route add 0.0.0.0/1 dev vpn table 52; ip route add throw 10.70.0.0/16 table 52
		ip route add 10.99.0.0/16 dev vpn table 99
		ip rule add to 198.51.100.9 lookup 1000; ip route add default via 192.0.2.9 table 1000
		ip rule add from 192.0.2.2 iif u0 lookup main priority 100
		ip route add 203.0.113.0/24 nexthop via 192.0.2.3 nexthop via 192.0.2.4`)

	routes, err := k.OtherRoutes(t.Context())

	want := "[10.64.0.0/12 dev vpn table 52 proto boot" +
		" 192.0.2.0/24 dev u0 proto kernel" +
		" 198.51.100.9/32 via 192.0.2.9 dev u0 table 1000 proto boot" +
		" 203.0.113.0/24 via 192.0.2.3 dev u0 proto boot" +
		" 203.0.113.0/24 via 192.0.2.4 dev u0 proto boot" +
		" fd52::/48 dev vpn table 52 proto boot]"
	if got := fmt.Sprint(routes); err != nil || got != want {
		t.Errorf("got %s, %v\nwant %s", got, err, want)
	}

	taken, err := k.Destinations(t.Context())
	for dst, want := range map[string]bool{"10.64.0.0/12": true, "10.99.0.0/16": false, "0.0.0.0/1": false} {
		if err != nil || slices.Contains(taken, netip.MustParsePrefix(dst)) != want {
			t.Errorf("%s in the destinations %v: want %t; %v", dst, taken, want, err)
		}
	}

	for q, want := range map[kernel.RouteQuery]string{
		{Dst: addr("10.64.1.5")}: "10.64.0.0/12 dev vpn table 52 proto boot false",
		{Dst: addr("fd52::5")}:   "fd52::/48 dev vpn table 52 proto boot false",
		{Dst: addr("10.64.1.5"), Src: addr("192.0.2.2"), In: "u0"}: "10.64.1.0/24 via 192.0.2.2 dev u0 proto 105 true",
	} {
		r, err := k.LookupRoute(t.Context(), q)
		if got := fmt.Sprint(r.OtherRoute, r.IsOurs); err != nil || got != want {
			t.Errorf("%+v: got %s, %v; want %s", q, got, err, want)
		}
	}

	// The route with our protocol number causes a signal, which follows the notification for the command.
	w := watch(t, a, k)
	for i, command := range []string{"ip route del 10.64.0.0/12 table 52", "ip rule add lookup 99"} {
		before := k.RouteChanges()
		w.expectSignal(fmt.Sprintf("%s; ip route add 10.%d.0.0/16 via 192.0.2.2 proto 105", command, i))

		if k.RouteChanges() == before {
			t.Errorf("%s is not counted", command)
		}
	}
}
