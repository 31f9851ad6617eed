// Package portcheck tests the ports between an invited host and the inviting host. Unlike package paths, it needs no
// network, and works before the cluster exists.
//
//	checker.go    the call between the two hosts
//	datagrams.go  sends and receives the test packets
//	verdict.go    pure functions that select the tunnels and describe the result
package portcheck

import (
	"context"
	"crypto/rand"
	"errors"
	"fmt"
	"net/netip"
	"slices"
	"time"

	"github.com/isthmus-net/isthmus/driver/kernel"
	"github.com/isthmus-net/isthmus/internal/cluster"
	"github.com/isthmus-net/isthmus/internal/transport"
	"github.com/isthmus-net/isthmus/plugin/report"
)

const (
	method         = "host.ports"
	connectTimeout = 3 * time.Second
	exchangeTime   = time.Second // how long the inviting host sends and receives test packets
)

// request comes from the invited host, which sends test packets until the response arrives.
type request struct {
	Address   netip.AddrPort `json:"address"` // the caller's advertised address
	BehindNAT bool           `json:"behindNAT"`
	Token     token          `json:"token"`
}

// response contains the observations of the inviting host.
type response struct {
	Name      string   `json:"name"`
	Connected bool     `json:"connected"` // a TCP connection to the caller succeeded
	Arrived   []uint16 `json:"arrived"`   // the UDP ports at which the caller's packets arrived
	Tunnels   []tunnel `json:"tunnels"`
}

// Checker performs both sides of the test.
type Checker struct {
	Settings
	Name      string
	HasKey    bool
	Transport *transport.Transport
	Underlay  func() kernel.UnderlayLink
	State     func() *cluster.State
	Members   func() []cluster.Member
}

// Serve registers the handler for the tests of other hosts.
func (c *Checker) Serve(t *transport.Transport) { transport.Handle(t, method, c.answer) }

// Check tests the ports between this host and the inviting host once.
func (c *Checker) Check(ctx context.Context, in report.PortCheckRequest) (report.PortCheck, error) {
	req := request{Address: c.Transport.Addr(), BehindNAT: c.Underlay().Forwarded}
	if in.Inviter == req.Address {
		return report.PortCheck{}, nil
	}

	rand.Read(req.Token[:])

	e, err := listen(req.Token, in.Inviter.Addr())
	if err != nil {
		return report.PortCheck{}, err
	}

	c.send(ctx, e, in.Inviter)
	resp, err := transport.Call[request, response](ctx, c.Transport, in.Inviter, method, req)
	arrived := e.finish()

	switch {
	case err == nil:
		return observation{response: resp, local: req.Address, remote: in.Inviter, arrivedHere: arrived}.verdict(), nil
	case errors.Is(err, transport.ErrNoMethod):
		return untested("the inviting host runs an earlier release"), nil
	case c.mayBeAbsent(in.Inviter):
		result := untested("the inviting host does not answer at " + in.Inviter.String())
		result.Pending = true // Gossip may not have converged yet.

		return result, nil
	}

	return report.PortCheck{}, fmt.Errorf("contact the inviting host: %w", err)
}

// mayBeAbsent reports whether this host has joined through other hosts, and knows no running member at an address. The
// inviting host may be behind NAT, or may have stopped since it printed the invitation.
func (c *Checker) mayBeAbsent(at netip.AddrPort) bool {
	runsThere := func(m cluster.Member) bool { return m.Address == at && m.State == cluster.Alive }

	return c.State().Cluster != "" && !slices.ContainsFunc(c.Members(), runsThere)
}

func (c *Checker) answer(ctx context.Context, from cluster.HostID, req request) (response, error) {
	resp := response{
		Name:      c.Name,
		Connected: c.connectsBack(ctx, from, req.Address),
		Tunnels:   c.tunnels(c.State(), c.Transport.Host(), from, req.BehindNAT || c.Underlay().Forwarded),
	}

	e, err := listen(req.Token, transport.CallerAddr(ctx).Addr())
	if err != nil {
		return response{}, err
	}

	if resp.Connected { // Otherwise, the address may belong to any other machine.
		c.send(ctx, e, req.Address)
	}

	select {
	case <-ctx.Done():
	case <-time.After(exchangeTime):
	}

	resp.Arrived = e.finish()

	return resp, nil
}

// connectsBack reports whether the caller accepts direct connections at an address. Anyone can call a host without a
// cluster key, so such a host connects only to the source of the call.
func (c *Checker) connectsBack(ctx context.Context, caller cluster.HostID, at netip.AddrPort) bool {
	isTrusted := c.HasKey || at.Addr() == transport.CallerAddr(ctx).Addr()
	if !isTrusted || cluster.Relayed(at.Addr()) {
		return false
	}

	ctx, cancel := context.WithTimeout(ctx, connectTimeout)
	defer cancel()

	state, host := c.Transport.CheckPort(ctx, at)

	return state == transport.PortOpen && host == caller
}

// send starts sending test packets to all UDP ports of a host.
func (c *Checker) send(ctx context.Context, e *exchange, to netip.AddrPort) {
	for _, port := range []uint16{to.Port(), c.VXLANPort, c.WireGuardPort} {
		// The source port is random, so that a stateful firewall cannot mistake the packets for replies. Without a route,
		// no packet arrives, which the result shows.
		if conn, err := c.Transport.DialUDP(ctx, netip.AddrPortFrom(to.Addr(), port), nil); err == nil {
			e.send(conn)
		}
	}
}
