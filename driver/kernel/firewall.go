package kernel

import (
	"fmt"
	"net/netip"
	"strings"
)

// Gateway is one of our interfaces on which this host acts as the router of a network. It is either a bridge or the
// host end of an endpoint's veth pair.
//
// Forwarding is enabled on it, regardless of the settings of other interfaces. Connections from the host's loopback
// addresses to published ports can be routed to it (route_localnet), but packets that arrive on it cannot reach those
// addresses. The TCP maximum segment size is clamped to the MTU of the route. It answers ARP requests from any subnet,
// even if the host has arp_ignore=2.
type Gateway struct {
	Dev    string
	IPv6   bool // also route IPv6
	Broken bool // set in a dump if a sysctl has the wrong value
}

// Uplink is a third-party interface through which this host's networks reach external networks. Traffic between an
// Uplink and a Gateway is accepted even if Docker's FORWARD policy would drop it. Traffic between a Gateway and any
// other interface is left to Docker's rules, which isolate Docker's own networks.
//
// Forwarding is enabled on it, but only for the traffic of isthmus; see DropTransit4.
type Uplink struct {
	Dev  string
	IPv6 bool
	// Forward permits changes to Dev that weaken the host; see Loose. It is the setting FORWARD, and is always set for our
	// own interfaces.
	Forward bool
	// Loose indicates that routing may be asymmetric: the route back to the sender of a packet may use a different
	// interface. A strict reverse-path filter (rp_filter=1) would drop such packets as spoofed, so it is
	// loosened if Forward is set, and reported otherwise. On an interface without an IPv4
	// address, loose mode (rp_filter=2) behaves like strict mode.
	Loose  bool
	Broken bool // set in a dump if a sysctl has the wrong value
}

// Source is an allowed source address for packets that arrive on Dev. If Dev has at least one Source, packets from all
// other addresses are dropped, except for IPv6 link-local ones. On an interface with a HostAccess guard, the rules of
// that guard apply instead.
type Source struct {
	Dev string
	IP  netip.Addr
}

// Pool is a subnet of a network in the cluster. The network does not have to exist on this host. Traffic routed from
// one network to another is dropped, unless a Passage connects the two networks or the traffic is addressed to a
// published port.
type Pool struct {
	Prefix  netip.Prefix
	Network uint32 // cluster.Network.ID; pools of the same network can reach each other
	// NAT masquerades traffic from this pool to destinations outside the cluster's pools.
	NAT bool
	// Source, if valid, is the address that NAT uses instead of the address of the outgoing interface.
	Source netip.Addr
	// NATToHosts masquerades traffic to other hosts (AllowVTEP, IdleVTEP), even if NAT is false. Those hosts would
	// otherwise reply directly through the overlay, and this host would see only one direction of the connection.
	NATToHosts bool
	// Internal drops all routed traffic into and out of the network, including traffic to published ports, unless a
	// Passage allows it.
	Internal bool
	// Bridge is the local bridge of an overlay network. Frames that leave through this bridge are not masqueraded,
	// although br_netfilter passes them to the firewall, because a container on the bridge may be a router to another
	// network.
	Bridge string
	// Encrypted ensures that the pool's traffic between hosts is encrypted. Packets from the pool are dropped unless
	// they arrive on WireGuardLink or a Gateway, and packets to the pool are dropped unless they leave through one of
	// these.
	Encrypted bool
}

// Passage allows traffic between two networks. A must be less than B, and both networks must have a Pool.
type Passage struct {
	A, B uint32
	// Untracked exempts traffic between the two networks from connection tracking. It is needed for overlays, where a
	// host replies directly through the overlay. The other host then sees only one direction of the connection and
	// considers all further packets invalid, so firewalld would drop them.
	Untracked bool
}

// PublishedPort forwards a port of this host to a container (DNAT). It applies to connections from other hosts, from
// containers, and from this host itself. That includes connections from 127.0.0.1, but not from ::1, which the kernel
// never routes to another interface. Only this host can connect to a loopback address.
type PublishedPort struct {
	Proto string         // tcp, udp or sctp
	Host  netip.AddrPort // an unspecified address matches all host addresses of its family
	To    netip.AddrPort // must be in the same address family as Host
}

func (g Gateway) Key() Key { return Key{"gateway", g.Dev, ""} }

func (u Uplink) Key() Key { return Key{"uplink", u.Dev, ""} }

func (s Source) Key() Key { return Key{"source", s.Dev, s.IP.String()} }

func (p Pool) Key() Key { return Key{"pool", "", p.Prefix.String()} }

func (p Passage) Key() Key { return Key{"passage", "", fmt.Sprintf("%d-%d", p.A, p.B)} }

func (p PublishedPort) Key() Key { return Key{"publish", "", p.Proto + " " + p.Host.String()} }

func (g Gateway) String() string {
	return "gateway dev " + g.Dev + textIf(g.IPv6, " ipv6") + textIf(g.Broken, " broken")
}

func (u Uplink) String() string {
	return "uplink dev " + u.Dev + textIf(u.IPv6, " ipv6") + textIf(u.Forward, " forward") + textIf(u.Loose, " loose") + textIf(u.Broken, " broken")
}

func (s Source) String() string { return fmt.Sprintf("source %s dev %s", s.IP, s.Dev) }

// String formats p. The result is also its record; see ParseRecord.
func (p Pool) String() string {
	return fmt.Sprintf("pool %s network %d", p.Prefix, p.Network) + textIf(p.NAT, " nat") + textIf(p.NATToHosts, " nat-hosts") + textIf(p.Internal, " internal") + textIf(p.Encrypted, " sealed") +
		textIf(p.Bridge != "", " bridge "+p.Bridge) + textIf(p.Source.IsValid(), " as "+p.Source.String())
}

// String formats p. The result is also its record; see ParseRecord.
func (p Passage) String() string {
	return fmt.Sprintf("passage %d %d", p.A, p.B) + textIf(p.Untracked, " untracked")
}

func (p PublishedPort) String() string {
	return fmt.Sprintf("publish %s %s to %s", p.Proto, p.Host, p.To)
}

func textIf(cond bool, text string) string {
	if cond {
		return text
	}
	return ""
}

// Packet describes the first packet of a connection, for evaluating firewall rules. This host forwards the packet from
// interface In to interface Out, or bridges it if the two are equal. If Out is empty, the packet is addressed to a
// port of the host itself.
type Packet struct {
	In, Out  string
	Src, Dst netip.Addr
	Pool     netip.Prefix // contains both addresses; invalid if they are in different pools or belong to hosts
	Port     uint16
	TCP      bool // Port is a TCP port instead of a UDP port
	// Control indicates that Port is the port of the control plane, which needs both TCP and UDP.
	Control bool
	// Asymmetric indicates that the route back to Src does not use In. Only reverse-path filtering is evaluated for
	// such a packet.
	Asymmetric bool
	// Forward includes the iptables FORWARD chain in the evaluation, because a third-party rule may precede all other
	// rules there. It is set for a packet between two known containers.
	Forward bool
	// PathBroken indicates that the packet belongs to a path that is known to be broken, so every chain that the packet
	// traverses is evaluated. If In is empty, this host sends the packet.
	PathBroken bool
	// Untracked indicates a tunnel packet, which is exempt from connection tracking.
	Untracked bool
	// Published indicates a packet from any client to a published port. Src only determines the address family, as
	// does Dst if Port is 0. If Out is empty, the outgoing interface is unknown. Only rules that drop all such packets are
	// reported.
	Published bool
	// Chain is the nftables chain that drops the packet. Kernel.DroppedPackets sets it, and leaves it empty if
	// firewalld drops the packet.
	Chain string
}

// IsInsideWireGuard reports whether this host itself receives or sends p through WireGuard. Such a packet is never a
// reply, so a chain that drops it is a fault even without PathBroken. Every chain is evaluated for it, except those whose
// policy isthmus overrides.
func (p Packet) IsInsideWireGuard() bool { return p.Port != 0 && p.In+p.Out == WireGuardLink }

// BothWays returns p as this host receives it from remote on an interface, and as this host sends it to remote.
func (p Packet) BothWays(link string, local, remote netip.Addr) []Packet {
	in, out := p, p
	in.In, in.Src, in.Dst = link, remote, local
	out.Out, out.Src, out.Dst = link, local, remote

	return []Packet{in, out}
}

// Repaired returns o with its Broken flag cleared.
func Repaired(o Object) Object {
	switch o := o.(type) {
	case Guard:
		o.Broken, o.IsMisplaced = false, false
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

// Guard is a firewall rule that applies to one interface, to this host's tunnels, or to one remote host. Guards are
// installed in our nftables tables, except for those that override the policy of an iptables chain; see Guard.Chain.
type Guard struct {
	Dev    string // can be empty in a dump; see nft.Damaged
	Rule   GuardRule
	Tunnel netip.AddrPort // replaces Dev: local VTEP and UDP port (NoTrack, DropUnknownVTEPs, OnlyEncrypted), or any VTEP (NoContainers)
	Subnet netip.Prefix   // replaces Dev for OnlyInOverlay, OnlyPublished and ResetUnused
	Peer   netip.Addr     // replaces Dev for AllowVTEP and IdleVTEP, as the VTEP of a remote host, and for CloseSpare
	Out    string         // AcceptForward: the outgoing interface, if it differs from Dev; see also OnlyOnLink
	Kind   Kind           // NoTrack only: IPIP or GRE (Tunnel then has no port); empty for VXLAN
	Port   uint16         // AcceptInput and AcceptOutput: the UDP destination port, or 0 for ICMPv6; see also OnlyOnLink
	MTU    uint16         // ClampGwbridge: an additional limit, or 0; ClampExternal: the limit
	Ports  PortRange      // replaces Dev for DropProxied
	// Replies replaces Port: the guard accepts the UDP packets of flows that are already established.
	Replies bool
	// Broken is set in a dump if the guard is only partly installed, for example because a chain was flushed. It is
	// never set in the desired state, so Diff repairs the guard.
	Broken bool
	// IsMisplaced is set with Broken if the rules are intact, but other rules have been added around them.
	IsMisplaced bool
}

// OverlayBridge is the name prefix of the bridges of overlay networks.
const OverlayBridge = Prefix + "b"

// HostLinkPrefix is the name prefix of the interfaces that host_access=on creates. If such an interface is an Uplink,
// only replies and connections to published ports are forwarded from it to a Gateway.
const HostLinkPrefix = Prefix + "h"

// Gwbridge is Docker's bridge for containers whose networks provide no gateway.
const Gwbridge = "docker_gwbridge"

// GuardRule specifies what a Guard does.
type GuardRule string

const (
	// DropInput drops all packets that arrive on Dev and would enter the host's own network stack. It protects VXLAN
	// devices that have macvlan children, and the interface that sends announcements on them. The children are
	// unaffected, because they receive their frames before the rule is evaluated. A device is not brought up until this
	// rule is in place.
	//
	// The rule matches by iifname in table inet isthmus, chain prerouting (priority -310), and in table arp isthmus,
	// chain input.
	DropInput GuardRule = "drop-input"
	// DropBridgeInput is the equivalent of DropInput for a bridge. It matches by iifname in table inet isthmus, chains
	// input and forward, and in table arp isthmus.
	//
	// It cannot use prerouting, which also sees bridged frames if br_netfilter is enabled. It cannot use meta ibrname
	// in a bridge table either, because some kernels do not support that.
	DropBridgeInput GuardRule = "drop-bridge-input"
	// HostAccess hides the host's interface Dev from the LAN or the overlay that it is in. The Sources of Dev are the
	// addresses of the local containers and the IPv4 addresses of Dev itself.
	//
	// Only Sources can open connections through Dev, because firewall rules written for the parent do not match on Dev
	// (table inet isthmus, chains input and forward). Dev uses the host's other addresses in ARP only to reply to
	// Sources (table arp isthmus, chain output, and arp_announce=2). IPv6 needs no such rule, because neighbor
	// discovery uses only the addresses of the interface itself.
	HostAccess GuardRule = "host-access"
	// IsolateBridge prevents containers on the third-party bridge Dev, such as one of Docker's own, from reaching
	// containers in the pools. Replies and connections to published ports are still allowed (table inet isthmus, chain
	// forward). DropUnknownVTEPs and NoContainers also use these guards to recognize traffic from containers.
	IsolateBridge GuardRule = "drop-across"
	// NoTrack exempts tunnel packets from connection tracking. In table inet isthmus, chain prerouting matches the
	// destination address and UDP port, and chain output matches the source address and UDP destination port.
	//
	// Packets that are neither from nor to this host's VTEP are still tracked. If Kind is set, the remote address must
	// also be an allowed VTEP, so third-party tunnels of the same kind are still tracked.
	NoTrack GuardRule = "notrack"
	// DropUnknownVTEPs drops UDP packets to the port of Tunnel on any local address, unless they are sent from an
	// allowed VTEP to this host's VTEP (table inet isthmus, chain input).
	//
	// Chain forward drops packets to that port of an allowed VTEP unless they also come from an allowed VTEP. It does
	// the same for IPIP and GRE tunnels that have a NoTrack guard.
	DropUnknownVTEPs GuardRule = "drop-strangers"
	// NoContainers prevents containers from sending packets into a VXLAN network that is open to external VTEPs. It
	// drops packets that arrive on a Gateway or on the bridge of an IsolateBridge guard and are addressed to Tunnel, or
	// to the same port on this host (table inet isthmus, chains forward and input).
	NoContainers GuardRule = "no-containers"
	// OnlyInOverlay drops packets that are routed to Subnet through any interface other than an overlay bridge (table
	// inet isthmus, chain forward). If Subnet belongs to a Pool, the rule is also installed in chain output. Otherwise,
	// packets from Subnet are dropped as well.
	OnlyInOverlay GuardRule = "only-in-overlay"
	// OnlyPublished drops connections to the containers in Subnet that come from outside the pools, unless they are addressed
	// to a published port of this host (table inet isthmus, chain inbound).
	OnlyPublished GuardRule = "only-published"
	// ClampGwbridge limits the TCP maximum segment size of connections through Gwbridge to the MTUs of their routes (table
	// inet isthmus, chain clamp). Docker creates that bridge with an MTU of 1500, regardless of the host and of daemon.json
	// (moby, daemon/libnetwork/default_gateway_linux.go).
	ClampGwbridge GuardRule = "clamp-gwbridge"
	// ClampExternal limits the TCP maximum segment size to MTU for connections that are routed between the Gateway Dev
	// and any interface that is not one of ours (table inet isthmus, chain clamp).
	ClampExternal GuardRule = "clamp-external"
	// DropProxied drops new IPv6 connections from other machines to Ports, on which docker-proxy would hide the client's address
	// from a container (table inet isthmus, chain proxied). A connection that is translated to a container does not enter that chain.
	DropProxied GuardRule = "drop-proxied"
	// ResetProxied answers the TCP connections of all DropProxied guards with a reset, so that clients try IPv4 at once.
	ResetProxied GuardRule = "reset-proxied"
	// ResetUnused answers TCP connection requests with a reset if their destination is in Subnet and has no route
	// (table inet isthmus, chain unused). An unreachable route alone is not enough, because the kernel sends each
	// client only about one ICMP error per second, and a proxy opens many connections at once.
	ResetUnused GuardRule = "reset-unused"
	// OnlyEncrypted confines the tunnels at Tunnel, an address inside WireGuard, to WireGuardLink. Incoming tunnel
	// packets are dropped unless they arrive on WireGuardLink and are addressed to that address. Packets to the
	// corresponding addresses of other hosts are dropped unless they leave through WireGuardLink (table inet isthmus,
	// chains input and output). Chain forward drops such packets if other senders, such as local containers, try to
	// route them through this host.
	OnlyEncrypted GuardRule = "only-encrypted"
	// OnlyOnLink keeps tunnel packets off the default route of another interface, which they would take as soon as the
	// underlay interface Out loses its routes. It drops the packets to Subnet that leave through another interface to a
	// next hop outside Subnet. If Subnet has length 0, it drops all that leave through another interface. Tunnel is the
	// local VXLAN endpoint, which lies in Subnet, and Port is the port of WireGuard (table inet isthmus, chain off_link).
	OnlyOnLink GuardRule = "only-on-link"
	// CloseSpare drops new connections from Peer, and those that this host would forward to it. Peer is the address that a
	// container has on Gwbridge but does not need (set spare4 of table inet isthmus).
	CloseSpare GuardRule = "spare"
	// AllowOffLink exempts the packets to Subnet that leave through Out from OnlyOnLink.
	AllowOffLink GuardRule = "allow-off-link"
	// AllowVTEP exempts the VTEP Peer from DropUnknownVTEPs, and makes NoTrack apply to its IPIP and GRE tunnels (sets
	// admitted4 and admitted6 of table inet isthmus).
	AllowVTEP GuardRule = "admit"
	// IdleVTEP records the address of a host to which there is no tunnel, so that Pool.NATToHosts applies to it (sets
	// idle4 and idle6 of table inet isthmus).
	IdleVTEP GuardRule = "idle"
	// AcceptForward accepts packets forwarded from Dev to Out, which the DROP policy that Docker sets on the FORWARD
	// chain would otherwise drop. It adds the rule "iifname Dev oifname Out accept" to that chain in the tables ip
	// filter and ip6 filter, after the jump to DOCKER-USER.
	//
	// An interface name that ends in "+" matches all names with that prefix. If Out is empty, the rule matches packets
	// from Dev to Dev, which is how br_netfilter presents bridged frames.
	AcceptForward GuardRule = "accept-forward"
	// AcceptInput accepts packets to Port that arrive on Dev from the address of a host inside WireGuard. Users open only
	// the ports that appear on the wire, so the policy of the INPUT chain in table ip6 filter would otherwise drop them.
	// The rule is added only if that chain denies by default. Dev is always WireGuardLink.
	AcceptInput GuardRule = "accept-input"
	// AcceptOutput is the equivalent of AcceptInput for the packets that this host sends, and for the OUTPUT chain.
	AcceptOutput GuardRule = "accept-output"
)

// Chain returns the chain of the iptables filter table that contains g's rule, or "" if the rule is in our own tables.
func (g Guard) Chain() string {
	switch g.Rule {
	case AcceptForward:
		return "FORWARD"
	case AcceptInput:
		return "INPUT"
	case AcceptOutput:
		return "OUTPUT"
	}
	return ""
}

func (g Guard) Key() Key {
	switch {
	case g.Tunnel.IsValid(), g.Subnet.IsValid(), g.Rule == DropProxied:
		return Key{"guard", g.Dev, g.Record()}
	case g.Peer.IsValid():
		return Key{"guard", g.Dev, string(g.Rule) + " " + g.Peer.String()}
	case g.Port != 0:
		return Key{"guard", g.Dev, fmt.Sprintf("%s %d", g.Rule, g.Port)}
	case g.Replies:
		return Key{"guard", g.Dev, string(g.Rule) + " replies"}
	}
	return Key{"guard", g.Dev, strings.TrimSpace(string(g.Rule) + " " + g.Out)}
}

func (g Guard) String() string {
	text := fmt.Sprintf("guard %s dev %s", g.Rule, g.Dev)
	switch {
	case g.Tunnel.IsValid() && !g.Subnet.IsValid():
		text = "guard " + strings.Replace(g.Record(), " ", " tunnel ", 1)
	case g.Record() != "" && !g.IsTransit():
		text = "guard " + g.Record()
	case g.Peer.IsValid():
		text = fmt.Sprintf("guard %s peer %s", g.Rule, g.Peer)
	case g.Out != "":
		text += " out " + g.Out
	case g.Port != 0:
		text += fmt.Sprintf(" port %d", g.Port)
	case g.Replies:
		text += " replies"
	}
	if g.Broken {
		text += " broken"
	}
	return text
}
