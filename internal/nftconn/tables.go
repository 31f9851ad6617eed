package nftconn

import (
	"bytes"
	"crypto/sha256"
	"fmt"
	"slices"
	"strings"

	"github.com/google/nftables"
	"github.com/google/nftables/expr"
	"github.com/google/nftables/userdata"

	"github.com/isthmus-net/isthmus/internal/nftconn/ruleset"
)

// Replace queues the commands that replace a table. They take effect in one transaction, so the table is never missing.
func (c *Conn) Replace(table *nftables.Table, content ruleset.Ruleset) error {
	c.RecreateTable(table)

	for _, s := range content.Sets {
		s.Table = table
		if err := c.AddSet(&s.Set, s.Elements); err != nil {
			return err
		}
	}

	for _, chain := range content.Chains { // a chain must exist before a rule jumps to it
		chain.Table = table
		c.AddChain(&chain.Chain)
	}

	return c.AddRules(table, content.Chains)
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

			c.AddRule(&nftables.Rule{Table: table, Chain: &chain.Chain, Exprs: exprs, UserData: comment(table.Family, r)})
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

// comment returns the comment of a rule: a checksum by which Has recognizes the rule, and the label of its counter.
func comment(f nftables.TableFamily, r ruleset.Rule) []byte {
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

	return userdata.AppendString(nil, userdata.TypeComment, strings.TrimSpace(fmt.Sprintf("%x %s", sum.Sum(nil)[:6], r.Counts)))
}

// Has reports whether a table contains exactly the given rules and sets. Elements count only in fixed sets. A table that
// cannot be read counts as different.
func (c *Conn) Has(table *nftables.Table, want ruleset.Ruleset) bool {
	chains := c.Chains(table)
	if len(chains) != len(want.Chains) || len(c.SetNames(table)) != len(want.Sets) {
		return false
	}

	for _, w := range want.Chains {
		if !slices.ContainsFunc(chains, func(chain *nftables.Chain) bool { return chain.Name == w.Name && SameHook(chain, &w.Chain) }) {
			return false
		}

		rules, err := c.GetRules(table, &w.Chain)
		isSame := func(r *nftables.Rule, w ruleset.Rule) bool { return bytes.Equal(r.UserData, comment(table.Family, w)) }
		if err != nil || !slices.EqualFunc(rules, w.Rules, isSame) {
			return false
		}
	}

	for _, s := range want.Sets {
		if s.Fixed {
			have, err := c.Elements(table, s.Name)
			if err != nil || !slices.Equal(keys(have), keys(s.Elements)) {
				return false
			}
		}
	}

	return true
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

// SameHook reports whether a chain in the kernel is attached as desired, and accepts packets by default.
func SameHook(have, want *nftables.Chain) bool {
	if have.Hooknum == nil || want.Hooknum == nil {
		return have.Hooknum == want.Hooknum
	}
	return *have.Hooknum == *want.Hooknum && *have.Priority == *want.Priority && *have.Policy == nftables.ChainPolicyAccept
}

func keys(elements []nftables.SetElement) (out []string) {
	for _, e := range elements {
		out = append(out, fmt.Sprint(e.Key, e.IntervalEnd))
	}

	slices.Sort(out)

	return out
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
