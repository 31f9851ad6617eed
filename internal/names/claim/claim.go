// Package claim decides which host has the original of a stateful service. It is pure.
//
// A host claims the names of its containers that have local data, and keeps each claim while the data exists. If several hosts
// claim a name, only the containers on the host with the first claim get its connections. The claims travel by gossip, which
// retains them while their host is down, so a name never fails over to another copy of the data.
package claim

import (
	"cmp"
	"encoding/json"
	"maps"
	"slices"

	"github.com/isthmus-net/isthmus/internal/cluster"
)

// Key is a lowercase name in a cluster network.
type Key struct {
	Network uint32
	Name    string
}

// Terms are the properties of a claim that all hosts know.
type Terms struct {
	// Rank orders the claims of a name, and the lowest wins. It is the time of the claim in nanoseconds, but above every rank
	// that the host knew, so clocks decide only between hosts that had not heard of each other. A promotion makes it
	// negative. It is 0 if the container is older than its host's claims, so that several such containers all keep their traffic.
	Rank int64 `json:"rank,omitempty"`
	// IsCopy is set once the original has run beside the claim. Only a promotion then lets the claim win.
	IsCopy bool `json:"copy,omitempty"`

	Project     string `json:"project,omitempty"`   // of Compose
	IsAnonymous bool   `json:"anonymous,omitempty"` // all data is in anonymous volumes
}

// Claim is the claim of one host.
type Claim struct {
	Host cluster.HostID
	Terms
}

// Contest contains the claims of one name, best first. It is immutable.
type Contest []Claim

// with returns the contest with a further claim.
func (c Contest) with(claim Claim) Contest {
	i, _ := slices.BinarySearchFunc(c, claim, func(a, b Claim) int {
		return cmp.Or(compareBools(a.IsCopy, b.IsCopy), cmp.Compare(a.Rank, b.Rank), cmp.Compare(a.Host, b.Host))
	})

	return slices.Concat(c[:i], Contest{claim}, c[i:])
}

func (c Contest) without(host cluster.HostID) Contest {
	return slices.DeleteFunc(slices.Clone(c), func(claim Claim) bool { return claim.Host == host })
}

func compareBools(a, b bool) int {
	switch {
	case a == b:
		return 0
	case a:
		return 1
	}

	return -1
}

// Originals returns the claims that win. There are none if only copies remain.
func (c Contest) Originals() Contest {
	if end := slices.IndexFunc(c, func(claim Claim) bool { return claim.IsCopy || claim.Rank != c[0].Rank }); end >= 0 {
		return c[:end]
	}

	return c
}

// Of returns the claim of a host.
func (c Contest) Of(host cluster.HostID) (claim Claim, exists bool) {
	if i := slices.IndexFunc(c, func(claim Claim) bool { return claim.Host == host }); i >= 0 {
		return c[i], true
	}

	return Claim{}, false
}

// Excludes reports whether a name belongs to other hosts, or the claim of a host is for a copy.
func (c Contest) Excludes(host cluster.HostID) bool {
	originals := c.Originals()
	if len(originals) == 0 {
		_, hasCopy := c.Of(host)
		return hasCopy
	}

	_, isOriginal := originals.Of(host)

	return !isOriginal
}

// Admits reports whether the containers of a host may answer for the name although they have local data. A host that publishes
// no claim for them has the rank 0.
func (c Contest) Admits(host cluster.HostID) bool {
	if !c.Excludes(host) {
		return true
	}
	if c[0].Rank != 0 {
		return false
	}

	_, hasClaim := c.Of(host)

	return !hasClaim
}

// IsSameService reports whether the claim of a host is for a copy of the original, rather than for a service of another Compose
// project that has the same name.
func (c Contest) IsSameService(host cluster.HostID) bool {
	own, exists := c.Of(host)

	return !exists || own.IsCopy || slices.ContainsFunc(c.Originals(), func(o Claim) bool { return o.Project == own.Project })
}

// group is the published form of claims that have the same terms.
type group struct {
	Network uint32 `json:"network"`
	Terms
	Names []string `json:"names"`
}

// decode ignores what it cannot parse, because only the owner can correct it.
func decode(published cluster.NameClaims) map[Key]Terms {
	var groups []group
	_ = json.Unmarshal([]byte(published), &groups)

	out := map[Key]Terms{}
	for _, g := range groups {
		for _, name := range g.Names {
			out[Key{g.Network, name}] = g.Terms
		}
	}

	return out
}

// encode puts new claims last, so that gossip sends little besides them.
func encode(claims map[Key]Terms) cluster.NameClaims {
	if len(claims) == 0 {
		return ""
	}

	keys := slices.SortedFunc(maps.Keys(claims), func(a, b Key) int {
		return cmp.Or(cmp.Compare(claims[a].Rank, claims[b].Rank), cmp.Compare(a.Network, b.Network), cmp.Compare(a.Name, b.Name))
	})

	var groups []group
	for _, key := range keys {
		if n := len(groups); n == 0 || groups[n-1].Network != key.Network || groups[n-1].Terms != claims[key] {
			groups = append(groups, group{Network: key.Network, Terms: claims[key]})
		}

		last := &groups[len(groups)-1]
		last.Names = append(last.Names, key.Name)
	}

	text, _ := json.Marshal(groups) // Strings and numbers cannot fail.

	return cluster.NameClaims(text)
}

// Table contains the claims of all hosts. The zero Table is empty.
type Table struct {
	published map[cluster.HostID]cluster.NameClaims
	contests  map[Key]Contest
}

// Set replaces the claims of a host.
func (t *Table) Set(host cluster.HostID, published cluster.NameClaims) {
	if t.published[host] == published {
		return
	}
	if t.published == nil {
		t.published = map[cluster.HostID]cluster.NameClaims{}
		t.contests = map[Key]Contest{}
	}

	before, now := decode(t.published[host]), decode(published)

	for key, terms := range before {
		if same, isKept := now[key]; isKept && same == terms {
			delete(now, key)
		} else if t.contests[key] = t.contests[key].without(host); len(t.contests[key]) == 0 {
			delete(t.contests, key)
		}
	}
	for key, terms := range now {
		t.contests[key] = t.contests[key].with(Claim{host, terms})
	}

	if t.published[host] = published; published == "" {
		delete(t.published, host)
	}
}

// Retain removes the claims of all hosts but the given ones.
func (t *Table) Retain(hosts map[cluster.HostID]bool) {
	for host := range t.published {
		if !hosts[host] {
			t.Set(host, "")
		}
	}
}

// Contests returns the claims by name. The caller must not modify the map.
func (t *Table) Contests() map[Key]Contest { return t.contests }
