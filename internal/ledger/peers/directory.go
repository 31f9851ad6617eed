package peers

import (
	"context"
	"errors"
	"fmt"
	"maps"
	"math/rand/v2"
	"net"
	"net/netip"
	"slices"
	"sync"
	"sync/atomic"

	"github.com/sirupsen/logrus"

	"github.com/isthmus-net/isthmus/internal/cluster"
	"github.com/isthmus-net/isthmus/internal/ledger/replica"
	"github.com/isthmus-net/isthmus/internal/ledger/rpc"
	"github.com/isthmus-net/isthmus/internal/ledger/storage"
	"github.com/isthmus-net/isthmus/internal/notify"
	"github.com/isthmus-net/isthmus/internal/transport"
)

// Config configures a Directory.
type Config struct {
	Self   *Self
	Cache  *storage.Cache
	Join   []string // host[:port] entries, resolved again on each attempt
	Port   uint16   // default port for entries of Join
	Client *rpc.Client
	Log    logrus.FieldLogger
}

// Directory tracks the addresses of the other hosts, the Raft servers and the leader.
type Directory struct {
	Config

	saving sync.Mutex // held by SetServers while it writes to disk

	mu          sync.Mutex
	addresses   map[cluster.HostID]netip.AddrPort // from gossip
	servers     []rpc.Server                      // Raft configuration last reported by the leader
	hints       []netip.AddrPort                  // additional addresses at which servers may be found
	joined      map[string][]netip.AddrPort       // last resolved addresses of each entry of Join
	leader      netip.AddrPort                    // last known address of the leader; zero if unknown
	leaderStale bool                              // the leader may have changed
	answered    map[cluster.HostID]bool           // hosts that responded in the last leader search
	blocking    []rpc.Server                      // in that search, a server's configuration that had no quorum; see QuorumServers
	refused     bool                              // in that search, a host responded with a different key or release
}

// Open loads the last known Raft servers and returns a Directory.
func Open(c Config) (*Directory, error) {
	d := &Directory{Config: c, joined: map[string][]netip.AddrPort{}}
	return d, c.Cache.Load(storage.Servers, &d.servers)
}

// SetAddresses sets the current addresses of hosts, as reported by gossip.
func (d *Directory) SetAddresses(addresses map[cluster.HostID]netip.AddrPort) {
	d.mu.Lock()
	defer d.mu.Unlock()
	if !maps.Equal(d.addresses, addresses) {
		d.addresses = maps.Clone(addresses)
		d.Self.Notify()
	}
}

// Addresses returns the addresses last passed to SetAddresses.
func (d *Directory) Addresses() map[cluster.HostID]netip.AddrPort {
	d.mu.Lock()
	defer d.mu.Unlock()
	return d.addresses
}

// Servers returns the Raft configuration last reported by the leader. The slice is immutable.
func (d *Directory) Servers() []rpc.Server {
	d.mu.Lock()
	defer d.mu.Unlock()
	return d.servers
}

// SetServers updates the Raft configuration and stores it on disk.
func (d *Directory) SetServers(servers []rpc.Server) {
	d.saving.Lock() // a separate lock, so that readers do not wait for the disk
	defer d.saving.Unlock()
	if slices.Equal(d.Servers(), servers) {
		return
	}
	if err := d.Cache.Save(storage.Servers, servers); err != nil {
		d.Log.WithError(err).Warn("cannot store the list of voters")
	}
	d.mu.Lock()
	d.servers = servers
	d.mu.Unlock()
	d.Self.Notify()
}

// SetHints sets additional addresses at which servers may be found.
func (d *Directory) SetHints(hints []netip.AddrPort) {
	slices.SortFunc(hints, netip.AddrPort.Compare)
	hints = slices.Compact(hints)
	d.mu.Lock()
	changed := !slices.Equal(d.hints, hints)
	d.hints = hints
	d.mu.Unlock()
	if changed {
		d.Self.Notify()
	}
}

// AddressesOf returns the possible addresses of a host, most likely first: the address from gossip, the address
// reported by the leader, and the registered address.
func (d *Directory) AddressesOf(host cluster.HostID) []netip.AddrPort {
	registered := d.Cache.State().Hosts[host].Address
	d.mu.Lock()
	defer d.mu.Unlock()
	all := []netip.AddrPort{d.addresses[host]}
	for _, s := range d.servers {
		if s.Host == host {
			all = append(all, s.Address)
		}
	}
	return distinct(append(all, registered))
}

func distinct(all []netip.AddrPort) (out []netip.AddrPort) {
	for _, a := range all {
		if a.IsValid() && !slices.Contains(out, a) {
			out = append(out, a)
		}
	}
	return out
}

// Members returns the possible addresses of the other hosts in r. A reinstalled host appears only under its new
// identity, even if gossip still has an address for the old one.
func (d *Directory) Members(r *cluster.State) map[cluster.HostID][]netip.AddrPort {
	gossiped := d.Addresses()
	out := map[cluster.HostID][]netip.AddrPort{}
	for id, h := range r.Hosts {
		if id == d.Self.Host || h.Tombstone || h.Replaced != "" {
			continue
		}
		if at := distinct([]netip.AddrPort{h.Address, gossiped[id]}); len(at) > 0 {
			out[id] = at
		}
	}
	return out
}

// sampleSize is the number of hosts outside JOIN that are queried in one search for the servers.
const sampleSize = 3

// Sample returns the addresses of a few random hosts that are not in Join.
func (d *Directory) Sample() []netip.AddrPort {
	known := map[netip.AddrPort]bool{}
	r := d.Cache.State()
	for _, addresses := range d.Members(r) {
		for _, at := range addresses {
			known[at] = true
		}
	}
	for id, at := range d.Addresses() {
		if id != d.Self.Host && at.IsValid() && !r.Hosts[id].Tombstone { // a removed host may have joined another cluster
			known[at] = true
		}
	}
	d.mu.Lock()
	for _, addresses := range d.joined {
		for _, at := range addresses {
			delete(known, at)
		}
	}
	d.mu.Unlock()
	all := slices.Collect(maps.Keys(known))
	rand.Shuffle(len(all), func(i, j int) { all[i], all[j] = all[j], all[i] })
	return all[:min(sampleSize, len(all))]
}

// DialRaft opens a Raft connection to a host, trying each of its possible addresses.
func (d *Directory) DialRaft(ctx context.Context, host cluster.HostID) (net.Conn, error) {
	err := errors.New("its address is not known")
	for _, at := range d.AddressesOf(host) {
		conn, failed := d.Client.DialRaft(ctx, at)
		if err = failed; err != nil {
			if dial := (*transport.DialError)(nil); errors.As(err, &dial) && dial.Cause == transport.NoCluster {
				d.Ask(ctx, []netip.AddrPort{at}) // tell the reinstalled host about this cluster, so that it does not bootstrap another
			}
			continue
		}
		if conn.Peer() == host {
			return conn, nil
		}
		err = fmt.Errorf("the address now belongs to another host: %s at %s", conn.Peer().Short(), at)
		conn.Close()
	}
	return nil, err
}

// Local is the interface through which the ledger calls the other components of this host.
type Local interface {
	// Claims returns the address blocks that this host uses, for its Hello and for a rebuild. It must not block.
	Claims() []cluster.Claim
	// Prepare prepares this host for a rebuilt cluster state of generation gen (2 or higher). A Raft log was lost, and
	// the blocks that it leased to this host may now belong to other hosts. After Prepare returns nil, this host must
	// not use any block until it has verified its blocks against a state of that generation, even across restarts.
	//
	// In each run, Prepare is called before the first Hello to a generation, and again after an error. Calls are never
	// concurrent. Prepare must return when ctx is done.
	Prepare(ctx context.Context, gen uint64) error
	// MayBeLost reports whether the given unresponsive voters may be permanently lost. It returns false while this host
	// is itself partitioned. Errors suggest `isthmus recover` only if it returns true. It must not block.
	MayBeLost(voters []cluster.HostID) bool
}

// Self holds the state of this host that the ledger's components share. A component that learns something new records
// it here, and the embedded Broadcast wakes the other components.
//
// These notifications are also forwarded to the subscribers of the local copy. Changes of the local copy are not
// forwarded to Self.
type Self struct {
	Host    cluster.HostID
	Hello   cluster.Hello // this host's Hello, with the nonce of this run
	Version uint64        // highest supported log version
	Local
	DB  storage.DB
	Log logrus.FieldLogger

	notify.Broadcast
	Available *Availability
	replica   atomic.Pointer[replica.Replica]

	mu      sync.Mutex
	cluster cluster.ID
	wanted  int // number of commands that are waiting for a cluster
	refused *cluster.Refusal
}

// Open initializes s and loads the ID of this host's cluster.
func (s *Self) Open() error {
	s.Available = NewAvailability("starting", s.IsLeader, &s.Broadcast, s.Log)
	id, err := s.DB.Get(storage.Cluster)
	s.cluster = cluster.ID(id)
	return err
}

// Cluster returns the ID of this host's cluster, or "" if it has none.
func (s *Self) Cluster() cluster.ID {
	s.mu.Lock()
	defer s.mu.Unlock()
	return s.cluster
}

// SetCluster permanently records this host as a member of cluster id.
func (s *Self) SetCluster(id cluster.ID) error {
	s.mu.Lock()
	defer s.mu.Unlock()
	switch s.cluster {
	case id:
		return nil
	case "":
	default:
		return fmt.Errorf("this host belongs to cluster %s, but the Raft log belongs to cluster %s; run `isthmus reset` here to join that cluster", s.cluster, id)
	}
	if err := s.DB.Put(storage.Cluster, []byte(id)); err != nil {
		return err
	}
	s.Log.WithField("cluster", id).Info("this host joined a cluster")
	s.cluster = id
	s.Notify()
	return nil
}

// ForgetCluster deletes everything that this host has stored about its cluster, and then stores the keys in vals.
func (s *Self) ForgetCluster(vals map[string]any) error {
	s.mu.Lock()
	defer s.mu.Unlock()
	err := s.DB.Replace(vals)
	if err == nil {
		s.cluster = ""
	}
	return err
}

// AwaitCluster waits until this host belongs to a cluster.
func (s *Self) AwaitCluster(ctx context.Context) (cluster.ID, error) {
	for {
		changed := s.Changed()
		if id := s.Cluster(); id != "" {
			return id, nil
		}
		select {
		case <-ctx.Done():
			return "", ctx.Err()
		case <-changed:
		}
	}
}

// WantCluster is like AwaitCluster, but also signals that a Raft command is waiting for a cluster. A cluster is bootstrapped only
// while such a call is waiting.
func (s *Self) WantCluster(ctx context.Context) (cluster.ID, error) {
	if id := s.Cluster(); id != "" {
		return id, nil
	}
	s.want(1)
	defer s.want(-1)
	return s.AwaitCluster(ctx)
}

func (s *Self) want(more int) {
	s.mu.Lock()
	s.wanted += more
	s.mu.Unlock()
	s.Notify()
}

// Wanted reports whether a command is waiting for a cluster.
func (s *Self) Wanted() bool {
	s.mu.Lock()
	defer s.mu.Unlock()
	return s.wanted > 0
}

// Refusal returns the last known reason why the cluster denies this host a session, or nil.
func (s *Self) Refusal() *cluster.Refusal {
	s.mu.Lock()
	defer s.mu.Unlock()
	return s.refused
}

// SetRefusal records why this host is denied a session or must not use its identity. Pass nil once the host has a
// session.
func (s *Self) SetRefusal(why *cluster.Refusal) {
	s.mu.Lock()
	defer s.mu.Unlock()

	hasSameText := why != nil && s.refused != nil && why.Text == s.refused.Text
	if why == s.refused || hasSameText {
		return
	}
	if s.refused = why; why != nil {
		s.Log.WithField("cause", why.Text).Error("the cluster rejects this host")
	}
	s.Notify()
}

// RestoreRefusal records a refusal that an earlier run received and has already logged.
func (s *Self) RestoreRefusal(why *cluster.Refusal) {
	s.mu.Lock()
	defer s.mu.Unlock()
	s.refused = why
}

// Replica returns the local Raft server, or nil if there is none.
func (s *Self) Replica() *replica.Replica { return s.replica.Load() }

// SetReplica records that the local Raft server has started or, if r is nil, stopped. An empty reason keeps the
// previous reason for unavailability.
func (s *Self) SetReplica(r *replica.Replica, reason string) {
	s.Available.Reset(reason) // must come first, because Follow restarts when it sees the new replica
	s.replica.Store(r)
	s.Notify()
}

// IsLeader reports whether this host is the leader and is serving other hosts.
func (s *Self) IsLeader() bool {
	r := s.Replica()
	return r != nil && r.Serving.Load() && r.Ready()
}
