package intent

import (
	"maps"
	"slices"

	"github.com/isthmus-net/isthmus/internal/policy"
)

// When the definition of a network changes, Compose recreates the network and connects the existing containers to it
// without their driver options. The lists of each container are therefore saved, and apply again if the container returns
// to a new network of the same name without any list.
//
// Docker reveals the container of an endpoint only after its start. Until then, the endpoint has the lists from AssumeLists.

// SavedLists are the lists that a container has requested in a network.
type SavedLists struct {
	Container   string       `json:"container"` // Docker container ID
	NetworkName string       `json:"networkName"`
	Lists       policy.Lists `json:"lists"`
	Lost        bool         `json:"lost,omitempty"` // Docker no longer has the lists

	// These fields describe the container's most recent endpoint.
	Name    string `json:"name"`
	Network string `json:"network"` // Docker network ID
	Sandbox string `json:"sandbox"`
}

// Key returns the key of the lists in Intent.Saved.
func (s SavedLists) Key() string { return s.Container + " " + s.NetworkName }

// Attachment says that a container, running or stopped, is configured to use a network. See engine.Attachment.
type Attachment struct {
	Container, Name      string
	Network, NetworkName string
	Endpoint             string
}

func (a Attachment) key() string {
	return SavedLists{Container: a.Container, NetworkName: a.NetworkName}.Key()
}

// MayLackLists reports whether a container may be about to start in a network without its saved lists.
func (in *Intent) MayLackLists(network string) bool {
	for _, s := range in.Saved {
		if _, exists := in.Networks[s.Network]; !exists || s.Lost && s.Network == network {
			return true
		}
	}

	return false
}

// LastAttachments substitutes for the attachments of the engine while the engine does not respond.
func (in *Intent) LastAttachments() (out []Attachment) {
	for _, s := range in.Saved {
		out = append(out, Attachment{Container: s.Container, Name: s.Name, Network: s.Network, NetworkName: s.NetworkName})
	}

	return out
}

// AssumeLists returns the lists for a new endpoint that has none of its own. name is the name of its container, which
// engines before 29 do not reveal. Without a name, every direction is closed in which a stopped container has lost a list.
func (in *Intent) AssumeLists(network, name string, attachments []Attachment) (lists policy.Lists) {
	for _, a := range attachments {
		saved, exists := in.Saved[a.key()]
		hasLost := exists && a.Network == network && (saved.Lost || saved.Network != network)

		switch {
		case !hasLost || in.Endpoints[a.Endpoint].Joined():
		case name == "":
			lists = lists.Or(saved.Lists.Closed())
		case a.Name == name:
			return saved.Lists
		}
	}

	return lists
}

// NeedsIdentification reports whether the lists of an endpoint may depend on a call to Identify.
func (in *Intent) NeedsIdentification() bool {
	for _, e := range in.Endpoints {
		if in.isUnidentified(e) {
			return true
		}
	}

	return false
}

func (in *Intent) isUnidentified(e Endpoint) bool {
	return e.Joined() && e.NetworkName == "" && (!e.Allow.IsZero() || len(in.Saved) > 0)
}

// Identify saves or restores the lists of the endpoints whose containers have started, and forgets the lists of removed
// containers.
func (in *Intent) Identify(attachments []Attachment) {
	for _, a := range attachments {
		if e := in.Endpoints[a.Endpoint]; in.isUnidentified(e) {
			in.identify(e, a)
		}
	}

	maps.DeleteFunc(in.Saved, func(_ string, s SavedLists) bool {
		return !slices.ContainsFunc(attachments, func(a Attachment) bool { return a.Container == s.Container })
	})
}

func (in *Intent) identify(e Endpoint, a Attachment) {
	defaults := in.Networks[e.Network].Options.Allow
	before, wasSaved := in.Saved[a.key()]
	now := SavedLists{Container: a.Container, NetworkName: a.NetworkName, Lists: e.Own, Name: a.Name, Network: e.Network, Sandbox: e.Sandbox}

	if !e.Assumed { // Release 0.5.0 did not store Own.
		now.Lists = now.Lists.Or(e.Allow.Without(defaults))
	}

	// In all other cases, the user has reconnected the container without lists.
	networkIsNew := wasSaved && before.Network != e.Network
	hasRestarted := before.Lost && before.Sandbox != e.Sandbox
	if now.Lists.IsZero() && (networkIsNew || hasRestarted) {
		now.Lists = before.Lists
		now.Lost = true
		e.Assumed = true
	}

	if now.Lists.IsZero() {
		delete(in.Saved, now.Key())
	} else {
		in.Saved[now.Key()] = now
	}

	e.Allow = now.Lists.Or(defaults)
	e.NetworkName = a.NetworkName
	in.Endpoints[e.ID] = e
}

// RestoredLists returns the saved lists that are in force in an endpoint although Docker has lost them.
func (in *Intent) RestoredLists(e Endpoint) (SavedLists, bool) {
	if !e.Assumed || !e.Joined() {
		return SavedLists{}, false
	}

	for _, s := range in.Saved {
		if s.Lost && s.Network == e.Network && s.Sandbox == e.Sandbox {
			return s, true
		}
	}

	return SavedLists{}, false
}
