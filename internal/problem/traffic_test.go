package problem

import (
	"fmt"
	"maps"
	"net/netip"
	"slices"
	"strings"
	"testing"

	"github.com/isthmus-net/isthmus/internal/cluster"
)

const overlayTraffic = OnUplink | ViaUnderlay | ViaVXLAN

func TestSummarizeLosses(t *testing.T) {
	on := func(host string) []Host { return []Host{{ID: cluster.HostID(host), Name: host}} }
	losses := []Problem{
		New(TrafficLost, Facts{Network: "app", Hosts: on("b"), Traffic: overlayTraffic, Seen: "IPv4"}),
		New(TrafficLost, Facts{Network: "app", Hosts: on("b"), Traffic: overlayTraffic, Seen: "IPv6"}),
		New(TrafficLost, Facts{Network: "app", Hosts: on("c"), Traffic: overlayTraffic}),
		New(TrafficLost, Facts{Network: "front", Subject: "back", Hosts: on("b"), Traffic: overlayTraffic}),
	}

	for _, c := range []struct {
		other Problem
		want  string
	}{
		{New(KeyDiffers, Facts{}), "[app: b, c front: b]"},
		{New(DiskFull, Facts{}), "[app: b, c front: b]"},
		{New(TunnelCut, Facts{Hosts: on("b")}), "[app: c]"},
		{New(Unreached, Facts{Network: "app", Hosts: on("c")}), "[app: b front: b]"},
		{New(SubnetNeeded, Facts{Network: "back"}), "[app: b, c]"},
		{New(LinkDown, Facts{}), "[]"},
	} {
		summary := SummarizeLosses(append([]Problem{c.other}, losses...))

		var got []string
		for _, p := range summary[1:] {
			got = append(got, p.Network+": "+p.value("hosts"))
		}

		if fmt.Sprint(got) != c.want || summary[0].Code != c.other.Code {
			t.Errorf("with %s: got %s, want %s", c.other.Code, got, c.want)
		}
	}
}

// TestCausesExplainOnlyTheirLosses applies each cause to losses of all kinds with one host.
func TestCausesExplainOnlyTheirLosses(t *testing.T) {
	const direct = OnUplink | ViaUnderlay | Forwarded | Filtered | Direct

	losses := map[string]Traffic{
		"overlay":       OverIPv4 | overlayTraffic,
		"overlay6":      OverIPv6 | overlayTraffic,
		"overlay-large": OverIPv4 | overlayTraffic | OnlyLarge,
		"encrypted":     OverIPv4 | OnUplink | ViaUnderlay | ViaWireGuard | ViaEncryptedVXLAN,
		"direct":        OverIPv4 | direct,
		"direct6":       OverIPv6 | direct,
		"bgp":           OverIPv4 | direct | ViaBGP,
		"bgp6":          OverIPv6 | direct | ViaBGP,
		"macvlan":       OverIPv4 | OnUplink,
		"macvlan-large": OverIPv4 | OnUplink | OnlyLarge,
		"storage-large": OverIPv4 | OnlyLarge, // a LAN on another interface
	}

	peer := []Host{{ID: "b", Name: "b"}}
	ends := map[Traffic][]netip.Addr{
		OverIPv4: {netip.MustParseAddr("10.0.1.1"), netip.MustParseAddr("10.0.2.1")},
		OverIPv6: {netip.MustParseAddr("fd00::1:1"), netip.MustParseAddr("fd00::2:1")},
	}
	subnet := func(text string) []netip.Prefix { return []netip.Prefix{netip.MustParsePrefix(text)} }

	for _, c := range []struct {
		cause    Problem
		explains string
	}{
		{New(BGPDown, Facts{}), "bgp bgp6"},
		{New(BGPDown, Facts{Traffic: NoTraffic}), ""},
		{New(BlocksWithoutIPv6, Facts{}), "bgp6"},
		{New(NextHopUnfit, Facts{}), ""},
		{New(ForwardOff, Facts{}), "bgp direct"},
		{New(Forward6Off, Facts{}), "bgp6 direct6"},
		{New(ForwardPolicy, Facts{}), ""},
		{New(KernelRefuses, Facts{}), ""},
		{New(ParentMissing, Facts{}), ""},
		{New(ParentDown, Facts{Network: "macvlan"}), "macvlan"},
		{New(NeighboursFull, Facts{Traffic: OverIPv6}), "bgp6 direct6 overlay6"},
		{New(ConntrackFull, Facts{}), "bgp bgp6 direct direct6"},
		{New(ChainDrops, Facts{Subnets: subnet("fd00::/64")}), "bgp6 direct6"},
		{New(HostSilent, Facts{Hosts: peer}), "bgp bgp6 direct direct6 encrypted overlay overlay6"},
		{New(HostSilent, Facts{Hosts: []Host{{ID: "c"}}}), ""},
		{New(TunnelCut, Facts{Hosts: peer, Traffic: ViaVXLAN}), "overlay overlay6"},
		{New(TunnelCut, Facts{Hosts: peer, Traffic: ViaGRE}), ""},
		{New(NoRelay, Facts{Hosts: peer}), "encrypted"},
		{New(PathNarrow, Facts{Hosts: peer}), "macvlan-large overlay-large"},
		{New(MTUFixed, Facts{Network: "overlay"}), ""},
		{New(MTUFixed, Facts{Network: "overlay-large"}), "overlay-large"},
		{New(Unrouted, Facts{Network: "direct", Hosts: peer, Subnets: subnet("fd00::2:0/112")}), ""},
		{New(Unrouted, Facts{Network: "direct6", Hosts: peer, Subnets: subnet("fd00::2:0/112")}), "direct6"},
		{New(AddressOnLAN, Facts{Address: "10.0.1.1"}), ""},
		{DuplicateOnLAN("macvlan", ends[OverIPv4][0], cluster.MAC{}), "macvlan"},
		{DuplicateOnLAN("macvlan", ends[OverIPv4][0].Next(), cluster.MAC{}), ""},
		{New(RouteToAbsent, Facts{Network: "direct"}), ""},
	} {
		var explained []string
		for _, name := range slices.Sorted(maps.Keys(losses)) {
			traffic := losses[name]
			loss := New(TrafficLost, Facts{Network: name, Hosts: peer, Traffic: traffic, Ends: ends[traffic&(OverIPv4|OverIPv6)]})

			if len(SummarizeLosses([]Problem{c.cause, loss})) == 1 {
				explained = append(explained, name)
			}
		}

		if got := strings.Join(explained, " "); got != c.explains {
			t.Errorf("%s explains %q, want %q", c.cause.Key(), got, c.explains)
		}
	}
}
