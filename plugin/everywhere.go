package plugin

import (
	"context"
	"errors"
	"fmt"
	"maps"
	"net/netip"
	"path"
	"strings"

	docker "github.com/docker/go-plugins-helpers/ipam"

	"github.com/isthmus-net/isthmus/driver"
	"github.com/isthmus-net/isthmus/internal/cluster"
	"github.com/isthmus-net/isthmus/internal/engine"
	"github.com/isthmus-net/isthmus/internal/everywhere"
	"github.com/isthmus-net/isthmus/internal/problem"
	"github.com/isthmus-net/isthmus/ipam"
	"github.com/isthmus-net/isthmus/plugin/underlay"
)

func (n *instance) openEverywhere() (err error) {
	n.everywhere, err = everywhere.Open(everywhere.Config{
		Host:      n.id,
		DB:        n.db,
		Engine:    n.networkEngine(),
		Ledger:    n.ledger,
		Gossip:    n.gossip,
		DriverHas: func(network string) bool { return n.driver.HasNetwork(network) },
		HoldsPool: n.ipam.Holds,
		UsesPool:  func(pool cluster.PoolKey) bool { return n.driver.UsesPool(pool) },
		Remedy:    socketRemedy(),
		Log:       n.componentLog("everywhere"),
	})
	return err
}

// requestPool handles IpamDriver.RequestPool, which is the engine's first call for a new network, whether a user or the
// everywhere loop creates it. If both create the network at the same time, the second request releases its pool, waits
// for the first, and tries again.
func (n *instance) requestPool(ctx context.Context, req *docker.RequestPoolRequest) (*docker.RequestPoolResponse, error) {
	n.everywhere.AwaitRemovals(ctx)

	for {
		resp, err := n.ipam.RequestPool(ctx, req)
		if err != nil {
			return nil, err
		}
		awaitOther := n.everywhere.PoolRequested(ipam.PoolOf(resp))
		if awaitOther == nil {
			return resp, nil
		}
		if err := errors.Join(n.ipam.ReleasePool(ctx, &docker.ReleasePoolRequest{PoolID: resp.PoolID}), awaitOther(ctx)); err != nil {
			return nil, err
		}
	}
}

// networkEngine wraps the engine client to work with network templates, which are identical on all hosts.
type networkEngine struct {
	*engine.Client
	socket   string // path of the plugin socket
	managed  bool   // running as a managed plugin
	state    func() *cluster.State
	onList   func(listed []engine.Network, driver string) // called with every network list
	underlay *underlay.Watcher
}

func (n *instance) networkEngine() networkEngine {
	return networkEngine{n.engine, n.cfg.Socket, managed(), n.ledger.State, n.updateNetworkList, n.underlay}
}

// driverName returns the name under which the local engine knows isthmus. A managed plugin can be installed under any
// name.
func (e networkEngine) driverName(ctx context.Context) (string, error) {
	socket := path.Base(e.socket)
	if !e.managed {
		return strings.TrimSuffix(socket, ".sock"), nil
	}
	name, err := e.DriverName(ctx, socket)
	if err == nil && name == "" {
		err = errors.New("the Docker Engine at the configured socket does not have this plugin installed")
	}
	return name, err
}

// listNetworks returns the engine's networks. It fails if the Docker socket belongs to a different engine than the one
// that this plugin serves.
func (e networkEngine) listNetworks(ctx context.Context) ([]engine.Network, error) {
	name, err := e.driverName(ctx)
	if err != nil {
		return nil, err
	}
	return e.list(ctx, name)
}

func (e networkEngine) list(ctx context.Context, driver string) ([]engine.Network, error) {
	listed, err := e.Client.Networks(ctx)
	if err == nil {
		e.onList(listed, driver)
	}
	return listed, err
}

// Networks implements everywhere.Engine.
func (e networkEngine) Networks(ctx context.Context) ([]everywhere.Network, error) {
	name, err := e.driverName(ctx)
	if err != nil {
		return nil, err
	}
	listed, err := e.list(ctx, name)
	if err != nil {
		return nil, err
	}
	out := make([]everywhere.Network, 0, len(listed))
	for _, n := range listed {
		ours := n.Driver == name && n.Scope != "swarm" // Swarm distributes its own networks
		out = append(out, everywhere.Network{ID: n.ID, Template: templateOf(n, name, e.state()), Ours: ours})
	}
	return out, nil
}

// Create implements everywhere.Engine.
func (e networkEngine) Create(ctx context.Context, t cluster.Template) (string, error) {
	name, err := e.driverName(ctx)
	if err != nil {
		return "", err
	}
	if shared, known := e.state().NetworkOf(t.Pools()); known && driver.IncompatibleWithNAT(shared.Def) && e.underlay.Current().Forwarded {
		return "", problem.New(problem.NetworkRefused, problem.Facts{Subject: t.Name})
	}
	id, err := e.CreateNetwork(ctx, networkFromTemplate(t, name))
	if refusal, ok := errors.AsType[*engine.Error](err); ok { // usually an error from this driver
		return "", errors.New(strings.TrimPrefix(refusal.Message, "NetworkDriver.CreateNetwork: create network: "))
	}
	if err != nil || !t.NoIPv4 {
		return id, err
	}
	made, err := e.Networks(ctx)
	if err != nil {
		return "", err
	}
	for _, n := range made {
		if n.ID == id && !n.Template.NoIPv4 { // the engine added an IPv4 subnet, which makes it a different network
			return "", errors.Join(errors.New("engine versions earlier than 28 cannot create a network without IPv4; upgrade Docker on this host"), e.Remove(ctx, id))
		}
	}
	return id, nil
}

// Remove implements everywhere.Engine.
func (e networkEngine) Remove(ctx context.Context, id string) error {
	err := e.RemoveNetwork(ctx, id)
	if errors.Is(err, engine.ErrInUse) {
		return fmt.Errorf("%w: %w", everywhere.ErrInUse, err)
	}
	return err
}

// templateOf returns the template from which a network was created. The engine also lists gateways that the IPAM driver
// assigned. The template omits a gateway that is recorded in the cluster state, because every host is assigned the same
// one.
func templateOf(n engine.Network, driver string, r *cluster.State) cluster.Template {
	t := cluster.Template{
		Name: n.Name, Internal: n.Internal, Attachable: n.Attachable, IPv6: n.EnableIPv6, NoIPv4: n.EnableIPv4 != nil && !*n.EnableIPv4,
		Labels: cloneOrNil(n.Labels), Options: cloneOrNil(n.Options), IPAMOptions: cloneOrNil(n.IPAM.Options),
	}
	if n.IPAM.Driver != driver {
		t.IPAM = n.IPAM.Driver
	}
	for _, c := range n.IPAM.Config {
		prefix, err := netip.ParsePrefix(c.Subnet)
		if err != nil {
			continue // a network without addresses
		}
		s := cluster.Subnet{Prefix: prefix.Masked()}
		s.Range, _ = netip.ParsePrefix(c.IPRange)
		gateway, _, _ := strings.Cut(c.Gateway, "/")
		s.Gateway, _ = netip.ParseAddr(gateway)
		pool := r.Pools[cluster.PoolKey{Space: strings.TrimSpace(t.Options["space"]), Prefix: s.Prefix}]
		if s.Gateway == pool.Gateway || s.Gateway == s.Prefix.Addr() {
			s.Gateway = netip.Addr{}
		}
		for name, text := range c.AuxiliaryAddresses {
			if a, err := netip.ParseAddr(text); err == nil {
				if s.Reserved == nil {
					s.Reserved = map[string]netip.Addr{}
				}
				s.Reserved[name] = a
			}
		}
		t.Subnets = append(t.Subnets, s)
	}
	return t
}

// networkFromTemplate is the inverse of templateOf.
func networkFromTemplate(t cluster.Template, driver string) engine.Network {
	n := engine.Network{
		Name: t.Name, Driver: driver, Internal: t.Internal, Attachable: t.Attachable, EnableIPv6: t.IPv6, Labels: t.Labels, Options: t.Options,
		IPAM: engine.IPAM{Driver: driver, Options: t.IPAMOptions},
	}
	if t.NoIPv4 {
		n.EnableIPv4 = new(bool)
	}
	if t.IPAM != "" {
		n.IPAM.Driver = t.IPAM
	}
	for _, s := range t.Subnets {
		c := engine.IPAMConfig{Subnet: s.Prefix.String()}
		if s.Range.IsValid() {
			c.IPRange = s.Range.String()
		}
		if s.Gateway.IsValid() {
			c.Gateway = s.Gateway.String()
		}
		for name, a := range s.Reserved {
			if c.AuxiliaryAddresses == nil {
				c.AuxiliaryAddresses = map[string]string{}
			}
			c.AuxiliaryAddresses[name] = a.String()
		}
		n.IPAM.Config = append(n.IPAM.Config, c)
	}
	return n
}

// cloneOrNil returns a copy of m, or nil if m is empty, so that templates can be compared.
func cloneOrNil(m map[string]string) map[string]string {
	if len(m) == 0 {
		return nil
	}
	return maps.Clone(m)
}
