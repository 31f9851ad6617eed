package monitor

import (
	"net/netip"
	"testing"
	"time"

	"github.com/isthmus-net/isthmus/driver/kernel"
	"github.com/isthmus-net/isthmus/driver/plan"
	"github.com/isthmus-net/isthmus/internal/cluster"
)

// fixedInput is a driver that only supplies the input of a plan.
type fixedInput struct {
	Driver
	input plan.Input
}

func (d *fixedInput) PlanInput() plan.Input { return d.input }
func (d *fixedInput) Changed()              {}

// TestGateways checks that a gateway host counts as dead only if it has failed, even if its firewall drops pings.
func TestGateways(t *testing.T) {
	rounds := map[rune]answers{
		'-': {},
		'p': {ping: true},
		'c': {port: kernel.PortClosed},
		'o': {port: kernel.PortOpen},
	}

	address := netip.MustParseAddrPort("192.0.2.2:7950")

	for _, c := range []struct {
		name         string
		isPending    bool
		state        cluster.MemberState
		rounds, dead string
		connections  int
	}{
		{"host fails and returns", false, cluster.Alive, "pp----pp", "nnnnyyyn", 0},
		{"pings dropped", false, cluster.Alive, "-----", "nnnnn", 0},
		{"pings dropped at first", false, cluster.Alive, "----pp", "nnnnnn", 0},
		{"restart, pings dropped, other records missing", true, cluster.Alive, "-----", "nnnnn", 0},
		{"restart, pings dropped, other plugin stopped", true, cluster.Failed, "ccccc", "nnnnn", 5},
		{"restart, pings dropped, other plugin slow", true, cluster.Failed, "oo-oo", "nnnnn", 5},
		{"restart, host down", true, cluster.Failed, "----", "nnyy", 4},
		{"restart, host fails later", true, cluster.Alive, "p---", "nnny", 0},
		{"restart, pings answered", true, cluster.Failed, "pppp", "nnnn", 1},
	} {
		t.Run(c.name, func(t *testing.T) {
			d := &fixedInput{}
			d.input.GossipPending = c.isPending
			d.input.Members = []cluster.Member{{ID: "other", Address: address, State: c.state, Info: cluster.HostInfo{VTEP: address.Addr()}}}

			k := &remoteKernel{}
			m := NewGateways(Config{Kernel: k, Driver: d, Interval: time.Second})
			m.Watch(map[cluster.HostID]netip.Addr{"other": address.Addr()})

			for i, round := range c.rounds {
				k.answers = rounds[round]
				m.probe(t.Context())

				if isDead := m.Dead()["other"]; isDead != (c.dead[i] == 'y') {
					t.Errorf("after round %d, the host counts as dead: %t", i+1, isDead)
				}
			}

			if k.connections != c.connections {
				t.Errorf("opened %d connections, want %d", k.connections, c.connections)
			}
		})
	}
}
