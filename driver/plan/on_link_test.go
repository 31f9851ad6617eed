package plan

import (
	"net/netip"
	"testing"

	"github.com/isthmus-net/isthmus/driver/intent"
	"github.com/isthmus-net/isthmus/driver/kernel"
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
