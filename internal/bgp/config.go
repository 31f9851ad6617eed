package bgp

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"net/netip"
	"time"
)

// Secret is a password of sessions. It prints as whether it is set.
type Secret string

func (s Secret) String() string {
	if s == "" {
		return "none"
	}
	return "set"
}

// GoString and MarshalText keep the password out of %#v and JSON.
func (s Secret) GoString() string             { return s.String() }
func (s Secret) MarshalText() ([]byte, error) { return []byte(s.String()), nil }

// Config is what a Speaker goes by. Parse fills all but Address, Restarting and the fields
// after it, and RouterID if the settings name none.
type Config struct {
	AS          uint32
	RouterID    netip.Addr     // IPv4, unique among the routers' neighbours
	Address     netip.Addr     // underlay address of this host: the next hop for routers that are not direct neighbors
	Listen      netip.AddrPort // where routers may connect; zero: nowhere
	Peers       []Peer
	Communities []uint32         // on every announced prefix, RFC 1997
	Large       []LargeCommunity // the same, RFC 8092
	Hold        time.Duration    // whole seconds
	Restart     time.Duration    // how long routers keep routes of a host that restarts; zero: no graceful restart
	BFD         bool
	Import      []Match // what is let in; none: nothing
	ImportMax   int     // how many prefixes are let in
	ReceiveMax  int     // how many routes of a family a router may offer before its session is cut

	// Restarting says that a process before this one announced, and that the
	// kernel still forwards by its routes. False on the first start of a host.
	Restarting bool

	// Links describes the interfaces of this host. If it is nil, no router counts as a direct neighbor.
	Links Links `json:"-"`

	// Imported receives the full set of imported routes whenever it changes, sorted by prefix. It must not block or
	// modify the set. It may be nil.
	Imported func([]Import) `json:"-"`
}

// Links describes the interfaces that lead to routers.
type Links interface {
	LinkTo(ctx context.Context, router netip.Addr) (Link, error)
	// HasCarrier reports whether an interface exists, is up and has carrier. It is called twice a second.
	HasCarrier(name string) bool
}

// Link is the interface that leads to a router.
type Link struct {
	Name  string         // empty if the router is not a direct neighbor
	Addrs []netip.Prefix // of this host on the interface
	// IPv6 is the address at which this host receives IPv6 for containers: a global address of the interface, or else its
	// link-local address. Without Name it is the global address of the underlay interface. It is invalid if the
	// interface does not forward IPv6.
	IPv6 netip.Addr
}

// Peer is one router.
type Peer struct {
	Addr        netip.Addr // with a zone if link-local
	Interface   string     // instead of Addr: whoever is the one IPv6 neighbour there
	AS          uint32
	Port        uint16     // where the router listens
	Source      netip.Addr // this host's end; zero: as routed
	Multihop    uint8      // hops to a router of another AS; zero: it is a neighbour
	TTLSecurity bool       // take packets only from a direct neighbour (RFC 5082)
	Password    Secret
}

// Name is what the user calls the router.
func (p Peer) Name() string {
	if p.Interface != "" {
		return p.Interface
	}
	return p.Addr.String()
}

// LinkName returns the interface of a link-local session. It is empty for other sessions.
func (p Peer) LinkName() string { return cmp.Or(p.Interface, p.Addr.Zone()) }

// LargeCommunity is a community of three numbers.
type LargeCommunity struct{ Global, Local1, Local2 uint32 }

// Match lets in one prefix, and with Within also all inside of it.
type Match struct {
	Prefix netip.Prefix
	Within bool
}

// Route is a prefix and where its packets go. The next hop of an IPv6 prefix
// is an IPv6 address; that of an IPv4 prefix may be of either family. A
// link-local next hop of an imported route has its link as zone, if that is known.
//
// A prefix that is reachable through every interface of this host is announced with the
// next hop 0.0.0.0 or ::. Each router then gets a next hop on its own link.
type Route struct {
	Prefix  netip.Prefix
	NextHop netip.Addr
}

// check says what is wrong with a route that is to be announced.
func (r Route) check() error {
	switch {
	case !r.Prefix.IsValid() || r.Prefix != r.Prefix.Masked():
		return fmt.Errorf("announce %v: the prefix is invalid or has host bits set", r.Prefix)
	case !r.NextHop.IsValid() || r.NextHop.Zone() != "":
		return fmt.Errorf("announce %v: next hop %v is not an address that routers can use", r.Prefix, r.NextHop)
	case r.Prefix.Addr().Is6() && !r.NextHop.Is6():
		return fmt.Errorf("announce %v: next hop %v is not an IPv6 address; assign an IPv6 address to this host", r.Prefix, r.NextHop)
	}
	return nil
}

// check refuses what Parse cannot see, or what was never parsed.
func (c Config) check() error {
	switch {
	case c.AS == 0:
		return errors.New("start BGP: no AS number; set BGP_AS")
	case !c.RouterID.Is4() || c.RouterID.IsUnspecified():
		return errors.New("start BGP: no router ID; set BGP_ROUTER_ID to an IPv4 address that no other router uses")
	case !c.Address.IsValid():
		return errors.New("start BGP: this host has no address")
	case len(c.Peers) == 0:
		return errors.New("start BGP: no router; set BGP_PEERS")
	case c.Hold < 3*time.Second || c.ImportMax <= 0 || c.ReceiveMax <= 0:
		return fmt.Errorf("start BGP: invalid configuration: hold time %v, import limit %d, receive limit %d", c.Hold, c.ImportMax, c.ReceiveMax)
	}
	return nil
}
