package main

import (
	"maps"
	"net/netip"
	"reflect"
	"slices"
	"sync"

	"github.com/isthmus-net/isthmus/gossip"
	"github.com/isthmus-net/isthmus/internal/cluster"
	"github.com/isthmus-net/isthmus/internal/ledger"
	"github.com/isthmus-net/isthmus/internal/notify"
)

// clusterView completes what the driver of the measured host knows about the simulated hosts, which neither open a session
// with the ledger nor gossip. To the driver they are admitted and alive, and they publish their networks, blocks
// and containers.
type clusterView struct {
	host    *host
	changed notify.List // notified when gossip or a simulated host changes

	mu      sync.Mutex
	members []cluster.Member
	streams []cluster.Stream
	source  *cluster.State // the ledger's cluster state
	viewed  *cluster.State // source, with a session for each simulated host
}

// addSimulatedHosts adds the hosts of the cluster state that have no address, optionally with their gossip records.
func (v *clusterView) addSimulatedHosts(records bool) {
	v.mu.Lock()
	defer v.mu.Unlock()
	r := v.host.ledger.State()
	for i, id := range slices.Sorted(maps.Keys(r.Hosts)) {
		if r.Hosts[id].Address.IsValid() {
			continue
		}
		info := cluster.HostInfo{Name: r.Hosts[id].Name, VTEP: netip.AddrFrom4([4]byte{100, 64, byte(i >> 8), byte(i)}), MTU: 1500}
		v.members = append(v.members, cluster.Member{ID: id, State: cluster.Alive, Info: info})
		s := cluster.Stream{Owner: id, Info: info, Records: map[cluster.RecordKey]cluster.Record{}}
		if records {
			publishHoldings(r, s)
		}
		v.streams = append(v.streams, s)
	}
	v.source = nil
}

// publishHoldings adds to a stream the records that a host without containers publishes: one for each network and each block.
func publishHoldings(r *cluster.State, s cluster.Stream) {
	add := func(record cluster.Record) { s.Records[record.Key()] = record }
	for id, n := range r.Networks {
		if n.HeldBy(s.Owner) {
			add(cluster.Record{Network: id})
		}
	}
	for l := range r.Leases.OfHost(s.Owner) {
		add(cluster.Record{Claim: l.Claim()})
	}
}

// viewedLedger is the ledger as the driver sees it.
type viewedLedger struct {
	*ledger.Ledger
	view *clusterView
}

// State shares the map of hosts between versions whenever the ledger does.
func (l viewedLedger) State() *cluster.State {
	v := l.view
	v.mu.Lock()
	defer v.mu.Unlock()
	r := l.Ledger.State()
	if r == v.source {
		return v.viewed
	}
	next := *r
	if v.source != nil && reflect.DeepEqual(r.Hosts, v.source.Hosts) {
		next.Hosts = v.viewed.Hosts
	} else {
		next.Hosts = maps.Clone(r.Hosts)
		for _, m := range v.members {
			h := next.Hosts[m.ID]
			h.Session, h.VTEP = 1, m.Info.VTEP
			next.Hosts[m.ID] = h
		}
	}
	v.source, v.viewed = r, &next
	return v.viewed
}

// viewedGossip is gossip as the driver sees it.
type viewedGossip struct {
	*gossip.Cluster
	view *clusterView
}

func (g viewedGossip) Subscribe() <-chan struct{} { return g.view.changed.Subscribe() }

func (g viewedGossip) Members() []cluster.Member {
	g.view.mu.Lock()
	defer g.view.mu.Unlock()
	return append(g.Cluster.Members(), g.view.members...)
}

func (g viewedGossip) Streams() []cluster.Stream {
	g.view.mu.Lock()
	defer g.view.mu.Unlock()
	return append(g.Cluster.Streams(), g.view.streams...)
}
