package plan

import (
	"net/netip"
	"slices"
	"testing"

	"github.com/isthmus-net/isthmus/driver/intent"
	"github.com/isthmus-net/isthmus/driver/kernel"
	"github.com/isthmus-net/isthmus/internal/cluster"
)

func TestKeepTunnelsOnLink(t *testing.T) {
	device := func(name, address string, isUp bool) kernel.Device {
		return kernel.Device{Name: name, Up: isUp, Loopback: name == "lo", Addrs: []netip.Prefix{netip.MustParsePrefix(address)}}
	}

	public := device("eth0", "192.0.2.2/24", true)
	private := device("eth1", "10.0.0.2/24", true)

	for name, c := range map[string]struct {
		mode  string
		links []kernel.Device
		want  string
	}{
		"two links":         {intent.ModeVXLAN, []kernel.Device{public, private}, "guard only-on-link 10.0.0.2:8475 8476 24 eth1"},
		"link is down":      {intent.ModeHostGW, []kernel.Device{public, device("eth1", "10.0.0.2/24", false)}, "guard only-on-link 10.0.0.2:8475 8476 0 eth1"},
		"address is lost":   {intent.ModeVXLAN, []kernel.Device{public}, "guard only-on-link 10.0.0.2:8475 8476 0 eth1"},
		"address has moved": {intent.ModeVXLAN, []kernel.Device{device("br0", "10.0.0.2/24", true), public}, "guard only-on-link 10.0.0.2:8475 8476 24 br0"},
		"one link":          {intent.ModeVXLAN, []kernel.Device{private}, ""},
		"loopback":          {intent.ModeVXLAN, []kernel.Device{public, device("lo", "10.0.0.2/24", true)}, ""},
		"no tunnel":         {intent.ModeMacvlan, []kernel.Device{public, private}, ""},
	} {
		s := &Segment{}
		s.Def.Mode = c.mode

		plan := Plan{State: kernel.State{}, Segments: []*Segment{s}}
		plan.keepTunnelsOnLink(Input{VTEP: netip.MustParseAddr("10.0.0.2"), Port: 8475, UnderlayLink: "eth1", Links: c.links})

		got := ""
		for _, o := range plan.State {
			got += o.String()
		}

		if got != c.want {
			t.Errorf("%s: got %q, want %q", name, got, c.want)
		}
	}
}

func TestSpecificRoutesLeaveTheLink(t *testing.T) {
	route := func(dst, dev string, table uint32) kernel.OtherRoute {
		return kernel.OtherRoute{Dst: netip.MustParsePrefix(dst), Dev: dev, Table: table}
	}

	input := Input{VTEP: netip.MustParseAddr("10.0.0.2"), Port: 8475, UnderlayLink: "eth1", Host: "host2"}
	input.ClusterState = &cluster.State{Hosts: map[cluster.HostID]cluster.Host{"host3": {ID: "host3", Session: 1, VTEP: netip.MustParseAddr("10.0.0.3")}}}
	input.OtherRoutes = []kernel.OtherRoute{
		route("10.0.0.3/32", "cable", 0), route("10.0.0.0/16", "vpn", 52), route("10.0.0.9/32", "cable", 0),
		route("10.0.0.0/24", "eth1", 0), route("192.0.2.0/24", "eth0", 0), route("0.0.0.0/1", "eth0", 0), route("10.0.0.0/8", "", 0),
	}

	for isUp, want := range map[bool][]string{
		true:  {"10.0.0.0/16 vpn", "10.0.0.3/32 cable", "10.0.0.9/32 cable"},
		false: {"10.0.0.0/16 vpn", "10.0.0.3/32 cable"},
	} {
		input.Links = []kernel.Device{
			{Name: "eth0", Up: true, Addrs: []netip.Prefix{netip.MustParsePrefix("192.0.2.2/24")}},
			{Name: "eth1", Up: isUp, Addrs: []netip.Prefix{netip.MustParsePrefix("10.0.0.2/24")}},
		}

		s := &Segment{}
		s.Def.Mode = intent.ModeVXLAN

		plan := Plan{State: kernel.State{}, Segments: []*Segment{s}}
		plan.keepTunnelsOnLink(input)

		var got []string
		for _, o := range plan.State {
			if g := o.(kernel.Guard); g.Rule == kernel.AllowOffLink {
				got = append(got, g.Subnet.String()+" "+g.Out)
			}
		}

		if slices.Sort(got); !slices.Equal(got, want) {
			t.Errorf("link up %t: got %q, want %q", isUp, got, want)
		}
	}
}
