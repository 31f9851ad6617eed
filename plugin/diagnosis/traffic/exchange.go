package traffic

import (
	"context"
	"errors"
	"math/rand/v2"
	"net/netip"
	"sync"
	"time"

	"github.com/isthmus-net/isthmus/driver"
	"github.com/isthmus-net/isthmus/internal/cluster"
	"github.com/isthmus-net/isthmus/internal/transport"
	"github.com/isthmus-net/isthmus/plugin/diagnosis/traffic/tap"
	"github.com/isthmus-net/isthmus/plugin/report"
)

// An exchange is one streaming call that tests several paths in both directions:
//
//  1. The caller opens a tap in one container for each path, and sends their addresses.
//  2. The peer opens its taps, sends its test packets, and replies with its addresses.
//  3. The caller sends its test packets.
//  4. The peer replies with its observations as soon as all packets have arrived, or after listenTime.
const exchangeMethod = "traffic.exchange"

const (
	listenTime      = 3 * time.Second
	minTravelTime   = time.Second // a packet counts as lost only if the peer has listened for it this long
	exchangeTimeout = 6 * time.Second

	retestCopies = 3  // so that a path with moderate packet loss passes
	maxServed    = 32 // simultaneous exchanges with other callers
)

type exchangeRequest struct {
	Offers    []offer   `json:"offers"`
	Token     tap.Token `json:"token"` // each test uses tokensPerTest values from here on
	IsRoutine bool      `json:"routine,omitempty"`
	IsLosing  bool      `json:"losing,omitempty"` // the caller has seen losses, which the peer should also report
	Locate    bool      `json:"locate,omitempty"`
}

// offer is a test from the caller's point of view.
type offer struct {
	Test
	MTU int `json:"mtu"`
}

// exchangeReply has one element for each offer: first in Ends, and then in Results.
type exchangeReply struct {
	Ends    []peerEnd   `json:"ends,omitempty"`
	Results []endResult `json:"results,omitempty"`
}

// peerEnd is zero if the peer has no container for a test.
type peerEnd struct {
	Addr netip.Addr `json:"addr,omitzero"`
	MTU  int        `json:"mtu,omitempty"`
}

// endResult is what one host has seen of a test.
type endResult struct {
	tap.Observation
	Outgoing tap.Sighting `json:"outgoing,omitzero"` // of this host's packets
	Incoming tap.Sighting `json:"incoming,omitzero"` // of the other host's packets
}

// Result is the result of a test, with the containers that were used. Their addresses are invalid if there were none.
type Result struct {
	Test
	Out, In report.Delivery
}

// IsLoss reports whether packets were lost in either direction.
func (r Result) IsLoss() bool { return r.Out.Outcome.IsLoss() || r.In.Outcome.IsLoss() }

// resolves reports whether packets have arrived in each direction in which an earlier test has lost them.
func (r Result) resolves(earlier Result) bool {
	isOutResolved := !earlier.Out.Outcome.IsLoss() || r.Out.Outcome == report.Arrived
	isInResolved := !earlier.In.Outcome.IsLoss() || r.In.Outcome == report.Arrived

	return isOutResolved && isInResolved
}

const tokensPerTest = 3

// packets returns the packets that one of the two hosts sends for a test, and the trailer of the other host's packets.
func (r exchangeRequest) packets(index int, isCaller bool) (own tap.Test, otherTrailer tap.Token) {
	token := r.Token + tap.Token(index*tokensPerTest)

	own = tap.Test{Copies: retestCopies, Token: token, Trailer: token + 1}
	if r.IsRoutine {
		own.Copies = 1
	}

	otherTrailer = token + 2
	if !isCaller {
		own.Trailer, otherTrailer = otherTrailer, own.Trailer
	}

	return own, otherTrailer
}

// Tap is one container's part in a test. It is implemented by tap.Tap.
type Tap interface {
	MTU() int
	Send(tap.Test) error
	Observe(deadline time.Time) tap.Observation
	Close()
}

// side is this host's part in one test. Its tap is nil if this host cannot take part.
type side struct {
	sender
	path               Path
	tap                Tap
	packets            tap.Test
	outgoing, incoming *tap.Locator
}

// openSide chooses a container, and starts to capture its packets.
func (c *Checker) openSide(ends localEnds, test Test, req exchangeRequest, index int, isCaller bool) *side {
	end, ok := c.choose(ends, test)
	if !ok {
		return &side{}
	}

	s := &side{sender: sender{end, test.PeerNetwork}, path: test.Path}

	var otherTrailer tap.Token
	s.packets, otherTrailer = req.packets(index, isCaller)

	opened, err := c.OpenTap(end)
	if err != nil {
		c.Log.WithError(err).Debug("cannot use a container for a traffic test")
		c.setSilent(s.sender, true)

		return s
	}

	s.tap = opened

	if req.Locate { // Without locators, the result only lacks the location.
		s.outgoing, _ = tap.OpenLocator(s.packets.Trailer)
		s.incoming, _ = tap.OpenLocator(otherTrailer)
	}

	return s
}

// OpenTap opens a tap in a real container.
func OpenTap(end driver.TrafficEnd) (Tap, error) {
	return tap.Open(tap.Config{Sandbox: end.Sandbox, Interface: end.Interface, Addr: end.Addr, Parent: end.Parent, HasAllowTo: end.HasAllowTo})
}

// send sends the test packets if the other host has a container of the same address family.
func (c *Checker) send(s *side, to peerEnd) {
	if s.tap == nil || !to.Addr.IsValid() || to.Addr.Is4() != s.end.Addr.Is4() {
		return
	}

	s.packets.Peer = to.Addr
	s.packets.MTU = min(s.tap.MTU(), to.MTU)

	if err := s.tap.Send(s.packets); err != nil {
		c.Log.WithError(err).Debug("a container cannot send test packets")
	}
}

// observe returns the results of all sides.
func (c *Checker) observe(sides []*side, deadline time.Time) []endResult {
	results := make([]endResult, len(sides))

	for i, s := range sides {
		results[i].Unreliable = true

		if s.packets.Peer.IsValid() {
			results[i].Observation = s.tap.Observe(deadline)
			c.setSilent(s.sender, results[i].Sent != tap.AllKinds && !results[i].Unresolved)
		}

		if results[i].Arrived == tap.AllKinds {
			c.noteArrival(s.path)
		}

		if s.outgoing != nil && s.incoming != nil {
			results[i].Outgoing = s.outgoing.LastSighting()
			results[i].Incoming = s.incoming.LastSighting()
		}
	}

	// A container that has stopped in the meantime proves nothing.
	remaining := c.localEnds()
	for i, s := range sides {
		if !remaining.has(s.end) {
			results[i] = endResult{Observation: tap.Observation{Unreliable: true}}
		}
	}

	return results
}

// closeSides closes all sides at once, because the kernel waits for an RCU grace period when it closes a packet socket.
func closeSides(sides []*side) {
	var closing sync.WaitGroup

	for _, s := range sides {
		if s.tap != nil {
			closing.Go(s.tap.Close)
		}

		for _, l := range []*tap.Locator{s.outgoing, s.incoming} {
			if l != nil {
				closing.Go(l.Close)
			}
		}
	}

	closing.Wait()
}

var errIncomplete = errors.New("the reply of the other host is incomplete")

// exchange runs up to maxTests tests with one host. The other fields of req select how.
func (c *Checker) exchange(ctx context.Context, peer cluster.HostID, tests []Test, req exchangeRequest) ([]Result, error) {
	ctx, cancel := context.WithTimeout(ctx, exchangeTimeout)
	defer cancel()
	defer c.noteExchange(peer)

	at, err := c.Address(peer)
	if err != nil {
		return nil, err
	}

	req.Token = tap.Token(rand.Uint32())
	ends := c.localEnds()
	sides := make([]*side, len(tests))

	defer closeSides(sides)

	for i, test := range tests {
		sides[i] = c.openSide(ends, test, req, i, true)
		req.Offers = append(req.Offers, sides[i].offer(test))
	}

	var reply exchangeReply
	var sent time.Time

	called := time.Now()
	err = transport.CallStream(ctx, c.Transport, at, exchangeMethod, req, func(message exchangeReply) error {
		if reply.Ends != nil {
			reply.Results = message.Results
			return nil
		}
		if reply.Ends = message.Ends; len(reply.Ends) != len(sides) {
			return errIncomplete
		}

		for i, s := range sides {
			c.send(s, reply.Ends[i])
		}

		sent = time.Now()

		return nil
	})
	if err != nil {
		return nil, err
	}
	if len(reply.Results) != len(sides) {
		return nil, errIncomplete
	}

	// The peer began to listen after the call. If this host is overloaded, its packets may have left too late.
	wasLate := sent.Sub(called) > listenTime-minTravelTime

	results := make([]Result, len(tests))
	for i, own := range c.observe(sides, sent.Add(listenTime-minTravelTime)) {
		other := reply.Results[i]
		other.Unreliable = other.Unreliable || wasLate

		test := Test{Path: tests[i].Path, Local: req.Offers[i].Local, Remote: reply.Ends[i].Addr}
		r := c.resultOf(test, sides[i].packets.MTU, own, other)

		if req.Locate {
			r.Out.LastSeen = lastSeen(r.Out, own, other)
			r.In.LastSeen = lastSeen(r.In, other, own)
		}

		results[i] = r
	}

	return results, nil
}

func (s *side) offer(test Test) offer {
	if s.tap == nil {
		return offer{Test: Test{Path: test.Path}}
	}

	test.Local = s.end.Addr

	return offer{Test: test, MTU: s.tap.MTU()}
}

func (c *Checker) resultOf(test Test, mtu int, own, other endResult) Result {
	out := report.Delivery{
		Direction: report.Direction{FromHost: c.Self, ToHost: test.Peer, FromNetwork: test.Network, ToNetwork: test.PeerNetwork, IPv6: test.IPv6},
		FromName:  c.HostName(c.Self),
		ToName:    c.HostName(test.Peer),
		From:      test.Local,
		To:        test.Remote,
		Size:      mtu,
		Outcome:   outcomeOf(own.Observation, other.Observation),
	}

	in := report.Delivery{
		Direction: report.Direction{FromHost: test.Peer, ToHost: c.Self, FromNetwork: test.PeerNetwork, ToNetwork: test.Network, IPv6: test.IPv6},
		FromName:  out.ToName,
		ToName:    out.FromName,
		From:      test.Remote,
		To:        test.Local,
		Size:      mtu,
		Outcome:   outcomeOf(other.Observation, own.Observation),
	}

	return Result{Test: test, Out: out, In: in}
}

// serveExchange performs the peer's steps of an exchange.
func (c *Checker) serveExchange(_ context.Context, caller cluster.HostID, req exchangeRequest, reply func(any) error) error {
	release, err := c.admit(len(req.Offers))
	if err != nil {
		return err
	}
	defer release()
	defer c.noteExchange(caller)

	ends := c.localEnds()
	sides := make([]*side, len(req.Offers))
	tests := make([]Test, len(req.Offers))
	own := make([]peerEnd, len(req.Offers))

	defer closeSides(sides)

	for i, o := range req.Offers {
		tests[i] = Test{Path: Path{caller, o.PeerNetwork, o.Network, o.IPv6}, Local: o.Remote, Remote: o.Local}

		sides[i] = &side{}
		if o.Local.IsValid() {
			sides[i] = c.openSide(ends, tests[i], req, i, false)
		}

		if s := sides[i]; s.tap != nil {
			own[i] = peerEnd{s.end.Addr, s.tap.MTU()}
			c.send(s, peerEnd{o.Local, o.MTU})
		}
	}

	c.noteCall(caller, req, tests)

	if err := reply(exchangeReply{Ends: own}); err != nil {
		return err
	}

	return reply(exchangeReply{Results: c.observe(sides, time.Now().Add(listenTime))})
}

// admit refuses a call that exceeds the limits of this host.
func (c *Checker) admit(tests int) (release func(), err error) {
	switch {
	case c.IsOff:
		return nil, ErrOff
	case tests > maxTests:
		return nil, errors.New("too many tests in one call")
	}

	select {
	case c.served <- struct{}{}:
		return func() { <-c.served }, nil
	default:
		return nil, errors.New("this host is busy with other traffic tests")
	}
}
