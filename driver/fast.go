package driver

import (
	"cmp"
	"context"
	"maps"
	"slices"
	"sync"

	"github.com/sirupsen/logrus"

	"github.com/isthmus-net/isthmus/driver/intent"
	"github.com/isthmus-net/isthmus/driver/kernel"
	"github.com/isthmus-net/isthmus/driver/plan"
	"github.com/isthmus-net/isthmus/internal/notify"
)

// fastKernel controls the fast path.
type fastKernel interface {
	PerPacketRules(ctx context.Context, flows []kernel.Flows) (map[kernel.Flows]string, error)
	IPsecPolicies(ctx context.Context) ([]kernel.IPsecPolicy, error)
	SetFastLinks(ctx context.Context, links []kernel.FastLink) ([]kernel.FastLink, error)
}

// fastPath selects the interfaces on which packets may bypass the host's network stack. The fast path is only an
// optimization. If it is unavailable, the status shows the reason and packets use the kernel path.
type fastPath struct {
	kernel  fastKernel
	changed chan struct{} // signaled after each reconcile
	log     logrus.FieldLogger

	applying chan struct{} // a lock that is acquired before mu

	mu            sync.Mutex
	off           bool                         // the fast path is disabled on this host
	links         map[uint32][]kernel.FastLink // interfaces in the latest plan, by network ID
	networkReason map[uint32]string            // why a network uses the kernel path, by network ID
	hostReason    string                       // why all networks use the kernel path
	linkReason    map[string]string            // why an interface uses the kernel path, by name
	changedLinks  map[string]bool              // interfaces that changed since the last apply; nil stands for all
}

// plan selects the fast path interfaces for the given networks. A network stays on the kernel path if a firewall rule
// or an IPsec policy must see each of its packets.
func (f *fastPath) plan(ctx context.Context, input plan.Input, segments []*plan.Segment) {
	selected, reasons := map[uint32][]kernel.FastLink{}, map[uint32]string{}
	uplinks, whyNoUplinks := input.FastUplinks()
	f.mu.Lock()
	off := f.off
	f.mu.Unlock()
	for _, s := range segments {
		links, why := input.FastLinks(s, segments)
		switch {
		case off:
			why = "FAST=off on this host"
		case len(uplinks) == 0 && !intent.Encrypted(s.Def):
			why = cmp.Or(why, whyNoUplinks)
		}
		if why != "" {
			reasons[s.Cluster] = why
		} else if len(links) > 0 {
			selected[s.Cluster] = links
		}
	}
	f.excludeFiltered(ctx, input, segments, uplinks, selected, reasons)
	f.excludeIPsec(ctx, input, segments, uplinks, selected, reasons)
	for _, s := range segments {
		if len(selected[s.Cluster]) > 0 && !intent.Encrypted(s.Def) {
			selected[s.Cluster] = append(selected[s.Cluster], uplinks...)
		}
	}
	f.mu.Lock()
	defer f.mu.Unlock()
	f.links, f.networkReason = selected, reasons
}

// excludeFiltered removes from links the networks that have, or may have, a firewall rule that must see every packet,
// and records why in reasons.
func (f *fastPath) excludeFiltered(ctx context.Context, input plan.Input, segments []*plan.Segment, uplinks []kernel.FastLink, links map[uint32][]kernel.FastLink, reasons map[uint32]string) {
	fast := slices.DeleteFunc(slices.Clone(segments), func(s *plan.Segment) bool { return links[s.Cluster] == nil })
	chains, err := f.kernel.PerPacketRules(ctx, input.FastFlows(uplinks, fast...))
	if err == nil && len(chains) == 0 {
		return
	}
	for _, s := range fast {
		for _, flow := range input.FastFlows(uplinks, s) {
			why := "a firewall rule in chain " + chains[flow] + " must see every packet"
			if err != nil {
				why = "cannot check whether a firewall rule must see every packet: " + err.Error()
			} else if chains[flow] == "" {
				continue
			}
			delete(links, s.Cluster)
			reasons[s.Cluster] = cmp.Or(reasons[s.Cluster], why)
		}
	}
}

// excludeIPsec is like excludeFiltered for IPsec policies. Once the kernel has decrypted a packet of a flow, the fast path
// would also accept plaintext packets of that flow.
func (f *fastPath) excludeIPsec(ctx context.Context, input plan.Input, segments []*plan.Segment, uplinks []kernel.FastLink, links map[uint32][]kernel.FastLink, reasons map[uint32]string) {
	if len(links) == 0 {
		return
	}

	policies, err := f.kernel.IPsecPolicies(ctx)
	if err == nil && len(policies) == 0 {
		return
	}

	why := "an IPsec policy must see every packet"
	if err != nil {
		why = "cannot check whether " + why + ": " + err.Error()
	}

	for _, s := range segments {
		if links[s.Cluster] == nil {
			continue
		}

		flows := input.FastFlows(uplinks, s)
		if err != nil || slices.ContainsFunc(policies, func(p kernel.IPsecPolicy) bool { return slices.ContainsFunc(flows, p.MayMatch) }) {
			delete(links, s.Cluster)
			reasons[s.Cluster] = why
		}
	}
}

// reconciled is called after each reconcile, when the planned interfaces exist. See reconcile.Driver for changed.
func (f *fastPath) reconciled(changed map[string]bool) {
	f.mu.Lock()
	defer f.mu.Unlock()

	if changed == nil || f.changedLinks == nil {
		f.changedLinks = nil
	} else {
		maps.Copy(f.changedLinks, changed)
	}

	notify.Send(f.changed)
}

// takeLinks returns the interfaces of all networks, and marks those of containers that need no new check.
func (f *fastPath) takeLinks() []kernel.FastLink {
	f.mu.Lock()
	defer f.mu.Unlock()

	links := slices.Concat(slices.Collect(maps.Values(f.links))...)
	for i, l := range links {
		links[i].Unchanged = l.Kind == kernel.Veth && f.changedLinks != nil && !f.changedLinks[l.Dev]
	}

	f.changedLinks = map[string]bool{}

	slices.SortFunc(links, func(a, b kernel.FastLink) int { return cmp.Compare(a.Dev, b.Dev) })

	return slices.CompactFunc(links, func(a, b kernel.FastLink) bool { return a.Dev == b.Dev }) // networks share the uplinks
}

// run applies the selected interfaces to the kernel after each reconcile until ctx is canceled.
func (f *fastPath) run(ctx context.Context) error {
	for {
		select {
		case <-ctx.Done():
			return nil
		case <-f.changed:
		}
		f.apply(ctx)
	}
}

func (f *fastPath) apply(ctx context.Context) {
	select {
	case f.applying <- struct{}{}:
		defer func() { <-f.applying }()
	case <-ctx.Done():
		return
	}

	set, err := f.kernel.SetFastLinks(ctx, f.takeLinks())
	why := ""
	if err != nil {
		why = err.Error()
	}
	linkReason := map[string]string{}
	for _, l := range set {
		linkReason[l.Dev] = l.DisabledReason
	}
	f.mu.Lock()
	changed := f.hostReason != why
	f.hostReason, f.linkReason = why, linkReason
	f.mu.Unlock()
	if changed && why != "" && ctx.Err() == nil {
		f.log.WithField("cause", why).Info("the fast path is unavailable; container traffic uses the kernel path")
	}
}

// stop disables the fast path on this host.
func (f *fastPath) stop(ctx context.Context) {
	f.mu.Lock()
	f.off, f.links = true, nil
	f.mu.Unlock()
	f.apply(ctx)
}

// status returns the value of NetworkStatus.Fast for a network.
func (f *fastPath) status(s *plan.Segment) string {
	if s.Kind() == intent.LAN {
		return ""
	}
	f.mu.Lock()
	defer f.mu.Unlock()
	why := cmp.Or(f.networkReason[s.Cluster], f.hostReason)
	for _, l := range f.links[s.Cluster] {
		why = cmp.Or(why, f.linkReason[l.Dev])
	}
	return cmp.Or(why, "on")
}

// isUsed reports whether any packets of a network may take the fast path. A conflict on one of several uplinks does not
// disable the fast path on the other uplinks.
func (f *fastPath) isUsed(s *plan.Segment) bool {
	f.mu.Lock()
	defer f.mu.Unlock()

	var containerSide, uplinkSide bool
	for _, l := range f.links[s.Cluster] {
		if reason, applied := f.linkReason[l.Dev]; !applied || reason != "" {
			continue
		}
		if l.Kind == kernel.VXLAN || l.Kind == kernel.Veth {
			containerSide = true
		} else {
			uplinkSide = true
		}
	}
	return containerSide && uplinkSide
}
