package trace

import (
	"cmp"
	"fmt"
	"net/netip"
	"slices"

	"github.com/isthmus-net/isthmus/driver/intent"
	"github.com/isthmus-net/isthmus/driver/kernel"
	"github.com/isthmus-net/isthmus/driver/plan"
	"github.com/isthmus-net/isthmus/internal/cluster"
	"github.com/isthmus-net/isthmus/internal/problem"
)

// Snapshot is the state of one host at the time of a trace.
type Snapshot struct {
	Input        plan.Input
	Plan         plan.Plan
	Kernel       kernel.State
	Reverse      bool      // the local end is the destination; connections start at the peer
	Namespace    Namespace // network namespace of the local end
	Next         kernel.NextHop
	NextHopErr   string // why the underlay has no route, if it has none
	Ping         Ping
	Drops        []problem.Problem // problems for the Path.Packets that the firewall drops
	Problems     Problems          // the host's diagnosis, including the problems of Plan
	FastNetworks map[uint32]bool   // the networks that use the fast path, by ID

	// LookupRoute asks the kernel which route it uses. If it is nil or fails, the trace follows the plan and Next.
	LookupRoute func(kernel.RouteQuery) (kernel.UsedRoute, error)
}

// Namespace is what was observed in the network namespace of an end.
type Namespace struct {
	Err    string // why the namespace could not be inspected
	Name   string // interface that has the address; empty if none does
	Up     bool
	MTU    int
	Dev    string     // outgoing interface toward the peer; empty if there is no route
	DevMTU int        // MTU of Dev
	Via    netip.Addr // gateway toward the peer
}

// Ping holds the results of pinging the peer.
type Ping struct {
	Attempted   bool // the peer was pinged, and so was its host if it is remote
	PeerReplied bool // the peer replied
	HostReplied bool // the peer's host replied

	Sent, Lost int // packet loss test, run only for containers that reply
}

// Path is the part of a packet's path that lies on one host.
type Path struct {
	Hops     []Hop
	Packets  []kernel.Packet // packets that the firewall must accept
	MTU      int             // largest packet that passes unfragmented; 0 if unknown
	Router   netip.Addr      // first router outside the cluster, if packets leave the cluster
	Disjoint bool            // the two ends have no network in common
	Fast     bool            // the pings of the trace can take the fast path on this host

	DeliveryDev string // interface that delivers a published port's packets to the container
}

// builder constructs a Path hop by hop.
type builder struct {
	Snapshot
	own, peer     End
	pendingOps    map[kernel.Key]kernel.Op // operations that a reconcile would apply now
	segment       *plan.Segment            // network of the local end
	published     bool                     // the path starts at a published port, so the peer is arbitrary
	firewallAdded bool                     // firewall faults have already been added
	Path
}

// Make returns the path from own, which is on this host, toward peer.
func Make(h Snapshot, own, peer End) Path {
	w := newBuilder(h, own, peer)
	if own.Network == 0 {
		w.fromHost()
	} else if w.container() {
		w.egress()
	}
	return w.finish()
}

func newBuilder(h Snapshot, own, peer End) *builder {
	w := &builder{Snapshot: h, own: own, peer: peer, pendingOps: map[kernel.Key]kernel.Op{}}
	rules := kernel.Options{KeepRemote: h.Input.GossipPending, Keep: h.Plan.Keep(h.Input), Stale: h.Plan.Stale(h.Kernel)}
	for _, op := range kernel.Diff(h.Kernel, h.Plan.State, rules) {
		w.pendingOps[op.Object.Key()] = op
	}
	w.segment = w.segmentOf(own.Network)
	return w
}

func (w *builder) finish() Path {
	name := w.Input.HostName(w.Input.Host)
	for i := range w.Hops {
		w.Hops[i].Host = name
	}

	// Outside of overlays, ICMP always takes the kernel path.
	if s := w.segmentOf(cmp.Or(w.own.Network, w.peer.Network)); s != nil && s.Kind() == intent.Overlay {
		w.Fast = w.FastNetworks[s.Cluster] && w.peer.Network != 0 && !w.peerIsLocal()
	}
	return w.Path
}

// egress adds the hops that follow the container's interface.
func (w *builder) egress() {
	s := w.segment
	gateway, isViaVPN := w.VPNGateway(w.own)

	switch {
	case w.peer.Network != 0 && w.peer.Network != s.Cluster && !w.connected():
		other := w.Input.ClusterState.Networks[w.peer.Network]
		w.Disjoint = true
		w.addFault("network", fmt.Sprintf("%s, but %s is in %s", intent.PoolText(s.Pools), w.peer, intent.PoolText(other.Pools)),
			problem.New(problem.TraceApart, problem.Facts{}))
	case s.Kind() == intent.LAN:
		w.lan()
	case w.peer.Network != 0 && w.peer.Host == "":
		w.addUnassigned()
	case w.peer.Network == s.Cluster && s.Kind() == intent.Overlay:
		w.bridged(s)
	case w.peer.Network == s.Cluster && w.peerIsLocal():
		in := w.delivery()
		if r, ok := w.longestMatch(); ok && r.Dev != "" && !w.addDiversion(in) {
			w.checkForward(in, r.Dev)
		}
	case isViaVPN:
		w.viaVPN(gateway)
	case !s.IsHostRouted(), s.HasLocalGateway && w.Namespace.Via.IsValid() && !slices.Contains(s.Gateways, w.Namespace.Via):
		w.viaDockerBridge()
	case s.Options.Internal && !w.connected():
		w.addFault("gateway", "none", problem.New(problem.TraceInternal, problem.Facts{}))
	default:
		w.gateway()
	}
}

// peerIsLocal reports whether both ends are on this host.
func (w *builder) peerIsLocal() bool { return w.peer.Host == w.Input.Host }

// connected reports whether both ends are in the same cluster network or in two networks that are connected with
// route_to.
func (w *builder) connected() bool {
	a, b := min(w.own.Network, w.peer.Network), max(w.own.Network, w.peer.Network)
	return a == b || w.Plan.State[kernel.Passage{A: a, B: b}.Key()] != nil
}

func (w *builder) segmentOf(network uint32) *plan.Segment {
	i := slices.IndexFunc(w.Plan.Segments, func(s *plan.Segment) bool { return network != 0 && s.Cluster == network })
	if i < 0 {
		return nil
	}
	return w.Plan.Segments[i]
}

// limitMTU lowers the MTU of the path to the smallest of the given values. Zero means unknown.
func (w *builder) limitMTU(limits ...int) {
	for _, mtu := range limits {
		if mtu > 0 && (w.MTU == 0 || mtu < w.MTU) {
			w.MTU = mtu
		}
	}
}

func (w *builder) add(kind, text string) { w.Hops = append(w.Hops, Hop{Kind: kind, Text: text}) }

func (w *builder) addFault(kind, text string, p problem.Problem) {
	w.Hops = append(w.Hops, Hop{Kind: kind, Text: text}.WithProblem(p))
}

func (w *builder) addUnknown(kind, text string, p problem.Problem) {
	w.Hops = append(w.Hops, Hop{Kind: kind, Text: text, Unknown: true}.WithProblem(p))
}

// addObject adds a hop for a planned kernel object, with a fault if the actual object differs.
func (w *builder) addObject(kind, text string, o kernel.Object) {
	p, _ := w.differs(o)
	w.Hops = append(w.Hops, Hop{Kind: kind, Text: text, Object: o.String()}.WithProblem(p))
}

// differs reports whether the actual kernel object differs from the planned object o. If so, it returns a problem that
// describes the difference or the reason why isthmus cannot repair it.
func (w *builder) differs(o kernel.Object) (problem.Problem, bool) {
	if _, differs := w.pendingOps[o.Key()]; !differs {
		return problem.Problem{}, false
	}
	switch o.(type) {
	case kernel.Uplink, kernel.Gateway: // some of their sysctls can be set only by the user
		onLink := func(p problem.Problem) bool { return p.Link == "" || p.Link == o.Key().Dev }
		if p, ok := w.Problems.find(onLink, problem.ForwardOff, problem.Forward6Off, problem.SourceStrict); ok {
			return p, true
		}
	}
	if p, ok := problem.Find(w.Problems, problem.KernelRefuses); ok {
		return p, true
	}
	if have := w.Kernel[o.Key()]; have != nil {
		return problem.New(problem.TraceDiffers, problem.Facts{Seen: have.String()}), true
	}
	return problem.New(problem.TraceMissing, problem.Facts{}), true
}

// networkProblem returns a problem of the local end's network that has one of the codes and satisfies the predicate.
func (w *builder) networkProblem(is func(problem.Problem) bool, codes ...problem.Code) (problem.Problem, bool) {
	if w.segment == nil {
		return problem.Problem{}, false
	}
	pools := intent.PoolText(w.segment.Pools)
	return w.Problems.find(func(p problem.Problem) bool { return p.Network == pools && is(p) }, codes...)
}

// addressProblem is like networkProblem for problems that concern address a.
func (w *builder) addressProblem(a netip.Addr, codes ...problem.Code) (problem.Problem, bool) {
	return w.networkProblem(func(p problem.Problem) bool { return p.Address == a.String() }, codes...)
}

// downReason returns the reason why isthmus keeps the local end, or an interface on its path, down.
func (w *builder) downReason() problem.Problem {
	if p, ok := w.addressProblem(w.own.Addr, problem.ContainerCut); ok {
		return p
	}
	if w.Input.FenceReason != "" {
		return problem.New(problem.HostCut, problem.Facts{Seen: w.Input.FenceReason})
	}
	if p, ok := w.networkProblem(func(problem.Problem) bool { return true }, problem.SubnetNeeded); ok {
		return p
	}
	return problem.New(problem.TraceKeptDown, problem.Facts{})
}

// addLink adds a hop for an interface that isthmus manages.
func (w *builder) addLink(kind, name string) {
	l, ok := w.Plan.State[kernel.Link{Name: name}.Key()].(kernel.Link)
	if !ok {
		return
	}
	text := name
	if l.Kind == kernel.VXLAN {
		text += fmt.Sprintf(", VNI %d", l.VNI)
	}
	if l.MTU > 0 {
		text += fmt.Sprintf(", MTU %d", l.MTU)
	}
	w.addObject(kind, text, l)
	if h := &w.Hops[len(w.Hops)-1]; l.Down && h.Fault == "" {
		*h = h.WithProblem(w.downReason())
	}
}

// container adds the hops for the local container's interface and its attachment to the host. It returns false if the
// path ends there.
func (w *builder) container() bool {
	s, a := w.segment, w.own.Addr
	if s == nil {
		w.addFault("container", w.own.String(), problem.New(problem.TraceNoNetwork, problem.Facts{}))
		return false
	}
	i := slices.IndexFunc(s.Endpoints, func(e intent.Endpoint) bool { return slices.Contains(e.IPs(), a) && e.Sandbox != "" })
	if i < 0 {
		w.addFault("container", w.own.String(), problem.New(problem.TraceNoContainer, problem.Facts{Address: a.String()}))
		return false
	}
	e, in := s.Endpoints[i], w.Namespace
	text := fmt.Sprintf("%s, %s on %s, MTU %d", w.own, a, cmp.Or(in.Name, e.SandboxIfname), in.MTU)
	if w.own.Name == "" {
		text = fmt.Sprintf("%s on %s, MTU %d", a, cmp.Or(in.Name, e.SandboxIfname), in.MTU)
	}
	place, to := w.Plan.ByEndpoint[e.ID], w.peer.Addr.String()
	switch {
	case place.Link.Down || s.Fenced[e.ID]:
		w.addFault("container", text, w.downReason())
	case in.Err != "":
		w.addUnknown("container", w.own.String(), problem.New(problem.TraceUnseen, problem.Facts{Container: w.own.String(), Seen: in.Err}))
	case in.Name == "":
		w.addFault("container", fmt.Sprintf("%s, %s", w.own, a), problem.New(problem.TraceNoInterface, problem.Facts{}))
	case !in.Up:
		w.addFault("container", text, problem.New(problem.TraceDown, problem.Facts{Link: in.Name}))
	case in.Dev == "" && s.HasVPN() && w.peer.Addr.Is6():
		w.addFault("container", text, problem.VPNWithoutIPv6(problem.Facts{Address: s.VPNGateway().String()}))
	case in.Dev == "":
		w.addFault("container", text, problem.New(problem.TraceNoRoute, problem.Facts{Address: to}))
	case w.peer.Network != 0 && w.connected() && in.Dev != in.Name:
		w.addFault("container", text, problem.New(problem.TraceOtherLink, problem.Facts{Address: to, Link: in.Dev}))
	case !w.Ping.PeerReplied && !w.published && w.gatewayOverridden(e): // a user-defined route that works is not a fault
		seen := "directly on " + in.Dev
		if in.Via.IsValid() {
			seen = fmt.Sprintf("via %s", in.Via)
		}
		p := problem.New(problem.TraceOtherGateway, problem.Facts{Container: cmp.Or(w.own.Name, w.Input.ContainerName(e)), Address: to, Seen: seen})
		w.Hops = append(w.Hops, Hop{Kind: "container", Text: text, Unknown: !w.Ping.Attempted}.WithProblem(p))
	default:
		w.add("container", text)
	}
	w.limitMTU(in.MTU, in.DevMTU)
	if place.Host.Name != "" {
		w.addLink("veth", place.Host.Name)
		w.addLink("bridge", place.Host.Master)
	}
	return true
}

// gatewayOverridden reports whether a container routes to the peer through a gateway other than the one that it was
// assigned.
func (w *builder) gatewayOverridden(e intent.Endpoint) bool {
	s, in := w.segment, w.Namespace
	if _, isViaVPN := w.VPNGateway(w.own); isViaVPN {
		return false
	}
	if in.Dev != in.Name { // the route uses a Docker bridge, whose gateway should be this host
		_, bridges := plan.Uplinks(w.Input.Links, w.Input.VTEP)
		return slices.ContainsFunc(bridges, func(l kernel.Device) bool {
			return slices.ContainsFunc(l.Addrs, func(p netip.Prefix) bool { return p.Contains(in.Via) && !in.Via.IsLinkLocalUnicast() }) &&
				!slices.ContainsFunc(l.Addrs, func(p netip.Prefix) bool { return p.Addr() == in.Via })
		})
	}
	if _, near := s.PoolOf(w.peer.Addr); near && !in.Via.IsValid() {
		return false
	}
	routes := w.Input.ContainerRoutes(s.Network, e)
	if s.Kind() == intent.LAN {
		if routes = append(routes, s.TableRoutes(e)...); !slices.ContainsFunc(routes, func(r kernel.SandboxRoute) bool { return r.Dst.Contains(w.peer.Addr) }) {
			return false // no route was assigned; the container may have learned one from a LAN router
		}
	}
	return !slices.ContainsFunc(routes, func(r kernel.SandboxRoute) bool { return r.Dst.Contains(w.peer.Addr) && r.Via == in.Via })
}

// End is the source or the destination of a trace.
type End struct {
	Name    string         `json:"name,omitempty"`    // display name
	Host    cluster.HostID `json:"host,omitempty"`    // empty if the address is outside the cluster
	Network uint32         `json:"network,omitempty"` // cluster network; 0 for a host or external address. If set without Host, the address is unassigned
	Addr    netip.Addr     `json:"addr,omitzero"`
}

func (e End) String() string {
	if e.Name == "" {
		return e.Addr.String()
	}
	return e.Name
}

// Hop is one step on a path.
type Hop struct {
	Host    string       `json:"host"`
	Kind    string       `json:"kind"` // container, veth, bridge, vxlan, neighbour, fdb, route, gateway, peer, tunnel, firewall, parent, underlay
	Text    string       `json:"text"`
	Object  string       `json:"object,omitempty"`  // planned object in the syntax of ip, bridge or nft
	Code    problem.Code `json:"code,omitempty"`    // code of the fault
	Fault   string       `json:"fault,omitempty"`   // why packets are dropped
	Remedy  string       `json:"remedy,omitempty"`  // how to fix the fault
	Unknown bool         `json:"unknown,omitempty"` // the hop could not be checked; Fault contains the reason
}

// WithProblem returns a copy of h with p as its fault.
func (h Hop) WithProblem(p problem.Problem) Hop {
	h.Code, h.Fault, h.Remedy = p.Code, p.Cause, p.Remedy
	return h
}

// Failed reports whether packets are known to be dropped at this hop.
func (h Hop) Failed() bool { return h.Fault != "" && !h.Unknown }

// Join merges the hops from the source and from the destination into one path. A hop that appears in both lists is
// included once, with the fault from either list.
func Join(from, to []Hop) []Hop {
	out := slices.Clone(from)
	for _, h := range slices.Backward(to) {
		i := slices.IndexFunc(out, func(o Hop) bool { return o.Host == h.Host && o.Kind == h.Kind && o.Text == h.Text })
		switch {
		case i < 0:
			out = append(out, h)
		case out[i].Fault == "":
			out[i] = h
		}
	}
	return out
}

// FirstFault returns the index of the first failed hop. If no hop failed, it returns the index of the first hop that
// could not be checked, or -1 if there is none.
func FirstFault(hops []Hop) int {
	if i := slices.IndexFunc(hops, Hop.Failed); i >= 0 {
		return i
	}
	return slices.IndexFunc(hops, func(h Hop) bool { return h.Fault != "" })
}

// Problems is the list of problems that a host reports in its status.
type Problems []problem.Problem

// ForHost returns a problem that concerns the given remote host, trying the codes in order. If that problem is caused
// by another problem, ForHost returns the cause instead, so that trace and status report the same root cause.
func (k Problems) ForHost(host cluster.HostID, codes ...problem.Code) (problem.Problem, bool) {
	p, ok := k.find(func(p problem.Problem) bool { return host != "" && p.About(host) }, codes...)
	if cause, has := k.find(func(q problem.Problem) bool { return len(q.Hosts) == 0 || q.About(host) }, p.Because); ok && p.Because != "" && has {
		return cause, true
	}
	return p, ok
}

// ForwardingProblem returns the problem that prevents the host from forwarding packets between containers and external
// networks, if there is one.
func (k Problems) ForwardingProblem() (problem.Problem, bool) {
	return problem.Find(k, problem.ForwardOff, problem.ForwardDropped, problem.ForwardPolicy)
}

func (k Problems) find(is func(problem.Problem) bool, codes ...problem.Code) (problem.Problem, bool) {
	for _, code := range codes {
		if i := slices.IndexFunc(k, func(p problem.Problem) bool { return p.Code == code && is(p) }); i >= 0 {
			return k[i], true
		}
	}
	return problem.Problem{}, false
}
