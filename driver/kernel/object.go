package kernel

import (
	"cmp"
	"fmt"
	"net/netip"
	"slices"
	"strings"

	"github.com/isthmus-net/isthmus/internal/cluster"
)

// Prefix begins the name of every link that isthmus makes, and Group is its
// link group (the bytes "is"; the kernel sets it in the act of creation). A
// restarted plugin with no memory recognises its links by both together, so
// that a user's own link that happens to be called is-something is not touched.
const (
	Prefix = "is-"
	Group  = 0x6973
)

// Key identifies an object in the kernel.
type Key struct {
	Type string // "link", "addr", "fdb", "neigh", "peer", "fib", "guard", and those in firewall.go
	Dev  string // link name; empty of a fib, since a destination has one route
	Sub  string // address, or empty
}

func (k Key) String() string { return strings.Join(strings.Fields(k.Type+" "+k.Dev+" "+k.Sub), " ") }

// IsEntry reports whether it is that of an FDB or Neighbour.
func (k Key) IsEntry() bool { return k.Type == "fdb" || k.Type == "neigh" }

// Object is one thing in the kernel: Link, Addr, FDB, Neighbour, Peer, Route, HostRule or Guard,
// or what routes (Gateway, Uplink, Source, Pool, Passage, PublishedPort). All are comparable, so
// that Diff is ==.
type Object interface {
	Key() Key
	// String prints the object as the ip, bridge or nft command would show it.
	String() string
}

// State is a set of objects: what the kernel holds, or what it should hold.
type State map[Key]Object

// Put adds or replaces objects.
func (s State) Put(objects ...Object) {
	for _, o := range objects {
		s[o.Key()] = o
	}
}

// CompareKeys orders keys by type, link and address, for printing. (The order
// of dependency is Diff's.)
func CompareKeys(a, b Key) int {
	return cmp.Or(cmp.Compare(a.Type, b.Type), cmp.Compare(a.Dev, b.Dev), cmp.Compare(a.Sub, b.Sub))
}

// Action is what an Op does with its object.
type Action string

const (
	Add    Action = "add"
	Set    Action = "set" // make the existing object equal, without recreating it
	Remove Action = "del"
)

// Op is one change of the kernel.
type Op struct {
	Action Action
	Object Object
}

func (o Op) String() string { return string(o.Action) + " " + o.Object.String() }

// FDB is a permanent forwarding entry of a VXLAN device: frames to MAC go to
// the VTEP Dst. A zero MAC is one copy of all broadcast, multicast and unknown
// frames; there may be many of those, one for each Dst.
type FDB struct {
	Dev string
	MAC cluster.MAC
	Dst netip.Addr
}

// Neighbour is a permanent neighbour entry on a link of ours.
type Neighbour struct {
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

func (n Neighbour) Key() Key { return Key{"neigh", n.Dev, n.IP.String()} }

func (f FDB) String() string { return fmt.Sprintf("fdb %s dev %s dst %s", f.MAC, f.Dev, f.Dst) }

func (n Neighbour) String() string {
	return fmt.Sprintf("neigh %s dev %s lladdr %s", n.IP, n.Dev, n.MAC)
}

// Protocol and Metric mark our routes in the host's main table. Routes of others to the same
// destination usually have a lower metric, and are preferred then.
const (
	Protocol = 0x69
	Metric   = 0x6973
)

// Alias marks our VLAN devices, whose names ("eth0.50") the user chose. ip link shows it.
const Alias = "isthmus"

// Route is a route of our making.
type Route struct {
	Dst      netip.Prefix
	Via      netip.Addr // another host, on-link on Dev, of Dst's family or IPv6; invalid: Dst itself is on-link
	Dev      string     // of ours or not; empty: an unreachable route
	Src      netip.Addr // address that the host sends from; invalid: the kernel chooses
	MTU      int        // of the path, in bytes; 0: that of Dev
	Onlink   bool       // Via is on Dev, whatever the other routes say
	HostOnly bool       // only for what this host itself sends, and before all others: see HostRule
	// Blackhole marks, in a dump, an unreachable route that sends no ICMP errors. Earlier releases create such routes.
	Blackhole bool
	// More has the other next hops of a multipath route, as text so that routes stay comparable. See WithHops and Hops.
	More string
}

// WithHops returns the route with one or more next hops. The kernel distributes flows among them.
func (f Route) WithHops(hops []NextHop) Route {
	hops = slices.SortedFunc(slices.Values(hops), func(a, b NextHop) int { return cmp.Or(cmp.Compare(a.Dev, b.Dev), a.Via.Compare(b.Via)) })
	hops = slices.Compact(hops)
	f.Via, f.Dev, f.More = hops[0].Via, hops[0].Dev, ""
	for _, h := range hops[1:] {
		f.More += " via " + h.Via.String() + " dev " + h.Dev
	}
	return f
}

// Hops returns all next hops of the route.
func (f Route) Hops() []NextHop {
	hops := []NextHop{{Via: f.Via, Dev: f.Dev}}
	for words := strings.Fields(f.More); len(words) >= 4; words = words[4:] {
		via, _ := netip.ParseAddr(words[1]) // WithHops printed it
		hops = append(hops, NextHop{Via: via, Dev: words[3]})
	}
	return hops
}

// Addr is an address of the host on a link of ours, but not on a VXLAN device.
// It brings no route along, whatever its length. A link-local one of IPv6 has the
// bytes "is" before its last two, so that it is told from those of the kernel's making.
type Addr struct {
	Dev    string
	Prefix netip.Prefix
}

func (f Route) Key() Key { return Key{"fib", "", f.Dst.String() + word(f.HostOnly, " own")} }

func (a Addr) Key() Key { return Key{"addr", a.Dev, a.Prefix.String()} }

func (f Route) String() string {
	text := "fib " + f.Dst.String() + word(f.HostOnly, " own")
	if f.Dev == "" {
		return text + " unreachable" + word(f.Blackhole, " blackhole")
	}
	if f.Via.IsValid() {
		text += " via " + f.Via.String()
	}
	text += " dev " + f.Dev + word(f.Onlink, " onlink") + f.More
	if f.Src.IsValid() {
		text += " src " + f.Src.String()
	}
	if f.MTU != 0 {
		text += fmt.Sprintf(" mtu %d", f.MTU)
	}
	return text
}

func (a Addr) String() string { return fmt.Sprintf("addr %s dev %s", a.Prefix, a.Dev) }

// HostRule has what the host itself sends take the routes that are HostOnly before all
// others; what it forwards does not see them. The kernel looks up routes faster until it
// was given a rule for the first time (fib_has_custom_rules, fib_unmerge), which costs a
// few percent of a packet's way until the next boot: it is for those who must have it.
type HostRule struct{ IPv4 bool }

func (r HostRule) Key() Key { return Key{"rule", "", r.String()} }

func (r HostRule) String() string {
	return "own routes " + map[bool]string{true: "ipv4", false: "ipv6"}[r.IPv4]
}

// WireGuardLink is the WireGuard device, by which hosts send each other what is encrypted.
const WireGuardLink = Prefix + "w"

// Peer is another host at the WireGuard device. What comes from an address that is not Allowed is dropped there.
type Peer struct {
	Public   cluster.WireGuardKey
	Secret   Secret         // of the two hosts
	Endpoint netip.AddrPort // where it is asked first; it is followed when it moves. Invalid: it begins itself
	// KeepAlive sends it something every now and then, so that a router between the two lets it answer.
	KeepAlive bool
	Allowed   string // prefixes, sorted, joined by commas
}

// Secret is a key that is never printed.
type Secret cluster.WireGuardKey

func (Secret) String() string { return "set" }

func (p Peer) Key() Key { return Key{"peer", WireGuardLink, p.Public.String()} }

func (p Peer) String() string {
	at, keep := "", ""
	if p.Endpoint.IsValid() {
		at = " endpoint " + p.Endpoint.String()
	}
	if p.KeepAlive {
		keep = " keepalive"
	}
	return fmt.Sprintf("peer %s dev %s%s%s allowed-ips %s", p.Public, WireGuardLink, at, keep, p.Allowed)
}
