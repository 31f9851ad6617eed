package intent

import (
	"fmt"
	"maps"
	"slices"
	"strings"
	"time"

	"github.com/isthmus-net/isthmus/internal/cluster"
)

// This file tracks the options of Docker that a network has, but that isthmus does not apply. Releases up to 0.7.0 ignore
// the options of Docker's bridge. Applications may depend on that, so their networks stay exempt, even if they are recreated.

// Gap is an option that should restrict access, but does not.
type Gap struct {
	Key   string `json:"key"`
	Value string `json:"value"`
	// IsSkipped means that a new network would apply the option. Otherwise, a new network would be refused.
	IsSkipped bool `json:"skipped,omitempty"`

	Lack       string `json:"-"`
	Equivalent string `json:"-"`
}

// String formats the option for messages.
func (g Gap) String() string { return fmt.Sprintf("%s=%q", g.Key, g.Value) }

// SameOption reports whether two gaps have the same key and value.
func (g Gap) SameOption(other Gap) bool { return g.Key == other.Key && g.Value == other.Value }

// WithUnapplied returns n with Docker's options among given, of which it applies none. Unless n is a LAN network, it
// inherits the restrictions among the defaults for new bridges, because a change of the driver would otherwise end them.
func (n Network) WithUnapplied(given, bridgeDefaults map[string]string) Network {
	n.HasKnownOptions = true
	n.Unapplied = map[string]string{}

	for key, value := range bridgeDefaults {
		if _, restricts := restrictingOptions[key]; restricts && KindOf(n.Options.Mode) != LAN {
			n.Unapplied[key] = value
		}
	}

	for key, value := range given {
		if strings.HasPrefix(key, DockerPrefix) {
			n.Unapplied[key] = value
		}
	}

	if len(n.Unapplied) == 0 {
		n.Unapplied = nil // as after decoding
	}

	return n.WithOrigins(given)
}

// WithOrigins returns n with the origin of each unapplied option. given contains the network's own options.
func (n Network) WithOrigins(given map[string]string) Network {
	n.IsInherited = nil

	for key := range n.Unapplied {
		if n.IsInherited == nil {
			n.IsInherited = map[string]bool{}
		}

		_, isGiven := given[key]
		n.IsInherited[key] = !isGiven
	}

	return n
}

// HasKnownOrigins reports whether WithOrigins has been applied.
func (n Network) HasKnownOrigins() bool { return len(n.Unapplied) == 0 || n.IsInherited != nil }

// Restricted returns n with all unapplied options that can be applied, except for those that are skipped in exempt.
func (n Network) Restricted(exempt []Gap) Network {
	n.Unapplied = maps.Clone(n.Unapplied)

	// In this order, enable_ip_masquerade precedes the options whose verdicts depend on NAT.
	for _, key := range slices.Sorted(maps.Keys(n.Unapplied)) {
		option := Gap{Key: key, Value: n.Unapplied[key]}
		isExempt := slices.ContainsFunc(exempt, func(g Gap) bool { return g.IsSkipped && g.SameOption(option) })

		if v := n.judge(key, option.Value); v.apply != nil && !isExempt {
			v.apply(&n.Restrictions)
			delete(n.Unapplied, key)
		}
	}

	return n
}

// Gaps returns the network's gaps, sorted by key.
func (n Network) Gaps() (out []Gap) {
	for _, key := range slices.Sorted(maps.Keys(n.Unapplied)) {
		if v := n.judge(key, n.Unapplied[key]); v.lack != "" {
			out = append(out, Gap{key, n.Unapplied[key], v.apply != nil, v.lack, v.equivalent})
		}
	}

	return out
}

// CurrentGaps returns the gaps without those whose default the operator has removed since the network was created.
func (n Network) CurrentGaps(d Daemon) []Gap {
	return slices.DeleteFunc(n.Gaps(), func(g Gap) bool {
		value, isDefault := d.BridgeDefaults[g.Key]
		isRemoved := !isDefault || value == restrictingOptions[g.Key].neutral

		return n.IsInherited[g.Key] && isRemoved
	})
}

// exemptGaps returns the gaps with which the network's containers may have run.
func (n Network) exemptGaps() []Gap {
	gaps := slices.DeleteFunc(n.Gaps(), func(g Gap) bool { return n.ChecksPorts && g.Key == BindingKey })
	if n.NeedsProxy() && !n.ClosesProxy {
		gaps = append(gaps, ProxyGap)
	}

	return gaps
}

// VoidOptions returns the sorted keys of the options that have no effect, and are no gaps.
func (n Network) VoidOptions() []string {
	keys := slices.Sorted(maps.Keys(n.Unapplied))

	return slices.DeleteFunc(keys, func(key string) bool { return !n.judge(key, n.Unapplied[key]).isVoid })
}

// CheckRestrictions returns an error if the restrictions of a network override or contradict its other options. isNamed
// reports whether the user has specified an option.
func (n Network) CheckRestrictions(isNamed func(option string) bool) error {
	r := n.Restrictions
	isClosed := r.IPv4.OnlyPublished || r.IPv6.OnlyPublished

	switch {
	case r.NoNAT && isNamed("nat") && !n.Options.NoNAT:
		return fmt.Errorf("option nat=on conflicts with %senable_ip_masquerade=false; create the network with true for the latter, or omit nat", bridgePrefix)
	case isClosed && isNamed("inbound") && !n.Options.OnlyPublished:
		return fmt.Errorf("option inbound=all conflicts with the value nat of %sgateway_mode_ipv4 or _ipv6; use nat-unprotected, or omit inbound", bridgePrefix)
	case isClosed && n.Options.Gateway == gatewayDistributed && !n.HasNAT():
		return fmt.Errorf("option nat=off conflicts with the value nat of %sgateway_mode_ipv4 or _ipv6; %s", bridgePrefix, symmetricModes)
	}

	return nil
}

// HasRestrictions reports whether a local network has a protection that releases up to 0.7.0 would ignore.
func (in *Intent) HasRestrictions() bool {
	return in.Any(func(n Network) bool { return n.Options.OnlyPublished || n.Restrictions != Restrictions{} })
}

// RemovedNetwork records the gaps of a network that this host has removed. A record without gaps proves that an option of
// the network's successor is new.
type RemovedNetwork struct {
	Pools []cluster.PoolKey `json:"pools"`
	Name  string            `json:"name"`
	At    time.Time         `json:"at"`
	Gaps  []Gap             `json:"gaps,omitempty"`
}

// Key returns the key in Intent.Removed. Several Compose projects may use the same pools with different options.
func (r RemovedNetwork) Key() string { return PoolText(r.Pools) + " " + r.Name }

// replaces reports whether r makes an older record with another key obsolete. A network has no name if it is removed before
// the engine has listed it.
func (r RemovedNetwork) replaces(older RemovedNetwork) bool {
	switch {
	case older.hasName(r.Name):
		return true
	case !slices.Equal(r.Pools, older.Pools):
		return false
	case r.Name == "" || older.Name == "":
		return true
	case len(older.Gaps) > 0 && older.isRecent(r.At):
		return false // The older network may return with other pools.
	}

	return slices.EqualFunc(r.Gaps, older.Gaps, Gap.SameOption)
}

// hasName reports whether the network is known to have had the name.
func (r RemovedNetwork) hasName(name string) bool { return name != "" && r.Name == name }

// isRecent reports whether the network existed on this host within the last day.
func (r RemovedNetwork) isRecent(now time.Time) bool { return now.Sub(r.At) < 24*time.Hour }

// isCurrent reports whether the network still exists in the cluster, or existed on this host within the last day.
func (r RemovedNetwork) isCurrent(state *cluster.State, now time.Time) bool {
	if r.isRecent(now) {
		return true
	}

	_, exists := state.NetworkOf(r.Pools)

	return exists
}

// NoteRemoval records the gaps of a network that is about to be removed, and drops obsolete records.
func (in *Intent) NoteRemoval(id string, state *cluster.State, now time.Time) {
	n := in.Networks[id]
	if !n.HasKnownOptions {
		return
	}

	removed := RemovedNetwork{n.Pools, n.Name, now, n.exemptGaps()}

	maps.DeleteFunc(in.Removed, func(_ string, r RemovedNetwork) bool {
		return removed.replaces(r) || !r.isCurrent(state, now)
	})

	in.Removed[removed.Key()] = removed
}

// Exemptions returns the gaps of the local networks that have or had the given pools. isKnown is false if this host does not
// know the options of any such network.
//
// Networks with automatic pools can exchange them when they are recreated, and Docker does not pass the name of a new
// network. Such a network therefore also gets the gaps of all recently removed ones that have not returned.
func (in *Intent) Exemptions(pools []cluster.PoolKey, isAutomatic func(cluster.PoolKey) bool, state *cluster.State, now time.Time) (exempt []Gap, isKnown bool) {
	for _, n := range in.Networks {
		if n.HasKnownOptions && slices.Equal(n.Pools, pools) {
			exempt = append(exempt, n.exemptGaps()...)
			isKnown = true
		}
	}

	for _, r := range in.Removed {
		hadPools := slices.Equal(r.Pools, pools) && r.isCurrent(state, now)
		isKnown = isKnown || hadPools

		if hasReturned := in.Any(func(n Network) bool { return r.hasName(n.Name) }); hasReturned {
			continue
		}

		mayGetPools := r.isRecent(now) && slices.ContainsFunc(r.Pools, isAutomatic) && slices.ContainsFunc(pools, isAutomatic)
		if hadPools || mayGetPools {
			exempt = append(exempt, r.Gaps...)
		}
	}

	return exempt, isKnown
}
