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

// RPC methods between hosts.
const (
	recallMethod = "ipam.recall" // release one address of a pool, or its unused addresses
	claimsMethod = "ipam.claims" // check whether the host still holds all or part of a block
	routesMethod = "host.routes" // list the destinations in the host's routing table

	aliasesMethod = "swarm.aliases"    // return the aliases of a Swarm task, if the host is a manager
	reclaimMethod = "dhcp.reclaim"     // request the DHCP leases of a pool again
	inheritMethod = "networks.inherit" // keep the shared networks that only the calling host has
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

// maxRoutes limits the size of a routes reply. A host with a full routing table sends only part of it.
const maxRoutes = 4096

// registerHostRPCs registers the handlers for the RPC methods above.
func (n *instance) registerHostRPCs() {
	transport.Handle(n.transport, inheritMethod, n.serveInherit)
	transport.Handle(n.transport, aliasesMethod, func(ctx context.Context, _ cluster.HostID, task string) (map[string][]string, error) {
		return n.engine.TaskAliases(ctx, task)
	})
	transport.Handle(n.transport, reclaimMethod, func(ctx context.Context, _ cluster.HostID, pool cluster.PoolKey) (struct{}, error) {
		n.dhcp.Reclaim(ctx, groupOf(pool))
		return struct{}{}, nil
	})
	transport.Handle(n.transport, recallMethod, func(ctx context.Context, _ cluster.HostID, req recallRequest) (struct{}, error) {
		return struct{}{}, n.ipam.HandleRecall(ctx, req.Pool, req.Addr)
	})
	transport.Handle(n.transport, claimsMethod, func(_ context.Context, _ cluster.HostID, claim cluster.Claim) (claimsReply, error) {
		return claimsReply{n.ipam.OverlapsClaim(claim)}, nil
	})
	transport.Handle(n.transport, routesMethod, func(ctx context.Context, _ cluster.HostID, _ routesRequest) (routesReply, error) {
		routes, err := n.kernel.Destinations(ctx)
		return routesReply{routes[:min(len(routes), maxRoutes)]}, err
	})
}

// hostClient makes RPCs to the other hosts. It implements ipam.Others.
type hostClient struct {
	*memberRoutes
	self      cluster.HostID
	transport *transport.Transport
	ledger    *ledger.Ledger
	gossip    *gossip.Cluster
}

func (o hostClient) Recall(ctx context.Context, host cluster.HostID, pool cluster.PoolKey, addr netip.Addr) error {
	_, err := callHost[recallRequest, struct{}](ctx, o, host, recallMethod, recallRequest{pool, addr})
	if err != nil {
		return fmt.Errorf("recall addresses of %s: %w", pool, err)
	}
	return nil
}

func (o hostClient) StillClaims(ctx context.Context, host cluster.HostID, claim cluster.Claim) (bool, error) {
	reply, err := callHost[cluster.Claim, claimsReply](ctx, o, host, claimsMethod, claim)
	return reply.Keeps, err
}

// callHost makes an RPC to the host with the given ID.
func callHost[Req, Resp any](ctx context.Context, o hostClient, host cluster.HostID, method string, req Req) (resp Resp, err error) {
	at, err := o.address(host)
	if err == nil {
		resp, err = transport.Call[Req, Resp](ctx, o.transport, at, method, req)
	}
	if err != nil {
		return resp, fmt.Errorf("contact host %s: %w", o.ledger.State().HostName(host), err)
	}
	return resp, nil
}

// address returns the address of a host according to gossip, falling back to the cluster state.
func (o hostClient) address(host cluster.HostID) (netip.AddrPort, error) {
	at, ok := o.addresses()[host]
	if !ok {
		at = o.ledger.State().Hosts[host].Address
	}
	if !at.IsValid() {
		return at, errors.New("the address of the host is unknown")
	}
	return at, nil
}

// addresses returns the addresses that gossip has for the other hosts, including addresses stored by earlier runs.
func (o hostClient) addresses() map[cluster.HostID]netip.AddrPort {
	out := map[cluster.HostID]netip.AddrPort{}
	for _, m := range o.gossip.Members() {
		if m.ID != o.self && m.Address.IsValid() {
			out[m.ID] = m.Address
		}
	}
	return out
}

// shareAddresses passes the addresses from gossip to the ledger whenever they change, so that the ledger can find
// voters that have moved.
func (o hostClient) shareAddresses(ctx context.Context) error {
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

// Claims yields the blocks that other hosts publish via gossip.
func (o hostClient) Claims() iter.Seq2[cluster.HostID, cluster.Claim] {
	return cluster.ClaimsOfOthers(o.gossip.Streams(), o.ledger.State(), o.self)
}

// routesTimeout limits the wait for the routes of other members, because Docker is waiting for the pool in the
// meantime.
const routesTimeout = time.Second

// memberRoutes collects the route destinations of all members, which automatically chosen pools must not overlap. For a
// member that is down, it uses the last reply.
type memberRoutes struct {
	localRoutes func(ctx context.Context) ([]netip.Prefix, error)
	members     func() []cluster.Member
	fetch       func(ctx context.Context, at netip.AddrPort) ([]netip.Prefix, error)
	self        cluster.HostID
	timeout     time.Duration
	log         logrus.FieldLogger

	mu      sync.Mutex
	replies map[cluster.HostID][]netip.Prefix
}

// Routes returns the route destinations of all members, sorted and without duplicates. It fails only if the local
// routes cannot be read.
func (r *memberRoutes) Routes(ctx context.Context) ([]netip.Prefix, error) {
	all, err := r.localRoutes(ctx)
	if err != nil {
		return nil, err
	}
	ctx, cancel := context.WithTimeout(ctx, r.timeout)
	defer cancel()
	members := r.members()
	var wg sync.WaitGroup
	for _, m := range members {
		if m.ID == r.self || m.State != cluster.Alive || !m.Address.IsValid() {
			continue
		}
		wg.Go(func() {
			routes, err := r.fetch(ctx, m.Address)
			if err != nil {
				r.log.WithField("peer", m.Info.Name).WithError(err).Warn("cannot fetch the routes of a member; a new address pool may overlap one of its routes")
				return
			}
			r.mu.Lock()
			defer r.mu.Unlock()
			if r.replies == nil {
				r.replies = map[cluster.HostID][]netip.Prefix{}
			}
			// VPNs split the default route into a few large prefixes. Ignore such prefixes from other hosts, so that
			// they do not rule out any subnet. Local ones must be kept, because the local engine would reject one pool
			// after another (requestPoolHelper in libnetwork).
			r.replies[m.ID] = slices.DeleteFunc(routes, func(p netip.Prefix) bool { return p.Bits() < 4 })
		})
	}
	wg.Wait()
	r.mu.Lock()
	defer r.mu.Unlock()
	for _, m := range members {
		all = append(all, r.replies[m.ID]...)
	}
	slices.SortFunc(all, netip.Prefix.Compare)
	return slices.Compact(all), nil
}

// fetchRoutes returns an implementation of memberRoutes.fetch that uses the transport.
func fetchRoutes(t *transport.Transport) func(context.Context, netip.AddrPort) ([]netip.Prefix, error) {
	return func(ctx context.Context, at netip.AddrPort) ([]netip.Prefix, error) {
		reply, err := transport.Call[routesRequest, routesReply](ctx, t, at, routesMethod, routesRequest{})
		return reply.Routes, err
	}
}
