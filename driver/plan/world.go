package plan

import (
	"cmp"
	"errors"
	"fmt"
	"maps"
	"net/netip"
	"slices"
	"strings"

	"github.com/isthmus-net/isthmus/driver/intent"
	"github.com/isthmus-net/isthmus/driver/kernel"
	"github.com/isthmus-net/isthmus/internal/cluster"
	"github.com/isthmus-net/isthmus/internal/problem"
)

// World is all that Make knows beside the intent. It is gathered once for each pass.
type World struct {
	Cluster

	// This host.
	VTEP       netip.Addr
	Port       uint16 // of VXLAN
	MTU        int    // of the underlay link; 0: only Members tell
	Forward    bool   // uplinks shall forward
	Forwarded  bool   // the VTEP is no address of this host, but forwarded to it
	WireGuard  WireGuard
	Links      []kernel.Device // by name; none while this host has no network
	HostCutOff string          // why this host's containers are cut off; empty: they are not

	// What gossip tells.
	Streams []cluster.Stream // endpoints that other hosts publish
	Partial bool             // gossip has not heard all hosts yet

	// Addresses of this host's containers.
	Claims   []cluster.Claim                           // blocks that this host leases
	Unleased map[cluster.PoolKey]map[netip.Addr]string // addresses in use without a lease, with the container's name
	Orphans  []Found                                   // interfaces in sandboxes that intent does not know
	Named    func(sandbox string) string               // tells the name of a container here, for problems; nil or empty: unknown
	Blind    bool                                      // the sandboxes were not looked into yet

	// Ways to other hosts; only where this host routes for a network.
	Paths         map[Target]Path         // without a tunnel
	PathMTU       map[cluster.HostID]int  // of the hosts whose path carries less than the links say
	DeadGateways  map[cluster.HostID]bool // that answered echoes once, and do not any more
	OtherRoutes   []kernel.OtherRoute     // that somebody else has on this host
	Imported      []kernel.Route          // from routers, by BGP
	RouterLinks   []string                // interfaces of unnumbered BGP sessions, and of the next hops that routers sent
	RoutersSilent bool                    // routers have not sent their routes yet

	needed subnetIndex // what this host needs for itself; Make fills it in
}

// Path is how this host reaches the containers of another one without a tunnel.
type Path struct {
	Via      netip.Addr // next hop: the host itself, or a router; invalid: there is none
	Dev      string
	Routed   bool   // Via is a router, which must know where the host's blocks are
	Native   bool   // an address inside of the host's blocks answers echoes
	OwnTable bool   // only echoes use this route: it is in a table of its own
	Why      string // why the path is not native
}

// Target is another host in one address family. Behind a router there is one for each network:
// the router may know the host's blocks of one network, and not of another.
type Target struct {
	Host    cluster.HostID
	V4      bool
	Network uint32 // 0: all networks, or the host itself
}

// Link finds a link of this host.
func (w World) Link(name string) (kernel.Device, bool) {
	i, ok := slices.BinarySearchFunc(w.Links, name, func(d kernel.Device, name string) int { return strings.Compare(d.Name, name) })
	if !ok {
		return kernel.Device{}, false
	}
	return w.Links[i], true
}

// onLink names the link by which an address is reached without a router. That is the preferred
// link, or the one of the underlay; if none is preferred, any link will do. It is empty if
// there is none.
func (w World) onLink(a netip.Addr, preferred string) string {
	found := ""
	for _, dev := range w.Links {
		near, underlay := false, false
		for _, p := range dev.Addrs {
			near = near || dev.Up && p.Contains(a)
			underlay = underlay || p.Addr() == w.VTEP
		}
		switch {
		case !near:
		case dev.Name == preferred:
			return dev.Name
		case underlay || preferred == "":
			found = dev.Name
		}
	}
	return found
}

// Cluster is who is in the cluster, and what all agreed about.
type Cluster struct {
	Host     cluster.HostID    // this one
	Registry *cluster.Registry // nil: the cluster agreed on nothing yet
	Members  []cluster.Member
	Index    map[cluster.HostID]int // of Members; Make fills it in
}

// Member returns what gossip knows of a host.
func (c Cluster) Member(host cluster.HostID) cluster.Member {
	i, ok := c.Index[host]
	if c.Index == nil {
		i = slices.IndexFunc(c.Members, func(m cluster.Member) bool { return m.ID == host })
		ok = i >= 0
	}
	if !ok {
		return cluster.Member{}
	}
	return c.Members[i]
}

// IndexOf makes an index of members for Cluster.Index. Make asks for a member for each lease.
func IndexOf(members []cluster.Member) map[cluster.HostID]int {
	out := make(map[cluster.HostID]int, len(members))
	for i, m := range members {
		out[m.ID] = i
	}
	return out
}

// HostName names a host for people.
func (c Cluster) HostName(host cluster.HostID) string {
	return cmp.Or(c.Member(host).Info.Name, host.Short())
}

// holderName names a host that leases an address, which gossip may not know.
func (c Cluster) holderName(host cluster.HostID) string {
	if host == "" {
		return ""
	}
	if h, ok := c.registered(host); ok && h.Name != "" {
		return h.Name
	}
	return c.HostName(host)
}

// StateOf returns the state of a host; one that gossip does not know has failed.
func (c Cluster) StateOf(host cluster.HostID) cluster.MemberState {
	return cmp.Or(c.Member(host).State, cluster.Failed)
}

// VtepOf returns the underlay address of a host: from gossip, else from the registry.
func (c Cluster) VtepOf(host cluster.HostID) netip.Addr {
	if vtep := c.Member(host).Info.VTEP; vtep.IsValid() {
		return vtep.Unmap()
	}
	h, _ := c.registered(host)
	return h.VTEP.Unmap()
}

func (c Cluster) registered(host cluster.HostID) (cluster.Host, bool) {
	if c.Registry == nil {
		return cluster.Host{}, false
	}
	h, ok := c.Registry.Hosts[host]
	return h, ok
}

// OtherHosts lists the other hosts that may hold leases.
func (c Cluster) OtherHosts() []cluster.HostID {
	set := map[cluster.HostID]bool{}
	for _, m := range c.Members {
		set[m.ID] = m.State != cluster.Left
	}
	if c.Registry != nil {
		for id, h := range c.Registry.Hosts {
			set[id] = set[id] || !h.Tombstone
		}
	}
	delete(set, c.Host)
	maps.DeleteFunc(set, func(_ cluster.HostID, in bool) bool { return !in })
	return slices.Sorted(maps.Keys(set))
}

// isNamed tells which host an option means by a name. The registry gives each name to one host, and that one is meant although
// another may call itself so, too.
func (c Cluster) isNamed(name string) func(cluster.HostID) bool {
	if c.Registry != nil {
		for _, h := range c.Registry.HostsCalled(name) {
			if h.Name == name && !h.Tombstone {
				return func(host cluster.HostID) bool { return host == h.ID }
			}
		}
	}
	return func(host cluster.HostID) bool { return c.HostName(host) == name }
}

// CheckHostName refuses the name in an option that may mean two hosts.
func (c Cluster) CheckHostName(option, name string) error {
	if c.Registry == nil {
		return nil
	}
	var ids []string
	for _, h := range c.Registry.HostsCalledNow(name, c.Members) {
		if !h.Tombstone {
			ids = append(ids, string(h.ID))
		}
	}
	if len(ids) < 2 {
		return nil
	}
	return fmt.Errorf("option %s is ambiguous, because it matches host %s; set a different NODE_NAME on all but one of them", option, strings.Join(ids, " and host "))
}

// Admits reports whether frames and records of a host are accepted. They are not if the cluster
// forgot the host, or if the host has not confirmed its addresses since the registry was
// rebuilt. A host that the local copy of the registry does not have is a new one.
func (c Cluster) Admits(host cluster.HostID) bool {
	h, known := c.registered(host)
	return !known || !h.Tombstone && h.Session != 0
}

// vteps lists the VTEPs of other hosts in our address family, as the registry and gossip have
// them. refused are those of hosts that are not admitted, unless an admitted one has the same
// address by now.
func (w World) vteps() (admitted, refused map[netip.Addr]bool) { return w.vtepsBut(nil) }

// vtepsBut does so without some hosts.
func (w World) vtepsBut(hosts map[cluster.HostID]bool) (admitted, refused map[netip.Addr]bool) {
	admitted, refused = map[netip.Addr]bool{}, map[netip.Addr]bool{}
	put := func(host cluster.HostID, vtep netip.Addr) {
		vtep = vtep.Unmap()
		switch {
		case host == w.Host || hosts[host] || !vtep.IsValid() || vtep == w.VTEP || intent.Family(vtep) != intent.Family(w.VTEP):
		case w.Admits(host):
			admitted[vtep] = true
		default:
			refused[vtep], refused[cluster.WireGuardAddr(host)] = true, true
		}
	}
	if w.Registry != nil {
		for id, h := range w.Registry.Hosts {
			put(id, h.VTEP)
		}
	}
	for _, m := range w.Members {
		if _, known := w.registered(m.ID); known || m.State != cluster.Left {
			put(m.ID, m.Info.VTEP)
		}
	}
	for _, s := range w.Streams {
		put(s.Owner, s.Info.VTEP)
	}
	for vtep := range admitted {
		delete(refused, vtep)
	}
	return admitted, refused
}

// notAdmitted explains why a host that still publishes is ignored. Only a tunnel can keep its
// containers out.
func (c Cluster) notAdmitted(host cluster.HostID, tunnel bool) problem.Problem {
	become := "are cut off"
	if !tunnel {
		become = "stay in the LAN"
	}
	if h, _ := c.registered(host); h.Tombstone {
		return problem.New(problem.HostRemoved, problem.Facts{Hosts: c.About(host), Words: problem.Words{"become": become}})
	}
	return problem.New(problem.HostUnconfirmed, problem.Facts{Hosts: c.About(host), Words: problem.Words{"become": become}})
}

// Site is this host when a network is created on it.
type Site struct {
	World
	Networks  []intent.Merged                 // that are here already
	HostAddrs bool                            // there are addresses for the host itself
	Creator   string                          // host that defined the network; empty: the user who asks now
	Makes     func(kernel.Kind) (bool, error) // whether the kernel can make such links
}

// has reports whether the network is here already, as another Docker network.
func (s Site) has(n intent.Network) bool {
	return slices.ContainsFunc(s.Networks, func(m intent.Merged) bool { return slices.Equal(m.Pools, n.Pools) })
}

// checkMTU refuses a network whose packets the underlay cannot carry, or that are too small for
// IPv6, also by the network's fallback.
func (s Site) checkMTU(n intent.Network, overhead int) error {
	fits := s.UnderlayMTU() - overhead
	mtu := cmp.Or(n.Def.MTU, fits)
	who, remedy := "", fmt.Sprintf("use -o mtu=%d or less, or omit the option", fits)
	if s.Creator != "" && s.Creator != s.HostName(s.Host) {
		who, remedy = s.Creator+" created the network, and its ", fmt.Sprintf("remove the network on all hosts and create it with -o mtu=%d or less", fits)
	}
	if mtu > fits {
		return fmt.Errorf("%smtu=%d needs packets of %d bytes, but the underlay MTU is %d; %s", who, mtu, mtu+overhead, s.UnderlayMTU(), remedy)
	}
	if !n.HasFamily(false) {
		return nil
	}
	if fits < leastIPv6 {
		return fmt.Errorf("the underlay MTU is %d, but IPv6 in this network needs %d; raise the underlay MTU, or omit the IPv6 subnet", s.UnderlayMTU(), leastIPv6+overhead)
	}
	if mtu < leastIPv6 {
		return fmt.Errorf("%smtu=%d is too small for IPv6, which needs 1280; use -o mtu=1280 or more, or omit the IPv6 subnet", who, mtu)
	}
	if least := leastIPv6 + s.FallbackOverhead(n.Def.Fallback); mtu < least {
		return fmt.Errorf("%smtu=%d is too small for IPv6 with fallback=%s, which needs %d; use -o mtu=%d or more if the underlay allows it, or use -o fallback=none", who, mtu, n.Def.Fallback, least, least)
	}
	return nil
}

// checkHostGateway refuses a network that this host cannot route for.
func (s Site) checkHostGateway(n intent.Network) error {
	what := "mode " + n.Def.Mode
	if n.Kind() != intent.Routed {
		what = "gateway=" + n.Def.Gateway
	}
	if !s.HostAddrs {
		return fmt.Errorf("%s: this host cannot allocate an address for itself", what)
	}
	if err := cmp.Or(s.checkSubnets(n), s.checkGatewayName(n)); err != nil {
		return err
	}
	for _, p := range n.Pools {
		if !n.GatewayOf(p.Prefix.Addr()).IsValid() {
			return fmt.Errorf("%s needs a gateway in %s, but Docker did not request one; add --gateway, or use -o mode=routed", what, p)
		}
		if p.Prefix.Addr().Is6() && n.Def.Fallback == "ipip" && intent.Family(s.VTEP) == "ipv4" {
			return fmt.Errorf("fallback=ipip over IPv4 cannot carry IPv6 (%s); use -o fallback=gre or vxlan", p)
		}
		for _, other := range s.Networks {
			for _, q := range other.Pools {
				if intent.HostGateway(other.Def) && q.Space != p.Space && q.Prefix.Overlaps(p.Prefix) {
					return fmt.Errorf("%s overlaps %s of another network on this host, and both would use the same routing table; use different subnets", p, q)
				}
			}
		}
	}
	if n.Def.Fallback != "ipip" && n.Def.Fallback != "gre" {
		return nil
	}
	if err := s.checkMakes(kernel.Kind(n.Def.Fallback).Over(s.VTEP)); err != nil {
		return fmt.Errorf("fallback=%s: %w", n.Def.Fallback, err)
	}
	return nil
}

// checkGatewayName refuses a new network whose gateway is no host of the cluster, as far as that is
// known already.
func (s Site) checkGatewayName(n intent.Network) error {
	name := intent.GatewayHost(n.Def)
	if name == "" || s.Partial || s.Registry == nil {
		return nil
	}
	if agreed, _ := s.Registry.NetworkOf(n.Pools); len(agreed.Holders) > 0 {
		return nil
	}
	if err := s.CheckHostName("gateway="+n.Def.Gateway, name); err != nil {
		return err
	}
	names := []string{s.HostName(s.Host)}
	for _, host := range s.OtherHosts() {
		names = append(names, s.holderName(host))
	}
	if slices.Contains(names, name) {
		return nil
	}
	slices.Sort(names)
	return fmt.Errorf("option gateway=host:%s does not name a member of the cluster; the members are %s", name, strings.Join(names, ", "))
}

// checkMakes refuses links that the kernel cannot make.
func (s Site) checkMakes(kind kernel.Kind) error {
	able, err := s.Makes(kind)
	if err == nil && !able {
		err = kernel.Unsupported(kind)
	}
	return err
}

// Attach chooses how containers meet the device of an overlay: as macvlan, which is faster,
// unless the user, the gateway or the kernel needs a bridge. In a LAN it chooses the kind of
// link that takes the place of a missing parent.
func Attach(o intent.Options, makes func(kernel.Kind) (bool, error)) (string, error) {
	switch kind := intent.KindOf(o.Mode); {
	case kind == intent.Routed, kind == intent.LAN && o.Parent != "":
		return o.Attach, nil
	case kind == intent.LAN:
		able, err := makes(kernel.Dummy)
		return string(map[bool]kernel.Kind{true: kernel.Dummy, false: kernel.Veth}[able]), err
	case o.Attach == "bridge", intent.IsHostGateway(o.Gateway):
		return "bridge", nil
	}
	able, err := makes(kernel.Macvlan)
	switch {
	case err != nil:
		return "", err
	case able:
		return "macvlan", nil
	case o.Attach == "macvlan":
		return "", errors.New("option attach=macvlan: this host's kernel lacks macvlan support; load the macvlan module, or use -o attach=bridge")
	}
	return "bridge", nil
}
