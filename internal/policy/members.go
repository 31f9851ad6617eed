package policy

import (
	"net/netip"
	"slices"
	"strings"
	"sync"
)

// Member is an address that has a name, and the endpoint to which the address belongs.
type Member struct {
	Addr     netip.Addr
	Endpoint string
}

// Directory records which container has each address of a network. The zero value is an empty, incomplete Directory.
type Directory struct {
	Complete bool     // all containers have been added, so a missing address is unused
	Domains  []string // names of the network, in lower case; NAME.DOMAIN matches the containers named NAME, as in DNS

	Local map[netip.Addr]bool // the addresses of the containers on this host

	owners map[netip.Addr]owner

	mu     sync.Mutex // guards the sorting in Members
	named  map[string][]Member
	sorted map[string]bool
}

type owner struct {
	endpoint string
	allNames bool
}

// Add records that an endpoint has an address and names. allNames is false if the endpoint may have more names, because
// its host has not received them from Docker yet.
func (d *Directory) Add(m Member, names []string, allNames bool) {
	if d.owners == nil {
		d.owners, d.named, d.sorted = map[netip.Addr]owner{}, map[string][]Member{}, map[string]bool{}
	}
	d.owners[m.Addr] = owner{m.Endpoint, allNames}
	for _, name := range names {
		name = strings.ToLower(name)
		d.named[name] = append(d.named[name], m)

		for _, domain := range d.Domains {
			qualified := name + "." + domain
			d.named[qualified] = append(d.named[qualified], m)
		}
	}
}

func (d *Directory) isLocal(m Member) bool { return d.Local[m.Addr] }

// Members returns the addresses that have a name, in ascending order. It must be called after the last Add, and is
// then safe for concurrent use. The caller must not modify the result.
//
// before is the previous result. A previous member remains for as long as nothing is known to the contrary, so that a
// restart of the plugin on either host does not interrupt connections. A member never remains after another endpoint
// has taken its address.
func (d *Directory) Members(name string, before []Member) []Member {
	d.mu.Lock()
	if len(d.named[name]) > 1 && !d.sorted[name] {
		d.named[name], d.sorted[name] = sortMembers(d.named[name]), true
	}
	now := d.named[name]
	d.mu.Unlock()
	_, removed := Difference(before, now)
	kept := slices.DeleteFunc(removed, func(m Member) bool {
		o, used := d.owners[m.Addr]
		if !used {
			return d.Complete
		}
		return o.endpoint != m.Endpoint || o.allNames
	})
	if len(kept) == 0 {
		return now
	}
	return sortMembers(append(kept, now...))
}

func sortMembers(members []Member) []Member {
	slices.SortFunc(members, func(a, b Member) int { return a.Addr.Compare(b.Addr) })
	return slices.Compact(members)
}

// Difference compares two sorted lists of members. An address that moved to another endpoint is in both results.
func Difference(before, now []Member) (added, removed []Member) {
	for len(before) > 0 && len(now) > 0 {
		switch {
		case before[0] == now[0]:
			before, now = before[1:], now[1:]
		case now[0].Addr.Less(before[0].Addr):
			added, now = append(added, now[0]), now[1:]
		default:
			removed, before = append(removed, before[0]), before[1:]
		}
	}
	return append(added, now...), append(removed, before...)
}
