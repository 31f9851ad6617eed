package intent

import (
	"slices"
	"strings"

	"github.com/isthmus-net/isthmus/internal/policy"
)

// change is the difference between two versions of a network. Its methods judge the change of one option.
type change struct {
	before, after Network
	name          string // the NAME in a key such as vip.NAME
}

// never is for an option of which no change has the effect in question.
func never(change) bool { return false }

// Modes, submodes and gateways have no order of strength, so every change of them counts as weakening. A change of the mode
// implies the other changes, which are therefore not reported with it.

func (c change) changesMode() bool { return c.before.Def.Mode != c.after.Def.Mode }

func (c change) changesSubmode(mode string) bool {
	return !c.changesMode() && c.before.Def.Mode == mode && c.before.Def.Submode != c.after.Def.Submode
}

func (c change) changesIPvlanFlag() bool {
	return !c.changesMode() && c.before.Def.Flag != c.after.Def.Flag
}

func (c change) changesGateway() bool {
	gainsGateway := c.before.Options.Gateway == "none" && c.after.Options.Gateway != "none"
	hasOtherGateway := c.before.Def.Gateway != c.after.Def.Gateway

	return !c.changesMode() && (gainsGateway || hasOtherGateway)
}

func (c change) endsEncryption() bool { return Encrypted(c.before.Def) && !Encrypted(c.after.Def) }

func (c change) changesEncryption() bool { return Encrypted(c.before.Def) != Encrypted(c.after.Def) }

func (c change) addsRoute() bool {
	return !isSubset(SplitPrefixes(c.after.Def.RouteTo), SplitPrefixes(c.before.Def.RouteTo))
}

func (c change) removesRoute() bool { return change{before: c.after, after: c.before}.addsRoute() }

// removesServiceAddr reports whether a service has an address that no service has afterward.
func (c change) removesServiceAddr() bool {
	kept := c.after.Options.Services.Addrs()

	for _, s := range c.before.Options.Services.Services() {
		if s.Name == c.name && !isSubset(s.Addrs, kept) {
			return true
		}
	}

	return false
}

// revealsLabels reports whether a reader can read labels that it could not read before.
func (c change) revealsLabels() bool {
	return !c.before.Options.Readers.PrefixesOf(c.name).Covers(c.after.Options.Readers.PrefixesOf(c.name))
}

func (c change) hidesLabels() bool { return change{c.after, c.before, c.name}.revealsLabels() }

func mayAllowMore(next, own policy.List) bool {
	if own == "" || next == policy.None {
		return false
	}

	return next == "" || !isSubset(next.Entries(), own.Entries())
}

// addsItem compares two comma-separated lists.
func addsItem(next, own string) bool {
	return next != "" && !isSubset(strings.Split(next, ","), strings.Split(own, ","))
}

func isSubset[T comparable](part, whole []T) bool {
	return !slices.ContainsFunc(part, func(item T) bool { return !slices.Contains(whole, item) })
}

func (c change) opensPorts() bool {
	return c.before.Options.closesPorts() && !c.after.Options.closesPorts()
}
