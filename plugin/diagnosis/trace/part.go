package trace

import (
	"context"
	"errors"
	"fmt"
	"net/netip"
	"os"
	"slices"
	"sync"
	"time"

	"github.com/isthmus-net/isthmus/driver"
	"github.com/isthmus-net/isthmus/driver/kernel"
	"github.com/isthmus-net/isthmus/internal/cluster"
	"github.com/isthmus-net/isthmus/internal/problem"
	"github.com/isthmus-net/isthmus/internal/sandbox"
	"github.com/isthmus-net/isthmus/internal/sandbox/nsprobe"
	"github.com/isthmus-net/isthmus/internal/vpn"
	"github.com/isthmus-net/isthmus/plugin/report"
)

// This file implements the part of a trace that runs on each involved host. It only reads state, apart from sending
// pings to the other end.

// RPC methods that hosts call on each other during a trace.
const (
	partMethod    = "trace.part"    // trace the local part of a path
	nameMethod    = "trace.name"    // resolve a name from inside a container
	portMethod    = "trace.port"    // trace a published port
	findMethod    = "trace.find"    // look up a container in the engine
	policyMethod  = "trace.policy"  // check a connection against the network policy of a container
	serviceMethod = "trace.service" // list the backends of a service address in a container
	trafficMethod = "trace.traffic" // send test packets to a container on another host
)

type (
	partRequest struct {
		Own     driver.TraceEnd `json:"own"`
		Peer    driver.TraceEnd `json:"peer"`
		Probe   bool            `json:"probe,omitempty"`
		Reverse bool            `json:"back,omitempty"`   // Own is the destination of the trace
		NoPing  bool            `json:"noPing,omitempty"` // a network policy denies pings from Own to Peer
	}
	partReply struct {
		Hops     []driver.TraceHop  `json:"hops"`
		Echoes   []report.TraceEcho `json:"echoes,omitempty"`
		Disjoint bool               `json:"apart,omitempty"` // the two ends have no network in common
		Fast     bool               `json:"fast,omitempty"`  // the pings can take the fast path
	}
	nameRequest struct {
		Own  driver.TraceEnd `json:"own"`
		Name string          `json:"name"`
		IPv6 bool            `json:"ipv6,omitempty"`
	}
	nameReply struct {
		Addrs []netip.Addr     `json:"addrs"`
		Hop   *driver.TraceHop `json:"hop"`
	}
	portRequest struct {
		Proto  string     `json:"proto"`
		Port   uint16     `json:"port"`
		Client portClient `json:"client,omitzero"`
	}
	portReply struct {
		Hops      []driver.TraceHop `json:"hops"`
		Container string            `json:"container,omitempty"`
		Addr      string            `json:"addr,omitempty"`
	}
	findRequest struct {
		Name string `json:"name"`
	}
	findReply struct {
		State string `json:"state"`
	}
)

// RegisterHandlers registers the RPC handlers that serve trace requests from other hosts.
func (t *Tracer) RegisterHandlers() {
	t.Transport.Handle(partMethod, anyCaller(t.localPart))
	t.Transport.Handle(nameMethod, anyCaller(t.localName))
	t.Transport.Handle(portMethod, anyCaller(t.localPort))
	t.Transport.Handle(findMethod, anyCaller(t.localFind))
	t.Transport.Handle(policyMethod, anyCaller(t.localPolicy))
	t.Transport.Handle(serviceMethod, anyCaller(t.localService))
	t.Transport.Handle(trafficMethod, anyCaller(t.Locate))
}

// anyCaller adapts fn to an RPC handler that ignores the identity of the calling host.
func anyCaller[Req, Resp any](fn func(context.Context, Req) (Resp, error)) func(context.Context, cluster.HostID, Req) (Resp, error) {
	return func(ctx context.Context, _ cluster.HostID, req Req) (Resp, error) { return fn(ctx, req) }
}

// pingTimeout is how long a trace waits for ping replies.
const pingTimeout = 1500 * time.Millisecond

// smallPingSize is the size in bytes of the ping that fits any MTU.
const smallPingSize = 64

// The packet loss test sends lossProbes pings and waits lossTimeout for the last reply.
const (
	lossProbes  = 100
	lossTimeout = 700 * time.Millisecond
)

func (t *Tracer) localPart(ctx context.Context, req partRequest) (part partReply, err error) {
	ns, nsErr := t.namespaceOf(req.Own)
	if ns != nil {
		defer ns.Close()
	}
	own := req.Own
	inside := inspectNamespace(ns, nsErr, own.Addr, req.Peer.Addr)
	if req.Peer.Network == 0 && inside.Dev != inside.Name { // the packets leave through another network of the container
		if via := t.Driver.TraceVia(own, inside.Dev); via != own {
			own, inside = via, inspectNamespace(ns, nsErr, via.Addr, req.Peer.Addr)
		}
	}
	path, err := t.Driver.Trace(ctx, own, req.Peer, driver.TraceInput{
		Namespace: inside, Reverse: req.Reverse, Problems: t.Problems(),
		Ping: func(path driver.TracePath) (e driver.TracePing) {
			if inside.Err == "" && !req.NoPing {
				part.Echoes, e = t.ping(ctx, ns, own, req, path)
			}
			return e
		},
	})
	part.Hops = path.Hops
	part.Disjoint = path.Disjoint
	part.Fast = path.Fast
	return part, err
}

// namespaceOf opens the network namespace of a local end. If the end is the host itself, it opens the host's namespace.
func (t *Tracer) namespaceOf(end driver.TraceEnd) (*os.File, error) {
	if end.Network == 0 {
		return os.Open("/proc/self/ns/net")
	}
	path := t.Driver.TraceSandbox(end)
	if path == "" {
		return nil, sandbox.ErrNone
	}
	return sandbox.Open(path, sandbox.Dir)
}

func inspectNamespace(ns *os.File, nsErr error, from, to netip.Addr) driver.TraceNamespace {
	var v nsprobe.View
	if nsErr == nil {
		v, nsErr = nsprobe.Inspect(ns, from, to)
	}
	out := driver.TraceNamespace{Name: v.Name, Up: v.Up, MTU: v.MTU, Dev: v.Dev, DevMTU: v.DevMTU, Via: v.Via}
	if nsErr != nil {
		out.Err = nsErr.Error()
	}
	return out
}

// ping pings the other end with one small and one MTU-sized packet. If the other end is outside the cluster, it pings
// only the first router, unless the user passed --probe.
func (t *Tracer) ping(ctx context.Context, ns *os.File, own driver.TraceEnd, req partRequest, path driver.TracePath) (out []report.TraceEcho, e driver.TracePing) {
	to, name := req.Peer.Addr, req.Peer.String()
	if req.Peer.Host == "" && !req.Probe {
		to = path.Router
		name = "router " + to.String()
	}
	if !to.IsValid() || own.Addr.Is4() != to.Is4() || !t.mayPing(ns, own, to) {
		return nil, e
	}
	whole := ctx
	ctx, cancel := context.WithTimeout(ctx, pingTimeout)
	defer cancel()
	vtep := t.vtepOf(req.Peer.Host)
	var host sync.WaitGroup
	if vtep.IsValid() && req.Peer.Host != t.Self {
		host.Go(func() {
			answered, err := t.Kernel.Ping(ctx, []kernel.Echo{{Dst: vtep}})
			e.HostReplied = err != nil || answered[0]
		})
	} else {
		e.HostReplied = true // there is no remote host to ping
	}
	sizes := []int{smallPingSize, max(smallPingSize, path.MTU)}
	took, err := nsprobe.Ping(ctx, ns, to, sizes...)
	host.Wait()
	if err != nil {
		t.Log.WithError(err).Debug("cannot send pings for a trace")
		return nil, e
	}
	e.Attempted = true
	for i, t := range took {
		e.PeerReplied = e.PeerReplied || t > 0
		out = append(out, report.TraceEcho{From: own.String(), To: name, Size: sizes[i], Millis: float64(t.Microseconds()) / 1000})
	}
	if took[0] > 0 && req.Peer.Network != 0 && req.Peer.Host != t.Self { // only for containers; hosts and routers may rate-limit replies
		if lost, err := nsprobe.CountLost(whole, ns, to, lossProbes, lossTimeout); err == nil {
			e.Sent, e.Lost = lossProbes, lost
		}
	}
	return out, e
}

// vtepOf returns the underlay address of a host, or the zero Addr if the host has no address that is reachable from
// here.
func (t *Tracer) vtepOf(host cluster.HostID) netip.Addr {
	for _, m := range t.Members() {
		if m.ID == host && host != "" && !cluster.Relayed(m.Info.VTEP) {
			return m.Info.VTEP.Unmap()
		}
	}
	return netip.Addr{}
}

// localName resolves a name from inside a local container and reports which resolver answered.
func (t *Tracer) localName(ctx context.Context, req nameRequest) (nameReply, error) {
	hop := &driver.TraceHop{Host: t.Name, Kind: "name", Text: req.Name}
	ns, err := t.namespaceOf(req.Own)
	if err != nil {
		hop.Unknown = true
		*hop = hop.WithProblem(problem.New(problem.TraceUnseen, problem.Facts{Container: req.Own.String(), Seen: err.Error()}))
		return nameReply{Hop: hop}, nil
	}
	defer ns.Close()
	ctx, cancel := context.WithTimeout(ctx, 2*pingTimeout)
	defer cancel()
	addrs, err := nsprobe.Resolve(ctx, ns, req.Name, req.IPv6)
	if err == nil && len(addrs) == 0 {
		addrs, err = nsprobe.Resolve(ctx, ns, req.Name, !req.IPv6)
	}
	by := "Docker's resolver"
	if t.Resolves(t.Driver.TraceSandbox(req.Own), req.Name) {
		by = "isthmus"
	}
	outage, isVPNDown := t.Driver.TraceVPN(req.Own, t.Problems())
	switch {
	case err != nil && isVPNDown:
		*hop = hop.WithProblem(outage)
	case err != nil:
		*hop = hop.WithProblem(problem.New(problem.TraceNameUnknown, problem.Facts{Container: req.Own.String(), Subject: by, Seen: err.Error()}))
	case len(addrs) == 0:
		*hop = hop.WithProblem(problem.New(problem.TraceNameEmpty, problem.Facts{Subject: by}))
	default:
		also := ""
		if more := len(addrs) - 1; more > 0 {
			also = fmt.Sprintf(" and %d more", more)
		}
		hop.Text = fmt.Sprintf("%s resolves to %s%s (answered by %s)", req.Name, addrs[0], also, by)
	}
	return nameReply{Addrs: addrs, Hop: hop}, nil
}

// localPort traces a published port of this host to its container, regardless of whether isthmus or Docker published
// the port.
func (t *Tracer) localPort(ctx context.Context, req portRequest) (out portReply, err error) {
	port, own, ok := t.Driver.TracePort(req.Proto, req.Port)
	if !ok {
		return t.dockerPort(ctx, req)
	}
	for _, c := range t.candidates() {
		if c.Host == own.Host && c.Network == own.Network && c.Addr == own.Addr {
			own.Name = c.Name
		}
	}
	ns, nsErr := t.namespaceOf(own)
	if ns != nil {
		defer ns.Close()
	}
	known := t.Problems()
	path, err := t.Driver.TracePublished(ctx, port, own, driver.TraceInput{Namespace: inspectNamespace(ns, nsErr, own.Addr, t.Underlay()), Problems: known})
	if err != nil {
		return out, err
	}
	if !port.Host.Addr().IsLoopback() {
		path.Hops = slices.Insert(path.Hops, 1, t.inboundHops(ctx, known, path.DeliveryDev, req.Proto, port.To)...)
	}
	path.Hops = append(path.Hops, t.publishedPolicy(req, portTarget{own.String(), t.Driver.TraceSandbox(own), port.To})...)
	return portReply{append(path.Hops, t.listener(ns, nsErr, own.String(), req.Proto, port.To.Port())), own.String(), port.To.String()}, nil
}

// inboundHops returns the hop that blocks all external access to a published port, or nil if there is none.
func (t *Tracer) inboundHops(ctx context.Context, known driver.TraceProblems, deliveryDev, proto string, to netip.AddrPort) []driver.TraceHop {
	hop, wrong := t.Driver.TraceInbound(ctx, known, deliveryDev, proto, to)
	if !wrong {
		return nil
	}
	hop.Host = t.Name
	return []driver.TraceHop{hop}
}

func (t *Tracer) dockerPort(ctx context.Context, req portRequest) (out portReply, err error) {
	p, err := t.Engine.Published(ctx, req.Proto, req.Port)
	if err != nil {
		return out, fmt.Errorf("no isthmus network publishes this port, and querying Docker for it failed: %w", err)
	}
	hop := driver.TraceHop{Host: t.Name, Kind: "port", Text: fmt.Sprintf("%s %d", req.Proto, req.Port)}
	if p.Name == "" {
		return portReply{Hops: []driver.TraceHop{hop.WithProblem(problem.New(problem.TraceUnpublished, problem.Facts{}))}}, nil
	}
	hop.Text += fmt.Sprintf(" is forwarded to port %d of %s by Docker", p.Port, p.Name)
	ns, nsErr := sandbox.Open(p.Sandbox, sandbox.Dir)
	if nsErr == nil {
		defer ns.Close()
	}

	var addr netip.Addr // Docker forwards the port to the interface that has the default route.
	if nsErr == nil {
		addr, _ = nsprobe.MarkedSource(ns, t.Underlay(), vpn.ReplyMark)
	}

	to := netip.AddrPortFrom(addr, p.Port)
	known := driver.TraceProblems(t.Problems())
	hops := append([]driver.TraceHop{hop}, t.inboundHops(ctx, known, "", req.Proto, to)...)

	gateway := known.DockerGatewayHop(inspectNamespace(ns, nsErr, netip.Addr{}, t.Underlay()))
	if gateway.Failed() {
		gateway.Host = t.Name
		hops = append(hops, gateway)
	}

	hops = append(hops, t.publishedPolicy(req, portTarget{p.Name, p.Sandbox, to})...)
	return portReply{append(hops, t.listener(ns, nsErr, p.Name, req.Proto, p.Port)), p.Name, ""}, nil
}

// listener returns a hop that shows whether a program in the container listens on the port.
func (t *Tracer) listener(ns *os.File, nsErr error, container, proto string, port uint16) driver.TraceHop {
	hop := driver.TraceHop{Host: t.Name, Kind: "program", Text: fmt.Sprintf("%s listens on %s %d", container, proto, port)}
	found, err := false, nsErr
	if err == nil {
		found, err = nsprobe.Listens(ns, proto, port)
	}
	switch {
	case err != nil:
		hop.Unknown = true
		hop = hop.WithProblem(problem.New(problem.TraceUnseen, problem.Facts{Container: container, Seen: err.Error()}))
	case !found:
		hop.Text = fmt.Sprintf("%s %d of %s", proto, port, container)
		hop = hop.WithProblem(problem.New(problem.TraceNoListener, problem.Facts{}))
	}
	return hop
}

// localFind returns the local engine's state of a container that is unknown to the cluster.
func (t *Tracer) localFind(ctx context.Context, req findRequest) (findReply, error) {
	running, ok, err := t.Engine.IsRunning(ctx, req.Name)
	switch {
	case err != nil:
		return findReply{}, errors.New("cannot query Docker")
	case !ok:
		return findReply{}, nil
	case running:
		return findReply{"is running, but is not connected to an isthmus network or is still starting"}, nil
	}
	return findReply{"is stopped; run `docker start " + req.Name + "` on that host"}, nil
}
