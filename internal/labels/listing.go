package labels

import (
	"encoding/json"
	"strings"

	"github.com/isthmus-net/isthmus/internal/cluster"
	"github.com/isthmus-net/isthmus/internal/container"
)

const (
	// ContainerMax is the maximum total size, in bytes, of the keys and values that a host publishes for one container.
	ContainerMax = 16 << 10
	// HostMax is the maximum total size, in bytes, of the listings of a host. See cluster.HostNamesMax for the rest of the
	// gossip message.
	HostMax = 1 << 20
)

// Listing is what a host publishes about a container for the readers of one network. Its JSON encoding is part of the gossip
// protocol.
type Listing struct {
	ID       string            `json:"id"`
	TooLarge bool              `json:"tooLarge,omitempty"` // all fields below are omitted
	Options  Options           `json:"options,omitempty"`  // the options that selected the labels
	Labels   map[string]string `json:"labels,omitempty"`
	Ports    []container.Port  `json:"ports,omitempty"`
	Health   string            `json:"health,omitempty"`
	Paused   bool              `json:"paused,omitempty"`

	Created  int64   `json:"created,omitempty"`  // in Unix milliseconds
	Withheld Digest  `json:"withheld,omitempty"` // only if Traefik may be a reader
	Guests   []Guest `json:"guests,omitempty"`   // present even with TooLarge
}

// Budget tracks how much of HostMax is used. The zero value has all of it available.
type Budget struct{ used int }

// Describe returns the listing of a container, and charges it to the budget.
func (b *Budget) Describe(c *container.Report, options Options) cluster.Listing {
	var prefixes Prefixes
	for _, r := range options.Readers() {
		prefixes = append(prefixes, r.Prefixes...)
	}

	l := Listing{ID: c.Container, Options: options, Labels: prefixes.selectFrom(c.Labels), Ports: c.Ports, Health: c.Health, Paused: c.Paused}
	l.Created = max(0, c.Created.UnixMilli())

	if prefixes.SelectsTraefik() {
		l.Withheld = digestOf(c.Labels, l.Labels)
	}

	if sizeOf(l.Labels) <= ContainerMax {
		if encoded := l.encode(); b.used+len(encoded) <= HostMax {
			b.used += len(encoded)
			return encoded
		}
	}

	return Listing{ID: c.Container, TooLarge: true}.encode()
}

// selectFrom returns the matching labels. It includes the Compose project and service, by which proxies group replicas.
func (p Prefixes) selectFrom(labels map[string]string) map[string]string {
	out := map[string]string{}

	for key, value := range labels {
		if p.Selects(key) {
			out[key] = value
		}
	}

	return out
}

// Selects reports whether a reader with these prefixes sees a label.
func (p Prefixes) Selects(key string) bool {
	return key == cluster.ComposeProject || key == container.ComposeService || p.match(key)
}

// SelectsTraefik reports whether a reader with these prefixes sees Traefik's routers, middlewares and services.
func (p Prefixes) SelectsTraefik() bool { return p.match("traefik.http.") }

func sizeOf(labels map[string]string) (size int) {
	for key, value := range labels {
		size += len(key) + len(value)
	}

	return size
}

func (l Listing) encode() cluster.Listing {
	var text strings.Builder

	encoder := json.NewEncoder(&text)
	encoder.SetEscapeHTML(false)
	_ = encoder.Encode(l) // Encoding strings, numbers and booleans cannot fail.

	return cluster.Listing(strings.TrimSpace(text.String()))
}

// IsTooLarge reports whether a record has a listing without labels because of a limit.
func IsTooLarge(r cluster.Record) bool {
	l, _ := Decode(r)

	return l.TooLarge
}

// Decode returns the listing in a record. It returns false if the record has none, or a malformed one.
func Decode(r cluster.Record) (l Listing, ok bool) {
	if r.Listing == "" || json.Unmarshal([]byte(r.Listing), &l) != nil {
		return Listing{}, false
	}

	return l, l.ID != ""
}
