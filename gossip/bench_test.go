package gossip

import (
	"testing"

	"github.com/isthmus-net/isthmus/internal/cluster"
)

// BenchmarkPublish adds or removes one endpoint on a host that has 1,000 endpoints. It covers computing the difference,
// hashing and signing.
func BenchmarkPublish(b *testing.B) {
	tab := newTable(identity(1), 1)
	records := recordsOf(1, 0, 1001)
	for n := 0; b.Loop(); n++ {
		tab.publish(entriesOf(cluster.HostInfo{}, records[:1000+n%2]))
	}
}

// BenchmarkMergeDelta measures the same change on a receiving host. It covers decoding, signature verification, hashing
// and updating the view.
func BenchmarkMergeDelta(b *testing.B) {
	owner, other := newTable(identity(1), 1), newTable(identity(2), 1)
	records := recordsOf(1, 0, 1001)
	var wire [][]byte
	have := summary{owner: hostID(1)}
	for n := range 512 {
		owner.publish(entriesOf(cluster.HostInfo{}, records[:1000+n%2]))
		u, _ := owner.updateSince(have)
		have = owner.streams[hostID(1)].summary(hostID(1))
		wire = append(wire, appendUpdate(nil, u))
	}
	for n := 0; b.Loop(); n++ {
		if n%len(wire) == 0 {
			other.drop(hostID(1))
		}
		d := decoder{b: wire[n%len(wire)]}
		if changed, err := other.merge(d.update()); !changed {
			b.Fatal(err)
		}
	}
}

// BenchmarkMergeSnapshots merges 10,000 records from 100 hosts, as a host does after a restart.
func BenchmarkMergeSnapshots(b *testing.B) {
	var wire [][]byte
	size := 0
	for n := range 100 {
		owner := newTable(identity(n), 1)
		owner.publish(entriesOf(cluster.HostInfo{}, recordsOf(1, n*100, n*100+100)))
		u, _ := owner.updateSince(summary{owner: hostID(n)})
		wire = append(wire, appendUpdate(nil, u))
		size += len(wire[n])
	}
	b.ReportMetric(float64(size), "wire-B")
	for b.Loop() {
		tab := newTable(identity(200), 1)
		for _, w := range wire {
			d := decoder{b: w}
			if changed, err := tab.merge(d.update()); !changed {
				b.Fatal(err)
			}
		}
		tab.root()
	}
}
