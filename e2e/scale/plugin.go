package main

import (
	"context"
	"errors"
	"fmt"
	"maps"
	"net/netip"
	"slices"
	"sync"
	"time"

	dockeripam "github.com/docker/go-plugins-helpers/ipam"
	"github.com/docker/go-plugins-helpers/network"
	"golang.org/x/sync/errgroup"

	"github.com/isthmus-net/isthmus/driver"
	"github.com/isthmus-net/isthmus/driver/kernel"
	"github.com/isthmus-net/isthmus/driver/kernel/kerneltest"
	"github.com/isthmus-net/isthmus/internal/cluster"
	"github.com/isthmus-net/isthmus/internal/ledger/ledgertest"
	"github.com/isthmus-net/isthmus/internal/policy"
	"github.com/isthmus-net/isthmus/internal/returnpath"
	"github.com/isthmus-net/isthmus/internal/vpn"
	"github.com/isthmus-net/isthmus/ipam"
)

// plugin is the network driver and the IPAM driver of the measured host. Both are the real ones; the kernel is a fake.
type plugin struct {
	driver *driver.Driver
	ipam   *ipam.IPAM
	view   *clusterView
}

// startPlugin connects both drivers to the ledger and gossip of a host, and runs them until the process ends.
func startPlugin(h *host) (*plugin, error) {
	p, self := &plugin{view: &clusterView{host: h}}, h.transport.Host()
	var err error
	if p.ipam, err = ipam.Open(ipam.Config{
		DB: h.db, Host: self, Ledger: h.ledger, Peers: otherHosts{p.view}, LAN: noLAN{}, Log: discardLogger(),
	}); err != nil {
		return nil, err
	}
	if p.driver, err = driver.Open(driver.Config{
		DB: h.db, Host: self, Kernel: &fakeKernel{Fake: kerneltest.NewAt(underlay), entries: map[string]kernel.State{}},
		Ledger: viewedLedger{h.ledger, p.view}, Gossip: viewedGossip{h.gossip, p.view}, Publisher: h.gossip, ReturnPaths: returnpath.NewKeeper(""),
		DHCP: absent{}, Prober: absent{}, Everywhere: absent{}, Containers: absent{}, Mirror: absent{}, Enforcer: absent{}, Resolve: absent{}.resolve,
		VPN: vpn.NewKeeper(""), Processes: struct{ driver.Processes }{}, DefaultRoutes: struct{ driver.DefaultRoutes }{},
		Addresses: p.ipam, Hosts: p.ipam, VTEP: underlay, MTU: 1500, Port: 4789, Log: discardLogger(),
	}); err != nil {
		return nil, err
	}
	p.ipam.SetDriver(p.driver)
	go func() {
		for range h.gossip.Subscribe() {
			p.view.changed.Notify()
		}
	}()
	for _, run := range []func(context.Context) error{p.ipam.Run, p.driver.Run} {
		go func() { check(run(context.Background())) }()
	}
	go func() {
		for range time.Tick(time.Second) { // as plugin/diagnosis/paths does
			p.driver.PeerPaths()
		}
	}()
	return p, nil
}

// createNetworks creates the first networks of the cluster on this host, and waits until the kernel has their remote entries.
func (p *plugin) createNetworks(ctx context.Context, count, containers int, records bool) error {
	var group errgroup.Group
	group.SetLimit(4)
	for i := range count {
		group.Go(func() (err error) {
			for range 5 { // a call may time out on a busy machine
				if err = p.createNetwork(ctx, i); err == nil {
					break
				}
			}
			return err
		})
	}
	if err := group.Wait(); err != nil {
		return err
	}
	p.view.addSimulatedHosts(records)
	p.view.addContainers(containers, count)
	return p.driver.Sync(ctx, 0)
}

// createNetwork makes the calls of docker network create.
func (p *plugin) createNetwork(ctx context.Context, number int) error {
	subnet := ledgertest.PoolOf(number).Prefix.String()
	pool, err := p.ipam.RequestPool(ctx, &dockeripam.RequestPoolRequest{AddressSpace: ipam.AddressSpace, Pool: subnet})
	if err != nil {
		return err
	}
	gateway, err := p.ipam.RequestAddress(ctx, &dockeripam.RequestAddressRequest{
		PoolID: pool.PoolID, Options: map[string]string{"RequestAddressType": "com.docker.network.gateway"},
	})
	if err != nil {
		return err
	}
	return p.driver.CreateNetwork(ctx, &network.CreateNetworkRequest{
		NetworkID: fmt.Sprintf("%064x", number+1),
		IPv4Data:  []*network.IPAMData{{AddressSpace: driver.AddressSpace, Pool: subnet, Gateway: gateway.Address}},
	})
}

// otherHosts implements ipam.Others. The simulated hosts answer no requests.
type otherHosts struct{ view *clusterView }

var errSimulated = errors.New("simulated hosts answer no requests")

func (otherHosts) Routes(context.Context) ([]netip.Prefix, error) { return nil, nil }

func (otherHosts) Recall(context.Context, cluster.HostID, cluster.PoolKey, netip.Addr) error {
	return errSimulated
}

func (otherHosts) RecallBatch(context.Context, cluster.HostID, cluster.PoolKey, []netip.Addr) error {
	return errSimulated
}

func (otherHosts) IsAlive(cluster.HostID) bool { return true }

func (otherHosts) StillClaims(context.Context, cluster.HostID, cluster.Claim) (bool, error) {
	return false, errSimulated
}

func (o otherHosts) Streams() []cluster.Stream {
	h := o.view.host
	return cluster.StreamsOfOthers(viewedGossip{h.gossip, o.view}.Streams(), h.ledger.State(), h.transport.Host())
}

// noLAN implements ipam.LAN for overlay networks.
type noLAN struct{}

func (noLAN) Probe(context.Context, cluster.PoolKey, netip.Addr) (string, bool) { return "", false }
func (noLAN) Conflicts(cluster.PoolKey) []netip.Addr                            { return nil }

// underlay is private, so that networks are unencrypted by default.
var underlay = netip.MustParseAddr("192.168.202.1")

// fakeKernel stores forwarding and neighbor entries by interface. Like Linux, and unlike kerneltest.Fake, it therefore
// spends no time on the entries of interfaces that the driver does not request.
type fakeKernel struct {
	*kerneltest.Fake
	mu      sync.Mutex
	entries map[string]kernel.State
}

func (k *fakeKernel) Dump(ctx context.Context) (kernel.State, error) { return k.DumpExcept(ctx, nil) }

func (k *fakeKernel) DumpExcept(ctx context.Context, links map[string]bool) (kernel.State, error) {
	k.mu.Lock()
	defer k.mu.Unlock()
	state, err := k.Fake.Dump(ctx)
	for dev, entries := range k.entries {
		if err == nil && !links[dev] {
			maps.Copy(state, entries)
		}
	}
	return state, err
}

func (k *fakeKernel) Do(ctx context.Context, ops []kernel.Op) error {
	k.mu.Lock()
	defer k.mu.Unlock()
	return k.Fake.Do(ctx, slices.DeleteFunc(slices.Clone(ops), func(op kernel.Op) bool {
		key := op.Object.Key()
		switch {
		case !key.IsEntry():
		case op.Action == kernel.Remove:
			delete(k.entries[key.Dev], key)
		case k.entries[key.Dev] == nil:
			k.entries[key.Dev] = kernel.State{key: op.Object}
		default:
			k.entries[key.Dev][key] = op.Object
		}
		return key.IsEntry()
	}))
}

// absent stands in for the dependencies of the driver that the simulation does not need. Their other methods panic.
type absent struct {
	driver.DHCP
	driver.Everywhere
	driver.Containers
	driver.Mirror
	driver.Enforcer
}

func (absent) Serves(cluster.PoolKey) bool                         { return false }
func (absent) EndedHostLeases() map[cluster.PoolKey]netip.Addr     { return nil }
func (absent) Subscribe() <-chan struct{}                          { return nil }
func (absent) SocketMasked() bool                                  { return true }
func (absent) DropsSize(context.Context, netip.AddrPort, int) bool { return false }
func (absent) resolve(context.Context, []string) ([]netip.Addr, error) {
	return nil, errors.ErrUnsupported
}
func (absent) Apply(map[string]policy.Endpoint) {}
