package nft

import (
	"cmp"
	"maps"
	"net/netip"
	"slices"

	"github.com/google/nftables"

	"github.com/isthmus-net/isthmus/driver/kernel"
)

// objects is a state by kinds, each sorted.
type objects struct {
	gateways  []kernel.Gateway
	uplinks   []kernel.Uplink
	sources   []kernel.Source
	pools     []kernel.Pool
	passages  []kernel.Passage
	publishes []kernel.PublishedPort

	dropLinks, dropBridges []string
	otherBridges           []string
	peers, idle            []netip.Addr
	untracked, closedPorts []kernel.Guard
	openVTEPs, overlays    []kernel.Guard
	onlyEncrypted          []kernel.Guard
}

// tunnelPorts are the UDP ports of the host's tunnels.
func (s objects) tunnelPorts() (out []uint16) {
	for _, g := range s.untracked {
		if g.Kind == "" {
			out = append(out, g.Tunnel.Port())
		}
	}
	slices.Sort(out)
	return slices.Compact(out)
}

func sortObjects(state kernel.State) (s objects) {
	for _, k := range slices.SortedFunc(maps.Keys(state), kernel.CompareKeys) {
		switch o := state[k].(type) {
		case kernel.Gateway:
			s.gateways = append(s.gateways, o)
		case kernel.Uplink:
			s.uplinks = append(s.uplinks, o)
		case kernel.Source:
			s.sources = append(s.sources, o)
		case kernel.Pool:
			s.pools = append(s.pools, o)
		case kernel.Passage:
			s.passages = append(s.passages, o)
		case kernel.PublishedPort:
			s.publishes = append(s.publishes, o)
		case kernel.Guard:
			switch o.Rule {
			case kernel.DropInput:
				s.dropLinks = append(s.dropLinks, o.Dev)
			case kernel.DropBridgeInput:
				s.dropBridges = append(s.dropBridges, o.Dev)
			case kernel.IsolateBridge:
				s.otherBridges = append(s.otherBridges, o.Dev)
			case kernel.IdleVTEP:
				s.idle = append(s.idle, o.Peer)
			case kernel.AllowVTEP:
				s.peers = append(s.peers, o.Peer)
			case kernel.NoTrack:
				s.untracked = append(s.untracked, o)
			case kernel.DropUnknownVTEPs:
				s.closedPorts = append(s.closedPorts, o)
			case kernel.NoContainers:
				s.openVTEPs = append(s.openVTEPs, o)
			case kernel.OnlyInOverlay:
				s.overlays = append(s.overlays, o)
			case kernel.OnlyEncrypted:
				s.onlyEncrypted = append(s.onlyEncrypted, o)
			}
		}
	}
	slices.SortFunc(s.pools, func(a, b kernel.Pool) int { return a.Prefix.Compare(b.Prefix) })
	slices.SortFunc(s.publishes, func(a, b kernel.PublishedPort) int {
		return cmp.Or(a.Host.Compare(b.Host), cmp.Compare(a.Proto, b.Proto))
	})
	return s
}

// ipFamily is what differs between IPv4 and IPv6.
type ipFamily struct {
	digit    string // ends the names of its sets
	proto    byte   // NFPROTO_*
	word     string // of nft, for its header
	typ      nftables.SetDatatype
	src, dst uint32 // offsets of the addresses in its header
	size     uint32
	// notRouted are destinations that are not masqueraded.
	notRouted []netip.Prefix
}

var families = []ipFamily{
	{"4", 2, "ip", nftables.TypeIPAddr, 12, 16, 4, []netip.Prefix{netip.MustParsePrefix("224.0.0.0/4"), netip.MustParsePrefix("255.255.255.255/32")}},
	{"6", 10, "ip6", nftables.TypeIP6Addr, 8, 24, 16, []netip.Prefix{netip.MustParsePrefix("ff00::/8"), netip.MustParsePrefix("fe80::/10")}},
}
