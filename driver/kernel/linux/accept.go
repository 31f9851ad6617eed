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
)

// commentPrefix, followed by the name of a link or of two (in, out), is the comment by
// which we recognise our rules in chains of others. One of the links is ours: see acceptOf.
const commentPrefix = "isthmus "

// backend is a place where table filter of one family can be. A host may have it in
// several, and a packet passes if all accept it.
type backend interface {
	// forward returns chain FORWARD, and whether there is one.
	forward() (c forwardRules, exists bool, err error)
	// write removes the rules of ours that have one of these comments from FORWARD, and
	// puts new ones where they belong.
	write(stale []string, accepts []kernel.Guard) error
}

func (fw *firewall) backends() []backend {
	return []backend{
		nftFilter{fw, nftables.TableFamilyIPv4}, nftFilter{fw, nftables.TableFamilyIPv6},
		legacyFilter{fw, xtables4}, legacyFilter{fw, xtables6},
	}
}

// rawRule is a rule in a chain of somebody else: no more of it is read than
// what tells ours from theirs and from a policy, so that no match or target of theirs, of
// whatever version, can make a dump fail.
type rawRule struct {
	handle  uint64 // in nftables
	comment string // if it begins with commentPrefix; else empty
	chain   string // in nftables
	jump    string // the chain that it leads to
	target  string // else DROP, or an extension such as REJECT; empty for other verdicts
	selects bool   // it is not for all packets
}

// forwardRules are those of a chain FORWARD.
type forwardRules struct {
	rules      []rawRule
	begin, end int // see places
}

// accepts reports whether a rule of ours is in its place for what is forwarded between two links.
func (c forwardRules) accepts(in, out string) bool {
	fits := func(name, link string) bool {
		begin, many := strings.CutSuffix(name, "+")
		return name == link || many && strings.HasPrefix(link, begin)
	}
	for _, r := range c.rules[c.begin:c.end] {
		if g, _ := acceptOf(r.comment); fits(g.Dev, in) && fits(cmp.Or(g.Out, g.Dev), out) {
			return true
		}
	}
	return false
}

// filter is what matters of a table filter.
type filter struct {
	backend
	exists bool                    // else nothing drops here
	ours   map[kernel.Guard][]bool // for each rule of ours whether it is where it belongs
}

func (fw *firewall) readFilters() ([]filter, error) {
	var out []filter
	for _, b := range fw.backends() {
		c, exists, err := b.forward()
		if err != nil {
			return nil, err
		}
		f := filter{backend: b, exists: exists, ours: map[kernel.Guard][]bool{}}
		for i, r := range c.rules {
			if g, ours := acceptOf(r.comment); ours {
				f.ours[g] = append(f.ours[g], c.begin <= i && i < c.end)
			}
		}
		out = append(out, f)
	}
	return out, nil
}

// acceptComment is that of the rule of g, and acceptOf the reverse. Operators may have
// comments that only begin as ours do.
func acceptComment(g kernel.Guard) string {
	return strings.TrimSpace(commentPrefix + g.Dev + " " + g.Out)
}

func acceptOf(comment string) (g kernel.Guard, ours bool) {
	in, out, _ := strings.Cut(strings.TrimPrefix(comment, commentPrefix), " ")
	ours = strings.HasPrefix(in, kernel.Prefix) || strings.HasPrefix(out, kernel.Prefix)
	return kernel.Guard{Rule: kernel.AcceptForward, Dev: in, Out: out}, ours && !strings.Contains(out, " ")
}

// state reports whether g's rule is where it belongs, and whether there is
// any rule of it at all.
func (f filter) state(g kernel.Guard) (right, present bool) {
	in := f.ours[g]
	return len(in) == 1 && in[0] || !f.exists, len(in) > 0
}

// dumpAccepts adds the accept rules in FORWARD to state. A host
// without that chain has nothing that drops: the guards that were asked for
// there hold although there is no rule of them.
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
		all, any := true, false
		for _, f := range filters {
			right, present := f.state(g)
			all, any = all && right, any || present
		}
		if any || all {
			g.Broken = !all
			state.Put(g)
		}
	}
	return nil
}

// acceptForward adds or removes accept rules.
func (fw *firewall) acceptForward(ops []kernel.Op) error {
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
			if op.Action != kernel.Remove && f.exists {
				accepts = append(accepts, g)
			}
		}
		if len(stale)+len(accepts) > 0 {
			errs = append(errs, f.write(stale, accepts))
		}
	}
	if err := errors.Join(errs...); err != nil {
		return fmt.Errorf("write accept rules to chain FORWARD: %w", err)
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

// What follows says where in FORWARD our accept rules belong. They are an exception to the chain's policy, and to nothing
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

// nftFilter is table filter in nftables, as iptables-nft makes it.
type nftFilter struct {
	fw     *firewall
	family nftables.TableFamily
}

func (f nftFilter) forward() (c forwardRules, exists bool, err error) {
	table := &nftables.Table{Name: "filter", Family: f.family}
	if exists, err := f.fw.hasChain(table, "FORWARD"); !exists {
		return c, false, err
	}
	chain := func(name string) []rawRule {
		rules, failed := f.fw.rules(table, name)
		if failed != nil {
			err = fmt.Errorf("list rules of chain %s: %w", name, failed)
		}
		return rules
	}
	c.rules = chain("FORWARD")
	c.begin, c.end = places(c.rules, chain)
	return c, err == nil, err
}

// readExprs finds out from a rule's expressions what it does, and to which packets.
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
			r.selects = r.selects || text(nested(data, unix.NFTA_MATCH_NAME)) != "comment"
		case "immediate":
			verdict := nested(nested(data, unix.NFTA_IMMEDIATE_DATA), unix.NFTA_DATA_VERDICT)
			r.jump, r.target = text(nested(verdict, unix.NFTA_VERDICT_CHAIN)), ""
			if slices.Equal(nested(verdict, unix.NFTA_VERDICT_CODE), make([]byte, 4)) { // NF_DROP
				r.target = "DROP"
			}
		default:
			r.selects = true
		}
	}
}

// nested is the value of an attribute among those in b; nil if there is none.
func nested(b []byte, typ uint16) []byte {
	list, _ := nl.ParseRouteAttr(b)
	for _, a := range list {
		if a.Attr.Type&^unix.NLA_F_NESTED == typ {
			return a.Value
		}
	}
	return nil
}

func (f nftFilter) write(stale []string, accepts []kernel.Guard) error {
	c, _, err := f.forward()
	if err != nil {
		return err
	}
	err = f.fw.nft.transact(func(conn *nftables.Conn) error { return f.queue(conn, c, stale, accepts) })
	if errors.Is(err, unix.ENOENT) { // flushed by somebody meanwhile: the next pass looks again
		return nil
	}
	return err
}

// queue adds the changes of write to a transaction.
func (f nftFilter) queue(conn *nftables.Conn, c forwardRules, stale []string, accepts []kernel.Guard) error {
	table, chain := &nftables.Table{Name: "filter", Family: f.family}, &nftables.Chain{Name: "FORWARD"}
	for _, r := range c.rules {
		if r.comment == "" || !slices.Contains(stale, r.comment) {
			continue
		}
		if err := conn.DelRule(&nftables.Rule{Table: table, Chain: chain, Handle: r.handle}); err != nil {
			return err
		}
	}
	for _, g := range slices.Backward(accepts) { // each comes before the last
		rule := &nftables.Rule{
			Table: table, Chain: chain,
			UserData: userdata.AppendString(nil, userdata.TypeComment, acceptComment(g)),
			Exprs:    acceptExprs(g),
		}
		if c.begin > 0 {
			rule.Position = c.rules[c.begin-1].handle
			conn.AddRule(rule) // behind that one
		} else {
			conn.InsertRule(rule)
		}
	}
	return nil
}

// acceptExprs is the rule of g, as iptables-nft would write it, so that it can read
// the chain.
func acceptExprs(g kernel.Guard) []expr.Any {
	return []expr.Any{
		&expr.Meta{Key: expr.MetaKeyIIFNAME, Register: 1}, named(g.Dev),
		&expr.Meta{Key: expr.MetaKeyOIFNAME, Register: 1}, named(cmp.Or(g.Out, g.Dev)),
		&expr.Counter{},
		&expr.Verdict{Kind: expr.VerdictAccept},
	}
}

// named compares with the name of a link, which ends with a zero byte; or, where it
// ends with +, with what names begin with.
func named(link string) expr.Any {
	if begin, ok := strings.CutSuffix(link, "+"); ok {
		return &expr.Cmp{Op: expr.CmpOpEq, Register: 1, Data: []byte(begin)}
	}
	return &expr.Cmp{Op: expr.CmpOpEq, Register: 1, Data: append([]byte(link), 0)}
}
