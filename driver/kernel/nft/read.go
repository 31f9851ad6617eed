package nft

import (
	"bytes"
	"cmp"
	"fmt"
	"maps"
	"net/netip"
	"slices"
	"strconv"
	"strings"

	"github.com/google/nftables"

	"github.com/isthmus-net/isthmus/driver/kernel"
)

// Damaged is a placeholder that appears in a dump if our tables have been modified and contain no guard that could be
// marked as Broken.
var Damaged = kernel.Guard{Rule: kernel.DropInput, Broken: true}

// Contents holds what was read from one of our tables: the elements of each set, and the rule comments of each chain.
type Contents struct {
	Elements map[string][]nftables.SetElement
	Comments map[string][]string
}

// Read reconstructs the objects from the contents of our tables, which are keyed by family. If the tables differ from
// what Replace would generate for these objects, all guards are marked as Broken. If there are no guards, Damaged is
// added instead.
func Read(tables map[nftables.TableFamily]Contents) kernel.State {
	found := kernel.State{}
	for _, c := range tables {
		c.objects(found)
	}
	intact := true
	for _, want := range render(found) {
		c, exists := tables[want.family]
		intact = intact && exists != want.empty() && c.matches(want)
	}
	if intact {
		return found
	}
	guarded := false
	for _, o := range found {
		if g, ok := o.(kernel.Guard); ok {
			g.Broken, guarded = true, true
			found.Put(g)
		}
	}
	if !guarded {
		found.Put(Damaged)
	}
	return found
}

// matches reports whether c has exactly the chains, rule comments and set elements of r.
func (c Contents) matches(r ruleset) bool {
	if len(r.chains) != len(c.Comments) || len(r.sets) != len(c.Elements) {
		return false
	}
	for _, chain := range r.chains {
		var want []string
		for _, rule := range chain.rules {
			want = append(want, rule.comment())
		}
		if have, ok := c.Comments[chain.name]; !ok || !slices.Equal(have, want) {
			return false
		}
	}
	for _, s := range r.sets {
		if have, ok := c.Elements[s.name]; !ok || !s.sameElements(have) {
			return false
		}
	}
	return true
}

// objects adds the objects that are encoded in c's rule comments and set elements to out.
func (c Contents) objects(out kernel.State) {
	for _, comments := range c.Comments {
		for _, comment := range comments {
			if text, ok := strings.CutPrefix(comment, layout+" "); ok {
				if o, err := readObject(text); err == nil {
					out.Put(o)
				}
			}
		}
	}
	names := func(set string) map[string]bool {
		out := map[string]bool{}
		for _, e := range c.Elements[set] {
			name, _, _ := bytes.Cut(e.Key, []byte{0})
			out[string(name)] = true
		}
		return out
	}
	for dev := range names("drop_links") {
		out.Put(kernel.Guard{Rule: kernel.DropInput, Dev: dev})
	}
	for dev := range names("drop_bridges") {
		out.Put(kernel.Guard{Rule: kernel.DropBridgeInput, Dev: dev})
	}
	for dev := range names("host_links") {
		out.Put(kernel.Guard{Rule: kernel.HostAccess, Dev: dev})
	}
	for dev := range names("others") {
		out.Put(kernel.Guard{Rule: kernel.IsolateBridge, Dev: dev})
	}
	six, up6, forwarded, loose := names("gateways6"), names("uplinks6"), names("forwarded"), names("loose")
	for dev := range names("gateways") {
		out.Put(kernel.Gateway{Dev: dev, IPv6: six[dev]})
	}
	for dev := range names("uplinks") {
		out.Put(kernel.Uplink{Dev: dev, IPv6: up6[dev], Forward: forwarded[dev], Loose: loose[dev]})
	}
	for _, f := range families {
		for set, rule := range map[string]kernel.GuardRule{"admitted": kernel.AllowVTEP, "idle": kernel.IdleVTEP, "spare": kernel.CloseSpare} {
			for _, e := range c.Elements[set+f.digit] {
				if ip, ok := netip.AddrFromSlice(e.Key); ok {
					out.Put(kernel.Guard{Rule: rule, Peer: ip})
				}
			}
		}
		for _, e := range c.Elements["sources"+f.digit] {
			if ip, ok := netip.AddrFromSlice(e.Key[min(16, len(e.Key)):]); ok {
				name, _, _ := bytes.Cut(e.Key[:16], []byte{0})
				out.Put(kernel.Source{Dev: string(name), IP: ip})
			}
		}
		any := netip.IPv4Unspecified()
		if f.size == 16 {
			any = netip.IPv6Unspecified()
		}
		for _, e := range c.Elements["ports"+f.digit] {
			if host, ok := netip.AddrFromSlice(e.Key[:min(int(f.size), len(e.Key))]); ok {
				putPublish(out, host, e.Key[f.size:], e.Val)
			}
		}
		for _, e := range c.Elements["every"+f.digit] {
			putPublish(out, any, e.Key, e.Val)
		}
	}
}

// putPublish adds the PublishedPort that a map element describes to objects. key is in the format of portKey, and val
// is an address followed by a port.
func putPublish(objects kernel.State, host netip.Addr, key, val []byte) {
	n := host.BitLen() / 8
	if len(key) != 8 || len(val) < n+2 {
		return
	}
	to, _ := netip.AddrFromSlice(val[:n])
	port := func(b []byte) uint16 { return uint16(b[0])<<8 | uint16(b[1]) }
	for proto, number := range Protocols {
		if number == key[0] {
			objects.Put(kernel.PublishedPort{Proto: proto, Host: netip.AddrPortFrom(host, port(key[4:])), To: netip.AddrPortFrom(to, port(val[n:]))})
		}
	}
}

// parsePool parses the result of Pool.String. parsePassage does the same for Passage.String.
func parsePool(text string) (kernel.Pool, bool) {
	text = strings.Replace(text, " return", "", 1) // a flag of version 0.9.0

	var p kernel.Pool
	words := strings.Fields(text)
	if len(words) < 4 || words[0] != "pool" {
		return p, false
	}
	prefix, err := netip.ParsePrefix(words[1])
	number, failed := strconv.ParseUint(words[3], 10, 32)
	p = kernel.Pool{Prefix: prefix, Network: uint32(number)}
	if n := len(words); n >= 6 && words[n-2] == "as" {
		p.Source, _ = netip.ParseAddr(words[n-1]) // The comparison below detects an error.
		words = words[:n-2]
	}
	if n := len(words); words[n-2] == "bridge" {
		p.Bridge, words = words[n-1], words[:n-2]
	}
	for _, w := range words[4:] {
		p.NAT, p.NATToHosts, p.Internal = p.NAT || w == "nat", p.NATToHosts || w == "nat-hosts", p.Internal || w == "internal"
		p.Encrypted = p.Encrypted || w == "sealed"
	}
	return p, err == nil && failed == nil && p.String() == text
}

func parsePassage(text string) (kernel.Passage, bool) {
	var p kernel.Passage
	_, err := fmt.Sscanf(text, "passage %d %d", &p.A, &p.B)
	p.Untracked = strings.HasSuffix(text, " untracked")
	return p, err == nil && p.String() == text
}

// subnetRules lists the rules of the guards that have a Subnet.
var subnetRules = []kernel.GuardRule{kernel.OnlyInOverlay, kernel.ResetUnused, kernel.OnlyPublished}

// readObject parses the object that is encoded in a rule comment.
func readObject(text string) (kernel.Object, error) {
	if p, ok := parsePool(text); ok {
		return p, nil
	}
	if p, ok := parsePassage(text); ok {
		return p, nil
	}
	if g, ok := parseOnlyOnLink(text); ok {
		return g, nil
	}
	if g, ok := parseTransit(text); ok {
		return g, nil
	}
	if g, ok := parseClampExternal(text); ok {
		return g, nil
	}
	if g, ok := parseAllowOffLink(text); ok {
		return g, nil
	}
	word, end, _ := strings.Cut(text, " ")
	if ports, ok := kernel.ParsePortRange(end); ok && kernel.GuardRule(word) == kernel.DropProxied {
		return kernel.Guard{Rule: kernel.DropProxied, Ports: ports}, nil
	}
	if kernel.GuardRule(text) == kernel.ResetProxied {
		return kernel.Guard{Rule: kernel.ResetProxied}, nil
	}
	if subnet, err := netip.ParsePrefix(end); err == nil && slices.Contains(subnetRules, kernel.GuardRule(word)) {
		return kernel.Guard{Rule: kernel.GuardRule(word), Subnet: subnet}, nil
	}
	if mtu, err := strconv.ParseUint(end, 10, 16); err == nil && kernel.GuardRule(word) == kernel.ClampGwbridge {
		return kernel.Guard{Rule: kernel.ClampGwbridge, MTU: uint16(mtu)}, nil
	}
	if kind, tunnel, err := parseTunnelEndpoint(end); err == nil && slices.Contains([]kernel.GuardRule{kernel.NoTrack, kernel.DropUnknownVTEPs, kernel.OnlyEncrypted, kernel.NoContainers}, kernel.GuardRule(word)) {
		return kernel.Guard{Rule: kernel.GuardRule(word), Kind: kind, Tunnel: tunnel}, nil
	}
	return nil, fmt.Errorf("unknown object %q", text)
}

func parseTunnelEndpoint(text string) (kind kernel.Kind, tunnel netip.AddrPort, err error) {
	if name, address, ok := strings.Cut(text, " "); ok {
		a, err := netip.ParseAddr(address)
		return kernel.Kind(name), netip.AddrPortFrom(a, 0), err
	}
	tunnel, err = netip.ParseAddrPort(text)
	return "", tunnel, err
}

// objects holds the firewall objects of a State, grouped by type and sorted.
type objects struct {
	gateways  []kernel.Gateway
	uplinks   []kernel.Uplink
	sources   []kernel.Source
	pools     []kernel.Pool
	passages  []kernel.Passage
	publishes []kernel.PublishedPort

	dropLinks, dropBridges []string
	otherBridges           []string
	hostLinks              []string
	spare                  []netip.Addr
	knownBridges           []string
	transit                []kernel.Guard
	peers, idle            []netip.Addr
	untracked, closedPorts []kernel.Guard
	openVTEPs, overlays    []kernel.Guard
	onlyEncrypted, resets  []kernel.Guard
	closedSubnets          []kernel.Guard
	gwbridgeClamps         []kernel.Guard
	externalClamps         []kernel.Guard
	underlayLinks          []kernel.Guard
	offLinkRoutes          []kernel.Guard
	proxied, proxyResets   []kernel.Guard
}

// tunnelPorts returns the UDP ports of this host's tunnels.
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
			case kernel.HostAccess:
				s.hostLinks = append(s.hostLinks, o.Dev)
			case kernel.DropTransit4, kernel.DropTransit6:
				s.transit = append(s.transit, o)
			case kernel.KnownBridge:
				s.knownBridges = append(s.knownBridges, o.Dev)
			case kernel.IsolateBridge:
				s.otherBridges = append(s.otherBridges, o.Dev)
			case kernel.IdleVTEP:
				s.idle = append(s.idle, o.Peer)
			case kernel.CloseSpare:
				s.spare = append(s.spare, o.Peer)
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
			case kernel.OnlyPublished:
				s.closedSubnets = append(s.closedSubnets, o)
			case kernel.ClampGwbridge:
				s.gwbridgeClamps = append(s.gwbridgeClamps, o)
			case kernel.ClampExternal:
				s.externalClamps = append(s.externalClamps, o)
			case kernel.OnlyOnLink:
				s.underlayLinks = append(s.underlayLinks, o)
			case kernel.AllowOffLink:
				s.offLinkRoutes = append(s.offLinkRoutes, o)
			case kernel.DropProxied:
				s.proxied = append(s.proxied, o)
			case kernel.ResetProxied:
				s.proxyResets = append(s.proxyResets, o)
			case kernel.ResetUnused:
				s.resets = append(s.resets, o)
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

// ipFamily holds the parameters that differ between IPv4 and IPv6.
type ipFamily struct {
	digit    string // suffix of the family's set names
	proto    byte   // NFPROTO_*
	keyword  string // nft keyword for the IP header
	typ      nftables.SetDatatype
	src, dst uint32 // offsets of the addresses in the IP header
	size     uint32
	// notRouted lists the destinations that are never masqueraded.
	notRouted []netip.Prefix
}

var families = []ipFamily{
	{"4", 2, "ip", nftables.TypeIPAddr, 12, 16, 4, []netip.Prefix{netip.MustParsePrefix("224.0.0.0/4"), netip.MustParsePrefix("255.255.255.255/32")}},
	{"6", 10, "ip6", nftables.TypeIP6Addr, 8, 24, 16, []netip.Prefix{netip.MustParsePrefix("ff00::/8"), netip.MustParsePrefix("fe80::/10")}},
}
