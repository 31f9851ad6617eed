package update

import (
	"context"
	"errors"
	"fmt"
	"net/netip"
	"sync"

	"github.com/isthmus-net/isthmus/driver"
	"github.com/isthmus-net/isthmus/internal/cluster"
	"github.com/isthmus-net/isthmus/internal/transport"
	"github.com/isthmus-net/isthmus/plugin/report"
)

// The calls from the Coordinator to a Host.
const (
	checkMethod    = "network.check"
	reserveMethod  = "network.reserve"
	awaitMethod    = "network.await"
	rememberMethod = "network.remember"
)

var steps = map[string]func(*Host, context.Context, cluster.Network, request) (driver.UpdateCheck, error){
	checkMethod:    (*Host).check,
	reserveMethod:  (*Host).reserve,
	awaitMethod:    (*Host).await,
	rememberMethod: (*Host).remember,
}

type request struct {
	report.SharedState
	Update    cluster.UpdateShared `json:"update,omitzero"`
	DryRun    bool                 `json:"dryRun,omitempty"`
	SkipTests bool                 `json:"skipTests,omitempty"`
	Last      *lastUpdate          `json:"last,omitempty"`
}

// services returns the new service addresses with their pools.
func (r request) services() map[netip.Addr]cluster.PoolKey {
	out := map[netip.Addr]cluster.PoolKey{}
	for _, s := range r.Update.Services {
		out[s.Addr] = s.Pool
	}

	return out
}

type reply struct {
	driver.UpdateCheck
	Host      cluster.HostID `json:"host"`
	Objection string         `json:"objection,omitempty"`
	Last      *lastUpdate    `json:"last,omitempty"`
}

// Sender implements remote.Reply.
func (r reply) Sender() cluster.HostID { return r.Host }

// Driver has the networks of this host.
type Driver interface {
	ProbeServices(ctx context.Context, pool cluster.PoolKey, addrs map[netip.Addr]cluster.PoolKey) error
	DockerNetworks() []driver.DockerNetwork
}

// Updates changes the networks of this host.
type Updates interface {
	Draft(n cluster.Network, set, unset []string) (driver.Draft, error)
	Check(ctx context.Context, current, proposed cluster.Network) (driver.UpdateCheck, error)
	CheckTraffic(ctx context.Context, current, proposed cluster.Network) (port uint16, err error)
	Await(ctx context.Context, network uint32) error
}

// IPAM has the addresses of this host.
type IPAM interface {
	CheckServices(addrs map[netip.Addr]cluster.PoolKey) error
	ReserveServices(ctx context.Context, addrs map[netip.Addr]cluster.PoolKey) error
}

// Ledger reads and changes the cluster state.
type Ledger interface {
	State() *cluster.State
	Sync(ctx context.Context) error
	Await(ctx context.Context, index uint64) error
	Propose(ctx context.Context, c cluster.Command) (cluster.Result, error)
}

// Host performs the steps of an update on this host.
type Host struct {
	Self    cluster.HostID
	Ledger  Ledger
	Driver  Driver
	Updates Updates
	IPAM    IPAM
	Traffic Traffic
	Ports   Ports

	Connected       func() map[uint32][]uint32 // see driver.Inspector.ConnectedNetworks
	IsEngineBefore  func(ctx context.Context, major int) (bool, error)
	PauseEverywhere func(context.Context) (resume func(), err error)
	ConfirmsLost    func(current, proposed cluster.Network) bool // see everywhere.Loop.Confirms
	SyncServices    func(ctx context.Context, network uint32) error

	last sync.Map // a *lastUpdate for each cluster.Shared.ID
}

// Serve registers the handlers for the Coordinators of other hosts.
func (h *Host) Serve(t *transport.Transport) {
	for method := range steps {
		t.Handle(method, func(ctx context.Context, _ cluster.HostID, req request) (reply, error) {
			return h.answer(ctx, method, req), nil
		})
	}

	t.Handle(trafficMethod, h.testTraffic)
}

func (h *Host) answer(ctx context.Context, method string, req request) reply {
	ctx, cancel := context.WithTimeout(ctx, stepTimeout)
	defer cancel()

	out := reply{Host: h.Self}

	n, err := h.network(ctx, req.SharedState)
	if err == nil {
		out.UpdateCheck, err = steps[method](h, ctx, n, req)
	}
	if err == nil && method == checkMethod {
		out.Last = h.lastOf(n)
	}
	if err != nil {
		out.Objection = err.Error()
	}

	return out
}

// network returns a shared network as of the given point or later.
func (h *Host) network(ctx context.Context, at report.SharedState) (cluster.Network, error) {
	if err := h.Ledger.Await(ctx, at.Index); err != nil {
		return cluster.Network{}, errors.New("the copy of the cluster state is behind; see `isthmus status` there")
	}

	state := h.Ledger.State()

	n := state.Networks[at.Network]
	if state.Gen != at.Gen || n.Shared == nil || n.Shared.ID != at.ID {
		return n, errors.New("the network was removed or restored in the meantime; run the command again")
	}

	return n, nil
}

func (h *Host) check(ctx context.Context, n cluster.Network, req request) (driver.UpdateCheck, error) {
	proposed := req.Update.ApplyTo(n, req.Index+1)

	found, err := h.Updates.Check(ctx, n, proposed)
	found.Disagrees = found.Disagrees || h.ConfirmsLost(n, proposed)

	if err != nil || !found.HasNetwork {
		return found, err
	}

	if found.GetsLists {
		err = h.checkEngine(ctx)
	}

	if err == nil {
		err = h.IPAM.CheckServices(req.services())
	}
	if err == nil && !req.SkipTests {
		err = h.checkTraffic(ctx, n, proposed)
	}

	return found, err
}

// checkEngine refuses default lists on an engine that could start no further container with them.
func (h *Host) checkEngine(ctx context.Context) error {
	switch isOld, err := h.IsEngineBefore(ctx, 28); {
	case err != nil:
		return fmt.Errorf("isthmus cannot ask Docker whether it supports allow lists (%w); start Docker", err)
	case isOld:
		return errors.New("options allow_from and allow_to require Docker Engine 28 or later; upgrade Docker")
	}

	return nil
}

func (h *Host) reserve(ctx context.Context, n cluster.Network, req request) (none driver.UpdateCheck, err error) {
	if err := h.Driver.ProbeServices(ctx, n.Pools[0], req.services()); err != nil || req.DryRun {
		return none, err
	}

	return none, h.IPAM.ReserveServices(ctx, req.services())
}

func (h *Host) await(ctx context.Context, n cluster.Network, _ request) (none driver.UpdateCheck, err error) {
	// Docker may be creating this host's copy from the previous options.
	resume, err := h.PauseEverywhere(ctx)
	if err != nil {
		return none, err
	}

	resume()

	if err := h.Updates.Await(ctx, n.ID); err != nil {
		return none, err
	}

	return none, h.SyncServices(ctx, n.ID)
}
