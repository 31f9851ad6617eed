package plugin

import (
	"context"
	"crypto/ed25519"
	"errors"
	"fmt"
	"net/netip"
	"os"
	"path/filepath"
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
	"github.com/isthmus-net/isthmus/internal/transport"
	"github.com/isthmus-net/isthmus/ipam"
	"github.com/isthmus-net/isthmus/plugin/config"
	"github.com/isthmus-net/isthmus/plugin/events"
	"github.com/isthmus-net/isthmus/plugin/health"
	"github.com/isthmus-net/isthmus/plugin/paths"
	"github.com/isthmus-net/isthmus/plugin/paths/probe"
	"github.com/isthmus-net/isthmus/plugin/report"
	"github.com/isthmus-net/isthmus/plugin/trace"
	"github.com/isthmus-net/isthmus/plugin/underlay"
)

// Reasons for which a node ends while the plugin goes on.
var (
	errAdopted = errors.New("this machine goes on as another one")
	errReset   = errors.New("this host was reset")
	errLeft    = errors.New("this host left its cluster; to join again, disable and enable the plugin, or start it again")
)

// node is all parts of the plugin, plugged together for one underlay address.
type node struct {
	cfg    config.Config
	id     cluster.HostID
	key    ed25519.PrivateKey
	kernel kernel.Kernel
	log    logrus.FieldLogger

	keyKept bool    // see keepKey
	rotated rotated // what the key became since

	db        *bbolt.DB
	transport *transport.Transport
	ledger    *ledger.Ledger
	gossip    *gossip.Cluster
	ipam      *ipam.IPAM
	driver    *driver.Driver

	peers      peers
	relays     *underlay.Relays
	router     *underlay.Router
	rival      *underlay.Rival
	lookout    *underlay.Lookout
	wasCutOff  atomic.Bool // by what the lookout found last
	routes     *memberRoutes
	lan        *lanProbe
	dhcp       dhcpLeases
	bgp        *bgpRoutes
	cutOff     *cutOff
	underlay   *underlay.Watch
	prober     *probe.Prober
	paths      *paths.Watch
	tracer     *trace.Tracer
	engine     *engine.Client
	removed    *removedNetworks
	names      nameService
	everywhere *everywhere.Loop

	networkNames networkNames

	history *events.Log // of the server
	web     *web        // of the server
	health  *health.Watch
	lasting *events.Problems
	passes  passes

	near6, far6 netip.Addr // as info returned last

	end chan error // why to end
}

// admitted refuses a host that was taken out of the cluster.
func admitted(r *cluster.Registry, id cluster.HostID) error {
	if h := r.Hosts[id]; h.Tombstone {
		return fmt.Errorf("host %s (%s) was removed from the cluster: run `isthmus reset` on it, then it joins as a new host", h.Name, id.Short())
	}
	return nil
}

// info is what gossip tells other hosts about this one. An address that cannot be looked up now stays as it was, since
// other hosts route by it. One goroutine calls it at a time.
func (n *node) info(ctx context.Context, u kernel.UnderlayLink) cluster.HostInfo {
	near, far, err := n.kernel.ForwardingAddrs6(ctx, u.Name)
	if err != nil {
		n.log.WithError(err).Debug("cannot tell by which address IPv6 comes here without a tunnel")
	} else {
		n.near6, n.far6 = near, far
	}
	return cluster.HostInfo{
		Name: n.cfg.Name, VTEP: u.Addr, MTU: u.MTU, Version: n.cfg.Version, Near6: n.near6, Far6: n.far6,
		Relays: len(n.cfg.Secret) > 0 && !u.Relayed(), Inside: u.Inside, Router: u.Router,
	}
}

// Run runs all parts until ctx ends, one of them fails, or stop is called. It leaves the kernel as it is. The transport
// ends last, so that its end is no failure for the others.
func (n *node) Run(ctx context.Context) error {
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
		"ledger": func(ctx context.Context) error {
			n.router.AskFirst(ctx, n.ledger.ID() == "")
			return n.ledger.Run(ctx)
		},
		"gossip":           n.runGossip,
		"ipam":             n.ipam.Run,
		"driver":           n.driver.Run,
		"BGP":              n.bgp.Run,
		"underlay":         n.underlay.Run,
		"probes":           n.prober.Run,
		"path prober":      n.paths.Run,
		"relays":           n.relays.Run,
		"router":           n.router.Run,
		"detour":           n.detour().Run,
		"address probe":    n.rival.Run,
		"lookout":          n.runLookout,
		"names":            n.runNames,
		"removed networks": n.forgetRemoved,
		"everywhere":       n.everywhere.Run,
		"addresses":        n.peers.shareAddresses,
		"keys":             n.followKeys,
		"isolation":        n.cutOff.Run,
		"LAN prober":       n.lan.prober.Run,
		"DHCP leases":      n.dhcp.Run,
		"events":           n.observe,
		"end": func(ctx context.Context) error {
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

// runGossip says that the plugin stops before gossip ends.
func (n *node) runGossip(ctx context.Context) error {
	running, end := context.WithCancel(context.WithoutCancel(ctx))
	defer end()
	defer context.AfterFunc(ctx, func() { n.gossip.Stop(); end() })()
	return n.gossip.Run(running)
}

// discard closes what openNode opened of a node that will not run.
func (n *node) discard() error {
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
func (n *node) close() error {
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

// stop ends the node, for a reason.
func (n *node) stop(reason error) {
	select {
	case n.end <- reason:
	default:
	}
}

func (n *node) removedNetworks() *removedNetworks {
	return &removedNetworks{
		list: n.networkEngine().known,
		known: func() []string {
			var ids []string
			for _, net := range n.driver.Held() {
				ids = append(ids, net.Docker...)
			}
			return ids
		},
		forget: func(ctx context.Context, id string) error {
			_, err := n.forget(ctx, report.ForgetRequest{What: id})
			return err
		},
		log: n.log.WithField("part", "sweeper"),
	}
}

// forgetRemoved forgets what Docker removed, where it is sure that the socket is that of the engine which this plugin serves:
// a plain install may serve another one than that at the usual place.
func (n *node) forgetRemoved(ctx context.Context) error {
	if n.engine.Withheld() || !managed() && n.cfg.DockerSocket == config.DockerSocketMount {
		<-ctx.Done()
		return nil
	}
	return n.removed.Run(ctx)
}

// wipe deletes the state, which makes this a new host. The directory stays, since it may be a mount.
func wipe(dir string) error {
	entries, err := os.ReadDir(dir)
	if err != nil && !errors.Is(err, os.ErrNotExist) {
		return fmt.Errorf("delete state: %w", err)
	}
	var errs []error
	for _, e := range entries {
		if e.Name() != formerFile {
			errs = append(errs, os.RemoveAll(filepath.Join(dir, e.Name())))
		}
	}
	if err := errors.Join(errs...); err != nil {
		return fmt.Errorf("delete state: %w", err)
	}
	return nil
}

// cutOff cuts this host's containers off from other hosts while the cluster refuses the host, or while its stored
// leases are in doubt: others may use the same addresses then.
type cutOff struct {
	ledger *ledger.Ledger
	ipam   *ipam.IPAM
	driver *driver.Driver
	log    logrus.FieldLogger

	mu sync.Mutex // one update at a time, so that the last one has the newest state
}

// confirmEvery is how often a removed host tries to tell the cluster that it is cut off.
const confirmEvery = 10 * time.Second

func (c *cutOff) Run(ctx context.Context) error {
	agreed, addresses := c.ledger.Subscribe(), c.ipam.Subscribe()
	confirmed := false
	var again <-chan time.Time // nil before the first try
	for {
		if c.update().Refused == cluster.Forgotten && !confirmed && again == nil {
			confirmed = c.confirm(ctx)
			again = time.After(confirmEvery)
		}
		select {
		case <-ctx.Done():
			return nil
		case <-agreed:
		case <-addresses:
		case <-again:
			again = nil
		}
	}
}

// update tells the driver whether to cut the containers off.
func (c *cutOff) update() ledger.Status {
	c.mu.Lock()
	defer c.mu.Unlock()
	st := c.ledger.Status()
	c.driver.SetCutOff(cutOffReason(st, c.ledger.Boot(), c.ipam.Suspect(), c.ipam.Barred()))
	return st
}

// cutOffReason is "" where containers may talk to other hosts. After a restart of the plugin they go on until the
// cluster was asked, unless the disk has a reason (barred) not to.
func cutOffReason(st ledger.Status, boot cluster.Boot, suspect, barred string) string {
	switch {
	case st.Refused == cluster.Forgotten, st.Refused == cluster.Clone:
		return st.Error
	case barred != "":
		return barred
	case boot.Settled:
		return suspect
	}
	return ""
}

// prepare cuts this host off before it joins a registry that was rebuilt. It stays so, over restarts too, until that
// registry has confirmed its leases: others may have got its addresses meanwhile.
func (c *cutOff) prepare(ctx context.Context, gen uint64) error {
	if err := c.ipam.Rebuilt(c.ledger.ID(), gen); err != nil {
		return err
	}
	if c.ipam.Barred() == "" {
		return nil // it holds nothing, or was confirmed before
	}
	c.update()
	if err := c.driver.Sync(ctx, 0); err != nil {
		return fmt.Errorf("cut this host's containers off: %w", err)
	}
	return nil
}

// confirm tells the cluster, which removed this host, that its containers are cut off: others may have its addresses.
func (c *cutOff) confirm(ctx context.Context) bool {
	err := c.driver.Sync(ctx, 0)
	if err == nil {
		_, err = c.ledger.Propose(ctx, cluster.Command{Confirm: &cluster.Confirm{}})
	}
	if err != nil {
		c.log.WithError(err).Debug("cannot confirm yet that this host's containers are cut off")
		return false
	}
	c.log.Info("confirmed that this host's containers are cut off: what it held is free for others")
	return true
}
