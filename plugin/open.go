package plugin

import (
	"context"
	"crypto/ed25519"
	"errors"
	"fmt"
	"net/netip"
	"os"
	"path/filepath"
	"sync/atomic"
	"time"

	"github.com/sirupsen/logrus"
	"go.etcd.io/bbolt"

	"github.com/isthmus-net/isthmus/driver"
	"github.com/isthmus-net/isthmus/driver/kernel"
	"github.com/isthmus-net/isthmus/gossip"
	"github.com/isthmus-net/isthmus/internal/cluster"
	"github.com/isthmus-net/isthmus/internal/engine"
	"github.com/isthmus-net/isthmus/internal/lan"
	"github.com/isthmus-net/isthmus/internal/lan/dhcp"
	"github.com/isthmus-net/isthmus/internal/ledger"
	"github.com/isthmus-net/isthmus/internal/policy/enforce"
	"github.com/isthmus-net/isthmus/internal/problem"
	"github.com/isthmus-net/isthmus/internal/restart"
	"github.com/isthmus-net/isthmus/internal/sandbox"
	"github.com/isthmus-net/isthmus/internal/transport"
	"github.com/isthmus-net/isthmus/ipam"
	"github.com/isthmus-net/isthmus/plugin/config"
	"github.com/isthmus-net/isthmus/plugin/disk"
	"github.com/isthmus-net/isthmus/plugin/events"
	"github.com/isthmus-net/isthmus/plugin/health"
	"github.com/isthmus-net/isthmus/plugin/paths"
	"github.com/isthmus-net/isthmus/plugin/paths/probe"
	"github.com/isthmus-net/isthmus/plugin/stored"
	"github.com/isthmus-net/isthmus/plugin/trace"
	"github.com/isthmus-net/isthmus/plugin/underlay"
)

// sockets holds the means by which an instance accesses the LANs of this host. Nil fields select real sockets; tests
// supply fakes.
type sockets struct {
	lan    func(ifname string, groups ...cluster.MAC) (lan.Wire, error)
	dhcp   dhcp.Exchanger
	linger time.Duration // see dhcp.Config
}

// open determines the underlay address, starts all components (an instance) on it, and lets Docker's calls reach them.
func (s *server) open(ctx context.Context, k kernel.Kernel) (*instance, error) {
	s.opening.Lock()
	defer s.opening.Unlock()
	if err := os.MkdirAll(s.cfg.State, 0o700); err != nil {
		return nil, fmt.Errorf("open state: %w", err)
	}
	if stored.IsDiscarded(s.cfg.State) { // A leave or reset was interrupted.
		if err := stored.Erase(s.cfg.State); err != nil {
			return nil, err
		}
	}
	cfg, err := s.withSecrets()
	if err != nil {
		return nil, err
	}
	last, known := underlay.Last(s.cfg.State)
	u, err := underlay.Find(ctx, k, s.cfg.Advertise, last)
	switch {
	case err == nil && u != last:
		if known {
			recordUnderlayChange(s.eventLog, s.log, underlay.ChangeFromFind(s.cfg.Advertise, last, u))
		}
		if err := underlay.Store(s.cfg.State, u); err != nil { // for example, the disk is full
			s.log.WithError(err).Warn("cannot store the underlay address; it will be detected again at the next start")
		}
	case err != nil && known: // local networks and containers need not wait for the underlay
		s.log.WithError(err).Warn("cannot find the underlay interface; using the last known underlay address")
		u, err = last, nil
	}
	if err != nil {
		return nil, err
	}
	if last, _ := os.ReadFile(filepath.Join(s.cfg.State, config.NameFile)); string(last) != s.cfg.Name {
		if err := disk.WriteFile(filepath.Join(s.cfg.State, config.NameFile), []byte(s.cfg.Name)); err != nil {
			s.log.WithError(err).Warn("cannot store the host name; the hostname must be set at the next start")
		}
	}
	n, err := openInstance(cfg, k, s.sockets, u, s.log)
	if err != nil {
		return nil, err
	}
	n.underlay.Interval, n.eventLog, n.web, n.knownProblems = s.underlayInterval, s.eventLog, s.web, events.NewProblemTracker(s.eventLog.Newest())
	s.log.WithFields(logrus.Fields{"host": n.id, "name": s.cfg.Name, "link": u.Name, "address": n.transport.Addr(), "mtu": u.MTU}).Info("ready")
	s.gate.Open(n)
	return n, nil
}

// openInstance opens all components on the state in cfg.State. No component waits for another host, so the instance can
// serve calls from its on-disk state immediately.
func openInstance(cfg config.Config, k kernel.Kernel, socks sockets, u kernel.UnderlayLink, log logrus.FieldLogger) (*instance, error) {
	n := &instance{cfg: cfg, kernel: k, engine: engine.New(engineSocket(cfg)), log: log, stopReason: make(chan error, 1), repairs: repairQueue{reconciled: make(chan struct{}, 1)}}
	n.health = &health.Checker{Kernel: k, Networks: n.networksForHealth, State: cfg.State, Log: log}
	n.underlay = &underlay.Watcher{
		Kernel: k, Advertise: cfg.Advertise, State: cfg.State, Interval: underlay.PollInterval, Now: u, Log: log,
		Changed: func(m underlay.Change) {
			n.driver.SetUnderlay(m.To.Addr, m.To.MTU)
			recordUnderlayChange(n.eventLog, log, m)
		},
		Checked: func(ctx context.Context, u kernel.UnderlayLink) { n.gossip.SetInfo(n.hostInfo(ctx, u)) },
	}
	n.liveness = &underlay.LivenessMonitor{Hosts: livenessAdapter{n}}
	for _, open := range []func() error{
		n.openState,
		n.openCluster,
		func() error { return n.openIPAM(socks) },
		n.openNames,
		n.openEverywhere,
		n.openDriver,
	} {
		if err := open(); err != nil {
			return nil, errors.Join(err, n.discard())
		}
	}
	n.sweeper = n.newNetworkSweeper()
	n.fencer.update()
	n.driver.ScanSandboxes(context.Background())
	n.registerHostRPCs()
	n.registerKeyRPCs()
	underlay.HandleObservedAddr(n.transport, n.key.isSet())
	n.registerPageRPC()
	n.tracer = &trace.Tracer{Config: trace.Config{
		Self: n.id, Name: n.cfg.Name, Transport: n.transport, Driver: n.driver, Engine: n.engine, Kernel: n.kernel, Instance: traceAdapter{n}, Log: n.log,
	}}
	n.tracer.RegisterHandlers()
	return n, nil
}

// traceAdapter exposes the instance to the tracer.
type traceAdapter struct{ *instance }

func (n traceAdapter) Registry() *cluster.State  { return n.ledger.State() }
func (n traceAdapter) Members() []cluster.Member { return n.gossip.Members() }
func (n traceAdapter) Streams() []cluster.Stream { return n.gossip.Streams() }
func (n traceAdapter) Records() map[cluster.RecordKey]cluster.Record {
	return n.names.publisher.Records()
}
func (n traceAdapter) Address(host cluster.HostID) (netip.AddrPort, error) {
	return n.hosts.address(host)
}
func (n traceAdapter) Underlay() netip.Addr        { return n.underlay.Current().Addr }
func (n traceAdapter) Problems() []problem.Problem { return n.status().Problems }

func (n traceAdapter) Resolves(sandbox, name string) bool {
	return n.cfg.Names && n.names.service.Resolves(sandbox, name)
}

func (n *instance) componentLog(part string) logrus.FieldLogger { return n.log.WithField("part", part) }

func (n *instance) openState() (err error) {
	if err := n.openKey(); err != nil { // must run first: it checks whether an identity already exists
		return err
	}
	if n.identity, err = identity(n.cfg.State); err != nil {
		return err
	}
	n.id = cluster.HostIDOf(n.identity.Public().(ed25519.PublicKey))
	n.db, err = stored.Open(n.cfg.State, n.cfg.Version)
	return err
}

// openCluster opens the components that communicate with other hosts.
func (n *instance) openCluster() (err error) {
	u := n.underlay.Current()
	n.relays = &underlay.Relays{
		Self: n.id, Relayed: u.Relayed(), Instance: underlayAdapter{n}, Kernel: n.kernel, Tunnel: driver.WireGuardPort(n.cfg.VXLANPort), Log: n.componentLog("relays"),
	}
	adapter := &transportAdapter{relays: n.relays}
	n.transport, err = transport.Listen(transport.Config{
		Address:  netip.AddrPortFrom(u.Addr, n.cfg.GossipPort),
		Secret:   n.key.secret(),
		Former:   n.key.previousKeys(),
		Identity: n.identity,
		Cluster:  adapter,
		Log:      n.componentLog("transport"),
	})
	if err != nil {
		return err
	}
	if n.prober, err = probe.Open(n.transport, n.componentLog("prober")); err != nil {
		return err
	}
	n.ledger, err = ledger.Open(ledger.Config{
		Transport: n.transport,
		DB:        n.db,
		Dir:       filepath.Join(n.cfg.State, "raft"),
		Host:      n.id,
		Self: cluster.Hello{
			PublicKey: n.identity.Public().(ed25519.PublicKey),
			Name:      n.cfg.Name,
			VTEP:      u.Addr,
			Address:   n.transport.Addr(),
			Machine:   effectiveMachine(n.cfg.State, readMachine(u.MAC)),
		},
		Join:          n.cfg.Join,
		Port:          n.cfg.GossipPort,
		Force:         n.cfg.ForceBootstrap,
		FormerMembers: formerMembers(n.cfg.State),
		Strict:        n.cfg.StrictBoot,
		Local:         ledgerAdapter{n},
		Log:           n.componentLog("ledger"),
	})
	if err != nil {
		return err
	}
	adapter.ledger.Store(n.ledger)
	n.gossip, err = gossip.Open(gossip.Config{
		ID:        n.id,
		Transport: n.transport,
		Ledger:    n.ledger,
		Info:      n.hostInfo(context.Background(), u),
		Join:      n.cfg.Join,
		Port:      n.cfg.GossipPort,
		DB:        n.db,
		Identity:  n.identity,
		Log:       n.componentLog("gossip"),
	})
	if err != nil {
		return err
	}
	n.relays.Transport, n.relays.Gossip = n.transport, n.gossip
	n.relays.Refresh()
	n.natDetector = n.newNATDetector()
	n.hosts = hostClient{self: n.id, transport: n.transport, ledger: n.ledger, gossip: n.gossip, memberRoutes: &memberRoutes{
		localRoutes: n.kernel.Destinations, members: n.gossip.Members, fetch: fetchRoutes(n.transport), self: n.id, timeout: routesTimeout, log: n.componentLog("ipam"),
	}}
	n.ledger.UpdateAddresses(n.hosts.addresses()) // use the stored addresses to contact hosts right away
	return nil
}

// transportAdapter exposes cluster membership to the transport. The ledger is set later, because opening it requires
// the transport.
type transportAdapter struct {
	ledger atomic.Pointer[ledger.Ledger]
	relays *underlay.Relays
}

func (c *transportAdapter) ID() cluster.ID {
	if l := c.ledger.Load(); l != nil {
		return l.ID()
	}
	return ""
}

func (c *transportAdapter) Admit(id cluster.HostID) error {
	if l := c.ledger.Load(); l != nil {
		return l.Admit(id)
	}
	return nil
}

func (c *transportAdapter) Knows(id cluster.HostID) bool {
	l := c.ledger.Load()
	return l != nil && l.Knows(id)
}

func (c *transportAdapter) Routes(to netip.Addr) transport.RelayRoutes { return c.relays.Routes(to) }

// ledgerAdapter exposes the instance to the ledger.
type ledgerAdapter struct{ *instance }

func (n ledgerAdapter) Claims() []cluster.Claim { return n.ipam.Claims() }
func (n ledgerAdapter) Prepare(ctx context.Context, gen uint64) error {
	return n.fencer.prepare(ctx, gen)
}
func (n ledgerAdapter) MayBeLost(voters []cluster.HostID) bool { return n.mayBeLost(voters) }

// openIPAM opens address management, along with the LAN prober and the DHCP client that it uses.
func (n *instance) openIPAM(socks sockets) error {
	n.lan = &lanProbe{prober: lan.New(lan.Config{Open: socks.lan, Log: n.componentLog("lan")}), driver: &n.driverRef, links: map[cluster.PoolKey]string{}, log: n.componentLog("lan")}

	client := socks.dhcp
	if client == nil {
		systemName, _ := os.Hostname()
		client = &dhcp.Client{
			HostNames:    []string{n.cfg.Name, systemName},
			IsAdditional: func(a netip.Addr) bool { return n.driver.IsHostAddr(a) },
		}
	}

	keeper, err := dhcp.NewKeeper(dhcp.Config{
		Store:  dhcp.Bolt{DB: n.db},
		Client: client,
		Probe:  n.lan.holder,
		Peers:  dhcpPeers{n.hosts},
		Linger: socks.linger,
		Log:    n.componentLog("dhcp"),
	})
	if err != nil {
		return err
	}
	n.duplicateDetector = &underlay.DuplicateAddressDetector{Instance: underlayAdapter{n}, Log: n.componentLog("underlay")}

	n.restarter, err = restart.Open(n.db, n.engine, func(id string) bool { return n.driver.HasNetwork(id) }, n.componentLog("restart"))
	if err != nil {
		return err
	}

	n.dhcp = &dhcpLeases{
		Keeper: keeper, host: n.id, name: n.cfg.Name, driver: &n.driverRef, engine: n.engine, restarter: n.restarter,
		expected: map[dhcp.Key]ipam.Endpoint{}, log: n.componentLog("dhcp"),
	}
	n.ipam, err = ipam.Open(ipam.Config{
		DB:     n.db,
		Host:   n.id,
		Ledger: n.ledger,
		Peers:  n.hosts,
		Driver: &n.driverRef,
		LAN:    n.lan,
		DHCP:   n.dhcp,
		Log:    n.componentLog("ipam"),
	})
	n.dhcp.ipam = n.ipam
	return err
}

// lateDriver breaks an initialization cycle. The driver depends on components that also need the driver, so they
// receive a lateDriver whose pointer is set once the driver is open.
type lateDriver struct{ *driver.Driver }

// resolve resolves host names to IP addresses.
func resolve(ctx context.Context, names []string) (out []netip.Addr, err error) {
	found, err := transport.Resolve(ctx, names, 1) // the port is ignored
	for _, a := range found {
		out = append(out, a.Addr())
	}
	return out, err
}

// containerLookup gives the driver information about containers that are starting.
type containerLookup struct {
	*engine.Client
	ipam *ipam.IPAM
}

func (c containerLookup) Name(pool cluster.PoolKey, a netip.Addr) string {
	return c.ipam.NameOf(pool, a)
}

func (c containerLookup) Attachments(ctx context.Context) (out []driver.Attachment, err error) {
	all, err := c.Client.Attachments(ctx)
	for _, a := range all {
		out = append(out, driver.Attachment(a))
	}

	return out, err
}

// openDriver opens the network driver and the components that depend on it: path monitoring, fencing and BGP.
func (n *instance) openDriver() (err error) {
	u := n.underlay.Current()
	secret, err := n.key.wireGuard()
	if err != nil {
		return err
	}
	n.enforcer = enforce.New(sandbox.Dir, n.componentLog("policy"))
	var names driver.Names
	if n.cfg.Names {
		names = n.names.publisher
	}
	n.driver, err = driver.Open(driver.Config{
		DB:            n.db,
		Host:          n.id,
		Boot:          bootIdentity(),
		Kernel:        n.kernel,
		Ledger:        n.ledger,
		Gossip:        n.gossip,
		Publisher:     n.publisher(),
		Addresses:     n.ipam,
		Hosts:         n.ipam,
		DHCP:          n.dhcp,
		Everywhere:    n.everywhere,
		Containers:    containerLookup{n.engine, n.ipam},
		ContainerName: n.names.containerIn,
		Enforcer:      n.enforcer,
		Names:         names,
		MarkPolicy:    func(tx *bbolt.Tx, has bool) error { return stored.MarkPolicy(tx, n.cfg.Version, has) },
		Prober:        n.prober,
		Resolve:       resolve,
		VTEP:          u.Addr,
		MTU:           u.MTU,
		Port:          n.cfg.VXLANPort,
		PortForwarded: u.Forwarded,
		BGP:           len(n.cfg.BGP.Peers) > 0,
		Unnumbered:    unnumberedLinks(n.cfg.BGP),
		Forward:       n.cfg.Forward,
		NoFast:        n.cfg.NoFast,
		Secret:        secret,
		Encrypt:       n.cfg.Encrypt,
		OnReconcile:   n.repairs.add,
		Log:           n.componentLog("driver"),
	})
	if err != nil {
		return err
	}
	n.driverRef.Driver = n.driver
	n.paths = paths.New(paths.Config{
		Self: n.id, Addr: u.Addr, Port: n.cfg.VXLANPort,
		Prober: n.prober, Gossip: n.gossip, Driver: n.driver, Underlay: n.underlay, Liveness: n.liveness, Log: n.componentLog("prober"),
	})
	n.prober.SetMonitor(n.paths)
	n.fencer = &fencer{ledger: n.ledger, ipam: n.ipam, driver: n.driver, log: n.log}
	n.bgp, err = openBGP(n.cfg.BGP, n.db, u.Addr, n.id, n.driver, n.componentLog("bgp"))
	return err
}
