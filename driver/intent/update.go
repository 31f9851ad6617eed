package intent

import (
	"cmp"
	"fmt"
	"maps"
	"slices"
	"strings"

	"github.com/isthmus-net/isthmus/internal/cluster"
)

// UpdatableKeys lists the options that can change while containers run, for use in messages.
func UpdatableKeys() string {
	var keys []string
	for _, p := range OptionKeys {
		if p.isUpdatable() {
			keys = append(keys, p.String())
		}
	}

	slices.Sort(keys)
	last := len(keys) - 1

	return strings.Join(keys[:last], ", ") + " and " + keys[last]
}

// UpdatableKey returns the option that a key or one of its aliases sets, or an error if that option cannot be updated.
func UpdatableKey(key string) (string, error) {
	p, isKnown := optionOf(key)

	lacksName := p.isNamed() && key == p.Key
	if isKnown && p.isUpdatable() && !lacksName {
		return cmp.Or(p.aliasOf, key), nil
	}

	if nearest := nearestKey(key); nearest != "" && nearest != key {
		return "", fmt.Errorf("unknown option %q (did you mean %s?)", key, nearest)
	}

	return "", fmt.Errorf("option %q cannot be updated; only %s can change without recreating the network", key, UpdatableKeys())
}

// DefaultOf returns the default value of an option, or "" if the option is unset by default.
func DefaultOf(key string) string {
	p, _ := optionOf(key)

	return p.defaultValue()
}

// Updatable returns the updatable options that differ from their defaults, in canonical form. It includes the values
// that the network has inherited from the cluster or from the setting ENCRYPT.
func (n Network) Updatable() map[string]string {
	out := map[string]string{}

	for _, p := range allOptions {
		if p.isUpdatable() {
			maps.Copy(out, p.SettingsIn(n))
		}
	}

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

	if n.Kind() != LAN && !n.IsPlaintextByDefault() {
		out["encrypt"] = n.Def.Encrypt
	}

	return out
}

// WithUpdatable returns o with the updatable options of from.
func (o Options) WithUpdatable(from Options) Options {
	for _, p := range OptionKeys {
		if p.isUpdatable() {
			p.Update.Copy(&o, from)
		}
	}

	return o
}

// FromShared returns the part of a shared network that is the same on all hosts.
func FromShared(n cluster.Network) (Network, error) {
	options, err := ParseOptions(n.Shared.Options, "")
	options.Internal = n.Shared.Internal

	// Every update by release 0.9.0 or earlier has added encrypt=off to the options of an unencrypted network.
	if options.Encrypt == EncryptOff && n.Shared.Revision != 0 && n.Shared.NamedAt["encrypt"] == 0 {
		options.Encrypt = ""
	}

	return Network{Pools: n.Pools, Options: options, Cluster: n.ID, Def: n.Def, Revision: n.Shared.Revision}, err
}

// NotUpdatableError says that an update changes options which this release cannot change in a running network.
type NotUpdatableError struct{ Options []string }

func (e NotUpdatableError) Error() string {
	return fmt.Sprintf("the update changes %s, which this release cannot change in a running network; upgrade isthmus on this host",
		cluster.FormatList(e.Options))
}

// fixedOptionsChangedIn returns the options that cannot be updated, but differ between a local copy and a shared network.
// Only a later release can send such an update. wanted is the result of FromShared.
func (n Network) fixedOptionsChangedIn(wanted Network, shared *cluster.Shared) (keys []string) {
	// Each host resolves attach=auto and parent.HOST itself. Any parent of the template counts, because hosts can be renamed.
	if wanted.Options.Attach == "" || wanted.Options.Attach == "auto" {
		wanted.Options.Attach = n.Options.Attach
	}
	if hasParent(shared.Options, cmp.Or(n.Options.MulticastParent, n.Options.Parent)) {
		wanted.Options.Parent = n.Options.Parent
		wanted.Options.MulticastParent = n.Options.MulticastParent
	}

	for _, p := range OptionKeys {
		if !p.isUpdatable() && !maps.Equal(p.SettingsIn(n), p.SettingsIn(wanted)) {
			keys = append(keys, p.String())
		}
	}

	// The options of Docker's bridge cannot be compared, because a stored network may run without them.
	for _, key := range slices.Sorted(maps.Keys(shared.NamedAt)) {
		if _, isKnown := optionOf(key); !isKnown && shared.NamedAt[key] > n.Revision {
			keys = append(keys, key)
		}
	}

	return keys
}

// hasParent reports whether the options select an interface as the parent on any host.
func hasParent(options map[string]string, name string) bool {
	for key, value := range options {
		if p, _ := optionOf(key); p.Key == "parent" && strings.TrimSpace(value) == name {
			return true
		}
	}

	return false
}

// UpdatedTo returns a local copy of a shared network with the cluster's options. lost lists the options that would become
// less secure although no user has changed them since the copy's revision, as happens after an older backup is restored.
func (n Network) UpdatedTo(shared cluster.Network) (next Network, lost []string, err error) {
	current, err := FromShared(shared)
	if err != nil {
		return n, nil, err
	}
	if fixed := n.fixedOptionsChangedIn(current, shared.Shared); len(fixed) > 0 {
		return n, nil, NotUpdatableError{fixed}
	}

	next = n
	next.Options = n.Options.WithUpdatable(current.Options)
	next.Def = current.Def
	next.Revision = current.Revision

	isRequested := func(option string) bool { return shared.Shared.NamedAt[option] > n.Revision }

	lost = slices.DeleteFunc(n.WeakenedBy(next.Def, next.Options), isRequested)

	// A container may have received a service address of an earlier revision, and its clients would reach the service instead.
	if next.Revision < n.Revision {
		lost = append(lost, serviceOption.keysWhere(change.removesServiceAddr, next, n)...)
	}

	return next, lost, nil
}

// DisruptedBy returns the options whose change to those of next can interrupt the connections of running containers.
func (n Network) DisruptedBy(next Network) (options []string) {
	for _, p := range OptionKeys {
		if p.isUpdatable() {
			options = append(options, p.keysWhere(p.Update.Disrupts, n, next)...)
		}
	}

	slices.Sort(options)

	return options
}

// Update replaces a network, and gives its endpoints the new default lists.
func (in *Intent) Update(next Network) {
	hasNewDefaults := in.Networks[next.ID].Options.Allow != next.Options.Allow

	for id, e := range in.Endpoints {
		if hasNewDefaults && e.Network == next.ID {
			in.Endpoints[id] = in.withDefaults(e, next.Options.Allow)
		}
	}

	in.Networks[next.ID] = next
}
