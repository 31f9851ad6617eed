package intent

import (
	"cmp"
	"crypto/sha256"
	"encoding/json"
	"fmt"
	"iter"
	"net/netip"
	"slices"
	"strings"

	"github.com/isthmus-net/isthmus/driver/kernel"
	"github.com/isthmus-net/isthmus/internal/cluster"
)

// Network is one Docker network of this host. Docker tells a driver neither a network's name nor
// an id that is the same on all hosts, so the set of its pools is its identity in the cluster.
type Network struct {
	ID      string             `json:"id"`
	Pools   []cluster.PoolKey  `json:"pools"`      // in canonical order
	Options Options            `json:"options"`    // as asked for
	Cluster uint32             `json:"cluster"`    // cluster.Network.ID
	Def     cluster.Definition `json:"definition"` // as agreed
	// Gateways are the network's routers, as Docker says or asks IPAM for them. Overlays
	// whose way out is Docker's bridge have none.
	Gateways []netip.Addr `json:"gateways,omitempty"`
	// HostAddrs are the host's own addresses in the network. It has them where it routes,
	// and in a LAN with host_access=on.
	HostAddrs []netip.Addr `json:"hostAddrs,omitempty"`
	// VTEPs are the addresses that Options.VTEPs last had.
	VTEPs []netip.Addr `json:"vteps,omitempty"`
	// OwnGateway names containers that did without docker_gwbridge at their last start, since another network gave them a gateway.
	OwnGateway []string `json:"ownGateway,omitempty"`
}

// sealed begins the mode of an encrypted network where that is stored. Releases that cannot encrypt know no such mode: they
// leave the network as it is, and do not send its packets in the clear.
const sealed = "encrypted "

// MarshalJSON is for the disk.
func (n Network) MarshalJSON() ([]byte, error) {
	type stored Network
	if Encrypted(n.Def) {
		n.Def.Mode = sealed + n.Def.Mode
	}
	return json.Marshal(stored(n))
}

// UnmarshalJSON is the reverse.
func (n *Network) UnmarshalJSON(b []byte) error {
	type stored Network
	err := json.Unmarshal(b, (*stored)(n))
	n.Def.Mode = strings.TrimPrefix(n.Def.Mode, sealed)
	return err
}

// Kind returns the kind of the network's mode.
func (n Network) Kind() Kind { return KindOf(n.Def.Mode) }

// L3 reports an ipvlan network whose containers send packets and no frames.
func (n Network) L3() bool {
	use := ParentUseOf(n.Def)
	return use.Kind == kernel.IPvlan && use.Mode != "l2"
}

// HostRoutes reports whether this host has routes to the network's containers on other hosts, or
// to all of its subnets.
func (n Network) HostRoutes() bool { return HostGateway(n.Def) || n.L3() && !n.Options.Internal }

// ByDocker reports whether the network's containers reach the world through docker_gwbridge.
func (n Network) ByDocker() bool {
	return n.Kind() == Overlay && !HostGateway(n.Def) && n.Options.Gateway != "none" && !n.Options.Internal
}

// SharesParentMAC reports whether the containers' interfaces have the MAC of their parent.
func (n Network) SharesParentMAC() bool {
	use := ParentUseOf(n.Def)
	return n.Kind() == LAN && (use.Kind == kernel.IPvlan || use.Exclusive())
}

// PublishesPorts reports whether the driver publishes the ports of the network's containers.
// Where Docker's bridge is the way out, Docker does.
func (n Network) PublishesPorts() bool { return HostGateway(n.Def) && !n.Options.Internal }

// ByBGP reports whether routers are told of the network's blocks.
func (n Network) ByBGP() bool { return n.Options.BGP && !n.Options.Internal }

// HasFamily reports whether the network has a pool of IPv4 or IPv6.
func (n Network) HasFamily(v4 bool) bool {
	return slices.ContainsFunc(n.Pools, func(p cluster.PoolKey) bool { return p.Prefix.Addr().Is4() == v4 })
}

// Prefixes lists the subnets of the network's pools.
func (n Network) Prefixes() (out []netip.Prefix) {
	for _, p := range n.Pools {
		out = append(out, p.Prefix)
	}
	return out
}

// PoolsOf yields the addresses of an endpoint of the network, each with its pool.
func (n Network) PoolsOf(e Endpoint) iter.Seq2[netip.Addr, cluster.PoolKey] {
	return func(yield func(netip.Addr, cluster.PoolKey) bool) {
		for _, a := range e.Addrs() {
			pool, _ := n.PoolOf(a.Addr())
			if !yield(a.Addr(), pool) {
				return
			}
		}
	}
}

// PoolOf finds the pool of the network that has an address.
func (n Network) PoolOf(a netip.Addr) (cluster.PoolKey, bool) {
	for _, p := range n.Pools {
		if p.Prefix.Contains(a) {
			return p, true
		}
	}
	return cluster.PoolKey{}, false
}

// GatewayOf returns the gateway of a container with an address of the network; it is
// invalid where Docker asked for none.
func (n Network) GatewayOf(a netip.Addr) netip.Addr {
	if n.Def.Mode == ModeRouted {
		return n.LinkGateway(a.Is4())
	}
	pool, _ := n.PoolOf(a)
	for _, g := range n.Gateways {
		if pool.Prefix.IsValid() && pool.Prefix.Contains(g) {
			return g
		}
	}
	return netip.Addr{}
}

// LinkGateways lists the link-local gateways of the network's families.
func (n Network) LinkGateways() (out []netip.Addr) {
	for _, v4 := range []bool{true, false} {
		if n.HasFamily(v4) {
			out = append(out, n.LinkGateway(v4))
		}
	}
	return out
}

// LinkGateway is the link-local address at which the host is a container's gateway. Each
// network has another one: a container may be in several, and the kernel has one route to an
// address.
func (n Network) LinkGateway(v4 bool) netip.Addr {
	sum := sha256.Sum256([]byte("isthmus gateway\x00" + PoolText(n.Pools)))
	if v4 {
		return netip.AddrFrom4([4]byte{169, 254, 1 + sum[0]%100, 1 + sum[1]%254}) // clouds have their services at higher ones
	}
	return netip.AddrFrom16([16]byte{0: 0xfe, 1: 0x80, 12: 0x69, 13: 0x73, 14: sum[2], 15: sum[3]})
}

// RouterText names the way out of a network in a LAN, for people.
func (n Network) RouterText() string {
	switch {
	case n.Options.Internal:
		return "none"
	case n.L3():
		return "host"
	case len(n.Gateways) == 0:
		return "docker"
	}
	var names []string
	for _, g := range n.Gateways {
		names = append(names, g.String())
	}
	return strings.Join(names, ",")
}

// PoolText names a network by its pools, for people.
func PoolText(pools []cluster.PoolKey) string {
	names := make([]string, len(pools))
	for i, p := range pools {
		names[i] = p.String()
	}
	return strings.Join(names, " + ")
}

// ShortID cuts an id as Docker does for people.
func ShortID(id string) string { return id[:min(len(id), 12)] }

// Family names the address family of an underlay address: ipv4 or ipv6.
func Family(a netip.Addr) string {
	if a.Unmap().Is4() {
		return "ipv4"
	}
	return "ipv6"
}

// Kind is what code outside of a mode needs to know about it.
type Kind int

const (
	Overlay Kind = iota // hosts carry the containers' frames in tunnels
	LAN                 // containers share a link of the host, and with it the LAN behind it
	Routed              // hosts route packets between the containers, without a common segment
)

// Names of modes, for -o mode.
const (
	ModeVXLAN   = "vxlan"
	ModeMacvlan = "macvlan"
	ModeIPvlan  = "ipvlan"
	ModeHostGW  = "host-gw"
	ModeRouted  = "routed"
)

// modes lists all modes, the default first. A mode in a LAN has the kind of the links that
// it puts on the parent.
var modes = []struct {
	name string
	kind Kind
	link kernel.Kind
}{
	{ModeVXLAN, Overlay, ""},
	{ModeMacvlan, LAN, kernel.Macvlan},
	{ModeIPvlan, LAN, kernel.IPvlan},
	{ModeHostGW, Routed, ""},
	{ModeRouted, Routed, ""},
}

// KindOf returns the kind of a mode. An empty mode is an overlay.
func KindOf(mode string) Kind {
	for _, m := range modes {
		if m.name == mode {
			return m.kind
		}
	}
	return Overlay
}

// Modes lists the names of the modes of some kinds, or of all if none is given.
func Modes(kinds ...Kind) (names []string) {
	for _, m := range modes {
		if len(kinds) == 0 || slices.Contains(kinds, m.kind) {
			names = append(names, m.name)
		}
	}
	return names
}

// Knows reports whether this release has a mode. A later one may have stored others.
func Knows(mode string) bool { return mode == "" || slices.Contains(Modes(), mode) }

// linkOf returns the kind of the links that a mode puts on its parent; empty if it has none.
func linkOf(mode string) kernel.Kind {
	for _, m := range modes {
		if m.name == mode {
			return m.link
		}
	}
	return ""
}

// Values of -o gateway, for overlays. The gateway's address is the same on all hosts, since
// Docker asks for it before the mode is known.
const (
	GatewayDocker      = "docker"      // containers leave by Docker's own bridge
	gatewayDistributed = "distributed" // each host is the gateway of its own containers
	gatewayHost        = "host:"       // and a name: that host is the gateway of all containers
)

// HostGateway reports whether hosts of the cluster are the gateways of a network's containers.
// Then this host has the network's routes, firewall rules and published ports.
func HostGateway(def cluster.Definition) bool {
	return KindOf(def.Mode) == Routed || IsHostGateway(def.Gateway)
}

// IsHostGateway reports whether a value of -o gateway names hosts of the cluster.
func IsHostGateway(gateway string) bool {
	return gateway == gatewayDistributed || strings.HasPrefix(gateway, gatewayHost)
}

// GatewayHost names the host that is the gateway for all; it is empty where there is none.
func GatewayHost(def cluster.Definition) string {
	name, ok := strings.CutPrefix(def.Gateway, gatewayHost)
	if !ok {
		return ""
	}
	return name
}

// UsesVXLAN reports whether hosts may need VXLAN tunnels between them for a network.
func UsesVXLAN(def cluster.Definition) bool {
	return def.Mode == ModeVXLAN || def.Fallback == ModeVXLAN
}

// Encrypted reports whether hosts send each other a network's packets by WireGuard.
func Encrypted(def cluster.Definition) bool { return def.Encrypt == EncryptWireGuard }

// EncryptWireGuard is the value of -o encrypt for that.
const EncryptWireGuard = "wireguard"

// Contradicts reports whether a request contradicts what the cluster agreed on.
func Contradicts(want, have cluster.Definition) bool {
	differ := func(a, b string) bool { return a != "" && b != "" && a != b }
	return len(Differences(want, have)) > 0 || differ(want.VLAN, have.VLAN) ||
		KindOf(have.Mode) != LAN && differ(want.Underlay, have.Underlay)
}

// Differences lists the options by which a request contradicts what the cluster agreed on, which says nothing of some.
func Differences(want, have cluster.Definition) []cluster.Difference {
	return slices.DeleteFunc(have.WithDefaults().Differences(want), func(d cluster.Difference) bool { return d.Has == "" })
}

// Complete returns the definition that a request leads to where no other host disagrees.
// before is what the network was.
func Complete(asked, before cluster.Definition) cluster.Definition {
	asked = asked.WithDefaults()
	if KindOf(asked.Mode) == LAN {
		asked.Encrypt, asked.Underlay = cmp.Or(asked.Encrypt, before.Encrypt), before.Underlay // they mean nothing in a LAN
		return asked
	}
	asked.Encrypt = cmp.Or(asked.Encrypt, "off")
	asked.VNI = cmp.Or(asked.VNI, before.VNI)
	if !UsesVXLAN(asked) {
		asked.VNI = 0
	}
	return asked
}

// ParentUse is how a network uses its parent. The kernel allows one kind of links on a parent,
// and for ipvlan one mode.
type ParentUse struct {
	Kind       kernel.Kind
	Mode, Flag string
}

// ParentUseOf returns how a network in a LAN uses its parent.
func ParentUseOf(def cluster.Definition) ParentUse {
	def = def.WithDefaults()
	return ParentUse{linkOf(def.Mode), def.Submode, def.Flag}
}

// Exclusive reports whether the parent serves one container alone.
func (u ParentUse) Exclusive() bool { return u.Mode == "passthru" }

func (u ParentUse) String() string {
	text := fmt.Sprintf("%s in mode %s", u.Kind, u.Mode)
	if u.Flag != "" && u.Flag != "bridge" {
		text += ", flag " + u.Flag
	}
	return text
}

// special are ranges in which no container can have an address of its own.
var special = []struct{ prefix, name string }{
	{"127.0.0.0/8", "loopback"}, {"::1/128", "loopback"},
	{"169.254.0.0/16", "link-local"}, {"fe80::/10", "link-local"},
	{"224.0.0.0/4", "multicast"}, {"ff00::/8", "multicast"},
}

// CheckSubnet refuses a subnet that has no address for a container.
func (o Options) CheckSubnet(p netip.Prefix) error {
	for _, s := range special {
		if r := netip.MustParsePrefix(s.prefix); r.Overlaps(p) {
			return fmt.Errorf("subnet %s overlaps the %s range %s; choose another --subnet", p, s.name, r)
		}
	}
	least, beside := 30, "the gateway"
	switch {
	case p.Addr().Is6():
		least = 126
	case o.HostAccess || KindOf(o.Mode) == Routed || IsHostGateway(o.Gateway):
		least, beside = 29, "the gateway and this host"
	}
	if p.Bits() > least {
		return fmt.Errorf("subnet %s has no address left for a container after reserving addresses for %s; choose a --subnet of /%d or larger", p, beside, least)
	}
	return nil
}
