// Package peering connects the BGP speaker to the driver.
package peering

import (
	"bytes"
	"cmp"
	"context"
	"encoding/hex"
	"fmt"
	"net/netip"
	"strings"

	"github.com/sirupsen/logrus"
	"go.etcd.io/bbolt"
	"golang.org/x/sync/errgroup"

	"github.com/isthmus-net/isthmus/driver"
	"github.com/isthmus-net/isthmus/internal/bgp"
	"github.com/isthmus-net/isthmus/internal/cluster"
	"github.com/isthmus-net/isthmus/internal/problem"
	"github.com/isthmus-net/isthmus/plugin/environment"
)

// Driver provides the routes to announce, and installs the imported routes.
type Driver interface {
	Announced() (nextHops map[netip.Prefix]netip.Addr, known bool)
	AnnouncedChanged() <-chan struct{}
	Import(routes map[netip.Prefix][][]netip.Addr)
	LinkTo(ctx context.Context, router netip.Addr) (driver.RouterLink, error)
	HasCarrier(name string) bool
	Rebooted() bool
}

// Routes connects the BGP speaker to the driver. It announces the blocks that this host leases to the routers, and
// passes imported routes to the driver.
type Routes struct {
	speaker *bgp.Speaker // nil if no BGP peers are configured
	driver  Driver
	log     logrus.FieldLogger
}

// The bucket stores the kernel boot ID from the last run of the speaker. The driver decides, based on environment.BootIdentity,
// whether the kernel still has the routes.
var bgpBucket, bootKey = []byte("plugin.bgp"), []byte("boot")

// extendedKey stores bgp.Config.Extended in the same bucket.
var extendedKey = []byte("extended")

func extendedRouters(b *bbolt.Bucket) []string { return strings.Fields(string(b.Get(extendedKey))) }

// routerLinks adapts the driver to the interface that the BGP speaker needs.
type routerLinks struct{ Driver }

func (d routerLinks) LinkTo(ctx context.Context, router netip.Addr) (bgp.Link, error) {
	link, err := d.Driver.LinkTo(ctx, router)
	return bgp.Link(link), err
}

// UnnumberedLinks returns the names of the interfaces that carry sessions over link-local addresses.
func UnnumberedLinks(c bgp.Config) (names []string) {
	for _, p := range c.Peers {
		if name := p.LinkName(); name != "" {
			names = append(names, name)
		}
	}

	return names
}

// Open creates the BGP speaker if peers are configured. If a previous process has announced routes since the host
// booted, those routes still forward traffic, so the speaker tells the routers that it is restarting.
func Open(c bgp.Config, db *bbolt.DB, vtep netip.Addr, id cluster.HostID, d Driver, log logrus.FieldLogger) (*Routes, error) {
	b := &Routes{driver: d, log: log}
	if len(c.Peers) == 0 {
		return b, nil
	}

	var err error
	c.Address = vtep.Unmap()
	c.Links = routerLinks{d}

	if !c.RouterID.IsValid() {
		if c.RouterID, err = routerID(vtep, id); err != nil {
			return nil, err
		}
	}

	boot, err := environment.BootID()
	if err != nil {
		return nil, fmt.Errorf("read boot ID: %w", err)
	}

	err = db.Update(func(tx *bbolt.Tx) error {
		bucket, err := tx.CreateBucketIfNotExists(bgpBucket)
		if err != nil {
			return err
		}

		c.Restarting = bytes.Equal(bucket.Get(bootKey), boot) && !d.Rebooted()
		c.Extended = extendedRouters(bucket)

		return bucket.Put(bootKey, boot)
	})
	if err != nil {
		return nil, fmt.Errorf("store boot ID: %w", err)
	}

	c.OnExtended = func(routers []string) {
		value := []byte(strings.Join(routers, " "))
		if err := db.Update(func(tx *bbolt.Tx) error { return tx.Bucket(bgpBucket).Put(extendedKey, value) }); err != nil {
			log.WithError(err).Warn("cannot store the capabilities of the routers")
		}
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

// routerID returns a unique BGP router ID. This is the underlay address if it is IPv4, and otherwise the first four
// bytes of the host ID.
func routerID(vtep netip.Addr, id cluster.HostID) (netip.Addr, error) {
	vtep = vtep.Unmap()
	if vtep.Is4() {
		return vtep, nil
	}

	raw, err := hex.DecodeString(string(id))
	if err != nil || len(raw) < 4 {
		return netip.Addr{}, fmt.Errorf("derive BGP router ID: host ID %q is not a hexadecimal number", id)
	}

	return netip.AddrFrom4([4]byte(raw)), nil
}

// Run maintains the BGP sessions until ctx is canceled. The routers then retain the routes for the next plugin process.
func (b *Routes) Run(ctx context.Context) error {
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
			case <-b.driver.AnnouncedChanged():
				b.announce()
			}
		}
	})

	return g.Wait()
}

func (b *Routes) announce() {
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

// Withdraw makes all routers drop the routes of this host immediately.
func (b *Routes) Withdraw() {
	if b.speaker != nil {
		b.speaker.Withdraw()
	}
}

// Status returns the state of the BGP sessions, or nil if no peers are configured.
func (b *Routes) Status() *bgp.Status {
	if b.speaker == nil {
		return nil
	}

	s := b.speaker.Status()

	return &s
}

// Problems returns a problem for each session that is down or degraded.
func (b *Routes) Problems() (out []problem.Problem) {
	s := b.Status()
	if s == nil {
		return nil
	}

	// While another session is established, the routers still have routes to local containers.
	var stopped problem.Traffic
	for _, peer := range s.Sessions {
		if peer.State == bgp.Established {
			stopped = problem.NoTraffic
		}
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
			out = append(out, problem.New(problem.BGPNoCarrier, problem.Facts{Subject: peer.Peer, Link: peer.Interface, Traffic: stopped}))
		case peer.State == bgp.Established:
			out = append(out, problem.New(problem.BGPStrained, problem.Facts{Subject: peer.Peer, Seen: peer.Problem}))
		default:
			out = append(out, problem.New(problem.BGPDown, problem.Facts{
				Subject: peer.Peer,
				Seen:    peer.Problem,
				Words:   problem.Words{"as": s.AS},
				Traffic: stopped,
			}))
		}
	}

	if s.LeftOut > 0 {
		out = append(out, problem.New(problem.BGPLeftOut, problem.Facts{Words: problem.Words{"count": s.LeftOut}}))
	}

	return out
}
