package linux

import (
	"slices"
	"strings"
)

// This file says where in FORWARD our accept rules belong. They are an exception to the chain's policy, and to nothing
// else: so they come last, but before the rules that a firewall has in place of a policy.

// dockerUser is the chain of table filter that Docker leaves to the operator, and that
// FORWARD leads to before all of Docker's own.
const dockerUser = "DOCKER-USER"

// ufwPolicy are the chains with which the policy of ufw begins: they log all that comes so far as blocked.
var ufwPolicy = []string{"ufw-after-logging-forward", "ufw6-after-logging-forward"}

// places returns the indexes in FORWARD between which our rules belong: none of others is there. New ones go to begin.
// chain lists the rules of another chain.
func places(forward []rawRule, chain func(name string) []rawRule) (begin, end int) {
	for i, r := range forward {
		if r.jump == dockerUser {
			end = i + 1
		}
	}
	// Who puts a rule that drops everything before ours means ours, too.
	first := slices.IndexFunc(forward, rawRule.ours)
	for ; end < len(forward); end++ {
		if r := forward[end]; r.dropsAll() && end > first || r.leadsToPolicy(chain) {
			break
		}
	}
	for begin = end; begin > 0 && forward[begin-1].ours(); {
		begin--
	}
	return begin, end
}

func (r rawRule) ours() bool {
	_, ours := acceptOf(r.comment)
	return ours
}

func (r rawRule) dropsAll() bool {
	return !r.selects && (r.target == "DROP" || r.target == "REJECT")
}

// leadsToPolicy reports whether r sends all packets to a chain that does nothing but log and drop them.
func (r rawRule) leadsToPolicy(chain func(name string) []rawRule) bool {
	if r.selects || r.jump == "" || strings.HasPrefix(r.jump, "DOCKER") {
		return false
	}
	if slices.Contains(ufwPolicy, r.jump) {
		return true
	}
	rules := chain(r.jump)
	i := slices.IndexFunc(rules, func(r rawRule) bool { return r.target != "LOG" && r.target != "NFLOG" })
	return i >= 0 && rules[i].dropsAll()
}
