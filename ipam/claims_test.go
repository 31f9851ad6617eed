package ipam

import (
	"maps"
	"net/netip"
	"reflect"
	"testing"

	"pgregory.net/rapid"

	"github.com/isthmus-net/isthmus/internal/cluster"
)

func numberedClaim(n byte) cluster.Claim {
	return cluster.Claim{Lease: uint64(n) + 1, Block: netip.PrefixFrom(netip.AddrFrom4([4]byte{10, 0, n, 0}), 29)}
}

func streamWithClaims(host cluster.HostID, claims ...cluster.Claim) cluster.Stream {
	s := cluster.Stream{Owner: host, Records: map[cluster.RecordKey]cluster.Record{}}
	for _, claim := range claims {
		r := cluster.Record{Claim: claim}
		s.Records[r.Key()] = r
	}

	return s
}

func TestRepeatedScanMatchesFirstScan(t *testing.T) {
	claims := rapid.SliceOfN(rapid.Map(rapid.ByteMax(5), numberedClaim), 0, 3)

	rapid.Check(t, func(t *rapid.T) {
		var scanner claimScanner
		var own []cluster.Claim
		streams := []cluster.Stream{{Owner: "a"}, {Owner: "b"}, {Owner: "c"}}

		for range 30 {
			if i := rapid.IntRange(0, len(streams)).Draw(t, "host"); i < len(streams) {
				streams[i] = streamWithClaims(streams[i].Owner, claims.Draw(t, "claims")...)
			} else {
				own = claims.Draw(t, "own")
			}

			admitted := streams[rapid.IntRange(0, 1).Draw(t, "removed"):]

			got := scanner.scan(own, admitted)
			if want := new(claimScanner).scan(own, admitted); !reflect.DeepEqual(got, want) {
				t.Fatalf("got %v, want %v", got, want)
			}
		}
	})
}

// TestScanSkipsUnchangedStreams modifies a stream in place, which gossip never does, to detect whether it is read.
func TestScanSkipsUnchangedStreams(t *testing.T) {
	own := []cluster.Claim{numberedClaim(1)}
	streams := []cluster.Stream{streamWithClaims("a", numberedClaim(2))}

	var scanner claimScanner
	scanner.scan(own, streams)
	maps.Copy(streams[0].Records, streamWithClaims("a", own...).Records)

	if found := scanner.scan(own, streams); len(found) > 0 {
		t.Errorf("the stream was read again: %v", found)
	}
}
