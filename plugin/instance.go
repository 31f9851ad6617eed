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
	"github.com/isthmus-net/isthmus/internal/policy/enforce"
	"github.com/isthmus-net/isthmus/internal/restart"
	"github.com/isthmus-net/isthmus/internal/transport"
	"github.com/isthmus-net/isthmus/ipam"
	"github.com/isthmus-net/isthmus/plugin/config"
	"github.com/isthmus-net/isthmus/plugin/events"
	"github.com/isthmus-net/isthmus/plugin/health"
	"github.com/isthmus-net/isthmus/plugin/paths"
	"github.com/isthmus-net/isthmus/plugin/paths/probe"
	"github.com/isthmus-net/isthmus/plugin/stored"
	"github.com/isthmus-net/isthmus/plugin/trace"
	"github.com/isthmus-net/isthmus/plugin/underlay"
)

// These errors stop an instance without stopping the plugin process.
var (
	errAdopted = errors.New("this machine took over the identity of another machine")
	errReset   = errors.New("this host was reset")
	errLeft    = errors.New("this host left its cluster; to join again, disable and enable the plugin, or restart it")
)

// instance holds all components of the plugin, wired together for one underlay address and one cluster key.
type instance struct {
	cfg      config.Config
	id       cluster.HostID
	identity ed25519.PrivateKey
	kernel   kernel.Kernel
	log      logrus.FieldLogger

	usesStoredKey bool       // see loadKey
	key           clusterKey // the key in use; differs from cfg.Secret after a rotation
	keyFiles      sync.Mutex // guards the key rotation files

	db        *bbolt.DB
	transport *transport.Transport
	ledger    *ledger.Ledger
	gossip    *gossip.Cluster
	ipam      *ipam.IPAM
	driver    *driver.Driver
	driverRef lateDriver
	enforcer  *enforce.Enforcer

	hosts             hostClient
	relays            *underlay.Relays
	natDetector       *underlay.NATDetector
	duplicateDetector *underlay.DuplicateAddressDetector
	liveness          *underlay.LivenessMonitor
	wasIsolated       atomic.Bool // the last liveness check found this host isolated
	lan               *lanProbe
	dhcp              *dhcpLeases
	bgp               *bgpRoutes
	fencer            *fencer
	underlay          *underlay.Watcher
	prober            *probe.Prober
	paths             *paths.Monitor
	tracer            *trace.Tracer
	engine            *engine.Client
	restarter         *restart.Restarter
	sweeper           *networkSweeper
	names             nameService
	everywhere        *everywhere.Loop

	networkNames networkNames
	localBridges localBridges

	eventLog      *events.Log // owned by the server
	web           *web        // owned by the server
	health        *health.Checker
	knownProblems *events.ProblemTracker
	repairs       repairQueue

	near6, far6 netip.Addr // last values returned by hostInfo

	stopReason chan error // receives the reason for stopping; see stop
}

// hostInfo returns the information about this host that gossip publishes. If the IPv6 forwarding addresses cannot be
// looked up, it keeps the previous ones, because other hosts use them as next hops. It is not safe for concurrent use.
func (n *instance) hostInfo(ctx context.Context, u kernel.UnderlayLink) cluster.HostInfo {
	near, far, err := n.kernel.ForwardingAddrs6(ctx, u.Name)
	if err != nil {
		n.log.WithError(err).Debug("cannot determine the IPv6 address at which this host receives routed traffic")
	} else {
		n.near6, n.far6 = near, far
	}
	return cluster.HostInfo{
		Name: n.cfg.Name, VTEP: u.Addr, MTU: u.MTU, Version: n.cfg.Version, LinkLocal6: n.near6, Global6: n.far6,
		Relays: n.key.isSet() && !u.Relayed(), PrivateAddr: u.Inside, Router: u.Router,
	}
}

// Run runs all components until ctx is canceled, a component fails, or stop is called. It leaves the kernel state in
// place. The transport stops last, so that the other components do not see its shutdown as a failure.
func (n *instance) Run(ctx context.Context) error {
	transportCtx, cancel := context.WithCancel(context.WithoutCancel(ctx))
	defer cancel()
	var transportGroup errgroup.Group
	transportGroup.Go(func() error {
		err := n.transport.Run(transportCtx)
		if err != nil && transportCtx.Err() == nil {
			n.stop(fmt.Errorf("run transport: %w", err))
		}
		return nil
	})
	group, ctx := errgroup.WithContext(ctx)
	// These names appear in error messages.
	for name, run := range map[string]func(context.Context) error{
		"cluster state": func(ctx context.Context) error {
			n.natDetector.DetectBeforeJoin(ctx, n.ledger.ID() == "")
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
		"NAT detection":               n.natDetector.Run,
		"underlay failover":           n.newUnderlayFailover().Run,
		"duplicate address detection": n.duplicateDetector.Run,
		"liveness checks":             n.runLivenessChecks,
		"service discovery":           n.runNames,
		"network cleanup":             n.runNetworkSweeper,
		"everywhere":                  n.everywhere.Run,
		"member addresses":            n.hosts.shareAddresses,
		"key rotation":                n.renewAndFetchKeys,
		"fencing":                     n.fencer.Run,
		"LAN prober":                  n.lan.prober.Run,
		"DHCP leases":                 n.dhcp.Run,
		"DHCP host addresses":         n.dhcp.replaceRefusedHostAddrs,
		"DHCP names":                  func(ctx context.Context) error { return n.dhcp.syncNames(ctx, n.names.containers) },
		"restarter":                   n.runRestarter,
		"events":                      n.recordEvents,
		"instance": func(ctx context.Context) error {
			select {
			case err := <-n.stopReason:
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
	return errors.Join(err, transportGroup.Wait())
}

// runRestarter retries failed container starts. It does nothing if the user has disabled access to the Docker socket.
func (n *instance) runRestarter(ctx context.Context) error {
	if n.engine.SocketMasked() {
		return nil
	}
	return n.restarter.Run(ctx)
}

// runGossip runs gossip. When ctx is canceled, it announces to the other hosts that the plugin is stopping before it
// shuts gossip down.
func (n *instance) runGossip(ctx context.Context) error {
	running, cancel := context.WithCancel(context.WithoutCancel(ctx))
	defer cancel()
	defer context.AfterFunc(ctx, func() { n.gossip.Stop(); cancel() })()
	return n.gossip.Run(running)
}

// discard releases the resources of a fully or partly opened instance that will never run.
func (n *instance) discard() error {
	var err error
	if n.transport != nil {
		// The transport closes its port when Run returns, so run it with a canceled context.
		canceled, cancel := context.WithCancel(context.Background())
		cancel()
		err = n.transport.Run(canceled)
	}
	return errors.Join(err, n.close())
}

// close closes the resources that the components share.
func (n *instance) close() error {
	n.engine.Close()
	if n.enforcer != nil {
		n.enforcer.Close()
	}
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

// stop makes Run return with the given reason. It does not block.
func (n *instance) stop(reason error) {
	select {
	case n.stopReason <- reason:
	default:
	}
}

// retryInterval is the delay before the server opens a new instance after a failure. Calls that fail in the meantime
// report the cause of the failure.
const retryInterval = 2 * time.Second

// runInstances runs one instance after another until ctx is canceled.
func (s *server) runInstances(ctx context.Context) error {
	var last string
	for ctx.Err() == nil {
		err := s.runInstance(ctx)
		s.recordInstanceExit(err)
		switch {
		case errors.As(err, new(underlay.Change)), errors.Is(err, errAdopted), errors.Is(err, errRotated):
			continue
		case errors.Is(err, ledger.ErrDissolved):
			s.log.Info("the cluster of this host had no networks and was dissolved")
			continue
		case errors.Is(err, errLeft):
			s.log.Info("this host left its cluster")
			// A host that has left must not rejoin automatically, even if its state could not be deleted.
			reason := errLeft
			if err := stored.Erase(s.cfg.State); err != nil {
				reason = errors.Join(errLeft, err)
			}
			s.gate.Block(reason)
			<-ctx.Done()
			return nil
		case errors.Is(err, errReset):
			if err = stored.Erase(s.cfg.State); err == nil {
				s.log.Info("reset complete; this host has a new identity")
				continue
			}
		case ctx.Err() != nil:
			if err != nil {
				s.log.WithError(err).Warn("shutdown was not clean")
			}
			return nil
		}
		s.gate.Block(err)
		if err.Error() != last { // log a recurring error only once
			last = err.Error()
			s.log.WithError(err).Error("not ready")
		}
		select {
		case <-ctx.Done():
		case <-time.After(retryInterval):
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
	s.gate.Block(errors.New("isthmus is restarting"))
	return errors.Join(err, n.close())
}

// closeKernel closes k if it has a Close method. The fake kernel of the tests does not.
func closeKernel(k kernel.Kernel) {
	if c, ok := k.(interface{ Close() }); ok {
		c.Close()
	}
}

// gate makes calls wait until an instance is available. While there is no instance, it holds an error that explains
// why.
type gate struct {
	mu       sync.Mutex
	instance *instance
	reason   error
	changed  chan struct{} // closed and replaced on every change
}

func newGate() *gate {
	return &gate{reason: errors.New("isthmus is starting"), changed: make(chan struct{})}
}

// Open makes n available to waiting and future calls.
func (g *gate) Open(n *instance) { g.set(n, nil) }

// Block makes calls wait for the next instance. Calls that time out fail with reason.
func (g *gate) Block(reason error) { g.set(nil, reason) }

func (g *gate) set(n *instance, reason error) {
	g.mu.Lock()
	defer g.mu.Unlock()
	g.instance, g.reason = n, reason
	close(g.changed)
	g.changed = make(chan struct{})
}

// Current returns the current instance without waiting, or nil and the reason why there is none.
func (g *gate) Current() (*instance, error) {
	n, _, reason := g.snapshot()
	return n, reason
}

func (g *gate) snapshot() (*instance, <-chan struct{}, error) {
	g.mu.Lock()
	defer g.mu.Unlock()
	return g.instance, g.changed, g.reason
}

// Wait returns the instance as soon as one is available. It waits for at most instanceWaitTimeout, and fails
// immediately if the settings are invalid.
func (g *gate) Wait(ctx context.Context) (*instance, error) {
	ctx, cancel := context.WithTimeout(ctx, instanceWaitTimeout)
	defer cancel()
	for {
		n, changed, reason := g.snapshot()
		if n != nil {
			return n, nil
		}
		if errors.As(reason, new(*settingsError)) {
			return nil, reason
		}
		select {
		case <-changed:
		case <-ctx.Done():
			return nil, fmt.Errorf("isthmus is not ready: %w", reason)
		}
	}
}

// WhileCurrent returns a context that is canceled when n is no longer the current instance.
func (g *gate) WhileCurrent(ctx context.Context, n *instance) (context.Context, context.CancelFunc) {
	ctx, cancel := context.WithCancel(ctx)

	go func() {
		defer cancel()

		if current, changed, _ := g.snapshot(); current == n {
			select {
			case <-changed:
			case <-ctx.Done():
			}
		}
	}()

	return ctx, cancel
}

// WaitNext waits until an instance other than n is available. If none becomes available, it returns the reason.
func (g *gate) WaitNext(ctx context.Context, n *instance) error {
	for {
		current, changed, reason := g.snapshot()
		if current != nil && current != n {
			return nil
		}
		if errors.As(reason, new(*settingsError)) || errors.Is(reason, errLeft) {
			return reason
		}
		select {
		case <-changed:
		case <-ctx.Done():
			return cmp.Or(reason, ctx.Err())
		}
	}
}
