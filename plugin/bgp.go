package plugin

import (
	"bytes"
	"cmp"
	"context"
	"encoding/hex"
	"fmt"
	"net/netip"

	"github.com/sirupsen/logrus"
	"go.etcd.io/bbolt"
	"golang.org/x/sync/errgroup"

	"github.com/isthmus-net/isthmus/driver"
	"github.com/isthmus-net/isthmus/internal/bgp"
	"github.com/isthmus-net/isthmus/internal/cluster"
	"github.com/isthmus-net/isthmus/internal/problem"
)

// bgpRoutes announces the blocks that this host leases to the routers of the network, and passes the routes on that it
// imports from them.
type bgpRoutes struct {
	speaker *bgp.Speaker // nil: no router is named
	driver  *driver.Driver
	log     logrus.FieldLogger
}

// The bucket says under which kernel a speaker ran last. Whether that kernel still has the routes is for the driver to say, by boot.
var bgpBucket, bootKey = []byte("plugin.bgp"), []byte("boot")

// routerLinks is the driver as the speaker sees it.
type routerLinks struct{ *driver.Driver }

func (d routerLinks) LinkTo(ctx context.Context, router netip.Addr) (bgp.Link, error) {
	link, err := d.Driver.LinkTo(ctx, router)
	return bgp.Link(link), err
}

// unnumberedLinks lists the interfaces with link-local sessions.
func unnumberedLinks(c bgp.Config) (names []string) {
	for _, p := range c.Peers {
		if name := p.LinkName(); name != "" {
			names = append(names, name)
		}
	}
	return names
}

// openBGP makes the speaker, if there are routers. If another process
// announced since this host booted, its routes still work, and the routers learn that.
func openBGP(c bgp.Config, db *bbolt.DB, vtep netip.Addr, id cluster.HostID, d *driver.Driver, log logrus.FieldLogger) (*bgpRoutes, error) {
	b := &bgpRoutes{driver: d, log: log}
	if len(c.Peers) == 0 {
		return b, nil
	}
	var err error
	c.Address, c.Links = vtep.Unmap(), routerLinks{d}
	if !c.RouterID.IsValid() {
		if c.RouterID, err = routerID(vtep, id); err != nil {
			return nil, err
		}
	}
	boot, err := bootID()
	if err != nil {
		return nil, fmt.Errorf("read boot ID: %w", err)
	}
	err = db.Update(func(tx *bbolt.Tx) error {
		bucket, err := tx.CreateBucketIfNotExists(bgpBucket)
		if err != nil {
			return err
		}
		c.Restarting = bytes.Equal(bucket.Get(bootKey), boot) && !d.Rebooted()
		return bucket.Put(bootKey, boot)
	})
	if err != nil {
		return nil, fmt.Errorf("store boot ID: %w", err)
	}
	c.Imported = func(imports []bgp.Import) {
		set := map[netip.Prefix][][]netip.Addr{}
		for _, i := range imports {
			set[i.Prefix] = i.NextHops
		}
		d.Import(set)
	}
	b.speaker, err = bgp.New(c, log)
	return b, err
}

// routerID is unique: the underlay address, or, if that is an IPv6 address, the beginning of the host's id.
func routerID(vtep netip.Addr, id cluster.HostID) (netip.Addr, error) {
	if vtep = vtep.Unmap(); vtep.Is4() {
		return vtep, nil
	}
	raw, err := hex.DecodeString(string(id))
	if err != nil || len(raw) < 4 {
		return netip.Addr{}, fmt.Errorf("derive BGP router ID: host ID %q is not a hexadecimal number", id)
	}
	return netip.AddrFrom4([4]byte(raw)), nil
}

// Run keeps the sessions until ctx ends. Routers keep the routes then, for the process that follows.
func (b *bgpRoutes) Run(ctx context.Context) error {
	if b.speaker == nil {
		<-ctx.Done()
		return nil
	}
	g, ctx := errgroup.WithContext(ctx)
	g.Go(func() error { return b.speaker.Run(ctx) })
	g.Go(func() error {
		for {
			select {
			case <-ctx.Done():
				return nil
			case <-b.driver.Told():
				b.announce()
			}
		}
	})
	return g.Wait()
}

func (b *bgpRoutes) announce() {
	nextHops, known := b.driver.Announced()
	if !known {
		return
	}
	routes := make([]bgp.Route, 0, len(nextHops))
	for p, via := range nextHops {
		routes = append(routes, bgp.Route{Prefix: p, NextHop: via})
	}
	if err := b.speaker.Announce(routes); err != nil {
		b.log.WithError(err).Error("cannot announce the address blocks of this host")
	}
}

// withdraw has all routers forget this host at once.
func (b *bgpRoutes) withdraw() {
	if b.speaker != nil {
		b.speaker.Withdraw()
	}
}

// status is nil without routers.
func (b *bgpRoutes) status() *bgp.Status {
	if b.speaker == nil {
		return nil
	}
	s := b.speaker.Status()
	return &s
}

// problems lists the sessions that are down, or not as they should be.
func (b *bgpRoutes) problems() (out []problem.Problem) {
	s := b.status()
	if s == nil {
		return nil
	}
	for _, peer := range s.Sessions {
		if peer.WithheldIPv4 > 0 {
			out = append(out, problem.New(problem.BlocksWithoutIPv4, problem.Facts{Subject: peer.Peer}))
		}
		if peer.WithheldIPv6 > 0 {
			link := cmp.Or(peer.Interface, "of the underlay")
			out = append(out, problem.New(problem.BlocksWithoutIPv6, problem.Facts{Subject: peer.Peer, Link: link}))
		}
		switch {
		case peer.Problem == "":
		case peer.NoCarrier:
			out = append(out, problem.New(problem.BGPNoCarrier, problem.Facts{Subject: peer.Peer, Link: peer.Interface}))
		case peer.State == bgp.Established:
			out = append(out, problem.New(problem.BGPStrained, problem.Facts{Subject: peer.Peer, Seen: peer.Problem}))
		default:
			out = append(out, problem.New(problem.BGPDown, problem.Facts{Subject: peer.Peer, Seen: peer.Problem, Words: problem.Words{"as": s.AS}}))
		}
	}
	if s.LeftOut > 0 {
		out = append(out, problem.New(problem.BGPLeftOut, problem.Facts{Words: problem.Words{"count": s.LeftOut}}))
	}
	return out
}
