package kernel

import (
	"cmp"
	"fmt"
	"net/netip"
	"slices"
	"strings"

	"github.com/isthmus-net/isthmus/internal/cluster"
)

// Kind is the type of a network interface.
type Kind string

const (
	VXLAN   Kind = "vxlan"
	Bridge  Kind = "bridge"
	Macvlan Kind = "macvlan"
	Veth    Kind = "veth"
	IPvlan  Kind = "ipvlan"
	VLAN    Kind = "vlan"
	Dummy   Kind = "dummy"
	// IPIP and GRE are point-to-point tunnels between two hosts. Over IPv6, the kernel calls these types ip6tnl and
	// ip6gre. IPIP over IPv4 carries only IPv4.
	IPIP Kind = "ipip"
	GRE  Kind = "gre"
	// WireGuard is the kind of WireGuardLink. If the kernel does not support WireGuard, this process implements the
	// device in user space.
	WireGuard Kind = "wireguard"

	// isthmus never creates interfaces of these kinds.
	Physical Kind = "device"
	Bond     Kind = "bond"
)

// Over returns the kernel's interface type for a tunnel of kind k in the address family of vtep.
func (k Kind) Over(vtep netip.Addr) Kind {
	switch {
	case vtep.Is6() && k == IPIP:
		return "ip6tnl"
	case vtep.Is6() && k == GRE:
		return "ip6gre"
	}

	return k
}

// Module returns the name of the kernel module that implements k.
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

// Unsupported returns the error for a kernel that cannot create interfaces of the given kind.
func Unsupported(kind Kind) error {
	return fmt.Errorf("kernel does not support %[1]s; load the module %[2]s (modprobe %[2]s), or boot a kernel that includes it", kind, kind.Module())
}

// Ownership determines which operations Diff may perform on a Link.
type Ownership uint8

const (
	// Owned interfaces are created, repaired, and deleted when no longer needed.
	Owned Ownership = iota
	// Adopted interfaces (the host end of a veth pair) are repaired and deleted, but Diff never creates them. They are
	// created together with the container end.
	Adopted
	// HandedOver interfaces (the container end) belong to Docker once Join has created them. They are normally absent
	// from the host's network namespace, but are present before Docker moves them into the container and after it moves
	// them back.
	HandedOver
)

// Link is a network interface that isthmus manages in the host's network namespace. Fields that do not apply to its
// Kind are zero, both in the desired state and in a dump, so that Links can be compared with ==.
type Link struct {
	Name      string
	Kind      Kind
	Ownership Ownership   // not read from the kernel, and ignored in comparisons
	MAC       cluster.MAC // zero accepts any address
	MTU       int
	Master    string // bridge to which the interface is attached
	Parent    string // lower interface, not necessarily ours (macvlan, ipvlan, vlan, multicast vxlan)
	Peer      string // name of the other end of a veth pair; ignored in comparisons
	Down      bool   // administratively down; interfaces stacked on it lose connectivity until it is up again
	// BlockingFlags lists the bridge port flags that block frames, such as "isolated on". It is always empty in the
	// desired state.
	BlockingFlags string

	// Settings for VXLAN devices.
	VNI   uint32
	Local netip.Addr // local VTEP address, in the underlay's family; also used for IPIP and GRE
	Port  uint16     // UDP port; also used for WireGuard
	Proxy bool       // answer ARP and ND from the neighbor table, and drop requests for unknown addresses
	// Learning makes the device learn from received frames which VTEP a MAC address is behind, as external VTEPs do.
	// Such a device can have a multicast Group, to which it floods frames via its Parent.
	Learning bool
	Group    netip.Addr

	// Remote is the VTEP address of the remote host of an IPIP or GRE tunnel.
	Remote netip.Addr

	// Mode is the macvlan or ipvlan mode.
	//
	// For Macvlan, it is bridge (the default if empty), private, vepa, passthru or source. A passthru interface uses
	// its parent's MAC address, so MAC must be zero.
	//
	// For IPvlan, it is l2 (the default if empty), l3 or l3s. The mode is a property of the parent, so adding or
	// updating one interface changes the mode of all ipvlan interfaces on that parent, including third-party ones.
	Mode string
	// Flag is the ipvlan flag: bridge (the default if empty), private or vepa. Like the ipvlan mode, it is a property
	// of the parent.
	Flag string
	// BCQueue is the length of the macvlan broadcast queue, in frames. The queue belongs to the parent, which uses the
	// largest value among its macvlan interfaces. Zero means 1000.
	BCQueue int
	// Sources lists the MAC addresses from which a macvlan interface in source mode accepts frames, in the format of
	// JoinMACs. If it is empty, no frames are accepted.
	Sources string

	// Settings for VLAN devices, which are named "PARENT.VID".
	VID   uint16 // 1 to 4094
	Proto string // 802.1q (the default if empty) or 802.1ad
}

// JoinMACs formats MAC addresses for Link.Sources: sorted, deduplicated and separated by commas.
func JoinMACs(macs []cluster.MAC) string {
	texts := make([]string, len(macs))
	for i, m := range macs {
		texts[i] = m.String()
	}

	slices.Sort(texts)

	return strings.Join(slices.Compact(texts), ",")
}

// Normalize returns l with all default values replaced by zero values, which is how they appear in a dump.
func (l Link) Normalize() Link {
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

// DefaultBCQueue is the default length of the macvlan broadcast queue (MACVLAN_DEFAULT_BC_QUEUE_LEN in
// drivers/net/macvlan.c).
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
		if l.Learning {
			b.WriteString(" learning")
		}
		if l.Group.IsValid() {
			fmt.Fprintf(&b, " group %s", l.Group)
		}
	}

	switch n := l.Normalize(); l.Kind {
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
	if l.BlockingFlags != "" {
		b.WriteString(" " + l.BlockingFlags)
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

// Device describes any interface in the host's network namespace, including third-party ones. It has the properties
// that matter to a network that uses the interface as its parent.
type Device struct {
	Name       string
	Index      int  // changes when the interface is recreated
	Kind       Kind // as shown by ip, or Physical
	MTU        int
	MAC        cluster.MAC // zero if the interface is not Ethernet
	Loopback   bool
	Up         bool   // administrative state
	Carrier    bool   // the interface is connected, for example by a cable to a switch
	Parent     string // lower interface, if it is in the same namespace
	Master     string // bridge, bond or other interface to which it is attached
	MasterKind Kind
	VID        uint16     // VLAN devices only
	Proto      string     // VLAN devices only: 802.1q or 802.1ad
	Filtered   VLANFilter // VLAN devices only
	Ours       bool       // the interface is marked as managed by isthmus
	Wireless   bool
	Driver     string // such as "virtio_net" or "ena"; empty if unknown
	Addrs      []netip.Prefix
	Children   []Child // macvlan and ipvlan interfaces on this parent; see Kernel.Links
}

// Internal reports whether only isthmus uses the interface. A VLAN interface that isthmus created is not internal,
// because the administrator can add addresses to it.
func (d Device) Internal() bool { return d.Ours && d.Kind != VLAN }

// VLANFilter describes where a bridge with VLAN filtering drops the frames of a VLAN interface on that bridge.
type VLANFilter uint8

const (
	NotFiltered      VLANFilter = iota
	FilteredByBridge            // the bridge itself is not a member of the VLAN
	FilteredByPorts             // no port of the bridge is a member of the VLAN
)

// Child is a macvlan or ipvlan interface whose parent is a Device.
type Child struct {
	Name    string
	Kind    Kind
	Mode    string // see Link.Mode; the default is spelled out, so never empty
	Flag    string // ipvlan only; the default is spelled out, so never empty
	Ours    bool
	Sandbox string // path of its network namespace; empty for the host's
}

// Interface is the complete configuration of a container interface. It contains everything needed to create the
// interface for Docker to move into the sandbox, and to recreate it in the sandbox after its lower interface was
// deleted.
//
// Inside the sandbox, the interface is identified by its MAC address. Interfaces that share their parent's MAC address
// (ipvlan, and macvlan in passthru mode) have a zero Link.MAC and are identified by their alias, which is Link.Name.
type Interface struct {
	Link    Link   // Macvlan or IPvlan with a Parent, or Veth with the host end as its Peer
	Host    Link   // host end of a veth pair (Adopted, with Master); otherwise zero
	Sandbox string // path of the sandbox's network namespace; empty before Join
	Name    string // name inside the sandbox; empty until it has been observed there
	Addrs   []netip.Prefix
	Routes  []SandboxRoute

	// TableRoutes are IPv4 routes in a separate routing table, which replace the corresponding Routes once the interface
	// is up. Docker refuses to connect a container to a network that overlaps a route in its main table (moby,
	// daemon/libnetwork/osl/interface_linux.go).
	TableRoutes []SandboxRoute
	// Source6, if valid, is the address from which the container sends to that address's subnet. The kernel would
	// otherwise prefer an address from a router advertisement, which a network policy does not know.
	Source6 netip.Prefix

	MTUChanged bool // Link.MTU differs from the previous call to RestoreInterface

	Saved Settings // the settings of the interface's predecessor, or nil
}

// Settings is the result of Kernel.SaveSettings. Only the same Kernel can interpret it.
type Settings any

// LowerLink returns the name of the host interface whose deletion also deletes the container interface.
func (h Interface) LowerLink() string {
	if h.Link.Kind == Veth {
		return h.Host.Name
	}
	return h.Link.Parent
}

// HasExtraRoutes reports whether the interface needs routes that Docker cannot add.
func (h Interface) HasExtraRoutes() bool { return len(h.TableRoutes) > 0 || h.Source6.IsValid() }

// SpansSubnets reports whether the interface reaches IPv4 subnets other than its own without a gateway.
func (h Interface) SpansSubnets() bool {
	return slices.ContainsFunc(h.Routes, func(r SandboxRoute) bool {
		return r.Dst.Addr().Is4() && !r.Via.IsValid() && r.Dst.Bits() > 0 && !r.Dst.IsSingleIP()
	})
}

// HasLinkLocalGateway reports whether any route uses a gateway in 169.254.0.0/16.
func (h Interface) HasLinkLocalGateway() bool {
	return slices.ContainsFunc(h.Routes, func(r SandboxRoute) bool { return r.Via.Is4() && r.Via.IsLinkLocalUnicast() })
}

// SandboxInterface describes an isthmus interface that was found inside a sandbox.
type SandboxInterface struct {
	Sandbox   string // path of its network namespace
	Name      string // interface name inside the sandbox
	Link      string // its Interface.Link.Name; set only if MAC is zero
	MAC       cluster.MAC
	Addrs     []netip.Prefix // excludes link-local addresses and addresses with a limited lifetime
	Kind      Kind           // Macvlan, IPvlan or Veth
	LowerLink string         // interface in the host's namespace: the VXLAN device, the parent, or the veth host end
	Master    string         // bridge to which the veth host end is attached
	Fenced    bool           // see Kernel.Fence
	Subnets   []netip.Prefix // subnets routed via the interface; set only if it has a /32 or /128 address
}

// SandboxRoute is a route inside a sandbox. If Via is invalid, Dst is directly connected.
type SandboxRoute struct {
	Dst netip.Prefix
	Via netip.Addr

	IsOwn bool // a default route that Docker does not know; see package defaultroute
}

// StaysInMainTable reports whether a route cannot conflict with another network of an interface's container.
func (r SandboxRoute) StaysInMainTable(addrs []netip.Prefix) bool {
	containsRoute := func(subnet netip.Prefix) bool { return subnet.Bits() <= r.Dst.Bits() && subnet.Overlaps(r.Dst) }
	return r.Dst.Bits() == 0 || slices.ContainsFunc(addrs, containsRoute)
}
