package kernel

import (
	"fmt"
	"net/netip"
	"strings"
)

// Gateway is a link of ours on which this host is the router of a network: a
// bridge, or the host end of one endpoint's veth. It forwards what comes from
// there, whatever the host's other links do; nothing from there reaches the host's
// loopback addresses, although connections from these to published ports are taken
// there (route_localnet); and no TCP connection is agreed upon with segments
// larger than its route.
type Gateway struct {
	Dev    string
	IPv6   bool // it routes IPv6 as well
	Broken bool // in a dump: a sysctl is not as it should be
}

// Uplink is a link of somebody else by which networks of this host reach the
// world: what goes between it and a Gateway is let pass where Docker's FORWARD
// policy would drop it. What goes between a Gateway and any other link is left
// to Docker's rules: they isolate Docker's own networks.
type Uplink struct {
	Dev  string
	IPv6 bool
	// Forward makes Dev forward what it receives, which answers to containers
	// need. Only the user may say so. Else, where it does not, that is an error
	// that names the sysctl.
	Forward bool
	// Loose says that the way back to who sent what arrives may be by another link, which
	// strict source checks (rp_filter=1) would take for spoofed. They are treated as
	// missing forwarding is. On a link without an IPv4 address, loose checks (2) are strict.
	Loose  bool
	Broken bool // in a dump, as of Gateway
}

// Source is an address that may be the source of what arrives on Dev. Where there
// is one, anything else from there is dropped, unless it is link-local IPv6.
// On an interface with the guard HostAccess, the rules of that guard apply instead.
type Source struct {
	Dev string
	IP  netip.Addr
}

// Pool is a subnet of a network of the cluster, whether this host holds it or not.
// What is routed from one network to another is dropped, unless there is a Passage
// between them or it goes to a published port.
type Pool struct {
	Prefix  netip.Prefix
	Network uint32 // cluster.Network.ID; the pools of one network reach each other
	// NAT gives what leaves the pools of the cluster the address of this host.
	NAT bool
	// Hosts does so with what goes to other hosts (AllowVTEP, IdleVTEP), NAT or not: they
	// would answer straight into an overlay, and this host see one direction alone.
	Hosts bool
	// Internal drops all that is routed between it and others, published ports
	// included; not what Passage allows.
	Internal bool
	// Return gives what comes to its published ports the address of this host: its
	// containers may answer by another one.
	Return bool
	// Bridge is the link of an overlay here. What leaves by it keeps its source, though
	// br_netfilter shows it: a container may be the router to somewhere else.
	Bridge string
	// Sealed drops what is from it or for it, and neither comes by WireGuardLink or a Gateway nor leaves
	// by one: other hosts must get and send it encrypted.
	Sealed bool
}

// Passage lets two networks reach each other. A is below B, and both have a Pool.
type Passage struct {
	A, B uint32
	// Untracked keeps what goes between them out of connection tracking. It is for an
	// overlay: a host answers straight into that, so that the other one sees one direction
	// alone, takes all that follows for invalid, and firewalld would drop it.
	Untracked bool
}

// PublishedPort makes a port of this host one of a container: for what arrives from
// other hosts and from containers, and for what this host sends itself, from
// 127.0.0.1 too (not from ::1: the kernel routes that nowhere else).
type PublishedPort struct {
	Proto string         // tcp, udp or sctp
	Host  netip.AddrPort // an unspecified address stands for all of the host's of its family
	To    netip.AddrPort // of the same family
}

func (g Gateway) Key() Key { return Key{"gateway", g.Dev, ""} }

func (u Uplink) Key() Key { return Key{"uplink", u.Dev, ""} }

func (s Source) Key() Key { return Key{"source", s.Dev, s.IP.String()} }

func (p Pool) Key() Key { return Key{"pool", "", p.Prefix.String()} }

func (p Passage) Key() Key { return Key{"passage", "", fmt.Sprintf("%d-%d", p.A, p.B)} }

func (p PublishedPort) Key() Key { return Key{"publish", "", p.Proto + " " + p.Host.String()} }

func (g Gateway) String() string {
	return "gateway dev " + g.Dev + word(g.IPv6, " ipv6") + word(g.Broken, " broken")
}

func (u Uplink) String() string {
	return "uplink dev " + u.Dev + word(u.IPv6, " ipv6") + word(u.Forward, " forward") + word(u.Loose, " loose") + word(u.Broken, " broken")
}

func (s Source) String() string { return fmt.Sprintf("source %s dev %s", s.IP, s.Dev) }

// String is also the comment by which a dump finds p.
func (p Pool) String() string {
	return fmt.Sprintf("pool %s network %d", p.Prefix, p.Network) + word(p.NAT, " nat") + word(p.Hosts, " nat-hosts") + word(p.Internal, " internal") + word(p.Return, " return") + word(p.Sealed, " sealed") +
		word(p.Bridge != "", " bridge "+p.Bridge)
}

// String is also the comment by which a dump finds p.
func (p Passage) String() string {
	return fmt.Sprintf("passage %d %d", p.A, p.B) + word(p.Untracked, " untracked")
}

func (p PublishedPort) String() string {
	return fmt.Sprintf("publish %s %s to %s", p.Proto, p.Host, p.To)
}

func word(is bool, text string) string {
	if is {
		return text
	}
	return ""
}

// Packet is the first packet of a connection, which this host forwards from one link
// to another; where both are the same, a bridge does. Without Out it is for a UDP port
// of the host itself.
type Packet struct {
	In, Out  string
	Src, Dst netip.Addr
	Pool     netip.Prefix // has both addresses; invalid where they are of different pools or of hosts
	Port     uint16
	// Asymmetric: the route back to Src is by another link than In. All that is asked is whether
	// the check of sources drops the packet.
	Asymmetric bool
	// Forward: chain FORWARD of iptables counts as well, in which somebody may have a rule before all others. It is for the
	// packet of two known containers.
	Forward bool
	// Cut: it is of a path that is known to be cut, so all chains count that it meets. Without In, this host sends it.
	Cut bool
	// Published: it is from anybody to a published port. Its addresses only tell the family, and without Out, that link is
	// unknown, too: only what drops all such packets counts.
	Published bool
	// Chain is the one of nftables that drops the packet; Rejected sets it. Empty: firewalld does.
	Chain string
}

// Repaired returns an object of a dump without the mark that something of it is Broken.
func Repaired(o Object) Object {
	switch o := o.(type) {
	case Guard:
		o.Broken = false
		return o
	case Gateway:
		o.Broken = false
		return o
	case Uplink:
		o.Broken = false
		return o
	}
	return o
}

// Guard is a rule of the firewall for one link, for the tunnels of this host, or for one other
// host. It is in our tables of nftables, but AcceptForward in Docker's chain.
type Guard struct {
	Dev    string // empty in a dump: see nft.Damaged
	Rule   GuardRule
	Tunnel netip.AddrPort // of NoTrack, DropUnknownVTEPs and OnlyEncrypted, instead of Dev: VTEP of this host and UDP port; of NoContainers, any VTEP
	Subnet netip.Prefix   // of OnlyInOverlay and ResetUnused, instead of Dev
	Peer   netip.Addr     // of AllowVTEP and IdleVTEP, instead of Dev: VTEP of another host
	Out    string         // of AcceptForward: the link that it leaves by, if another one
	Kind   Kind           // of NoTrack: IPIP or GRE, whose Tunnel has no port; empty: VXLAN
	// Broken says, in a dump, that only a part of it is there (somebody flushed
	// a chain). Nobody wants that, so Diff sets it right.
	Broken bool
}

// OverlayBridge begins the names of the bridges of overlays.
const OverlayBridge = Prefix + "b"

// HostLinkPrefix begins the names of the interfaces that host_access=on creates. If such an interface is
// an Uplink, it forwards only replies and connections to published ports to a Gateway.
const HostLinkPrefix = Prefix + "h"

// GuardRule says what a Guard does.
type GuardRule string

const (
	// DropInput drops all that arrives on Dev and would enter the host's own
	// stack: table inet isthmus, chain prerouting at priority -310, and table
	// arp isthmus, chain input, by iifname. For VXLAN devices with macvlan
	// children, and for their announcer. The children take their frames before that. A
	// device is not brought up without this rule.
	DropInput GuardRule = "drop-input"
	// DropBridgeInput does the same for a bridge: table inet isthmus, chains
	// input and forward, and table arp isthmus, by iifname. Not in prerouting:
	// with br_netfilter on, that also sees frames that are only bridged. Not by
	// meta ibrname in a bridge table: kernels lack it.
	DropBridgeInput GuardRule = "drop-bridge-input"
	// HostAccess hides the host's interface Dev from the LAN that it shares with its parent. The Sources of Dev
	// are the addresses of the local containers, and the IPv4 addresses of Dev itself.
	//
	// Only Sources can open connections through Dev, because firewall rules for the parent do not match
	// there: table inet isthmus, chains input and forward. Dev uses the host's other addresses in ARP only to
	// reply to Sources: table arp isthmus, chain output, and arp_announce=2. IPv6 needs no such rule, because
	// neighbour discovery uses only the addresses of the interface itself.
	HostAccess GuardRule = "host-access"
	// IsolateBridge keeps the containers of somebody else's bridge Dev, Docker's own among
	// them, from those of the pools: table inet isthmus, chain forward, for all but answers and
	// what is for a published port. DropUnknownVTEPs and NoContainers know containers by it.
	IsolateBridge GuardRule = "drop-across"
	// NoTrack keeps the packets of tunnels out of connection tracking: table inet
	// isthmus, chain prerouting by destination address and UDP port, and chain
	// output by source address and UDP destination port. What is not from or to
	// this host's own VTEP is tracked as before; so is what others send by tunnels of a
	// Kind, which is asked for admitted peers.
	NoTrack GuardRule = "notrack"
	// DropUnknownVTEPs drops UDP packets to the port of Tunnel, at whatever address
	// of this host, that do not come from an admitted VTEP to that of this host: table
	// inet isthmus, chain input. Chain forward drops what is for that port of an admitted
	// VTEP and not from one; so it does with the tunnels of a Kind that have NoTrack.
	DropUnknownVTEPs GuardRule = "drop-strangers"
	// NoContainers drops what comes by a Gateway or by the bridge of an IsolateBridge and is for Tunnel, or for
	// its port at this host: table inet isthmus, chains forward and input. It is for a VXLAN that is open to other machines.
	NoContainers GuardRule = "no-containers"
	// OnlyInOverlay drops what is routed to Subnet by another link than the bridge of an overlay: table inet
	// isthmus, chain forward, and chain output where it is of a Pool. Where not, what is from Subnet is dropped as well.
	OnlyInOverlay GuardRule = "only-in-overlay"
	// ResetUnused answers TCP connection requests with a reset if their destination is in Subnet and has no route: table
	// inet isthmus, chain unused. An unreachable route alone is not enough, because the kernel sends each client only about
	// one ICMP error per second, and a proxy opens many connections at once.
	ResetUnused GuardRule = "reset-unused"
	// OnlyEncrypted drops what is for the tunnels at Tunnel, an address inside of WireGuard, and did not
	// come by WireGuardLink to that address, and what is for such addresses of other hosts and would not leave by it: table
	// inet isthmus, chains input and output. What others send through this host, as its containers may,
	// is dropped in chain forward.
	OnlyEncrypted GuardRule = "only-encrypted"
	// AllowVTEP takes the VTEP Peer out of DropUnknownVTEPs, and its tunnels of a Kind into
	// NoTrack: sets admitted4 and admitted6 of table inet isthmus.
	AllowVTEP GuardRule = "admit"
	// IdleVTEP is that of a host without tunnels, for Pool.Hosts: sets idle4 and idle6 of table inet isthmus.
	IdleVTEP GuardRule = "idle"
	// AcceptForward lets pass what is forwarded from Dev to Out, where a FORWARD chain
	// with policy DROP, as Docker makes it, would not: iifname Dev oifname Out accept, in
	// that chain of tables ip filter and ip6 filter, behind the way to DOCKER-USER. A
	// name that ends with + stands for all that begin so. Without Out it is from Dev to
	// itself: frames of a bridge, which br_netfilter shows there.
	AcceptForward GuardRule = "accept-forward"
)

func (g Guard) Key() Key {
	switch {
	case g.Tunnel.IsValid(), g.Subnet.IsValid():
		return Key{"guard", g.Dev, g.Comment()}
	case g.Peer.IsValid():
		return Key{"guard", g.Dev, string(g.Rule) + " " + g.Peer.String()}
	}
	return Key{"guard", g.Dev, strings.TrimSpace(string(g.Rule) + " " + g.Out)}
}

func (g Guard) String() string {
	text := fmt.Sprintf("guard %s dev %s", g.Rule, g.Dev)
	switch {
	case g.Tunnel.IsValid():
		text = fmt.Sprintf("guard %s tunnel %s", g.Rule, g.end())
	case g.Subnet.IsValid():
		text = "guard " + g.Comment()
	case g.Peer.IsValid():
		text = fmt.Sprintf("guard %s peer %s", g.Rule, g.Peer)
	case g.Out != "":
		text += " out " + g.Out
	}
	if g.Broken {
		text += " broken"
	}
	return text
}

// Comment is the comment by which a dump finds g, a guard of tunnels or of a subnet.
func (g Guard) Comment() string {
	if g.Subnet.IsValid() {
		return string(g.Rule) + " " + g.Subnet.String()
	}
	return string(g.Rule) + " " + g.end()
}

// end is this host's end of the tunnels of g, and readEnd the reverse.
func (g Guard) end() string {
	if g.Kind != "" {
		return string(g.Kind) + " " + g.Tunnel.Addr().String()
	}
	return g.Tunnel.String()
}
