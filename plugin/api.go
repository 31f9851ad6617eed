package plugin

import (
	"bytes"
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"io"
	"net/http"
	"net/netip"
	"slices"
	"sync"
	"time"

	"github.com/sirupsen/logrus"

	"github.com/isthmus-net/isthmus/gossip"
	"github.com/isthmus-net/isthmus/internal/cluster"
	"github.com/isthmus-net/isthmus/internal/ledger"
	"github.com/isthmus-net/isthmus/internal/transport"
	"github.com/isthmus-net/isthmus/plugin/config"
	"github.com/isthmus-net/isthmus/plugin/report"
)

// addAPI registers the API of the command line.
func (s *server) addAPI(mux *http.ServeMux) {
	get := func(name string, fn func(n *node) any) {
		mux.HandleFunc("GET "+report.Path+name, func(w http.ResponseWriter, r *http.Request) {
			n, err := s.gate.Wait(r.Context())
			if err != nil {
				encodeError(w, err)
				return
			}
			encodeReport(w, fn(n))
		})
	}
	mux.HandleFunc("GET "+report.Path+"status", func(w http.ResponseWriter, r *http.Request) {
		encodeReport(w, s.status())
	})
	mux.HandleFunc("GET "+report.Path+"events", s.serveEvents)
	get("key", func(n *node) any { return report.Key{Key: config.SecretText(n.cfg.Secret)} }) // for root, as all of the socket
	get("members", func(n *node) any { return n.members() })
	get("networks", func(n *node) any { return n.networkNames.addTo(n.driver.Networks()) })
	get("endpoints", func(n *node) any { return report.List(n.endpoints()) })
	get("paths", func(n *node) any { return report.List(n.paths.Known(time.Now())) })
	get("ipam", func(n *node) any { return n.poolReports() })
	mux.HandleFunc("POST "+report.Path+"networks/forget", post(s, 30*time.Second, withNode((*node).forget)))
	mux.HandleFunc("POST "+report.Path+"trace", post(s, 15*time.Second, withNode(func(n *node, ctx context.Context, req report.TraceRequest) (report.Trace, error) {
		return n.tracer.Trace(ctx, req)
	})))
	mux.HandleFunc("POST "+report.Path+"reset", post(s, 80*time.Second, (*server).reset))
	mux.Handle(report.Path+"page/", http.StripPrefix(report.Path+"page", s.statusPage()))
	s.addMembership(mux)
}

// addMembership registers the part of it that changes the members of the cluster.
func (s *server) addMembership(mux *http.ServeMux) {
	mux.HandleFunc("POST "+report.Path+"node/rm", post(s, 60*time.Second, withNode((*node).remove)))
	mux.HandleFunc("POST "+report.Path+"leave", post(s, 60*time.Second, withNode((*node).leave)))
	mux.HandleFunc("POST "+report.Path+"key/rotate", post(s, 30*time.Second, (*server).rotate))
	mux.HandleFunc("POST "+report.Path+"adopt", post(s, 15*time.Second, withNode((*node).adopt)))
	s.addRescue(mux, "recover", func(n *node, _ []byte) rescue { return n.ledger.Recover })
	s.addRescue(mux, "restore", (*node).restore)
	mux.HandleFunc("GET "+report.Path+"backup", func(w http.ResponseWriter, r *http.Request) {
		n, err := s.gate.Wait(r.Context())
		var b bytes.Buffer
		if err == nil {
			err = n.ledger.Backup(r.Context(), &b)
		}
		if err != nil {
			encodeError(w, err)
			return
		}
		w.Header().Set("Content-Type", "application/json")
		_, _ = b.WriteTo(w)
	})
}

// addRescue registers a request that makes a new registry, and its rehearsal. They take as long as the registry needs, which may be
// large: what they wait for has bounds of its own.
func (s *server) addRescue(mux *http.ServeMux, name string, of func(n *node, body []byte) rescue) {
	handle := func(path string, fn func(*node, *http.Request, rescue) (any, error)) {
		mux.HandleFunc("POST "+report.Path+path, func(w http.ResponseWriter, r *http.Request) {
			var n *node
			var done any
			body, err := io.ReadAll(io.LimitReader(r.Body, report.MaxBackup))
			if err == nil {
				n, err = s.gate.Wait(r.Context())
			}
			if err == nil {
				done, err = fn(n, r, of(n, body))
			}
			if err != nil {
				s.log.WithField("request", r.URL.Path).WithError(err).Warn("request refused")
				encodeError(w, err)
				return
			}
			encodeReport(w, done)
		})
	}
	handle(name, func(n *node, r *http.Request, do rescue) (any, error) {
		return n.rescue(r.Context(), do, r.URL.Query().Has("force"))
	})
	handle(name+"/rehearse", func(n *node, r *http.Request, do rescue) (any, error) { return n.rehearse(r.Context(), do) })
}

// post makes the handler of a request that changes something.
func post[Req, Resp any](s *server, bound time.Duration, fn func(*server, context.Context, Req) (Resp, error)) http.HandlerFunc {
	return func(w http.ResponseWriter, r *http.Request) {
		ctx, cancel := context.WithTimeout(r.Context(), bound)
		defer cancel()
		body, err := io.ReadAll(io.LimitReader(r.Body, maxBody))
		var req *Req
		if err == nil {
			req, err = decode[Req](body)
		}
		var resp Resp
		if err == nil {
			resp, err = fn(s, ctx, *req)
		}
		if err != nil {
			s.log.WithField("request", r.URL.Path).WithError(err).Warn("request refused")
			encodeError(w, err)
			return
		}
		encodeReport(w, resp)
	}
}

func encodeReport(w http.ResponseWriter, v any) {
	w.Header().Set("Content-Type", "application/json")
	_ = json.NewEncoder(w).Encode(v)
}

// withNode has fn wait for a node.
func withNode[Req, Resp any](fn func(*node, context.Context, Req) (Resp, error)) func(*server, context.Context, Req) (Resp, error) {
	return func(s *server, ctx context.Context, req Req) (Resp, error) {
		n, err := s.gate.Wait(ctx)
		if err != nil {
			var none Resp
			return none, err
		}
		return fn(n, ctx, req)
	}
}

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

// answerPeers answers what other hosts ask.
func (n *node) answerPeers() {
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

// peers asks other hosts about addresses, for ipam.
type peers struct {
	self      cluster.HostID
	transport *transport.Transport
	ledger    *ledger.Ledger
	gossip    *gossip.Cluster
}

func (p peers) recall(ctx context.Context, host cluster.HostID, pool cluster.PoolKey, addr netip.Addr) error {
	_, err := callHost[recallRequest, struct{}](ctx, p, host, recallMethod, recallRequest{pool, addr})
	if err != nil {
		return fmt.Errorf("recall addresses of %s: %w", pool, err)
	}
	return nil
}

func (p peers) stillClaims(ctx context.Context, host cluster.HostID, claim cluster.Claim) (bool, error) {
	reply, err := callHost[cluster.Claim, claimsReply](ctx, p, host, claimsMethod, claim)
	return reply.Keeps, err
}

// callHost asks one host.
func callHost[Req, Resp any](ctx context.Context, p peers, host cluster.HostID, method string, req Req) (resp Resp, err error) {
	at, err := p.address(host)
	if err == nil {
		resp, err = transport.Call[Req, Resp](ctx, p.transport, at, method, req)
	}
	if err != nil {
		return resp, fmt.Errorf("ask host %s: %w", p.ledger.Registry().HostName(host), err)
	}
	return resp, nil
}

// address is where gossip has a host, else where the registry has it.
func (p peers) address(host cluster.HostID) (netip.AddrPort, error) {
	at, ok := p.addresses()[host]
	if !ok {
		at = p.ledger.Registry().Hosts[host].Address
	}
	if !at.IsValid() {
		return at, errors.New("nobody knows its address")
	}
	return at, nil
}

// addresses lists where gossip has the other hosts, also those of earlier runs.
func (p peers) addresses() map[cluster.HostID]netip.AddrPort {
	out := map[cluster.HostID]netip.AddrPort{}
	for _, m := range p.gossip.Members() {
		if m.ID != p.self && m.Address.IsValid() {
			out[m.ID] = m.Address
		}
	}
	return out
}

// shareAddresses passes these to the ledger, which finds voters by them that moved.
func (p peers) shareAddresses(ctx context.Context) error {
	changed := p.gossip.Subscribe()
	for {
		p.ledger.UpdateAddresses(p.addresses())
		select {
		case <-ctx.Done():
			return nil
		case <-changed:
		}
	}
}

// claimed finds a claim of another host on a block, as gossip has it.
func (p peers) claimed(pool cluster.PoolKey, block netip.Prefix) (cluster.HostID, cluster.Claim, bool) {
	return claimant(p.gossip.Streams(), p.ledger.Registry(), p.self, cluster.Claim{Pool: pool, Block: block})
}

// claimant passes over hosts that were removed from the cluster.
func claimant(streams []cluster.Stream, r *cluster.Registry, self cluster.HostID, granted cluster.Claim) (cluster.HostID, cluster.Claim, bool) {
	for _, s := range streams {
		if s.Owner == self || r.Hosts[s.Owner].Tombstone {
			continue
		}
		for _, rec := range s.Records {
			if rec.Claim.Lease != 0 && rec.Claim.Overlaps(granted) {
				return s.Owner, rec.Claim, true
			}
		}
	}
	return "", cluster.Claim{}, false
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
				r.log.WithField("peer", m.Info.Name).WithError(err).Warn("a member does not say where its routes lead: a pool may overlap one of them")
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
