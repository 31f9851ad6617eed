package plan

import (
	"testing"

	"pgregory.net/rapid"

	"github.com/isthmus-net/isthmus/driver/kernel"
	"github.com/isthmus-net/isthmus/internal/policy"
)

// outcome returns the complete plan, and everything else that a reconcile derives from it.
func (c *changing) outcome() []any {
	p := normalize(Make(c.in, c.w))

	allowed := map[string][]policy.Member{}
	for id, e := range c.w.Policies(p.Segments, nil, nil) {
		allowed[id] = e.Directory.Members("a", nil)
	}

	out := []any{
		allowed,
		c.w.HostProbes(p.Segments),
		c.w.FastFlows([]kernel.FastLink{{Dev: "eth0"}}, p.Segments...),
		c.w.FirewallPackets(p.Segments, "eth0"),
	}

	for _, s := range p.Segments {
		if !s.HasLists() { // Only policies read the records after planning.
			s.Remotes = nil
		}
	}

	return append(out, p)
}

// TestChangesOutsideScopeKeepPlan checks that a change that GossipScope ignores has no effect on the complete plan.
func TestChangesOutsideScopeKeepPlan(t *testing.T) {
	ignored := 0

	rapid.Check(t, func(t *rapid.T) {
		c := newChanging()
		for range 6 {
			c.draw(t)
			c.draw(t, "network", "lease ends", "container with a list", "host without networks", "orphan")
		}

		for range 30 {
			before := *c
			p := Make(c.in, c.w)

			c.draw(t, "endpoint field", "endpoint", "host record field", "block", "tunnel", "narrow path", "address twice",
				"lease to come", "member field", "stream field", "stream ends", "partial", "endpoint field")

			if !p.GossipScope().Differs(before.w.Gossip(), c.w.Gossip()) {
				ignored++
				requireEqual(t, before.outcome(), c.outcome())
			}
		}
	})

	if ignored == 0 {
		t.Error("no change was ignored")
	}
}
