package everywhere

import (
	"cmp"
	"fmt"
	"maps"
	"slices"
	"strings"
	"time"

	"github.com/isthmus-net/isthmus/internal/cluster"
	"github.com/isthmus-net/isthmus/internal/problem"
	"github.com/isthmus-net/isthmus/internal/vip"
)

// No file records the options that updates have set, and docker network rm removes them together with the network. Each
// host therefore remembers them by the network's name, and reports if a new network of that name is less protected.

// reminderTime is how long a host remembers a removed network without updates.
const reminderTime = 24 * time.Hour

// History is what this host knows about the latest shared network of one name.
type History struct {
	Shared cluster.Shared `json:"shared"`
	Epoch  string         `json:"era"`

	// Updates contains the values that updates have set in this network or its predecessors, or "" for an unset option.
	Updates map[string]string `json:"updates,omitempty"`

	IsRemoved bool      `json:"removed,omitempty"`
	RemovedAt time.Time `json:"removedAt,omitzero"` // the latest removal, which may be that of a predecessor
	RemovedOn string    `json:"removedOn,omitempty"`
}

// Removal describes the latest removal.
func (h History) Removal() string {
	where := "on " + h.RemovedOn
	if h.RemovedOn == "" {
		where = "while this host was out of contact"
	}

	return fmt.Sprintf("removed %s (%s)", where, h.RemovedAt.Format("Jan 2 15:04 MST"))
}

// followHistory updates the histories from the cluster state, and returns those whose network has just been removed.
func followHistory(all map[string]History, state *cluster.State, removedBy func(string) cluster.HostID, now time.Time) (removed []History) {
	current := map[string]cluster.Network{}
	for _, n := range state.Shared() {
		current[n.Shared.Name] = n
	}

	for name, h := range all {
		n, exists := current[name]

		switch {
		case h.IsRemoved && len(h.Updates) == 0 && now.Sub(h.RemovedAt) > reminderTime:
			delete(all, name)
		case h.IsRemoved, exists && n.Shared.ID == h.Shared.ID && h.Epoch == epochOf(state):
		case h.Epoch != epochOf(state): // The driver protects the options that a rebuilt cluster state lacks.
			delete(all, name)
		default:
			all[name] = h.removed(state, removedBy(h.Shared.ID), now)
			removed = append(removed, all[name])
		}
	}

	for name, n := range current {
		all[name] = all[name].with(n, epochOf(state))
	}

	return removed
}

func (h History) removed(state *cluster.State, by cluster.HostID, now time.Time) History {
	h.IsRemoved = true
	h.RemovedAt = now
	h.RemovedOn = ""

	if by != "" {
		h.RemovedOn = state.HostName(by)
	}
	if h.Shared.Labels[cluster.ComposeProject] != "" { // The Compose file has replaced the updates.
		h.Updates = nil
	}

	return h
}

// with returns the history after the cluster state has shown n.
func (h History) with(n cluster.Network, epoch string) History {
	// An update does not record which service addresses it has named, so it confirms all of them.
	isService := func(key, _ string) bool { return strings.HasPrefix(key, vip.KeyPrefix) }
	hasOtherPools := !slices.Equal(h.Shared.Pools(), n.Pools)

	updates := map[string]string{}
	maps.Copy(updates, h.Updates)

	if n.Shared.Revision != 0 || hasOtherPools {
		maps.DeleteFunc(updates, isService)
	}

	for key, value := range n.Shared.Options {
		if n.Shared.Revision != 0 && isService(key, value) {
			updates[key] = value
		}
	}

	for key := range n.Shared.NamedAt {
		updates[key] = n.Shared.Options[key]
	}

	h.Shared = *n.Shared
	h.Shared.Template = WithEncryption(n.Shared.Template, n.Def)
	h.Epoch = epoch
	h.Updates = updates
	h.IsRemoved = false

	return h
}

// WithEncryption adds the encryption that a network has got by default or from another host.
func WithEncryption(t cluster.Template, def cluster.Definition) cluster.Template {
	if _, hasAlias := t.Options["encrypted"]; hasAlias || cmp.Or(def.Encrypt, "off") == "off" {
		return t
	}

	options := map[string]string{}
	maps.Copy(options, t.Options)
	options["encrypt"] = def.Encrypt
	t.Options = options

	return t
}

// Histories returns the current and the removed shared networks, sorted by name.
func (l *Loop) Histories() []History {
	l.mu.Lock()
	defer l.mu.Unlock()

	return slices.SortedFunc(maps.Values(l.state.History), func(a, b History) int { return strings.Compare(a.Shared.Name, b.Shared.Name) })
}

// LostOptions describes what a network lacks of the updates of its predecessors. The arguments are for isthmus networks update.
type LostOptions struct {
	Restore  string // the arguments that set the earlier values; empty if nothing is lost
	Confirm  string // the arguments that name the current values
	IsWeaker bool   // encryption or isolation is lost
}

func (l *Loop) lostOptions(n cluster.Network) (History, LostOptions) {
	l.mu.Lock()
	h := l.state.History[n.Shared.Name]
	l.mu.Unlock()

	if h.RemovedAt.IsZero() || len(h.Updates) == 0 {
		return h, LostOptions{}
	}

	h = h.with(n, h.Epoch) // The history may be older than the cluster state.

	return h, l.CompareOptions(n, h.Updates)
}

// Confirms reports whether an update settles options that a network has lost, even if it changes nothing.
func (l *Loop) Confirms(current, proposed cluster.Network) bool {
	_, before := l.lostOptions(current)
	_, after := l.lostOptions(proposed)

	return before != after
}

// reportLost returns problems for the networks that are weaker than their predecessors.
func (l *Loop) reportLost() (problems []problem.Problem) {
	for _, n := range l.Ledger.State().Shared() {
		h, lost := l.lostOptions(n)
		if !lost.IsWeaker || !n.IsUpdatable() {
			continue
		}

		problems = append(problems, problem.New(problem.OptionsLost, problem.Facts{Subject: n.Shared.Name, Seen: lost.Restore, Words: problem.Words{
			"removal": h.Removal(),
			"restore": problem.Shell(strings.Trim(problem.UpdateCommand(n, lost.Restore), "`")),
			"confirm": problem.UpdateCommand(n, lost.Confirm),
		}}))
	}

	return problems
}
