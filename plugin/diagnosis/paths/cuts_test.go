package paths

import (
	"context"
	"errors"
	"fmt"
	"net/netip"
	"sync/atomic"
	"testing"
	"testing/synctest"
	"time"

	"github.com/isthmus-net/isthmus/driver"
	"github.com/isthmus-net/isthmus/internal/cluster"
	"github.com/isthmus-net/isthmus/plugin/diagnosis/paths/probe"
)

// pathFault describes what a path loses.
type pathFault struct {
	control, vxlan, wireguard bool
	isNarrow                  bool
	isStopped                 bool // gossip reports the plugin as failed
}

// faultyPath answers all probes that its fault spares.
type faultyPath struct {
	fakePath
	fault atomic.Pointer[pathFault]
}

func (f *faultyPath) send(by probe.Route, size int) error {
	fault := f.fault.Load()

	isLost := fault.control
	switch {
	case by.VNI != 0:
		isLost = fault.vxlan
	case by.To.Addr().Is6():
		isLost = fault.wireguard
	}

	if isLost || (fault.isNarrow && size > f.carries) {
		time.Sleep(time.Second)
		return errors.New("no answer")
	}

	return nil
}

func (f *faultyPath) ProbeMTU(_ context.Context, to netip.AddrPort, size int) (probe.Answer, error) {
	return probe.Answer{}, f.send(probe.Route{To: to}, size)
}

func (f *faultyPath) MeasureLoss(_ context.Context, by probe.Route, n int) (probe.Count, error) {
	return probe.Count{Sent: n, Arrived: n, Returned: n}, f.send(by, 0)
}

// TestCuts checks which faults count as cuts, and how fast they begin and end.
func TestCuts(t *testing.T) {
	const host = cluster.HostID("0123456789abcdef0123456789abcdef")
	everything := pathFault{control: true, vxlan: true, wireguard: true}

	for name, c := range map[string]struct {
		fault    pathFault
		duration time.Duration
		want     string // the tunnels that are cut at the end; without any, none may be cut at any time
	}{
		"VXLAN":          {pathFault{vxlan: true}, 20 * time.Second, "vxlan"},
		"WireGuard":      {pathFault{wireguard: true}, 20 * time.Second, "wireguard"},
		"all but VXLAN":  {pathFault{control: true, wireguard: true}, 45 * time.Second, "wireguard"},
		"control port":   {pathFault{control: true}, 5 * time.Minute, ""},
		"low MTU":        {pathFault{isNarrow: true}, 5 * time.Minute, ""},
		"short loss":     {pathFault{vxlan: true}, 4 * time.Second, ""},
		"stalled plugin": {everything, 15 * time.Second, ""},
		"stopped plugin": {pathFault{control: true, vxlan: true, wireguard: true, isStopped: true}, 5 * time.Minute, ""},
	} {
		t.Run(name, func(t *testing.T) {
			synctest.Test(t, func(t *testing.T) {
				wire := &faultyPath{fakePath: fakePath{carries: 1400, sent: map[string]time.Time{}}}
				wire.fault.Store(&pathFault{})

				p := newMonitor(wire, &fakeHost{
					members: func() []cluster.Member {
						m := cluster.Member{ID: host, State: cluster.Alive, Address: netip.MustParseAddrPort("10.0.0.2:7950")}
						if wire.fault.Load().isStopped {
							m.State = cluster.Failed
						}

						return []cluster.Member{m}
					},
					peers: func() map[cluster.HostID]driver.PeerPaths {
						return map[cluster.HostID]driver.PeerPaths{host: {VNI: 256, WireGuard: 8476, Tunnels: map[string]bool{"vxlan": true}}}
					},
					sent:    func() map[netip.Addr]time.Time { return nil },
					records: func(cluster.HostID) uint64 { return 0 },
					mtu:     func() int { return 1500 },
					report:  func(cluster.HostID, int) {},
				})
				go p.Run(t.Context())

				observe := func(fault pathFault, duration time.Duration) (kinds string) {
					wire.fault.Store(&fault)

					for range duration / time.Second {
						time.Sleep(time.Second)

						kinds = ""
						for _, cut := range p.Cuts() {
							kinds += cut.Kind
						}

						if kinds != "" && kinds != c.want {
							t.Fatalf("%s is cut", kinds)
						}
					}

					return kinds
				}

				for offset := range 10 { // Start at each offset between two probes.
					observe(pathFault{}, time.Minute+time.Duration(offset)*time.Second)

					got := fmt.Sprintf("%q, then %q", observe(c.fault, c.duration), observe(pathFault{}, 10*time.Second))
					if want := fmt.Sprintf(`%q, then ""`, c.want); got != want {
						t.Errorf("offset %d: got %s, want %s", offset, got, want)
					}
				}
			})
		})
	}
}
