package plugin

import (
	"context"
	"net/netip"
	"sync/atomic"

	"github.com/isthmus-net/isthmus/driver"
	"github.com/isthmus-net/isthmus/internal/cluster"
	"github.com/isthmus-net/isthmus/internal/engine"
	"github.com/isthmus-net/isthmus/internal/lan"
	"github.com/isthmus-net/isthmus/internal/ledger"
	"github.com/isthmus-net/isthmus/internal/sandbox"
	"github.com/isthmus-net/isthmus/internal/transport"
	"github.com/isthmus-net/isthmus/ipam"
	"github.com/isthmus-net/isthmus/plugin/diagnosis"
	"github.com/isthmus-net/isthmus/plugin/membership"
	"github.com/isthmus-net/isthmus/plugin/naming"
	"github.com/isthmus-net/isthmus/plugin/underlay"
)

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

func (c containerLookup) IsBefore(ctx context.Context, version int) (bool, error) {
	if c.Booting(ctx) {
		return false, engine.ErrBooting
	}

	return c.Client.IsBefore(ctx, version)
}

func (c containerLookup) Networks(ctx context.Context) ([]engine.Network, error) {
	if c.Booting(ctx) {
		return nil, engine.ErrBooting
	}

	return c.Client.Networks(ctx)
}

// ledgerAdapter gives the ledger access to components that are opened after it.
type ledgerAdapter struct {
	ipam         *ipam.IPAM
	fencer       *membership.Fencer
	connectivity *diagnosis.Connectivity
}

func (a *ledgerAdapter) Claims() []cluster.Claim { return a.ipam.Claims() }

func (a *ledgerAdapter) Prepare(ctx context.Context, gen uint64) error {
	return a.fencer.Prepare(ctx, gen)
}

func (a *ledgerAdapter) MayBeLost(voters []cluster.HostID) bool {
	return a.connectivity.MayBeLost(voters)
}

// serviceAddresses implements driver.Services with one method of each component.
type serviceAddresses struct {
	*lan.Prober
	*ipam.IPAM
	*naming.Service
}

// readDaemon reads the configuration of the engine for the driver.
func readDaemon() (driver.DaemonConfig, error) {
	config, err := sandbox.ReadEngineConfig()
	return driver.DaemonConfig(config), err
}
