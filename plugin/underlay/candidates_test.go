//go:build kernel

package underlay

import (
	"fmt"
	"net"
	"net/netip"
	"strings"
	"testing"

	"github.com/isthmus-net/isthmus/driver/kernel"
	"github.com/isthmus-net/isthmus/internal/lan/lantest"
	"github.com/isthmus-net/isthmus/plugin/config"
)

func multihomedHost(t *testing.T) *lantest.Namespace {
	ns := lantest.NewNamespace(t)
	ns.Sh(`ip link add eth0 type veth peer name eth1; ip link add off0 type veth peer name bare0
		ip link set eth0 up; ip link set eth1 mtu 1400 up; ip link set bare0 up
		ip link property add dev eth0 altname other0
		for a in 10.0.0.1/24 10.0.0.9/24 10.7.0.1/32 fd00::1/64; do ip addr add $a dev eth0; done
		for a in 10.0.0.2/24 10.7.0.1/32 fd01::1/64 "10.2.0.1 peer 10.3.0.2" "fd02::1 peer fd03::2"; do ip addr add $a dev eth1; done
		ip addr add 10.4.0.1/24 dev off0; ip addr add 10.5.0.1/24 dev lo`)

	return ns
}

// allLinks reads every interface with the standard library.
func allLinks() (out []link, err error) {
	interfaces, err := net.Interfaces()
	if err != nil {
		return nil, err
	}

	for _, i := range interfaces {
		addrs, err := i.Addrs()
		if err != nil {
			return nil, err
		}

		var prefixes []netip.Prefix
		for _, a := range addrs {
			prefixes = append(prefixes, netip.MustParsePrefix(a.String()))
		}

		if i.Flags&net.FlagUp != 0 {
			out = append(out, linkOf(i, prefixes))
		}
	}

	return out, nil
}

// TestCandidateLinks checks that ADVERTISE selects the same underlay from the candidates as from all interfaces.
func TestCandidateLinks(t *testing.T) {
	addrs := strings.Fields("10.0.0.1 10.0.0.2 10.0.0.3 10.0.0.9 10.2.0.1 10.3.0.2 10.4.0.1 10.5.0.7 10.7.0.1 fd00::1 fd01::1 fd02::1 fd03::2")
	others := strings.Fields("lo eth0 eth1 off0 bare0 other0 missing0 10.0.0.0/8 10.0.0.8/30 10.4.0.0/16 fd00::/8 fe80::/10")
	ns := multihomedHost(t)

	var all, candidates []link
	if err := ns.In(func() (err error) { all, err = allLinks(); return err }); err != nil {
		t.Fatal(err)
	}

	for _, setting := range append(others, addrs...) {
		advertise, err := config.ParseAdvertise(setting)
		if err != nil {
			t.Fatal(err)
		}
		if err := ns.In(func() (err error) { candidates, err = candidateLinks(advertise); return err }); err != nil {
			t.Fatalf("%s: %v", setting, err)
		}

		for _, current := range addrs {
			got := fmt.Sprint(pick(advertise, candidates, netip.MustParseAddr(current)))
			want := fmt.Sprint(pick(advertise, all, netip.MustParseAddr(current)))
			if got != want {
				t.Errorf("%s with %s in use: got %s, want %s", setting, current, got, want)
			}
		}
	}
}

// TestFindIgnoresContainers counts allocations, because reading an interface or an address needs at least one.
func TestFindIgnoresContainers(t *testing.T) {
	const interfaces = 40

	quiet, busy := multihomedHost(t), multihomedHost(t)
	busy.Sh(`for n in $(seq %d); do
		echo link add c$n up type veth peer name p$n; echo addr add fe80::$n/64 dev c$n
		done | ip -batch -`, interfaces)

	count := func(ns *lantest.Namespace, advertise config.Advertise) float64 {
		return testing.AllocsPerRun(5, func() {
			err := ns.In(func() error {
				_, err := Find(t.Context(), routeless{}, advertise, kernel.UnderlayLink{})
				return err
			})
			if err != nil {
				t.Fatal(err)
			}
		})
	}

	for _, advertise := range []config.Advertise{
		{Interface: "eth0"},
		{Addr: netip.MustParseAddr("10.0.0.1")},
		{Prefix: netip.MustParsePrefix("10.0.0.0/24")},
	} {
		if more := count(busy, advertise) - count(quiet, advertise); more >= interfaces {
			t.Errorf("ADVERTISE=%s: %d interfaces cause %.0f allocations", advertise, interfaces, more)
		}
	}
}
