package nftconn

import (
	"bytes"
	"fmt"
	"maps"
	"slices"

	"github.com/google/nftables"
	"github.com/google/nftables/userdata"
	"github.com/mdlayher/netlink"
	"github.com/vishvananda/netlink/nl"
	"golang.org/x/sys/unix"

	"github.com/isthmus-net/isthmus/internal/nftconn/ruleset"
)

// Listing is what the kernel reports about a table. Of each rule, it contains only the comment.
type Listing struct {
	Table    *nftables.Table // nil if the table does not exist
	Chains   map[string]*nftables.Chain
	Comments map[string][]string              // by chain
	Elements map[string][]nftables.SetElement // by named set
}

// List reads a table. It reads the elements of only those sets that needsElements selects.
func (c *Conn) List(table *nftables.Table, needsElements func(set string) bool) (l Listing, err error) {
	tables, err := c.ListTablesOfFamily(table.Family)
	i := slices.IndexFunc(tables, func(t *nftables.Table) bool { return t.Name == table.Name })
	if i < 0 {
		return l, err
	}

	l = Listing{Table: tables[i], Chains: map[string]*nftables.Chain{}, Elements: map[string][]nftables.SetElement{}}

	chains, err := c.ListChainsOfTableFamily(table.Family)
	if err != nil {
		return l, fmt.Errorf("read chains: %w", err)
	}

	for _, chain := range chains {
		if chain.Table.Name == table.Name {
			l.Chains[chain.Name] = chain
		}
	}

	sets, err := c.GetSets(table)
	if err != nil {
		return l, fmt.Errorf("read sets: %w", err)
	}

	for _, s := range slices.DeleteFunc(sets, func(s *nftables.Set) bool { return s.Anonymous }) {
		l.Elements[s.Name] = nil

		if needsElements(s.Name) {
			if l.Elements[s.Name], err = c.Elements(table, s.Name); err != nil {
				return l, err
			}
		}
	}

	l.Comments, err = c.comments(table)

	return l, err
}

// comments reads the comments of all rules in one request. The library needs a request for each chain, and decodes each expression.
func (c *Conn) comments(table *nftables.Table) (map[string][]string, error) {
	name := nl.NewRtAttr(unix.NFTA_RULE_TABLE, nl.ZeroTerminated(table.Name)).Serialize()

	rules, err := c.socket.Execute(request(unix.NFT_MSG_GETRULE, table.Family, netlink.Dump, name))
	if err != nil {
		return nil, fmt.Errorf("read rules: %w", err)
	}

	out := map[string][]string{}
	for _, r := range rules {
		var chain, text string

		attributes, _ := nl.ParseRouteAttr(r.Data[nl.SizeofNfgenmsg:]) // An unreadable rule matches no desired one.
		for _, a := range attributes {
			switch a.Attr.Type {
			case unix.NFTA_RULE_CHAIN:
				chain = unix.ByteSliceToString(a.Value)
			case unix.NFTA_RULE_USERDATA:
				text, _ = userdata.GetString(a.Value, userdata.TypeComment)
			}
		}

		out[chain] = append(out[chain], text)
	}

	return out, nil
}

// Has reports whether the listing of a table matches want. A table that cannot be read counts as different.
func (c *Conn) Has(table *nftables.Table, want ruleset.Ruleset) bool {
	isFixed := func(name string) bool {
		return slices.ContainsFunc(want.Sets, func(s ruleset.Set) bool { return s.Name == name && s.Fixed })
	}
	l, err := c.List(table, isFixed)

	return err == nil && l.Matches(want)
}

// Matches reports whether the table is active, and contains exactly the given chains, rules and sets. Elements count only in
// fixed sets. Only a missing table matches an empty ruleset.
func (l Listing) Matches(want ruleset.Ruleset) bool {
	if l.Table == nil || want.IsEmpty() {
		return l.Table == nil && want.IsEmpty()
	}
	if l.Table.Flags != 0 || len(l.Chains) != len(want.Chains) || len(l.Elements) != len(want.Sets) {
		return false
	}

	isSame := func(text string, r ruleset.Rule) bool { return text == comment(l.Table.Family, r) }
	for _, w := range want.Chains {
		if chain := l.Chains[w.Name]; chain == nil || !SameHook(chain, &w.Chain) || !slices.EqualFunc(l.Comments[w.Name], w.Rules, isSame) {
			return false
		}
	}

	for _, s := range want.Sets {
		if have, exists := l.Elements[s.Name]; !exists || (s.Fixed && !maps.Equal(listed(s, have), listed(s, s.Elements))) {
			return false
		}
	}

	return true
}

// listed returns the elements of a set as far as a listing shows them. The library does not decode verdicts.
func listed(s ruleset.Set, elements []nftables.SetElement) map[element]bool {
	out := make(map[element]bool, len(elements))

	for _, e := range elements {
		if s.DataType == nftables.TypeVerdict {
			e.Val, e.VerdictData = nil, nil
		}

		isAddedByNft := e.IntervalEnd && len(bytes.TrimLeft(e.Key, "\x00")) == 0 // when it restores a saved ruleset
		if !isAddedByNft {
			out[elementOf(e)] = true
		}
	}

	return out
}

// SameHook reports whether a chain in the kernel is attached as desired, and accepts packets by default.
func SameHook(have, want *nftables.Chain) bool {
	if have.Hooknum == nil || want.Hooknum == nil {
		return have.Hooknum == want.Hooknum
	}

	return *have.Hooknum == *want.Hooknum && *have.Priority == *want.Priority && *have.Policy == nftables.ChainPolicyAccept
}
