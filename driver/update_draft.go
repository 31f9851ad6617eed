package driver

import (
	"cmp"
	"fmt"
	"maps"
	"net/netip"
	"slices"
	"strings"

	"github.com/isthmus-net/isthmus/driver/intent"
	"github.com/isthmus-net/isthmus/driver/plan"
	"github.com/isthmus-net/isthmus/internal/cluster"
	"github.com/isthmus-net/isthmus/internal/vip"
)

// OptionChange is the old and the new value of an option. An empty value means that the option is not set.
type OptionChange struct {
	Option string `json:"option"`
	Old    string `json:"old"`
	New    string `json:"new"`
}

// Draft is an update of a shared network that no host has checked yet.
type Draft struct {
	Command    cluster.UpdateShared
	Changes    []OptionChange
	Unused     []netip.Addr // the service addresses that the network loses
	Disruptive []string     // the options whose change can interrupt connections

	ChoosesPlaintext bool // the user confirms that the network stays unencrypted, which is not among the changes
	KeepsPlaintext   bool // the network was created with encrypt=off, which only counts after an update if that names it
}

// UpdatableKeys lists the options that an update can change, for use in messages.
func UpdatableKeys() string { return intent.UpdatableKeys() }

// Draft applies the user's edits to the options of a shared network. set contains texts of the form KEY=VALUE.
func (u *Updates) Draft(n cluster.Network, set, unset []string) (Draft, error) {
	before, err := intent.FromShared(n)
	if err != nil {
		return Draft{}, err
	}

	options := before.TemplateOptions(n.Shared.Options)

	named, err := editOptions(options, set, unset)
	if err != nil {
		return Draft{}, err
	}

	after := before
	if after.Options, err = intent.ParseOptions(options, ""); err != nil {
		return Draft{}, err
	}

	input := u.checks.planInput()
	if slices.Contains(named, "encrypt") && !after.Options.HasFallback() && u.checks.encryptionReason(after, input) != "" {
		after.Options.Encrypt = intent.EncryptWireGuard // The option returns to its default.
	}

	after.Def = intent.Complete(plan.ModeOf(n.Def.Mode).Define(after, input), n.Def)
	staysOff := after.Options.Encrypt == intent.EncryptOff && !intent.Encrypted(n.Def)

	draft := Draft{
		Changes:    DiffOptions(before.Updatable(), after.Updatable()),
		Unused:     servicesOnlyIn(before, after),
		Disruptive: before.DisruptedBy(after),

		ChoosesPlaintext: staysOff && before.IsPlaintextByDefault(),
		KeepsPlaintext:   staysOff && n.Shared.Revision == 0 && !slices.Contains(named, "encrypt"),

		Command: cluster.UpdateShared{
			Network:  n.ID,
			ID:       n.Shared.ID,
			Revision: n.Shared.Revision,
			Options:  after.TemplateOptions(options),
			Def:      after.Def,
			Named:    slices.DeleteFunc(named, func(key string) bool { return strings.HasPrefix(key, vip.KeyPrefix) }),
		},
	}

	for _, a := range servicesOnlyIn(after, before) {
		if n.Shared.HasAuxiliary(a) {
			return Draft{}, fmt.Errorf("service address %s is an --aux-address of the network; choose another address", a)
		}

		pool, _ := after.PoolOf(a) // The hosts refuse an address outside the subnets.
		draft.Command.Services = append(draft.Command.Services, cluster.Reserve{Pool: pool, Addr: a})
	}

	return draft, nil
}

// editOptions changes options in place, and returns the options that the edits name.
func editOptions(options map[string]string, set, unset []string) (named []string, err error) {
	for i, edit := range slices.Concat(set, unset) {
		key, value, hasValue := strings.Cut(edit, "=")
		key = strings.ToLower(strings.TrimSpace(key))
		isSet := i < len(set)

		option, err := intent.UpdatableKey(key)
		switch {
		case err != nil:
			return nil, err
		case slices.Contains(named, option):
			return nil, fmt.Errorf("option %s is specified twice; specify each option once", option)
		case isSet && strings.TrimSpace(value) == "" && key != "encrypted":
			return nil, fmt.Errorf("option %s has no value; specify %[1]s=VALUE, or remove the option with --unset %[1]s", key)
		case !isSet && hasValue:
			return nil, fmt.Errorf("--unset removes a whole option and takes no value; specify --unset %s", key)
		}

		named = append(named, option)
		maps.DeleteFunc(options, func(existing, _ string) bool {
			same, _ := intent.UpdatableKey(existing)
			return same == option
		})

		if isSet {
			options[key] = value
		}
	}

	return named, nil
}

// DiffOptions compares two values of NetworkStatus.Options. The result is sorted by option.
func DiffOptions(before, after map[string]string) []OptionChange {
	all := map[string]string{}
	maps.Copy(all, before)
	maps.Copy(all, after)

	changes := []OptionChange{}
	for _, key := range slices.Sorted(maps.Keys(all)) {
		if standard := intent.DefaultOf(key); before[key] != after[key] {
			changes = append(changes, OptionChange{key, cmp.Or(before[key], standard), cmp.Or(after[key], standard)})
		}
	}

	return changes
}

// servicesOnlyIn returns the service addresses of n that other lacks.
func servicesOnlyIn(n, other intent.Network) []netip.Addr {
	common := other.Options.Services.Addrs()

	return slices.DeleteFunc(n.Options.Services.Addrs(), func(a netip.Addr) bool { return slices.Contains(common, a) })
}

// MissingUpdates returns the changes by which a shared network differs from the values that updates have given an earlier
// network, and whether it therefore lacks encryption or isolation.
func MissingUpdates(n cluster.Network, updates map[string]string) (changes []OptionChange, isWeaker bool) {
	now, err := intent.FromShared(n)
	if err != nil {
		return nil, false
	}

	options := now.TemplateOptions(n.Shared.Options)
	maps.Copy(options, updates)
	maps.DeleteFunc(options, func(key, value string) bool { return value == "" && key != "encrypted" })

	earlier := now
	earlier.Options, err = intent.ParseOptions(options, "")
	if err != nil { // The network has another mode, in which no update can restore the values.
		return DiffOptions(updates, nil), false
	}

	earlier.Def.Encrypt = cmp.Or(earlier.Options.Encrypt, now.Def.Encrypt)
	earlier.Def.RouteTo = earlier.Options.RouteTo
	earlier.Def.MTU = earlier.Options.MTU
	earlier.Def.Fallback = earlier.Options.Fallback

	changes = DiffOptions(earlier.Updatable(), now.Updatable())
	changes = slices.DeleteFunc(changes, func(c OptionChange) bool { _, isUpdated := updates[c.Option]; return !isUpdated })

	isChanged := func(option string) bool {
		return slices.ContainsFunc(changes, func(c OptionChange) bool { return c.Option == option })
	}

	return changes, slices.ContainsFunc(earlier.WeakenedBy(now.Def, now.Options), isChanged)
}
