package intent

import (
	"cmp"
	"maps"
	"slices"
	"strings"

	"github.com/isthmus-net/isthmus/internal/container"
	"github.com/isthmus-net/isthmus/internal/policy"
)

// Docker keeps a container's lists with its connection to a network, so a tool that connects the container again can drop
// them. Compose does so whenever the definition of a network changes. The lists of each container are therefore saved.
//
// A container of Compose keeps its lists however Docker has lost them. Any other container keeps its lists if it returns to a
// new network of the same name. The user drops the lists by reconnecting the container while it runs.
//
// Docker reveals the container of an endpoint only after its start. Until then, the endpoint has the lists from AssumeLists.
//
// An endpoint is in one of these states. In each direction without one of the lists below, Endpoint.Allow has the default
// of the network.
//
//	State        Assumed  IsIdentified  Lists in force
//	requested    false    either        those in Docker's request
//	provisional  true     false         a guess from the saved lists, which an update of the defaults closes
//	restored     true     true          the saved lists, if RestoredLists finds them; otherwise the guess was unnecessary
//
// Identify turns a provisional endpoint into a restored endpoint. It also restores the lists of a requested endpoint for
// which nothing was assumed, as when a running container is connected.
//
// Saved lists have four independent properties:
//
//	Property          Field       Meaning
//	hasRun            Sandbox     The container has run with the lists. Compose containers are saved before that.
//	lost              Lost        Docker no longer has the lists, so only the saved copy protects the container.
//	expectsSuccessor  Known       An unknown network of the container counts as the replacement of the lists' network.
//	unenforced        Unenforced  The container has run without the lists, which the status reports.

// WithLists returns a new endpoint with its first lists. assumed is the result of AssumeLists.
func (e Endpoint) WithLists(assumed, defaults policy.Lists) Endpoint {
	e.Allow = e.Own.Or(assumed).Or(defaults)
	e.Assumed = !assumed.IsZero()

	return e
}

// IsIdentified reports whether Identify has found the container of the endpoint.
func (e Endpoint) IsIdentified() bool { return e.NetworkName != "" }

func (e Endpoint) isProvisional() bool { return e.Assumed && !e.IsIdentified() }

// requestedLists returns the lists in Docker's request for the endpoint.
func (e Endpoint) requestedLists(defaults policy.Lists) policy.Lists {
	if e.Assumed {
		return e.Own
	}

	return e.Own.Or(e.Allow.Without(defaults)) // Release 0.5.0 did not store Own.
}

// OwnLists returns the lists of an endpoint that take precedence over the defaults of its network.
func (in *Intent) OwnLists(e Endpoint) policy.Lists {
	saved, _ := in.RestoredLists(e)
	defaults := in.Networks[e.Network].Options.Allow

	return e.Own.Or(saved.Lists).Or(e.Allow.Without(defaults))
}

// withDefaults returns an endpoint with new default lists. Its network must still have the previous defaults.
func (in *Intent) withDefaults(e Endpoint, defaults policy.Lists) Endpoint {
	own := in.OwnLists(e)
	if e.isProvisional() { // An assumed list cannot be distinguished from an equal default, so both stay closed.
		own = e.Allow.Closed()
	}

	e.Own = e.requestedLists(in.Networks[e.Network].Options.Allow)
	e.HadLists = e.HadLists || !e.Allow.IsZero()
	e.Allow = own.Or(defaults)

	return e
}

// SavedLists are the lists that a container has requested in a network.
type SavedLists struct {
	Container   string       `json:"container"` // Docker container ID
	NetworkName string       `json:"networkName"`
	ComposeKey  string       `json:"composeKey,omitempty"` // of the network
	Lists       policy.Lists `json:"lists"`
	Lost        bool         `json:"lost,omitempty"` // Docker no longer has the lists

	// Unenforced is set if a Compose container has run without the network of the lists, or with another driver for it.
	Unenforced bool `json:"unenforced,omitempty"`

	// Known contains the networks of a Compose container, one per line. See expectsSuccessor.
	Known string `json:"known,omitempty"`

	// These fields describe the container's most recent endpoint.
	Name    string `json:"name"`
	Network string `json:"network"` // Docker network ID
	Sandbox string `json:"sandbox"` // empty if the container has not run
}

// Key returns the key of the lists in Intent.Saved.
func (s SavedLists) Key() string { return s.Container + " " + s.NetworkName }

func (s SavedLists) hasRun() bool { return s.Sandbox != "" }

// expectsSuccessor reports whether a network that is not in Known may replace the network of the lists. That is false for a
// container that Compose has not created, and once a Compose container has run without that network.
func (s SavedLists) expectsSuccessor() bool { return s.Known != "" }

// belongsTo reports whether an attachment of the container is to the network of the lists, or to its evident successor.
func (s SavedLists) belongsTo(a container.Attachment) bool {
	if s.ComposeKey != "" && s.ComposeKey == a.ComposeKey {
		return true
	}

	// Two networks of a project can exchange their names.
	project, _, _ := strings.Cut(s.ComposeKey, "/")
	isSibling := s.expectsSuccessor() && strings.HasPrefix(a.ComposeKey, project+"/")

	return s.NetworkName == a.NetworkName && !isSibling
}

// placeOf identifies the network of an attachment in SavedLists.Known.
func placeOf(a container.Attachment) string { return cmp.Or(a.ComposeKey, a.NetworkName) }

// knownContainer is what the engine and the intent know about one container.
type knownContainer struct {
	attachments []container.Attachment
	saved       []SavedLists
}

// containers groups the attachments and the saved lists by container ID.
func (in *Intent) containers(attachments []container.Attachment) map[string]*knownContainer {
	out := map[string]*knownContainer{}

	for _, a := range attachments {
		if out[a.Container] == nil {
			out[a.Container] = &knownContainer{}
		}
		if a.Network != "" {
			out[a.Container].attachments = append(out[a.Container].attachments, a)
		}
	}

	for _, key := range slices.Sorted(maps.Keys(in.Saved)) {
		if c := out[in.Saved[key].Container]; c != nil {
			c.saved = append(c.saved, in.Saved[key])
		}
	}

	return out
}

// lostLists returns the lists for an attachment whose endpoint has none. sandbox is empty for a container that is starting.
func (c *knownContainer) lostLists(a container.Attachment, sandbox string) (lists policy.Lists) {
	for _, s := range c.saved {
		isSameRun := sandbox != "" && sandbox == s.Sandbox
		isNewPlace := s.expectsSuccessor() && !slices.Contains(strings.Split(s.Known, "\n"), placeOf(a))

		switch {
		case s.belongsTo(a):
			isRecreated := s.Network != a.Network
			outlastsRestart := s.Lost || a.IsCompose
			if isRecreated || (outlastsRestart && !isSameRun) {
				return s.Lists
			}

			return policy.Lists{}

		case isNewPlace && !isSameRun && !slices.ContainsFunc(c.attachments, s.belongsTo):
			// The entries were written for another network, and could allow more than this network's default.
			lists = lists.Or(s.Lists.Closed())
		}
	}

	return lists
}

// hasOwnLists reports whether Docker still has the lists of a stopped container, as far as its container list shows.
func (c *knownContainer) hasOwnLists(a container.Attachment) bool {
	return slices.ContainsFunc(c.saved, func(s SavedLists) bool {
		wasReconnected := a.IsNew && s.hasRun()

		return s.Network == a.Network && !s.Lost && !wasReconnected
	})
}

// save returns the entry for the lists of an attachment.
func (c *knownContainer) save(a container.Attachment, lists policy.Lists) SavedLists {
	s := SavedLists{Container: a.Container, Name: a.Name, Lists: lists, Network: a.Network, NetworkName: a.NetworkName, ComposeKey: a.ComposeKey}
	if !a.IsCompose {
		return s
	}

	var places []string
	for _, other := range c.attachments {
		places = append(places, placeOf(other))
	}

	slices.Sort(places)
	s.Known = strings.Join(places, "\n")

	return s
}

// MayLackLists reports whether a container may be about to start without its saved lists.
func (in *Intent) MayLackLists() bool {
	running := map[string]bool{}
	for _, e := range in.Endpoints {
		running[e.Network+e.Sandbox] = e.Joined()
	}

	for _, s := range in.Saved {
		if s.Lost || !running[s.Network+s.Sandbox] {
			return true
		}
	}

	return false
}

// LastAttachments substitutes for the attachments of the engine while the engine does not respond. It assumes that each
// container is in the networks to which its lists belong.
func (in *Intent) LastAttachments() (out []container.Attachment) {
	for _, s := range in.Saved {
		for _, n := range in.Networks {
			a := container.Attachment{Container: s.Container, Name: s.Name, Network: n.ID, NetworkName: n.Name, ComposeKey: n.ComposeKey, IsCompose: s.expectsSuccessor()}
			if n.ID == s.Network {
				a.NetworkName = s.NetworkName // The network has no stored name directly after an upgrade.
			}

			if s.belongsTo(a) {
				out = append(out, a)
			}
		}
	}

	return out
}

// AssumeLists returns the lists for a new endpoint that has none of its own. name is the name of its container, which
// engines before 29 do not reveal. Without a name, every direction is closed in which a stopped container has lost a list.
func (in *Intent) AssumeLists(network, name string, attachments []container.Attachment) (lists policy.Lists) {
	containers := in.containers(attachments)

	for _, a := range attachments {
		c := containers[a.Container]

		switch {
		case a.Network != network || in.Endpoints[a.Endpoint].Joined():
		case name == "" && !c.hasOwnLists(a):
			lists = lists.Or(c.lostLists(a, "").Closed())
		case name != "" && a.Name == name:
			lists = lists.Or(c.lostLists(a, ""))
		}
	}

	return lists
}

// NeedsIdentification reports whether the lists of an endpoint may depend on a call to Identify.
func (in *Intent) NeedsIdentification() bool {
	for _, e := range in.Endpoints {
		if in.needsIdentification(e) {
			return true
		}
	}

	return false
}

func (in *Intent) needsIdentification(e Endpoint) bool {
	mayHaveLists := !e.Allow.IsZero() || len(in.Saved) > 0

	return e.Joined() && !e.IsIdentified() && mayHaveLists
}

// Identify saves or restores the lists of the endpoints whose containers have started, and forgets the lists of removed
// containers. configured contains lists from Docker's configuration of containers, by SavedLists.Key.
func (in *Intent) Identify(attachments []container.Attachment, configured map[string]policy.Lists) {
	saved := map[string]SavedLists{}

	for _, c := range in.containers(attachments) {
		for _, s := range in.identifyContainer(c, configured) {
			saved[s.Key()] = s
		}
	}

	in.Saved = saved
}

// identifyContainer returns the new saved lists of a container.
func (in *Intent) identifyContainer(c *knownContainer, configured map[string]policy.Lists) []SavedLists {
	kept := in.currentSaved(c)
	var added []SavedLists

	for _, a := range c.attachments {
		belongs := func(s SavedLists) bool { return s.belongsTo(a) }

		if e := in.Endpoints[a.Endpoint]; in.needsIdentification(e) {
			kept = slices.DeleteFunc(kept, belongs)
			added = append(added, in.identifyEndpoint(e, a, c))
		} else if !slices.ContainsFunc(kept, belongs) {
			key := SavedLists{Container: a.Container, NetworkName: a.NetworkName}.Key()
			added = append(added, c.save(a, configured[key]))
		}
	}

	return slices.DeleteFunc(append(kept, added...), func(s SavedLists) bool { return s.Lists.IsZero() })
}

// currentSaved returns the saved lists with the networks in which the container now runs. It also completes the entries of
// release 0.6.0.
func (in *Intent) currentSaved(c *knownContainer) (out []SavedLists) {
	isRunning := slices.ContainsFunc(c.attachments, func(a container.Attachment) bool { return a.Endpoint != "" })

	for _, s := range c.saved {
		i := slices.IndexFunc(c.attachments, s.belongsTo)

		isEnforced := i >= 0 && in.Networks[c.attachments[i].Network].ID != ""
		if isRunning && !isEnforced && s.expectsSuccessor() && s.hasRun() {
			s.Unenforced = true
		}

		switch {
		case i >= 0 && (isRunning || !s.expectsSuccessor()):
			now := c.save(c.attachments[i], s.Lists)
			s.ComposeKey = now.ComposeKey
			s.Known = now.Known
		case isRunning:
			s.Known = ""
		}

		out = append(out, s)
	}

	return out
}

// identifyEndpoint gives an endpoint its final lists, and returns the entry for them.
func (in *Intent) identifyEndpoint(e Endpoint, a container.Attachment, c *knownContainer) SavedLists {
	defaults := in.Networks[e.Network].Options.Allow

	s := c.save(a, e.requestedLists(defaults))
	s.Sandbox = e.Sandbox

	if lost := c.lostLists(a, e.Sandbox); s.Lists.IsZero() && !lost.IsZero() {
		s.Lists = lost
		s.Lost = true
		e.Assumed = true
	}

	e.Allow = s.Lists.Or(defaults)
	e.NetworkName = a.NetworkName
	in.Endpoints[e.ID] = e

	return s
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
