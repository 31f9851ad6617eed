package plan

import (
	"net/netip"
	"slices"
	"strings"

	"github.com/isthmus-net/isthmus/driver/intent"
	"github.com/isthmus-net/isthmus/driver/kernel"
	"github.com/isthmus-net/isthmus/internal/cluster"
)

// Make computes the plan. What cannot be planned becomes a Problem.
func Make(in *intent.Intent, w World) Plan {
	w.Index = IndexOf(w.Members)
	uplinks, _ := Uplinks(w.Links, w.VTEP)
	w.needed = w.hostSubnets(uplinks)
	plan := &Plan{
		ByEndpoint: map[string]Interface{}, Devices: map[string]*Segment{}, Owners: map[Address]cluster.MAC{}, BGP: map[netip.Prefix]netip.Addr{},
		Echoes: map[Target]Echo{}, GatewayHosts: map[cluster.HostID]netip.Addr{}, Relayed: map[cluster.HostID]cluster.HostID{}, KeepLinks: map[string]bool{}, blind: w.Blind,
	}
	networks := w.AddOrphans(w.leaveUnknown(in.Merged(), plan), plan)
	_, refused := w.vteps()
	plan.RefusedVTEPs = refused
	remotes := map[uint32][]remote{}
	if w.HostCutOff == "" {
		remotes = w.Remotes(networks, plan)
	} else {
		plan.Problems = append(plan.Problems, Problem{Cause: "containers of this host are cut off from other hosts", Remedy: w.HostCutOff})
	}
	count := 0
	for _, list := range remotes {
		count += len(list)
	}
	plan.State = make(kernel.State, 3*count) // about as many as there will be

	leases := w.Leases(networks)
	for i, n := range networks {
		w.reportOverlap(n, plan)
		s := newSegment(n, w.CutOff(n, leases, plan))
		s.earlier = networks[:i]
		plan.Segments = append(plan.Segments, s)
		w.planSegment(s, remotes[n.Cluster], leases, plan)
	}
	w.planWireGuard(plan)
	w.planFirewall(in, plan)
	w.spareHost(plan)
	w.seal(plan)
	w.planBGP(plan)
	if w.HostCutOff == "" {
		for _, c := range w.Claims {
			plan.Records = append(plan.Records, cluster.Record{Claim: c})
		}
	}
	if slices.ContainsFunc(networks, func(n intent.Merged) bool { return clearTunnels(n.Def) }) || plan.keepsVXLAN() {
		w.guardTunnels(plan)
	}
	plan.omitIPv6()
	plan.sort()
	return *plan
}

// planSegment has the mode plan one network, and checks what hosts say of its addresses.
func (w World) planSegment(s *Segment, remotes []remote, leases Leases, plan *Plan) {
	leases.checkLocal(s, w.Cluster, plan)
	s.Remotes = resolveDuplicates(s, leases.dropUnleased(s, remotes, w.Cluster, plan), w.Cluster, plan)
	if s.Kind() != intent.LAN {
		w.planMTU(s, plan)
		if why := w.needsEncryption(); why != nil && !intent.Encrypted(s.Def) {
			plan.Problems = append(plan.Problems, Problem{Network: intent.PoolText(s.Pools), Cause: why.cause, Remedy: why.remedy})
		}
	}
	ModeOf(s.Def.Mode).Plan(s, w, plan)
	plan.Records = append(plan.Records, w.records(s)...)
	if intent.HostGateway(s.Def) {
		w.reportOtherRoutes(s, plan)
	}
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
