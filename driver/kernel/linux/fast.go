package linux

import (
	"context"
	"errors"
	"fmt"
	"net/netip"
	"slices"
	"sync"
	"sync/atomic"

	"github.com/vishvananda/netlink"
	"github.com/vishvananda/netlink/nl"
	"golang.org/x/sys/unix"

	"github.com/isthmus-net/isthmus/driver/kernel"
	"github.com/isthmus-net/isthmus/driver/kernel/fastpath"
	"github.com/isthmus-net/isthmus/internal/sandbox"
)

// fastLinks implements the fast path methods of Kernel.
type fastLinks struct {
	*access
	blocks   func() (map[netip.Prefix]netip.Addr, error) // Kernel.encryptedBlocks
	programs atomic.Pointer[fastpath.Programs]           // nil until loaded; read without mu, which the self-test can hold for seconds

	mu       sync.Mutex
	selfTest checkSchedule
	attached map[int]bool                  // indexes of the interfaces with programs; nil until those of an earlier process are cleaned up
	working  map[string]*netlink.LinkAttrs // the interfaces on which the last call enabled the fast path, by name
}

// SetFastLinks implements Kernel.
func (f *fastLinks) SetFastLinks(ctx context.Context, links []kernel.FastLink) (out []kernel.FastLink, err error) {
	f.mu.Lock()
	defer f.mu.Unlock()
	if len(links) > 0 {
		if err = f.load(ctx); err != nil {
			links = nil
		}
	}
	if len(links) == 0 && f.attached != nil && len(f.attached) == 0 {
		return nil, err
	}
	failed := f.inHost(func() (err error) {
		out, err = f.attach(ctx, links)
		return err
	})
	if err == nil {
		err = failed
	}
	return out, err
}

// load runs the self-test and, if it passes, loads the programs into the kernel.
func (f *fastLinks) load(ctx context.Context) error {
	if f.programs.Load() != nil {
		return nil
	}

	if err := f.selfTest.run(ctx, func() error { return checkFastPath(ctx, f.log) }); err != nil {
		return err
	}

	return sandbox.Enter(int(f.ns), func() error {
		p, err := fastpath.Load(f.log)
		f.programs.Store(p)
		return err
	})
}

// attach attaches the programs to the given interfaces, except those with a conflict, and detaches them from all other
// interfaces.
func (f *fastLinks) attach(ctx context.Context, links []kernel.FastLink) (out []kernel.FastLink, err error) {
	pass := fastPass{fastLinks: f, previous: f.working, bridges: map[int]string{}}
	f.working = map[string]*netlink.LinkAttrs{}

	if err := f.assumeAllAttached(ctx); err != nil {
		return nil, err
	}
	if pass.qdiscs, err = retry(ctx, fastpath.ListQdiscs); err != nil {
		return nil, err
	}

	var errs []error
	devices := map[netip.Prefix]uint32{}

	for _, l := range links {
		link, reason, err := pass.enable(l)
		if isNotFound(err) {
			continue
		}
		if err != nil {
			errs = append(errs, fmt.Errorf("%s: %w", l.Dev, err))
			continue
		}

		l.DisabledReason = reason
		out = append(out, l)

		if reason == "" {
			f.working[l.Dev] = link
		}
		for _, subnet := range l.Encrypted {
			devices[subnet] = uint32(link.Index)
		}
	}

	errs = append(errs, f.detachOthers())

	if slices.ContainsFunc(links, func(l kernel.FastLink) bool { return l.Dev == kernel.WireGuardLink }) {
		blocks, err := f.blocks()
		if err == nil {
			err = f.programs.Load().SetBlocks(blocks, devices)
		}
		errs = append(errs, err)
	}

	return out, errors.Join(errs...)
}

// assumeAllAttached initializes attached, because an earlier process may have left programs on any interface.
func (f *fastLinks) assumeAllAttached(ctx context.Context) error {
	if f.attached != nil {
		return nil
	}

	all, err := f.listLinks(ctx)
	if err != nil {
		return fmt.Errorf("list interfaces: %w", err)
	}

	f.attached = map[int]bool{}
	for _, l := range all {
		f.attached[l.Attrs().Index] = true
	}

	return nil
}

// detachOthers detaches the programs from the interfaces that are not in working.
func (f *fastLinks) detachOthers() error {
	others := f.attached
	f.attached = make(map[int]bool, len(f.working))

	for _, link := range f.working {
		f.attached[link.Index] = true
		delete(others, link.Index)
	}

	var errs []error
	for index := range others {
		if err := fastpath.Detach(index); !isNotFound(err) {
			errs = append(errs, err)
		}
	}

	return errors.Join(errs...)
}

// fastPass holds what one call of attach reads only once.
type fastPass struct {
	*fastLinks
	previous map[string]*netlink.LinkAttrs // working, as of the previous call
	qdiscs   fastpath.Qdiscs
	bridges  map[int]string // the conflict on each bridge, by index
}

// enable attaches the programs to an interface, or returns the FastLink.DisabledReason.
func (p fastPass) enable(l kernel.FastLink) (link *netlink.LinkAttrs, reason string, err error) {
	if link := p.previous[l.Dev]; link != nil && l.Unchanged {
		reason, err = p.bridgeConflict(link)
		return link, reason, err
	}

	found, err := p.getLink(0, nl.NewRtAttr(unix.IFLA_IFNAME, nl.ZeroTerminated(l.Dev)))
	if err != nil {
		return nil, "", err
	}

	link = found.Attrs()
	if reason, err := p.conflict(link, fastKind(l)); reason != "" || err != nil {
		return link, reason, err
	}

	p.attached[link.Index] = true

	return link, "", p.programs.Load().Attach(link.Index, fastKind(l))
}

// conflict returns the FastLink.DisabledReason for an interface, or "" if the fast path can be used on it.
func (p fastPass) conflict(link *netlink.LinkAttrs, kind fastpath.Kind) (string, error) {
	what, err := p.programs.Load().FindConflict(p.qdiscs, link.Index, kind)
	if what != "" {
		return what + " on " + link.Name + " must see every packet", err
	}
	if err != nil || kind != fastpath.Veth {
		return "", err
	}

	if reason, err := p.bridgeConflict(link); reason != "" || err != nil {
		return reason, err
	}
	if p.peerMTU(link) < link.MTU { // a veth drops oversized packets, but bpf_redirect_peer does not
		return "the container attached to " + link.Name + " has a lower MTU than its network", nil
	}

	return "", nil
}

// bridgeConflict is like conflict for the bridge of a veth.
func (p fastPass) bridgeConflict(port *netlink.LinkAttrs) (reason string, err error) {
	what, isKnown := p.bridges[port.MasterIndex]
	if !isKnown && port.MasterIndex != 0 {
		if what, err = p.programs.Load().FindConflict(p.qdiscs, port.MasterIndex, fastpath.Bridge); err != nil {
			return "", err
		}

		p.bridges[port.MasterIndex] = what
	}

	if what == "" {
		return "", nil
	}

	return what + " on the bridge of " + port.Name + " must see every packet", nil
}

// peerMTU returns the MTU of a veth's peer in the peer's network namespace. If the peer cannot be found, it returns the
// MTU of link itself.
func (a *access) peerMTU(link *netlink.LinkAttrs) int {
	peer, err := a.getLink(link.ParentIndex, nl.NewRtAttr(unix.IFLA_TARGET_NETNSID, nl.Uint32Attr(uint32(link.NetNsID))))
	if err != nil {
		return link.MTU
	}

	return peer.Attrs().MTU
}

func fastKind(l kernel.FastLink) fastpath.Kind {
	if len(l.Encrypted) > 0 {
		return fastpath.Inner
	}
	return fastKinds[l.Kind]
}

var fastKinds = map[kernel.Kind]fastpath.Kind{"": fastpath.Wire, kernel.Veth: fastpath.Veth, kernel.VXLAN: fastpath.VXLAN, kernel.WireGuard: fastpath.WireGuard}

// FastPackets implements Kernel.
func (f *fastLinks) FastPackets() (out, in uint64) {
	if p := f.programs.Load(); p != nil {
		return p.PacketCounts()
	}
	return 0, 0
}

func (f *fastLinks) close() {
	f.mu.Lock()
	defer f.mu.Unlock()
	if p := f.programs.Load(); p != nil {
		p.Close()
	}
}
