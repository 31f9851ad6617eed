package kerneltest

import (
	"errors"
	"fmt"
	"net/netip"
	"slices"

	"github.com/isthmus-net/isthmus/driver/kernel"
)

// This file simulates the behavior of Linux. All methods require f.mu to be held.

func (f *Fake) link(name string) (kernel.Link, bool) {
	l, ok := f.state[kernel.Link{Name: name}.Key()].(kernel.Link)
	return l, ok
}

func (f *Fake) do(op kernel.Op) error {
	if op.Action == kernel.Remove {
		f.remove(op.Object.Key())
		return nil
	}
	switch o := op.Object.(type) {
	case kernel.Link:
		_, present := f.link(o.Name)
		if !present && op.Action == kernel.Set {
			return errors.New("no such link")
		}
		if !present && o.Kind == kernel.Veth {
			if o.Peer == "" {
				return errors.New("cannot create a veth without a peer")
			}
			f.state.Put(kernel.Link{Name: o.Peer, Kind: kernel.Veth, MTU: o.MTU, Peer: o.Name, Down: true})
		}
		return f.putLink(o)
	case kernel.Addr:
		if _, ok := f.link(o.Dev); !ok {
			return errors.New("no such link")
		}
	case kernel.Route:
		if o.Dev == "" {
			break
		}
		if l, ok := f.anyLink(o.Dev); !ok {
			return fmt.Errorf("no such link %s", o.Dev)
		} else if l.Down {
			return errors.New("network is down")
		}
		if o.Src.IsValid() && !f.local(o.Src) {
			return fmt.Errorf("no such address %s", o.Src)
		}
	case kernel.FDB:
		l, ok := f.link(o.Dev)
		if !ok || l.Kind != kernel.VXLAN {
			return errors.New("no such VXLAN device")
		}
		if l.Local.Is4() != o.Dst.Is4() {
			return errors.New("address family not supported")
		}
	case kernel.Neighbor:
		if l, ok := f.link(o.Dev); !ok {
			return errors.New("no such link")
		} else if l.Down {
			return errors.New("network is down")
		}
	case kernel.Guard:
		o.Broken = false
		f.state.Put(o)
		return nil
	case kernel.Gateway:
		o.Broken = false
		f.state.Put(o)
		if _, ok := f.link(o.Dev); !ok {
			return errors.New("no such link")
		}
		return nil
	case kernel.Uplink:
		o.Broken = false
		f.state.Put(o)
		if _, ok := f.anyLink(o.Dev); !ok {
			return errors.New("no such link")
		}
		return nil
	}
	f.state.Put(op.Object)
	return nil
}

// putLink creates an interface or updates it in place, including its up or down state.
func (f *Fake) putLink(l kernel.Link) error {
	old, present := f.link(l.Name)
	_, foreign := f.devices[l.Name]
	switch {
	case foreign:
		return errors.New("an interface with this name already exists and was not created by isthmus")
	case present:
		changesTunnelEnds := old.Remote != l.Remote || (l.Remote.IsValid() && old.Local != l.Local)
		if old.Kind != l.Kind || old.Parent != l.Parent || old.VNI != l.VNI || old.Port != l.Port ||
			old.Proxy != l.Proxy || old.Local.Is4() != l.Local.Is4() || old.VID != l.VID || old.Proto != canonical(l).Proto ||
			(old.Mode == "passthru") != (l.Mode == "passthru") || changesTunnelEnds {
			return fmt.Errorf("existing %s cannot be changed in place", old)
		}
		if l.MAC.IsZero() {
			l.MAC = old.MAC
		}
		if l.MTU == 0 {
			l.MTU = old.MTU
		}
		l.Peer = old.Peer
	case slices.Contains(f.unsupported, l.Kind):
		return kernel.Unsupported(l.Kind)
	}
	l = canonical(l)
	if m, ok := f.link(l.Master); l.Master != "" && (!ok || m.Kind != kernel.Bridge) {
		return fmt.Errorf("no such bridge %s", l.Master)
	}
	if l.Parent != "" {
		p, ok := f.anyLink(l.Parent)
		if l.MTU == 0 {
			l.MTU = p.MTU
		}
		switch {
		case !ok:
			return fmt.Errorf("no such parent %s", l.Parent)
		case l.Kind != kernel.VLAN && p.Master != "":
			return fmt.Errorf("parent %s is busy", l.Parent)
		case l.Kind == kernel.VLAN && p.Down && !l.Down:
			return fmt.Errorf("parent %s is down", l.Parent)
		case l.MTU > p.MTU && p.MTU != 0:
			return fmt.Errorf("mtu %d exceeds the mtu of %s", l.MTU, l.Parent)
		}
		if err := f.checkParent(l); err != nil {
			return err
		}
	}
	for _, o := range f.state {
		other, ok := o.(kernel.Link)
		if !ok || other.Name == l.Name {
			continue
		}
		switch {
		case l.Kind == kernel.VXLAN && other.Kind == kernel.VXLAN && l.VNI == other.VNI && l.Port == other.Port && l.Local.Is4() == other.Local.Is4():
			return fmt.Errorf("VNI %d exists as %s", l.VNI, other.Name)
		case l.Kind == kernel.Macvlan && other.Kind == kernel.Macvlan && l.Parent == other.Parent && l.MAC == other.MAC && !l.MAC.IsZero():
			return fmt.Errorf("address %s is busy", l.MAC)
		case l.Master != "" && other.Kind != kernel.VLAN && other.Parent == l.Name:
			return fmt.Errorf("%s is busy", l.Name)
		}
	}
	f.lowerMTU(l.Name, l.MTU)

	hasNewMAC := present && old.MAC != l.MAC
	if hasNewMAC || l.Down {
		f.flushNeigh(l.Name)
	}
	if l.Down {
		f.flushDown(l.Name)
	}
	if l.Kind == kernel.IPvlan {
		f.shareMode(l)
	}
	l.Ownership = kernel.Owned
	f.state.Put(l)
	if present && old.Down != l.Down {
		f.propagateDown(l.Name, l.Down)
	}
	return nil
}

// remove deletes an object and all objects that depend on it.
func (f *Fake) remove(k kernel.Key) {
	o := f.state[k]
	delete(f.state, k)
	switch o := o.(type) {
	case kernel.Link:
		f.linkRemoved(o)
	case kernel.Addr:
		f.removeAddr(o)
	}
}

func dependsOn(o, on kernel.Link) bool {
	isChild := o.Parent != "" && o.Parent == on.Name
	isPeer := o.Kind == kernel.Veth && on.Kind == kernel.Veth && o.Peer == on.Name

	return isChild || isPeer
}

// checkParent returns an error if l cannot be added to its parent. A parent cannot have both macvlan and ipvlan
// interfaces, a passthru interface cannot have siblings, and each VLAN can exist only once.
func (f *Fake) checkParent(l kernel.Link) error {
	check := func(other kernel.Link, where string) error {
		switch {
		case other.Parent != l.Parent || other.Name == l.Name:
		case l.Kind == kernel.VLAN && other.Kind == kernel.VLAN && l.VID == other.VID && l.Proto == other.Proto:
			return fmt.Errorf("VLAN %d exists as %s", l.VID, where)
		case l.Kind == kernel.VLAN || other.Kind == kernel.VLAN:
		case l.Kind != other.Kind:
			return fmt.Errorf("parent %s is busy", l.Parent)
		case l.Mode == "passthru" || other.Mode == "passthru":
			return errors.New("a passthru link must be the only link on its parent")
		}
		return nil
	}
	for _, o := range f.state {
		if other, ok := o.(kernel.Link); ok {
			if err := check(other, other.Name); err != nil {
				return err
			}
		}
	}
	for path, inside := range f.sandboxes {
		for _, in := range inside {
			if err := check(in.Link, path); err != nil {
				return err
			}
		}
	}
	for _, c := range f.devices[l.Parent].Children {
		if err := check(kernel.Link{Name: c.Name + "/" + c.Sandbox, Kind: c.Kind, Mode: c.Mode, Parent: l.Parent}, c.Sandbox); err != nil {
			return err
		}
	}
	return nil
}

// shareMode applies the mode and flag of l to all ipvlan interfaces on the same parent.
func (f *Fake) shareMode(l kernel.Link) {
	for k, o := range f.state {
		if other, ok := o.(kernel.Link); ok && other.Kind == kernel.IPvlan && other.Parent == l.Parent {
			other.Mode, other.Flag = l.Mode, l.Flag
			f.state[k] = other
		}
	}
	for _, inside := range f.sandboxes {
		for _, in := range inside {
			if in.Link.Kind == kernel.IPvlan && in.Link.Parent == l.Parent {
				in.Link.Mode, in.Link.Flag = l.Mode, l.Flag
			}
		}
	}
}

// lowerMTU limits the MTU of the interfaces stacked on the named interface to mtu. For ipvlan interfaces, it also
// raises the MTU to that value.
func (f *Fake) lowerMTU(name string, mtu int) {
	if mtu == 0 {
		return
	}
	for k, o := range f.state {
		l, ok := o.(kernel.Link)
		if ok && l.Parent == name && (l.MTU > mtu || l.Kind == kernel.IPvlan) {
			l.MTU = mtu
			f.state[k] = l
			f.lowerMTU(l.Name, mtu)
		}
	}
	for _, inside := range f.sandboxes {
		for _, in := range inside {
			if in.Link.Parent == name && (in.Link.MTU > mtu || in.Link.Kind == kernel.IPvlan) {
				in.Link.MTU = mtu
			}
		}
	}
}

// propagateDown takes the VLAN devices on the named interface down, or brings them up, together with that interface.
func (f *Fake) propagateDown(name string, down bool) {
	for _, o := range f.state {
		l, ok := o.(kernel.Link)
		if !ok || l.Kind != kernel.VLAN || l.Parent != name || l.Down == down {
			continue
		}
		l.Down = down
		f.state.Put(l)
		if down {
			f.flushDown(l.Name)
		}
		f.propagateDown(l.Name, down)
	}
}

// removeAddr updates the routes that use a as their source, once no interface has that address. IPv4 routes are
// deleted, and IPv6 routes lose their source.
func (f *Fake) removeAddr(a kernel.Addr) {
	if f.local(a.Prefix.Addr()) {
		return
	}
	for k, o := range f.state {
		r, ok := o.(kernel.Route)
		if !ok || r.Src != a.Prefix.Addr() {
			continue
		}
		if r.Src.Is4() {
			delete(f.state, k)
			continue
		}
		r.Src = netip.Addr{}
		f.state[k] = r
	}
}

// flushDown removes the routes and IPv6 addresses that an interface loses when it goes down.
func (f *Fake) flushDown(name string) {
	for k, o := range f.state {
		switch o := o.(type) {
		case kernel.Route:
			if o.Dev == name {
				delete(f.state, k)
			}
		case kernel.Addr:
			if o.Dev == name && o.Prefix.Addr().Is6() {
				delete(f.state, k)
				f.removeAddr(o)
			}
		}
	}
}

// linkRemoved deletes everything that depended on a deleted interface: its entries, addresses and routes, the
// interfaces stacked on it in any namespace, and its veth peer.
func (f *Fake) linkRemoved(l kernel.Link) {
	delete(f.indexes, l.Name)
	for k, o := range f.state {
		switch o := o.(type) {
		case kernel.FDB, kernel.Neighbor:
			if k.Dev == l.Name {
				delete(f.state, k)
			}
		case kernel.Gateway: // its firewall rules remain, but its sysctls are gone
			if o.Dev == l.Name {
				o.Broken = true
				f.state[k] = o
			}
		case kernel.Addr:
			if k.Dev == l.Name {
				f.remove(k)
			}
		case kernel.Route:
			if o.Dev == l.Name {
				delete(f.state, k)
			}
		case kernel.Link:
			switch {
			case dependsOn(o, l):
				f.remove(k)
			case o.Master == l.Name:
				o.Master = ""
				f.state[k] = o
			}
		}
	}
	for _, inside := range f.sandboxes {
		for name, in := range inside {
			if dependsOn(in.Link, l) {
				delete(inside, name)
			}
		}
	}
}

func (f *Fake) flushNeigh(dev string) {
	for k := range f.state {
		if k.Type == "neigh" && k.Dev == dev {
			delete(f.state, k)
		}
	}
}
