package monitor

import (
	"context"
	"net/netip"
	"strings"
	"testing"
	"time"

	"github.com/isthmus-net/isthmus/driver/kernel"
	"github.com/isthmus-net/isthmus/driver/plan"
)

var insideEcho = kernel.Echo{Dst: netip.MustParseAddr("10.1.0.2")}

// remoteKernel gives the same answers for all hosts.
type remoteKernel struct {
	Kernel
	answers
	connections int
}

func (k *remoteKernel) Ping(_ context.Context, echoes []kernel.Echo) (out []bool, _ error) {
	for _, e := range echoes {
		if e == insideEcho {
			out = append(out, k.inside)
		} else {
			out = append(out, k.ping)
		}
	}

	return out, nil
}

func (k *remoteKernel) ProbePorts(_ context.Context, probes []kernel.PortProbe) (out []kernel.PortState, _ error) {
	for _, p := range probes {
		if p.UDP {
			out = append(out, k.tunnel)
		} else {
			out = append(out, k.port)
			k.connections++
		}
	}

	return out, nil
}

func TestHosts(t *testing.T) {
	rounds := map[rune]answers{
		'-': {},
		'p': {ping: true},
		'c': {port: kernel.PortClosed},
		'o': {port: kernel.PortOpen},
		'r': {ping: true, tunnel: kernel.PortClosed},
		'f': {ping: true, inside: true, tunnel: kernel.PortClosed},
	}

	check := plan.HostCheck{Host: "other"}
	to := netip.MustParseAddrPort("192.0.2.2:7950")

	for _, c := range []struct {
		name, rounds, forwards string
		connections            int
	}{
		{"plugin stopped", "pppp", "yyyy", 1},
		{"plugin stopped, pings dropped", "cccc", "yyyy", 4},
		{"plugin stalled, pings dropped", "oooo", "yyyy", 4},
		{"host failed", "-----", "nnnnn", 3},
		{"first probe lost", "-pp", "nyy", 2},
		{"two probes lost", "p--p", "yyyy", 3},
		{"host failed later, and booted without its plugin", "p---pp", "yyynnn", 3},
		{"host rebooted between two probes", "prp", "ynn", 1},
		{"host-gw: tunnel port rejected", "ffff", "yyyy", 1},
		{"host-gw: tunnel port rejected, two pings lost", "frrf", "yyyy", 1},
		{"host-gw: pings in the network dropped", "pppp", "yyyy", 1},
		{"host-gw: rebooted, ICMP errors limited", "prppf", "yyynn", 1},
		{"host-gw: rebooted before the first probe", "rppp", "nnnn", 1},
	} {
		t.Run(c.name, func(t *testing.T) {
			probe := plan.HostProbe{Echo: kernel.Echo{Dst: to.Addr()}, Port: kernel.PortProbe{Dst: to}, Tunnel: kernel.PortProbe{Dst: to, UDP: true}}
			if strings.HasPrefix(c.name, "host-gw") {
				probe.Inside = []kernel.Echo{insideEcho}
			}

			probes := map[plan.HostCheck]plan.HostProbe{check: probe}
			k := &remoteKernel{}
			m := NewHosts(Config{Kernel: k, Interval: time.Second})

			for i, round := range c.rounds {
				k.answers = rounds[round]
				m.Watch(probes)

				checks, due := m.due()
				m.probe(t.Context(), checks, due)

				if forwards, isProbed := m.Forwarding()[check]; !isProbed || forwards != (c.forwards[i] == 'y') {
					t.Errorf("after round %d, the result is %v", i+1, m.Forwarding())
				}
			}

			if k.connections != c.connections {
				t.Errorf("opened %d connections, want %d", k.connections, c.connections)
			}

			m.Watch(nil)
			m.Watch(probes)

			if len(m.Forwarding()) > 0 {
				t.Errorf("the result %v remains after the plugin has returned", m.Forwarding())
			}
		})
	}
}
