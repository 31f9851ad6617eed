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
	"github.com/isthmus-net/isthmus/internal/container"
	"github.com/isthmus-net/isthmus/internal/problem"
)

// Input is everything that Make needs apart from the intent. It is collected once per reconcile.
type Input struct {
	Cluster

	// Properties of this host.
	VTEP        netip.Addr
	Port        uint16 // VXLAN UDP port
	MTU         int    // MTU of the underlay interface; if 0, it is taken from Members
	Forward     bool   // whether the reverse-path filter of uplinks may be loosened
	BehindNAT   bool   // the VTEP address is not on this host, but is forwarded to it
	NoIPv6      bool   // the kernel was booted without IPv6
	WireGuard   WireGuard
	Daemon      intent.Daemon
	Links       []kernel.Device // sorted by name; empty while this host has no network
	FenceReason string          // why all local containers are fenced; empty if they are not

	UnderlayLink string              // the interface that has VTEP, or had it last
	OtherRoutes  []kernel.OtherRoute // third-party routes on this host

	// State received through gossip.
	Streams       []cluster.Stream // records that other hosts publish
	GossipPending bool             // gossip has not converged yet

	// Forwarding reports which hosts still forward packets without their plugins. It lacks the checks that have no result yet.
	Forwarding map[HostCheck]bool

	// Local containers and their addresses.
	Claims             []cluster.Claim                                     // blocks that this host leases
	Unleased           map[cluster.PoolKey]map[netip.Addr]string           // addresses in use without a lease, mapped to container names
	EndedHostLeases    map[cluster.PoolKey]netip.Addr                      // the host's own addresses whose DHCP leases have ended
	Orphans            []FoundInterface                                    // interfaces in sandboxes that are not in the intent
	LookupName         func(sandbox string) string                         // returns a local container's name for problems, or ""; may be nil
	Publication        func(endpoint string) (container.Publication, bool) // see driver.Config; may be nil
	SandboxScanPending bool                                                // the sandboxes have not been scanned yet

	// Paths to other hosts. These fields are set only if this host routes for a network.
	Paths            map[Target]Path         // direct paths, without a tunnel
	PathMTU          map[cluster.HostID]int  // only for hosts whose path MTU is below the interface MTU
	DeadGateways     map[cluster.HostID]bool // gateway hosts that have stopped answering pings
	Imported         []kernel.Route          // routes imported through BGP
	RouterLinks      []string                // interfaces of unnumbered BGP sessions and of imported next hops
	BGPRoutesPending bool                    // routers have not sent their routes yet

	reserved subnetIndex             // subnets that the host itself must keep reaching; set by Make
	overlays map[uint32]overlayState // by network ID; set by Make
}

// Path describes how this host reaches the containers of another host without a tunnel.
type Path struct {
	Via      netip.Addr // next hop, either the other host or a router; invalid if there is none
	Dev      string
	Routed   bool   // Via is a router, which needs its own routes to the host's blocks
	Native   bool   // an address in the host's blocks answers pings
	OwnTable bool   // the route is in a separate table that only pings use
	Why      string // why the path is not native
}

// Target identifies another host in one address family. A host behind a router has a separate Target for each network,
// because the router may have routes to the host's blocks in one network but not in another.
type Target struct {
	Host    cluster.HostID
	V4      bool
	Network uint32 // 0 means all networks, or the host itself
}

// Link returns the local interface with the given name.
func (input Input) Link(name string) (kernel.Device, bool) {
	i, ok := slices.BinarySearchFunc(input.Links, name, func(d kernel.Device, name string) int { return strings.Compare(d.Name, name) })
	if !ok {
		return kernel.Device{}, false
	}
	return input.Links[i], true
}

// onLink returns the name of the interface on whose subnet a is, or "" if there is none. It considers the preferred
// interface first and then the underlay interface. If preferred is empty, any interface qualifies.
func (input Input) onLink(a netip.Addr, preferred string) string {
	found := ""
	for _, dev := range input.Links {
		near, underlay := false, false
		for _, p := range dev.Addrs {
			near = near || (dev.Up && p.Contains(a))
			underlay = underlay || p.Addr() == input.VTEP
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

// Cluster contains the members of the cluster and the state that they have agreed on.
type Cluster struct {
	Host         cluster.HostID // ID of this host
	ClusterState *cluster.State // nil until the cluster has agreed on anything
	Members      []cluster.Member
	Index        map[cluster.HostID]int // position of each host in Members; set by Make
}

// Member returns the gossip membership entry of a host, or the zero Member if the host is unknown.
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

// IndexOf builds the value for Cluster.Index. The index is needed because Make looks up a member for every lease.
func IndexOf(members []cluster.Member) map[cluster.HostID]int {
	out := make(map[cluster.HostID]int, len(members))
	for i, m := range members {
		out[m.ID] = i
	}
	return out
}

// HostName returns the display name of a host.
func (c Cluster) HostName(host cluster.HostID) string {
	return cmp.Or(c.Member(host).Info.Name, host.Short())
}

// holderName returns the display name of a lease holder. It prefers the cluster state, because gossip may not know the
// host.
func (c Cluster) holderName(host cluster.HostID) string {
	if host == "" {
		return ""
	}
	if h, ok := c.registered(host); ok && h.Name != "" {
		return h.Name
	}
	return c.HostName(host)
}

// StateOf returns the membership state of a host. A host that gossip does not know counts as failed.
func (c Cluster) StateOf(host cluster.HostID) cluster.MemberState {
	return cmp.Or(c.Member(host).State, cluster.Failed)
}

// VtepOf returns the underlay address of a host from gossip or, failing that, from the cluster state.
func (c Cluster) VtepOf(host cluster.HostID) netip.Addr {
	if vtep := c.Member(host).Info.VTEP; vtep.IsValid() {
		return vtep.Unmap()
	}
	h, _ := c.registered(host)
	return h.VTEP.Unmap()
}

func (c Cluster) registered(host cluster.HostID) (cluster.Host, bool) {
	if c.ClusterState == nil {
		return cluster.Host{}, false
	}
	h, ok := c.ClusterState.Hosts[host]
	return h, ok
}

// OtherHosts returns the other hosts that may hold leases.
func (c Cluster) OtherHosts() []cluster.HostID {
	set := make(map[cluster.HostID]bool, len(c.Members))
	for _, m := range c.Members {
		set[m.ID] = m.State != cluster.Left
	}
	if c.ClusterState != nil {
		for id, h := range c.ClusterState.Hosts {
			set[id] = set[id] || !h.Tombstone
		}
	}
	delete(set, c.Host)
	maps.DeleteFunc(set, func(_ cluster.HostID, in bool) bool { return !in })
	return slices.Sorted(maps.Keys(set))
}

// isNamed returns a function that reports whether a host is the one that an option refers to by name. The cluster state
// assigns each name to one host, and that host wins even if another host uses the same name.
func (c Cluster) isNamed(name string) func(cluster.HostID) bool {
	if c.ClusterState != nil {
		for _, h := range c.ClusterState.HostsByName(name) {
			if h.Name == name && !h.Tombstone {
				return func(host cluster.HostID) bool { return host == h.ID }
			}
		}
	}
	return func(host cluster.HostID) bool { return c.HostName(host) == name }
}

// CheckHostName returns an error if a host name in an option matches more than one host.
func (c Cluster) CheckHostName(option, name string) error {
	if c.ClusterState == nil {
		return nil
	}
	var ids []string
	for _, h := range c.ClusterState.HostsByCurrentName(name, c.Members) {
		if !h.Tombstone {
			ids = append(ids, string(h.ID))
		}
	}
	if len(ids) < 2 {
		return nil
	}
	return fmt.Errorf("option %s is ambiguous, because it matches host %s; set a different NODE_NAME on all but one of them", option, strings.Join(ids, " and host "))
}

// Admits reports whether frames and records from a host are accepted. They are rejected if the host was removed from
// the cluster, or if it has not confirmed its addresses since the cluster state was rebuilt. A host that is missing
// from the local copy of the cluster state is new, and is accepted.
func (c Cluster) Admits(host cluster.HostID) bool {
	h, known := c.registered(host)
	if !known {
		return true
	}

	return !h.Tombstone && h.Session != 0
}

// vteps returns the VTEPs of the other hosts in this host's address family, according to the cluster state and gossip.
// refused contains the VTEPs of hosts that are not admitted, except for addresses that an admitted host has taken over.
func (input Input) vteps() (admitted, refused map[netip.Addr]bool) { return input.vtepsExcept(nil) }

// vtepsExcept is like vteps but skips the given hosts.
func (input Input) vtepsExcept(hosts map[cluster.HostID]bool) (admitted, refused map[netip.Addr]bool) {
	admitted, refused = make(map[netip.Addr]bool, len(input.Members)), map[netip.Addr]bool{}
	put := func(host cluster.HostID, vtep netip.Addr) {
		vtep = vtep.Unmap()
		switch {
		case host == input.Host || hosts[host] || !vtep.IsValid() || vtep == input.VTEP || intent.Family(vtep) != intent.Family(input.VTEP):
		case input.Admits(host):
			admitted[vtep] = true
		default:
			refused[vtep], refused[cluster.WireGuardAddr(host)] = true, true
		}
	}
	if input.ClusterState != nil {
		for id, h := range input.ClusterState.Hosts {
			put(id, h.VTEP)
		}
	}
	for _, m := range input.Members {
		if _, known := input.registered(m.ID); known || m.State != cluster.Left {
			put(m.ID, m.Info.VTEP)
		}
	}
	for _, s := range input.Streams {
		put(s.Owner, s.Info.VTEP)
	}
	for vtep := range admitted {
		delete(refused, vtep)
	}
	return admitted, refused
}

// notAdmitted returns the problem that explains why a host that still publishes records is ignored. Its containers can
// be blocked only if the network uses a tunnel.
func (c Cluster) notAdmitted(host cluster.HostID, tunnel bool) problem.Problem {
	become := "are fenced"
	if !tunnel {
		become = "are still attached to the LAN"
	}
	if h, _ := c.registered(host); h.Tombstone {
		return problem.New(problem.HostRemoved, problem.Facts{Hosts: c.ProblemHost(host), Words: problem.Words{"become": become}})
	}
	return problem.New(problem.HostUnconfirmed, problem.Facts{Hosts: c.ProblemHost(host), Words: problem.Words{"become": become}})
}

// CheckInput describes this host for the checks that run when a network is created.
type CheckInput struct {
	Input
	Networks []intent.Merged                 // networks that already exist on this host
	Creator  string                          // the host that defined the network; empty if the current request defines it
	Supports func(kernel.Kind) (bool, error) // reports whether the kernel can create interfaces of a kind
}

// hasNetwork reports whether the same cluster network already exists on this host as another Docker network.
func (s CheckInput) hasNetwork(n intent.Network) bool {
	return slices.ContainsFunc(s.Networks, func(m intent.Merged) bool { return slices.Equal(m.Pools, n.Pools) })
}

// sharedRemedy returns the update that lets this host create a shared network, or otherwise the ordinary remedy.
func (s CheckInput) sharedRemedy(n intent.Network, settings, ordinary string) string {
	if s.ClusterState == nil || s.hasNetwork(n) {
		return ordinary
	}
	if agreed, _ := s.ClusterState.NetworkOf(n.Pools); agreed.IsUpdatable() && !intent.Contradicts(n.Def, agreed.Def) {
		return "only if this host needs the network, run " + problem.UpdateCommand(agreed, settings)
	}

	return ordinary
}

// checkMTU returns an error if the network's packets are too large for the underlay, or if its MTU is too small for
// IPv6, either directly or through the fallback tunnel.
func (s CheckInput) checkMTU(n intent.Network, overhead int) error {
	fits := s.UnderlayMTU() - overhead
	mtu := cmp.Or(n.Def.MTU, fits)
	who, remedy := "", fmt.Sprintf("use -o mtu=%d or less, or omit the option", fits)
	if s.Creator != "" && s.Creator != s.HostName(s.Host) {
		who, remedy = s.Creator+" created the network, and its ", fmt.Sprintf("remove the network on all hosts and create it with -o mtu=%d or less", fits)
	}
	if mtu > fits {
		remedy = s.sharedRemedy(n, fmt.Sprint("mtu=", fits), remedy)
		return fmt.Errorf("%smtu=%d needs packets of %d bytes, but the underlay MTU is %d; %s", who, mtu, mtu+overhead, s.UnderlayMTU(), remedy)
	}
	if !n.HasFamily(false) {
		return nil
	}
	if fits < minIPv6MTU {
		return fmt.Errorf("the underlay MTU is %d, but IPv6 in this network needs %d; raise the underlay MTU, or omit the IPv6 subnet", s.UnderlayMTU(), minIPv6MTU+overhead)
	}
	if mtu < minIPv6MTU {
		return fmt.Errorf("%smtu=%d is too small for IPv6, which needs 1280; use -o mtu=1280 or more, or omit the IPv6 subnet", who, mtu)
	}
	if least := minIPv6MTU + s.FallbackOverhead(n.Def.Fallback); mtu < least {
		return fmt.Errorf("%smtu=%d is too small for IPv6 with fallback=%s, which needs %d; use -o mtu=%d or more if the underlay allows it, or use -o fallback=none", who, mtu, n.Def.Fallback, least, least)
	}
	return nil
}

// checkHostGateway returns an error if this host cannot route for the network.
func (s CheckInput) checkHostGateway(n intent.Network) error {
	what := "mode " + n.Def.Mode
	if n.Kind() != intent.Routed {
		what = "gateway=" + n.Def.Gateway
	}

	if err := s.checkSubnets(n); err != nil {
		return err
	}
	if err := s.checkGatewayName(n); err != nil {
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
				if other.IsHostRouted() && q.Space != p.Space && q.Prefix.Overlaps(p.Prefix) {
					return fmt.Errorf("%s overlaps %s of another network on this host, and both would use the same routing table; use different subnets", p, q)
				}
			}
		}
	}
	if n.Def.Fallback != "ipip" && n.Def.Fallback != "gre" {
		return nil
	}
	if err := s.checkSupported(kernel.Kind(n.Def.Fallback).Over(s.VTEP)); err != nil {
		return fmt.Errorf("fallback=%s: %w", n.Def.Fallback, err)
	}
	return nil
}

// checkGatewayName returns an error if a new network names a gateway host that is not a cluster member. The check is
// skipped while the list of members may be incomplete.
func (s CheckInput) checkGatewayName(n intent.Network) error {
	name := intent.GatewayHost(n.Def)
	if name == "" || s.GossipPending || s.ClusterState == nil {
		return nil
	}
	if agreed, _ := s.ClusterState.NetworkOf(n.Pools); len(agreed.Holders) > 0 {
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

// checkSupported returns an error if the kernel cannot create interfaces of the given kind.
func (s CheckInput) checkSupported(kind kernel.Kind) error {
	able, err := s.Supports(kind)
	if err == nil && !able {
		err = kernel.Unsupported(kind)
	}
	return err
}

// Attach chooses how containers attach to an overlay's VXLAN device. It prefers macvlan, which is faster, unless the
// user, the gateway option or the kernel requires a bridge. For a LAN network without a parent, it chooses the kind of
// interface that replaces the parent.
func Attach(o intent.Options, makes func(kernel.Kind) (bool, error)) (string, error) {
	switch kind := intent.KindOf(o.Mode); {
	case kind == intent.Routed, kind == intent.LAN && o.Parent != "":
		return o.Attach, nil
	case kind == intent.LAN:
		able, err := makes(kernel.Dummy)
		return string(map[bool]kernel.Kind{true: kernel.Dummy, false: kernel.Veth}[able]), err
	case o.Attach == "bridge", intent.GatewayHost(cluster.Definition{Gateway: o.Gateway}) != "":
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
