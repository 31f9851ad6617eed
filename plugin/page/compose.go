package page

import (
	"cmp"
	"context"
	"math"
	"net/netip"
	"slices"
	"strings"
	"sync"
	"time"

	"golang.org/x/sync/errgroup"

	"github.com/isthmus-net/isthmus/driver"
	"github.com/isthmus-net/isthmus/internal/cluster"
	"github.com/isthmus-net/isthmus/internal/ledger"
	"github.com/isthmus-net/isthmus/internal/problem"
	"github.com/isthmus-net/isthmus/internal/vip"
	"github.com/isthmus-net/isthmus/ipam/lease"
	"github.com/isthmus-net/isthmus/plugin/report"
)

// maxNamesPerHost is the number of container names that the diagram shows for each host.
const maxNamesPerHost = 6

// compose builds the overview from the local snapshot and the views of other hosts. The result contains all endpoints;
// search filters them later.
func compose(s Snapshot, views map[cluster.HostID]View) Overview {
	registry := s.Registry
	if registry == nil { // no cluster exists yet
		registry = &cluster.State{}
	}
	views[s.Status.Host] = s.View()
	a := Overview{
		Host: s.Status.Name, Version: s.Status.Version, Cluster: s.Status.Cluster, Encrypted: s.Status.HasKey, Voters: s.Status.Ledger.Quorum,
		Reporting: len(views), Hosts: hostsOf(s.Status.Members),
	}
	at := map[cluster.HostID]int{}
	for i, h := range a.Hosts {
		at[h.ID] = i
	}
	a.Paths = pathMatrix(at, a.Hosts, registry.Networks, views)
	var index map[uint32]int
	a.Networks, index = networksOf(registry, s.Status.Networks)
	a.Endpoints = endpointsOf(s.Records, at, index, a.Networks)
	a.Found = len(a.Endpoints)
	countContainers(a.Hosts, a.Endpoints)
	a.Problems, a.Hidden = problemsOf(problem.Host{ID: s.Status.Host, Name: s.Status.Name}, views, a.Hosts, at, a.Networks)
	a.Events = eventsOf(views, a.Hosts, at)
	return a
}

// countContainers sets the number and the first names of each host's containers. A container has an endpoint in each of its
// networks, and only its name shows that these endpoints belong together.
func countContainers(hosts []Member, endpoints []Endpoint) {
	type container struct {
		host int
		name string
	}

	isCounted := map[container]bool{}
	for _, e := range endpoints {
		if isCounted[container{e.Host, e.Name}] {
			continue
		}

		h := &hosts[e.Host]
		h.Containers++

		if e.Name == "" {
			continue
		}

		isCounted[container{e.Host, e.Name}] = true
		if len(h.First) < maxNamesPerHost {
			h.First = append(h.First, e.Name)
		}
	}
}

func hostsOf(members []cluster.Member) []Member {
	out := []Member{}
	for _, m := range members {
		if m.State == cluster.Left {
			continue
		}
		h := Member{ID: m.ID, Name: m.Info.Name, Address: m.Address.Addr().Unmap(), State: m.State, Since: m.Since, MTU: m.Info.MTU, Version: m.Info.Version}
		if m.Info.PrivateAddr.IsValid() { // behind NAT: show the address that users know
			h.Address = m.Info.PrivateAddr
		}
		out = append(out, h)
	}
	slices.SortFunc(out, func(a, b Member) int { return cmp.Or(a.Address.Compare(b.Address), cmp.Compare(a.ID, b.ID)) })
	return out
}

// networksOf returns the cluster's networks, sorted by subnet, and a map from network ID to list index. It uses the
// network names from the local engine, and falls back to the names of the pools.
func networksOf(r *cluster.State, local []driver.NetworkStatus) ([]Network, map[uint32]int) {
	leased := map[cluster.PoolKey]int{}
	for _, l := range r.Leases.All() {
		if have := leased[l.Pool]; have < math.MaxInt32 { // cap the count, which is meaningless for IPv6 subnets
			leased[l.Pool] = have + min(scopeOf(r, l.Pool).Size(l.Block)-len(l.Without), math.MaxInt32)
		}
	}
	nets := make([]cluster.Network, 0, len(r.Networks))
	for _, n := range r.Networks {
		nets = append(nets, n)
	}
	slices.SortFunc(nets, func(a, b cluster.Network) int {
		return cmp.Or(slices.CompareFunc(a.Pools, b.Pools, cluster.ComparePools), cmp.Compare(a.ID, b.ID))
	})
	out, at := []Network{}, map[uint32]int{}
	for i, n := range nets {
		net := Network{Mode: n.Def.Mode, MTU: n.Def.MTU, Hosts: len(n.Holders), Size: math.MaxInt, Encrypted: n.Def.Encrypt != "" && n.Def.Encrypt != "off"}
		net.Removed = len(n.Holders) == 0
		var subnets []string
		for _, key := range n.Pools {
			subnets = append(subnets, key.String())
			net.Name = cmp.Or(net.Name, r.Pools[key].Name)
			if size := scopeOf(r, key).Size(key.Prefix); size < net.Size {
				net.Size, net.Leased = size, leased[key]
			}
		}
		net.Subnets = strings.Join(subnets, " + ")
		if k := slices.IndexFunc(local, func(s driver.NetworkStatus) bool { return s.ID == n.ID }); k >= 0 {
			net.MTU = local[k].MTU
			net.Services = local[k].Services
			net.Options = local[k].Options
			for _, id := range local[k].Docker {
				net.Name = cmp.Or(local[k].Names[id], net.Name)
			}
		}
		out, at[n.ID] = append(out, net), i
	}
	return out, at
}

func scopeOf(r *cluster.State, key cluster.PoolKey) lease.Scope {
	p := r.Pools[key]
	return lease.Scope{Pool: key.Prefix, Within: key.Prefix, Gateway: p.Gateway, Reserved: p.Reserved}
}

// endpointsOf returns the container endpoints, sorted by network and address. It also increments the Used counter of
// each network.
func endpointsOf(records []cluster.Stream, hosts map[cluster.HostID]int, networks map[uint32]int, count []Network) []Endpoint {
	out := []Endpoint{}
	for _, s := range records {
		host, member := hosts[s.Owner]
		for _, r := range s.Records {
			network, known := networks[r.Network]
			if !member || !known || r.Network == 0 {
				continue
			}
			if r.IPv4.IsValid() || r.IPv6.IsValid() {
				count[network].Used++
			}
			if r.Endpoint != (cluster.EndpointID{}) { // otherwise the address belongs to the host itself
				out = append(out, Endpoint{
					Name: r.Name, Names: aliasesOf(r), Address: r.IPv4, Address6: r.IPv6, Host: host, Network: network, Waiting: r.Waiting,
				})
			}
		}
	}
	slices.SortFunc(out, func(a, b Endpoint) int {
		return cmp.Or(cmp.Compare(a.Network, b.Network), a.Address.Compare(b.Address), a.Address6.Compare(b.Address6), cmp.Compare(a.Name, b.Name))
	})
	return out
}

// aliasesOf returns the names of an endpoint other than the container name.
func aliasesOf(r cluster.Record) cluster.Names {
	return cluster.NamesOf(slices.DeleteFunc(r.Names.List(), func(name string) bool { return name == r.Name }))
}

const maxEvents = 100

// newest returns up to maxEvents events, newest first.
func newest(events []report.Event) []report.Event {
	out := report.NonNil(slices.Clone(events))
	slices.SortStableFunc(out, func(a, b report.Event) int { return b.Time.Compare(a.Time) })
	return out[:min(len(out), maxEvents)]
}

// eventsOf merges the events of all hosts, newest first. An event that several hosts record at about the same time
// appears only once.
func eventsOf(views map[cluster.HostID]View, hosts []Member, at map[cluster.HostID]int) []Event {
	all := []Event{}
	for id, view := range views {
		for _, event := range view.Events {
			e := Event{Event: event}
			if i, ok := at[id]; ok && (e.Host == "" || e.Kind != "member") {
				e.By = hosts[i].Name
			}
			e.Host = cmp.Or(e.Host, e.By)
			all = append(all, e)
		}
	}
	slices.SortFunc(all, func(a, b Event) int {
		return cmp.Or(a.Time.Compare(b.Time), cmp.Compare(a.Host, b.Host), cmp.Compare(a.Text, b.Text), cmp.Compare(a.By, b.By))
	})
	last := map[[3]string]int64{}
	all = slices.DeleteFunc(all, func(e Event) bool {
		key, now := [3]string{e.Kind, e.Host, e.Text}, e.Time.Unix()
		before, known := last[key]
		last[key] = now
		return known && now-before < 60
	})
	slices.SortStableFunc(all, func(a, b Event) int { return b.Time.Compare(a.Time) })
	return all[:min(len(all), maxEvents)]
}

// Overview is the content of /status.json. web/overview.d.ts declares the same type for the scripts. Hosts and networks
// are referenced by list index. It contains no current time, so it stays identical while nothing changes.
type Overview struct {
	Host      string        `json:"host"` // the host that serves the page
	Version   string        `json:"version"`
	Cluster   cluster.ID    `json:"cluster"`
	Encrypted bool          `json:"encrypted"` // control traffic; see Network.Encrypted for container traffic
	Voters    ledger.Quorum `json:"voters"`
	Reporting int           `json:"told"`             // number of hosts whose views are included
	Fetching  bool          `json:"asking,omitempty"` // more views are being fetched
	Problems  []Problem     `json:"problems"`
	Hidden    int           `json:"hidden,omitempty"` // number of problems beyond maxProblems
	Hosts     []Member      `json:"hosts"`            // sorted by address
	Paths     []string      `json:"ways"`             // see pathMatrix
	Networks  []Network     `json:"networks"`
	Endpoints []Endpoint    `json:"endpoints"` // the first endpoints that match the search
	Found     int           `json:"found"`     // total number of matching endpoints
	Events    []Event       `json:"events"`    // newest first
}

// Problem is a problem that one or more hosts report.
type Problem struct {
	Cause   string `json:"cause"`
	Remedy  string `json:"remedy,omitempty"` // commands are enclosed in backquotes
	On      []int  `json:"on"`               // hosts that report it; the text comes from the first
	About   []int  `json:"about,omitempty"`  // other hosts that it concerns
	Network *int   `json:"network,omitempty"`

	Code       problem.Code  `json:"code,omitempty"`
	Level      problem.Level `json:"level,omitempty"`
	Since      time.Time     `json:"since,omitzero"`
	Because    problem.Code  `json:"because,omitempty"` // code of the root cause, if this is a consequence
	CauseIndex *int          `json:"behind,omitempty"`  // index of the root cause in the list

	Run             string   `json:"run,omitempty"`       // the command in the remedy
	RunOn           []string `json:"runOn,omitempty"`     // names of the hosts on which to run it; not necessarily members
	Harm            string   `json:"harm,omitempty"`      // the damage it does if the diagnosis is wrong
	DifferentRemedy []int    `json:"otherwise,omitempty"` // hosts whose remedy differs, for example in an interface name
}

// Event is an event from one of the hosts in the cluster.
type Event struct {
	report.Event
	By string `json:"by,omitempty"` // the host that recorded it; empty for member events, whose text names the host
}

// Member describes one host on the page.
type Member struct {
	ID         cluster.HostID      `json:"id"`
	Name       string              `json:"name"`
	Address    netip.Addr          `json:"address"`
	State      cluster.MemberState `json:"state"`
	Since      time.Time           `json:"since"`
	MTU        int                 `json:"mtu"`
	Version    string              `json:"version"`
	Containers int                 `json:"containers"`
	First      []string            `json:"first,omitempty"` // names of the first few containers
}

// Network describes one network of the cluster. The address counts refer to its smallest subnet.
type Network struct {
	Name    string `json:"name,omitempty"`
	Subnets string `json:"subnets"`
	Mode    string `json:"mode"`
	MTU     int    `json:"mtu,omitempty"` // set if the network exists on this host
	Hosts   int    `json:"hosts"`
	Size    int    `json:"size"`   // number of addresses available to containers
	Leased  int    `json:"leased"` // number of those addresses that hosts lease
	Used    int    `json:"used"`

	Encrypted bool `json:"encrypted"`         // container traffic between hosts is encrypted
	Removed   bool `json:"removed,omitempty"` // no host has the network, but its addresses are still reserved

	Services []vip.Service     `json:"services,omitempty"` // as defined on this host
	Options  map[string]string `json:"options,omitempty"`  // see driver.NetworkStatus
}

// Endpoint describes a container's attachment to a network.
type Endpoint struct {
	Name     string        `json:"name,omitempty"`
	Names    cluster.Names `json:"names,omitempty"` // additional DNS names
	Address  netip.Addr    `json:"address,omitzero"`
	Address6 netip.Addr    `json:"address6,omitzero"`
	Host     int           `json:"host"`
	Network  int           `json:"network"`
	Waiting  bool          `json:"waiting,omitempty"` // the container is not healthy, or is stopping or paused
}

const (
	maxConcurrentFetches = 8
	fetchTimeout         = 3 * time.Second // per host
	// fetchInterval is how often the view of each host is refreshed. In a large cluster the interval grows, so that ten
	// hosts are queried per second.
	fetchInterval        = 10 * time.Second
	fetchIntervalPerHost = time.Second / 10
	// viewTTL is the minimum time for which a view stays valid. It is also the retry delay for a host that returns no
	// view.
	viewTTL = time.Minute
)

// viewCache caches the views of the other hosts. Only requests for the page trigger a refresh, so it causes no traffic
// while the page is not open.
type viewCache struct {
	fetch func(context.Context, cluster.Member) (View, error)

	mu         sync.Mutex
	entries    map[cluster.HostID]cachedView
	refreshing bool
}

type cachedView struct {
	view       View
	receivedAt time.Time // when the view was received; zero if never
	next       time.Time // when to fetch it again
}

// views returns the cached views, and starts a background refresh for the hosts that are due. more reports whether some
// hosts are being queried for the first time.
func (o *viewCache) views(members []cluster.Member, now time.Time) (views map[cluster.HostID]View, more bool) {
	o.mu.Lock()
	defer o.mu.Unlock()
	every := max(fetchInterval, time.Duration(len(members))*fetchIntervalPerHost)
	views, entries := map[cluster.HostID]View{}, map[cluster.HostID]cachedView{} // rebuilt to drop hosts that have left
	var due []cluster.Member
	for _, m := range members {
		have, known := o.entries[m.ID]
		if known {
			entries[m.ID] = have
		}
		if now.Sub(have.receivedAt) < max(viewTTL, 2*every) {
			views[m.ID] = have.view
		}
		if !now.Before(have.next) {
			due = append(due, m)
			more = more || !known
		}
	}
	o.entries = entries
	if len(due) > 0 && !o.refreshing {
		o.refreshing = true
		go o.refresh(due, every)
	}
	return views, more
}

// refresh fetches the view of each given host once.
func (o *viewCache) refresh(hosts []cluster.Member, every time.Duration) {
	var group errgroup.Group
	group.SetLimit(maxConcurrentFetches)
	for _, m := range hosts {
		group.Go(func() error {
			ctx, cancel := context.WithTimeout(context.Background(), fetchTimeout)
			defer cancel()
			view, err := o.fetch(ctx, m)
			o.mu.Lock()
			defer o.mu.Unlock()
			now, have := time.Now(), o.entries[m.ID]
			if have.next = now.Add(viewTTL); err == nil {
				view.Problems, view.Events = view.Problems[:min(len(view.Problems), maxProblems)], view.Events[:min(len(view.Events), maxEvents)]
				have = cachedView{view: view, receivedAt: now, next: now.Add(every)}
			}
			o.entries[m.ID] = have
			return nil
		})
	}
	_ = group.Wait()
	o.mu.Lock()
	defer o.mu.Unlock()
	o.refreshing = false
}

// aliveRemotes returns the other members that are alive.
func aliveRemotes(self cluster.HostID, members []cluster.Member) (out []cluster.Member) {
	for _, m := range members {
		if m.ID != self && m.State == cluster.Alive {
			out = append(out, m)
		}
	}
	return out
}
