package driver

import (
	"context"
	"sync"

	"github.com/sirupsen/logrus"

	"github.com/isthmus-net/isthmus/driver/intent"
	"github.com/isthmus-net/isthmus/driver/plan"
	"github.com/isthmus-net/isthmus/driver/reconcile"
	"github.com/isthmus-net/isthmus/internal/cluster"
)

// Updates performs this host's part in changing the options of a shared network. It drafts and checks an update, adopts the
// options from the cluster state, and confirms that they are in force. All methods are safe for concurrent use.
//
// Only storeUpdate changes the intent, and no method changes the cluster state.
type Updates struct {
	store      *store
	state      func() *cluster.State
	converged  func() bool                 // see Gossip.Converged
	sharedID   func(network string) string // see Everywhere.SharedID
	containers Containers
	enforcer   Enforcer
	inventory  *inventory
	checks     networkChecks
	log        logrus.FieldLogger

	containerName func(intent.Endpoint) string

	// These components apply a stored update. The registrar also calls adoptAll, so that an adoption never overlaps with its
	// own changes of a network.
	registrar *registrar
	loop      *reconcile.Loop
	fast      *fastPath

	mu       sync.Mutex
	outdated map[uint32]error // why a shared network lacks the cluster's options, by cluster network ID
}

// networkChecks are the checks of a new network, which also apply to an updated network. They do not change the intent.
type networkChecks interface {
	planInput() plan.Input
	planInputWithLeases() plan.Input
	encryptionReason(n intent.Network, input plan.Input) string
	site(ctx context.Context, n intent.Network) (plan.CheckInput, error)
	checkDefaultProtections(n intent.Network) error
	checkFeatures(n intent.Network) error
	checkDefinition(ctx context.Context, n intent.Network, site plan.CheckInput) error
}

func newUpdates(d *Driver) *Updates {
	return &Updates{
		store:         d.store,
		state:         d.cfg.Ledger.State,
		converged:     d.cfg.Gossip.Converged,
		sharedID:      d.cfg.Everywhere.SharedID,
		containers:    d.cfg.Containers,
		enforcer:      d.cfg.Enforcer,
		inventory:     d.inventory,
		checks:        d,
		log:           d.log,
		containerName: loopAdapter{d}.ContainerName,
		registrar:     d.registrar,
		loop:          d.loop,
		fast:          d.fast,
	}
}

// Updates returns the component that updates shared networks.
func (d *Driver) Updates() *Updates { return d.updates }
