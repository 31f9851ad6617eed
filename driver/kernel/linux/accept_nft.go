package linux

import (
	"cmp"
	"errors"
	"fmt"
	"slices"
	"strings"

	"github.com/google/nftables"
	"github.com/google/nftables/expr"
	"github.com/google/nftables/userdata"
	"github.com/vishvananda/netlink/nl"
	"golang.org/x/sys/unix"

	"github.com/isthmus-net/isthmus/driver/kernel"
)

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
			err = fmt.Errorf("list rules of %s: %w", name, failed)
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
	conn, err := transaction()
	if err != nil {
		return err
	}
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
	if err := conn.Flush(); err != nil && !errors.Is(err, unix.ENOENT) { // flushed by somebody meanwhile: the next pass looks again
		return err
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
