package nftconn

import (
	"bytes"
	"crypto/sha256"
	"errors"
	"fmt"
	"reflect"
	"slices"
	"strings"

	"github.com/google/nftables"
	"github.com/google/nftables/expr"
	"github.com/google/nftables/userdata"

	"github.com/isthmus-net/isthmus/internal/nftconn/ruleset"
)

// Replace queues the commands that replace a table, or delete it if content is empty. They take effect in one transaction, so the
// table is never missing.
func (c *Conn) Replace(table *nftables.Table, content ruleset.Ruleset) error {
	c.RemoveTable(table)
	if content.IsEmpty() {
		return nil
	}

	c.AddTable(table)

	for _, chain := range content.Chains { // A chain must exist before a rule or an element jumps to it.
		chain.Table = table
		c.AddChain(&chain.Chain)
	}

	for _, s := range content.Sets {
		s.Table = table
		if err := c.AddSet(&s.Set, s.Elements); err != nil {
			return fmt.Errorf("set %s: %w", s.Name, err)
		}
	}

	return c.AddRules(table, content.Chains)
}

// UpdateElements queues the commands that turn the content previous into next by deleting and adding set elements. It fails if
// there is any other difference. That includes the elements of interval sets, because they depend on each other.
func (c *Conn) UpdateElements(table *nftables.Table, previous, next ruleset.Ruleset) error {
	isSameSet := func(a, b ruleset.Set) bool {
		return reflect.DeepEqual(a.Set, b.Set) && (!a.Interval || reflect.DeepEqual(a.Elements, b.Elements))
	}
	if !slices.EqualFunc(previous.Sets, next.Sets, isSameSet) || !reflect.DeepEqual(previous.Chains, next.Chains) {
		return errors.New("the tables differ in more than their set elements")
	}

	for i, s := range next.Sets {
		s.Table = table
		old := previous.Sets[i].Elements

		var deleted []nftables.SetElement
		for _, e := range without(old, s.Elements) {
			deleted = append(deleted, nftables.SetElement{Key: e.Key})
		}

		if err := errors.Join(c.SetDeleteElements(&s.Set, deleted), c.SetAddElements(&s.Set, without(s.Elements, old))); err != nil {
			return fmt.Errorf("set %s: %w", s.Name, err)
		}
	}

	return nil
}

// element is a comparable form of a set element.
type element struct {
	key, value string
	verdict    expr.Verdict
	isEnd      bool
}

func elementOf(e nftables.SetElement) element {
	out := element{key: string(e.Key), value: string(e.Val), isEnd: e.IntervalEnd}
	if e.VerdictData != nil {
		out.verdict = *e.VerdictData
	}

	return out
}

// without returns the elements that others lacks, or maps to a different value.
func without(elements, others []nftables.SetElement) []nftables.SetElement {
	present := make(map[element]bool, len(others))
	for _, e := range others {
		present[elementOf(e)] = true
	}

	return slices.DeleteFunc(slices.Clone(elements), func(e nftables.SetElement) bool { return present[elementOf(e)] })
}

// Refill queues the commands that replace the rules of existing chains.
func (c *Conn) Refill(table *nftables.Table, chains []ruleset.Chain) error {
	for _, chain := range chains {
		chain.Table = table
		c.FlushChain(&chain.Chain)
	}

	return c.AddRules(table, chains)
}

// AddRules queues the rules of chains that already exist.
func (c *Conn) AddRules(table *nftables.Table, chains []ruleset.Chain) error {
	for _, chain := range chains {
		for _, r := range chain.Rules {
			exprs, err := c.bindMap(table, r)
			if err != nil {
				return err
			}

			text := userdata.AppendString(nil, userdata.TypeComment, comment(table.Family, r))
			c.AddRule(&nftables.Rule{Table: table, Chain: &chain.Chain, Exprs: exprs, UserData: text})
		}
	}

	return nil
}

// bindMap queues the anonymous map of a rule, and returns the rule's expressions with a reference to that map.
func (c *Conn) bindMap(table *nftables.Table, r ruleset.Rule) ([]expr.Any, error) {
	if r.Map == nil {
		return r.Exprs, nil
	}

	set := r.Map.Set
	set.Table = table

	setIDs.Lock()
	defer setIDs.Unlock()

	if err := c.Conn.AddSet(&set, r.Map.Elements); err != nil {
		return nil, err
	}

	exprs := slices.Clone(r.Exprs)
	for i, e := range exprs {
		if lookup, ok := e.(*expr.Lookup); ok && lookup.SetName == "" {
			bound := *lookup
			bound.SetName = set.Name
			bound.SetID = set.ID
			exprs[i] = &bound
		}
	}

	return exprs, nil
}

// comment returns the comment of a rule: a checksum by which a Listing recognizes the rule, and the label of its counter.
func comment(f nftables.TableFamily, r ruleset.Rule) string {
	if r.Note != "" {
		return r.Note
	}

	sum := sha256.New()
	for _, e := range r.Exprs {
		b, _ := expr.Marshal(byte(f), e) // AddRule reports the same error
		sum.Write(b)
	}

	if r.Map != nil {
		for _, e := range r.Map.Elements {
			sum.Write(e.Key)
			sum.Write(e.Val)
		}
	}

	return strings.TrimSpace(fmt.Sprintf("%x %s", sum.Sum(nil)[:6], r.Counts))
}

// SetNames returns the names of the named sets in a table, or nil if the table does not exist.
func (c *Conn) SetNames(table *nftables.Table) (out []string) {
	sets, _ := c.GetSets(table)
	for _, s := range sets {
		if !s.Anonymous {
			out = append(out, s.Name)
		}
	}

	return out
}

// Elements returns the elements of a set.
func (c *Conn) Elements(table *nftables.Table, set string) ([]nftables.SetElement, error) {
	elements, err := c.GetSetElements(&nftables.Set{Table: table, Name: set})
	if err != nil {
		return nil, fmt.Errorf("read set %s: %w", set, err)
	}

	return elements, nil
}

// MapElements returns the elements of the maps that the rules of a chain use, sorted by key.
func (c *Conn) MapElements(table *nftables.Table, chain *nftables.Chain) (out []nftables.SetElement, err error) {
	rules, err := c.GetRules(table, chain)
	if err != nil {
		return nil, fmt.Errorf("read chain %s: %w", chain.Name, err)
	}

	for _, r := range rules {
		for _, e := range r.Exprs {
			lookup, ok := e.(*expr.Lookup)
			if !ok || !lookup.IsDestRegSet {
				continue
			}

			elements, err := c.Elements(table, lookup.SetName)
			if err != nil {
				return nil, err
			}

			out = append(out, elements...)
		}
	}

	slices.SortFunc(out, func(a, b nftables.SetElement) int { return bytes.Compare(a.Key, b.Key) })

	return out, nil
}

// Chains returns the chains of a table, or nil if the table is missing, dormant or unreadable.
func (c *Conn) Chains(table *nftables.Table) []*nftables.Chain {
	tables, _ := c.ListTablesOfFamily(table.Family)
	if !slices.ContainsFunc(tables, func(t *nftables.Table) bool { return t.Name == table.Name && t.Flags == 0 }) {
		return nil
	}

	chains, _ := c.ListChainsOfTableFamily(table.Family)

	return slices.DeleteFunc(chains, func(chain *nftables.Chain) bool { return chain.Table.Name != table.Name })
}

// Counters returns the number of packets that the rules of some chains have counted, by ruleset.Rule.Counts. It omits rules that
// cannot be read.
func (c *Conn) Counters(table *nftables.Table, chains ...*nftables.Chain) map[string]uint64 {
	out := map[string]uint64{}

	for _, chain := range chains {
		rules, _ := c.GetRules(table, chain)
		for _, r := range rules {
			text, _ := userdata.GetString(r.UserData, userdata.TypeComment)
			_, label, _ := strings.Cut(text, " ")

			for _, e := range r.Exprs {
				if counter, ok := e.(*expr.Counter); ok {
					out[label] += counter.Packets
				}
			}
		}
	}

	return out
}
