package plan

import (
	"fmt"
	"math"
	"net/netip"
	"slices"

	"github.com/isthmus-net/isthmus/driver/intent"
	"github.com/isthmus-net/isthmus/driver/kernel"
	"github.com/isthmus-net/isthmus/internal/problem"
)

// This file plans and reports what keeps a network as closed as Docker's bridge. See intent.Restrictions.

// closeSubnets implements inbound=published.
func (plan *Plan) closeSubnets() {
	for _, s := range plan.Segments {
		for _, pool := range s.Pools {
			if s.OnlyPublished(pool.Prefix.Addr().Is4()) {
				plan.State.Put(kernel.Guard{Rule: kernel.OnlyPublished, Subnet: pool.Prefix})
			}
		}
	}
}

// orphanedSubnets returns the subnets of the host-routed networks whose options were lost together with the plugin's state.
func (plan *Plan) orphanedSubnets() (out []netip.Prefix) {
	for _, s := range plan.Segments {
		if len(s.DockerIDs) == 0 && s.IsHostRouted() {
			out = append(out, s.Prefixes()...)
		}
	}

	return out
}

// orphansNeed reports whether an existing guard that the plan lacks may serve a network whose options are lost.
func (plan *Plan) orphansNeed(g kernel.Guard, orphaned []netip.Prefix) bool {
	mayHaveUnknown := plan.sandboxScanPending || len(plan.KeepLinks) > 0

	switch g.Rule {
	case kernel.ClampGwbridge, kernel.DropProxied, kernel.ResetProxied:
		return mayHaveUnknown
	case kernel.OnlyPublished:
		mayBeInUse := mayHaveUnknown || slices.Contains(orphaned, g.Subnet)

		return mayBeInUse && !plan.hasOptionsFor(g.Subnet)
	}

	return false
}

// hasOptionsFor reports whether a network with known options overlaps a subnet.
func (plan *Plan) hasOptionsFor(subnet netip.Prefix) bool {
	return slices.ContainsFunc(plan.Segments, func(s *Segment) bool {
		return len(s.DockerIDs) > 0 && slices.ContainsFunc(s.Prefixes(), subnet.Overlaps)
	})
}

// restrictionsText describes the restrictions on which all hosts should agree, or returns "" if there are none. One host
// without inbound=published opens a whole overlay. A shared network has the same binding on all hosts that apply the option.
// The text is part of protectionDigest, so its wording must not change.
func (s *Segment) restrictionsText() (text string) {
	if s.ChosenInbound() != intent.InboundAll {
		text += ", and inbound=" + s.ChosenInbound()
	}
	if s.Options.Everywhere && s.Restrictions.Binding.IsValid() {
		text += ", and host_binding_ipv4"
	}

	return text
}

// clampGwbridge keeps the TCP segments of containers on docker_gwbridge within the MTU of the host, and within the lowest
// MTU that the user has specified. All overlays share that bridge.
func (plan *Plan) clampGwbridge(input Input) {
	var limits []int
	for _, s := range plan.Segments {
		if s.UsesDockerGateway() {
			limits = append(limits, s.Def.MTU, input.Daemon.MTU)
		}
	}

	if len(limits) == 0 {
		return
	}

	guard := kernel.Guard{Rule: kernel.ClampGwbridge}

	limits = slices.DeleteFunc(limits, func(mtu int) bool { return mtu <= 0 || mtu > math.MaxUint16 })
	if len(limits) > 0 {
		guard.MTU = uint16(max(minIPv4MTU, slices.Min(limits)))
	}

	plan.State.Put(guard)
}

// reportGaps reports the options that should restrict access to local containers, but do not work.
func (plan *Plan) reportGaps(input Input, in *intent.Intent) {
	if p := input.Daemon.Problem; p != nil {
		plan.report(nil, *p)
	}

	for _, s := range plan.Segments {
		var reported []intent.Gap

		for _, id := range s.DockerIDs {
			n := in.Networks[id]

			for _, g := range n.CurrentGaps(input.Daemon) {
				isAffected := func(e intent.Endpoint) bool { return e.Network == id && input.isExposedBy(g, in, e) }
				if slices.ContainsFunc(s.Endpoints, isAffected) && !slices.ContainsFunc(reported, g.SameOption) {
					reported = append(reported, g)
				}
			}
		}

		for _, g := range append(reported, input.MissingSources(s.Network)...) {
			facts := problem.Facts{Subject: g.String(), Seen: g.Lack, Words: problem.Words{"equivalent": input.Daemon.Remedy(g)}}
			plan.report(s.Pools, problem.New(problem.OptionUnapplied, facts))
		}
	}
}

// isExposedBy reports whether a gap of an endpoint's network affects its container.
func (input Input) isExposedBy(g intent.Gap, in *intent.Intent, e intent.Endpoint) bool {
	n := in.Networks[e.Network]
	if g.Key != intent.BindingKey || n.Kind() == intent.LAN {
		return true
	}

	if p, isKnown := input.publicationOf(e); isKnown {
		return p.IsOpen
	}

	if n.PublishesPorts() {
		return slices.ContainsFunc(in.Ports[e.ID].All(), func(p kernel.PublishedPort) bool { return p.Host.Addr().IsUnspecified() })
	}

	// Only Docker knows the ports of an overlay. If the plugin follows the containers, their report is about to arrive.
	return input.Publication == nil && !n.ChecksPorts
}

// MissingSources returns a gap for each source address of outbound connections that this host does not have.
func (input Input) MissingSources(n intent.Network) (out []intent.Gap) {
	for _, source := range []netip.Addr{n.Restrictions.IPv4.Source, n.Restrictions.IPv6.Source} {
		hasSource := func(l kernel.Device) bool { return hasAddr(l, source) }
		if !source.IsValid() || len(input.Links) == 0 || slices.ContainsFunc(input.Links, hasSource) {
			continue
		}

		out = append(out, intent.Gap{
			Key:        intent.DockerPrefix + "host_" + intent.Family(source),
			Value:      source.String(),
			Lack:       "this host does not have the address, so outbound connections get no replies",
			Equivalent: fmt.Sprintf("specify an address of this host, unless you can assign %s to it", source),
		})
	}

	return out
}
