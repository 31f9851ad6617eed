package nft

import (
	"errors"
	"fmt"
	"maps"
	"slices"

	"github.com/google/nftables"
	"github.com/google/nftables/binaryutil"
	"github.com/google/nftables/expr"
	"github.com/google/nftables/userdata"

	"github.com/isthmus-net/isthmus/driver/kernel"
	"github.com/isthmus-net/isthmus/internal/nftconn"
)

// Tables are our tables for a set of firewall objects. Their methods only queue commands, so nothing changes until the caller
// flushes the connection.
type Tables struct {
	objects  kernel.State
	rulesets []ruleset
}

// NewTables generates the tables for objects, which must not be modified afterwards.
func NewTables(objects kernel.State) Tables { return Tables{objects, render(objects)} }

// Implement reports whether t was generated for exactly the given objects.
func (t Tables) Implement(objects kernel.State) bool {
	return t.rulesets != nil && maps.Equal(t.objects, objects)
}

// Replace replaces our tables with t. A table that would be empty is deleted.
func (t Tables) Replace(conn *nftconn.Conn) error {
	for _, r := range t.rulesets {
		table := r.table()
		conn.RemoveTable(table)

		if r.empty() {
			continue
		}

		conn.AddTable(table)
		if err := r.write(conn, table); err != nil {
			return err
		}
	}

	return nil
}

var errOtherRules = errors.New("the tables differ in more than their set elements")

// Update turns the tables previous into t by deleting and adding set elements, which is all that most container starts
// need. It fails if the tables have any other difference.
func (t Tables) Update(conn *nftconn.Conn, previous Tables) error {
	for i, r := range t.rulesets {
		old := previous.rulesets[i]
		if r.structure() != old.structure() {
			return errOtherRules
		}

		for j, s := range r.sets {
			if err := s.update(conn, r.table(), old.sets[j]); err != nil {
				return fmt.Errorf("set %s: %w", s.name, err)
			}
		}
	}

	return nil
}

func (r ruleset) table() *nftables.Table { return &nftables.Table{Name: TableName, Family: r.family} }

// structure describes everything in r that Update cannot change. That includes the elements of interval sets, because
// they depend on each other.
func (r ruleset) structure() string {
	r.sets = slices.Clone(r.sets)
	for i, s := range r.sets {
		if !s.interval {
			r.sets[i].elements = nil
		}
	}

	return r.String()
}

// update turns the set old into s.
func (s ruleSet) update(conn *nftconn.Conn, t *nftables.Table, old ruleSet) error {
	set, err := s.describe(t)
	if err != nil {
		return err
	}

	var deleted []nftables.SetElement
	for _, e := range old.without(s) {
		deleted = append(deleted, nftables.SetElement{Key: e.key})
	}

	if err := conn.SetDeleteElements(set, deleted); err != nil {
		return err
	}

	return conn.SetAddElements(set, describeElements(s.without(old)))
}

// without returns the elements of s that other lacks, or maps to a different value.
func (s ruleSet) without(other ruleSet) (out []element) {
	present := make(map[string]bool, len(other.elements))
	for _, e := range other.elements {
		present[e.text] = true
	}

	for _, e := range s.elements {
		if !present[e.text] {
			out = append(out, e)
		}
	}

	return out
}

// describeElements converts elements to the nftables library's type.
func describeElements(elements []element) (out []nftables.SetElement) {
	for _, e := range elements {
		one := nftables.SetElement{Key: e.key, Val: e.val, IntervalEnd: e.end}
		if e.to != "" {
			one.VerdictData = &expr.Verdict{Kind: e.kind, Chain: e.to}
		}

		out = append(out, one)
	}

	return out
}

// write adds the contents of r to the new table t. Chains are added first, because set elements and rules jump to them.
func (r ruleset) write(conn *nftconn.Conn, t *nftables.Table) error {
	chains := map[string]*nftables.Chain{}
	policy := nftables.ChainPolicyAccept
	for _, c := range r.chains {
		made := &nftables.Chain{Name: c.name, Table: t}
		if c.typ != "" {
			made.Type, made.Hooknum, made.Priority, made.Policy = c.typ, c.hook, new(c.priority), &policy
		}
		chains[c.name] = conn.AddChain(made)
	}
	ids := map[string]uint32{}
	for _, s := range r.sets {
		made, err := s.describe(t)
		if err != nil {
			return fmt.Errorf("set %s: %w", s.name, err)
		}
		if err := conn.AddSet(made, describeElements(s.elements)); err != nil {
			return fmt.Errorf("set %s: %w", s.name, err)
		}
		ids[s.name] = made.ID
	}
	for _, c := range r.chains {
		for _, rule := range c.rules {
			for _, l := range rule.lookups() {
				l.SetID = ids[l.SetName]
			}
			var exprs []expr.Any
			for _, s := range rule.statements {
				exprs = append(exprs, s.exprs...)
			}
			conn.AddRule(&nftables.Rule{Table: t, Chain: chains[c.name], Exprs: exprs,
				UserData: userdata.AppendString(nil, userdata.TypeComment, rule.comment())})
		}
	}
	return nil
}

// describe converts s to the nftables library's type.
func (s ruleSet) describe(t *nftables.Table) (*nftables.Set, error) {
	made := &nftables.Set{Table: t, Name: s.name, Interval: s.interval, KeyByteOrder: binaryutil.BigEndian}
	if s.native {
		made.KeyByteOrder = binaryutil.NativeEndian
	}
	var err error
	if made.KeyType, err = typeOf(s.key); err != nil {
		return nil, err
	}
	made.Concatenation = len(s.key) > 1
	if s.data != nil {
		made.IsMap = true
		made.DataType, err = typeOf(s.data)
	}
	return made, err
}

func typeOf(types []nftables.SetDatatype) (nftables.SetDatatype, error) {
	if len(types) == 1 {
		return types[0], nil
	}
	return nftables.ConcatSetType(types...)
}
