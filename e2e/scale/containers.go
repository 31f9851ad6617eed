package main

import (
	"crypto/rand"
	"maps"
	"time"

	"github.com/isthmus-net/isthmus/internal/cluster"
	"github.com/isthmus-net/isthmus/internal/ledger/ledgertest"
)

const (
	blockSize  = 8                      // addresses in each block of a simulated host
	namesDelay = 300 * time.Millisecond // time between the two gossip updates of a start
)

// start identifies a simulated host and a network by their numbers, which begin at 0.
type start struct{ Host, Network int }

// newContainer returns the record of a container that has the address at an offset of the host's block.
func (v *clusterView) newContainer(host cluster.HostID, network, offset int) cluster.Record {
	lease := v.host.ledger.State().LeasesOf(ledgertest.PoolOf(network), host)[0]

	r := cluster.Record{Network: uint32(network + 1), Endpoint: cluster.EndpointIDOf(rand.Text()), IPv4: lease.Block.Addr(), Lease4: lease.ID}
	for range offset {
		r.IPv4 = r.IPv4.Next()
	}

	r.MAC[0] = 2
	_, _ = rand.Read(r.MAC[1:])

	return r
}

func withNames(r cluster.Record) cluster.Record {
	id := r.Endpoint.String()[:12]
	r.Name = "app-" + id
	r.Names = cluster.NamesOf([]string{r.Name, id})

	return r
}

// publish adds records to the stream of a simulated host, and removes the containers that had their addresses.
func (v *clusterView) publish(host int, records ...cluster.Record) {
	v.mu.Lock()
	defer v.mu.Unlock()

	next := maps.Clone(v.streams[host].Records)
	for _, r := range records {
		maps.DeleteFunc(next, func(_ cluster.RecordKey, old cluster.Record) bool { return old.IPv4 == r.IPv4 })
		next[r.Key()] = r
	}

	v.streams[host].Records = next
}

// addContainers gives each simulated host count containers, spread evenly over the networks.
func (v *clusterView) addContainers(count, networks int) {
	for host, m := range v.members {
		var records []cluster.Record
		for i := range count {
			network := (host*count + i) % networks
			records = append(records, withNames(v.newContainer(m.ID, network, 1+i/networks)))
		}

		v.publish(host, records...)
	}
}

// startContainer publishes an endpoint and then its names, as a real host does. It uses the last address of the block.
func (v *clusterView) startContainer(s start) {
	host := s.Host % len(v.members)
	r := v.newContainer(v.members[host].ID, s.Network, blockSize-1)

	v.publish(host, r)
	v.changed.Notify()

	time.Sleep(namesDelay)

	v.publish(host, withNames(r))
	v.changed.Notify()
}

// toggleMember makes the first simulated host fail, or recover if it has failed.
func (v *clusterView) toggleMember() {
	v.mu.Lock()
	defer v.mu.Unlock()

	m := &v.members[0]
	m.Since = time.Now()

	if m.State == cluster.Alive {
		m.State = cluster.Failed
	} else {
		m.State = cluster.Alive
	}

	v.changed.Notify()
}
