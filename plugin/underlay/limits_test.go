package underlay

import (
	"context"
	"fmt"
	"net/netip"
	"sync/atomic"
	"testing"
	"testing/synctest"
	"time"

	"github.com/isthmus-net/isthmus/internal/cluster"
)

func hostAddress(n int) netip.AddrPort {
	return netip.AddrPortFrom(netip.AddrFrom4([4]byte{10, 0, byte(n >> 8), byte(n)}), 7950)
}

// TestLivenessMonitorProbesAllHosts has ten times as many unresponsive hosts as one round probes.
func TestLivenessMonitorProbesAllHosts(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		missed := map[cluster.HostID]netip.AddrPort{}
		for n := range 10 * maxConcurrentProbes {
			missed[cluster.HostID(fmt.Sprint(n))] = hostAddress(n)
		}
		l := &LivenessMonitor{Hosts: fakeMissingHosts{
			missed: func([]cluster.HostID) map[cluster.HostID]netip.AddrPort { return missed },
			ask: func(_ context.Context, hosts map[cluster.HostID]netip.AddrPort) ProbeResults {
				if len(hosts) > maxConcurrentProbes {
					t.Errorf("%d hosts are asked at once", len(hosts))
				}
				signs := ProbeResults{Hosts: map[cluster.HostID]ProbeResult{}}
				for id := range hosts {
					signs.Hosts[id] = ProbeResult{At: time.Now()}
				}
				return signs
			},
			found: func(ProbeResults) {},
		}}
		go l.Run(t.Context(), nil, nil)
		time.Sleep(5 * time.Minute)
		signs := l.Results()
		for id := range missed {
			if age := time.Since(signs.Hosts[id].At); age > time.Minute {
				t.Fatalf("host %s was last asked %v ago", id, age)
			}
		}
	})
}

// TestFailoverDialsAllHosts has ten times as many hosts as are dialed concurrently, and only the last one answers.
func TestFailoverDialsAllHosts(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		var hosts []netip.AddrPort
		for n := range 10 * failoverDials {
			hosts = append(hosts, hostAddress(n))
		}
		var dialing atomic.Int32
		d := Failover{Instance: fakeInstance{reaches: func(_ netip.Addr, to netip.AddrPort) bool {
			if n := dialing.Add(1); n > failoverDials {
				t.Errorf("%d dials at once", n)
			}
			defer dialing.Add(-1)
			time.Sleep(time.Second)
			return to == hosts[len(hosts)-1]
		}}}
		if !d.reachesAny(t.Context(), netip.Addr{}, hosts) {
			t.Error("the host that answers was not found")
		}
	})
}
