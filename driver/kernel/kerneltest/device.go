package kerneltest

import (
	"cmp"
	"context"
	"fmt"
	"maps"
	"net/netip"
	"slices"
	"strings"

	"github.com/isthmus-net/isthmus/driver/kernel"
	"github.com/isthmus-net/isthmus/internal/cluster"
)

// This file simulates third-party interfaces, container interfaces, and the dependencies between interfaces.

// SetDevice simulates an administrator adding or changing a third-party interface. d.Children should list only children
// that the Fake does not otherwise know. As in Linux, lowering the MTU also lowers the MTU of the interfaces stacked on
// d, and ipvlan interfaces also follow an increase.
func (f *Fake) SetDevice(d kernel.Device) {
	f.mu.Lock()
	defer f.mu.Unlock()
	f.devices[d.Name] = d
	f.lowerMTU(d.Name, d.MTU)
	if !d.Up {
		f.flushDown(d.Name)
	}
	f.propagateDown(d.Name, !d.Up)
	f.wake()
}

// RemoveDevice simulates deleting or unplugging a third-party interface. All interfaces stacked on it are deleted as
// well.
func (f *Fake) RemoveDevice(name string) {
	f.mu.Lock()
	defer f.mu.Unlock()
	delete(f.devices, name)
	f.linkRemoved(kernel.Link{Name: name})
	f.wake()
}

// RenameDevice simulates an administrator renaming a third-party interface. The interfaces stacked on it remain.
func (f *Fake) RenameDevice(from, to string) {
	f.mu.Lock()
	defer f.mu.Unlock()
	d := f.devices[from]
	delete(f.devices, from)
	d.Name = to
	f.devices[to] = d
	f.indexes[to] = f.index(from)
	delete(f.indexes, from)
	for k, o := range f.state {
		switch o := o.(type) {
		case kernel.Link:
			if o.Parent == from {
				o.Parent = to
				f.state[k] = o
			}
		case kernel.Route:
			if o.Dev == from {
				o.Dev = to
				f.state[k] = o
			}
		}
	}
	for _, inside := range f.sandboxes {
		for _, in := range inside {
			if in.Link.Parent == from {
				in.Link.Parent = to
			}
		}
	}
	f.wake()
}

// Links implements kernel.Kernel.
func (f *Fake) Links(ctx context.Context) ([]kernel.Device, error) {
	f.mu.Lock()
	defer f.mu.Unlock()
	if err := f.injectedError(ctx, "links"); err != nil {
		return nil, err
	}
	all := map[string]kernel.Device{}
	for name, d := range f.devices {
		d.Addrs = slices.Clone(d.Addrs)
		d.Children = slices.DeleteFunc(slices.Clone(d.Children), func(c kernel.Child) bool { return c.Sandbox != "" })
		all[name] = d
	}
	var links []kernel.Link
	addrs := map[string][]netip.Prefix{}
	for _, o := range f.state {
		switch o := o.(type) {
		case kernel.Link:
			links = append(links, o)
		case kernel.Addr:
			addrs[o.Dev] = append(addrs[o.Dev], o.Prefix)
		}
	}
	slices.SortFunc(links, func(a, b kernel.Link) int { return strings.Compare(a.Name, b.Name) })
	for _, l := range links {
		d := kernel.Device{Name: l.Name, Kind: l.Kind, MTU: l.MTU, MAC: l.MAC, Up: !l.Down, Carrier: !l.Down, Parent: l.Parent, Master: l.Master, VID: l.VID, Ours: true}
		if l.Master != "" {
			d.MasterKind = kernel.Bridge
		}
		if d.Kind == kernel.VLAN {
			d.Proto = "802.1q"
			if l.Proto != "" {
				d.Proto = l.Proto
			}
		}
		d.Addrs = addrs[l.Name]
		slices.SortFunc(d.Addrs, netip.Prefix.Compare)
		all[l.Name] = d
	}
	for _, l := range links {
		c, child := childOf(l, l.Name, "")
		if d, ok := all[l.Parent]; ok && child {
			d.Children = append(d.Children, c)
			all[l.Parent] = d
		}
	}
	var out []kernel.Device
	for _, name := range slices.Sorted(maps.Keys(all)) {
		d := all[name]
		d.Index = f.index(name)
		out = append(out, d)
	}
	return out, nil
}

// SandboxChildren implements kernel.Kernel. It treats all sandboxes as being in Docker's default directory.
func (f *Fake) SandboxChildren(ctx context.Context) (map[int][]kernel.Child, error) {
	f.mu.Lock()
	defer f.mu.Unlock()
	f.childScans++
	if err := f.injectedError(ctx, "children"); err != nil {
		return nil, err
	}
	out := map[int][]kernel.Child{}
	for _, name := range slices.Sorted(maps.Keys(f.devices)) {
		for _, c := range f.devices[name].Children {
			if c.Sandbox != "" {
				out[f.index(name)] = append(out[f.index(name)], c)
			}
		}
	}
	for _, path := range slices.Sorted(maps.Keys(f.sandboxes)) {
		for _, name := range slices.Sorted(maps.Keys(f.sandboxes[path])) {
			l := f.sandboxes[path][name].Link
			if c, ok := childOf(l, name, path); ok {
				i := f.index(l.Parent)
				out[i] = append(out[i], c)
			}
		}
	}
	return out, nil
}

// ChildScans returns the number of calls to SandboxChildren.
func (f *Fake) ChildScans() int {
	f.mu.Lock()
	defer f.mu.Unlock()
	return f.childScans
}

// childOf converts l to a kernel.Child, and reports whether l is a macvlan or ipvlan interface.
func childOf(l kernel.Link, name, sandbox string) (kernel.Child, bool) {
	c := kernel.Child{Name: name, Kind: l.Kind, Mode: cmp.Or(l.Mode, "bridge"), Ours: true, Sandbox: sandbox}
	if l.Kind == kernel.IPvlan {
		c.Mode, c.Flag = cmp.Or(l.Mode, "l2"), cmp.Or(l.Flag, "bridge")
	}
	return c, l.Kind == kernel.Macvlan || l.Kind == kernel.IPvlan
}

// index returns the index of an interface, assigning one on first use. The index is stable until the interface is
// deleted.
func (f *Fake) index(name string) int {
	if f.indexes[name] == 0 {
		f.lastIndex++
		f.indexes[name] = f.lastIndex
	}
	return f.indexes[name]
}

// WatchLinks implements kernel.Kernel. It only records the names, because the fake's Watch signals every change.
func (f *Fake) WatchLinks(names ...string) {
	f.mu.Lock()
	defer f.mu.Unlock()
	f.watched = slices.Clone(names)
}

// WatchedLinks returns the names passed to the last call of WatchLinks.
func (f *Fake) WatchedLinks() []string {
	f.mu.Lock()
	defer f.mu.Unlock()
	return slices.Clone(f.watched)
}

// anyLink looks up an interface by name, whether it is ours or a third-party one.
func (f *Fake) anyLink(name string) (kernel.Link, bool) {
	if d, ok := f.devices[name]; ok {
		return kernel.Link{Name: name, Kind: d.Kind, MTU: d.MTU, MAC: d.MAC, Down: !d.Up, Master: d.Master}, true
	}
	return f.link(name)
}

// local reports whether ip is assigned to an interface of the host.
func (f *Fake) local(ip netip.Addr) bool {
	has := func(p netip.Prefix) bool { return p.Addr() == ip }
	for _, d := range f.devices {
		if slices.ContainsFunc(d.Addrs, has) {
			return true
		}
	}
	for _, o := range f.state {
		if a, ok := o.(kernel.Addr); ok && has(a.Prefix) {
			return true
		}
	}
	return false
}

// canonical returns l as it would appear in a dump.
func canonical(l kernel.Link) kernel.Link {
	switch {
	case l.Kind == kernel.Macvlan && l.Mode == "bridge", l.Kind == kernel.IPvlan && l.Mode == "l2":
		l.Mode = ""
	}
	l.Flag = strings.TrimPrefix(l.Flag, "bridge")
	l.Proto = strings.TrimPrefix(l.Proto, "802.1q")
	if l.Kind == kernel.IPvlan || l.Mode == "passthru" {
		l.MAC = kernel.Link{}.MAC
	}
	return l
}

func (f *Fake) CreateInterface(ctx context.Context, h kernel.Interface) error {
	f.mu.Lock()
	defer f.mu.Unlock()
	text := "make " + h.Link.Name
	err := f.injectedError(ctx, text)
	if err == nil {
		err = f.createInterface(h)
	}
	f.record(text, err)
	return err
}

func (f *Fake) RestoreInterface(ctx context.Context, h kernel.Interface) (bool, error) {
	f.mu.Lock()
	defer f.mu.Unlock()
	text := "restore " + h.Link.Name
	err := f.injectedError(ctx, text)
	made := false
	if err == nil {
		made, err = f.restoreInterface(h)
	}
	if made || err != nil {
		f.record(text, err)
	}
	return made, err
}

// SaveSettings implements kernel.Kernel. The settings are the interface's addresses.
func (f *Fake) SaveSettings(_ context.Context, h kernel.Interface) (kernel.Settings, error) {
	f.mu.Lock()
	defer f.mu.Unlock()

	if name := f.find(h); name != "" {
		return f.sandboxes[h.Sandbox][name].Addrs, nil
	}

	return nil, nil
}

// AddSandboxAddr simulates a container that adds an address to its interface.
func (f *Fake) AddSandboxAddr(sandbox, name string, addr netip.Prefix) {
	f.mu.Lock()
	defer f.mu.Unlock()

	l := f.sandboxes[sandbox][name]
	l.Addrs = append(slices.Clone(l.Addrs), addr)
}

// CachedNeighbors implements kernel.Kernel.
func (f *Fake) CachedNeighbors(_ context.Context, h kernel.Interface) (map[netip.Addr]cluster.MAC, error) {
	f.mu.Lock()
	defer f.mu.Unlock()

	if name := f.find(h); name != "" {
		return f.sandboxes[h.Sandbox][name].neighbors, nil
	}

	return nil, nil
}

// SetCachedNeighbors replaces the neighbor cache of an interface in a sandbox.
func (f *Fake) SetCachedNeighbors(sandbox, name string, cache map[netip.Addr]cluster.MAC) {
	f.mu.Lock()
	defer f.mu.Unlock()

	f.sandboxes[sandbox][name].neighbors = cache
}

func (f *Fake) Fence(ctx context.Context, h kernel.Interface) (bool, error) {
	return f.setFenced(ctx, "cut-off", h, true)
}

func (f *Fake) Reconnect(ctx context.Context, h kernel.Interface) (bool, error) {
	return f.setFenced(ctx, "reconnect", h, false)
}

func (f *Fake) setFenced(ctx context.Context, verb string, h kernel.Interface, fenced bool) (bool, error) {
	f.mu.Lock()
	defer f.mu.Unlock()
	text := verb + " " + h.Link.Name
	if err := f.injectedError(ctx, text); err != nil {
		return false, err
	}
	inside := f.sandboxes[h.Sandbox]
	if inside == nil {
		return false, kernel.ErrNoSandbox
	}
	in := inside[f.find(h)]
	if in == nil || in.Link.Down == fenced {
		return false, nil
	}
	in.Link.Down, in.Routes = fenced, nil // an interface that goes down loses its routes
	if !fenced {
		in.Routes = h.Routes
	}
	f.record(text, nil)
	return true, nil
}

func (f *Fake) InterfaceName(ctx context.Context, h kernel.Interface) (string, error) {
	f.mu.Lock()
	defer f.mu.Unlock()
	if err := f.injectedError(ctx, "observe "+h.Sandbox); err != nil {
		return "", err
	}
	if f.sandboxes[h.Sandbox] == nil {
		return "", kernel.ErrNoSandbox
	}
	return f.find(h), nil
}

// ScopeLinkLocal implements kernel.Kernel. It does nothing, because simulated containers have no link-local addresses.
func (f *Fake) ScopeLinkLocal(context.Context, kernel.Interface) (bool, error) { return true, nil }

// RankTableRoutes implements kernel.Kernel. It does nothing, because simulated containers have no routing rules.
func (f *Fake) RankTableRoutes(...string) error { return nil }

func (f *Fake) DefaultRouteElsewhere(ctx context.Context, h kernel.Interface) (four, six bool, err error) {
	f.mu.Lock()
	defer f.mu.Unlock()
	if err := f.injectedError(ctx, "bypassed "+h.Sandbox); err != nil {
		return false, false, err
	}
	if f.sandboxes[h.Sandbox] == nil {
		return false, false, kernel.ErrNoSandbox
	}
	b := f.routedElsewhere[h.Sandbox]
	return b[0], b[1], nil
}

// SandboxInterfaces implements kernel.Kernel. It lists all sandboxes, regardless of their directory.
func (f *Fake) SandboxInterfaces(ctx context.Context, _ ...string) ([]kernel.SandboxInterface, error) {
	f.mu.Lock()
	defer f.mu.Unlock()
	if err := f.injectedError(ctx, "sandboxes"); err != nil {
		return nil, err
	}
	var out []kernel.SandboxInterface
	for _, path := range slices.Sorted(maps.Keys(f.sandboxes)) {
		for _, name := range slices.Sorted(maps.Keys(f.sandboxes[path])) {
			in := f.sandboxes[path][name]
			t := kernel.SandboxInterface{Sandbox: path, Name: name, MAC: in.Link.MAC, Addrs: in.Addrs, Kind: in.Link.Kind, LowerLink: in.Link.Parent, Fenced: in.Link.Down}
			if t.MAC.IsZero() {
				t.Link = in.Link.Name
			}
			for _, r := range in.Routes {
				if r.Dst.Bits() > 0 && !r.Dst.IsSingleIP() && slices.ContainsFunc(t.Addrs, netip.Prefix.IsSingleIP) {
					t.Subnets = append(t.Subnets, r.Dst)
				}
			}
			if t.Kind == kernel.Veth {
				t.LowerLink = in.Link.Peer
				host, _ := f.link(t.LowerLink)
				t.Master = host.Master
			}
			out = append(out, t)
		}
	}
	return out, nil
}

func (f *Fake) createInterface(h kernel.Interface) error {
	f.remove(h.Link.Key())
	if err := f.createEndpoint(h); err != nil {
		return err
	}
	f.handedOver[h.Link.Name] = h
	l, _ := f.link(h.Link.Name)
	l.Down = true
	f.state.Put(l)
	return nil
}

// createEndpoint creates the container interface and, for a veth pair, the host end.
func (f *Fake) createEndpoint(h kernel.Interface) error {
	l := h.Link
	if l.Kind != kernel.Veth {
		return f.putLink(l)
	}
	host := h.Host
	host.Peer, l.Peer = l.Name, host.Name
	f.remove(host.Key())
	if err := f.putLink(host); err != nil {
		return err
	}
	return f.putLink(l)
}

func (f *Fake) restoreInterface(h kernel.Interface) (bool, error) {
	inside := f.sandboxes[h.Sandbox]
	if inside == nil {
		return false, kernel.ErrNoSandbox
	}
	if name := f.find(h); name != "" {
		in, l := inside[name], canonical(h.Link)
		if l.MTU != 0 {
			in.Link.MTU = l.MTU
		}
		in.Link.Mode, in.Link.Flag, in.Link.Sources = l.Mode, l.Flag, l.Sources
		return false, nil
	}
	if h.Link.Down {
		return false, nil
	}
	if err := f.createEndpoint(h); err != nil {
		return false, err
	}
	l, _ := f.link(h.Link.Name)
	delete(f.state, l.Key())
	name := h.Name
	prefix := strings.TrimRight(name, "0123456789")
	if prefix == "" {
		prefix = "eth"
	}
	for n := 0; name == "" || inside[name] != nil; n++ {
		name = fmt.Sprint(prefix, n)
	}
	if saved, ok := h.Saved.([]netip.Prefix); ok {
		h.Addrs = saved
	}
	inside[name] = &SandboxLink{Link: l, Addrs: h.Addrs, Routes: h.Routes}
	return true, nil
}

// find returns the name of h's interface in its sandbox, or "" if it is missing.
func (f *Fake) find(h kernel.Interface) string {
	for name, in := range f.sandboxes[h.Sandbox] {
		if in.Link.MAC == h.Link.MAC && (!h.Link.MAC.IsZero() || in.Link.Name == h.Link.Name) {
			return name
		}
	}
	return ""
}

func (f *Fake) sandbox(path string) {
	if f.sandboxes[path] == nil {
		f.sandboxes[path] = map[string]*SandboxLink{}
	}
}
