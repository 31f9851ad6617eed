package kernel

import (
	"fmt"
	"net/netip"
	"strings"
)

// Guard is a rule of the firewall for one link, for the tunnels of this host, or for one other
// host. It is in our tables of nftables, but AcceptForward in Docker's chain.
type Guard struct {
	Dev    string // empty in a dump: see nft.Damaged
	Rule   GuardRule
	Tunnel netip.AddrPort // of NoTrack, DropUnknownVTEPs and OnlyEncrypted, instead of Dev: VTEP of this host and UDP port; of NoContainers, any VTEP
	Subnet netip.Prefix   // of OnlyInOverlay, instead of Dev
	Peer   netip.Addr     // of AllowVTEP and IdleVTEP, instead of Dev: VTEP of another host
	Out    string         // of AcceptForward: the link that it leaves by, if another one
	Kind   Kind           // of NoTrack: IPIP or GRE, whose Tunnel has no port; empty: VXLAN
	// Broken says, in a dump, that only a part of it is there (somebody flushed
	// a chain). Nobody wants that, so Diff sets it right.
	Broken bool
}

// OverlayBridge begins the names of the bridges of overlays.
const OverlayBridge = Prefix + "b"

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
	// OnlyEncrypted drops what is for the tunnels at Tunnel, an address inside of WireGuard, and did not
	// come by TunnelLink to that address, and what is for such addresses of other hosts and would not leave by it: table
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
