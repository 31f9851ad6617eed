package driver

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"slices"

	"github.com/docker/go-plugins-helpers/network"
	"github.com/sirupsen/logrus"

	"github.com/isthmus-net/isthmus/driver/intent"
	"github.com/isthmus-net/isthmus/driver/kernel"
	"github.com/isthmus-net/isthmus/driver/plan"
	"github.com/isthmus-net/isthmus/internal/cluster"
)

// CreateNetwork stores the network and makes its links. It asks no other host if the local
// copy of the registry has the network already, and this host still has addresses for it.
func (d *Driver) CreateNetwork(ctx context.Context, r *network.CreateNetworkRequest) error {
	ctx, cancel := context.WithTimeout(ctx, callTime)
	defer cancel()
	n, err := d.parseNetwork(r)
	if err == nil {
		n.Options.Attach, err = plan.Attach(n.Options, d.makes(ctx))
	}
	if err != nil {
		return fmt.Errorf("create network: %w", err)
	}
	if old, ok := d.store.Intent().Networks[n.ID]; ok {
		old.Options.Encrypt = cmp.Or(old.Options.Encrypt, n.Options.Encrypt) // earlier releases did not store that it is off
		if !slices.Equal(old.Pools, n.Pools) || old.Options != n.Options {
			return fmt.Errorf("create network: %s exists already with other subnets or options: remove it first", intent.ShortID(n.ID))
		}
		if err := d.loop.Sync(ctx, old.Cluster); err != nil {
			return err
		}
		if _, err := d.giveHostAddrs(ctx, old); err != nil {
			return fmt.Errorf("create network: %w", err)
		}
		return nil
	}
	if err := d.createNetwork(ctx, n); err != nil {
		return fmt.Errorf("create network: %w", err)
	}
	return nil
}

func (d *Driver) createNetwork(ctx context.Context, n intent.Network) error {
	if err := d.store.Intent().Conflict(n); err != nil {
		return err
	}
	if n.Options.BGP && !d.cfg.BGP {
		return errors.New("option bgp=on: no router is named: set BGP_PEERS and BGP_AS of the plugin on this host")
	}
	if n.Options.Everywhere {
		if d.cfg.Everywhere == nil {
			return errors.New("option everywhere=on: nobody here asks other hosts for networks")
		}
		if err := d.cfg.Everywhere.Check(ctx); err != nil {
			return fmt.Errorf("option everywhere=on: %w", err)
		}
	}
	if !n.Options.Foreign {
		for _, pool := range n.Pools {
			if !d.cfg.Addresses.Holds(pool) {
				return fmt.Errorf("pool %s was not handed out by isthmus: pass the same NAME to --ipam-opt space=NAME and -o space=NAME, or neither", pool)
			}
		}
	}
	if err := d.registrar.checkOthers(n); err != nil {
		return err
	}
	var err error
	if n.VTEPs, err = d.vteps.lookUp(ctx, n.Options); err != nil {
		return err
	}
	site, err := d.site(ctx, n)
	if err != nil {
		return err
	}
	if d.encrypts(n, site.World) && n.Options.FallsBack() {
		return fmt.Errorf("option fallback=%s does not work with ENCRYPT=on of this host: leave fallback out, or add -o encrypt=off", n.Options.Fallback)
	}
	mode := plan.ModeOf(n.Options.Mode)
	asked := d.ask(n, site.World)
	expected := n
	expected.Def = d.registrar.expected(n.Pools, asked)
	if err := mode.Check(expected, site); err != nil {
		return err
	}
	if err := d.checkPaths(ctx, expected, site.World); err != nil {
		return err
	}
	if err := d.checkDHCP(n, expected.Def); err != nil {
		return err
	}
	if d.store.Intent().HasNetwork(n.Pools) {
		d.log.WithFields(logrus.Fields{"network": intent.ShortID(n.ID), "subnets": intent.PoolText(n.Pools)}).
			Info("another Docker network of this host has these subnets: both are one network, and a container can be in one of them only")
	}
	done := d.registrar.holdOff(n.Pools)
	defer done()
	n, err = d.storeNetwork(ctx, n, asked, site)
	if err == nil {
		err = d.loop.Sync(ctx, n.Cluster)
	}
	if err == nil {
		n, err = d.giveHostAddrs(ctx, n)
	}
	if err != nil {
		d.undoNetwork(ctx, n)
	}
	return err
}

// site describes this host to the checks of a network's mode.
func (d *Driver) site(ctx context.Context, n intent.Network) (plan.Site, error) {
	s := plan.Site{World: d.world(), Networks: d.store.Intent().Merged(), HostAddrs: d.cfg.Hosts != nil, Makes: d.makes(ctx)}
	var err error
	if intent.KindOf(n.Options.Mode) == intent.LAN {
		s.Links, _, err = d.inventory.linksWithChildren(ctx, children{}, 0)
	} else {
		s.Links, err = d.cfg.Kernel.Links(ctx)
	}
	if err == nil {
		s.OtherRoutes, err = d.cfg.Kernel.OtherRoutes(ctx)
	}
	return s, err
}

// define says what the network's options ask for. It leaves the VLAN out, which then contradicts
// none.
func (d *Driver) define(n intent.Network) cluster.Definition {
	def := d.ask(n, d.world())
	def.VLAN = ""
	return def
}

// ask is that with the VLAN.
func (d *Driver) ask(n intent.Network, w plan.World) cluster.Definition {
	if d.encrypts(n, w) && !n.Options.FallsBack() {
		n.Options.Encrypt = intent.EncryptWireGuard
	}
	return plan.ModeOf(n.Options.Mode).Define(n, w)
}

// encrypts reports whether a network is new to the cluster, and encrypted because this host's settings say so.
func (d *Driver) encrypts(n intent.Network, w plan.World) bool {
	agreed, _ := w.Registry.NetworkOf(n.Pools)
	others := slices.ContainsFunc(agreed.Holders, func(h cluster.HostID) bool { return h != d.cfg.Host })
	return d.cfg.Encrypt && !others && n.Options.Encrypt == "" && intent.KindOf(n.Options.Mode) != intent.LAN
}

func (d *Driver) makes(ctx context.Context) func(kernel.Kind) (bool, error) {
	return func(k kernel.Kind) (bool, error) { return d.cfg.Kernel.Supports(ctx, k) }
}

// storeNetwork has the cluster agree on the network, prepares its addresses, and stores it.
func (d *Driver) storeNetwork(ctx context.Context, n intent.Network, asked cluster.Definition, site plan.Site) (intent.Network, error) {
	agreed, err := d.registrar.agreeOn(ctx, n, asked)
	if err != nil {
		return n, err
	}
	n.Cluster, n.Def = agreed.ID, agreed.Def
	site.Creator = d.cfg.Ledger.Registry().HostName(agreed.Creator)
	site.Networks = d.store.Intent().Merged() // another call may have stored one meanwhile
	if err := plan.CheckAgreed(n, asked, site.Creator); err != nil {
		return n, err
	}
	if err := plan.ModeOf(n.Def.Mode).Check(n, site); err != nil {
		return n, err
	}
	if !n.Options.Foreign {
		if err := d.cfg.Addresses.Prepare(ctx, n.Pools); err != nil {
			return n, err
		}
	}
	return n, d.store.Edit(func(in *intent.Intent) error {
		for _, pool := range n.Pools {
			delete(in.Detaching, pool)
		}
		in.Networks[n.ID] = n
		return in.Conflict(n)
	})
}

// undoNetwork removes a network whose creation failed. The cluster hears of it in the
// background.
func (d *Driver) undoNetwork(ctx context.Context, n intent.Network) {
	if err := d.dropNetwork(n); err != nil {
		d.log.WithError(err).Error("undo the creation of a network")
	}
	ctx, cancel := context.WithTimeout(context.WithoutCancel(ctx), undoTime)
	defer cancel()
	if n.Cluster != 0 { // else the cluster refused it, and there is nothing of it in the kernel
		if err := d.loop.Sync(ctx, n.Cluster); err != nil {
			d.log.WithError(err).Warn("undo the creation of a network; trying again in the background")
		}
	}
	d.releaseHost(ctx, n.Pools, n.HostAddrs)
}

// DeleteNetwork removes the network. With the last Docker network on its pools, its links go,
// too. A network that is not known counts as removed.
func (d *Driver) DeleteNetwork(ctx context.Context, r *network.DeleteNetworkRequest) error {
	ctx, cancel := context.WithTimeout(ctx, callTime)
	defer cancel()
	n, ok := d.store.Intent().Networks[r.NetworkID]
	if !ok {
		return nil
	}
	if n.Options.Everywhere && d.cfg.Everywhere != nil {
		if err := d.cfg.Everywhere.Removed(n.ID); err != nil {
			return fmt.Errorf("delete network: %w", err)
		}
	}
	if err := d.dropNetwork(n); err != nil {
		return fmt.Errorf("delete network: %w", err)
	}
	if err := d.loop.Sync(ctx, n.Cluster); err != nil {
		return fmt.Errorf("delete network: %w", err)
	}
	d.releaseHost(ctx, n.Pools, n.HostAddrs)
	return nil
}

// Has reports whether this host has a Docker network.
func (d *Driver) Has(network string) bool {
	_, ok := d.store.Intent().Networks[network]
	return ok
}

// dropNetwork removes a network and its endpoints from the store. The registrar tells the
// cluster when no network of this host has these pools any more.
func (d *Driver) dropNetwork(n intent.Network) error {
	defer d.registrar.wake()
	return d.store.Edit(func(in *intent.Intent) error {
		delete(in.Networks, n.ID)
		for id, e := range in.Endpoints {
			if e.Network == n.ID {
				delete(in.Endpoints, id)
			}
		}
		for _, pool := range n.Pools {
			if n.Options.Foreign && !in.UsesPool(pool) {
				in.Detaching[pool] = pool
			}
		}
		return nil
	})
}
