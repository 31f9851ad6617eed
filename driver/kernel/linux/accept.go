package linux

import (
	"cmp"
	"errors"
	"fmt"
	"maps"
	"slices"
	"strings"

	"github.com/google/nftables"
	"github.com/google/nftables/expr"
	"github.com/google/nftables/userdata"
	"github.com/vishvananda/netlink/nl"
	"golang.org/x/sys/unix"

	"github.com/isthmus-net/isthmus/driver/kernel"
	"github.com/isthmus-net/isthmus/internal/nftconn"
	"github.com/isthmus-net/isthmus/internal/nftconn/match"
)

// commentPrefix starts the comment that identifies our rules in third-party chains. In FORWARD, it is followed by one
// interface name, or by two (incoming and outgoing), of which at least one is ours. See acceptOf for the other chains.
const commentPrefix = "isthmus "

// The chains of the filter table whose policy our rules override.
const (
	forwardChain = "FORWARD"
	inputChain   = "INPUT"
	outputChain  = "OUTPUT"
)

// backend is the filter table of one address family in either nftables or iptables-legacy. A host can use both, and a
// packet passes only if both accept it.
type backend interface {
	// list returns a built-in chain and reports whether it exists.
	list(chain string) (c chainRules, exists bool, err error)
	// write removes our rules with the comments in stale from a chain, and inserts rules for accepts at the correct
	// position.
	write(chain string, stale []string, accepts []kernel.Guard) error
}

// filters returns the chains that can contain our rules, without reading them. The addresses inside WireGuard are IPv6.
func (fw *firewall) filters() (out []filter) {
	for _, b := range []backend{nftFilter{fw, nftables.TableFamilyIPv4}, legacyFilter{fw, xtables4}} {
		out = append(out, filter{backend: b, chain: forwardChain})
	}

	for _, b := range []backend{nftFilter{fw, nftables.TableFamilyIPv6}, legacyFilter{fw, xtables6}} {
		for _, chain := range []string{forwardChain, inputChain, outputChain} {
			out = append(out, filter{backend: b, chain: chain})
		}
	}

	return out
}

// rawRule is a minimally parsed rule in a third-party chain. It contains only what is needed to distinguish our rules,
// third-party rules and rules that act as a policy. Parsing no more than that ensures that an unknown match or target,
// or an unknown version of one, cannot make a dump fail.
type rawRule struct {
	handle      uint64 // nftables only
	comment     string // empty unless it starts with commentPrefix
	jump        string // chain to which the rule jumps
	target      string // otherwise DROP or an extension such as REJECT; empty for other verdicts
	conditional bool   // the rule does not match all packets
}

// chainRules holds the rules of a built-in chain.
type chainRules struct {
	rules       []rawRule
	begin, end  int // see acceptRange
	policyDrops bool
}

// denies reports whether the policy of the chain, or a rule in its place, may drop the packets that no rule accepts.
func (c chainRules) denies() bool { return c.policyDrops || c.end < len(c.rules) }

// accepts reports whether one of our rules is correctly positioned and accepts packets forwarded from in to out.
func (c chainRules) accepts(in, out string) bool {
	fits := func(name, link string) bool {
		begin, wildcard := strings.CutSuffix(name, "+")
		return name == link || (wildcard && strings.HasPrefix(link, begin))
	}
	for _, r := range c.rules[c.begin:c.end] {
		if g, _ := acceptOf(r.comment); fits(g.Dev, in) && fits(cmp.Or(g.Out, g.Dev), out) {
			return true
		}
	}
	return false
}

// filter summarizes one chain of one backend.
type filter struct {
	backend
	chain    string
	isNeeded bool                    // if false, the chain needs none of our rules
	ours     map[kernel.Guard][]bool // for each copy of our rule, whether it is correctly positioned
}

func (fw *firewall) readFilters() ([]filter, error) {
	var out []filter
	for _, f := range fw.filters() {
		c, exists, err := f.list(f.chain)
		if err != nil {
			return nil, err
		}

		// FORWARD always gets our rules, because Docker can change its policy at any time.
		f.isNeeded = c.denies()
		if f.chain == forwardChain {
			f.isNeeded = exists
		}

		f.ours = map[kernel.Guard][]bool{}
		for i, r := range c.rules {
			if g, ours := acceptOf(r.comment); ours && g.Chain() == f.chain {
				f.ours[g] = append(f.ours[g], c.begin <= i && i < c.end)
			}
		}
		out = append(out, f)
	}
	return out, nil
}

// acceptComment returns the comment for the rule that implements g. acceptOf parses such a comment. It checks more than
// the prefix, because operators may write comments that start with the same word.
func acceptComment(g kernel.Guard) string {
	if g.Rule != kernel.AcceptForward {
		return localComment(g)
	}
	return strings.TrimSpace(commentPrefix + g.Dev + " " + g.Out)
}

func acceptOf(comment string) (g kernel.Guard, ours bool) {
	if g, ours := localAcceptOf(comment); ours {
		return g, true
	}

	in, out, _ := strings.Cut(strings.TrimPrefix(comment, commentPrefix), " ")
	ours = strings.HasPrefix(in, kernel.Prefix) || strings.HasPrefix(out, kernel.Prefix)
	return kernel.Guard{Rule: kernel.AcceptForward, Dev: in, Out: out}, ours && !strings.Contains(out, " ")
}

// needs reports whether the chain must contain g's rule.
func (f filter) needs(g kernel.Guard) bool { return f.isNeeded && g.Chain() == f.chain }

// state reports whether g's rule is correctly installed, and whether any rule for g is present.
func (f filter) state(g kernel.Guard) (right, present bool) {
	in := f.ours[g]
	isInstalled := len(in) == 1 && in[0]

	return isInstalled || !f.needs(g), len(in) > 0
}

// dumpAccepts adds our accept rules to state. If no chain needs the rule of a guard, nothing drops the packets, so
// a guard that was applied counts as present even though it has no rule.
func (fw *firewall) dumpAccepts(state kernel.State) error {
	filters, err := fw.readFilters()
	if err != nil {
		return err
	}
	guards := maps.Clone(fw.accepted)
	for _, f := range filters {
		for g := range f.ours {
			guards[g] = true
		}
	}
	for g := range guards {
		all, any, isIntact := true, false, true
		for _, f := range filters {
			right, present := f.state(g)
			all, any = all && right, any || present
			isIntact = isIntact && (right || len(f.ours[g]) == 1)
		}
		if any || all {
			g.Broken, g.IsMisplaced = !all, !all && isIntact
			state.Put(g)
		}
	}
	return nil
}

// applyAccepts adds or removes accept rules.
func (fw *firewall) applyAccepts(ops []kernel.Op) error {
	if len(ops) == 0 {
		return nil
	}
	filters, err := fw.readFilters()
	if err != nil {
		return err
	}
	var errs []error
	for _, f := range filters {
		var stale []string
		var accepts []kernel.Guard
		for _, op := range ops {
			g := kernel.Repaired(op.Object).(kernel.Guard)
			right, present := f.state(g)
			if right && present && op.Action != kernel.Remove {
				continue
			}
			if present {
				stale = append(stale, acceptComment(g))
			}
			if op.Action != kernel.Remove && f.needs(g) {
				accepts = append(accepts, g)
			}
		}
		if len(stale)+len(accepts) == 0 {
			continue
		}
		if err := f.write(f.chain, stale, accepts); err != nil {
			errs = append(errs, fmt.Errorf("write accept rules to chain %s: %w", f.chain, err))
		}
	}
	if err := errors.Join(errs...); err != nil {
		return err
	}
	for _, op := range ops {
		if g := kernel.Repaired(op.Object).(kernel.Guard); op.Action == kernel.Remove {
			delete(fw.accepted, g)
		} else {
			fw.accepted[g] = true
		}
	}
	return nil
}

// The code below determines where in a chain our accept rules belong. They must override the chain's policy and nothing
// else. They therefore come last, but before any rules that a firewall uses in place of a policy.

// dockerUser is the chain in the filter table that Docker reserves for the operator's rules. FORWARD jumps to it before
// any of Docker's own rules.
const dockerUser = "DOCKER-USER"

// ufwPolicy lists the chains that start the default policy of ufw. They log every packet that reaches them as blocked.
var ufwPolicy = []string{"ufw-after-logging-forward", "ufw6-after-logging-forward", "ufw6-after-logging-input", "ufw6-after-logging-output"}

// acceptRange returns the range of indexes in a built-in chain in which our rules belong. The range contains no third-party
// rules, and new rules are inserted at begin. chain returns the rules of another chain.
func acceptRange(rules []rawRule, chain func(name string) []rawRule) (begin, end int) {
	for i, r := range rules {
		if r.jump == dockerUser {
			end = i + 1
		}
	}
	// A drop-all rule that was inserted ahead of our rules is meant to override them, so it does not count as a policy.
	first := slices.IndexFunc(rules, rawRule.ours)
	for ; end < len(rules); end++ {
		r := rules[end]
		isPolicy := r.dropsAll() && end > first
		if isPolicy || r.leadsToPolicy(chain) {
			break
		}
	}
	for begin = end; begin > 0 && rules[begin-1].ours(); {
		begin--
	}
	return begin, end
}

func (r rawRule) ours() bool {
	_, ours := acceptOf(r.comment)
	return ours
}

func (r rawRule) dropsAll() bool {
	return !r.conditional && (r.target == "DROP" || r.target == "REJECT")
}

// leadsToPolicy reports whether r sends all packets to a chain that only logs and drops them.
func (r rawRule) leadsToPolicy(chain func(name string) []rawRule) bool {
	if r.conditional || r.jump == "" || strings.HasPrefix(r.jump, "DOCKER") {
		return false
	}
	if slices.Contains(ufwPolicy, r.jump) {
		return true
	}
	rules := chain(r.jump)
	i := slices.IndexFunc(rules, func(r rawRule) bool { return r.target != "LOG" && r.target != "NFLOG" })
	return i >= 0 && rules[i].dropsAll()
}

// nftFilter is the nftables filter table that iptables-nft creates.
type nftFilter struct {
	fw     *firewall
	family nftables.TableFamily
}

func (f nftFilter) list(name string) (c chainRules, exists bool, err error) {
	table := &nftables.Table{Name: "filter", Family: f.family}
	if exists, c.policyDrops, err = f.fw.chainPolicy(table, name); !exists {
		return c, false, err
	}
	chain := func(name string) []rawRule {
		rules, failed := f.fw.rules(table, name)
		if failed != nil {
			err = fmt.Errorf("list rules of chain %s: %w", name, failed)
		}
		return rules
	}
	c.rules = chain(name)
	c.begin, c.end = acceptRange(c.rules, chain)
	return c, err == nil, err
}

// readExprs determines from a rule's expressions what the rule does and whether it matches all packets.
func (r *rawRule) readExprs(b []byte) {
	list, _ := nl.ParseRouteAttr(b)
	for _, e := range list {
		data := nested(e.Value, unix.NFTA_EXPR_DATA)
		switch name := text(nested(e.Value, unix.NFTA_EXPR_NAME)); name {
		case "counter":
		case "log", "reject":
			r.target = strings.ToUpper(name)
		case "target":
			r.target = text(nested(data, unix.NFTA_TARGET_NAME))
		case "match":
			r.conditional = r.conditional || text(nested(data, unix.NFTA_MATCH_NAME)) != "comment"
		case "immediate":
			verdict := nested(nested(data, unix.NFTA_IMMEDIATE_DATA), unix.NFTA_DATA_VERDICT)
			r.jump, r.target = text(nested(verdict, unix.NFTA_VERDICT_CHAIN)), ""
			if isDrop(nested(verdict, unix.NFTA_VERDICT_CODE)) {
				r.target = "DROP"
			}
		default:
			r.conditional = true
		}
	}
}

// isDrop reports whether the value of a netlink attribute is the verdict NF_DROP.
func isDrop(verdict []byte) bool { return slices.Equal(verdict, make([]byte, 4)) }

// nested returns the value of the netlink attribute of type typ in b, or nil if there is none.
func nested(b []byte, typ uint16) []byte {
	list, _ := nl.ParseRouteAttr(b)
	for _, a := range list {
		if a.Attr.Type&^unix.NLA_F_NESTED == typ {
			return a.Value
		}
	}
	return nil
}

func (f nftFilter) write(chain string, stale []string, accepts []kernel.Guard) error {
	c, _, err := f.list(chain)
	if err != nil {
		return err
	}
	err = f.fw.nft.Transact(func(conn *nftconn.Conn) error { return f.queue(conn, chain, c, stale, accepts) })
	if errors.Is(err, unix.ENOENT) { // the chain was flushed concurrently; the next reconcile retries
		return nil
	}
	return err
}

// queue adds the changes for write to a transaction.
func (f nftFilter) queue(conn *nftconn.Conn, name string, c chainRules, stale []string, accepts []kernel.Guard) error {
	table, chain := &nftables.Table{Name: "filter", Family: f.family}, &nftables.Chain{Name: name}
	for _, r := range c.rules {
		if r.comment == "" || !slices.Contains(stale, r.comment) {
			continue
		}
		if err := conn.DelRule(&nftables.Rule{Table: table, Chain: chain, Handle: r.handle}); err != nil {
			return err
		}
	}
	for _, g := range slices.Backward(accepts) { // each rule is inserted ahead of the previous one
		rule := &nftables.Rule{
			Table: table, Chain: chain,
			UserData: userdata.AppendString(nil, userdata.TypeComment, acceptComment(g)),
			Exprs:    acceptExprs(g),
		}
		if c.begin > 0 {
			rule.Position = c.rules[c.begin-1].handle
			conn.AddRule(rule) // inserts after Position
		} else {
			conn.InsertRule(rule)
		}
	}
	return nil
}

// acceptExprs returns the expressions of g's rule. They are the same that iptables-nft would generate, so that
// iptables-nft can still parse the chain.
func acceptExprs(g kernel.Guard) []expr.Any {
	if g.Rule != kernel.AcceptForward {
		return localExprs(g)
	}
	links := append(matchLinkName(expr.MetaKeyIIFNAME, g.Dev), matchLinkName(expr.MetaKeyOIFNAME, cmp.Or(g.Out, g.Dev))...)

	return append(links, &expr.Counter{}, &expr.Verdict{Kind: expr.VerdictAccept})
}

// matchLinkName compares an interface name, including its terminating NUL byte. If link ends in "+", it compares only the prefix.
func matchLinkName(key expr.MetaKey, link string) match.Exprs {
	if prefix, ok := strings.CutSuffix(link, "+"); ok {
		return match.Meta(key, []byte(prefix)...)
	}
	return match.Meta(key, []byte(link+"\x00")...)
}
