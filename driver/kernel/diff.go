package kernel

import (
	"cmp"
	"maps"
	"slices"

	"github.com/isthmus-net/isthmus/internal/cluster"
)

// Options restricts which objects Diff may remove.
type Options struct {
	// KeepRemote keeps objects that were derived from other hosts' state, even if they are not in the desired state.
	// Set it while gossip has not converged. It applies to:
	//
	//   - FDB entries, neighbor entries and WireGuard peers, if their interface is in the desired state
	//   - allowed VTEPs, if the desired state has tunnels
	//   - pools of networks that are not in the desired state, if this host routes any network
	//   - routes via other hosts and to WireGuard peers, and the rules that select the routes for pings
	//   - the guards that keep containers from reaching the VTEPs of other hosts
	//
	// An interface that is not in the desired state is still removed, because the user, not the cluster, decides which
	// networks exist on this host.
	KeepRemote bool
	// Stale, if not nil, reports whether an object must be removed despite KeepRemote. It selects objects that are
	// known to be wrong from local information alone, such as a neighbor entry for an address that now belongs to a
	// local endpoint.
	Stale func(Object) bool
	// Keep, if not nil, is called for each object that is not in the desired state. It returns the object to keep in
	// its place (usually the same object), or nil to allow its removal. If Keep is nil, all such objects are removed.
	Keep func(Object) Object
}

// Diff returns the operations that turn the actual state have into the desired state want. They are ordered so that
// each one can succeed:
//
//   - Add guards, so that they are in place before the interfaces they protect come up. Pools, passages, sources and
//     published ports are ordered together with the guards.
//   - Remove interfaces that cannot be changed in place (they are added again below), and unwanted interfaces that
//     conflict with desired ones.
//   - Add or update interfaces: bridges, VXLAN devices, veth and dummy interfaces, VLANs (outer before inner), and then
//     macvlan and ipvlan interfaces.
//   - Add or update addresses, gateways and uplinks, FDB entries, neighbor entries, and then routes.
//   - Remove unwanted objects in the reverse order: routes, neighbor entries, FDB entries, gateways and uplinks,
//     addresses, interfaces (children first), and guards.
//
// Diff accounts for the kernel's side effects. Deleting an interface also deletes the interfaces stacked on it and its
// entries, addresses and routes. Taking an interface down removes its neighbor entries, routes and IPv6 addresses, and
// changing its MAC address removes its neighbor entries. Desired objects that are lost in this way are added again in
// the same list. Objects that disappear with their interface get no Remove operation of their own.
//
// Diff is a pure function. It does not modify its arguments, and its result does not depend on map iteration order.
func Diff(have, want State, o Options) []Op {
	if o.Keep != nil {
		want = withKept(have, want, o.Keep)
	}
	if o.KeepRemote {
		want = withRemote(have, want, o.Stale)
	}
	early := removedFirst(have, want)
	base := afterLinkChanges(have, want, early)

	var add, remove ops
	for _, l := range early {
		add.links = append(add.links, Op{Remove, l})
	}
	for k, w := range want {
		h, ok := base[k]
		switch w := w.(type) {
		case Link:
			awaitsAdoption := !ok && w.Ownership == Adopted
			if w.Ownership == HandedOver || awaitsAdoption {
				continue
			}
			if ok && sameLink(h.(Link), w) {
				continue
			}
		default:
			isUnchanged := ok && h == w
			if isUnchanged || awaitsVeth(base, want, w) {
				continue
			}
		}

		if ok {
			add.append(Op{Set, w})
		} else {
			add.append(Op{Add, w})
		}
	}
	for k, h := range base {
		if _, ok := want[k]; ok {
			continue
		}
		if on := owningLink(h); on != "" && hasLink(base, on) && !hasLink(want, on) {
			continue // the kernel removes it together with its interface
		}

		remove.append(Op{Remove, h})
	}
	return slices.Concat(add.sorted(1), remove.sorted(-1))
}

// awaitsVeth reports whether o belongs to the host end of a veth pair that does not exist yet. That interface appears
// only when Docker or the driver creates the container end.
func awaitsVeth(base, want State, o Object) bool {
	dev := o.Key().Dev
	if f, ok := o.(Route); ok {
		dev = f.Dev
	}

	switch o.(type) {
	case Addr, Route, Neighbor, Gateway:
		l, ok := want[linkKey(dev)].(Link)
		return ok && l.Ownership == Adopted && !hasLink(base, dev)
	}

	return false
}

func linkKey(name string) Key { return Key{"link", name, ""} }

func hasLink(s State, link string) bool {
	_, ok := s[linkKey(link)]
	return ok
}

// owningLink returns the name of the interface whose deletion also deletes o, or "" if there is none.
func owningLink(o Object) string {
	switch o := o.(type) {
	case FDB, Neighbor, Addr, Peer:
		return o.Key().Dev
	case Route:
		return o.Dev
	}

	return ""
}

// withKept returns want plus the objects from have that the Options.Keep function retains.
func withKept(have, want State, keep func(Object) Object) State {
	out := maps.Clone(want)
	for k, h := range have {
		if _, ok := want[k]; ok {
			continue
		}

		if o := keep(h); o != nil {
			out[k] = o
		}
	}

	return out
}

// withRemote returns want plus the objects from have that Options.KeepRemote protects, except for stale ones,
// routes on interfaces that are being removed, and FDB entries in another address family than their interface.
func withRemote(have, want State, stale func(Object) bool) State {
	out := maps.Clone(want)
	tunnels := false
	routed := false
	wanted := map[uint32]bool{}
	guardedPorts := map[uint16]bool{}

	for _, w := range want {
		switch w := w.(type) {
		case Guard:
			tunnels = tunnels || w.Rule == DropUnknownVTEPs || w.Rule == NoTrack
			if w.Rule == NoContainers {
				guardedPorts[w.Tunnel.Port()] = true
			}
		case Gateway:
			routed = true
		case Pool:
			wanted[w.Network] = true
		}
	}

	for k, h := range have {
		if _, ok := out[k]; ok {
			continue
		}

		l, on := want[linkKey(k.Dev)].(Link)
		keep := false
		subject := h

		switch o := h.(type) {
		case Guard:
			switch o.Rule {
			case AllowVTEP:
				keep = tunnels
			case NoTrack: // The rules against forged packets for a kept IPIP or GRE tunnel depend on this guard.
				keep = routed && o.Kind != ""
			case NoContainers:
				keep = guardedPorts[o.Tunnel.Port()]
			}
		case HostRule:
			keep = len(wanted) > 0
		case Pool:
			keep = routed && !wanted[o.Network]
		case Link:
			keep = routed && o.Remote.IsValid()
		case Route:
			if t, ok := have[linkKey(o.Dev)].(Link); ok && t.Remote.IsValid() && routed {
				keep = true
				subject = t // the route is kept or removed together with its tunnel
			} else {
				toPeer := o.Dev == WireGuardLink && cluster.WireGuardNet.Overlaps(o.Dst)
				keep = (o.Via.IsValid() || toPeer) && (!hasLink(have, o.Dev) || hasLink(want, o.Dev))
			}
		case FDB:
			keep = on && (!l.Local.IsValid() || o.Dst.Is4() == l.Local.Is4())
		case Peer:
			keep = on
		case Neighbor:
			keep = on && !l.Down // an interface that is down has no neighbor entries
		}

		if keep && (stale == nil || !stale(subject)) {
			out[k] = Repaired(h)
		}
	}

	return out
}

// removedFirst returns the interfaces in have that must be removed before anything is added. Children come before their
// parents.
func removedFirst(have, want State) []Link {
	type vni struct {
		id   uint32
		port uint16
		v4   bool
	}

	type macOnParent struct {
		parent string
		mac    cluster.MAC
	}

	type tag struct {
		parent, proto string
		vid           uint16
	}

	type parentUse struct { // how the desired state uses a parent
		parent string
		kind   Kind
		alone  bool
	}

	vnis := map[vni]bool{}
	tags := map[tag]bool{}
	ports := map[string]bool{}
	macs := map[macOnParent]bool{}
	uses := map[parentUse]bool{}

	for _, w := range want {
		l, ok := w.(Link)
		if !ok || l.Ownership != Owned {
			continue
		}

		l = l.Normalize()
		switch l.Kind {
		case VXLAN:
			vnis[vni{l.VNI, l.Port, l.Local.Is4()}] = true
		case VLAN:
			tags[tag{l.Parent, l.Proto, l.VID}] = true
		case Macvlan, IPvlan:
			macs[macOnParent{l.Parent, l.MAC}] = true
			uses[parentUse{l.Parent, l.Kind, l.exclusive()}] = true
		}

		if l.Master != "" {
			ports[l.Name] = true
		}
	}

	// The kernel rejects a second VXLAN device with the same VNI, a second VLAN device with the same tag, a second
	// macvlan interface with the same MAC address, macvlan and ipvlan interfaces on the same parent, and any sibling of
	// a passthru interface. It also refuses to attach the parent of macvlan or ipvlan interfaces to a bridge.
	conflicts := func(l Link) bool {
		l = l.Normalize()
		switch l.Kind {
		case VXLAN:
			return vnis[vni{l.VNI, l.Port, l.Local.Is4()}]
		case VLAN:
			return tags[tag{l.Parent, l.Proto, l.VID}]
		case Macvlan, IPvlan:
			other := IPvlan
			if l.Kind == IPvlan {
				other = Macvlan
			}

			macIsTaken := !l.MAC.IsZero() && macs[macOnParent{l.Parent, l.MAC}]
			hasOtherKind := uses[parentUse{l.Parent, other, false}] || uses[parentUse{l.Parent, other, true}]
			hasExclusive := uses[parentUse{l.Parent, l.Kind, true}]
			hasShared := uses[parentUse{l.Parent, l.Kind, false}]
			cannotShare := hasExclusive || (l.exclusive() && hasShared)

			return ports[l.Parent] || macIsTaken || hasOtherKind || cannotShare
		}

		return false
	}

	var out []Link
	for k, h := range have {
		l, ok := h.(Link)
		if !ok {
			continue
		}

		w, wanted := want[k].(Link)
		switch {
		case wanted && w.Ownership == HandedOver:
		case wanted && !Changeable(l, w), !wanted && conflicts(l):
			out = append(out, l)
		}
	}

	slices.SortFunc(out, func(a, b Link) int { return -compareLinks(a, b) })

	return out
}

// afterLinkChanges predicts what remains of have after the given interfaces are deleted, and after the kernel has
// flushed the interfaces that want takes down or assigns a new MAC address.
func afterLinkChanges(have, want State, links []Link) State {
	gone := map[string]bool{}
	flushed := map[string]bool{}
	downed := map[string]bool{}

	for _, l := range links {
		gone[l.Name] = true
	}

	for found := len(gone) > 0; found; {
		found = false
		for _, h := range have {
			if l, ok := h.(Link); ok && gone[l.Parent] && !gone[l.Name] {
				gone[l.Name] = true
				found = true
			}
		}
	}

	for k, h := range have {
		l, ok := h.(Link)
		if !ok {
			continue
		}

		if w, ok := want[k].(Link); ok && w.Ownership != HandedOver {
			if w.Down && !l.Down {
				downed[l.Name] = true
				flushed[l.Name] = true
			}

			if !w.MAC.IsZero() && w.MAC != l.MAC {
				flushed[l.Name] = true
			}
		}
	}

	if len(gone)+len(flushed) == 0 {
		return have
	}

	base := make(State, len(have))
	for k, h := range have {
		on := owningLink(h)
		if gone[on] {
			continue
		}

		switch o := h.(type) {
		case Neighbor:
			if flushed[on] {
				continue
			}
		case Route:
			if downed[on] {
				continue
			}
		case Addr:
			if downed[on] && o.Prefix.Addr().Is6() {
				continue
			}
		case Link:
			if gone[o.Name] {
				continue
			}

			if gone[o.Master] {
				o.Master = ""
				h = o
			}
		}

		base[k] = h
	}

	return base
}

// exclusive reports whether l must be the only interface on its parent.
func (l Link) exclusive() bool { return l.Mode == "passthru" }

// Changeable reports whether a Set operation can turn l into w without recreating the interface.
//
// The MAC address, the MTU, the master, the macvlan or ipvlan mode (except to or from passthru) and the local VTEP
// address (within its family) can be changed in place. The VNI, port, proxy and learning settings, group and address
// family of a VXLAN device, the tag of a VLAN, and the parent cannot.
func Changeable(l, w Link) bool {
	l = l.Normalize()
	w = w.Normalize()

	sameKind := l.Kind == w.Kind && l.Parent == w.Parent && l.exclusive() == w.exclusive()
	sameVLAN := l.VID == w.VID && l.Proto == w.Proto
	sameVXLAN := l.VNI == w.VNI && l.Port == w.Port && l.Proxy == w.Proxy && l.Learning == w.Learning && l.Group == w.Group
	sameFamily := l.Local.Is4() == w.Local.Is4()
	sameEnds := l.Remote == w.Remote && (!l.Remote.IsValid() || l.Local == w.Local)

	return sameKind && sameVLAN && sameVXLAN && sameFamily && sameEnds
}

// sameLink reports whether the actual interface l already matches the desired interface w. Changeable(l, w) must be
// true. A zero MAC or MTU in w matches any value.
func sameLink(l, w Link) bool {
	l = l.Normalize()
	w = w.Normalize()

	sameMAC := w.MAC.IsZero() || l.MAC == w.MAC
	sameMTU := w.MTU == 0 || l.MTU == w.MTU
	samePort := l.Master == w.Master && l.BlockingFlags == w.BlockingFlags
	sameMode := l.Mode == w.Mode && l.Flag == w.Flag && l.BCQueue == w.BCQueue
	sameSources := w.Mode != "source" || l.Sources == w.Sources

	return sameMAC && sameMTU && samePort && sameMode && sameSources && l.Local == w.Local && l.Down == w.Down
}

// ops groups operations by the type of their object.
type ops struct{ guards, links, addrs, gateways, fdb, neigh, fib []Op }

func (o *ops) append(op Op) {
	switch op.Object.(type) {
	case Guard, Pool, Passage, Source, PublishedPort:
		o.guards = append(o.guards, op)
	case Gateway, Uplink:
		o.gateways = append(o.gateways, op)
	case Link:
		o.links = append(o.links, op)
	case Addr:
		o.addrs = append(o.addrs, op)
	case FDB, Peer:
		o.fdb = append(o.fdb, op)
	case Neighbor:
		o.neigh = append(o.neigh, op)
	case Route, HostRule:
		o.fib = append(o.fib, op)
	}
}

// sorted returns all operations in creation order (direction 1) or removal order (direction -1). In creation order, the
// interface removals at the start of o.links stay ahead of the other interface operations.
func (o *ops) sorted(direction int) []Op {
	early := 0
	for direction > 0 && early < len(o.links) && o.links[early].Action == Remove {
		early++
	}

	slices.SortFunc(o.links[early:], func(a, b Op) int {
		return direction * compareLinks(a.Object.(Link), b.Object.(Link))
	})

	for _, list := range [][]Op{o.guards, o.addrs, o.gateways, o.fdb, o.neigh, o.fib} {
		slices.SortFunc(list, func(a, b Op) int {
			return direction * CompareKeys(a.Object.Key(), b.Object.Key())
		})
	}

	if direction < 0 {
		return slices.Concat(o.fib, o.neigh, o.fdb, o.gateways, o.addrs, o.links, o.guards)
	}

	return slices.Concat(o.guards, o.links, o.addrs, o.gateways, o.fdb, o.neigh, o.fib)
}

// compareLinks orders lower interfaces before the interfaces stacked on them. Sorting by name is enough for nested
// VLANs, because the name of a VLAN starts with the name of its parent.
func compareLinks(a, b Link) int {
	rank := func(l Link) int {
		return slices.Index([]Kind{WireGuard, Bridge, VXLAN, IPIP, GRE, Veth, Dummy, VLAN, Macvlan, IPvlan}, l.Kind)
	}

	return cmp.Or(cmp.Compare(rank(a), rank(b)), cmp.Compare(a.Name, b.Name))
}
