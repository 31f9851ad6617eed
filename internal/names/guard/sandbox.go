package guard

import (
	"encoding/binary"
	"errors"
	"reflect"
	"slices"

	"github.com/google/nftables"

	"github.com/isthmus-net/isthmus/internal/nftconn"
	"github.com/isthmus-net/isthmus/internal/nftconn/ruleset"
)

// Sandbox keeps the table of one container. It is not safe for concurrent use.
type Sandbox struct {
	box     nftconn.Sandbox
	written *Rules
	isKnown bool // written is valid, so the table is not that of an earlier process
}

// NewSandbox returns a Sandbox; see sandbox.Open.
func NewSandbox(path, dir string) *Sandbox {
	return &Sandbox{box: nftconn.Sandbox{Path: path, Dir: dir}}
}

// Equal reports whether two tables have the same content.
func (r *Rules) Equal(other *Rules) bool {
	if r == nil || other == nil || r == other {
		return r == other
	}

	return slices.Equal(r.denied, other.denied) && slices.Equal(r.allowed, other.allowed) && reflect.DeepEqual(r.chains, other.chains)
}

// Write makes the table equal to want. It does not enter the sandbox if it has already written the same pointer, unless verify
// requests a comparison with the kernel.
func (s *Sandbox) Write(want *Rules, verify bool) error {
	if needsNoCheck := !verify || want == nil; s.isKnown && want == s.written && needsNoCheck {
		return nil
	}

	err := s.box.Update(verify, func(c *nftconn.Conn, untouched bool) error {
		switch {
		case want == nil && len(c.Chains(table)) == 0:
			return nil
		case want == nil:
			c.RemoveTable(table)
			return c.Flush()
		case s.written != nil && (untouched || c.Has(table, s.written.outline())):
			return update(c, s.written, want)
		}

		return replace(c, want)
	})

	s.written, s.isKnown = want, err == nil
	if err != nil {
		s.written = nil
	}

	return err
}

// outline returns the table without its elements.
func (r *Rules) outline() ruleset.Ruleset {
	return ruleset.Ruleset{Chains: r.chains, Sets: []ruleset.Set{{Set: *set(deniedSet)}, {Set: *set(allowedSet)}, {Set: *set(suspendedSet)}}}
}

func set(name string) *nftables.Set { return &nftables.Set{Table: table, Name: name} }

// replace writes the whole content, whether or not the table exists.
func replace(c *nftconn.Conn, want *Rules) error {
	if err := c.CreateHashSets(table, deniedSet, allowedSet); err != nil {
		return err
	}

	suspended := &nftables.Set{Table: table, Name: suspendedSet, KeyType: nftables.TypeIPAddr, Dynamic: true, Size: 1}
	if err := c.AddSet(suspended, nil); err != nil {
		return err
	}

	for _, name := range []string{deniedSet, allowedSet, suspendedSet} {
		c.FlushSet(set(name))
	}

	for _, chain := range want.chains {
		chain.Table = table
		c.AddChain(&chain.Chain)
	}

	return update(c, &Rules{}, want)
}

// update writes the difference in one transaction.
func update(c *nftconn.Conn, have, want *Rules) error {
	if have.Equal(want) {
		return nil
	}

	change := func(name string, have, want hashes) error {
		return errors.Join(c.SetDeleteElements(set(name), have.without(want)), c.SetAddElements(set(name), want.without(have)))
	}
	if err := errors.Join(change(deniedSet, have.denied, want.denied), change(allowedSet, have.allowed, want.allowed)); err != nil {
		return err
	}

	if !reflect.DeepEqual(have.chains, want.chains) {
		if err := c.Refill(table, want.chains); err != nil {
			return err
		}
	}

	return c.Flush()
}

// Denied returns a function that reports whether the table in the kernel lists a name as denied. A missing table lists no names.
func (s *Sandbox) Denied() func(name string) bool {
	var denied hashes

	_ = s.box.Enter(func(c *nftconn.Conn) error {
		elements, err := c.Elements(table, deniedSet)
		for _, e := range elements {
			if len(e.Key) == 4 {
				denied = append(denied, binary.NativeEndian.Uint32(e.Key))
			}
		}

		return err
	})

	slices.Sort(denied)

	return func(name string) bool {
		hash, _ := hashOf(name)
		return denied.contains(hash)
	}
}
