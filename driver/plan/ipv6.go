package plan

import (
	"maps"

	"github.com/isthmus-net/isthmus/driver/intent"
	"github.com/isthmus-net/isthmus/driver/kernel"
	"github.com/isthmus-net/isthmus/internal/cluster"
	"github.com/isthmus-net/isthmus/internal/problem"
)

// CheckIPv6 returns a problem if a network needs IPv6 and the kernel has none. The VTEPs of an encrypted overlay are
// IPv6 addresses, whichever addresses the containers and the underlay use.
func (input Input) CheckIPv6(n intent.Network) (p problem.Problem, isMissing bool) {
	var user string

	switch {
	case !input.NoIPv6:
		return p, false
	case n.HasFamily(false):
		user = "its IPv6 subnet"
	case intent.Encrypted(n.Def) && n.Kind() == intent.Overlay:
		user = "encryption in mode vxlan"
	default:
		return p, false
	}

	return problem.New(problem.IPv6Missing, problem.Facts{Subject: user}), true
}

// hasWireGuardAddrs reports whether both this host and another host can use their IPv6 addresses inside WireGuard.
func (input Input) hasWireGuardAddrs(other cluster.HostID) bool {
	return !input.NoIPv6 && !input.Member(other).Info.NoIPv6
}

// omitIPv6 removes the IPv6 objects that the kernel would reject: all of them if it has no IPv6, and otherwise those on
// interfaces whose MTU is too small for IPv6 (ipv6_add_dev in net/ipv6/addrconf.c).
func (plan *Plan) omitIPv6(input Input) {
	tooSmall := map[string]bool{}
	for _, o := range plan.State {
		if l, ok := o.(kernel.Link); ok && l.MTU > 0 && l.MTU < minIPv6MTU {
			tooSmall[l.Name] = true
		}
	}

	if !input.NoIPv6 && len(tooSmall) == 0 {
		return
	}

	lacksIPv6 := func(dev string) bool { return input.NoIPv6 || tooSmall[dev] }

	maps.DeleteFunc(plan.State, func(_ kernel.Key, o kernel.Object) bool {
		switch o := o.(type) {
		case kernel.Addr:
			return o.Prefix.Addr().Is6() && lacksIPv6(o.Dev)
		case kernel.Neighbor:
			return o.IP.Is6() && lacksIPv6(o.Dev)
		case kernel.Route:
			return o.Dst.Addr().Is6() && lacksIPv6(o.Dev)
		}
		return false
	})

	for _, o := range plan.State {
		switch o := o.(type) {
		case kernel.Uplink:
			o.IPv6 = o.IPv6 && !lacksIPv6(o.Dev)
			plan.State.Put(o)
		case kernel.Gateway:
			o.IPv6 = o.IPv6 && !input.NoIPv6
			plan.State.Put(o)
		}
	}
}
