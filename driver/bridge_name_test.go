package driver

import (
	"testing"

	"github.com/isthmus-net/isthmus/internal/problem"
)

func TestRuleForBridgeName(t *testing.T) {
	const option = "com.docker.network.bridge.name=br-shop"

	rules := map[string]string{"br-shop": "ip filter DOCKER-USER"}
	h := hostWithDaemon(t, "{}")
	isReported := h.problem(problem.OptionUnapplied, "br-shop", "ip filter DOCKER-USER", "subnet")

	h.kernel.SetLinkRules(rules)
	h.refusedWith(h.create("shop", shopSubnets, option), "ip filter DOCKER-USER", "write the rule for the network's subnet")

	h.kernel.SetLinkRules(nil)
	h.ok(h.create("shop", shopSubnets, option))
	h.check(!isReported(), "the option is reported without a rule")

	h.kernel.SetLinkRules(rules)
	h.await("a later rule is reported", isReported)
}
