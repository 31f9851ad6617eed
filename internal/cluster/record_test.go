package cluster

import "testing"

func TestStreamsOfOthers(t *testing.T) {
	r := &State{Hosts: map[HostID]Host{"removed": {Tombstone: true}}}

	got := StreamsOfOthers([]Stream{{Owner: "self"}, {Owner: "removed"}, {Owner: "peer"}}, r, "self")
	if len(got) != 1 || got[0].Owner != "peer" {
		t.Errorf("got %v, want only the stream of peer", got)
	}
}
