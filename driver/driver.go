package driver

import (
	"context"
	"fmt"
	"net/netip"
	"time"

	"github.com/sirupsen/logrus"
	"go.etcd.io/bbolt"
	"golang.org/x/sync/errgroup"

	"github.com/isthmus-net/isthmus/driver/kernel"
	"github.com/isthmus-net/isthmus/driver/monitor"
	"github.com/isthmus-net/isthmus/driver/plan"
	"github.com/isthmus-net/isthmus/driver/reconcile"
	"github.com/isthmus-net/isthmus/internal/cluster"
)

// AddressSpace is the address space that isthmus' own IPAM answers; a network
// whose pools carry another one gets its addresses from a foreign IPAM driver.
const AddressSpace = "isthmus"

// DHCPAddressSpace is the address space and the name of the second IPAM driver, to which Docker passes the MAC of each container.
const DHCPAddressSpace = "isthmus-dhcp"

// Ledger is what the cluster agreed. All methods are safe for concurrent use.
type Ledger interface {
	// Propose asks for one change. It blocks until ctx ends or for 5 s; a
	// refusal is an error that is a *cluster.Refusal.
	Propose(ctx context.Context, cmd cluster.Command) (cluster.Result, error)
	// Registry returns the newest local copy, never nil, not to be changed.
	Registry() *cluster.Registry
	// Subscribe returns a new one-slot channel, signalled when Registry changed.
	Subscribe() <-chan struct{}
}

// Gossip is what the cluster says of itself. No method blocks.
type Gossip interface {
	// Streams returns the other hosts' records, those of failed hosts too.
	Streams() []cluster.Stream
	// Members returns all hosts, this one included.
	Members() []cluster.Member
	// Settled reports whether absence from Streams means absence.
	Settled() bool
	// Subscribe returns a new one-slot channel, signalled on any change.
	Subscribe() <-chan struct{}
}

// Publisher takes what other hosts are to know of this one: gossip does, or what adds the names of containers first.
type Publisher interface {
	// Publish replaces this host's own records. It does not block.
	Publish([]cluster.Record)
}

// Addresses is the part of address management that networks need.
type Addresses interface {
	// Requested is told at once that Docker has requested the pools of a new network.
	Requested(pools []cluster.PoolKey)
	// Prepare leases this host's first block of each pool.
	Prepare(ctx context.Context, pools []cluster.PoolKey) error
	// Redefine has the cluster drop what is kept of networks on these pools that no
	// host has any more.
	Redefine(ctx context.Context, pools []cluster.PoolKey) error
	// LeaseOf names the lease that covers an address of this host, 0 if none.
	LeaseOf(cluster.PoolKey, netip.Addr) uint64
	// Holds reports whether this host's Docker requested the pool from us.
	Holds(cluster.PoolKey) bool
	// Claims lists the blocks that this host keeps as its own.
	Claims() []cluster.Claim
	// Unleased lists the addresses in use here that this host has no right to, with
	// the name of the container, where it is known.
	Unleased() map[cluster.PoolKey]map[netip.Addr]string
	// Adopt takes an address as used that a container was found to have; what is
	// known to be used stays as it is. The name is for people.
	Adopt(pool cluster.PoolKey, addr netip.Addr, name string) error
	// Subscribe returns a new one-slot channel, signalled when Claims, Unleased, or
	// what LeaseOf answers, changed.
	Subscribe() <-chan struct{}
}

// Everywhere has all hosts make and remove the networks with everywhere=on.
type Everywhere interface {
	// Check says why that cannot be. It asks no engine.
	Check(ctx context.Context) error
	// Removed is told of a network that Docker removes, by its id, before it goes here.
	Removed(network string) error
}

// HostAddresses hands out addresses of the cluster for the host itself, as for a
// container. They stay the host's until they are given back, or until Live says
// that nobody has them.
type HostAddresses interface {
	HostAddress(ctx context.Context, pool cluster.PoolKey) (netip.Addr, error)
	// ReleaseHostAddress gives one back; what is not the host's is gone already.
	ReleaseHostAddress(ctx context.Context, pool cluster.PoolKey, addr netip.Addr) error
}

// Prober tries the paths to other hosts.
type Prober interface {
	// Loses reports whether packets of a size are sure not to reach a host that small ones reach.
	Loses(ctx context.Context, to netip.AddrPort, size int) bool
}

// Config is what a Driver needs. All fields but Hosts, DHCP, Wire, Everywhere, Containers, Named,
// Resolve, Name, MTU and Passed are required.
type Config struct {
	DB         *bbolt.DB
	Host       cluster.HostID
	Boot       string // of the machine, another one after each; empty: unknown
	Kernel     kernel.Kernel
	Ledger     Ledger
	Gossip     Gossip
	Publisher  Publisher
	Addresses  Addresses
	Hosts      HostAddresses // nil: host_access=on is refused
	DHCP       DHCP          // nil: no pool has its addresses from a LAN's server
	Prober     Prober        // nil: no network is refused for its paths
	Everywhere Everywhere    // nil: everywhere=on is refused
	Containers Containers    // nil: nothing is known of them
	// Named returns the name of the container in a sandbox, as the engine told it. It must not block. nil or empty: unknown.
	Named func(sandbox string) string
	// Resolve finds the addresses of machines by their names, or what of them can be found, with an error. nil: vteps= is
	// refused.
	Resolve    func(ctx context.Context, names []string) ([]netip.Addr, error)
	VTEP       netip.Addr           // this host's address on the underlay
	MTU        int                  // of the underlay link, in bytes; 0: as Gossip says of this host
	Port       uint16               // UDP port of VXLAN
	Forwarded  bool                 // others reach the VTEP through a router, and no link here has it
	BGP        bool                 // there are routers to tell of bgp=on networks
	Unnumbered []string             // interfaces with link-local BGP sessions
	Forward    bool                 // uplinks shall forward what they receive, where that is for containers
	NoFast     bool                 // packets stay on the plain path of the kernel
	Secret     cluster.WireGuardKey // of the cluster, for encrypted networks; zero: they are refused
	Encrypt    bool                 // new networks are encrypted where nobody says otherwise
	Name       string               // by which users call the plugin, "isthmus:latest" if empty
	// Passed is called whenever the kernel was compared with what it should hold: after each change, and every 10 s or so.
	Passed func([]Repair)
	Log    logrus.FieldLogger
}

func (c Config) check() error {
	switch {
	case c.DB == nil || c.Kernel == nil || c.Ledger == nil || c.Gossip == nil || c.Publisher == nil || c.Addresses == nil || c.Log == nil:
		return fmt.Errorf("open driver: incomplete configuration")
	case c.Host == "":
		return fmt.Errorf("open driver: no host identity")
	case !c.VTEP.IsValid():
		return fmt.Errorf("open driver: no underlay address")
	case c.Port == 0:
		return fmt.Errorf("open driver: no VXLAN port")
	}
	return nil
}

// Driver answers NetworkDriver calls. All methods are safe for concurrent use.
//
// Its state belongs to its parts, each with a lock of its own. World adds up what they know.
type Driver struct {
	underlay   // SetUnderlay, PathMTU
	hostCutOff // SetCutOff
	routers    // Announced, Told, Import, LinkTo

	cfg       Config
	log       logrus.FieldLogger
	intervals intervals
	store     *store
	loop      *reconcile.Loop
	registrar *registrar
	inventory *inventory
	paths     *monitor.Paths
	gateways  *monitor.Gateways
	vteps     *vteps
	peers     peers
	ports     ports
	fast      *fastPath
}

// Open reads the stored intent. Nothing is done before Run.
func Open(cfg Config) (*Driver, error) { return open(cfg, defaultIntervals) }

func open(cfg Config, i intervals) (*Driver, error) {
	if err := cfg.check(); err != nil {
		return nil, err
	}
	if cfg.Name == "" {
		cfg.Name = "isthmus:latest"
	}
	if cfg.Passed == nil {
		cfg.Passed = func([]Repair) {}
	}
	s, err := openStore(cfg.DB)
	if err == nil {
		err = s.noteBoot(cfg.Boot)
	}
	if err != nil {
		return nil, err
	}
	d := &Driver{cfg: cfg, log: cfg.Log, intervals: i, store: s, ports: ports{store: s, container: plan.World{Named: cfg.Named}.ContainerName}}
	d.inventory = newInventory(cfg, s, i)
	d.loop = reconcile.New(reconcile.Config{Kernel: cfg.Kernel, Store: s, Driver: forLoop{d}, Log: cfg.Log, Intervals: i.Intervals})
	d.registrar = &registrar{
		host: cfg.Host, ledger: cfg.Ledger, store: s, driver: d, inventory: d.inventory, loop: d.loop, addresses: cfg.Addresses,
		log: cfg.Log, retry: i.Retry, kick: make(chan struct{}, 1), creating: map[cluster.PoolKey]int{}, refusals: map[uint32]string{},
	}
	d.inventory.registrar, d.inventory.loop = d.registrar, d.loop
	d.underlay = underlay{loop: d.loop, vtep: cfg.VTEP.Unmap(), mtu: cfg.MTU, pathMTU: map[cluster.HostID]int{}}
	d.hostCutOff = hostCutOff{loop: d.loop, log: cfg.Log, changed: make(chan struct{})}
	d.routers = routers{loop: d.loop, kernel: cfg.Kernel, inventory: d.inventory, enabled: cfg.BGP, unnumbered: cfg.Unnumbered, told: make(chan struct{}, 1)}
	d.fast = &fastPath{kernel: cfg.Kernel, off: cfg.NoFast, changed: make(chan struct{}, 1), log: cfg.Log}
	d.vteps = &vteps{resolve: cfg.Resolve, store: s, loop: d.loop, log: cfg.Log}
	monitors := monitor.Config{Kernel: cfg.Kernel, Members: cfg.Gossip, Driver: forMonitors{d}, Log: cfg.Log, Interval: i.echo, Audit: i.Audit}
	d.paths, d.gateways = monitor.NewPaths(monitors), monitor.NewGateways(monitors)
	return d, nil
}

// Run keeps the kernel, the records and the cluster's registry as they should be until ctx
// ends. What is in the kernel then stays there and forwards on; the ports of containers are
// free for the next driver, of this process or another one.
func (d *Driver) Run(ctx context.Context) error {
	defer d.ports.Close()
	// Both come before the first pass: it removes routes that are not planned, and later news must not be missed.
	d.paths.Look(ctx)
	news := []<-chan struct{}{d.cfg.Gossip.Subscribe(), d.cfg.Addresses.Subscribe()}
	agreed := d.cfg.Ledger.Subscribe()
	g, ctx := errgroup.WithContext(ctx)
	for _, changed := range news {
		g.Go(func() error { return d.noticeNews(ctx, changed) })
	}
	g.Go(func() error { return d.noticeClusterState(ctx, agreed) })
	g.Go(func() error { return d.paths.Run(ctx) })
	g.Go(func() error { return d.gateways.Run(ctx) })
	g.Go(func() error { return d.loop.Run(ctx) })
	g.Go(func() error { return d.loop.Watch(ctx) })
	g.Go(func() error { return d.registrar.run(ctx) })
	g.Go(func() error { return d.vteps.run(ctx) })
	g.Go(func() error { return d.fast.run(ctx) })
	return g.Wait()
}

// Sync waits until the kernel is as it should be with all that is known at the time of the
// call; see reconcile.Loop.
func (d *Driver) Sync(ctx context.Context, network uint32) error { return d.loop.Sync(ctx, network) }

// Wake has a pass made soon, for a change of which the kernel does not tell.
func (d *Driver) Wake() { d.loop.Wake() }

// intervals say how often things are done; tests have shorter ones.
type intervals struct {
	echo  time.Duration // between two echoes of one host
	letIn time.Duration // for which a call waits until this host's containers are let in
	reconcile.Intervals
}

// An entry of a container's neighbour table that changed within the last second does not
// change again (neigh/default/locktime), so one announcement is not enough.
var defaultIntervals = intervals{
	echo:  time.Second,
	letIn: 1500 * time.Millisecond,
	Intervals: reconcile.Intervals{
		Audit:    10 * time.Second,
		Sandbox:  time.Minute,
		Unseen:   200 * time.Millisecond,
		Forget:   time.Minute,
		Retry:    250 * time.Millisecond,
		Announce: []time.Duration{0, 1200 * time.Millisecond, 3 * time.Second},
	},
}

// Names for those who ask the driver how it is.
type (
	PathStatus = plan.PathStatus
	Repair     = reconcile.Repair
)
