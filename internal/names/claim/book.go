package claim

import (
	"cmp"
	"fmt"
	"slices"
	"time"

	"github.com/isthmus-net/isthmus/internal/cluster"
	"github.com/isthmus-net/isthmus/internal/container"
)

const (
	// maxSize limits the published claims of a host, in bytes. Those that have been idle for the longest time end first.
	maxSize      = 256 << 10
	termsSize    = 100 // of a claim without its name and project
	maxPerVolume = 16  // former containers with the same data that keep their claims; docker run invents a name each time
)

// Network identifies a network while no host has it. The ID of a cluster network ends with its last host.
type Network struct {
	Pool cluster.PoolKey `json:"pool"` // the first one
	Name string          `json:"name"` // in Docker
}

// Use is a running container in one network that has local data or is a replica.
type Use struct {
	Network Network
	ID      uint32 // of the cluster network
	Names   []string
	Project string
	Data    []container.Storage // empty for a replica
	// IsInherited is set if the container already ran when the host began to keep claims.
	IsInherited bool
}

// Situation is what a host knows when it updates its claims.
type Situation struct {
	Self cluster.HostID
	Now  time.Time
	Uses []Use

	// IDOf returns the ID of a cluster network, or 0 if it does not exist.
	IDOf func(Network) uint32
	// Exists reports whether data may still exist and may be used again.
	Exists func(container.Storage) bool
	// Contest returns the known claims of a name.
	Contest func(Key) Contest
	// Runs returns the hosts on which a container with local data has a name.
	Runs func(Key) []cluster.HostID
}

// Entry is a claim as its own host stores it.
type Entry struct {
	Network Network `json:"network"`
	Name    string  `json:"name"`
	Terms
	Data      []container.Storage `json:"data"`
	IdleSince int64               `json:"idleSince,omitempty"` // in nanoseconds; 0 while a container has the name
}

// Book contains the claims of this host. It is immutable.
type Book []Entry

type place struct {
	network Network
	name    string
}

// Update returns the claims that follow from a situation, and their published form.
func (b Book) Update(s Situation) (Book, cluster.NameClaims) {
	uses := s.usesByPlace()
	ids := map[Network]uint32{}
	for _, u := range s.Uses {
		ids[u.Network] = u.ID
	}

	keyOf := func(e Entry) Key {
		if _, isKnown := ids[e.Network]; !isKnown {
			ids[e.Network] = s.IDOf(e.Network)
		}

		return Key{ids[e.Network], e.Name}
	}

	var next Book

	for _, e := range b {
		u, isUsed := uses[place{e.Network, e.Name}]
		delete(uses, place{e.Network, e.Name})

		switch {
		case len(u.Data) > 0:
			e = e.usedBy(u)
		case isUsed, !slices.ContainsFunc(e.Data, s.Exists): // The container has become a replica, or its data is gone.
			continue
		case e.IdleSince == 0:
			e.IdleSince = s.Now.UnixNano()
		}

		e.IsCopy = e.IsCopy || s.isSuperseded(keyOf(e), e.Terms)
		next = append(next, e)
	}

	for at, u := range uses {
		if len(u.Data) > 0 {
			next = append(next, s.newEntry(at, u))
		}
	}

	next = next.limited()

	published := map[Key]Terms{}
	for _, e := range slices.Backward(next) {
		if key := keyOf(e); key.Network != 0 {
			published[key] = e.Terms
		}
	}

	return next, encode(published)
}

// usesByPlace merges the local containers that have the same name.
func (s Situation) usesByPlace() map[place]Use {
	out := map[place]Use{}

	for _, u := range s.Uses {
		for _, name := range u.Names {
			merged, isShared := out[place{u.Network, name}]
			if !isShared {
				merged = u
			}

			merged.Project = min(merged.Project, u.Project)
			merged.IsInherited = merged.IsInherited || u.IsInherited
			merged.Data = slices.Compact(slices.Sorted(slices.Values(slices.Concat(merged.Data, u.Data))))
			out[place{u.Network, name}] = merged
		}
	}

	return out
}

func (e Entry) usedBy(u Use) Entry {
	e.Data = u.Data
	e.Project = u.Project
	e.IsAnonymous = !slices.ContainsFunc(u.Data, func(s container.Storage) bool { return !s.IsAnonymous() })
	e.IdleSince = 0

	return e
}

// newEntry returns a claim that ranks behind all known claims.
func (s Situation) newEntry(at place, u Use) Entry {
	e := Entry{Network: at.network, Name: at.name}.usedBy(u)
	if u.IsInherited {
		return e
	}

	key := Key{u.ID, at.name}
	others := s.Contest(key).without(s.Self)

	e.Rank = max(1, s.Now.UnixNano())
	for _, other := range others {
		e.Rank = max(e.Rank, other.Rank+1)
	}

	runsWithoutClaim := func(host cluster.HostID) bool {
		_, hasClaim := others.Of(host)
		return host != s.Self && !hasClaim
	}
	e.IsCopy = s.isSuperseded(key, e.Terms) || slices.ContainsFunc(s.Runs(key), runsWithoutClaim)

	return e
}

// isSuperseded reports whether another host has the original of the same service, and either runs it or has promoted it. A
// claim that merely follows a stopped original is how a service moves, so it wins when the original is removed.
func (s Situation) isSuperseded(key Key, own Terms) bool {
	return slices.ContainsFunc(s.Contest(key).without(s.Self).Originals(), func(o Claim) bool {
		isBetter := o.Rank < own.Rank && o.Project == own.Project
		if !isBetter {
			return false
		}

		return o.Rank < 0 || slices.Contains(s.Runs(key), o.Host)
	})
}

// limited sorts the claims, those in use first, and removes those that exceed the limits.
func (b Book) limited() (kept Book) {
	slices.SortFunc(b, func(x, y Entry) int {
		return cmp.Or(
			compareBools(x.IdleSince != 0, y.IdleSince != 0), cmp.Compare(y.IdleSince, x.IdleSince), cmp.Compare(x.Rank, y.Rank),
			cmp.Compare(x.Name, y.Name), cluster.ComparePools(x.Network.Pool, y.Network.Pool), cmp.Compare(x.Network.Name, y.Network.Name),
		)
	})

	size := 0
	stops := map[string][]int64{} // by data

	for _, e := range b {
		if e.IdleSince != 0 {
			data := fmt.Sprint(e.Data)
			if stops[data] = slices.Compact(append(stops[data], e.IdleSince)); len(stops[data]) > maxPerVolume {
				continue
			}
		}

		if size += termsSize + len(e.Name) + len(e.Project); size > maxSize {
			break
		}

		kept = append(kept, e)
	}

	return kept
}

// Promote returns the book in which the claims of some containers rank before all known claims, and before the earlier
// promotions that this host has missed.
func (b Book) Promote(s Situation, promoted []Use) Book {
	b = slices.Clone(b)

	for _, u := range promoted {
		for i, e := range b {
			if e.Network != u.Network || !slices.Contains(u.Names, e.Name) {
				continue
			}

			b[i].IsCopy = false
			b[i].Rank = min(-1, -s.Now.UnixNano())

			for _, other := range s.Contest(Key{u.ID, e.Name}) {
				b[i].Rank = min(b[i].Rank, other.Rank-1)
			}
		}
	}

	return b
}
