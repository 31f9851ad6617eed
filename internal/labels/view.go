package labels

import (
	"maps"
	"net/netip"
	"slices"

	"github.com/isthmus-net/isthmus/internal/cluster"
	"github.com/isthmus-net/isthmus/internal/container"
)

// Port is the TCP port at which a reader finds its view.
const Port = "7954"

// Container is what a reader sees of a container.
type Container struct {
	ID, Name    string
	Labels      map[string]string
	Ports       []container.Port
	Health      string // empty without a health check
	Paused      bool
	Attachments []Attachment

	// IsListed is false if other containers are preferred. The container can still be inspected, because a reader may have
	// listed it a moment ago.
	IsListed bool

	// The reader does not see these fields.
	Host       cluster.HostID
	Created    int64 // see Listing
	IsDraining bool
	IsFailed   bool // see container.Member; the container has no addresses
	Withheld   Digest
}

// Attachment is the connection of a container to a network.
type Attachment struct {
	Network    Network
	IPv4, IPv6 netip.Addr
}

func newContainer(n Network, m container.Member, l Listing, prefixes Prefixes) Container {
	c := Container{
		ID:          l.ID,
		Name:        m.Name,
		Labels:      prefixes.selectFrom(l.Labels),
		Ports:       l.Ports,
		Health:      l.Health,
		Paused:      l.Paused,
		Attachments: []Attachment{{n, m.IPv4, m.IPv6}},
		IsListed:    !m.IsOutranked,
		Host:        m.Host,
		Created:     l.Created,
		IsDraining:  m.Draining,
		IsFailed:    m.IsFailed,
	}

	// The sites and snippets of a failed host remain, because Caddy could otherwise serve their paths without protection.
	if m.IsFailed {
		c.Attachments = []Attachment{{Network: n}}
		c.IsListed = hasCaddyBlock(c)
	}

	// The listing also contains the labels of other readers.
	c.Withheld = append(digestOf(l.Labels, c.Labels), l.Withheld...)

	return c
}

// View is everything that one container may read. It combines the selections of all reader names that the container has, in
// all of its networks. The zero value is empty. A View must not change while it is served.
type View struct {
	Self       string // ID of the reader; empty if its engine has not reported it
	Networks   []Network
	Grants     []Grant
	Containers map[string]Container // by ID

	own []string // see Sandbox
}

// Grant is an option labels.NAME that applies to the reader.
type Grant struct {
	Network Network
	Reader  Reader
}

// Prefixes returns the prefixes of all grants.
func (v *View) Prefixes() (out Prefixes) {
	for _, g := range v.Grants {
		out = append(out, g.Reader.Prefixes...)
	}

	return out
}

// Sandbox returns the sorted IDs of the reader and its guests, or nothing if the engine has not reported the reader.
func (v *View) Sandbox() []string { return slices.Compact(slices.Sorted(slices.Values(v.own))) }

// Add adds a selection. own is the record of the reader in that network.
func (v *View) Add(n Network, own cluster.Record, s Selection) {
	if v.Containers == nil {
		v.Containers = make(map[string]Container, len(s.Containers))
	}
	if !slices.Contains(v.Networks, n) {
		v.Networks = append(v.Networks, n)
	}

	v.Grants = append(v.Grants, Grant{n, s.Reader})

	for _, c := range s.Containers {
		v.merge(c)
	}

	// Caddy finds its networks by inspecting itself, which must work even if its own labels are too large.
	if l, isReported := Decode(own); isReported {
		v.Self = l.ID
		v.merge(Container{ID: l.ID, Name: own.Name, Attachments: []Attachment{{n, own.IPv4, own.IPv6}}})
	}

	for _, r := range append(Guests(own), own) {
		if l, isReported := Decode(r); isReported {
			v.own = append(v.own, l.ID)
		}
	}
}

// merge adds a container, or combines it with what an earlier selection contains about the same container.
func (v *View) merge(c Container) {
	known, exists := v.Containers[c.ID]
	if !exists {
		v.Containers[c.ID] = c
		return
	}

	combined := map[string]string{}
	maps.Copy(combined, known.Labels)
	maps.Copy(combined, c.Labels)

	known.Labels = combined
	known.Withheld = slices.Concat(known.Withheld, c.Withheld)
	known.Created = max(known.Created, c.Created)
	known.IsListed = known.IsListed || c.IsListed

	if at := c.Attachments[0]; !slices.Contains(known.Attachments, at) {
		known.Attachments = append(slices.Clip(known.Attachments), at)
	}

	v.Containers[c.ID] = known
}
