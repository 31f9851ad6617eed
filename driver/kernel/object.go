package kernel

import (
	"cmp"
	"fmt"
	"net/netip"
	"slices"
	"strings"

	"github.com/isthmus-net/isthmus/internal/cluster"
)

// Prefix starts the name of every interface that isthmus creates, and Group is the link group of these interfaces (the
// bytes "is"). The kernel sets the group atomically when it creates the interface. After a restart, the plugin
// recognizes its interfaces without any stored state by checking both, so it never touches a user's interface whose
// name happens to start with "is-".
const (
	Prefix = "is-"
	Group  = 0x6973
)

// Name prefixes of the interface that Docker moves into a container, and of the host end of its veth pair.
const (
	ContainerEndPrefix = Prefix + "e"
	HostEndPrefix      = Prefix + "p"
)

// Key identifies an object in the kernel.
type Key struct {
	Type string // "link", "addr", "fdb", "neigh", "peer", "fib", "guard", or a type from firewall.go
	Dev  string // interface name; empty for routes, because each destination has only one route
	Sub  string // address, or empty
}

func (k Key) String() string { return strings.Join(strings.Fields(k.Type+" "+k.Dev+" "+k.Sub), " ") }

// IsEntry reports whether k identifies an FDB entry or a neighbor entry.
func (k Key) IsEntry() bool { return k.Type == "fdb" || k.Type == "neigh" }

// Object is a single item of kernel configuration: a Link, Addr, FDB, Neighbor, Peer, Route, HostRule or Guard, or one
// of the forwarding and NAT objects (Gateway, Uplink, Source, Pool, Passage, PublishedPort). All of these types are
// comparable, so Diff can compare objects with ==.
type Object interface {
	Key() Key
	// String formats the object in the style of the ip, bridge or nft command.
	String() string
}

// State is a set of objects. It describes either the actual or the desired state of the kernel.
type State map[Key]Object

// Put adds or replaces objects.
func (s State) Put(objects ...Object) {
	for _, o := range objects {
		s[o.Key()] = o
	}
}

// CompareKeys orders keys by type, interface and address, for printing. This is not dependency order, which Diff
// determines.
func CompareKeys(a, b Key) int {
	return cmp.Or(cmp.Compare(a.Type, b.Type), cmp.Compare(a.Dev, b.Dev), cmp.Compare(a.Sub, b.Sub))
}

// Action specifies what an Op does to its object.
type Action string

const (
	Add    Action = "add"
	Set    Action = "set" // update the existing object in place
	Remove Action = "del"
)

// Op is a single change to the kernel state.
type Op struct {
	Action Action
	Object Object
}

func (o Op) String() string { return string(o.Action) + " " + o.Object.String() }

// FDB is a permanent forwarding database entry of a VXLAN device. Frames addressed to MAC are sent to the VTEP Dst. An
// entry with a zero MAC sends a copy of every broadcast, multicast and unknown unicast frame to Dst; a device can have
// one such entry per Dst.
type FDB struct {
	Dev string
	MAC cluster.MAC
	Dst netip.Addr
}

// Neighbor is a permanent ARP or NDP entry on one of our interfaces.
type Neighbor struct {
	Dev string
	IP  netip.Addr
	MAC cluster.MAC
}

func (f FDB) Key() Key {
	if f.MAC.IsZero() {
		return Key{"fdb", f.Dev, f.MAC.String() + " " + f.Dst.String()}
	}
	return Key{"fdb", f.Dev, f.MAC.String()}
}

func (n Neighbor) Key() Key { return Key{"neigh", n.Dev, n.IP.String()} }

func (f FDB) String() string { return fmt.Sprintf("fdb %s dev %s dst %s", f.MAC, f.Dev, f.Dst) }

func (n Neighbor) String() string {
	return fmt.Sprintf("neigh %s dev %s lladdr %s", n.IP, n.Dev, n.MAC)
}

// Protocol and Metric identify our routes in the host's main routing table. A third-party route to the same destination
// usually has a lower metric and therefore takes precedence.
const (
	Protocol = 0x69
	Metric   = 0x6973
)

// Alias is the interface alias that identifies our VLAN devices, whose names (such as "eth0.50") are chosen by the
// user. It appears in the output of ip link.
const Alias = "isthmus"

// Route is a route that isthmus manages.
type Route struct {
	Dst      netip.Prefix
	Via      netip.Addr // next hop on Dev, in Dst's family or IPv6; invalid if Dst is directly connected
	Dev      string     // any interface, not only ours; empty for an unreachable route
	Src      netip.Addr // preferred source address; if invalid, the kernel chooses one
	MTU      int        // path MTU in bytes; 0 means the MTU of Dev
	Onlink   bool       // treat Via as directly connected to Dev, regardless of other routes
	HostOnly bool       // applies only to locally generated packets, and takes precedence; see HostRule
	// Blackhole is set in a dump for an unreachable route that sends no ICMP errors. Earlier releases create such
	// routes.
	Blackhole bool
	// ExtraHops lists the additional next hops of a multipath route. It is a string so that Route remains comparable.
	// Use WithHops and Hops to access it.
	ExtraHops string
}

// WithHops returns the route with one or more next hops. The kernel distributes flows among them.
func (f Route) WithHops(hops []NextHop) Route {
	hops = slices.SortedFunc(slices.Values(hops), func(a, b NextHop) int { return cmp.Or(cmp.Compare(a.Dev, b.Dev), a.Via.Compare(b.Via)) })
	hops = slices.Compact(hops)
	f.Via = hops[0].Via
	f.Dev = hops[0].Dev

	f.ExtraHops = ""
	for _, h := range hops[1:] {
		f.ExtraHops += " via " + h.Via.String() + " dev " + h.Dev
	}

	return f
}

// Hops returns all next hops of the route.
func (f Route) Hops() []NextHop {
	hops := []NextHop{{Via: f.Via, Dev: f.Dev}}
	for words := strings.Fields(f.ExtraHops); len(words) >= 4; words = words[4:] {
		via, _ := netip.ParseAddr(words[1]) // WithHops formatted the address, so it is valid
		hops = append(hops, NextHop{Via: via, Dev: words[3]})
	}

	return hops
}

// Addr is a host address on one of our interfaces other than a VXLAN device. Adding it creates no prefix route,
// regardless of the prefix length. In our IPv6 link-local addresses, the bytes "is" precede the last two bytes, which
// distinguishes them from addresses that the kernel generates.
type Addr struct {
	Dev    string
	Prefix netip.Prefix
}

func (f Route) Key() Key { return Key{"fib", "", f.Dst.String() + textIf(f.HostOnly, " own")} }

func (a Addr) Key() Key { return Key{"addr", a.Dev, a.Prefix.String()} }

func (f Route) String() string {
	text := "fib " + f.Dst.String() + textIf(f.HostOnly, " own")
	if f.Dev == "" {
		return text + " unreachable" + textIf(f.Blackhole, " blackhole")
	}

	if f.Via.IsValid() {
		text += " via " + f.Via.String()
	}

	text += " dev " + f.Dev + textIf(f.Onlink, " onlink") + f.ExtraHops
	if f.Src.IsValid() {
		text += " src " + f.Src.String()
	}
	if f.MTU != 0 {
		text += fmt.Sprintf(" mtu %d", f.MTU)
	}

	return text
}

func (a Addr) String() string { return fmt.Sprintf("addr %s dev %s", a.Prefix, a.Dev) }

// HostRule is a policy routing rule that makes locally generated packets try the HostOnly routes before all other
// routes. Forwarded packets do not use those routes.
//
// Use it only where it is required. Once any routing rule has been added, the kernel switches to a slower route lookup
// until the next reboot (fib_has_custom_rules, fib_unmerge), which adds a few percent to the processing time of each
// packet.
type HostRule struct{ IPv4 bool }

func (r HostRule) Key() Key { return Key{"rule", "", r.String()} }

func (r HostRule) String() string {
	return "own routes " + map[bool]string{true: "ipv4", false: "ipv6"}[r.IPv4]
}

// WireGuardLink is the name of the WireGuard device that carries encrypted traffic between hosts.
const WireGuardLink = Prefix + "w"

// Peer is a remote host configured on the WireGuard device. WireGuard drops packets from the peer whose source address
// is not in Allowed.
type Peer struct {
	Public   cluster.WireGuardKey
	Secret   Secret         // preshared key of the two hosts
	Endpoint netip.AddrPort // initial address, which WireGuard updates if the peer roams; invalid if the peer must initiate
	// KeepAlive enables periodic keepalive packets, so that a NAT router between the two hosts continues to pass the
	// peer's packets.
	KeepAlive bool
	Allowed   string // sorted, comma-separated prefixes
}

// Secret is a key that is never printed.
type Secret cluster.WireGuardKey

func (Secret) String() string { return "set" }

func (p Peer) Key() Key { return Key{"peer", WireGuardLink, p.Public.String()} }

func (p Peer) String() string {
	at := ""
	keep := ""

	if p.Endpoint.IsValid() {
		at = " endpoint " + p.Endpoint.String()
	}
	if p.KeepAlive {
		keep = " keepalive"
	}

	return fmt.Sprintf("peer %s dev %s%s%s allowed-ips %s", p.Public, WireGuardLink, at, keep, p.Allowed)
}
