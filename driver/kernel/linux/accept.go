package linux

import (
	"cmp"
	"errors"
	"fmt"
	"maps"
	"strings"

	"github.com/google/nftables"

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
		return fmt.Errorf("write accept rules into FORWARD: %w", err)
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
