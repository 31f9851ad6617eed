package plugin

import (
	"cmp"
	"context"
	"crypto/ed25519"
	"errors"
	"fmt"
	"net/netip"
	"sync"
	"sync/atomic"
	"time"

	"github.com/sirupsen/logrus"
	"go.etcd.io/bbolt"
	"golang.org/x/sync/errgroup"

	"github.com/isthmus-net/isthmus/driver"
	"github.com/isthmus-net/isthmus/driver/kernel"
	"github.com/isthmus-net/isthmus/gossip"
	"github.com/isthmus-net/isthmus/internal/cluster"
	"github.com/isthmus-net/isthmus/internal/engine"
	"github.com/isthmus-net/isthmus/internal/everywhere"
	"github.com/isthmus-net/isthmus/internal/ledger"
	"github.com/isthmus-net/isthmus/internal/restart"
	"github.com/isthmus-net/isthmus/internal/transport"
	"github.com/isthmus-net/isthmus/ipam"
	"github.com/isthmus-net/isthmus/plugin/config"
	"github.com/isthmus-net/isthmus/plugin/events"
	"github.com/isthmus-net/isthmus/plugin/health"
	"github.com/isthmus-net/isthmus/plugin/paths"
	"github.com/isthmus-net/isthmus/plugin/paths/probe"
	"github.com/isthmus-net/isthmus/plugin/trace"
	"github.com/isthmus-net/isthmus/plugin/underlay"
)

// Reasons for which an instance ends while the plugin goes on.
var (
	errAdopted = errors.New("this machine took over the identity of another machine")
	errReset   = errors.New("this host was reset")
	errLeft    = errors.New("this host left its cluster; to join again, disable and enable the plugin, or restart it")
)

// instance is all parts of the plugin, plugged together for one underlay address.
type instance struct {
	cfg      config.Config
	id       cluster.HostID
	identity ed25519.PrivateKey
	kernel   kernel.Kernel
	log      logrus.FieldLogger

	keyKept  bool       // see keepKey
	key      clusterKey // what the key became since: the one in use, which cfg.Secret need not be
	keyFiles sync.Mutex // guards the files of a rotation

	db        *bbolt.DB
	transport *transport.Transport
	ledger    *ledger.Ledger
	gossip    *gossip.Cluster
	ipam      *ipam.IPAM
	driver    *driver.Driver
	later     lateDriver

	hosts      otherHosts
	relays     *underlay.Relays
	router     *underlay.Router
	rival      *underlay.Rival
	lookout    *underlay.Lookout
	wasCutOff  atomic.Bool // by what the lookout found last
	lan        *lanProbe
	dhcp       *dhcpLeases
	bgp        *bgpRoutes
	cutOff     *cutOff
	underlay   *underlay.Watch
	prober     *probe.Prober
	paths      *paths.Watch
	tracer     *trace.Tracer
	engine     *engine.Client
	restarter  *restart.Restarter
	removed    *removedNetworks
	names      nameService
	everywhere *everywhere.Loop

	networkNames networkNames
	localBridges localBridges

	history       *events.Log // of the server
	web           *web        // of the server
	health        *health.Watch
	knownProblems *events.Problems
	passes        passes

	near6, far6 netip.Addr // as info returned last

	end chan error // why to end
}

// info is what gossip tells other hosts about this one. An address that cannot be looked up now stays as it was, since
// other hosts route by it. One goroutine calls it at a time.
func (n *instance) info(ctx context.Context, u kernel.UnderlayLink) cluster.HostInfo {
	near, far, err := n.kernel.ForwardingAddrs6(ctx, u.Name)
	if err != nil {
		n.log.WithError(err).Debug("cannot determine the IPv6 address at which this host receives routed traffic")
	} else {
		n.near6, n.far6 = near, far
	}
	return cluster.HostInfo{
		Name: n.cfg.Name, VTEP: u.Addr, MTU: u.MTU, Version: n.cfg.Version, Near6: n.near6, Far6: n.far6,
		Relays: n.key.isSet() && !u.Relayed(), Inside: u.Inside, Router: u.Router,
	}
}

// Run runs all parts until ctx ends, one of them fails, or stop is called. It leaves the kernel as it is. The transport
// ends last, so that its end is no failure for the others.
func (n *instance) Run(ctx context.Context) error {
	below, cancel := context.WithCancel(context.WithoutCancel(ctx))
	defer cancel()
	var wire errgroup.Group
	wire.Go(func() error {
		err := n.transport.Run(below)
		if err != nil && below.Err() == nil {
			n.stop(fmt.Errorf("run transport: %w", err))
		}
		return nil
	})
	group, ctx := errgroup.WithContext(ctx)
	// Users may meet these names in errors.
	for name, run := range map[string]func(context.Context) error{
		"cluster state": func(ctx context.Context) error {
			n.router.AskFirst(ctx, n.ledger.ID() == "")
			return n.ledger.Run(ctx)
		},
		"gossip":                      n.runGossip,
		"ipam":                        n.ipam.Run,
		"driver":                      n.driver.Run,
		"BGP":                         n.bgp.Run,
		"underlay":                    n.underlay.Run,
		"probes":                      n.prober.Run,
		"path prober":                 n.paths.Run,
		"relays":                      n.relays.Run,
		"NAT detection":               n.router.Run,
		"underlay failover":           n.detour().Run,
		"duplicate address detection": n.rival.Run,
		"liveness checks":             n.runLookout,
		"service discovery":           n.runNames,
		"network cleanup":             n.forgetRemoved,
		"everywhere":                  n.everywhere.Run,
		"member addresses":            n.hosts.shareAddresses,
		"key rotation":                n.renewAndFetchKeys,
		"fencing":                     n.cutOff.Run,
		"LAN prober":                  n.lan.prober.Run,
		"DHCP leases":                 n.dhcp.Run,
		"DHCP names":                  func(ctx context.Context) error { return n.dhcp.followNames(ctx, n.names.containers) },
		"restarter":                   n.runRestarter,
		"events":                      n.observe,
		"instance": func(ctx context.Context) error {
			select {
			case err := <-n.end:
				return err
			case <-ctx.Done():
				return nil
			}
		},
	} {
		group.Go(func() error {
			if err := run(ctx); err != nil && !(ctx.Err() != nil && errors.Is(err, context.Canceled)) {
				return fmt.Errorf("run %s: %w", name, err)
			}
			return nil
		})
	}
	err := group.Wait()
	cancel()
	return errors.Join(err, wire.Wait())
}

// runRestarter retries failed starts of containers, unless the user withholds the engine's socket.
func (n *instance) runRestarter(ctx context.Context) error {
	if n.engine.Withheld() {
		return nil
	}
	return n.restarter.Run(ctx)
}

// runGossip says that the plugin stops before gossip ends.
func (n *instance) runGossip(ctx context.Context) error {
	running, end := context.WithCancel(context.WithoutCancel(ctx))
	defer end()
	defer context.AfterFunc(ctx, func() { n.gossip.Stop(); end() })()
	return n.gossip.Run(running)
}

// discard closes what openInstance opened of an instance that will not run.
func (n *instance) discard() error {
	var err error
	if n.transport != nil {
		// Run closes the port when it ends, here at once.
		over, cancel := context.WithCancel(context.Background())
		cancel()
		err = n.transport.Run(over)
	}
	return errors.Join(err, n.close())
}

// close closes what the parts share.
func (n *instance) close() error {
	n.engine.Close()
	if n.prober != nil {
		n.prober.Close()
	}
	if n.db == nil {
		return nil
	}
	if err := n.db.Close(); err != nil {
		return fmt.Errorf("close state: %w", err)
	}
	return nil
}

// stop ends the instance, for a reason.
func (n *instance) stop(reason error) {
	select {
	case n.end <- reason:
	default:
	}
}

// retryEvery is the pause after an instance failed, or could not be opened. Calls get the reason meanwhile.
const retryEvery = 2 * time.Second

// runInstances opens the next instance when one ends, until ctx ends.
func (s *server) runInstances(ctx context.Context) error {
	var last string
	for ctx.Err() == nil {
		err := s.runInstance(ctx)
		s.tellEnd(err)
		switch {
		case errors.As(err, new(underlay.Move)), errors.Is(err, errAdopted), errors.Is(err, errRotated):
			continue
		case errors.Is(err, ledger.ErrDissolved):
			s.log.Info("the cluster of this host had no networks and was dissolved")
			continue
		case errors.Is(err, errLeft):
			s.log.Info("this host left its cluster")
			// A host that left does not join again by itself, even if its state could not be deleted.
			reason := errLeft
			if err := wipe(s.cfg.State); err != nil {
				reason = errors.Join(errLeft, err)
			}
			s.gate.Shut(reason)
			<-ctx.Done()
			return nil
		case errors.Is(err, errReset):
			if err = wipe(s.cfg.State); err == nil {
				s.log.Info("reset complete; this host has a new identity")
				continue
			}
		case ctx.Err() != nil:
			if err != nil {
				s.log.WithError(err).Warn("shutdown was not clean")
			}
			return nil
		}
		s.gate.Shut(err)
		if err.Error() != last { // once, although it is tried again and again
			last = err.Error()
			s.log.WithError(err).Error("not ready")
		}
		select {
		case <-ctx.Done():
		case <-time.After(retryEvery):
		}
	}
	return nil
}

func (s *server) runInstance(ctx context.Context) error {
	k, err := s.openKernel()
	if err != nil {
		return err
	}
	defer closeKernel(k)
	n, err := s.open(ctx, k)
	if err != nil {
		return err
	}
	err = n.Run(ctx)
	s.gate.Shut(errors.New("isthmus is restarting"))
	return errors.Join(err, n.close())
}

// closeKernel closes the real kernel. The fake has no Close.
func closeKernel(k kernel.Kernel) {
	if c, ok := k.(interface{ Close() }); ok {
		c.Close()
	}
}

// gate has calls wait for an instance. Without one it has the reason.
type gate struct {
	mu       sync.Mutex
	instance *instance
	reason   error
	changed  chan struct{} // closed and replaced on every change
}

func newGate() *gate {
	return &gate{reason: errors.New("isthmus is starting"), changed: make(chan struct{})}
}

// Open lets calls through to n.
func (g *gate) Open(n *instance) { g.set(n, nil) }

// Shut has calls wait. They fail with reason when they cannot wait longer.
func (g *gate) Shut(reason error) { g.set(nil, reason) }

func (g *gate) set(n *instance, reason error) {
	g.mu.Lock()
	defer g.mu.Unlock()
	g.instance, g.reason = n, reason
	close(g.changed)
	g.changed = make(chan struct{})
}

// Now returns the instance, or nil and the reason.
func (g *gate) Now() (*instance, error) {
	n, _, reason := g.now()
	return n, reason
}

func (g *gate) now() (*instance, <-chan struct{}, error) {
	g.mu.Lock()
	defer g.mu.Unlock()
	return g.instance, g.changed, g.reason
}

// Wait returns the instance, as soon as there is one, for at most callWait.
func (g *gate) Wait(ctx context.Context) (*instance, error) {
	ctx, cancel := context.WithTimeout(ctx, callWait)
	defer cancel()
	for {
		n, changed, reason := g.now()
		if n != nil {
			return n, nil
		}
		if errors.As(reason, new(*refusedSettings)) {
			return nil, reason
		}
		select {
		case <-changed:
		case <-ctx.Done():
			return nil, fmt.Errorf("isthmus is not ready: %w", reason)
		}
	}
}

// Next waits until there is another instance than n, and fails with the reason why there is none.
func (g *gate) Next(ctx context.Context, n *instance) error {
	for {
		is, changed, reason := g.now()
		if is != nil && is != n {
			return nil
		}
		if errors.As(reason, new(*refusedSettings)) || errors.Is(reason, errLeft) {
			return reason
		}
		select {
		case <-changed:
		case <-ctx.Done():
			return cmp.Or(reason, ctx.Err())
		}
	}
}
