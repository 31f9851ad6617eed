package traffic

import (
	"context"
	"errors"
	"maps"
	"net/netip"
	"slices"
	"sync"
	"time"

	"github.com/sirupsen/logrus"

	"github.com/isthmus-net/isthmus/driver"
	"github.com/isthmus-net/isthmus/internal/cluster"
	"github.com/isthmus-net/isthmus/internal/notify"
	"github.com/isthmus-net/isthmus/internal/problem"
	"github.com/isthmus-net/isthmus/internal/transport"
	"github.com/isthmus-net/isthmus/plugin/report"
)

// ErrOff is returned by a host that takes no part in tests.
var ErrOff = errors.New("the host has TRAFFIC_CHECK=off")

// Driver has the local containers and networks.
type Driver interface {
	TrafficEnds() []driver.TrafficEnd
	ConnectedNetworks() map[uint32][]uint32
	NetworkText(network uint32) string
}

// Gossip has the other hosts and their containers.
type Gossip interface {
	Members() []cluster.Member
	Streams() []cluster.Stream
}

// Config configures a Checker.
type Config struct {
	Self      cluster.HostID
	IsOff     bool
	Driver    Driver
	Gossip    Gossip
	Transport *transport.Transport
	Address   func(cluster.HostID) (netip.AddrPort, error)
	HostName  func(cluster.HostID) string
	OpenTap   func(driver.TrafficEnd) (Tap, error)
	Log       logrus.FieldLogger
}

// Checker tests the traffic between local containers and the containers on other hosts, continuously and on request.
type Checker struct {
	Config
	served chan struct{} // one element for each call that is being served

	mu       sync.Mutex
	schedule schedule
	isSilent map[sender]bool // the containers whose last test packets did not leave
}

// New returns a Checker that answers the calls of other hosts. Its own tests start with Run.
func New(c Config) *Checker {
	checker := &Checker{Config: c, served: make(chan struct{}, maxServed), schedule: newSchedule(), isSilent: map[sender]bool{}}

	transport.HandleStream(c.Transport, exchangeMethod, checker.serveExchange)

	return checker
}

// Run runs the scheduled tests until ctx is canceled.
func (c *Checker) Run(ctx context.Context) error {
	if c.IsOff {
		return nil
	}

	var running sync.WaitGroup
	defer running.Wait()

	for {
		select {
		case <-ctx.Done():
			return nil
		case <-notify.Tick(tick):
		}

		for _, j := range c.due() {
			running.Go(func() { c.runJob(ctx, j) })
		}
	}
}

func (c *Checker) due() []job {
	alive := map[cluster.HostID]bool{}
	for _, m := range c.Gossip.Members() {
		if m.ID != c.Self && m.State == cluster.Alive && !m.Info.Stopped {
			alive[m.ID] = true
		}
	}

	now := time.Now()

	c.mu.Lock()
	c.schedule.setPeers(now, alive)
	isRoutineDue := c.schedule.isRoutineDue(now)
	c.mu.Unlock()

	// The driver may block, and in most ticks its containers are not needed.
	pathsTo := func(cluster.HostID) []Path { return nil }
	if isRoutineDue {
		pathsTo = c.currentPaths()
	}

	c.mu.Lock()
	defer c.mu.Unlock()

	return c.schedule.take(now, pathsTo)
}

// currentPaths returns a function that lists the paths to a host.
func (c *Checker) currentPaths() func(cluster.HostID) []Path {
	ends := c.localEnds()
	streams := c.Gossip.Streams()

	return func(peer cluster.HostID) []Path {
		i := slices.IndexFunc(streams, func(s cluster.Stream) bool { return s.Owner == peer })
		if i < 0 {
			return nil
		}

		return ends.pathsTo(streams[i])
	}
}

func (c *Checker) runJob(ctx context.Context, j job) {
	results, err := c.exchange(ctx, j.peer, j.tests, exchangeRequest{IsRoutine: !j.isRetest, IsLosing: j.isLosing})
	if err != nil {
		c.Log.WithField("host", c.HostName(j.peer)).WithError(err).Debug("cannot test the traffic to a host")
		return
	}

	c.mu.Lock()
	defer c.mu.Unlock()

	for _, r := range results {
		c.schedule.record(time.Now(), r)
	}
}

// Locate tests the traffic between two containers in both directions, and finds where packets are lost.
func (c *Checker) Locate(ctx context.Context, test Test) ([]report.Delivery, error) {
	results, err := c.testNow(ctx, test.Peer, []Test{test}, exchangeRequest{Locate: true})
	if err != nil || results[0].Test != test {
		return nil, err
	}

	return []report.Delivery{results[0].Out, results[0].In}, nil
}

// TestNetwork tests the traffic of a network with one host, including the traffic to the connected networks.
func (c *Checker) TestNetwork(ctx context.Context, peer cluster.HostID, network uint32) (out []report.Delivery, err error) {
	var own, connected []Test

	for _, path := range c.currentPaths()(peer) {
		switch {
		case path.Network == network && path.PeerNetwork == network:
			own = append(own, Test{Path: path})
		case path.Network == network || path.PeerNetwork == network:
			connected = append(connected, Test{Path: path})
		}
	}

	tests := slices.Concat(own, connected)
	if len(tests) == 0 {
		return nil, nil
	}

	results, err := c.testNow(ctx, peer, tests[:min(len(tests), maxTests)], exchangeRequest{})
	for _, r := range results {
		out = append(out, r.Out, r.In)
	}

	return out, err
}

// testNow runs tests for a command. The status should soon agree with the command, so losses are tested again.
func (c *Checker) testNow(ctx context.Context, peer cluster.HostID, tests []Test, req exchangeRequest) ([]Result, error) {
	if c.IsOff {
		return nil, ErrOff
	}

	results, err := c.exchange(ctx, peer, tests, req)

	c.mu.Lock()
	defer c.mu.Unlock()

	for _, r := range results {
		if r.IsLoss() {
			c.schedule.suspect(time.Now(), r.Test)
		}
	}

	return results, err
}

// Problems returns one problem for each path with a confirmed loss. problem.SummarizeLosses merges them.
func (c *Checker) Problems() (out []problem.Problem) {
	c.mu.Lock()
	losses := c.schedule.confirmed()
	c.mu.Unlock()

	for _, r := range losses {
		// A low MTU in one direction must not hide the loss of small packets in the other.
		losesSmallIn := r.In.Outcome.IsLoss() && r.In.Outcome != report.LostLarge

		lost := r.Out
		if !lost.Outcome.IsLoss() || (lost.Outcome == report.LostLarge && losesSmallIn) {
			lost = r.In
		}

		facts := problem.Facts{
			Network: c.Driver.NetworkText(r.Network),
			Hosts:   []problem.Host{{ID: r.Peer, Name: c.HostName(r.Peer)}},
			Seen:    lost.String(),
			Words:   problem.Words{"own": c.HostName(c.Self), "others": "containers", "from": lost.From, "to": lost.To},
			Traffic: problem.FamilyOf(r.IPv6),
			Ends:    []netip.Addr{lost.From, lost.To},
		}

		if lost.Outcome == report.LostLarge {
			facts.Traffic |= problem.OnlyLarge
		}

		facts.HasWorked = c.hasWorked(r.Path)

		if r.PeerNetwork != r.Network {
			facts.Subject = c.Driver.NetworkText(r.PeerNetwork)
			facts.Words["others"] = "containers of network " + facts.Subject
		}

		out = append(out, problem.New(problem.TrafficLost, facts))
	}

	return out
}

// LastTest returns when containers last exchanged test packets with a host.
func (c *Checker) LastTest(host cluster.HostID) time.Time {
	c.mu.Lock()
	defer c.mu.Unlock()

	if p := c.schedule.peers[host]; p != nil {
		return p.tested
	}

	return time.Time{}
}

func (c *Checker) noteArrival(path Path) {
	c.mu.Lock()
	defer c.mu.Unlock()

	if p := c.schedule.peers[path.Peer]; p != nil {
		p.worked[path] = true
	}
}

func (c *Checker) hasWorked(path Path) bool {
	c.mu.Lock()
	defer c.mu.Unlock()

	p := c.schedule.peers[path.Peer]

	return p != nil && p.worked[path]
}

func (c *Checker) noteExchange(host cluster.HostID) {
	c.mu.Lock()
	defer c.mu.Unlock()

	if p := c.schedule.peers[host]; p != nil {
		p.tested = time.Now()
	}
}

// noteCall adapts the schedule to the tests that another host runs. Of two hosts, the one with the lower ID runs the
// routine tests.
func (c *Checker) noteCall(caller cluster.HostID, req exchangeRequest, tests []Test) {
	c.mu.Lock()
	defer c.mu.Unlock()

	if req.IsRoutine && caller < c.Self {
		c.schedule.postpone(time.Now(), caller)
	}

	for _, test := range tests {
		if req.IsLosing && test.Remote.IsValid() {
			c.schedule.suspect(time.Now(), test)
		}
	}
}

func (c *Checker) localEnds() localEnds {
	ends := newLocalEnds(c.Driver.TrafficEnds(), c.Driver.ConnectedNetworks())

	c.mu.Lock()
	defer c.mu.Unlock()

	maps.DeleteFunc(c.isSilent, func(s sender, _ bool) bool { return !ends.has(s.end) })

	return ends
}

func (c *Checker) choose(ends localEnds, test Test) (driver.TrafficEnd, bool) {
	c.mu.Lock()
	defer c.mu.Unlock()

	return ends.choose(test, c.isSilent)
}

func (c *Checker) setSilent(s sender, isSilent bool) {
	c.mu.Lock()
	defer c.mu.Unlock()

	if isSilent {
		c.isSilent[s] = true
	} else {
		delete(c.isSilent, s)
	}
}
