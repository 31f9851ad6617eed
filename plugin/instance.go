package plugin

import (
	"context"
	"crypto/ed25519"
	"errors"
	"fmt"
	"net/netip"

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
	"github.com/isthmus-net/isthmus/plugin/diagnosis"
	"github.com/isthmus-net/isthmus/plugin/diagnosis/paths"
	"github.com/isthmus-net/isthmus/plugin/diagnosis/paths/probe"
	"github.com/isthmus-net/isthmus/plugin/diagnosis/portcheck"
	"github.com/isthmus-net/isthmus/plugin/diagnosis/trace"
	"github.com/isthmus-net/isthmus/plugin/diagnosis/traffic"
	"github.com/isthmus-net/isthmus/plugin/environment"
	"github.com/isthmus-net/isthmus/plugin/events"
	"github.com/isthmus-net/isthmus/plugin/keys"
	"github.com/isthmus-net/isthmus/plugin/lanaddr"
	"github.com/isthmus-net/isthmus/plugin/membership"
	"github.com/isthmus-net/isthmus/plugin/naming"
	"github.com/isthmus-net/isthmus/plugin/networks"
	"github.com/isthmus-net/isthmus/plugin/peering"
	"github.com/isthmus-net/isthmus/plugin/remote"
	"github.com/isthmus-net/isthmus/plugin/reservation"
	"github.com/isthmus-net/isthmus/plugin/underlay"
	"github.com/isthmus-net/isthmus/plugin/update"
)

// instance holds all components of the plugin, wired together for one underlay address and one cluster key.
type instance struct {
	cfg      config.Config
	id       cluster.HostID
	identity ed25519.PrivateKey
	kernel   kernel.Kernel
	log      logrus.FieldLogger

	key      keys.Loaded // differs from cfg.Secret after a rotation
	eventLog *events.Log // owned by the server

	// The cluster.
	db        *bbolt.DB
	transport *transport.Transport
	ledger    *ledger.Ledger
	gossip    *gossip.Cluster
	hosts     *remote.Client
	join      membership.JoinSetting

	// The underlay.
	underlay          *underlay.Watcher
	underlayHost      *underlay.Host
	relays            *underlay.Relays
	natDetector       *underlay.NATDetector
	duplicateDetector *underlay.DuplicateAddressDetector
	liveness          *underlay.LivenessMonitor
	prober            *probe.Prober
	paths             *paths.Monitor
	ports             *portcheck.Checker

	// Networks and containers.
	ipam       *ipam.IPAM
	driver     *driver.Driver
	enforcer   *enforce.Enforcer
	lan        *lanaddr.Probe
	dhcp       *lanaddr.DHCP
	bgp        *peering.Routes
	names      *naming.Service
	engine     *engine.Client
	mirror     *engine.Mirror
	restarter  *restart.Restarter
	networks   *networks.Engine
	forgetter  *networks.Forgetter
	releaser   *reservation.Releaser
	updater    *update.Coordinator
	everywhere *everywhere.Loop
	traffic    *traffic.Checker

	// Administration.
	rotator      *keys.Rotator
	departure    *membership.Departure
	recovery     *membership.Recovery
	fencer       *membership.Fencer
	connectivity *diagnosis.Connectivity
	collector    *diagnosis.Collector
	repairs      *events.RepairQueue
	recorder     *events.Recorder
	tracer       *trace.Tracer

	near6, far6 netip.Addr // last values returned by hostInfo

	stopReason chan error // receives the reason for stopping; see stop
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
	for name, run := range n.tasks() {
		group.Go(func() error {
			err := run(ctx)
			if wasStopped := ctx.Err() != nil && errors.Is(err, context.Canceled); err != nil && !wasStopped {
				return fmt.Errorf("run %s: %w", name, err)
			}

			return nil
		})
	}

	err := group.Wait()
	cancel()

	return errors.Join(err, transportGroup.Wait())
}

// tasks returns the background work of the components. The names appear in error messages.
func (n *instance) tasks() map[string]func(context.Context) error {
	wasMember := n.ledger.ID() != ""

	return map[string]func(context.Context) error{
		"cluster state": func(ctx context.Context) error {
			if !wasMember {
				n.preferPrivateLink(ctx, n.underlayHost.JoinAddrs(ctx))
			}
			n.natDetector.DetectBeforeJoin(ctx, n.ledger.ID() == "")
			return n.ledger.Run(ctx)
		},
		"JOIN": func(ctx context.Context) error {
			return n.join.Record(ctx, n.ledger, wasMember, n.underlayHost.JoinAddrs)
		},
		"gossip":                      n.runGossip,
		"ipam":                        n.ipam.Run,
		"driver":                      n.driver.Run,
		"BGP":                         n.bgp.Run,
		"underlay":                    n.underlay.Run,
		"probes":                      n.prober.Run,
		"path prober":                 n.paths.Run,
		"traffic check":               n.traffic.Run,
		"reachability":                n.runReachWatcher,
		"relays":                      n.relays.Run,
		"NAT detection":               n.natDetector.Run,
		"underlay failover":           n.newUnderlayFailover().Run,
		"duplicate address detection": n.duplicateDetector.Run,
		"liveness checks": func(ctx context.Context) error {
			return n.liveness.Run(ctx, n.gossip.Subscribe(), n.ledger.Subscribe())
		},
		"service discovery":   n.names.Run,
		"network cleanup":     n.runNetworkSweeper,
		"everywhere":          n.everywhere.Run,
		"member addresses":    n.hosts.ShareAddresses,
		"key rotation":        n.rotator.Run,
		"fencing":             n.fencer.Run,
		"LAN prober":          n.lan.Prober.Run,
		"DHCP leases":         n.dhcp.Keeper.Run,
		"DHCP host addresses": n.dhcp.ReplaceRefusedHostAddrs,
		"DHCP names":          func(ctx context.Context) error { return n.dhcp.SyncNames(ctx, n.mirror) },
		"restarter":           n.withSocket(n.restarter.Run),
		"view of Docker":      n.withSocket(n.mirror.Run),
		"events":              n.recorder.Run,
		"instance": func(ctx context.Context) error {
			select {
			case err := <-n.stopReason:
				return err
			case <-ctx.Done():
				return nil
			}
		},
	}
}

// withSocket returns a task that does nothing if the user has disabled access to the Docker socket.
func (n *instance) withSocket(run func(context.Context) error) func(context.Context) error {
	if n.engine.SocketMasked() {
		return func(context.Context) error { return nil }
	}

	return run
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

// runNetworkSweeper runs the sweeper only if the Docker socket is known to belong to the engine that this plugin
// serves. A standalone installation may serve a different engine than the one at the default socket path.
func (n *instance) runNetworkSweeper(ctx context.Context) error {
	mayServeOtherEngine := !environment.IsManaged() && n.cfg.DockerSocket == config.DockerSocketMount
	if n.engine.SocketMasked() || mayServeOtherEngine {
		<-ctx.Done()
		return nil
	}

	known := func() (ids []string) {
		for _, network := range n.driver.HeldNetworks() {
			ids = append(ids, network.Docker...)
		}
		return ids
	}

	sweeper := networks.Sweeper{View: n.mirror.View, List: n.networks.List, Known: known, Forget: n.forgetter.ForgetID, Log: n.componentLog("sweeper")}

	return sweeper.Run(ctx)
}
