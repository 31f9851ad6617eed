package kernel

import (
	"cmp"
	"fmt"
	"net/netip"
	"slices"
	"strings"

	"github.com/isthmus-net/isthmus/internal/cluster"
)

// Kind is the kind of a link.
type Kind string

const (
	VXLAN   Kind = "vxlan"
	Bridge  Kind = "bridge"
	Macvlan Kind = "macvlan"
	Veth    Kind = "veth"
	IPvlan  Kind = "ipvlan"
	VLAN    Kind = "vlan"
	Dummy   Kind = "dummy"
	// IPIP and GRE are point-to-point tunnels between two hosts; over IPv6 their
	// kinds are ip6tnl and ip6gre. IPIP over IPv4 carries IPv4 only.
	IPIP Kind = "ipip"
	GRE  Kind = "gre"
	// WireGuard is WireGuardLink. Where the kernel has none, this process encrypts what is sent there.
	WireGuard Kind = "wireguard"
)

// Over is the kind that the kernel makes of a tunnel between addresses like vtep.
func (k Kind) Over(vtep netip.Addr) Kind {
	switch {
	case vtep.Is6() && k == IPIP:
		return "ip6tnl"
	case vtep.Is6() && k == GRE:
		return "ip6gre"
	}
	return k
}

// Module names the kernel module that makes links of a kind.
func (k Kind) Module() string {
	switch k {
	case VLAN:
		return "8021q"
	case GRE:
		return "ip_gre"
	case "ip6tnl":
		return "ip6_tunnel"
	case "ip6gre":
		return "ip6_gre"
	}
	return string(k)
}

// Unsupported is the error of a kernel that cannot make links of a kind.
func Unsupported(kind Kind) error {
	return fmt.Errorf("kernel does not support %[1]s; load the module %[2]s (modprobe %[2]s), or boot a kernel that includes it", kind, kind.Module())
}

// Ownership says what Diff may do with a link.
type Ownership uint8

const (
	// Owned links are created, repaired and pruned.
	Owned Ownership = iota
	// Adopted links (the host end of a veth pair) are repaired and pruned but
	// never created by themselves: they come with the end that was handed over.
	Adopted
	// HandedOver links (the container's end) belong to Docker once Join made
	// them. Absence from the host's namespace is their normal state; presence
	// is normal too, before Docker took them and after it gave them back.
	HandedOver
)

// Link is a network device of ours in the host's namespace. Zero fields that a
// kind does not have stay zero in a dump as well, so that links compare by ==.
type Link struct {
	Name      string
	Kind      Kind
	Ownership Ownership   // not read back from the kernel; ignored in comparison
	MAC       cluster.MAC // zero: any
	MTU       int
	Master    string // bridge that it is a port of
	Parent    string // of a macvlan, ipvlan or vlan, and of a vxlan with a group: the link below, which need not be ours
	Peer      string // of a veth: the name of the other end, ignored in comparison
	Down      bool   // administratively down: what stands on it is cut off, and recovers
	// Hindered has flags of the port that keep frames away, such as "isolated on". No plan has any.
	Hindered string

	// VXLAN only.
	VNI   uint32
	Local netip.Addr // VTEP of this host, of IPIP and GRE too; its family is the underlay's
	Port  uint16     // UDP, of WireGuard too
	Proxy bool       // answer ARP and ND from the neighbour table, drop what it lacks
	// Learns which VTEP has a MAC, as others do. Such a device may have a multicast Group to flood to, by its Parent.
	Learns bool
	Group  netip.Addr

	// IPIP and GRE: VTEP of the other host.
	Remote netip.Addr

	// Macvlan: bridge, private, vepa, passthru or source; empty: bridge. A passthru
	// link has the MAC of its parent, so MAC stays zero.
	// IPvlan: l2, l3 or l3s; empty: l2. It is that of the parent, so that a new
	// link, or a Set, changes it for all ipvlan links there, whoever made them.
	Mode string
	// Flag of IPvlan: bridge, private or vepa; empty: bridge. That of the parent, too.
	Flag string
	// BCQueue of Macvlan is how many broadcast frames may wait in its parent's
	// queue; the parent takes the largest of its links. 0: 1000.
	BCQueue int
	// Sources of a Macvlan in mode source lists the MACs whose frames it takes,
	// see JoinMACs. Empty: it takes none.
	Sources string

	// VLAN only. Its name is "PARENT.VID".
	VID   uint16 // 1 to 4094
	Proto string // 802.1q or 802.1ad; empty: 802.1q
}

// JoinMACs puts MACs into the form of Link.Sources: sorted, each once, joined by commas.
func JoinMACs(macs []cluster.MAC) string {
	texts := make([]string, len(macs))
	for i, m := range macs {
		texts[i] = m.String()
	}
	slices.Sort(texts)
	return strings.Join(slices.Compact(texts), ",")
}

// Normal replaces words for what is the default anyhow by nothing, as in a dump.
func (l Link) Normal() Link {
	switch {
	case l.Kind == Macvlan && l.Mode == "bridge", l.Kind == IPvlan && l.Mode == "l2":
		l.Mode = ""
	}
	if l.Flag == "bridge" {
		l.Flag = ""
	}
	if l.BCQueue == DefaultBCQueue {
		l.BCQueue = 0
	}
	if l.Proto == "802.1q" {
		l.Proto = ""
	}
	return l
}

// DefaultBCQueue is MACVLAN_DEFAULT_BC_QUEUE_LEN of drivers/net/macvlan.c.
const DefaultBCQueue = 1000

func (l Link) String() string {
	var b strings.Builder
	fmt.Fprintf(&b, "link %s type %s", l.Name, l.Kind)
	if l.Parent != "" {
		fmt.Fprintf(&b, " link %s", l.Parent)
	}
	if l.Kind == VXLAN {
		fmt.Fprintf(&b, " id %d local %s dstport %d", l.VNI, l.Local, l.Port)
		if l.Proxy {
			b.WriteString(" proxy")
		}
		if l.Learns {
			b.WriteString(" learning")
		}
		if l.Group.IsValid() {
			fmt.Fprintf(&b, " group %s", l.Group)
		}
	}
	switch n := l.Normal(); l.Kind {
	case WireGuard:
		fmt.Fprintf(&b, " listen-port %d", l.Port)
	case IPIP, GRE:
		fmt.Fprintf(&b, " local %s remote %s", l.Local, l.Remote)
	case VLAN:
		fmt.Fprintf(&b, " protocol %s id %d", cmp.Or(strings.TrimSuffix(n.Proto, "802.1q"), "802.1Q"), n.VID)
	case IPvlan:
		fmt.Fprintf(&b, " mode %s %s", cmp.Or(n.Mode, "l2"), cmp.Or(n.Flag, "bridge"))
	case Macvlan:
		if n.Mode != "" {
			fmt.Fprintf(&b, " mode %s", n.Mode)
		}
		if n.BCQueue != 0 {
			fmt.Fprintf(&b, " bcqueuelen %d", n.BCQueue)
		}
		if n.Sources != "" {
			fmt.Fprintf(&b, " sources %s", n.Sources)
		}
	}
	if l.Master != "" {
		fmt.Fprintf(&b, " master %s", l.Master)
	}
	if l.Hindered != "" {
		b.WriteString(" " + l.Hindered)
	}
	if !l.MAC.IsZero() {
		fmt.Fprintf(&b, " address %s", l.MAC)
	}
	if l.MTU != 0 {
		fmt.Fprintf(&b, " mtu %d", l.MTU)
	}
	switch l.Ownership {
	case Adopted:
		b.WriteString(" (adopted)")
	case HandedOver:
		b.WriteString(" (handed over)")
	}
	if l.Down {
		b.WriteString(" down")
	}
	return b.String()
}

func (l Link) Key() Key { return Key{"link", l.Name, ""} }

// Device is a link of the host's namespace, ours or not, with what matters to a network
// that uses it as its parent.
type Device struct {
	Name       string
	Index      int  // another one when it was made anew
	Kind       Kind // as ip shows it; "device" for what is no software
	MTU        int
	MAC        cluster.MAC // zero: it is no Ethernet
	Loopback   bool
	Up         bool   // administratively
	Carrier    bool   // there is a peer: a cable, a switch
	Parent     string // link below, if it is in this namespace
	Master     string // bridge, bond or other link that it is a port of
	MasterKind Kind
	VID        uint16 // of a VLAN
	Proto      string // of a VLAN: 802.1q or 802.1ad
	Ours       bool   // it bears our marks
	Wireless   bool
	Driver     string // "virtio_net", "ena"; empty: unknown
	Addrs      []netip.Prefix
	Children   []Child // macvlan and ipvlan links that stand on it, see Kernel.Links
}

// Child is a macvlan or ipvlan link on a Device.
type Child struct {
	Name    string
	Kind    Kind
	Mode    string // in words, never empty: see Link.Mode
	Flag    string // of an ipvlan, never empty
	Ours    bool
	Sandbox string // path of its namespace; empty: the host's
}

// Interface is a container's interface with all its settings. So it can be made for Docker to
// move into the sandbox, and made again there after the link below it was deleted.
//
// In the sandbox it is found by its MAC. Links that share the MAC of their parent (ipvlan, and
// macvlan in mode passthru) have no Link.MAC: they are found by their alias, which is Link.Name.
type Interface struct {
	Link    Link   // Macvlan or IPvlan (with Parent), or Veth whose Peer is the host end
	Host    Link   // of a veth: the host end (Adopted, with Master); else zero
	Sandbox string // path of the sandbox's network namespace, empty before Join
	Name    string // its name inside the sandbox, empty while not yet seen there
	Addrs   []netip.Prefix
	Routes  []SandboxRoute
}

// Below returns the link whose removal removes the container's interface too.
func (h Interface) Below() string {
	if h.Link.Kind == Veth {
		return h.Host.Name
	}
	return h.Link.Parent
}

// HasLinkLocalGateway reports whether a route leads to a gateway in 169.254.0.0/16.
func (h Interface) HasLinkLocalGateway() bool {
	return slices.ContainsFunc(h.Routes, func(r SandboxRoute) bool { return r.Via.Is4() && r.Via.IsLinkLocalUnicast() })
}

// SandboxInterface is an interface of ours that was found inside a sandbox.
type SandboxInterface struct {
	Sandbox string // path of its network namespace
	Name    string // of the interface, inside
	Link    string // its Interface.Link.Name, where MAC is zero
	MAC     cluster.MAC
	Addrs   []netip.Prefix // all but link-local ones, and those with a lifetime
	Kind    Kind           // Macvlan, IPvlan or Veth
	Below   string         // link in the host's namespace: the VXLAN device, the parent, or the host end
	Master  string         // of a host end: its bridge
	CutOff  bool           // see Kernel.CutOff
	Subnets []netip.Prefix // to which it has routes, if an address of it is of none
}

// SandboxRoute is a route inside a sandbox. An invalid Via means connected.
type SandboxRoute struct {
	Dst netip.Prefix
	Via netip.Addr
}
