package plugin

import (
	"context"
	"errors"
	"fmt"
	"iter"
	"net/netip"
	"slices"
	"sync"
	"time"

	"github.com/sirupsen/logrus"

	"github.com/isthmus-net/isthmus/gossip"
	"github.com/isthmus-net/isthmus/internal/cluster"
	"github.com/isthmus-net/isthmus/internal/ledger"
	"github.com/isthmus-net/isthmus/internal/transport"
)

// What hosts ask each other.
const (
	recallMethod = "ipam.recall" // give back one address of a pool, or what is not used of it
	claimsMethod = "ipam.claims" // whether a block, or a part of it, is kept
	routesMethod = "host.routes" // where its routes lead
)

type recallRequest struct {
	Pool cluster.PoolKey `json:"pool"`
	Addr netip.Addr      `json:"addr,omitzero"`
}

type claimsReply struct {
	Keeps bool `json:"keeps"`
}

type routesRequest struct{}

type routesReply struct {
	Routes []netip.Prefix `json:"routes"`
}

// routesMost bounds an answer: a host with a full routing table sends a part of it.
const routesMost = 4096

// answerOthers answers what other hosts ask.
func (n *instance) answerOthers() {
	transport.Handle(n.transport, recallMethod, func(ctx context.Context, _ cluster.HostID, req recallRequest) (struct{}, error) {
		return struct{}{}, n.ipam.Recalled(ctx, req.Pool, req.Addr)
	})
	transport.Handle(n.transport, claimsMethod, func(_ context.Context, _ cluster.HostID, claim cluster.Claim) (claimsReply, error) {
		return claimsReply{n.ipam.Keeps(claim)}, nil
	})
	transport.Handle(n.transport, routesMethod, func(ctx context.Context, _ cluster.HostID, _ routesRequest) (routesReply, error) {
		routes, err := n.kernel.Destinations(ctx)
		return routesReply{routes[:min(len(routes), routesMost)]}, err
	})
}

// otherHosts asks the other hosts, and is ipam.Others.
type otherHosts struct {
	*memberRoutes
	self      cluster.HostID
	transport *transport.Transport
	ledger    *ledger.Ledger
	gossip    *gossip.Cluster
}

func (o otherHosts) Recall(ctx context.Context, host cluster.HostID, pool cluster.PoolKey, addr netip.Addr) error {
	_, err := callHost[recallRequest, struct{}](ctx, o, host, recallMethod, recallRequest{pool, addr})
	if err != nil {
		return fmt.Errorf("recall addresses of %s: %w", pool, err)
	}
	return nil
}

func (o otherHosts) StillClaims(ctx context.Context, host cluster.HostID, claim cluster.Claim) (bool, error) {
	reply, err := callHost[cluster.Claim, claimsReply](ctx, o, host, claimsMethod, claim)
	return reply.Keeps, err
}

// callHost asks one host.
func callHost[Req, Resp any](ctx context.Context, o otherHosts, host cluster.HostID, method string, req Req) (resp Resp, err error) {
	at, err := o.address(host)
	if err == nil {
		resp, err = transport.Call[Req, Resp](ctx, o.transport, at, method, req)
	}
	if err != nil {
		return resp, fmt.Errorf("contact host %s: %w", o.ledger.Registry().HostName(host), err)
	}
	return resp, nil
}

// address is where gossip has a host, else where the registry has it.
func (o otherHosts) address(host cluster.HostID) (netip.AddrPort, error) {
	at, ok := o.addresses()[host]
	if !ok {
		at = o.ledger.Registry().Hosts[host].Address
	}
	if !at.IsValid() {
		return at, errors.New("the address of the host is unknown")
	}
	return at, nil
}

// addresses lists where gossip has the other hosts, also those of earlier runs.
func (o otherHosts) addresses() map[cluster.HostID]netip.AddrPort {
	out := map[cluster.HostID]netip.AddrPort{}
	for _, m := range o.gossip.Members() {
		if m.ID != o.self && m.Address.IsValid() {
			out[m.ID] = m.Address
		}
	}
	return out
}

// shareAddresses passes these to the ledger, which finds voters by them that moved.
func (o otherHosts) shareAddresses(ctx context.Context) error {
	changed := o.gossip.Subscribe()
	for {
		o.ledger.UpdateAddresses(o.addresses())
		select {
		case <-ctx.Done():
			return nil
		case <-changed:
		}
	}
}

// Claims yields the blocks that other hosts publish by gossip.
func (o otherHosts) Claims() iter.Seq2[cluster.HostID, cluster.Claim] {
	return cluster.ClaimsOfOthers(o.gossip.Streams(), o.ledger.Registry(), o.self)
}

// routesBound is how long the members may take to answer: Docker waits for the pool meanwhile.
const routesBound = time.Second

// memberRoutes knows where the routes of all members lead: pools that the cluster picks must not overlap them. For a
// member that is down, its last answer counts.
type memberRoutes struct {
	own     func(ctx context.Context) ([]netip.Prefix, error)
	members func() []cluster.Member
	ask     func(ctx context.Context, at netip.AddrPort) ([]netip.Prefix, error)
	self    cluster.HostID
	bound   time.Duration
	log     logrus.FieldLogger

	mu      sync.Mutex
	answers map[cluster.HostID][]netip.Prefix
}

// Routes lists them, sorted, each once. It fails only if this host's own routes are not known.
func (r *memberRoutes) Routes(ctx context.Context) ([]netip.Prefix, error) {
	all, err := r.own(ctx)
	if err != nil {
		return nil, err
	}
	ctx, cancel := context.WithTimeout(ctx, r.bound)
	defer cancel()
	members := r.members()
	var wg sync.WaitGroup
	for _, m := range members {
		if m.ID == r.self || m.State != cluster.Alive || !m.Address.IsValid() {
			continue
		}
		wg.Go(func() {
			routes, err := r.ask(ctx, m.Address)
			if err != nil {
				r.log.WithField("peer", m.Info.Name).WithError(err).Warn("cannot fetch the routes of a member; a new address pool may overlap one of its routes")
				return
			}
			r.mu.Lock()
			defer r.mu.Unlock()
			if r.answers == nil {
				r.answers = map[cluster.HostID][]netip.Prefix{}
			}
			// A default route in parts, as VPNs make it, takes no subnet from other hosts. This host's own has to count: its
			// engine would refuse one pool after the other (requestPoolHelper in libnetwork).
			r.answers[m.ID] = slices.DeleteFunc(routes, func(p netip.Prefix) bool { return p.Bits() < 4 })
		})
	}
	wg.Wait()
	r.mu.Lock()
	defer r.mu.Unlock()
	for _, m := range members {
		all = append(all, r.answers[m.ID]...)
	}
	slices.SortFunc(all, netip.Prefix.Compare)
	return slices.Compact(all), nil
}

// askRoutes is memberRoutes.ask over the transport.
func askRoutes(t *transport.Transport) func(context.Context, netip.AddrPort) ([]netip.Prefix, error) {
	return func(ctx context.Context, at netip.AddrPort) ([]netip.Prefix, error) {
		reply, err := transport.Call[routesRequest, routesReply](ctx, t, at, routesMethod, routesRequest{})
		return reply.Routes, err
	}
}
