package discovery

import (
	"sync"

	"github.com/isthmus-net/isthmus/internal/ledger/bootstrap"
)

// extrasPerRound is how many of the entries of JOIN without a vote a member asks in one round.
const extrasPerRound = 3

// rotation selects the entries of JOIN that a member asks in one round. If all hosts list each other, complete rounds would overload
// a cluster just when it has no leader.
type rotation struct {
	mu      sync.Mutex
	offset  int // of the next extra entry
	covered bool
	pinned  map[string]bool
}

// next returns the entries with a vote, the pinned entries, and the next few of the others.
func (r *rotation) next(join []string) (entries []string) {
	r.mu.Lock()
	defer r.mu.Unlock()
	from := bootstrap.VoterLimit + r.offset
	for i, entry := range join {
		if i < bootstrap.VoterLimit || i >= from && i < from+extrasPerRound || r.pinned[entry] {
			entries = append(entries, entry)
		}
	}
	if r.offset += extrasPerRound; from+extrasPerRound >= len(join) {
		r.offset, r.covered = 0, true
	}
	return entries
}

// pin sets whether an entry is part of every round. A host of another cluster must be, or the report about it would expire.
func (r *rotation) pin(entry string, pinned bool) {
	r.mu.Lock()
	defer r.mu.Unlock()
	if r.pinned == nil {
		r.pinned = map[string]bool{}
	}
	r.pinned[entry] = pinned
}

// coveredAll reports whether every entry has been selected at least once.
func (r *rotation) coveredAll() bool {
	r.mu.Lock()
	defer r.mu.Unlock()
	return r.covered
}
