package intent

import (
	"fmt"
	"maps"
	"slices"
	"strconv"
	"strings"

	"github.com/isthmus-net/isthmus/internal/cluster"
	"github.com/isthmus-net/isthmus/internal/policy"
	"github.com/isthmus-net/isthmus/internal/vip"
)

// updatableKeys lists the options other than vip.NAME that can change while containers run.
var updatableKeys = []string{"allow_from", "allow_to", "encrypt", "fallback", "fast", "mtu", "nat", "route_to"}

// UpdatableKey returns the option that a key or one of its aliases sets, or an error if that option cannot be updated.
func UpdatableKey(key string) (string, error) {
	switch {
	case key == dockerMTU:
		return "mtu", nil
	case key == "encrypted":
		return "encrypt", nil
	case strings.HasPrefix(key, vip.KeyPrefix), slices.Contains(updatableKeys, key):
		return key, nil
	}

	if nearest := nearestKey(key); nearest != "" && nearest != key {
		return "", fmt.Errorf("unknown option %q (did you mean %s?)", key, nearest)
	}

	return "", fmt.Errorf("option %q cannot be updated; only %s and vip.NAME can change without recreating the network", key, strings.Join(updatableKeys, ", "))
}

// DefaultOf returns the default value of an option, or "" if the option is unset by default.
func DefaultOf(key string) string {
	for _, o := range OptionKeys {
		if o.Key == key && len(o.Values) > 0 {
			return o.Values[0]
		}
	}

	return ""
}

// Updatable returns the updatable options that differ from their defaults, in canonical form. It includes the values
// that the network has inherited from the cluster or from the setting ENCRYPT.
func (n Network) Updatable() map[string]string {
	out := map[string]string{
		"allow_from": string(n.Options.Allow.From),
		"allow_to":   string(n.Options.Allow.To),
		"encrypt":    n.Def.Encrypt,
		"nat":        OnOff(!n.Options.NoNAT),
		"route_to":   n.Def.RouteTo,
	}

	if n.Options.NoFast {
		out["fast"] = "off"
	}
	if !Encrypted(n.Def) || n.Options.Fallback != "" { // Encryption implies fallback=none.
		out["fallback"] = n.Def.Fallback
	}

	if n.Options.UnderlayMTU != 0 {
		out[dockerMTU] = strconv.Itoa(n.Options.UnderlayMTU)
	} else if n.Def.MTU != 0 {
		out["mtu"] = strconv.Itoa(n.Def.MTU)
	}

	for service := range strings.FieldsSeq(string(n.Options.Services)) {
		name, addrs, _ := strings.Cut(service, "=")
		out[vip.KeyPrefix+name] = addrs
	}

	maps.DeleteFunc(out, func(key, value string) bool { return value == "" || value == DefaultOf(key) })

	return out
}

// TemplateOptions returns the options of a template with the current values of the updatable options.
func (n Network) TemplateOptions(template map[string]string) map[string]string {
	out := n.Updatable()

	for key, value := range template {
		if _, err := UpdatableKey(key); err != nil {
			out[key] = value
		}
	}

	if n.Kind() != LAN { // An explicit value takes precedence over the setting ENCRYPT.
		out["encrypt"] = n.Def.Encrypt
	}

	return out
}

// WithUpdatable returns o with the updatable options of from.
func (o Options) WithUpdatable(from Options) Options {
	o.Allow = from.Allow
	o.Encrypt = from.Encrypt
	o.Fallback = from.Fallback
	o.MTU = from.MTU
	o.NoFast = from.NoFast
	o.NoNAT = from.NoNAT
	o.RouteTo = from.RouteTo
	o.Services = from.Services
	o.UnderlayMTU = from.UnderlayMTU

	return o
}

// FromShared returns the part of a shared network that is the same on all hosts.
func FromShared(n cluster.Network) (Network, error) {
	options, err := ParseOptions(n.Shared.Options, "")
	options.Internal = n.Shared.Internal

	return Network{Pools: n.Pools, Options: options, Cluster: n.ID, Def: n.Def, Revision: n.Shared.Revision}, err
}

// UpdatedTo returns a local copy of a shared network with the cluster's options. lost lists the options that would become
// less secure although no user has changed them since the copy's revision, as happens after an older backup is restored.
func (n Network) UpdatedTo(shared cluster.Network) (next Network, lost []string, err error) {
	current, err := FromShared(shared)
	if err != nil {
		return n, nil, err
	}

	next = n
	next.Options = n.Options.WithUpdatable(current.Options)
	next.Def = current.Def
	next.Revision = current.Revision

	isRequested := func(option string) bool { return shared.Shared.NamedAt[option] > n.Revision }

	lost = slices.DeleteFunc(n.WeakenedBy(next.Def, next.Options), isRequested)

	// A container may have received a service address of an earlier revision, and its clients would reach the service instead.
	if next.Revision < n.Revision {
		lost = append(lost, next.servicesLostIn(n)...)
	}

	return next, lost, nil
}

// servicesLostIn returns the options vip.NAME of n that have an address which other lacks.
func (n Network) servicesLostIn(other Network) (options []string) {
	kept := other.Options.Services.Addrs()

	for _, s := range n.Options.Services.Services() {
		if !isSubset(s.Addrs, kept) {
			options = append(options, vip.KeyPrefix+s.Name)
		}
	}

	return options
}

// DisruptedBy returns the options whose change to those of next can interrupt the connections of running containers.
func (n Network) DisruptedBy(next Network) []string {
	options := n.servicesLostIn(next)

	for option, disrupts := range map[string]bool{
		"allow_from": mayAllowMore(n.Options.Allow.From, next.Options.Allow.From),
		"allow_to":   mayAllowMore(n.Options.Allow.To, next.Options.Allow.To),
		"encrypt":    Encrypted(n.Def) != Encrypted(next.Def),
		"nat":        n.Options.NoNAT != next.Options.NoNAT,
		"route_to":   !isSubset(SplitPrefixes(n.Def.RouteTo), SplitPrefixes(next.Def.RouteTo)),
	} {
		if disrupts {
			options = append(options, option)
		}
	}

	slices.Sort(options)

	return options
}

// Update replaces a network, and gives its endpoints the new default lists.
func (in *Intent) Update(next Network) {
	before := in.Networks[next.ID].Options.Allow
	in.Networks[next.ID] = next

	if before == next.Options.Allow {
		return
	}

	for id, e := range in.Endpoints {
		if e.Network != next.ID {
			continue
		}

		if !e.Assumed { // Release 0.5.0 did not store Own.
			e.Own = e.Own.Or(e.Allow.Without(before))
		}

		e.HadLists = e.HadLists || !e.Allow.IsZero()
		e.Allow = in.overridingLists(e, before).Or(next.Options.Allow)
		in.Endpoints[id] = e
	}
}

// overridingLists returns the lists of an endpoint that take precedence over the defaults of its network.
func (in *Intent) overridingLists(e Endpoint, defaults policy.Lists) policy.Lists {
	// An assumed list cannot be distinguished from an equal default, so both stay closed until Identify has run.
	if e.Assumed && e.NetworkName == "" {
		return e.Allow.Closed()
	}

	saved, _ := in.RestoredLists(e)

	return e.Own.Or(saved.Lists).Or(e.Allow.Without(defaults))
}
