package plan

import (
	"net/netip"

	"github.com/isthmus-net/isthmus/driver/intent"
	"github.com/isthmus-net/isthmus/driver/kernel"
)

// seal keeps what is for the subnets of encrypted networks from the host's default route. A container that has lost its link in
// such a network sends by its other one, and a host that has lost a link has no routes by it. A blackhole and a rule of the
// firewall do so, each without the other. Where hosts route, the rule is that of a Sealed pool.
func (w World) seal(plan *Plan) {
	for _, s := range plan.Segments {
		for _, p := range w.sealed(s, plan.Segments) {
			if s.Kind() == intent.Overlay {
				plan.State.Put(kernel.Guard{Rule: kernel.OnlyInOverlay, Subnet: p})
				w.isolateBridges(plan.State)
			}
			plan.blackholeBehind(p)
		}
	}
}

// sealed lists the subnets of an encrypted network, without the addresses that this host has to reach outside of it, too.
func (w World) sealed(s *Segment, segments []*Segment) (out []netip.Prefix) {
	routed := intent.HostGateway(s.Def)
	if !intent.Encrypted(s.Def) || !routed && s.Options.Overlap {
		return nil
	}
	var elsewhere []netip.Prefix
	for _, h := range w.needed {
		elsewhere = append(elsewhere, h.Prefix)
	}
	if !routed { // nothing was refused because it has the same addresses
		_, bridges := Uplinks(w.Links, w.VTEP)
		for _, h := range w.hostSubnets(bridges) {
			elsewhere = append(elsewhere, h.Prefix)
		}
		for _, other := range segments {
			if other.Kind() == intent.LAN || intent.HostGateway(other.Def) {
				elsewhere = append(elsewhere, other.Prefixes()...)
			}
		}
	}
	for _, p := range s.Prefixes() {
		out = append(out, without(p, elsewhere)...)
	}
	return out
}

// blackholeBehind adds a blackhole. A route to the same destination becomes one to each half of it.
func (plan *Plan) blackholeBehind(p netip.Prefix) {
	hole := kernel.Route{Dst: p}
	if r, ok := plan.State[hole.Key()].(kernel.Route); ok && r != hole {
		if p.IsSingleIP() {
			return
		}
		lower := []netip.Prefix{netip.PrefixFrom(p.Addr(), p.Bits()+1)}
		for _, r.Dst = range append(without(p, lower), lower...) {
			if plan.State[r.Key()] == nil {
				plan.State.Put(r)
			}
		}
	}
	plan.State.Put(hole)
}
