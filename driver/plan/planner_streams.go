package plan

import (
	"cmp"
	"maps"
	"slices"

	"github.com/isthmus-net/isthmus/driver/intent"
	"github.com/isthmus-net/isthmus/internal/cluster"
)

// indexedStream is a host's stream with an index that finds the records of one network.
type indexedStream struct {
	cluster.Stream
	keys []cluster.RecordKey // sorted by network; omits the records that belong to no network
}

func byNetwork(a, b cluster.RecordKey) int { return cmp.Compare(a.Network, b.Network) }

func indexStream(s cluster.Stream) *indexedStream {
	var keys []cluster.RecordKey
	for key := range s.Records {
		if key.Network != 0 {
			keys = append(keys, key)
		}
	}

	slices.SortFunc(keys, byNetwork)

	return &indexedStream{s, keys}
}

// keysOf returns the keys of the host's records for a network.
func (s *indexedStream) keysOf(network uint32) []cluster.RecordKey {
	first, _ := slices.BinarySearchFunc(s.keys, cluster.RecordKey{Network: network}, byNetwork)

	end := first
	for end < len(s.keys) && s.keys[end].Network == network {
		end++
	}

	return s.keys[first:end]
}

// indexStreams updates the index, and removes from the cache the networks whose records have changed.
func (p *Planner) indexStreams(streams []cluster.Stream) {
	previous := p.streams
	p.streams = make(map[cluster.HostID]*indexedStream, len(streams))

	for _, s := range streams {
		old := previous[s.Owner]
		if old == nil || old.Info.VTEP != s.Info.VTEP { // A host that has moved counts as removed and added.
			p.streams[s.Owner] = indexStream(s)
			p.invalidateRecords(p.streams[s.Owner].keys)

			continue
		}

		delete(previous, s.Owner)
		p.streams[s.Owner] = old

		if !s.SharesRecords(old.Stream) {
			p.streams[s.Owner] = indexStream(s)
			p.invalidateRecords(s.ChangedKeys(old.Stream))
		}
	}

	for _, removed := range previous {
		p.invalidateRecords(removed.keys)
	}
}

func (p *Planner) invalidateRecords(keys []cluster.RecordKey) {
	for _, key := range keys {
		delete(p.cache, key.Network)
	}
}

// keySelector returns the keys of the records of a stream that need planning. The result is valid until the next call.
type keySelector func(cluster.Stream) []cluster.RecordKey

func allKeys(s cluster.Stream) []cluster.RecordKey { return slices.Collect(maps.Keys(s.Records)) }

// keysToPlan selects the records of the networks that are not cached.
func (p *Planner) keysToPlan(networks []intent.Merged) keySelector {
	var uncached []uint32
	for _, n := range networks {
		if p.cache[n.Cluster] == nil {
			uncached = append(uncached, n.Cluster)
		}
	}

	var keys []cluster.RecordKey

	return func(s cluster.Stream) []cluster.RecordKey {
		index := p.streams[s.Owner]

		keys = keys[:0]
		for _, network := range uncached {
			keys = append(keys, index.keysOf(network)...)
		}

		return keys
	}
}
