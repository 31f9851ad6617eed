package driver

import (
	"context"
	"maps"
	"slices"

	"github.com/isthmus-net/isthmus/driver/intent"
	"github.com/isthmus-net/isthmus/internal/problem"
)

// bridgeNameKey names the interface of a Docker bridge. Users set it mainly to write firewall rules for that interface.
const bridgeNameKey = intent.DockerPrefix + "bridge.name"

// bridgeNameGaps returns a gap if a third-party rule names the interface that the network would have as a Docker bridge. It reads the
// whole firewall, so it must not run while a container starts.
func (d *Driver) bridgeNameGaps(ctx context.Context, n intent.Network) []intent.Gap {
	name := n.Unapplied[bridgeNameKey]
	if name == "" || intent.KindOf(n.Options.Mode) == intent.LAN {
		return nil
	}

	chain, err := d.cfg.Kernel.RuleForLink(ctx, name)
	if err != nil {
		d.log.WithError(err).Debug("cannot determine whether a firewall rule names the bridge")
	}

	if chain == "" {
		return nil
	}

	return []intent.Gap{{
		Key: bridgeNameKey, Value: name,
		Lack:       "a rule in the chain " + chain + " names that interface, which isthmus does not create",
		Equivalent: "write the rule for the network's subnet instead",
	}}
}

// bridgeNameProblems reports the existing networks that have such a gap.
func (d *Driver) bridgeNameProblems(in *intent.Intent) (problems []problem.Problem) {
	for _, id := range slices.Sorted(maps.Keys(in.Networks)) {
		n := in.Networks[id]

		for _, g := range d.bridgeNameGaps(context.Background(), n) {
			problems = append(problems, problem.BridgeNameInRule(intent.PoolText(n.Pools), g.String(), g.Lack))
		}
	}

	return problems
}
