package membership

import (
	"errors"
	"fmt"
	"slices"
	"strings"

	"github.com/isthmus-net/isthmus/internal/cluster"
	"github.com/isthmus-net/isthmus/plugin/report"
)

// findHost looks up the host to remove by name or ID. A removed host makes a name ambiguous only if removing it again would
// change something, so that a name can be reused.
func findHost(state *cluster.State, members []cluster.Member, what string, dead bool) (cluster.Host, error) {
	if what == "" {
		return cluster.Host{}, errors.New("specify a host by name or ID")
	}

	named := append(state.HostsByCurrentName(what, members), formerIdentities(state, what)...)
	if len(named) == 0 {
		return cluster.Host{}, unknownHost(state, members, what)
	}

	found := slices.DeleteFunc(slices.Clone(named), func(h cluster.Host) bool { return !isRemovable(state, h, dead) })
	if len(found) == 0 {
		return named[0], nil
	}
	if len(found) == 1 {
		return found[0], nil
	}

	var texts []string
	for _, h := range found {
		texts = append(texts, describeHost(h, members))
	}

	slices.Sort(texts)

	return cluster.Host{}, fmt.Errorf("%s is ambiguous: it matches %s; specify the host ID", what, strings.Join(texts, " and "))
}

// isRemovable reports whether removing a host changes the cluster state.
func isRemovable(state *cluster.State, h cluster.Host, dead bool) bool {
	if !h.Tombstone {
		return true
	}

	blocksAddresses := h.MissedRebuild || len(slices.Collect(state.Leases.OfHost(h.ID))) > 0

	return dead && blocksAddresses
}

// formerIdentities returns the hosts that had a name until a new installation took it over.
func formerIdentities(state *cluster.State, name string) (out []cluster.Host) {
	for _, h := range state.Hosts {
		if h.Replaced != "" && strings.HasPrefix(h.Name, name+"-"+h.ID.Short()) {
			out = append(out, h)
		}
	}

	return out
}

// unknownHost returns the error for a name or ID that the cluster state does not contain.
func unknownHost(state *cluster.State, members []cluster.Member, what string) error {
	for _, m := range members {
		if m.State == cluster.Left && slices.Contains([]string{m.Info.Name, string(m.ID), m.ID.Short()}, what) {
			return fmt.Errorf("%s has already left the cluster, so there is nothing to remove; `isthmus members` lists it for reference", what)
		}
	}

	var names []string
	for _, h := range state.Hosts {
		if !h.Tombstone && h.Replaced == "" {
			names = append(names, h.Name)
		}
	}

	slices.Sort(names)

	return fmt.Errorf("unknown host %s; the cluster has these hosts: %s", what, strings.Join(names, ", "))
}

// memberOf returns what gossip knows about a host. The state is empty if gossip does not know the host.
func memberOf(h cluster.Host, members []cluster.Member) cluster.Member {
	if i := slices.IndexFunc(members, func(m cluster.Member) bool { return m.ID == h.ID }); i >= 0 {
		return members[i]
	}

	return cluster.Member{Address: h.Address}
}

// describeHost returns the ID of a host, with the facts that distinguish it from another host of the same name.
func describeHost(h cluster.Host, members []cluster.Member) string {
	m := memberOf(h, members)

	facts := []string{h.Name}
	if m.Address.IsValid() {
		facts = append(facts, m.Address.Addr().String())
	}

	switch {
	case h.Tombstone:
		facts = append(facts, "removed")
	case h.Replaced != "":
		facts = append(facts, "replaced by "+h.Replaced.Short())
	case !m.Since.IsZero():
		facts = append(facts, fmt.Sprintf("%s since %s", m.State, report.TimeText(m.Since)))
	case m.State != "":
		facts = append(facts, string(m.State))
	}

	return fmt.Sprintf("%s (%s)", h.ID, strings.Join(facts, ", "))
}
