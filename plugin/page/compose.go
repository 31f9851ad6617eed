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
	"github.com/isthmus-net/isthmus/ipam/lease"
	"github.com/isthmus-net/isthmus/plugin/report"
)

// firstNames is how many containers of a host are named in the picture.
const firstNames = 6

// compose makes the answer out of what this host knows and what others told, but for the search: all endpoints are in it.
func compose(s Snapshot, views map[cluster.HostID]View) Answer {
	registry := s.Registry
	if registry == nil { // there is no cluster yet
		registry = &cluster.Registry{}
	}
	views[s.Status.Host] = s.View()
	a := Answer{
		Host: s.Status.Name, Version: s.Status.Version, Cluster: s.Status.Cluster, Encrypted: s.Status.HasKey, Voters: s.Status.Ledger.Quorum,
		Told: len(views), Hosts: hostsOf(s.Status.Members),
	}
	at := map[cluster.HostID]int{}
	for i, h := range a.Hosts {
		at[h.ID] = i
	}
	a.Ways = waysOf(at, a.Hosts, registry.Networks, views)
	var index map[uint32]int
	a.Networks, index = networksOf(registry, s.Status.Networks)
	a.Endpoints = endpointsOf(s.Records, at, index, a.Networks)
	a.Found = len(a.Endpoints)
	for _, e := range a.Endpoints {
		h := &a.Hosts[e.Host]
		if h.Containers++; e.Name != "" && len(h.First) < firstNames {
			h.First = append(h.First, e.Name)
		}
	}
	a.Problems, a.Hidden = problemsOf(problem.Host{ID: s.Status.Host, Name: s.Status.Name}, views, a.Hosts, at, a.Networks)
	a.Events = eventsOf(views, a.Hosts, at)
	return a
}

func hostsOf(members []cluster.Member) []Member {
	out := []Member{}
	for _, m := range members {
		if m.State == cluster.Left {
			continue
		}
		h := Member{ID: m.ID, Name: m.Info.Name, Address: m.Address.Addr().Unmap(), State: m.State, Since: m.Since, MTU: m.Info.MTU, Version: m.Info.Version}
		if m.Info.Inside.IsValid() { // nobody knows it by the other one
			h.Address = m.Info.Inside
		}
		out = append(out, h)
	}
	slices.SortFunc(out, func(a, b Member) int { return cmp.Or(a.Address.Compare(b.Address), cmp.Compare(a.ID, b.ID)) })
	return out
}

// networksOf lists the networks of the cluster by subnet, and where each is in the list. Names are those that this host's
// engine has, or else those of their subnets.
func networksOf(r *cluster.Registry, here []driver.NetworkStatus) ([]Network, map[uint32]int) {
	leased := map[cluster.PoolKey]int{}
	for _, l := range r.Leases.All() {
		if have := leased[l.Pool]; have < math.MaxInt32 { // of an IPv6 subnet, nobody counts them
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
		if k := slices.IndexFunc(here, func(s driver.NetworkStatus) bool { return s.ID == n.ID }); k >= 0 {
			net.MTU = here[k].MTU
			for _, id := range here[k].Docker {
				net.Name = cmp.Or(here[k].Names[id], net.Name)
			}
		}
		out, at[n.ID] = append(out, net), i
	}
	return out, at
}

func scopeOf(r *cluster.Registry, key cluster.PoolKey) lease.Scope {
	p := r.Pools[key]
	return lease.Scope{Pool: key.Prefix, Within: key.Prefix, Gateway: p.Gateway, Reserved: p.Reserved}
}

// endpointsOf lists containers by network and address, and counts the addresses that are used in each network.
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
			if r.Endpoint != (cluster.EndpointID{}) { // else it is one of the host itself
				out = append(out, Endpoint{
					Name: r.Name, Names: othersOf(r), Address: r.IPv4, Address6: r.IPv6, Host: host, Network: network, Waiting: r.Waiting,
				})
			}
		}
	}
	slices.SortFunc(out, func(a, b Endpoint) int {
		return cmp.Or(cmp.Compare(a.Network, b.Network), a.Address.Compare(b.Address), a.Address6.Compare(b.Address6), cmp.Compare(a.Name, b.Name))
	})
	return out
}

// othersOf are the names of an endpoint that its container is not called itself.
func othersOf(r cluster.Record) cluster.Names {
	return cluster.NamesOf(slices.DeleteFunc(r.Names.List(), func(name string) bool { return name == r.Name }))
}

const eventsMost = 100

// newest returns the newest events, the last one first.
func newest(events []report.Event) []report.Event {
	out := report.List(slices.Clone(events))
	slices.SortStableFunc(out, func(a, b report.Event) int { return b.Time.Compare(a.Time) })
	return out[:min(len(out), eventsMost)]
}

// eventsOf joins the events of several hosts, the newest one first. What many notice at about the same time is told once.
func eventsOf(views map[cluster.HostID]View, hosts []Member, at map[cluster.HostID]int) []Event {
	all := []Event{}
	for id, view := range views {
		for _, told := range view.Events {
			e := Event{Event: told}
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
	return all[:min(len(all), eventsMost)]
}

// Answer is what the page shows; web/answer.d.ts has it for the page's code. Hosts and networks are meant by their positions.
// There is no clock in it: it stays the same while nothing happens.
type Answer struct {
	Host      string        `json:"host"` // that answers
	Version   string        `json:"version"`
	Cluster   cluster.ID    `json:"cluster"`
	Encrypted bool          `json:"encrypted"` // what hosts tell each other; each network says it of its containers
	Voters    ledger.Quorum `json:"voters"`
	Told      int           `json:"told"`             // hosts that told what they see
	Asking    bool          `json:"asking,omitempty"` // more are about to
	Problems  []Problem     `json:"problems"`
	Hidden    int           `json:"hidden,omitempty"` // problems above problemsMost
	Hosts     []Member      `json:"hosts"`            // by address
	Ways      []string      `json:"ways"`             // see waysOf
	Networks  []Network     `json:"networks"`
	Endpoints []Endpoint    `json:"endpoints"` // the first of those that were asked for
	Found     int           `json:"found"`     // how many these are
	Events    []Event       `json:"events"`    // the newest one first
}

// Problem is one that some hosts have. Those of earlier releases have no code, and are about nobody.
type Problem struct {
	Cause   string `json:"cause"`
	Remedy  string `json:"remedy,omitempty"` // commands are in backquotes
	On      []int  `json:"on"`               // hosts that have it; the words are those of the first one
	About   []int  `json:"about,omitempty"`  // other hosts that it is about
	Network *int   `json:"network,omitempty"`

	Code    problem.Code  `json:"code,omitempty"`
	Level   problem.Level `json:"level,omitempty"`
	Since   time.Time     `json:"since,omitzero"`
	Because problem.Code  `json:"because,omitempty"` // it comes of another problem, and ends with that
	Behind  *int          `json:"behind,omitempty"`  // where that one is in the list

	Run       string   `json:"run,omitempty"`       // the command of the remedy
	RunOn     []string `json:"runOn,omitempty"`     // names of the hosts on which to type it, which need not be members
	Harm      string   `json:"harm,omitempty"`      // what it does where the diagnosis is wrong
	Otherwise []int    `json:"otherwise,omitempty"` // hosts whose own remedy differs, such as by the name of a link
}

// Event is something that happened in the cluster.
type Event struct {
	report.Event
	By string `json:"by,omitempty"` // the host that means itself by "here" in it; empty: it tells of a member, and names that
}

// Member is one host on the page.
type Member struct {
	ID         cluster.HostID      `json:"id"`
	Name       string              `json:"name"`
	Address    netip.Addr          `json:"address"`
	State      cluster.MemberState `json:"state"`
	Since      time.Time           `json:"since"`
	MTU        int                 `json:"mtu"`
	Version    string              `json:"version"`
	Containers int                 `json:"containers"`
	First      []string            `json:"first,omitempty"` // names of a few of them
}

// Network is one network of the cluster, with the addresses of its smallest subnet.
type Network struct {
	Name    string `json:"name,omitempty"`
	Subnets string `json:"subnets"`
	Mode    string `json:"mode"`
	MTU     int    `json:"mtu,omitempty"` // where this host has the network
	Hosts   int    `json:"hosts"`
	Size    int    `json:"size"`   // addresses that containers can have
	Leased  int    `json:"leased"` // of these, that hosts hold
	Used    int    `json:"used"`

	Encrypted bool `json:"encrypted"`         // packets of its containers, between hosts
	Removed   bool `json:"removed,omitempty"` // no host has it, but the cluster still reserves its addresses
}

// Endpoint is a container in a network.
type Endpoint struct {
	Name     string        `json:"name,omitempty"`
	Names    cluster.Names `json:"names,omitempty"` // by which others find it
	Address  netip.Addr    `json:"address,omitzero"`
	Address6 netip.Addr    `json:"address6,omitzero"`
	Host     int           `json:"host"`
	Network  int           `json:"network"`
	Waiting  bool          `json:"waiting,omitempty"` // its health check has not passed
}

const (
	askAtOnce = 8
	askBound  = 3 * time.Second // of one host
	// askEvery is how old the views of others may be. In a large cluster they may be older, so that ten hosts are asked a second.
	askEvery = 10 * time.Second
	askPause = time.Second / 10
	// keepViews is when a host that tells nothing is asked again, such as one of an earlier release, and how long a view
	// counts at least.
	keepViews = time.Minute
)

// others has what other hosts told of themselves. Only requests for the page make it ask them: while nobody looks, it does
// nothing.
type others struct {
	ask func(context.Context, cluster.Member) (View, error)

	mu     sync.Mutex
	told   map[cluster.HostID]told
	asking bool
}

type told struct {
	view View
	got  time.Time // when the view came; zero: none ever did
	next time.Time // when to ask again
}

// views returns the newest ones, and has hosts asked whose turn it is. more says that others are about to answer for the
// first time.
func (o *others) views(members []cluster.Member, now time.Time) (views map[cluster.HostID]View, more bool) {
	o.mu.Lock()
	defer o.mu.Unlock()
	every := max(askEvery, time.Duration(len(members))*askPause)
	views, told := map[cluster.HostID]View{}, map[cluster.HostID]told{} // without the hosts that left
	var due []cluster.Member
	for _, m := range members {
		have, known := o.told[m.ID]
		if known {
			told[m.ID] = have
		}
		if now.Sub(have.got) < max(keepViews, 2*every) {
			views[m.ID] = have.view
		}
		if !now.Before(have.next) {
			due = append(due, m)
			more = more || !known
		}
	}
	o.told = told
	if len(due) > 0 && !o.asking {
		o.asking = true
		go o.round(due, every)
	}
	return views, more
}

// round asks some hosts once.
func (o *others) round(hosts []cluster.Member, every time.Duration) {
	var group errgroup.Group
	group.SetLimit(askAtOnce)
	for _, m := range hosts {
		group.Go(func() error {
			ctx, cancel := context.WithTimeout(context.Background(), askBound)
			defer cancel()
			view, err := o.ask(ctx, m)
			o.mu.Lock()
			defer o.mu.Unlock()
			now, have := time.Now(), o.told[m.ID]
			if have.next = now.Add(keepViews); err == nil {
				view.Problems, view.Events = view.Problems[:min(len(view.Problems), problemsMost)], view.Events[:min(len(view.Events), eventsMost)]
				have = told{view: view, got: now, next: now.Add(every)}
			}
			o.told[m.ID] = have
			return nil
		})
	}
	_ = group.Wait()
	o.mu.Lock()
	defer o.mu.Unlock()
	o.asking = false
}

// asked are the members that can answer.
func asked(self cluster.HostID, members []cluster.Member) (out []cluster.Member) {
	for _, m := range members {
		if m.ID != self && m.State == cluster.Alive {
			out = append(out, m)
		}
	}
	return out
}
