package intent

import (
	"cmp"
	"maps"
	"slices"
	"strings"
)

// option declares one -o option. All lists of options are derived from these declarations, except that
// cluster.UpdateShared.ApplyTo and cluster.Definition.Differences stay explicit, because the Raft log depends on them.
type option struct {
	Key     string
	suffix  string   // placeholder for what may follow the key and a dot, as in parent.HOST
	aliasOf string   // the option of isthmus that one of Docker's own keys sets
	modes   []string // modes that support the option; nil means all
	Values  []string // valid values, default first; nil leaves validation to Set
	onAlias string   // value for which "on" is an alias
	implied string   // value used if the key has none; empty means a value is required

	// Get returns the canonical form of the value that Set has parsed, or "" if the option is not set.
	Set func(o *Options, value string) error
	Get func(Network) string

	// These functions replace Set and Get in an option that has a value for each name, such as vip.NAME.
	SetNamed func(o *Options, name, value string) error
	GetNamed func(Network) map[string]string

	// Each option must state these three properties. An alias has the properties of its option.
	Match   match
	Update  *update
	Weakens func(change) bool // whether the network could lose encryption or isolation, or reveal labels

	// Effective replaces Get for matchOnHost, if an option of Docker's bridge can have the same effect.
	Effective func(Network) string
	// NeedsOverlay reports whether the options have a value that a VXLAN with external VTEPs cannot provide.
	NeedsOverlay func(Options) bool
}

// match states where all Docker networks with the same pools must have the same value of an option.
type match uint8

const (
	matchNowhere   match = 1 << iota
	matchOnHost          // see Intent.Conflict
	matchInCluster       // the value is part of cluster.Definition
)

// update describes how an option changes while containers run.
type update struct {
	Copy     func(to *Options, from Options) // copies each field that the option or an alias sets
	Disrupts func(change) bool               // whether connections can be interrupted
}

// needsRecreation marks an option that cannot be updated.
var needsRecreation = &update{}

// optionOf returns the option or the alias that a key selects.
func optionOf(key string) (option, bool) {
	prefix, _, _ := strings.Cut(key, ".")

	for _, p := range allOptions {
		hasSuffix := p.suffix != "" && p.Key == prefix
		if p.Key == key || hasSuffix {
			return p, true
		}
	}

	return option{}, false
}

// String returns the key as the manual writes it.
func (p option) String() string {
	if p.isNamed() {
		return p.Key + "." + p.suffix
	}

	return p.Key
}

func (p option) isNamed() bool { return p.SetNamed != nil }

func (p option) appliesTo(mode string) bool { return p.modes == nil || slices.Contains(p.modes, mode) }

func (p option) isUpdatable() bool {
	if p.aliasOf != "" {
		p, _ = optionOf(p.aliasOf)
	}

	return p.Update != needsRecreation
}

// IsInDefinition reports whether all hosts must agree on the option.
func (p option) IsInDefinition() bool { return p.Match&matchInCluster != 0 }

func (p option) defaultValue() string {
	if len(p.Values) == 0 {
		return ""
	}

	return p.Values[0]
}

// effectiveIn returns the value that two networks on one host compare.
func (p option) effectiveIn(n Network) string {
	if p.Effective != nil {
		return p.Effective(n)
	}

	return cmp.Or(p.Get(n), p.defaultValue())
}

// SettingsIn returns the values of the option in a network by their keys. It omits a default value.
func (p option) SettingsIn(n Network) map[string]string {
	out := map[string]string{}

	switch {
	case p.isNamed():
		for name, value := range p.GetNamed(n) {
			out[p.Key+"."+name] = value
		}
	case p.Get != nil: // Most aliases have no value of their own.
		out[p.Key] = p.Get(n)
	}

	maps.DeleteFunc(out, func(_, value string) bool { return value == "" || value == p.defaultValue() })

	return out
}

// keysWhere returns the sorted keys of the option for which the change between two networks has an effect.
func (p option) keysWhere(hasEffect func(change) bool, before, after Network) (keys []string) {
	if !p.isNamed() {
		if hasEffect(change{before: before, after: after}) {
			return []string{p.Key}
		}

		return nil
	}

	names := map[string]string{}
	maps.Copy(names, p.GetNamed(before))
	maps.Copy(names, p.GetNamed(after))

	for _, name := range slices.Sorted(maps.Keys(names)) {
		if hasEffect(change{before, after, name}) {
			keys = append(keys, p.Key+"."+name)
		}
	}

	return keys
}
