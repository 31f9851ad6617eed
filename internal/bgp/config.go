package bgp

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"net/netip"
	"time"
)

// Secret is a session password. Printing it shows only whether it is set.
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

// Config configures a Speaker. Parse sets all fields except Address and those from Restarting onwards. It also leaves
// RouterID unset if the settings do not specify one.
type Config struct {
	AS          uint32
	RouterID    netip.Addr     // an IPv4 address that is unique among the routers' neighbors
	Address     netip.Addr     // underlay address of this host: the next hop for routers that are not direct neighbors
	Listen      netip.AddrPort // address for incoming connections; if zero, the speaker does not listen
	Peers       []Peer
	Communities []uint32         // attached to every announced prefix (RFC 1997)
	Large       []LargeCommunity // attached to every announced prefix (RFC 8092)
	Hold        time.Duration    // hold time, in whole seconds
	Restart     time.Duration    // how long routers keep the routes of a restarting host; zero disables graceful restart
	BFD         bool
	Import      []Match // prefixes to import; if empty, nothing is imported
	ImportMax   int     // maximum number of imported prefixes
	ReceiveMax  int     // maximum number of routes per family that a router may send before its session is closed

	// Restarting indicates that a previous process announced routes, and that the kernel still forwards according to
	// that process's routes. It is false when a host starts for the first time.
	Restarting bool

	// Extended lists the routers that accepted IPv6 next hops for IPv4 routes in their last session, by Peer.Name.
	// OnExtended receives the list whenever it changes, so that the next process can start with it. It may be nil.
	Extended   []string       `json:"-"`
	OnExtended func([]string) `json:"-"`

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
	Addrs []netip.Prefix // this host's addresses on the interface
	// IPv6 is the address at which this host receives IPv6 for containers: a global address of the interface, or else its
	// link-local address. Without Name it is the global address of the underlay interface. It is invalid if the
	// interface does not forward IPv6.
	IPv6 netip.Addr
}

// Peer is the configuration of one router.
type Peer struct {
	Addr        netip.Addr // includes a zone if it is link-local
	Interface   string     // alternative to Addr: use the only IPv6 neighbor on this interface
	AS          uint32
	Port        uint16     // the router's TCP port
	Source      netip.Addr // local address; if zero, the kernel chooses it
	Multihop    uint8      // maximum hops to an eBGP router; zero for a direct neighbor
	TTLSecurity bool       // accept packets only from a direct neighbor (RFC 5082)
	Password    Secret
}

// Name returns the interface or address by which the user configured the router.
func (p Peer) Name() string {
	if p.Interface != "" {
		return p.Interface
	}
	return p.Addr.String()
}

// LinkName returns the interface of a link-local session. It is empty for other sessions.
func (p Peer) LinkName() string { return cmp.Or(p.Interface, p.Addr.Zone()) }

// LargeCommunity is a BGP large community (RFC 8092).
type LargeCommunity struct{ Global, Local1, Local2 uint32 }

// Match is an import filter that accepts one prefix. If Within is set, it also accepts all more specific prefixes.
type Match struct {
	Prefix netip.Prefix
	Within bool
}

// Route is a prefix with its next hop. An IPv6 prefix has an IPv6 next hop; an IPv4 prefix may have a next hop of
// either family. A link-local next hop of an imported route has its interface as the zone, if the interface is known.
//
// A prefix that is reachable through every interface of this host is announced with the next hop 0.0.0.0 or ::. Each
// router then receives a next hop on its own link.
type Route struct {
	Prefix  netip.Prefix
	NextHop netip.Addr
}

// check returns an error if the route cannot be announced.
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

// check validates the fields that Parse does not set, and rejects a Config that did not come from Parse.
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
