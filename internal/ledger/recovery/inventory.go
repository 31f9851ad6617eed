package recovery

import (
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"maps"
	"net/netip"
	"slices"
	"strings"
	"sync"
	"time"

	"github.com/isthmus-net/isthmus/internal/cluster"
	"github.com/isthmus-net/isthmus/internal/ledger/rpc"
	"github.com/isthmus-net/isthmus/internal/ledger/rules"
)

// inventoryTimeout limits the collection of inventories from other hosts.
const inventoryTimeout = 3 * time.Second

// inventory returns this host's input to a rebuild.
func (r *Recovery) inventory() (rpc.Inventory, error) {
	out := rpc.Inventory{State: r.Cache.State()}
	if own := r.Self.Replica(); own != nil {
		if log := own.State(); rules.Newer(log, out.State) {
			out.State = log
		}
		var err error
		if out.Tail, out.Term, err = own.Store.Tail(out.State); err != nil {
			return rpc.Inventory{}, fmt.Errorf("read the tail of the Raft log: %w", err)
		}
	}
	out.Claims = r.Self.Claims()
	out.Host = cluster.Host{ID: r.Self.Host, Name: r.Self.Hello.Name, PublicKey: r.Self.Hello.PublicKey, VTEP: r.Self.Hello.VTEP, Address: r.Self.Hello.Address, Machine: r.Self.Hello.Machine}
	if h, ok := out.State.Hosts[r.Self.Host]; ok {
		out.Host = h
	}
	out.Leader = r.leader()
	return out, nil
}

// briefThreshold is the state size, in bytes, above which hosts send a brief inventory. A thousand hosts could not all
// send a larger state within inventoryTimeout.
const briefThreshold = 64 << 10

func (r *Recovery) serveInventory(_ context.Context, from cluster.HostID, req rpc.InventoryRequest) (rpc.Inventory, error) {
	if id := r.Self.Cluster(); id != req.Cluster || id == "" {
		return rpc.Inventory{}, fmt.Errorf("this host belongs to cluster %q, not to %q", id, req.Cluster)
	}
	i, err := r.inventory()
	if all := i.State; err == nil && req.Brief && rules.Size(all) > briefThreshold {
		i.Brief, i.State = true, &cluster.State{Cluster: all.Cluster, Gen: all.Gen, Index: all.Index, Hosts: map[cluster.HostID]cluster.Host{from: all.Hosts[from]}}
	}
	return i, err
}

func (r *Recovery) serveFullInventory(ctx context.Context, from cluster.HostID, req rpc.InventoryRequest, send func(any) error) error {
	i, err := r.serveInventory(ctx, from, rpc.InventoryRequest{Cluster: req.Cluster})
	if err != nil {
		return err
	}
	pieces, err := rpc.Pack(i)
	for n := 0; err == nil && n < len(pieces); n++ {
		err = send(pieces[n])
	}
	return err
}

// leader returns the leader that currently serves this host, or the zero value if there is none.
func (r *Recovery) leader() rpc.Server {
	if available, _ := r.Self.Available.Get(); !available {
		return rpc.Server{}
	}
	for _, s := range r.Peers.Servers() {
		if s.Leader {
			return s
		}
	}
	return rpc.Server{Name: "a leader", Host: "unknown"}
}

// askAll collects the inventories of all known hosts, including the hosts listed in more. It returns the inventories,
// starting with this host's, and the address at which each host responded.
func (r *Recovery) askAll(ctx context.Context, id cluster.ID, more *cluster.State) ([]rpc.Inventory, []netip.AddrPort, error) {
	own, err := r.inventory()
	if err != nil {
		return nil, nil, err
	}
	ctx, cancel := context.WithTimeout(ctx, inventoryTimeout)
	defer cancel()
	addresses := map[netip.AddrPort]bool{}
	for _, state := range []*cluster.State{own.State, more} {
		for _, places := range r.Peers.Members(state) {
			for _, at := range places {
				addresses[at] = true
			}
		}
	}
	joining, cancelJoin := context.WithTimeout(ctx, rpc.Timeout)
	for _, a := range r.Peers.AskEntries(joining, r.Peers.Join) {
		if a.Err == nil && !a.Self && a.Address.IsValid() {
			addresses[a.Address] = true
		}
	}
	cancelJoin()
	var mu sync.Mutex
	var asking sync.WaitGroup
	answers := map[cluster.HostID]answer{}
	for at := range addresses {
		asking.Go(func() {
			i, err := rpc.TakeInventory.Call(ctx, r.Peers.Client, at, rpc.InventoryRequest{Cluster: id, Brief: true})
			if err != nil || i.State == nil || i.Host.ID == r.Self.Host {
				return
			}
			mu.Lock()
			defer mu.Unlock()
			answers[i.Host.ID] = answer{i, at}
		})
	}
	asking.Wait()
	out, places := []rpc.Inventory{own}, []netip.AddrPort{{}}
	for _, host := range slices.Sorted(maps.Keys(answers)) {
		out, places = append(out, answers[host].Inventory), append(places, answers[host].at)
	}
	return out, places, nil
}

type answer struct {
	rpc.Inventory
	at netip.AddrPort
}

// fetchFull replaces brief inventories with full ones where the rebuild needs them: for the host with the newest copy,
// and for hosts that have a log tail.
func (r *Recovery) fetchFull(ctx context.Context, id cluster.ID, all []rpc.Inventory, places []netip.AddrPort, have *cluster.State) error {
	best := newestCopy(all)
	for n, i := range all {
		if !i.Brief {
			continue
		}

		needsFull := len(i.Tail) > 0 || (n == best && rules.Newer(i.State, have))
		if !needsFull {
			continue
		}

		var pieces rpc.Pieces
		var whole rpc.Inventory
		err := rpc.TakeFullInventory.Call(ctx, r.Peers.Client, places[n], rpc.InventoryRequest{Cluster: id}, func(p rpc.Piece) error {
			text, err := pieces.Add(p)
			if text == nil {
				return err
			}
			return json.Unmarshal(text, &whole)
		})
		if err == nil && (whole.State == nil || whole.Host.ID != i.Host.ID) {
			err = errors.New("a different host responds at its address")
		}
		if err != nil {
			return fmt.Errorf("fetch the cluster state from %s, which may have the newest copy: %w; try again", i.Host.Name, rpc.Explain(err))
		}
		all[n] = whole
	}
	return nil
}

// newest finds the newest copy and applies the tail of a voter's log that continues it. It also returns a description
// of the hosts that supplied the copy and the tail.
func newest(all []rpc.Inventory) (*cluster.State, string) {
	best := all[newestCopy(all)]
	var tail []rules.Entry
	var from rpc.Inventory
	for _, i := range all {
		rest, ok := tailAfter(best.State, i)
		if !ok || len(rest) == 0 {
			continue
		}

		switch {
		case len(tail) == 0, i.Term > from.Term:
			tail, from = rest, i
		case i.Term == from.Term && rest[len(rest)-1].Index > tail[len(tail)-1].Index:
			tail, from = rest, i
		}
	}
	base, source := best.State, best.Host.Name
	for _, e := range tail {
		next, _, err := e.Apply(base, rules.Version)
		if err != nil {
			break
		}
		base = next
	}
	if len(tail) > 0 && from.Host.ID != best.Host.ID {
		source += " and the Raft log of " + from.Host.Name
	}
	return base, source
}

// newestCopy returns the index of the first inventory that has the newest copy.
func newestCopy(all []rpc.Inventory) (best int) {
	for n, i := range all {
		if rules.Newer(i.State, all[best].State) {
			best = n
		}
	}
	return best
}

// tailAfter returns the entries of a voter's log that follow the committed state base. It returns false if the log does
// not lead to base.
func tailAfter(base *cluster.State, i rpc.Inventory) ([]rules.Entry, bool) {
	if len(i.Tail) == 0 || i.State.Gen != base.Gen {
		return nil, false
	}
	r, rest := i.State, i.Tail
	for r.Index < base.Index && len(rest) > 0 {
		var err error
		if r, _, err = rest[0].Apply(r, rules.Version); err != nil {
			return nil, false
		}
		rest = rest[1:]
	}
	if r.Index != base.Index {
		return nil, false
	}
	return rest, rules.Sum(r) == rules.Sum(base)
}

// Report describes how the cluster state was rebuilt.
type Report struct {
	Cluster   cluster.ID   `json:"cluster"`
	Gen       uint64       `json:"gen"`   // generation of the new state
	Index     uint64       `json:"index"` // index of the copy that the new state is based on
	Base      string       `json:"base"`  // source of that copy
	Responded []ReportHost `json:"heard"` // hosts that responded, including this one
	// Fenced lists the hosts that did not respond. They keep their leases, but the other hosts drop their frames until
	// they send Hello.
	Fenced  []ReportHost   `json:"fenced,omitempty"`
	Refused []RefusedClaim `json:"refused,omitempty"`
}

// ReportHost identifies a host in a Report.
type ReportHost struct {
	Host  cluster.HostID `json:"host"`
	Name  string         `json:"name"`
	Gen   uint64         `json:"gen,omitempty"` // generation of the host's copy
	Index uint64         `json:"index,omitempty"`
}

// RefusedClaim is an address block that a host uses, but that the new state leaves unassigned or assigns to another
// host.
type RefusedClaim struct {
	Host  cluster.HostID `json:"host"`
	Name  string         `json:"name"`
	Claim cluster.Claim  `json:"claim"`
	Why   string         `json:"why"`
}

// renew builds the state that replaces a lost one, and the Report that describes it.
func renew(base *cluster.State, all []rpc.Inventory) (*cluster.State, Report) {
	gen := base.Gen
	responded := map[cluster.HostID]bool{}
	var claims []rules.HostClaims
	report := Report{Cluster: base.Cluster, Index: base.Index}
	for _, i := range all {
		gen = max(gen, i.State.Gen)
		if i.Host.ID == "" {
			continue
		}
		responded[i.Host.ID] = true
		report.Responded = append(report.Responded, ReportHost{i.Host.ID, i.Host.Name, i.State.Gen, i.State.Index})
		if i.State.Cluster == "" {
			continue // a new host that is restoring a backup
		}
		claims = append(claims, rules.HostClaims{Host: i.Host, Claims: i.Claims})
	}
	report.Gen = gen + 1
	next, unproven := rules.Renew(base, gen+1, claims)
	for _, h := range next.Hosts {
		if !responded[h.ID] && !h.Tombstone {
			report.Fenced = append(report.Fenced, ReportHost{Host: h.ID, Name: h.Name})
		}
	}
	slices.SortFunc(report.Fenced, func(a, b ReportHost) int { return strings.Compare(a.Name, b.Name) })
	for _, u := range unproven {
		report.Refused = append(report.Refused, RefusedClaim{u.Host, next.HostName(u.Host), u.Claim, u.Why})
	}
	return next, report
}
