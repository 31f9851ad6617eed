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

// Config is what a Directory is made from.
type Config struct {
	Self   *Self
	Cache  *storage.Cache
	Join   []string // host[:port] entries, resolved anew at each try
	Port   uint16   // of entries of Join that have none
	Client *rpc.Client
	Log    logrus.FieldLogger
}

// Directory is what this host knows of the others.
type Directory struct {
	Config

	saving sync.Mutex // held by SetServers while it writes

	mu        sync.Mutex
	addresses map[cluster.HostID]netip.AddrPort // from gossip
	servers   []rpc.Server                      // the raft configuration as the leader last said
	hints     []netip.AddrPort                  // where else a server may be
	joined    map[string][]netip.AddrPort       // what the entries of Join resolved to last
	leader    netip.AddrPort                    // where the leader was last met; zero when unknown
	doubtful  bool                              // the leader may be elsewhere now
	answered  map[cluster.HostID]bool           // when the leader was last looked for
	refused   bool                              // by a host that answered then: with another key, or another release
}

// Open reads which servers were known last.
func Open(c Config) (*Directory, error) {
	d := &Directory{Config: c, joined: map[string][]netip.AddrPort{}}
	return d, c.Cache.Load(storage.Servers, &d.servers)
}

// SetAddresses says where gossip hears hosts now.
func (d *Directory) SetAddresses(addresses map[cluster.HostID]netip.AddrPort) {
	d.mu.Lock()
	defer d.mu.Unlock()
	if !maps.Equal(d.addresses, addresses) {
		d.addresses = maps.Clone(addresses)
		d.Self.Notify()
	}
}

// Addresses is what SetAddresses said last.
func (d *Directory) Addresses() map[cluster.HostID]netip.AddrPort {
	d.mu.Lock()
	defer d.mu.Unlock()
	return d.addresses
}

// Servers is the raft configuration as the leader last said. It is never changed.
func (d *Directory) Servers() []rpc.Server {
	d.mu.Lock()
	defer d.mu.Unlock()
	return d.servers
}

// SetServers takes in the raft configuration, and stores it.
func (d *Directory) SetServers(servers []rpc.Server) {
	d.saving.Lock() // readers need not wait for the disk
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

// SetHints says where else servers may be.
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

// AddressesOf lists where a host may be, likeliest first: where gossip hears it,
// where the leader knows it, and where it registered.
func (d *Directory) AddressesOf(host cluster.HostID) []netip.AddrPort {
	registered := d.Cache.Registry().Hosts[host].Address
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

// Members is where the other hosts of a registry may be. A host that was installed anew is
// there under its new identity alone, though gossip may still tell where the former one was.
func (d *Directory) Members(r *cluster.Registry) map[cluster.HostID][]netip.AddrPort {
	heard := d.Addresses()
	out := map[cluster.HostID][]netip.AddrPort{}
	for id, h := range r.Hosts {
		if id == d.Self.Host || h.Tombstone || h.Replaced != "" {
			continue
		}
		if at := distinct([]netip.AddrPort{h.Address, heard[id]}); len(at) > 0 {
			out[id] = at
		}
	}
	return out
}

// sampleSize is how many hosts, besides those of JOIN, are asked at a time where
// the servers are.
const sampleSize = 3

// Sample picks a few other hosts to ask, besides those of Join.
func (d *Directory) Sample() []netip.AddrPort {
	known := map[netip.AddrPort]bool{}
	r := d.Cache.Registry()
	for _, addresses := range d.Members(r) {
		for _, at := range addresses {
			known[at] = true
		}
	}
	for id, at := range d.Addresses() {
		if id != d.Self.Host && at.IsValid() && !r.Hosts[id].Tombstone { // it may be in another cluster by now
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

// DialRaft opens a connection for raft to a host, wherever it is now.
func (d *Directory) DialRaft(ctx context.Context, host cluster.HostID) (net.Conn, error) {
	err := errors.New("its address is not known")
	for _, at := range d.AddressesOf(host) {
		conn, failed := d.Client.DialRaft(ctx, at)
		if err = failed; err != nil {
			if dial := (*transport.DialError)(nil); errors.As(err, &dial) && dial.Cause == transport.NoCluster {
				d.Ask(ctx, []netip.AddrPort{at}) // it was installed anew, and must not found a second cluster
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

// Local is what the ledger asks the rest of this host.
type Local interface {
	// Claims lists the blocks that this host uses, for its Hello and for a rebuild. It must not block.
	Claims() []cluster.Claim
	// Prepare makes this host ready for a registry that was rebuilt, by its generation (2 or more): a log was lost, and what it
	// had leased to this host may be another's now. After Prepare returned nil, this host must use nothing until it has compared
	// its blocks with a registry of that generation, over restarts too.
	//
	// It is called before the first Hello to a generation in each run, again after an error, and never twice at a time. ctx
	// bounds it.
	Prepare(ctx context.Context, gen uint64) error
	// MayBeLost reports whether voters that do not answer may be gone, as far as this host can tell: not while it is cut off
	// itself. Only then do errors advise to recover. It must not block.
	MayBeLost(voters []cluster.HostID) bool
}

// Self is what the parts of the ledger know of this host. Whoever learns more says so here, and
// the others wait for it: it signals a change of any part. Subscribers of the copy hear of those changes, too, but not the
// other way round.
type Self struct {
	Host    cluster.HostID
	Hello   cluster.Hello // what it says of itself, with the nonce of this run
	Version uint64        // of the log that it understands
	Local
	DB  storage.DB
	Log logrus.FieldLogger

	notify.Broadcast
	Available *Availability
	replica   atomic.Pointer[replica.Replica]

	mu      sync.Mutex
	cluster cluster.ID
	wanted  int // commands that wait for a cluster
	refused *cluster.Refusal
}

// Open reads which cluster this host belongs to.
func (s *Self) Open() error {
	s.Available = NewAvailability("starting", s.Leads, &s.Broadcast, s.Log)
	id, err := s.DB.Get(storage.Cluster)
	s.cluster = cluster.ID(id)
	return err
}

// Cluster is the cluster of this host, "" while it has none.
func (s *Self) Cluster() cluster.ID {
	s.mu.Lock()
	defer s.mu.Unlock()
	return s.cluster
}

// SetCluster enters this host in a cluster, for good.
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

// ForgetCluster deletes all that is stored of the cluster, and stores these values instead.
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

// WantCluster does the same for a command. Nothing is founded while none waits.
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

// Wanted reports whether a command waits for a cluster.
func (s *Self) Wanted() bool {
	s.mu.Lock()
	defer s.mu.Unlock()
	return s.wanted > 0
}

// Refused is why the cluster gives this host no session, as far as it is known.
func (s *Self) Refused() *cluster.Refusal {
	s.mu.Lock()
	defer s.mu.Unlock()
	return s.refused
}

// Refuse notes why this host gets no session, or may not act as itself; nil when it has a session.
func (s *Self) Refuse(why *cluster.Refusal) {
	s.mu.Lock()
	defer s.mu.Unlock()
	if why == s.refused || why != nil && s.refused != nil && why.Text == s.refused.Text {
		return
	}
	if s.refused = why; why != nil {
		s.Log.WithField("cause", why.Text).Error("the cluster rejects this host")
	}
	s.Notify()
}

// StayRefused notes what an earlier run was told, and logged.
func (s *Self) StayRefused(why *cluster.Refusal) {
	s.mu.Lock()
	defer s.mu.Unlock()
	s.refused = why
}

// Replica is the raft server that runs on this host, nil while there is none.
func (s *Self) Replica() *replica.Replica { return s.replica.Load() }

// SetReplica notes that the log of this host opened, or closed: nil. An empty reason keeps the one that there was.
func (s *Self) SetReplica(r *replica.Replica, reason string) {
	s.Available.Restart(reason) // first: who follows the leader begins anew when it sees the other replica
	s.replica.Store(r)
	s.Notify()
}

// Leads reports whether this host leads, and serves others.
func (s *Self) Leads() bool {
	r := s.Replica()
	return r != nil && r.Serves.Load() && r.Ready()
}
