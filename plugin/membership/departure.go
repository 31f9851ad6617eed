package membership

import (
	"context"
	"errors"
	"net/netip"

	"github.com/sirupsen/logrus"

	"github.com/isthmus-net/isthmus/driver"
	"github.com/isthmus-net/isthmus/internal/cluster"
	"github.com/isthmus-net/isthmus/internal/ledger"
	"github.com/isthmus-net/isthmus/ipam"
)

// These errors stop an instance without stopping the plugin process.
var (
	ErrAdopted = errors.New("this machine took over the identity of another machine")
	ErrReset   = errors.New("this host was reset")
	ErrLeft    = errors.New("this host left its cluster; to join again, disable and enable the plugin, or restart it")
)

// Departure takes this host out of its cluster. It releases what each component holds, in an order in which an interruption
// loses nothing.
type Departure struct {
	Self  cluster.HostID
	State string // state directory

	Ledger     Ledger
	Gossip     Gossip
	Hosts      Hosts
	Driver     Driver
	IPAM       IPAM
	Everywhere Everywhere

	ForgetNetwork  func(ctx context.Context, id string) error
	NetworkName    func(id string) string // "" if unknown
	ReleaseDHCP    func(context.Context)
	WithdrawRoutes func()             // from BGP
	Stop           func(reason error) // stops the components of the plugin
	Log            logrus.FieldLogger
}

// Ledger holds the membership and the vote of this host.
type Ledger interface {
	ID() cluster.ID
	State() *cluster.State
	Status() ledger.Status
	Members() []netip.AddrPort
	Knows(id cluster.HostID) bool
	Sync(ctx context.Context) error
	Propose(ctx context.Context, c cluster.Command) (cluster.Result, error)
	Resign(ctx context.Context) error
	Leave(ctx context.Context) error
}

// Gossip announces the departure.
type Gossip interface {
	Members() []cluster.Member
	Leave(ctx context.Context) error
}

// Hosts calls the other hosts.
type Hosts interface {
	Call(ctx context.Context, host cluster.HostID, method string, req, resp any) error
}

// Driver holds the networks of this host.
type Driver interface {
	AttachedContainers(ctx context.Context) int
	HeldNetworks() []driver.HeldNetwork
	SharedNetworks() []string
	InheritShared(ctx context.Context, departing cluster.HostID) error
	Reset(ctx context.Context) error
}

// IPAM holds the addresses of this host.
type IPAM interface {
	Status() []ipam.PoolStatus
	Forget(ctx context.Context, key cluster.PoolKey) error
	Drain() error
	Leave(ctx context.Context) error
}

// Everywhere creates the shared networks on this host.
type Everywhere interface {
	LocalNetworks() []string
	Pause(ctx context.Context) (resume func(), err error)
	Withdraw(ctx context.Context, ids []string) error
}
