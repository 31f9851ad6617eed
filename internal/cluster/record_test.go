package cluster

import (
	"maps"
	"testing"
)

// TestClaimsOfOthers checks that the result omits the claims of this host and of removed hosts, and all records that
// are not claims.
func TestClaimsOfOthers(t *testing.T) {
	stream := func(owner HostID, leases ...uint64) Stream {
		s := Stream{Owner: owner, Records: map[RecordKey]Record{{Network: 1}: {Network: 1}}}
		for _, id := range leases {
			s.Records[RecordKey{Claim: id}] = Record{Claim: Claim{Lease: id}}
		}
		return s
	}
	r := &State{Hosts: map[HostID]Host{"removed": {Tombstone: true}}}
	got := map[uint64]HostID{}
	for host, c := range ClaimsOfOthers([]Stream{stream("self", 1), stream("removed", 2), stream("peer", 3, 4)}, r, "self") {
		got[c.Lease] = host
	}
	if want := (map[uint64]HostID{3: "peer", 4: "peer"}); !maps.Equal(got, want) {
		t.Errorf("got %v, want %v", got, want)
	}
}
