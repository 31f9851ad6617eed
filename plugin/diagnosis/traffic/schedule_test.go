package traffic

import (
	"fmt"
	"net/netip"
	"testing"
	"time"

	"github.com/isthmus-net/isthmus/driver"
	"github.com/isthmus-net/isthmus/internal/cluster"
	"github.com/isthmus-net/isthmus/plugin/report"
)

var addr = netip.MustParseAddr

// simulation runs the schedule of one host. An exchange that loses packets takes listenTime.
type simulation struct {
	schedule
	now      time.Time
	alive    map[cluster.HostID]bool
	networks int
	result   func(Test) Result

	pending map[time.Time][]Result
	tested  map[Path]bool
	busiest int // the most exchanges in one tick
}

func newSimulation(hosts, networks int) *simulation {
	s := &simulation{
		schedule: newSchedule(), now: time.Unix(1e9, 0), alive: map[cluster.HostID]bool{}, networks: networks,
		result: withOutcome(report.Arrived), pending: map[time.Time][]Result{}, tested: map[Path]bool{},
	}

	for i := range hosts {
		s.alive[cluster.HostID(fmt.Sprint("host", i))] = true
	}

	return s
}

func withOutcome(out report.Outcome) func(Test) Result {
	return func(test Test) Result {
		test.Local, test.Remote = addr("10.0.0.1"), addr("10.0.0.2")
		return Result{Test: test, Out: report.Delivery{Outcome: out}, In: report.Delivery{Outcome: report.Arrived}, passes: out == report.Arrived}
	}
}

func (s *simulation) pathsTo(host cluster.HostID) (out []Path) {
	for n := range uint32(s.networks) {
		out = append(out, Path{Peer: host, Network: n, PeerNetwork: n})
	}

	return out
}

// runUntil returns how long it took until isDone returned true, or limit.
func (s *simulation) runUntil(t *testing.T, limit time.Duration, isDone func() bool) (took time.Duration) {
	for ; took < limit && !isDone(); took += tick {
		s.now = s.now.Add(tick)

		isCheap := len(s.alive) <= fewHosts
		if isCheap || took%(20*tick) == 0 {
			s.setPeers(s.now, s.alive)
		}

		jobs := s.take(s.now, s.pathsTo)
		s.busiest = max(s.busiest, len(jobs))

		for _, j := range jobs {
			if len(j.tests) > maxTests {
				t.Fatalf("an exchange has %d tests", len(j.tests))
			}

			for _, test := range j.tests {
				s.tested[test.Path] = true

				r, end := s.result(test), s.now
				if r.IsLoss() {
					end = end.Add(listenTime)
				}

				s.pending[end] = append(s.pending[end], r)
			}
		}

		for _, r := range s.pending[s.now] {
			s.record(s.now, r, true, true)
		}

		delete(s.pending, s.now)
	}

	return took
}

func (s *simulation) run(t *testing.T, d time.Duration) {
	s.runUntil(t, d, func() bool { return false })
}

func (s *simulation) isReporting() bool { return len(s.confirmed()) > 0 }

// TestDetectionTime checks the times in the manual for a fault of a single path, whenever the fault begins.
func TestDetectionTime(t *testing.T) {
	for _, c := range []struct {
		hosts, networks int
		detect, clear   time.Duration
	}{
		{1, 1, 50 * time.Second, 10 * time.Second},
		{fewHosts, maxTests, 50 * time.Second, 10 * time.Second},
		{2, 160, 50 * time.Second, 10 * time.Second},
		{100, maxTests, 4 * time.Minute, 15 * time.Second},
		{1000, 2, 37 * time.Minute, 105 * time.Second},
	} {
		for offset := range max(1, 5-c.hosts/fewHosts) {
			s := newSimulation(c.hosts, c.networks)
			s.run(t, c.detect+time.Duration(offset)*6*time.Second)

			broken := Path{Peer: "host0", Network: uint32(c.networks - 1), PeerNetwork: uint32(c.networks - 1)}
			s.result = func(test Test) Result {
				if test.Path == broken {
					return withOutcome(report.LostAll)(test)
				}

				return withOutcome(report.Arrived)(test)
			}

			if took := s.runUntil(t, time.Hour, s.isReporting); took > c.detect {
				t.Errorf("%+v: reported after %s", c, took)
			}

			s.result = withOutcome(report.Arrived)
			if took := s.runUntil(t, time.Hour, func() bool { return !s.isReporting() }); took > c.clear {
				t.Errorf("%+v: cleared after %s", c, took)
			}
		}
	}
}

// TestBoundedWork checks the cost of a host whose paths are all broken, in a cluster beyond the limits of an exchange.
func TestBoundedWork(t *testing.T) {
	s := newSimulation(1000, 40)
	s.result = withOutcome(report.LostAll)

	if took := s.runUntil(t, time.Hour, s.isReporting); took > 5*time.Minute {
		t.Errorf("reported after %s", took)
	}

	s.run(t, 6*time.Minute)

	if s.busiest > 1+maxRetests || !s.isReporting() {
		t.Errorf("%d exchanges in one tick, and %d reported losses", s.busiest, len(s.confirmed()))
	}
}

func TestAllPathsAreTested(t *testing.T) {
	s := newSimulation(30, 100)
	s.run(t, 5*time.Minute)

	if len(s.tested) != 3000 || len(s.losses) != 0 || s.busiest != 1 {
		t.Errorf("%d paths tested, %d losses stored, %d exchanges in one tick", len(s.tested), len(s.losses), s.busiest)
	}
}

func TestNoFalseAlarm(t *testing.T) {
	for name, result := range map[string]func(s *simulation, test Test) Result{
		"outages that end within the repair time": func(s *simulation, test Test) Result {
			if s.now.Unix()%40 < 14 {
				return withOutcome(report.LostAll)(test)
			}

			return withOutcome(report.Arrived)(test)
		},
		"tests that cannot tell": func(_ *simulation, test Test) Result { return withOutcome(report.Untested)(test) },
	} {
		s := newSimulation(3, 2)
		s.result = func(test Test) Result { return result(s, test) }

		if took := s.runUntil(t, time.Hour, s.isReporting); took < time.Hour {
			t.Errorf("%s: reported after %s", name, took)
		}
	}
}

// TestUnconfirmedLossEnds checks that a report does not outlast its evidence.
func TestUnconfirmedLossEnds(t *testing.T) {
	for name, c := range map[string]struct {
		change func(*simulation)
		within time.Duration
	}{
		"the plugin stops":        {func(s *simulation) { clear(s.alive) }, tick},
		"the containers are gone": {func(s *simulation) { s.result = func(t Test) Result { return Result{Path: t.Path} } }, 15 * time.Second},
		"the tests cannot tell":   {func(s *simulation) { s.result = withOutcome(report.Untested) }, 70 * time.Second},
	} {
		s := newSimulation(1, 1)
		s.result = withOutcome(report.LostAll)
		s.runUntil(t, time.Hour, s.isReporting)

		c.change(s)

		if took := s.runUntil(t, time.Hour, func() bool { return !s.isReporting() }); took == 0 || took > c.within {
			t.Errorf("%s: the report ended after %s", name, took)
		}
	}
}

func TestPathsTo(t *testing.T) {
	ends := newLocalEnds([]driver.TrafficEnd{
		{Network: 1, Addr: addr("10.1.0.2")},
		{Network: 1, Addr: addr("fd01::2")},
		{Network: 2, Addr: addr("10.2.0.2")},
		{Network: 4, Addr: addr("10.4.0.2")},
	}, map[uint32][]uint32{2: {3}, 3: {2}})

	peer := cluster.Stream{Owner: "b", Records: map[cluster.RecordKey]cluster.Record{}}
	for _, r := range []cluster.Record{
		{Network: 1, Endpoint: cluster.EndpointID{1}, IPv4: addr("10.1.0.9"), IPv6: addr("fd01::9")},
		{Network: 1, Endpoint: cluster.EndpointID{2}, IPv4: addr("10.1.0.10")},
		{Network: 3, Endpoint: cluster.EndpointID{3}, IPv4: addr("10.3.0.9"), IPv6: addr("fd03::9")},
		{Network: 4, IPv4: addr("10.4.0.254")}, // the host itself
		{Network: 5, Endpoint: cluster.EndpointID{4}, IPv4: addr("10.5.0.9")},
	} {
		peer.Records[r.Key()] = r
	}

	if got, want := fmt.Sprint(ends.pathsTo(peer)), "[{b 1 1 false} {b 1 1 true} {b 2 3 false}]"; got != want {
		t.Errorf("got %s, want %s", got, want)
	}
}

func TestChoose(t *testing.T) {
	a := driver.TrafficEnd{Network: 1, Addr: addr("10.1.0.2")}
	b := driver.TrafficEnd{Network: 1, Addr: addr("10.1.0.3")}
	ends := newLocalEnds([]driver.TrafficEnd{a, b}, nil)
	path := Path{Network: 1, PeerNetwork: 1}

	for name, c := range map[string]struct {
		test     Test
		isSilent map[sender]bool
		want     int // how many different containers are chosen
	}{
		"any":           {Test{Path: path}, nil, 2},
		"one is silent": {Test{Path: path}, map[sender]bool{{a, 1}: true}, 1},
		"all silent":    {Test{Path: path}, map[sender]bool{{a, 1}: true, {b, 1}: true}, 2},
		"named":         {Test{Path: path, Local: b.Addr}, map[sender]bool{{b, 1}: true}, 1},
		"not connected": {Test{Network: 1, PeerNetwork: 2}, nil, 0},
	} {
		chosen := map[driver.TrafficEnd]bool{}
		for range 100 {
			if end, ok := ends.choose(c.test, c.isSilent); ok {
				chosen[end] = true
			}
		}

		if len(chosen) != c.want || chosen[b] != (c.want > 0) {
			t.Errorf("%s: %v", name, chosen)
		}
	}
}
