package labels

import (
	"encoding/json"
	"strings"

	"github.com/isthmus-net/isthmus/internal/cluster"
	"github.com/isthmus-net/isthmus/internal/container"
)

// Guest is a container that uses the network namespace of another container, as with network_mode: service:vpn. It has no record,
// so it is published in the listing of that owner.
type Guest struct {
	Name     string          `json:"name"`
	Names    cluster.Names   `json:"names,omitempty"` // see container.Report.GuestNames
	Waiting  bool            `json:"waiting,omitempty"`
	Draining bool            `json:"draining,omitempty"`
	Listing  json.RawMessage `json:"listing"`
}

// guestOverhead is at least the size of the keys, flags and punctuation that a guest adds to the listing of its owner.
const guestOverhead = 100

// DescribeGuest returns a guest with the names and the readiness of r, and charges it to the budget.
func (b *Budget) DescribeGuest(r cluster.Record, c *container.Report, options Options) Guest {
	g := Guest{Name: r.Name, Names: r.Names, Waiting: r.Waiting, Draining: r.Draining}

	b.used += g.size()
	g.Listing = json.RawMessage(b.Describe(c, options))

	return g
}

func (g Guest) size() int {
	names, _ := g.Names.MarshalJSON() // Encoding strings cannot fail.

	return guestOverhead + len(g.Name) + len(names) + len(g.Listing)
}

// WithGuests returns the listing of a record with guests, which must be sorted by age.
func WithGuests(owner cluster.Record, guests []Guest) cluster.Listing {
	l, _ := Decode(owner)
	size := len(owner.Listing)

	for _, g := range guests {
		// Guests that are too large can exceed the budget, but gossip cannot carry a longer listing.
		if size += g.size(); size <= HostMax {
			l.Guests = append(l.Guests, g)
		}
	}

	return l.encode()
}

// Guests returns a record for each guest of a container, with the addresses of that owner. The names of a guest are in Services,
// so that they neither resolve nor identify a reader.
func Guests(owner cluster.Record) (out []cluster.Record) {
	if !strings.Contains(string(owner.Listing), `"guests":`) {
		return nil // This avoids decoding most listings.
	}

	l, _ := Decode(owner)

	for _, g := range l.Guests {
		r := cluster.Record{Network: owner.Network, Endpoint: owner.Endpoint, IPv4: owner.IPv4, IPv6: owner.IPv6}
		r.Name = g.Name
		r.Services = g.Names
		r.Listing = cluster.Listing(g.Listing)

		// The addresses disappear when the owner exits.
		r.Waiting = g.Waiting || owner.Draining
		r.Draining = g.Draining || (owner.Draining && !g.Waiting)

		out = append(out, r)
	}

	return out
}
