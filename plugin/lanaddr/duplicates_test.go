package lanaddr

import (
	"net/netip"
	"slices"
	"strings"
	"testing"
	"testing/synctest"
	"time"

	"github.com/sirupsen/logrus"

	"github.com/isthmus-net/isthmus/driver"
	"github.com/isthmus-net/isthmus/internal/cluster"
	"github.com/isthmus-net/isthmus/internal/lan"
	"github.com/isthmus-net/isthmus/internal/lan/frame"
	"github.com/isthmus-net/isthmus/internal/lan/lantest"
	"github.com/isthmus-net/isthmus/internal/problem"
)

var (
	parentMAC = cluster.MAC{2, 0, 0, 0, 0, 1}
	deviceMAC = cluster.MAC{2, 0, 0, 0, 0, 9}
)

// containerLAN is a host with containers on a simulated LAN.
type containerLAN struct {
	Driver
	probe     *Probe
	net       *lantest.Net
	addresses []driver.LANAddress
	replies   func() [][]byte // the frames that follow each probe
}

func (l *containerLAN) LANAddresses() []driver.LANAddress { return l.addresses }

func withContainers(t *testing.T, count int, test func(*testing.T, *containerLAN)) {
	synctest.Test(t, func(t *testing.T) {
		l := &containerLAN{net: &lantest.Net{MAC: parentMAC, Delay: time.Millisecond}, replies: func() [][]byte { return nil }}
		for i := range byte(count) {
			l.addresses = append(l.addresses, driver.LANAddress{Network: "lan", Link: "eth0", Addr: netip.AddrFrom4([4]byte{10, 0, 0, i + 1}), MAC: cluster.MAC{2, 0, 0, 0, 1, i}})
		}

		l.net.Join(func([]byte) [][]byte { return l.replies() })
		open := func(string, ...cluster.MAC) (lan.Wire, error) { return l.net.Open(), nil }
		l.probe = &Probe{Prober: lan.New(lan.Config{Open: open, Log: logrus.New()}), Driver: l, Log: logrus.New()}

		test(t, l)
	})
}

func claim(a driver.LANAddress, by cluster.MAC) []byte {
	return frame.Announce(parentMAC, by, a.Addr, by)
}

func TestDuplicateAnswers(t *testing.T) {
	withContainers(t, 2, func(t *testing.T, l *containerLAN) {
		a, sibling := l.addresses[0], l.addresses[1]

		for _, c := range []struct {
			name        string
			replies     [][]byte
			lasts       time.Duration
			isDuplicate bool
		}{
			{"silence", nil, time.Hour, false},
			{"the container itself", [][]byte{claim(a, a.MAC)}, time.Hour, false},
			{"another interface of the container", [][]byte{claim(a, sibling.MAC)}, time.Hour, false},
			{"an ipvlan container", [][]byte{claim(a, parentMAC)}, time.Hour, false},
			{"a device that only probes", [][]byte{frame.Probe(deviceMAC, a.Addr)}, time.Hour, false},
			{"a single reply", [][]byte{claim(a, deviceMAC)}, time.Second, false},
			{"a device after the container itself", [][]byte{claim(a, a.MAC), claim(a, deviceMAC)}, time.Hour, true},
			{"the device has left", nil, time.Hour, false},
		} {
			began := time.Now()
			l.replies = func() [][]byte {
				if time.Since(began) > c.lasts {
					return nil
				}

				return c.replies
			}

			l.probe.CheckContainers(t.Context())

			got := l.probe.Problems()
			if (len(got) > 0) != c.isDuplicate {
				t.Errorf("%s: got %v", c.name, got)
			}
			if len(got) > 0 && (got[0].Level != problem.Fault || !strings.Contains(got[0].Cause, deviceMAC.String())) {
				t.Errorf("%s: got %+v, want a fault with the device", c.name, got[0])
			}
		}
	})
}

// TestDuplicateAmongMany checks that the probes are limited, that every address gets its turn, and that a duplicate is
// reported until its container leaves this host.
func TestDuplicateAmongMany(t *testing.T) {
	const groups = 3

	withContainers(t, groups*addressesPerCheck, func(t *testing.T, l *containerLAN) {
		l.probe.CheckContainers(t.Context())
		if sent := len(l.net.Sent()); sent != 3*addressesPerCheck {
			t.Errorf("sent %d probes", sent)
		}

		taken := l.addresses[1]
		l.replies = func() [][]byte { return [][]byte{claim(taken, deviceMAC)} }

		for round := 1; round <= 2*groups; round++ {
			l.probe.CheckContainers(t.Context())
			if got := l.probe.Problems(); round >= groups && len(got) != 1 {
				t.Errorf("round %d: got %v", round, got)
			}
		}

		l.addresses = slices.Delete(l.addresses, 1, 2)
		if got := l.probe.Problems(); len(got) > 0 {
			t.Errorf("without the container: %v", got)
		}
	})
}

func TestNoContainersNoProbes(t *testing.T) {
	withContainers(t, 0, func(t *testing.T, l *containerLAN) {
		l.probe.CheckContainers(t.Context())
		if opened, _ := l.net.Wires(); opened > 0 {
			t.Errorf("opened %d sockets", opened)
		}
	})
}
