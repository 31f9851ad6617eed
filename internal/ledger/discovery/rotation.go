package discovery

import (
	"sync"

	"github.com/isthmus-net/isthmus/internal/ledger/bootstrap"
)

// extrasPerRound is the number of non-voting JOIN entries that a member queries in one round.
const extrasPerRound = 3

// rotation selects the entries of JOIN that a member queries in one round. If all hosts list each other, querying every
// entry would overload the cluster at the moment when it has no leader.
type rotation struct {
	mu      sync.Mutex
	offset  int // position of the next non-voting entry
	covered bool
	pinned  map[string]bool
}

// next returns the voting entries, the pinned entries and the next few of the remaining entries.
func (r *rotation) next(join []string) (entries []string) {
	r.mu.Lock()
	defer r.mu.Unlock()
	from := bootstrap.VoterLimit + r.offset
	for i, entry := range join {
		isInRound := i >= from && i < from+extrasPerRound
		if i < bootstrap.VoterLimit || isInRound || r.pinned[entry] {
			entries = append(entries, entry)
		}
	}
	if r.offset += extrasPerRound; from+extrasPerRound >= len(join) {
		r.offset, r.covered = 0, true
	}
	return entries
}

// pin sets whether an entry is included in every round. A host of another cluster must be pinned, or the report about
// that cluster would expire.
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
