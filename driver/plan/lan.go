package plan

import (
	"cmp"
	"fmt"
	"maps"
	"net/netip"
	"path"
	"slices"

	"github.com/isthmus-net/isthmus/driver/intent"
	"github.com/isthmus-net/isthmus/driver/kernel"
	"github.com/isthmus-net/isthmus/internal/cluster"
	"github.com/isthmus-net/isthmus/internal/problem"
)

// In the LAN modes (macvlan and ipvlan), the physical network delivers the frames, so no forwarding entries are needed.
// This also means that other hosts cannot block a host that was removed from the cluster. Such a host keeps its blocks
// until it confirms that its containers are fenced.

// defineLAN implements Mode.Define for the LAN modes.
func defineLAN(n intent.Network, input Input) cluster.Definition {
	o := n.Options
	if o.HasExternalVTEPs() && o.UnderlayMTU != 0 {
		o.UnderlayMTU -= vxlanOverhead(input.VTEP)
	}
	return cluster.Definition{
		Mode: o.Mode, MTU: cmp.Or(o.MTU, o.UnderlayMTU), Encrypt: "off",
		Submode: cmp.Or(o.MacvlanMode, o.IPvlanMode), Flag: o.IPvlanFlag, VLAN: cmp.Or(o.ExternalSegment(), input.VLANOf(input.ParentOf(n))),
	}
}

// checkLAN implements Mode.Check for the LAN modes.
func checkLAN(n intent.Network, s CheckInput) error {
	parent := s.ParentOf(n)
	if n.Options.Parent == "" && !n.Options.Internal {
		return fmt.Errorf("mode %s needs a parent interface; set -o parent= to %s, or use --internal for a network that is local to this host", n.Def.Mode, s.SuggestParent())
	}
	if f := s.ParentConflict(n, parent, s.Networks, !s.hasNetwork(n)); f != nil {
		return f
	}
	if f := checkVTEPs(n, parent); f != nil {
		return f
	}
	if err := checkHostAccess(n); err != nil {
		return err
	}
	if err := s.checkSubnets(n); err != nil {
		return err
	}
	who, drop := "", "omit the option"
	if s.Creator != "" {
		who, drop = s.Creator+" created the network, and its ", "raise the MTU of the parent"
	}
	if n.Def.MTU > parent.Device.MTU && parent.Device.MTU > 0 {
		return fmt.Errorf("%smtu=%d exceeds the MTU of parent %s, which is %d; use -o mtu=%d or less, or %s", who, n.Def.MTU, parent.Link, parent.Device.MTU, parent.Device.MTU, drop)
	}
	if parent.withoutIPv6(n) {
		return fmt.Errorf("parent %s has an MTU of %d, but IPv6 needs %d; raise the MTU of %s, or omit the IPv6 subnet", parent.Link, parent.Device.MTU, minIPv6MTU, parent.Base)
	}
	if mtu := n.Def.MTU; n.HasFamily(false) && mtu > 0 && mtu < minIPv6MTU {
		return fmt.Errorf("%smtu=%d is too small for IPv6, which needs 1280; use -o mtu=1280 or more, or omit the IPv6 subnet", who, mtu)
	}
	// Check kernel support last, because loading a module does not help if the host's network configuration is wrong.
	for _, o := range parent.Created {
		if l, is := o.(kernel.Link); is && !parent.Isolated {
			if _, made := s.Link(l.Name); !made {
				if err := s.checkSupported(l.Kind); err != nil {
					return err
				}
			}
		}
	}
	return s.checkSupported(intent.ParentUseOf(n.Def).Kind)
}

// CheckAgreed returns an error if the definition that this host requests for a LAN network differs from the definition
// that the cluster agreed on. creator is the host that defined the network.
func CheckAgreed(n intent.Network, asked cluster.Definition, creator string) error {
	if n.Kind() != intent.LAN {
		return nil
	}
	if err := n.Options.CheckExternalVXLAN(n.Pools, n.Def, creator); err != nil {
		return err
	}
	if all := intent.Differences(asked, n.Def); len(all) > 0 {
		d := all[0]
		return fmt.Errorf("network %s was created on %s with %s=%s, but this request has %s=%s; use -o %s=%s", intent.PoolText(n.Pools), creator, d.Option, d.Actual, d.Option, d.Requested, d.Option, d.Actual)
	}
	if asked.VLAN != "" && n.Def.VLAN != "" && asked.VLAN != n.Def.VLAN {
		return fmt.Errorf("network %s is in VLAN %s (as created on %s), but parent %s on this host is in VLAN %s; use a parent in VLAN %s", intent.PoolText(n.Pools), n.Def.VLAN, creator, n.Options.Parent, asked.VLAN, n.Def.VLAN)
	}
	return nil
}

// addLAN does the planning that is common to the LAN modes. link returns the mode-specific part of an endpoint's
// interface. Conditions that would reject the network at creation are reported as problems here. The network is then
// left unchanged, and new interfaces are not created until the problem is resolved.
func (plan *Plan) addLAN(s *Segment, input Input, link func(intent.Endpoint) kernel.Link) {
	parent := input.ParentOf(s.Network)
	s.Device = parent.Link
	s.Attachment = Attachment{Index: parent.Device.Index, MAC: parent.Device.MAC, Carrier: parent.Device.Carrier}
	plan.WatchLinks = append(plan.WatchLinks, parent.Watch...)
	s.MTU = cmp.Or(parent.Device.MTU, s.Def.MTU, 1500)
	if s.Def.MTU > 0 {
		s.MTU = min(s.MTU, s.Def.MTU)
	}
	parentFault := input.ParentConflict(s.Network, parent, s.earlier, false)
	if parentFault != nil {
		plan.report(s.Pools, parentFault.Problem(s.Network))
	}
	for _, p := range parent.warnings(s.Network) {
		plan.report(s.Pools, p)
	}
	if p, filtered := input.vlanFilterProblem(parent.Link); filtered {
		plan.report(s.Pools, p)
	}
	for _, o := range parent.Created {
		dev := o.Key().Dev
		_, made := input.Link(dev)
		if _, taken := plan.State[o.Key()]; !taken && (made || parent.Fault == nil) {
			plan.State.Put(o)
			plan.Devices[dev] = s
		}
	}
	plan.addVTEPs(s, parent)
	plan.guardExternalVTEPs(s, input, parent)
	checksSources := s.checksSources()
	isNetworkFenced := input.FenceReason != "" && !parent.Isolated
	for _, e := range s.Endpoints {
		l := link(e)
		l.Name, l.Ownership, l.Parent, l.MTU = e.LinkName(), kernel.HandedOver, parent.Link, s.mtuOf(e)
		l.Down = s.Fenced[e.ID] || isNetworkFenced
		h := kernel.Interface{Link: l, Sandbox: e.Sandbox, Name: e.SandboxIfname, Addrs: e.Addrs(), Routes: s.LANRoutes(e), TableRoutes: s.TableRoutes(e)}
		if checksSources {
			h.Source6 = e.IPv6
		}
		plan.State.Put(h.Link)
		plan.Devices[h.Link.Name] = s
		plan.addInterface(e, Interface{Interface: h, Fault: parentFault, InLAN: true, InPlace: parent.hasInterface(e), ParentIndex: parent.Device.Index})
	}
	if parentFault == nil {
		if parent.Device.Up && !parent.Isolated && input.FenceReason == "" && !s.L3() {
			s.Announcer = parent.Link
		}
		plan.addHostAccess(s, input, parent, link)
	} else {
		// Keep the existing interfaces, because the parent may only have been renamed.
		host := HostLink(s.Pools)
		for _, name := range append(slices.Clone(parent.Watch), host) {
			dev, ok := input.Link(name)
			if _, planned := plan.State[kernel.Link{Name: name}.Key()]; ok && !planned && dev.Ours && (dev.Kind == kernel.VLAN || dev.Kind == kernel.VXLAN || name == host) {
				plan.KeepLinks[name] = true
			}
		}
		if plan.KeepLinks[host] {
			plan.guardHostAccess(s)
		}
	}
}

// hasInterface reports whether an endpoint's interface was found in its sandbox as a child of the parent.
func (parent Parent) hasInterface(e intent.Endpoint) bool {
	return e.SandboxIfname != "" && slices.ContainsFunc(parent.Device.Children, func(c kernel.Child) bool {
		return c.Sandbox != "" && path.Base(c.Sandbox) == path.Base(e.Sandbox) && c.Name == e.SandboxIfname
	})
}

// macvlan is the mode that gives each container its own MAC in the parent's LAN.
var macvlan = Mode{Name: intent.ModeMacvlan, Define: defineLAN, Check: checkLAN, Plan: (*Plan).addMacvlan}

func (plan *Plan) addMacvlan(s *Segment, input Input) {
	use := intent.ParentUseOf(s.Def)
	plan.addLAN(s, input, func(e intent.Endpoint) kernel.Link {
		link := kernel.Link{Kind: kernel.Macvlan, Mode: use.Mode, MAC: e.MAC, BCQueue: s.Options.BCQueue}
		if use.Mode == "source" {
			link.Sources = s.sources(e)
		}
		return link
	})
}

// sources returns the MACs from which an endpoint accepts frames with macvlan_mode=source. These are the MACs of all
// other endpoints in the network and the MACs that the user listed.
func (s *Segment) sources(e intent.Endpoint) string {
	macs, _ := intent.ParseMACs(s.Options.Source) // already validated by intent.ParseOptions
	for _, other := range s.Endpoints {
		if other.ID != e.ID && !other.MAC.IsZero() {
			macs = append(macs, other.MAC)
		}
	}
	for _, p := range s.Remotes {
		if !p.MAC.IsZero() {
			macs = append(macs, p.MAC)
		}
	}
	return kernel.JoinMACs(macs)
}

// CheckExclusive returns an error if e would be a second container on a parent that supports only one.
func CheckExclusive(in *intent.Intent, n intent.Network, e intent.Endpoint) error {
	if !intent.ParentUseOf(n.Def).Exclusive() || n.Kind() != intent.LAN {
		return nil
	}
	var others []string
	for id, other := range in.Endpoints {
		if id != e.ID && in.Networks[other.Network].Cluster == n.Cluster {
			others = append(others, id)
		}
	}
	if len(others) == 0 {
		return nil
	}
	return fmt.Errorf("macvlan_mode=passthru allows only one container on parent %s, and endpoint %s already uses it; stop that container first, or use another mode", n.Options.Parent, cluster.ShortID(slices.Min(others)))
}

// CheckMAC returns an error if the user requested a MAC address that cannot be used because containers have the MAC of
// their parent.
func (input Input) CheckMAC(n intent.Network, asked cluster.MAC) error {
	use := intent.ParentUseOf(n.Def)
	switch {
	case use.Kind == kernel.IPvlan:
		return fmt.Errorf("cannot set MAC address %s: all containers of an ipvlan network share the MAC address of parent %s; omit --mac-address, or use mode macvlan", asked, n.Options.Parent)
	case input.ParentOf(n).Device.MAC != asked:
		return fmt.Errorf("cannot set MAC address %s: macvlan_mode=passthru gives the container the MAC address of parent %s (%s); omit --mac-address", asked, n.Options.Parent, input.ParentOf(n).Device.MAC)
	}
	return nil
}

// ipvlan is the mode in which containers share the parent's MAC in the parent's LAN. In l2 mode they send Ethernet
// frames; in l3 and l3s mode this host routes their packets.
var ipvlan = Mode{Name: intent.ModeIPvlan, Define: defineLAN, Check: checkLAN, Plan: (*Plan).addIPvlan}

func (plan *Plan) addIPvlan(s *Segment, input Input) {
	use := intent.ParentUseOf(s.Def)
	plan.addLAN(s, input, func(intent.Endpoint) kernel.Link {
		return kernel.Link{Kind: kernel.IPvlan, Mode: use.Mode, Flag: use.Flag}
	})
	if parent := input.ParentOf(s.Network); s.L3() && !s.Options.Internal && (parent.Device.Up || parent.Fault != nil) && !parent.Isolated && input.FenceReason == "" {
		plan.addBlockRoutes(s, input, parent)
	}
}

// addBlockRoutes adds routes to the blocks of other hosts. The kernel sends container packets only through the parent,
// so each host must be in the parent's LAN or behind a router in that LAN. A missing parent may only have been renamed,
// so routes through any interface are accepted while it is missing.
func (plan *Plan) addBlockRoutes(s *Segment, input Input, parent Parent) {
	if input.ClusterState == nil {
		return
	}
	link := parent.Link
	if parent.Fault != nil {
		link = ""
	}
	unreachable := map[cluster.HostID]string{} // why each host is unreachable
	blocks := map[cluster.HostID][]netip.Prefix{}
	for _, pool := range s.Pools {
		for _, l := range input.ClusterState.LeasesOf(pool, "") {
			if l.Holder == input.Host || !input.Admits(l.Holder) {
				continue
			}
			via := input.VtepOf(l.Holder)
			dev := input.onLink(via, link)
			path := input.Paths[Target{Host: l.Holder, V4: l.Block.Addr().Is4()}]
			switch {
			case s.UsesBGP() && path.Via.IsValid() && (path.Dev == link || link == ""):
				via, dev = path.Via, path.Dev
			case via.IsValid() && via.Is4() != l.Block.Addr().Is4():
				unreachable[l.Holder] = fmt.Sprintf("%s is not in the same address family as %s", via, pool)
				blocks[l.Holder] = append(blocks[l.Holder], l.Block)
				continue
			case dev == "" && parent.Fault != nil:
				continue
			case dev == "":
				unreachable[l.Holder] = fmt.Sprintf("%s is not in a subnet of parent %s", addrText(via), link)
				blocks[l.Holder] = append(blocks[l.Holder], l.Block)
				continue
			}
			plan.addRoute(s, kernel.Route{Dst: l.Block, Via: via, Dev: dev})
		}
	}
	holders := s.holders()
	maps.DeleteFunc(unreachable, func(host cluster.HostID, _ string) bool { return !holders[host] })
	for _, host := range slices.SortedFunc(maps.Keys(unreachable), func(a, b cluster.HostID) int { return cmp.Compare(input.HostName(a), input.HostName(b)) }) {
		plan.report(s.Pools, problem.New(problem.Unrouted, problem.Facts{Hosts: input.ProblemHost(host), Subnets: blocks[host], Seen: unreachable[host]}))
	}
}

// addHostAccess implements host_access=on. It gives the host its own interface in the LAN network, with a route to each
// local container. The interface is needed because the kernel does not pass frames between a parent and its macvlan or
// ipvlan children.
func (plan *Plan) addHostAccess(s *Segment, input Input, parent Parent, link func(intent.Endpoint) kernel.Link) {
	if !s.Options.HostAccess {
		return
	}
	if len(s.HostAddrs) == 0 {
		plan.report(s.Pools, problem.New(problem.OwnAddressMissing, problem.Facts{}))
		return
	}
	name := HostLink(s.Pools)
	host := link(intent.Endpoint{MAC: intent.DeriveMAC(input.Host, name)})
	host.Name, host.Parent, host.MTU, host.Down = name, parent.Link, s.MTU, !parent.Device.Up
	host.BCQueue = 0 // The containers' interfaces set it for the parent. Linux 5.10 ignores it, so it would never match.
	plan.State.Put(host)
	plan.Devices[host.Name] = s
	plan.guardHostAccess(s)
	if host.Down { // the kernel rejects routes through a down interface, and removes its IPv6 addresses
		return
	}
	own := plan.leasedHostAddrs(s, input)
	own = slices.DeleteFunc(own, func(a netip.Addr) bool { return input.awaitsDHCP(s, a) })
	for _, a := range own {
		plan.addHostLinkAddress(s, host.Name, a)
	}
	for _, e := range s.Endpoints {
		for _, p := range e.Addrs() {
			i := slices.IndexFunc(own, func(a netip.Addr) bool { return a.Is4() == p.Addr().Is4() })
			if i < 0 || !e.Joined() || s.Fenced[e.ID] {
				continue
			}
			plan.addRoute(s, kernel.Route{Dst: netip.PrefixFrom(p.Addr(), p.Addr().BitLen()), Dev: host.Name, Src: own[i]})
			// The interface has no link-local address, so the kernel solicits no neighbour for a
			// packet with another source address than own[i], such as a forwarded packet.
			if p.Addr().Is6() {
				plan.addNeighbor(host.Name, p.Addr(), e.MAC)
			}
		}
	}
}

// addHostLinkAddress assigns the host's own address in a LAN network. In a physical LAN, the subnet belongs to the parent.
// In a VXLAN with external VTEPs, the host has no other route to the subnet, and with arp_ignore=2, it answers ARP
// requests only if its address has the prefix length of the subnet.
func (plan *Plan) addHostLinkAddress(s *Segment, dev string, a netip.Addr) {
	bits := a.BitLen()

	if pool, ok := s.PoolOf(a); ok && s.Options.HasExternalVTEPs() {
		plan.addRoute(s, kernel.Route{Dst: pool.Prefix, Dev: dev, Src: a})
		if a.Is4() {
			bits = pool.Prefix.Bits()
		}
	}

	plan.State.Put(kernel.Addr{Dev: dev, Prefix: netip.PrefixFrom(a, bits)})
}

// awaitsDHCP reports whether the host must not start to use its address, because the DHCP lease has ended. Like a
// running container, the host keeps an address that it already uses, so that connections continue.
func (input Input) awaitsDHCP(s *Segment, a netip.Addr) bool {
	pool, _ := s.PoolOf(a)
	hasAddress := func(d kernel.Device) bool {
		return d.Name == HostLink(s.Pools) && hasAddr(d, a)
	}

	return input.EndedHostLeases[pool] == a && !slices.ContainsFunc(input.Links, hasAddress)
}

// guardHostAccess restricts the host's interface to the local containers, so that other machines reach
// the host only through the parent. In a VXLAN with external VTEPs, the host has no other interface.
func (plan *Plan) guardHostAccess(s *Segment) {
	if s.Options.HasExternalVTEPs() {
		return
	}
	name := HostLink(s.Pools)
	plan.State.Put(kernel.Guard{Rule: kernel.HostAccess, Dev: name})
	for _, a := range s.HostAddrs {
		if a.Is4() {
			plan.State.Put(kernel.Source{Dev: name, IP: a})
		}
	}
	for _, e := range s.Endpoints {
		for _, p := range e.Addrs() {
			if e.Joined() && !s.Fenced[e.ID] {
				plan.State.Put(kernel.Source{Dev: name, IP: p.Addr()})
			}
		}
	}
}

// forwardToHostLinks allows the containers that this host routes for to reach the local containers of LAN networks,
// just as they reach other machines in those LANs. Internal networks are excluded.
func (plan *Plan) forwardToHostLinks(here []RoutedNetwork) {
	var routes, six bool
	for _, n := range here {
		if !n.Internal {
			routes, six = true, six || slices.ContainsFunc(n.Pools, func(p netip.Prefix) bool { return p.Addr().Is6() })
		}
	}
	for _, s := range plan.Segments {
		if !routes || !s.Options.HostAccess || s.Options.Internal {
			continue
		}
		if l, ok := plan.State[kernel.Link{Name: HostLink(s.Pools)}.Key()].(kernel.Link); ok {
			plan.State.Put(kernel.Uplink{Dev: l.Name, IPv6: six && s.HasFamily(false), Forward: true})
		}
	}
}

// checkHostAccess returns an error if host_access=on cannot work, for example in a mode in which the kernel isolates
// the host from its containers.
func checkHostAccess(n intent.Network) error {
	use := intent.ParentUseOf(n.Def)
	refuse := func(word, why string) error {
		return fmt.Errorf("option host_access=on does not work with %s: %s", word, why)
	}
	switch {
	case !n.Options.HostAccess:
		return nil
	case n.Options.Foreign:
		return refuse("ipam=foreign", "the host needs a unique address in the network; pass the same name to --ipam-driver as to -d")
	case use.Mode == "private":
		return refuse("macvlan_mode=private", "this mode isolates containers from all other interfaces on the parent, including the host's; use macvlan_mode=bridge")
	case use.Mode == "vepa":
		return refuse("macvlan_mode=vepa", "this mode sends all frames to the switch instead of the host; use macvlan_mode=bridge")
	case use.Mode == "source":
		return refuse("macvlan_mode=source", "this mode sends all frames to the switch instead of the host; use macvlan_mode=bridge")
	case use.Mode == "passthru":
		return refuse("macvlan_mode=passthru", "this mode leaves no room for a host interface on the parent; use macvlan_mode=bridge")
	case use.Flag == "private":
		return refuse("ipvlan_flag=private", "this flag isolates containers from all other interfaces on the parent, including the host's; use ipvlan_flag=bridge")
	case use.Flag == "vepa":
		return refuse("ipvlan_flag=vepa", "this flag sends all packets to the switch instead of the host; use ipvlan_flag=bridge")
	}
	return nil
}
