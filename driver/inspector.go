package driver

import (
	"net/netip"

	"github.com/sirupsen/logrus"

	"github.com/isthmus-net/isthmus/driver/plan"
	"github.com/isthmus-net/isthmus/driver/reconcile"
	"github.com/isthmus-net/isthmus/internal/cluster"
)

// Inspector reads the state of the driver for diagnosis. None of its methods changes the intent or the kernel.
type Inspector struct {
	host     cluster.HostID
	store    *store
	loop     *reconcile.Loop
	fast     *fastPath
	fence    *hostFence
	underlay *underlay
	kernel   Kernel
	enforcer Enforcer
	log      logrus.FieldLogger

	state               func() *cluster.State
	unleased            func() map[cluster.PoolKey]map[netip.Addr]string
	peerPaths           func() map[cluster.HostID]PeerPaths
	planInput           func() plan.Input
	planInputWithLeases func() plan.Input
}

// Inspector returns the component that reads the state of the driver for diagnosis.
func (d *Driver) Inspector() *Inspector {
	return &Inspector{
		host:     d.cfg.Host,
		store:    d.store,
		loop:     d.loop,
		fast:     d.fast,
		fence:    &d.hostFence,
		underlay: &d.underlay,
		kernel:   d.cfg.Kernel,
		enforcer: d.cfg.Enforcer,
		log:      d.log,

		state:               d.cfg.Ledger.State,
		unleased:            d.cfg.Addresses.Unleased,
		peerPaths:           d.PeerPaths,
		planInput:           d.planInput,
		planInputWithLeases: d.planInputWithLeases,
	}
}
