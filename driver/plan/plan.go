package plan

import (
	"cmp"
	"crypto/sha256"
	"encoding/hex"
	"fmt"
	"net/netip"
	"path"
	"slices"
	"strings"

	"github.com/isthmus-net/isthmus/driver/intent"
	"github.com/isthmus-net/isthmus/driver/kernel"
	"github.com/isthmus-net/isthmus/internal/cluster"
	"github.com/isthmus-net/isthmus/internal/problem"
)

// Make computes the plan. What cannot be planned becomes a problem.
func Make(in *intent.Intent, w World) Plan { return (*Planner)(nil).Make(in, w) }

func newPlan(w World, objects int) *Plan {
	return &Plan{
		State: make(kernel.State, objects), ByEndpoint: map[string]Interface{}, Devices: map[string]*Segment{}, Owners: map[Address]cluster.MAC{}, BGP: map[netip.Prefix]netip.Addr{},
		Echoes: map[Target]Echo{}, GatewayHosts: map[cluster.HostID]netip.Addr{}, Relayed: map[cluster.HostID]cluster.HostID{}, KeepLinks: map[string]bool{}, blind: w.Blind,
		Resting: map[string]bool{}, narrow: map[cluster.HostID]bool{},
	}
}

// Make computes a plan, but for the networks that rest (planner.go). With a nil Planner none does.
func (p *Planner) Make(in *intent.Intent, w World) Plan {
	w.Index = IndexOf(w.Members)
	uplinks, _ := Uplinks(w.Links, w.VTEP)
	w.needed = indexSubnets(w.hostSubnets(uplinks))
	plan, leases := newPlan(w, 0), w.Leases()
	networks := plan.AddOrphans(w, plan.leaveUnknown(w, in.Merged()))
	_, plan.RefusedVTEPs = w.vteps()
	cutOff := make([]map[string]bool, len(networks))
	for i, n := range networks {
		plan.reportOverlap(w, n)
		cutOff[i] = plan.FindCutOff(w, n, leases)
	}
	records := allRecords
	var mayRest map[uint32]bool
	if p != nil {
		mayRest = p.review(w, networks, cutOff)
		records = p.recordsOfOthers(networks)
	}
	var remotes map[uint32][]remote
	if w.HostCutOff == "" {
		remotes = plan.remotes(w, networks, records)
	} else {
		plan.report(nil, problem.New(problem.HostCut, problem.Facts{Seen: w.HostCutOff}))
	}
	for i, n := range networks {
		s := newSegment(n, cutOff[i])
		if s.earlier = networks[:i]; mayRest[n.Cluster] {
			s = p.planPart(s, remotes[n.Cluster], w, plan)
		} else {
			plan.addSegment(s, w, remotes[n.Cluster], leases)
		}
		plan.Segments = append(plan.Segments, s)
	}
	plan.reportNarrow(w)
	plan.addWireGuard(w)
	plan.addFirewall(w, in)
	plan.spareHost(w)
	plan.seal(w)
	plan.addBGP(w)
	if w.HostCutOff == "" {
		for _, c := range w.Claims {
			plan.Records = append(plan.Records, cluster.Record{Claim: c})
		}
	}
	if slices.ContainsFunc(networks, func(n intent.Merged) bool { return clearTunnels(n.Def) }) || plan.keepsVXLAN() {
		plan.guardTunnels(w)
	}
	plan.omitIPv6()
	plan.sort()
	return *plan
}

// addSegment has the mode plan one network, and checks what hosts say of its addresses.
func (plan *Plan) addSegment(s *Segment, w World, remotes []remote, leases Leases) {
	plan.checkLocal(s, w, leases)
	s.Remotes = plan.resolveDuplicates(s, w, plan.dropUnleased(s, w.Cluster, leases, remotes))
	s.remoteVTEPs = s.findRemoteVTEPs()
	if s.Kind() != intent.LAN {
		plan.chooseMTU(s, w)
		if w.Forwarded && !intent.Encrypted(s.Def) {
			plan.report(s.Pools, problem.New(problem.NotEncrypted, problem.Facts{}))
		}
	}
	ModeOf(s.Def.Mode).Plan(plan, s, w)
	plan.Records = append(plan.Records, w.ownRecords(s)...)
	if intent.HostGateway(s.Def) {
		plan.reportOtherRoutes(s, w)
	}
}

// ownRecords are what this host publishes of a network: that it has the network, with its own
// addresses there, and the endpoints that others may send to.
func (w World) ownRecords(s *Segment) []cluster.Record {
	holds := cluster.Record{Network: s.Cluster, PathMTU: s.pathMTU}
	for _, a := range s.hostAddrs {
		if a.Is4() {
			holds.IPv4 = a
		} else {
			holds.IPv6 = a
		}
	}
	out := []cluster.Record{holds}
	for _, e := range s.Endpoints {
		if e.Joined() && !s.CutOff[e.ID] && w.HostCutOff == "" {
			out = append(out, e.Record(s.Cluster))
		}
	}
	return out
}

// keepsVXLAN reports whether a VXLAN device of an unknown network stays.
func (plan *Plan) keepsVXLAN() bool {
	for link := range plan.KeepLinks {
		if strings.HasPrefix(link, "is-v") {
			return true
		}
	}
	return false
}

// Plan is what this host should hold. Its slices are sorted.
type Plan struct {
	State      kernel.State         // links, addresses, routes, forwarding entries, firewall
	Interfaces []Interface          // of containers
	CutOff     []Interface          // to cut off inside their sandboxes
	ByEndpoint map[string]Interface // of all endpoints here, joined or not
	Segments   []*Segment           // by cluster network
	Devices    map[string]*Segment  // by link
	Problems   []problem.Problem
	Resting    map[string]bool // links whose entries are as in an earlier plan, and left out: see Planner

	// For the other hosts and for routers.
	Records []cluster.Record
	Owners  map[Address]cluster.MAC           // who has which address in the networks here
	BGP     map[netip.Prefix]netip.Addr       // blocks of this host, with their next hop
	Relayed map[cluster.HostID]cluster.HostID // hosts that WireGuard reaches by way of another one, which is the value

	// What to observe.
	Echoes       map[Target]Echo               // show which hosts are reached without a tunnel
	GatewayHosts map[cluster.HostID]netip.Addr // VTEPs of the hosts that are a gateway for all, or stand in for one
	WatchLinks   []string                      // links of others that the plan depends on

	// What stays or goes in any case.
	KeepLinks    map[string]bool     // links below containers of networks that nobody knows
	KeepAll      bool                // see leaveUnknown
	RefusedVTEPs map[netip.Addr]bool // of hosts that are not admitted
	blind        bool                // see World.Blind

	narrow map[cluster.HostID]bool // hosts whose paths carry less than links say, which overlays make do with
}

// Echo asks whether packets from this host's own address in a network to that of another host
// are answered.
type Echo struct {
	kernel.Echo
	Via netip.Addr // next hop
	// Container asks a container there, if a tunnel cannot answer for it. A firewall may keep
	// echoes from the host itself, and yet let pass what the host forwards.
	Container kernel.Echo
}

// address gives this host an address on a link, without a subnet.
func (plan *Plan) address(dev string, a netip.Addr) {
	plan.State.Put(kernel.Addr{Dev: dev, Prefix: netip.PrefixFrom(a, a.BitLen())})
}

// neighbour adds a permanent neighbour on a link where this host is the gateway. When a
// container is restarted with another MAC, the kernel would else use the old one for half a
// minute.
func (plan *Plan) neighbour(dev string, a netip.Addr, mac cluster.MAC) {
	if !mac.IsZero() {
		plan.State.Put(kernel.Neighbour{Dev: dev, IP: a, MAC: mac})
	}
}

// replaceUnreachable adds a route to a block or an address. The route replaces an unreachable
// route to the same destination, which exists for a block of one address.
func (plan *Plan) replaceUnreachable(s *Segment, r kernel.Route) {
	if have, ok := plan.State[r.Key()].(kernel.Route); ok && have.Dev == "" {
		delete(plan.State, r.Key())
	}
	plan.route(s, r)
}

// route adds a route of the host, which has one table for all networks.
func (plan *Plan) route(s *Segment, r kernel.Route) {
	if have, ok := plan.State[r.Key()]; ok && have != kernel.Object(r) {
		plan.report(s.Pools, problem.New(problem.RouteTwice, problem.Facts{Address: r.Dst.String()}))
		return
	}
	plan.State.Put(r)
}

func (plan *Plan) sort() {
	slices.Sort(plan.WatchLinks)
	plan.WatchLinks = slices.Compact(plan.WatchLinks)
	slices.SortFunc(plan.Problems, func(a, b problem.Problem) int {
		return cmp.Or(strings.Compare(a.Network, b.Network), strings.Compare(a.Key(), b.Key()), strings.Compare(a.Cause, b.Cause))
	})
	plan.Problems = slices.CompactFunc(plan.Problems, problem.Problem.Same)
}

// Mode is how the containers of a network reach each other. Its functions are pure.
type Mode struct {
	Name string // as intent has it
	// Define says what a network asks all hosts to agree on.
	Define func(n intent.Network, w World) cluster.Definition
	// Check refuses a network that cannot work on this host as it is defined.
	Check func(n intent.Network, s Site) error
	// Plan adds the network's links to the plan, and what its endpoints and remotes need. It
	// also sets the Device and the Announcer of the segment. It is addVXLAN, addMacvlan, and so on,
	// each in the file that declares its mode.
	Plan func(plan *Plan, s *Segment, w World)
}

// modes lists all modes, the default first.
var modes = []Mode{vxlan, macvlan, ipvlan, hostGW, routed}

// ModeOf finds a mode. Networks with other names get no further than leaveUnknown.
func ModeOf(name string) Mode {
	for _, m := range modes {
		if m.Name == name {
			return m
		}
	}
	return modes[0]
}

// VXLANDevice names this host's device of an overlay.
func VXLANDevice(vni uint32) string { return fmt.Sprintf("is-v%d", vni) }

func announcerDevice(vni uint32) string { return fmt.Sprintf("is-a%d", vni) }

func bridgeDevice(vni uint32) string { return fmt.Sprintf("%s%d", kernel.OverlayBridge, vni) }

// routedBridge names the bridge of host-gw and routed. In mode routed it only has this host's
// own addresses.
func routedBridge(pools []cluster.PoolKey) string { return lanDevice("is-g", pools) }

// LoneDevice names the link that replaces a missing parent; end is its other end, if it is
// a veth.
func LoneDevice(pools []cluster.PoolKey) (name, end string) {
	return lanDevice("is-d", pools), lanDevice("is-o", pools)
}

// HostLink names the link by which this host is in the LAN of its containers.
func HostLink(pools []cluster.PoolKey) string { return lanDevice(kernel.HostLinkPrefix, pools) }

// lanDevice names a link after the network's pools, so that it is the same after every restart,
// and when the cluster numbers its networks anew.
func lanDevice(begin string, pools []cluster.PoolKey) string {
	sum := sha256.Sum256([]byte("isthmus network\x00" + intent.PoolText(pools)))
	return begin + hex.EncodeToString(sum[:4])
}

// TunnelDevice is named after the address of the tunnel's end. The kernel allows one tunnel
// between two addresses, and a host may have the address of another one that died.
func TunnelDevice(kind string, vtep netip.Addr) string {
	sum := sha256.Sum256([]byte("isthmus tunnel\x00" + vtep.String()))
	return "is-" + map[string]string{"ipip": "i", "gre": "t"}[kind] + hex.EncodeToString(sum[:4])
}

// fallbackMAC is the MAC of a host on the VXLAN device that is the fallback of a network. All
// hosts derive it.
func fallbackMAC(host cluster.HostID, vni uint32) cluster.MAC {
	return intent.DeriveMAC(host, fmt.Sprintf("fallback %d", vni))
}

// report adds a problem of the network on some pools; without any, it is one of this host as a whole.
func (plan *Plan) report(pools []cluster.PoolKey, p problem.Problem) {
	p.Network = intent.PoolText(pools)
	plan.Problems = append(plan.Problems, p)
}

// About names a host as the one that a problem is about.
func (c Cluster) About(host cluster.HostID) []problem.Host {
	return []problem.Host{{ID: host, Name: c.HostName(host)}}
}

// aboutAll does so for several, by name.
func (c Cluster) aboutAll(hosts []cluster.HostID) (out []problem.Host) {
	for _, host := range hosts {
		out = append(out, c.About(host)...)
	}
	slices.SortFunc(out, func(a, b problem.Host) int { return cmp.Or(cmp.Compare(a.Name, b.Name), cmp.Compare(a.ID, b.ID)) })
	return out
}

func hostNames(hosts []problem.Host) string {
	names := make([]string, len(hosts))
	for i, h := range hosts {
		names[i] = h.Name
	}
	return cluster.Listed(names)
}

// ContainerName names the container of an endpoint here as the engine does. Where that has not told, the endpoint's id stands in,
// or that of its sandbox.
func (w World) ContainerName(e intent.Endpoint) string {
	if w.Named != nil && e.Sandbox != "" {
		if name := w.Named(e.Sandbox); name != "" {
			return name
		}
	}
	if e.Found {
		return path.Base(e.Sandbox)
	}
	return intent.ShortID(e.ID)
}

// fault is why a network cannot use its parent: the reason of a refusal when it is created, and a problem later.
type fault struct {
	cause, remedy string
	missing       string // the link that is not there, if that is all
}

func faulty(remedy, cause string, args ...any) *fault {
	return &fault{cause: fmt.Sprintf(cause, args...), remedy: remedy}
}

// lacking marks a fault as that of a link which does not exist.
func (f *fault) lacking(link string) *fault {
	f.missing = link
	return f
}

func (f *fault) Error() string { return f.cause + "; " + f.remedy }

// Problem is the fault in a network that exists already.
func (f *fault) Problem(n intent.Network) problem.Problem {
	if f.missing != "" {
		return problem.New(problem.ParentMissing, problem.Facts{Link: f.missing})
	}
	return problem.New(problem.ParentUnfit, problem.Facts{Link: cmp.Or(n.Options.Below, n.Options.Parent), Seen: f.Error()})
}

func addrText(a netip.Addr) string {
	if !a.IsValid() {
		return "none"
	}
	return a.String()
}
